"""The whole control plane of several sites in virtual time: nothing may be wrong."""

from __future__ import annotations

import pytest

from simulations.rehearsal.observations import Observations, Violation
from simulations.rehearsal.virtual import RunOutcome
from simulations.seeds.faults import Fault
from simulations.seeds.run import shrink
from simulations.seeds.toy import Scenario
from tests.support.simulations.planted import run


def test_every_run_of_a_seed_is_the_same():
    one, again, other = run(1), run(1), run(2)
    assert one.trace == again.trace != other.trace
    assert one.figures == again.figures
    assert one.figures["tokens"] > 0


def test_shrinking_leaves_the_fewest_faults_that_fail_the_same_check():
    def play(document):
        found = sum(fault in document["faults"] for fault in (2, 9))
        wrongs = [[], [Violation("another", 0, "")], [Violation("the first", 0, "")]][found]
        return RunOutcome(Observations(violations=wrongs), "")

    assert shrink({"faults": [*range(11)]}, play)[0] == {"faults": [2, 9]}
    assert shrink({"faults": [*range(3, 9)]}, play)[0] == {"faults": [*range(3, 9)]}  # nothing is wrong


def test_a_job_that_waits_for_room_goes_on_at_a_site_that_joins():
    faults = Fault("lose", 10, 20, ("s1",)), Fault("join", 14, 0, ("new",))
    simulation = Scenario(5, dict.fromkeys(("s0", "s1", "new"), 6.0), faults, users=1, faulty_s=30.0).simulation()
    assert not simulation.run().wrongs
    ended_s = [answer.ended_s for answer in simulation.answers() if answer.error is None]
    assert not any(11 < at_s < 14 for at_s in ended_s) and any(14 < at_s < 30 for at_s in ended_s)


@pytest.mark.parametrize(
    "fault",
    [
        Fault("kill", 20, 0.5, ("s0",)),  # an owner, which has forgotten its job when it is back
        Fault("cut:half", 20, 12, ("s0", "s2")),  # two owners, each with a successor on the other side
    ],
    ids=str,
)
@pytest.mark.in_ci(rows=1)
def test_owners_may_be_lost_and_requests_are_not(fault):
    memory_gib = dict.fromkeys(("s0", "s1", "s2", "s3", "s4"), 6.0)
    simulation = Scenario(3, memory_gib, (fault,), users=2, faulty_s=45.0).simulation()
    assert not simulation.run().wrongs
    assert not [answer.error for answer in simulation.answers() if answer.error is not None]


@pytest.mark.parametrize(("gib", "users"), [(6.0, 1), (10.0, 2)], ids=["needed by the job", "with room"])
@pytest.mark.in_ci("needed")
def test_sites_that_restart_one_after_the_other_lose_no_long_answer(gib, users):
    leaves = Fault("stop", 30, 1, ("s1",)), Fault("stop", 62, 1, ("s0",))
    scenario = Scenario(users, {"s0": gib, "s1": gib}, leaves, users=users, faulty_s=104.0, tokens=500)
    simulation = scenario.simulation()
    assert not simulation.run().wrongs
    assert not [answer.error for answer in simulation.answers() if answer.error is not None]


def test_a_recurrent_model_with_a_mirror_drafts_through_losses():
    faults = Fault("kill_worker", 12, 1, ("s1",)), Fault("kill", 18, 3, ("s2",))
    mirrored = {"standbys": 1, "mirror": True}
    memory_gib = dict.fromkeys(("s0", "s1", "s2", "s3"), 6.0)
    scenario = Scenario(1, memory_gib, faults, users=1, faulty_s=24.0, tokens=400, constraints=mirrored, recurrent=True)
    outcome = scenario.simulation().run()
    assert not outcome.wrongs
    assert outcome.figures["accepted_drafts"] and outcome.figures["mirrors"]


