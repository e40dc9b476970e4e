"""A member calls every method of real peers with hostile arguments; `simulations.adversary` tries more seeds."""

import pytest

from simulations.adversary.calls import Siege


@pytest.fixture(name="siege", scope="module")
def _siege(tiny):
    with Siege(tiny) as siege:
        yield siege


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.in_ci(rows=1)
def test_no_call_of_a_member_disturbs_the_job_of_a_user(siege, seed):
    assert siege.attack(seed)[1] == []
