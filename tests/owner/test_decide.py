"""What a job does next: seeded runs of a toy job, and single decisions."""

import math

import pytest

from mesh.daemon.owner.decision.candidates import Candidate, Gain, Kind
from mesh.daemon.owner.decision.decide import decide
from mesh.daemon.owner.decision.facts import Inventory, JobView, Phase, Progress, RingView, Searching, Setback, Target
from mesh.daemon.owner.decision.ranking import Patience, RingFacts
from mesh.daemon.owner.decision.steps import Drop, Fail, Load, Prepare, Release, Search, Switch, Wait
from mesh.daemon.owner.decision.suspicions import Charge, Suspicions
from mesh.daemon.owner.timing import AGAIN_S, OUTAGE_S
from tests.support.owner.plans import plan, shard
from tests.support.owner.toy_job import SITES, ToyJob, at, mesh_of, worker
from topology import Constraints, TopologyError
from topology.workers import WorkerState

NOW = 1000.0


@pytest.mark.parametrize("seeds", [range(30), pytest.param(range(30, 300), marks=pytest.mark.long)], ids=str)
def test_from_any_inventory_a_job_reaches_its_specification_and_stays_there(seeds):
    """`ToyJob` itself asserts that no serving ring stops for a worker that is not ready."""
    moves = 0
    for seed in seeds:
        job = ToyJob(seed)
        for _ in range(120):
            if job.random.random() < 0.3:
                job.disturb()
            job.tick(misses=0.3)
        job.calm()
        for _ in range(20):
            job.tick()
        job.now += OUTAGE_S  # a site that is suspected no longer may be a reason to move
        for _ in range(200):
            job.tick()
        placed = {(ring.id, ring.site) for ring in job.rings if ring.phase is Phase.SERVING}
        sites = {site for _, site in placed}
        assert len(placed) == len(sites) == len(job.rings) == job.asked.replicas and sites <= job.usable, seed
        assert {key for key, state in job.workers.items() if state is not WorkerState.IDLE} == placed, seed
        assert not any(site in job.asked.exclude_sites for _, site in job.workers), seed
        switches = len(job.switches)
        for _ in range(100):
            job.tick()
        assert len(job.switches) == switches, f"noise has moved a ring: seed {seed}"
        moves += switches
    assert moves >= len(seeds) / 2


def ring(phase, site="a", name="j", **more):
    facts = RingFacts(name, is_ready=phase is Phase.SERVING, is_placed=phase is not Phase.DOWN)
    own = frozenset([f"{site}/cpu0"])
    return RingView(facts, phase, at(site), devices=own, workers=own, searched_s=NOW - 1)._replace(**more)


def steps(*rings, candidates=(), drained=(), excluded=(), workers=None, suspicions=None, **job):
    inventory = Inventory(
        mesh_of(SITES, drained), workers or {}, frozenset(drained), excluded=dict.fromkeys(excluded, "excluded")
    )
    view = JobView(Constraints(), rings, **job)
    return decide(view, inventory, suspicions or Suspicions(), {"j": candidates}, NOW)


def candidate(site, kind, **more):
    return Candidate(at(site), kind, NOW, **more)


def test_a_takeover_waits_for_no_search_of_another_ring():
    mirror, busy = candidate("c", Kind.TAKEOVER), ring(Phase.SERVING, "b", "j-r1", searching=Searching.PLANNING)
    assert steps(ring(Phase.DOWN), busy, candidates=[mirror]) == [Switch("j", mirror)]
    assert steps(ring(Phase.DOWN), busy) == []


def test_a_ring_that_is_down_takes_the_candidate_that_answers_soonest():
    standby, former = candidate("b", Kind.TAKEOVER, wait_s=40), candidate("c", Kind.RETURN, wait_s=1)
    assert steps(ring(Phase.DOWN), candidates=[standby, former]) == [Switch("j", former)]


@pytest.mark.parametrize(
    ("asked", "step"),
    [
        ({"private": True}, Switch),
        ({"trusted_sites": ["a"], "trusted_layers": 2}, Switch),
        ({"trusted_sites": ["a"], "trusted_layers": 3}, Drop),
        ({"trusted_sites": ["b"]}, Drop),
    ],
    ids=str,
)
def test_a_ring_goes_back_to_no_plan_that_an_update_of_its_privacy_forbids(asked, step):
    former = Candidate(plan((0, 2, shard("a")), (2, 4, shard("b")), (4, 6, shard("a", "cpu0#1"))), Kind.RETURN, NOW)
    view = JobView(Constraints.parse(asked), [ring(Phase.DOWN)], origin="a")
    assert type(decide(view, Inventory(mesh_of(SITES), {}), Suspicions(), {"j": [former]}, NOW)[0]) is step


def test_the_ring_that_is_down_searches_before_the_one_that_could_be_faster():
    rings = ring(Phase.SERVING, wish=Kind.SPEED), ring(Phase.DOWN, "b", "j-r1")
    assert steps(*rings) == [Search("j-r1", Kind.REPLACEMENT)]


