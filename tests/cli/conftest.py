"""The clients' fake peer, and processes that end with their test."""

import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

from tests.support.client.fake_peer import FakePeer


@pytest.fixture
def peer(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakePeer]:
    """One that answers, and that commands find without --peer."""
    fake = FakePeer()
    monkeypatch.setenv("MESH_PEER", fake.address)
    yield fake
    fake.stop()


@pytest.fixture
def spawn() -> Iterator[Callable[..., subprocess.Popen]]:
    """`subprocess.Popen`. A process that a failed test leaves behind would fail a later test, with a warning."""
    with ExitStack() as stack:

        def popen(*arguments, **options):
            process = stack.enter_context(subprocess.Popen(*arguments, **options))
            stack.callback(process.kill)
            return process

        yield popen
