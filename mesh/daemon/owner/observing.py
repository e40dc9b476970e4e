"""Compares the rings and standbys that a job should have with the workers that hosts report. Pure.

The status, the problems, the events, the metrics and the dashboard of every site show this one verdict. A job *lacks*:

- a ring that has no place, or that has had a loss and does not serve again yet;
- a standby that has no place, that has failed, or whose worker or site is gone;
- its goal, while it serves and `survive` is unmet.

It lacks nothing that loads for the first time, moves or sleeps, and no ring or spare that nobody has asked for.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import cache
from typing import Final, Protocol

from mesh.daemon.owner.ring_state import RingSet, RingState
from mesh.protocol.job_states import ASLEEP, JobState
from mesh.protocol.observed import (
    ABSENT,
    GOAL,
    MISSING,
    OFFLINE,
    RING,
    STANDBY,
    Observed,
    SeenRing,
    SeenStandby,
    SeenWorker,
    Shortfall,
)
from mesh.protocol.survival import Survival
from topology.plan import Stage
from topology.workers import Worker, WorkerState, slots_of

#: A reason is cut to this length, because gossip carries it.
WHY_CHARACTERS: Final = 200
_LOADING, _READY, _RECOVERING = map(str, (JobState.LOADING, JobState.READY, JobState.RECOVERING))

#: Takes a ring's id, a worker's `site/device`, and the stage that it is for.
_Look = Callable[[str, str, Stage], SeenWorker]


class Hosts(Protocol):
    """The part of `ClusterView` that tells what sites report."""

    def alive(self, site: str) -> bool:
        """See `ClusterView.alive`."""

    def workers(self, site: str) -> Sequence[Worker]:
        """See `ClusterView.workers`."""


def observe(job: RingSet, survival: Survival | None, hosts: Hosts) -> Observed:
    """The rings and standbys of a job that has a plan and has not ended, and what it lacks."""

    @cache
    def slots_at(site: str, ring: str) -> dict[str, Worker]:
        return slots_of(ring, hosts.workers(site))

    def look(ring: str, key: str, stage: Stage) -> SeenWorker:
        site, _, device = key.partition("/")
        if not hosts.alive(site):
            return SeenWorker(key, stage.start, stage.end, OFFLINE)
        worker = slots_at(site, ring).get(device)
        state = ABSENT if worker is None else str(worker.state)
        return SeenWorker(key, stage.start, stage.end, state)

    rings = tuple(_ring(ring, look) for ring in job.rings)
    standbys = tuple(standby for ring in job.rings if ring.is_placed for standby in _standbys(ring, look))
    shortfalls = [*_lacking_rings(rings), *_lacking_standbys(standbys)] if job.has_served else []
    if job.is_ready and survival is not None and survival.goal_met is False:
        shortfalls.append(Shortfall(GOAL, f"misses its goal: {survival.line}"[:WHY_CHARACTERS]))
    return Observed(rings, standbys, tuple(shortfalls))


def _ring(ring: RingState, look: _Look) -> SeenRing:
    plan = ring.plan if ring.is_ready else ring.next_plan or ring.plan
    stages = plan.stages if plan else ()
    workers = tuple(look(ring.id, shard.key, stage) for stage in stages for shard in stage.shards)
    state, why = _ring_state(ring, workers)
    return SeenRing(ring.id, state, why[:WHY_CHARACTERS], workers, ring.is_scaled)


def _ring_state(ring: RingState, workers: tuple[SeenWorker, ...]) -> tuple[str, str]:
    """A ring's state, and the reason for it."""
    if ring.wakes is not None:
        return ASLEEP if ring.is_asleep else _LOADING, f"it waits for {ring.waiting}"
    if ring.is_ready:
        fault = next(filter(None, map(_fault, workers)), "")
        return MISSING if fault else _READY, fault
    if ring.is_stuck:
        return MISSING, f"it waits for {ring.waiting}"
    log = ring.recovery_log
    state = log.condition("") if ring.state == JobState.RECOVERING else _LOADING
    return state, log.cause or (log.last_loss if state == _RECOVERING else "")


def _standbys(ring: RingState, look: _Look) -> Iterator[SeenStandby]:
    if ring.plan is None:
        return
    known, plan = ring.standbys, ring.plan
    for standby in known.with_mirrors(plan).standbys:
        worker = look(ring.id, standby.key, plan.stages[standby.stage])
        is_expected = worker.state == OFFLINE or standby.key in known.has_stood
        why = _fault(worker) if is_expected else ""
        if not why and standby.key in known.failed:
            why = f"its worker on {standby.key} has failed, and is tried again"
        state = MISSING if why else _READY if standby.key in known.ready else _LOADING
        yield SeenStandby(ring.id, state, why, worker, automatic=standby not in plan.standbys)
    if (prefiller := known.prefiller) is not None:
        worker = look(ring.id, prefiller.shard.key, Stage(0, prefiller.end, (prefiller.shard,)))
        state = _READY if known.is_prefiller_ready else _LOADING
        yield SeenStandby(ring.id, state, "", worker, automatic=True, prefills=True)
    # The standbys of a goal are one means among others, and the goal's own state says whether they suffice.
    for _ in range(min(ring.job.asked.standbys, ring.wanted.standbys) - len(plan.standbys)):
        yield SeenStandby(
            ring.id, MISSING, "no device was left for it when the ring was planned", None, automatic=False
        )


def _fault(worker: SeenWorker) -> str:
    """What is wrong with a worker that should be in use; empty if nothing is. One that serves may load other layers."""
    site, _, device = worker.device.partition("/")
    if worker.state == OFFLINE:
        return f"{site} is offline"
    if worker.state == ABSENT:
        return f"{site} reports no worker on {device}"
    is_in_use = worker.state in (WorkerState.READY, WorkerState.LOADING)
    return "" if is_in_use else f"{site} reports its worker on {device} as {worker.state}"


def _lacking_rings(rings: tuple[SeenRing, ...]) -> Iterator[Shortfall]:
    for number, ring in enumerate(rings, 1):
        if ring.state in (MISSING, _RECOVERING) and not ring.follows_load:
            which = f"ring {number} of {len(rings)}" if rings[1:] else "its ring"
            why = f"it recovers from {ring.why or 'a loss'}" if ring.state == _RECOVERING else ring.why
            yield Shortfall(RING, f"lacks {which}: {why}")


def _lacking_standbys(standbys: tuple[SeenStandby, ...]) -> Iterator[Shortfall]:
    lacking = (each.why for each in standbys if each.state == MISSING and not each.automatic)
    yield from (Shortfall(STANDBY, f"lacks a standby: {why}") for why in dict.fromkeys(lacking))
