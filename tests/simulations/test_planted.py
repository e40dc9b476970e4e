"""Simulations find what is planted in the control plane."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.simulations.planted import BUGS, SEEDS


@pytest.mark.parametrize("bug", BUGS.values(), ids=BUGS.keys())
@pytest.mark.in_ci(rows=4)
def test_a_planted_fault_is_found(bug):
    if bug.surely is not None:  # few drawn seeds find it, and which they are changes with the code
        bug = replace(bug, changes=bug.surely)
    # With the seed that found it last this takes seconds. Once other seeds do, `planted.py` tells which.
    assert bug.first((bug.seed, *range(SEEDS))) is not None
