"""What a job lacks, given its rings and the workers that hosts report."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from mesh.app.peer import _brief, _entry
from mesh.cli.view.rings import age, ring_lines
from mesh.common.codec import convert_valid, decode, encode
from mesh.daemon.dashboard.journal import Journal, Seen
from mesh.daemon.jobs.memory import Purpose
from mesh.daemon.jobs.published import PublishedJob
from mesh.daemon.network.presence import idle_workers
from mesh.daemon.owner.deployment.readiness import with_reported_standbys
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.ring_state import RingState
from mesh.daemon.services.any_job import status_from_gossip
from mesh.protocol.job_states import JobState
from mesh.protocol.observed import Shortfall
from mesh.protocol.values import JobStatus
from topology import Device, Link, ModelSpec, Site, Snapshot, partition
from topology.plan import Standby
from topology.workers import Worker, WorkerState

CPU = Device("cpu0", "cpu", "", 1 << 34, 1 << 34, {"float32": 50e9}, 10e9)
SITES = Snapshot((Site("a", "", (CPU,)), Site("b", "", (CPU,))), (Link("a", "b", 0.02), Link("b", "a", 0.02)))
PLAN = partition(SITES, ModelSpec("small", 30, 576, 9, 3, 64, 1536, 49152, True, "float32", 8192), {"stages": 2})


def serving(reported, constraints=None, standbys=()):
    """A job with a ring at a and b. `reported` has the state of each live site's worker, or None if it has none."""
    plan = replace(PLAN, standbys=standbys)
    job = OwnedJob("j", "toy", "auto", constraints or {}, "a", plan=plan, state=JobState.READY, has_served=True)
    job.hosts = SimpleNamespace(
        alive=reported.__contains__,
        workers=lambda site: (Worker("j", "cpu0", WorkerState(reported[site])),) if reported[site] else (),
    )
    return job


def found(job):
    return [each.found for each in job.observe().shortfalls]


@pytest.mark.parametrize(
    ("of_b", "why"),
    [
        ({"b": "ready"}, ""),
        ({"b": "loading"}, ""),
        ({"b": "idle"}, "as idle"),
        ({"b": None}, "no worker"),
        ({}, "offline"),
    ],
)
def test_a_ring_is_only_ready_if_its_hosts_report_its_workers(of_b, why):
    job = serving({"a": "ready", **of_b})
    status = JobStatus.from_wire(job.status())
    assert (status.condition, status.rings[0]["state"]) == (("degraded", "missing") if why else ("ready", "ready"))
    assert why in status.rings[0]["why"]


@pytest.mark.parametrize(
    ("ring", "lacks"),
    [
        ({"state": JobState.LOADING, "is_placed": True}, []),
        ({"waiting": "memory"}, ["lacks ring 2 of 2: it waits for memory"]),
        ({"waiting": "memory", "scaled_for": Purpose.GUEST}, []),
        ({"waiting": "b to wake", "wakes": ("b",)}, []),
    ],
)
def test_a_job_lacks_only_a_ring_that_was_asked_for_and_is_not_on_its_way(ring, lacks):
    job = serving({"a": "ready", "b": "ready"})
    job.rings += (RingState("j-r1", job, **ring),)
    assert found(job) == lacks


@pytest.mark.parametrize("left", [WorkerState.IDLE, WorkerState.ENDING])
@pytest.mark.parametrize("order", [1, -1])
def test_a_worker_that_has_left_a_slot_does_not_hide_the_one_that_has_it_now(left, order):
    stage, standby = PLAN.stages[1], Standby("c", "cpu0", 1, 0, 1)
    job = serving(dict.fromkeys("abc", "ready"), {"standbys": 1}, (standby,))
    present = Worker("j", "cpu0", WorkerState.READY, start=stage.start, end=stage.end)
    job.hosts.workers = lambda site: (present, Worker("j", "cpu0", left, start=0, end=1))[::order]
    assert JobStatus.from_wire(job.status()).condition == "ready"
    assert with_reported_standbys(job.hosts, "j", job.plan).standbys == (standby,)


def test_a_standby_is_missed_once_it_has_been_ready():
    reported = {"a": "ready", "b": "ready", "c": None}
    standby = Standby("c", "cpu0", 1, 0, 1)
    job = serving(reported, {"standbys": 1}, (standby,))
    (ring,) = job.rings
    assert (job.observe().standbys[0].state, found(job)) == ("loading", [])
    ring.standbys = ring.standbys.loaded(standby.key).stopped(standby.key, failed=False)
    assert found(job) == [f"lacks a standby: c reports no worker on {standby.device}"]


def test_a_standby_that_a_recovery_has_dropped_is_listed_as_missing():
    status = JobStatus.from_wire(serving({"a": "ready", "b": "ready"}, {"standbys": 1}).status())
    ring, standby = ring_lines(status, status.plan.model)
    assert ring.startswith("ring 1 is ready: a/") and standby.startswith("its standby is missing: no device was left")


def elsewhere(entry, lost_at):
    return JobStatus.from_wire(
        status_from_gossip("j", "a", convert_valid(decode(encode(entry)), PublishedJob), lost_at)
    )


def test_another_site_says_what_the_owner_does_and_is_degraded_also_without_room_for_details():
    job = serving({"a": "ready"})
    own, other = JobStatus.from_wire(job.status()), elsewhere(_entry(job), {})
    assert (other.rings, other.shortfalls, other.condition, age(other)) == (own.rings, own.shortfalls, "degraded", "")
    brief = elsewhere(_brief(_entry(job)), {})
    assert (brief.rings, brief.condition) == ((), "degraded")


def test_the_last_word_of_a_lost_owner_has_an_age_and_calls_nothing_ready():
    status = elsewhere(_entry(serving({"a": "ready", "b": "ready"})), {"a": 1000})
    assert [each["state"] for each in (*status.rings, *status.rings[0]["workers"])] == ["unknown"] * 3
    assert (status.as_of, status.shortfalls[0]["cause"]) == (1000, "owner") and age(status).startswith("as of")


def test_a_lack_and_its_end_are_events_and_a_reason_that_changes_is_none():
    journal = Journal(lambda: 0.0)
    for lacks in ((), ("lacks ring 2: c is lost",), ("lacks ring 2: c was lost 40 s ago",), ()):
        journal.jobs({"j": Seen("toy", "ready", 1, shortfalls=tuple(Shortfall("ring", each) for each in lacks))})
    told = [(event["text"], event["grave"]) for event in journal.events]
    assert told == [("ready", False), ("degraded: it lacks ring 2: c is lost", True), ("lacks nothing any more", False)]


def test_idle_workers_are_listed_by_their_jobs_ids_alone():
    workers = [Worker("j-r1", "gpu0", state, {"gpu0": 5, "gpu1": 2}, held="q4") for state in WorkerState]
    assert idle_workers(workers) == [{"job": "j", "device": "gpu0", "memory_bytes": 7}]