@pytest.mark.parametrize(("wait_s", "step"), [(30, Switch), (120, Drop)])
def test_a_ring_that_loads_goes_back_only_if_that_answers_sooner(wait_s, step):
    former = candidate("b", Kind.RETURN, wait_s=wait_s)
    assert [type(each) for each in steps(ring(Phase.LOADING, left_s=100), candidates=[former])] == [step]


@pytest.mark.parametrize(
    ("state", "step"), [(WorkerState.READY, Switch), (WorkerState.LOADING, Drop), (WorkerState.ENDING, Drop)]
)
def test_a_serving_ring_stops_only_for_workers_that_are_reported_ready(state, step):
    move = candidate("b", Kind.DRAIN)
    serving = ring(Phase.SERVING, target=Target(move, Progress.READY, frozenset(["b/cpu0"])))
    found = steps(serving, candidates=[move], drained="a", workers={"b": [worker("j", state)]})
    assert type(found[0]) is step


@pytest.mark.parametrize("kind", [Kind.RETURN, Kind.REPLACEMENT, Kind.STOPGAP])
def test_a_search_that_outlasts_a_load_does_not_stop_the_ring(kind):
    assert [type(each) for each in steps(ring(Phase.SERVING), candidates=[candidate("b", kind)])] == [Drop]


def test_an_excluded_site_loses_the_workers_of_ended_rings_and_of_a_target_but_stops_no_ring():
    move, new = candidate("b", Kind.SPEED), frozenset(["b/cpu0"])
    serving = ring(Phase.SERVING, target=Target(move, Progress.LOADED, new), workers=new | {"a/cpu0"})
    workers = {"b": [worker("j")], "c": [worker("j-r1", WorkerState.IDLE)]}
    drop, release = steps(serving, candidates=[move], workers=workers, excluded="bcd")
    assert isinstance(drop, Drop) and release == Release("j", frozenset("bc"), ends=True, all_rings=True)


def test_a_drain_takes_the_place_of_a_move_that_only_fetches():
    move = candidate("b", Kind.SPEED)
    serving = ring(Phase.SERVING, target=Target(move, Progress.FETCHED))
    assert steps(serving, candidates=[move]) == [Load("j")]
    assert [type(each) for each in steps(serving, candidates=[move], drained="a")] == [Drop]
    assert steps(ring(Phase.SERVING, wish=Kind.SPEED), drained="a") == [Search("j", Kind.DRAIN)]


@pytest.mark.parametrize(("share", "step"), [(0.5, Prepare), (0.2, Drop)])
def test_a_move_for_speed_needs_a_gain_beyond_the_margin(share, step):
    move = candidate("b", Kind.SPEED, gain=Gain(share, None, 0.0, 0.0))
    assert [type(each) for each in steps(ring(Phase.SERVING), candidates=[move])] == [step]


def test_a_ring_without_a_plan_lets_its_workers_go_and_fails_only_without_patience():
    setback = Setback(TopologyError("no plan"), Patience.FOR_CAPACITY)
    waiting = ring(Phase.DOWN, setback=setback, patience=Patience.FOR_CAPACITY, needed_since_s=NOW - 100)
    assert steps(waiting, workers={"a": [worker("j")]}) == [Wait("j"), Release("j", frozenset("a"))]
    assert steps(waiting._replace(searched_s=NOW - AGAIN_S)) == [Wait("j"), Search("j", Kind.REPLACEMENT)]
    assert steps(waiting, timeout_s=100, is_desired=True) == [Wait("j", is_overdue=True)]
    assert (
        steps(waiting, timeout_s=100) == steps(waiting._replace(patience=Patience.NONE)) == [Fail("j", setback.error)]
    )


def test_a_lost_site_is_used_only_by_a_plan_that_it_was_seen_to_return_to():
    suspicions = Suspicions()
    suspicions.add("j", Charge.LOST, "b", NOW - 1)
    for kind, step in ((Kind.REPLACEMENT, Drop), (Kind.RETURN, Switch)):
        assert type(steps(ring(Phase.DOWN), candidates=[candidate("b", kind)], suspicions=suspicions)[0]) is step


def test_a_suspicion_lasts_twice_as_long_each_time_until_it_is_pardoned_or_old():
    suspicions = Suspicions()

    def duration_s(now):
        return suspicions.add("j", Charge.LOST, "b", now).until_s - now

    assert [duration_s(now) for now in range(0, 7000, 1000)] == [30, 60, 120, 240, 480, OUTAGE_S, OUTAGE_S]
    assert set(suspicions.of("j", Charge.LOST, 6599)) == {"b"} and not suspicions.of("j-r1", Charge.LOST, 6599)
    assert (suspicions.next_expiry_s(6599), suspicions.next_expiry_s(6600)) == (6600, math.inf)
    assert duration_s(20_000) == 30
    suspicions.pardon("j", Charge.LOST, ["b"])
    assert duration_s(20_001) == 30