def test_draft_trees_keep_the_text_through_losses():
    faults = Fault("kill_worker", 12, 1, ("s1",)), Fault("kill", 18, 3, ("s2",))
    mirrored = {"standbys": 1, "mirror": True}
    memory_gib = dict.fromkeys(("s0", "s1", "s2", "s3"), 6.0)
    scenario = Scenario(
        1, memory_gib, faults, users=1, faulty_s=24.0, tokens=400, constraints=mirrored, draft_model=True
    )
    outcome = scenario.simulation().run()
    assert not outcome.wrongs
    assert outcome.figures["accepted_branches"] and outcome.figures["mirrors"]


def test_sites_train_on_when_one_and_the_owner_are_lost():
    memory_gib = dict.fromkeys(("s0", "s1", "s2", "s3"), 6.0)
    faults = Fault("kill_worker", 7, 1, ("s1",)), Fault("kill", 8, 3, ("s3",))
    outcome = Scenario(5, memory_gib, faults, users=0, faulty_s=25.0, trains=True).simulation().run()
    assert not outcome.wrongs
    assert outcome.figures["rounds"] >= 12  # two trainings, one of them at two owners


def test_tasks_end_once_with_the_right_result_while_sites_are_lost():
    memory_gib = dict.fromkeys(("s0", "s1", "s2", "s3"), 6.0)
    faults = Fault("kill", 8, 3, ("s1",)), Fault("cut", 14, 8, ("s0",))
    outcome = Scenario(5, memory_gib, faults, users=0, faulty_s=25.0, tasks=True).simulation().run()
    assert not outcome.wrongs
    assert outcome.figures["tasks"] > 20


@pytest.mark.parametrize(("kind", "for_s"), [("lose", 8), ("lose", 1), ("stop", 8)])
@pytest.mark.in_ci(rows=1)
def test_whoever_asks_while_a_job_has_no_owner_waits_for_the_next_one(kind, for_s):
    memory_gib = dict.fromkeys(("s0", "s1", "s2", "s3"), 6.0)
    lost = Fault(kind, 14, for_s, ("s0",))
    simulation = Scenario(5, memory_gib, (lost,), users=1, visitors=3, faulty_s=23.0).simulation()
    assert not simulation.run().wrongs
    visitors = [user for user in simulation.users if user.name != "user0"]
    assert not [error for user in visitors for error in user.errors]
    assert max(answer.ended_s - answer.began_s for user in visitors for answer in user.answers) < 12


def test_a_client_whose_peer_vanishes_without_a_word_is_served_by_another_one_within_seconds():
    memory_gib = dict.fromkeys(("s0", "s1", "s2", "s3"), 6.0)
    stopped = Fault("freeze", 14, 9, ("s3",), 0.0)
    simulation = Scenario(5, memory_gib, (stopped,), users=1, visitors=1, faulty_s=23.0).simulation()
    assert not simulation.run().wrongs
    visitor = simulation.users[-1]
    assert visitor.site == "s3" and not visitor.errors
    meanwhile = [answer.ended_s - answer.began_s for answer in visitor.answers if 14 < answer.began_s < 23]
    assert meanwhile and max(meanwhile) < 5


@pytest.mark.parametrize("other", ["s1", "s2"])
def test_a_successor_does_not_wait_for_an_earlier_one_that_has_restarted_with_the_owner(other):
    both = Fault("kill", 10, 0, ("s0", other))
    simulation = Scenario(1, dict.fromkeys(("s0", "s1", "s2"), 6.0), (both,), users=1, faulty_s=14.0).simulation()
    left, has = simulation.sites["s2" if other == "s1" else "s1"], []
    simulation.clock.at(13.5, lambda: has.extend(left.registry))
    assert not simulation.run().wrongs
    assert has


def test_users_leave_only_when_a_peer_that_was_still_leaving_is_back():
    late = Fault("stop", 9.9, 0.1, ("s0",))
    simulation = Scenario(1, dict.fromkeys(("s0", "s1", "s2"), 6.0), (late,), users=1, faulty_s=10.0).simulation()
    assert not simulation.run().wrongs
    assert simulation.sites["s0"].starts == 2 and simulation.clock.now_s < late.ends_s
