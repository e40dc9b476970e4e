"""A child's result, its error, its crash and its silence each reach the parent in one way."""

import sys

import pytest

from mesh.errors import ModelError
from mesh.processes.replies import NoReply, NoReplyInTime, call

PRELUDE = """
import os, sys, time
from mesh.errors import ModelError
from mesh.processes.replies import answer
def refuse(): raise ModelError("no such model")
"""


def asked(code, timeout_s=120.0):
    return call([sys.executable, "-c", PRELUDE + code], dict[str, int], timeout_s)


def test_the_result_is_found_among_what_libraries_print():
    noise = "os.write(1, b'[driver] hello\\n')"
    assert asked(f"{noise}; answer(lambda: print('{{}}') or {{'n': 1}}); {noise}") == {"n": 1}


def test_an_error_keeps_its_class():
    with pytest.raises(ModelError, match=r"^no such model$"):
        asked("sys.exit(answer(refuse))")


@pytest.mark.parametrize(
    ("code", "why"),
    [
        ("sys.exit('first\\nlast')", "ended with status 1: last"),
        ("answer(lambda: {'n': 1}); os.kill(os.getpid(), 9)", "was killed by SIGKILL"),
        ("answer(lambda: {'n': 'one'})", "gave a malformed reply: Expected `int`, got `str`.*"),
    ],
)
def test_a_child_without_a_result_is_described_in_one_line(code, why):
    with pytest.raises(NoReply, match=f"^{why}$"):
        asked(code)


def test_a_child_that_hangs_is_ended():
    with pytest.raises(NoReplyInTime):
        asked("time.sleep(600)", 0.1)
