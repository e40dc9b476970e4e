"""The mixed scenario of faults at three sites. The other half runs in a file of its own, on another core."""

from dataclasses import replace

import pytest

from simulations.seeds.faults import Fault
from simulations.seeds.toy import Scenario, of_seed
from tests.support.simulations.seeds import FAULTY_S, PINNED, check, numbered


@pytest.mark.parametrize("seed", numbered(110, in_suite=4))
def test_a_seed_shows_nothing_wrong(seed):
    check(seed, sites=3)


@pytest.mark.parametrize("seed", [6016, 6054])
def test_a_request_that_crashes_a_worker_before_the_ring_is_ready_is_ended(seed):
    assert (
        not replace(of_seed(seed, 3, FAULTY_S, PINNED), accounts=(), routers={}, asks_between=False)
        .simulation()
        .run()
        .wrongs
    )


@pytest.mark.parametrize("fault", [Fault("kill", 8, 8, ("a", "b")), Fault("wrong_date", 2, 10, ("a",), 0.0)], ids=str)
def test_tasks_run_again_after_all_peers_were_lost_or_a_clock_was_wrong(fault):
    assert not Scenario(1, {"a": 6, "b": 6}, (fault,), users=0, faulty_s=16, tasks=True).simulation().run().wrongs


#: Seeds that once failed, by what happens in them.
FOUND = {
    "a request is stopped on a broken channel": 20117,
    "a stage gains layers twice before it resumes": 20178,
    "the only peer that a program still knows moves": 20281,
    "a forwarded call with a token meets a change of owner": 23075,
    "a site follows two owners, and takes over from both": 40100,
    "a poison request outlasts two restarts of owners": 50038,
    "a worker is killed under a bystander of a poison request": 50117,
    "a provisional owner yields to a restarted one, which then plans": 66818,
    "a request is abandoned and asked again while its ring connects": 69738,
    "thirty clients come back for their buffered answers": 50340,
    "a site owns a job again while its former replica lives": 60204,
    "a stage gains layers and loses some of them before it resumes": 61113,
}


@pytest.mark.long
@pytest.mark.parametrize("case", FOUND)
def test_a_rare_order_of_events_shows_nothing_wrong(case, monkeypatch):
    monkeypatch.setattr("simulations.seeds.toy.CONFINED", 0)  # each order was found without such constraints
    check(FOUND[case], sites=3)


def test_an_owner_gets_its_workers_back_from_a_successor_that_yields_at_once():
    assert not of_seed(110286, 3, 10).simulation().run().wrongs


def test_a_user_notices_a_connection_that_a_power_cut_ends_while_it_opens():
    assert not of_seed(131203, 2, 10).simulation().run().wrongs


def test_a_stage_moves_to_the_device_that_mirrors_another_stage():
    assert not of_seed(140122, 3, 10).simulation().run().wrongs
