"""What-if analysis: what the loss of sites would do to all running jobs, by `topology.survival.predict`. Pure."""

from __future__ import annotations

import heapq
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from topology.cache_size import with_defaults
from topology.errors import NoFeasiblePlan, TopologyError
from topology.model import DEFAULT_CONTEXT
from topology.network.relays import after_loss
from topology.plan import Plan
from topology.planner import partition
from topology.snapshot import Snapshot
from topology.survival.losses import Loss, devices_of, site_of, used_places
from topology.survival.predict import Fate, PlacedJob, predict, room_after
from topology.survival.rings import beside, rings_of, with_loaded
from topology.survival.rules import precedence, with_means
from topology.weights.estimate import NOTICE_S, SUCCEED_S

__all__ = ["NOTICE_S", "SUCCEED_S", "Aftermath", "Fate", "PlacedJob", "aftermath", "beside", "sweep", "worst"]


@dataclass(frozen=True, slots=True)
class Aftermath:
    """The predicted outcomes for all jobs after the sites `lost` fail."""

    lost: tuple[str, ...]
    fates: tuple[Fate, ...]

    @property
    def stranded(self) -> tuple[Fate, ...]:
        """The jobs that fit nowhere after the site loss, and so wait until a site returns or memory is freed."""
        return tuple(fate for fate in self.fates if fate.plan is None)

    @property
    def stall_s(self) -> float:
        """The longest pause among the jobs that recover."""
        return max((fate.stall_s for fate in self.fates if fate.plan is not None), default=0.0)

    @property
    def rates(self) -> tuple[float, float]:
        """The total throughput of all jobs in tokens/s, before and after the site loss."""
        return sum(fate.rates[0] for fate in self.fates), sum(fate.rates[1] for fate in self.fates)

    @property
    def served(self) -> float | None:
        """The fraction of the jobs' load that can still be served; None if there is no load."""
        load = sum(fate.job.load for fate in self.fates)
        return sum(min(fate.job.load, fate.rates[1]) for fate in self.fates) / load if load else None

    @property
    def badness(self) -> tuple[int, float, float]:
        """The sort key that ranks losses: stranded jobs, then lost throughput, then the longest stall."""
        before, after = self.rates
        return len(self.stranded), round(before - after, 6), self.stall_s

    def to_dict(self) -> dict[str, Any]:
        """Serialise the predicted outcomes of the site loss as a JSON document."""
        return {
            "lost": list(self.lost),
            "tokens_per_s": [round(rate, 2) for rate in self.rates],
            "jobs": [fate.to_dict() for fate in self.fates],
        }


def aftermath(snapshot: Snapshot, jobs: Sequence[PlacedJob], lost: Collection[str]) -> Aftermath:
    """Predict what happens to `jobs`, which run on `snapshot`, if the sites or devices `lost` fail at once.

    The jobs recover in the order of `topology.survival.rules.precedence`. Raises KeyError for an unknown site.
    """
    known = {site.name for site in snapshot.sites}
    if unknown := sorted(set(map(site_of, lost)) - known):
        raise KeyError(unknown[0])
    loss = Loss.of(lost)
    snapshot = with_loaded(snapshot, (ring for job in jobs for ring in rings_of(job.plan)))
    fates: dict[str, Fate] = {}
    for job in sorted(jobs, key=_precedence):
        if not loss.hits(used_places(snapshot, rings_of(job.plan), job.owner) | job.plan.memory_bytes.keys()):
            loses_prefiller = job.plan.prefiller is not None and loss.takes(job.plan.prefiller.shard.key)
            plan = job.plan.with_prefiller(None) if loses_prefiller else job.plan
            fates[job.id] = Fate(job, plan, serving=tuple(rings_of(plan)))
            continue
        snapshot = snapshot.with_freed(job.plan.needed_bytes)
        equipped = replace(job, constraints=with_means(job.constraints, job.plan.redundancy))
        fate = predict(snapshot, equipped, loss, partial(_replanned, snapshot, equipped, loss))
        fates[job.id] = replace(fate, job=job)
        snapshot = beside(snapshot, [fate.plan] if fate.plan else [])
    shared = (fates[job.id].beside([each.read_bytes for name, each in fates.items() if name != job.id]) for job in jobs)
    return Aftermath(tuple(sorted(lost)), tuple(shared))


def sweep(snapshot: Snapshot, jobs: Sequence[PlacedJob], at_once: int) -> Iterator[Aftermath]:
    """Yield the outcome of every loss of up to `at_once` relevant sites, smaller losses first.

    A site is relevant if a job needs it now, or would move to it after the other sites are lost. Losing any other site
    changes nothing, and a large mesh has thousands of such pairs.
    """
    known = {site.name for site in snapshot.sites}
    found = [aftermath(snapshot, jobs, ())]
    for _ in range(at_once):
        losses = {
            tuple(sorted((*each.lost, site)))
            for each in found
            for site in (_needed(snapshot, each) & known) - set(each.lost)
        }
        found = [aftermath(snapshot, jobs, lost) for lost in sorted(losses)]
        yield from found


def worst(snapshot: Snapshot, jobs: Sequence[PlacedJob], at_once: int = 1, count: int = 10) -> list[Aftermath]:
    """Find the `count` most harmful failures of up to `at_once` sites at the same time, worst first."""
    return heapq.nlargest(count, sweep(snapshot, jobs, at_once), key=lambda each: each.badness)


def _precedence(job: PlacedJob) -> tuple[int, bool, str]:
    return precedence(job.id, job.constraints.priority, has_goal=bool(job.constraints.survive))


def _needed(snapshot: Snapshot, found: Aftermath) -> set[str]:
    """The sites that the jobs use, either before a simulated site failure or after recovering from it."""
    left = after_loss(snapshot, found.lost)
    places: set[str] = set()
    for fate in found.fates:
        job, plan = fate.job, fate.plan or fate.job.plan
        places |= used_places(left, rings_of(plan), job.owner) | job.sites | plan.memory_bytes.keys()
        if plan.prefiller is not None:
            places.add(plan.prefiller.shard.key)
        if job.owner in found.lost:
            places.update(job.successors or ())
    return set(map(site_of, places))


def _replanned(snapshot: Snapshot, job: PlacedJob, loss: Loss, ring: Plan, others: Sequence[Plan]) -> Plan:
    """Plan a ring again as its owner would, off the devices of the job's `others` if it can. Raises TopologyError."""
    left = beside(room_after(snapshot, job, loss), others)
    asked = job.constraints if ring.standbys or not others else replace(job.constraints, standbys=0, mirror=False)
    origin = None if job.owner in loss.sites else job.owner or None
    plan_on = partial(partition, model=ring.model, strategy=job.strategy, previous=ring, origin=origin, beside=others)
    if taken := {device for other in others for device in devices_of(other)}:
        with suppress(TopologyError):
            return plan_on(left.without_devices(taken), constraints=asked)
    try:
        return plan_on(left, constraints=asked)
    except NoFeasiblePlan:
        if not others and (asked.context or 0) > DEFAULT_CONTEXT:
            shorter = replace(asked, context=None)
            with suppress(NoFeasiblePlan):
                return with_defaults(plan_on(left, constraints=shorter), shorter, left)
        raise
