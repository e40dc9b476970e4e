"""A fake peer for the clients."""

from collections.abc import Iterator

import pytest

from tests.support.client.fake_peer import FakePeer


@pytest.fixture
def peer() -> Iterator[FakePeer]:
    """One that answers, gone after the test."""
    fake = FakePeer()
    yield fake
    fake.stop()
