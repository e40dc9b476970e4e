"""The real model, and what it says in one process, for all end-to-end tests of a session."""

import json
import os
from pathlib import Path

import pytest
from drills import MODEL, PROMPTS, TOKENS
from filelock import FileLock
from small import write_model

from simulations.reference import reference_tokens

FAILED = pytest.StashKey[bool]()


def pytest_collection_modifyitems(items):
    for item in items:
        if Path(__file__).parent in item.path.parents:
            item.add_marker(pytest.mark.e2e)


def pytest_runtest_makereport(item, call):
    if call.when == "call" and call.excinfo is not None and not call.excinfo.errisinstance(pytest.skip.Exception):
        item.stash[FAILED] = True


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown(item):
    """After a failure the module's fixtures end, so the next test gets a new fleet and not this one's leftovers."""
    if FAILED in item.stash:
        item.session._setupstate.teardown_exact(item.getparent(pytest.Module).parent)  # pytest has no public way


@pytest.fixture(scope="session")
def model():
    """The folder of the small real model."""
    assert MODEL.is_dir(), f"{MODEL} is missing: run `make setup`"
    return MODEL


@pytest.fixture(scope="session")
def expected(model, tmp_path_factory):
    """What transformers says to each prompt, greedy, in float32. Processes that share the tests share the answer."""
    requests = [{"prompt": prompt, "max_tokens": TOKENS, "ignore_eos": True} for prompt in PROMPTS]
    run = os.environ.get("PYTEST_XDIST_TESTRUNUID")
    folder = tmp_path_factory.getbasetemp()
    kept = (folder.parent if run else folder) / f"expected-{run}.json"
    with FileLock(f"{kept}.lock"):
        if not kept.exists():
            kept.write_text(json.dumps(reference_tokens(str(model), requests)))
        tokens = json.loads(kept.read_text())
    assert [len(answer) for answer in tokens] == [TOKENS] * len(PROMPTS)
    return tokens


@pytest.fixture(scope="session")
def tiny(model, tmp_path_factory):
    """The folder of a model with random weights that loads at once."""
    return write_model(tmp_path_factory.mktemp("models") / "tiny", model)
