"""The real model, and what it says in one process, for all end-to-end tests of a session."""

import json
from pathlib import Path

import pytest

from tests.support.e2e.fleets import MODEL
from tests.support.e2e.small import write_gguf, write_model

FAILED = pytest.StashKey[bool]()


def pytest_collection_modifyitems(items):
    for item in items:
        if Path(__file__).parent in item.path.parents:
            item.add_marker(pytest.mark.e2e)


def pytest_runtest_makereport(item, call):
    if call.when == "call" and call.excinfo is not None and not call.excinfo.errisinstance(pytest.skip.Exception):
        item.stash[FAILED] = True


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item):
    """After a failure the module's fixtures end, so the next test gets a new fleet and not this one's leftovers."""
    try:
        return (yield)
    finally:  # also where a fixture of the test fails to end
        if FAILED in item.stash:
            item.session._setupstate.teardown_exact(item.getparent(pytest.Module).parent)  # pytest has no public way


@pytest.fixture(scope="session")
def model():
    """The folder of the small real model."""
    assert MODEL.is_dir(), f"{MODEL} is missing: run `make setup`"
    return MODEL


@pytest.fixture(scope="session")
def expected():
    """What transformers says to each of `drills.PROMPTS`, greedy, in float32. test_exactness.py checks the record."""
    return json.loads(Path(__file__).with_name("expected.json").read_text())


@pytest.fixture(scope="session")
def tiny(model, tmp_path_factory):
    """The folder of a model with random weights that loads at once."""
    return write_model(tmp_path_factory.mktemp("models") / "tiny", model)


@pytest.fixture(scope="session")
def tiny_gguf(model, tmp_path_factory):
    """Such a model as a quantised GGUF file, for which no process spends seconds on importing PyTorch."""
    return write_gguf(tmp_path_factory.mktemp("models") / "tiny.gguf", model)


@pytest.fixture(scope="session")
def exact_gguf(model, tmp_path_factory):
    """Such a file in float32, whose tokens stay the same through a recovery. Submit it with `ON_GGML`."""
    return write_gguf(tmp_path_factory.mktemp("models") / "tiny.gguf", model, exact=True)
