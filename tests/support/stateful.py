"""Runs Hypothesis' state machines, with the same sequences each time unless the profile explores."""

import pytest
from hypothesis import Phase, settings
from hypothesis.stateful import run_state_machine_as_test


def holds(machine, examples=40, steps=20, **more):
    run_state_machine_as_test(machine, settings=settings(max_examples=examples, stateful_step_count=steps, **more))


def finds_a_bug(machine):
    with pytest.raises(AssertionError):
        holds(machine, examples=1000, phases=[Phase.generate], report_multiple_bugs=False, database=None)
