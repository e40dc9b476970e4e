"""Small simulations of the mixed scenario, so that hundreds of them are quick."""

from __future__ import annotations

import pytest

from simulations.seeds.faults import JOIN, KINDS
from simulations.seeds.toy import of_seed

FAULTY_S = 20.0
#: The kinds that pinned seeds draw from. With another one, each would draw other faults.
PINNED = [kind for kind in KINDS if kind not in {JOIN, "suspend", "renumber", "lose:hub", "year", "wrong_date"}]


def numbered(count: int, in_suite: int) -> list:
    """The first `count` seeds as parameters, of which `make long` runs those after the first `in_suite`."""
    return [pytest.param(seed, marks=[pytest.mark.long] * (seed >= in_suite)) for seed in range(count)]


def check(seed: int, sites: int) -> None:
    """Fails with the command that repeats it if a seed shows anything wrong."""
    outcome = of_seed(seed, sites, FAULTY_S).simulation().run()
    command = f"python -m simulations --toy --seed {seed} --sites {sites} --seconds {FAULTY_S:g}"
    assert not outcome.wrongs, "\n".join([command, *map(str, outcome.wrongs)])
