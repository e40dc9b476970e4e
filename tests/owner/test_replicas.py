"""A job's rings: their ids, the plan that lists them, the order of their changes, and which gets a request."""

from dataclasses import replace

import pytest

from mesh.daemon.owner.decision.ranking import (
    Change,
    RingFacts,
    is_covered,
    may_move_for_speed,
    may_rent_to_restore,
    ranked,
)
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.listing import joined, split
from mesh.daemon.owner.timing import PARTITION_S
from mesh.daemon.serving.pace import Pace
from mesh.daemon.serving.shares import RingFigures, answer_s, may_draw
from tests.support.owner.job_fakes import World, coordinator
from tests.support.owner.replicas import two_rings
from topology import Device, Site, Snapshot
from topology.model import ModelSpec
from topology.plan import Plan, Predicted, Replica, Shard, Stage

SPEC = ModelSpec("toy", 6, 64, 4, 2, 16, 128, 128, False, "float32", 256)


def at(site):
    return (Stage(0, 6, (Shard(site, "cpu0", (0, 2), (0, 128), (0, 128), 1000),)),)


@pytest.mark.parametrize(("is_taken_over", "ring"), [(True, "j-r1e4"), (False, "j-r1")])
async def test_new_rings_have_new_names_at_a_successor_and_their_former_ones_after_a_restart(
    tmp_path, nursery, is_taken_over, ring
):
    plan = Plan(SPEC, "single", 256, at("b"), Predicted(9, 9, 0, 9, 111), ())
    job = OwnedJob("j", "toy", "auto", {}, "a", counter=4, plan=plan if is_taken_over else None)
    assert coordinator(job, World("a", nursery, tmp_path, 1)).rings.add({}).ring.id == ring


async def test_every_ring_has_a_name_and_a_plan_of_its_own_and_the_jobs_constraints(tmp_path, autojump_clock):
    async with two_rings(tmp_path) as (world, _):
        job = world.coordinator.job
        assert ([ring.id for ring in job.rings], job.counter) == (["j", "j-r1"], 1)
        assert [ring.plan.stages for ring in job.rings] == [job.plan.stages, job.plan.replicas[0].stages]
        assert all(ring.wanted == job.wanted and not ring.plan.replicas for ring in job.rings)


def test_a_plan_that_is_split_and_joined_again_keeps_its_rings_shares_throughput_and_price():
    predicted = replace(Predicted(9, 9, 0, 9, 111), saturated_tokens_per_s=400.0, price_per_hour=5.0)
    replicas = (Replica(at("c"), 0.25, 18.0, 100.0, 30.0),)
    plan = Plan(SPEC, "single", 256, at("b"), predicted, ("why",), share=0.75, replicas=replicas)
    rented = Site("c", "here", (Device("cpu0", "cpu", "test", 1, 1, {}, 1, price_per_hour=2.0),))
    rings = split(plan, Snapshot((rented,), ()))
    assert [(ring.sites, ring.predicted.price_per_hour) for ring in rings] == [(("b",), 3.0), (("c",), 2.0)]
    assert joined(rings, asked=2) == plan
    alone = joined(rings[1:], asked=2)
    assert alone.why[-1].endswith("replicas=2 was asked, 1 is left")
    assert split(alone, Snapshot((), ())) == rings[1:]


SERVES = RingFacts("serves", is_ready=True, is_placed=True)
DOWN, HALF = RingFacts("down"), RingFacts("half", intact_share=0.5)


def test_changes_rank_as_serving_again_forced_moves_redundancy_and_speed():
    rings = [SERVES._replace(move=Change.SPEED), DOWN, SERVES._replace(id="drained", move=Change.FORCED_MOVE)]
    assert list(ranked(rings)) == ["drained", "down", "serves"]
    assert list(ranked([DOWN, HALF]).items()) == [("half", Change.SERVE_AGAIN), ("down", Change.RESTORE)]


def test_exactly_one_ring_answers_for_a_job_that_is_down():
    assert [is_covered(ring.id, [DOWN, HALF]) for ring in (DOWN, HALF)] == [True, False]
    assert is_covered("half", [SERVES, HALF]) and not is_covered("serves", [SERVES, HALF])


def test_a_move_for_speed_waits_for_a_ring_that_loads_but_not_for_one_that_is_stuck():
    assert may_move_for_speed("serves", [SERVES, DOWN])
    assert not may_move_for_speed("serves", [SERVES, DOWN._replace(is_placed=True)])


@pytest.mark.parametrize(
    ("silent_s", "is_provisional", "rents"),
    [(None, False, True), (10, False, False), (PARTITION_S, False, True), (PARTITION_S, True, False)],
)
def test_nothing_is_rented_for_redundancy_in_what_may_be_a_partition(silent_s, is_provisional, rents):
    assert may_rent_to_restore(silent_s=silent_s, is_provisional=is_provisional) == rents


RING = RingFigures(token_s=0.01, prefill_token_s=0.0001, tokens_per_s=100)


def soonest(*rings):
    return min(range(len(rings)), key=lambda i: answer_s(rings[i], rings, prompt_tokens=100, answer_tokens=100))


def test_requests_are_shared_by_throughput():
    fast = RING._replace(tokens_per_s=300)
    assert [soonest(fast._replace(load=load), RING._replace(load=1)) for load in (2, 4)] == [0, 1]


@pytest.mark.parametrize("burden", [{"slowdown": 3.0}, {"trip_s": 2.0}])
def test_a_slow_or_far_ring_gets_requests_only_when_the_other_is_as_much_busier(burden):
    assert [soonest(RING._replace(**burden), RING._replace(load=load)) for load in (1, 3)] == [1, 0]


def test_measured_paces_override_predictions_unless_load_explains_them():
    other = RING._replace(token_s=0.015, pace=Pace(0.1, streams=1, noise=0))
    assert [soonest(RING._replace(pace=Pace(0.3, streams, noise=0)), other) for streams in (1, 4)] == [1, 0]


def test_a_prefix_draws_a_request_behind_a_bad_link_only_if_it_saves_more_than_the_trip():
    assert [may_draw(RING._replace(trip_s=0.8), RING, saved) for saved in (1000, 60_000)] == [False, True]
