"""The mixed scenario of faults at four sites. See `test_three_sites`."""

import pytest

from tests.support.simulations.seeds import check, numbered


@pytest.mark.parametrize("seed", numbered(90, in_suite=1))
def test_a_seed_shows_nothing_wrong(seed):
    check(seed, sites=4)
