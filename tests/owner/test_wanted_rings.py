"""The rules for a job's replicas and spares."""

import math

import pytest

from mesh.daemon.owner.decision.demand import COOLDOWN_S, Demand
from mesh.daemon.owner.decision.wanted import (
    KEEP_S,
    LONG_TEXT_S,
    JobFacts,
    Kind,
    ListedFacts,
    MirrorFacts,
    Part,
    ScaledFacts,
    SpareFacts,
    wanted,
)
from mesh.daemon.owner.timing import RETRY_S
from topology import Constraints


def demand(queued):
    found = Demand(0)
    for now in range(1, int(COOLDOWN_S) + 1):
        found.sample(now, queued=queued, running=queued)
    return found


SERVING, LOADING, STUCK = ListedFacts("j"), ListedFacts("j", is_ready=False), ListedFacts("j-r9", False, True)
QUIET = JobFacts(Constraints(), demand(0), listed=[SERVING], drained={"a": False, "b": False})
CROWDED = QUIET._replace(asked=Constraints(max_replicas=3), demand=demand(4), queued=4)
OLD, YOUNG = ScaledFacts("j-r1", frozenset("a")), ScaledFacts("j-r2", frozenset("b"))
LONG = SpareFacts("j", bare_stages=1, positions=1000, long_s=LONG_TEXT_S)


def test_a_job_gets_the_listed_rings_that_it_lacks():
    parts, _ = wanted(QUIET._replace(asked=Constraints(replicas=4), listed=[SERVING, STUCK]))
    assert parts == [Part(Kind.NEW_LISTED)] * 2


@pytest.mark.parametrize("listed", [[STUCK], [SERVING, STUCK]])
def test_a_scaled_ring_that_serves_takes_the_place_of_a_listed_ring_that_finds_no_devices(listed):
    parts, dismissed = wanted(QUIET._replace(listed=listed, scaled=[OLD._replace(is_ready=False), YOUNG]))
    assert Part(Kind.PROMOTED, YOUNG.id, replaces=STUCK.id) in parts and not dismissed


@pytest.mark.parametrize(
    ("change", "gains"),
    [
        ({}, True),
        ({"scaled": [OLD]}, True),
        ({"asked": Constraints(), "is_on_demand": True}, True),
        ({"asked": Constraints()}, False),
        ({"scaled": [OLD, YOUNG]}, False),
        ({"scaled": [OLD], "listed": [SERVING, SERVING]}, False),
        ({"scaled": [OLD._replace(is_ready=False)]}, False),
        ({"queued": 0}, False),
        ({"scaling_pause_s": 1.0}, False),
        ({"listed": [LOADING]}, False),
    ],
)
def test_a_queue_adds_one_replica_at_a_time_up_to_the_limit(change, gains):
    assert (Part(Kind.NEW_SCALED) in wanted(CROWDED._replace(**change)).parts) == gains


@pytest.mark.parametrize(
    ("change", "leaving"),
    [
        ({}, []),
        ({"demand": QUIET.demand}, ["j-r2"]),
        ({"demand": QUIET.demand, "scaled": [OLD, YOUNG._replace(load=1)]}, ["j-r1"]),
        ({"quota_left_bytes": -1}, ["j-r2"]),
        ({"drained": {"a": True}}, ["j-r1"]),
        ({"scaled": [OLD._replace(has_to_move=True), YOUNG]}, ["j-r1"]),
        ({"quota_left_bytes": -1, "listed": [LOADING]}, []),
    ],
)
def test_scaled_replicas_go_one_at_a_time(change, leaving):
    parts, dismissed = wanted(CROWDED._replace(scaled=[OLD, YOUNG])._replace(**change))
    assert [part.ring for part in dismissed] == leaving
    assert sorted(part.ring for part in (*parts, *dismissed)) == ["j-r1", "j-r2"]


def test_a_failed_standby_starts_again_after_a_pause():
    spares = SpareFacts("j", {"a/0": math.inf, "a/1": 0.0, "b/0": RETRY_S})
    assert [part.worker for part in wanted(QUIET._replace(spares=[spares])).parts] == ["a/0", "b/0"]


def test_each_ring_with_long_texts_asks_for_mirrors_but_not_again_until_they_grow():
    asked = LONG._replace(ring="asked", asked_s=1.0, asked_positions=1000)
    others = [LONG._replace(ring="covered", bare_stages=0), LONG._replace(ring="short", long_s=0.0)]
    job = QUIET._replace(spares=[LONG, asked, asked._replace(ring="grown", positions=2000), *others])
    assert wanted(job).parts == [Part(Kind.NEW_MIRRORS, "j"), Part(Kind.NEW_MIRRORS, "grown")]
    assert not wanted(job._replace(asked=Constraints(standbys=1))).parts


def test_a_mirror_goes_when_it_is_unused_or_its_device_is_wanted_or_gone():
    mirrors = [MirrorFacts("a/0"), MirrorFacts("a/1", KEEP_S), MirrorFacts("b/0", is_claimed=True), MirrorFacts("c/0")]
    parts, dismissed = wanted(QUIET._replace(spares=[SpareFacts("j", mirrors=mirrors)]))
    assert parts == [Part(Kind.MIRROR, "j", "a/0")]
    assert [part.worker for part in dismissed] == ["a/1", "b/0", "c/0"]
