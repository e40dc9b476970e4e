"""What-if analysis: predicts how running jobs would recover from the loss of sites, as their owners would. Pure."""

from __future__ import annotations

import heapq
import math
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

from topology.cache_size import smallest
from topology.constraints import Constraints
from topology.cost.computing import PREFILL_TOKENS
from topology.errors import TopologyError
from topology.network.reach import are_connected, used_relays
from topology.network.relays import after_loss
from topology.placement import may_change_owner, placement
from topology.plan import Plan, Replica, device_of
from topology.planner import partition
from topology.snapshot import Snapshot
from topology.weights.disks import Disks, layers_by_site, with_layers
from topology.weights.estimate import NOTICE_S, REPLAN_S, SUCCEED_S, intact, predicted_prefill, replay_s, time_to_serve
from topology.weights.rules import keeps_last_replica, main_ring_may_wait


@dataclass(frozen=True, slots=True)
class PlacedJob:
    """A running job: its plan, and the options that it was submitted with."""

    id: str
    plan: Plan
    #: The site that plans the job.
    owner: str = ""
    strategy: str = "auto"
    constraints: Constraints = field(default_factory=Constraints)
    #: The sites that take over if the owner is lost. None: any site that may run the job.
    successors: tuple[str, ...] | None = None
    #: The tokens/s that the job's users request.
    load: float = 0.0
    #: The tokens of its texts in flight.
    positions: int = PREFILL_TOKENS

    @property
    def sites(self) -> frozenset[str]:
        """Every site where the job holds memory."""
        return frozenset(key.partition("/")[0] for key in self.plan.memory_bytes)


@dataclass(frozen=True, slots=True)
class Fate:
    """The predicted outcome for one job after a loss of sites."""

    job: PlacedJob
    #: The plan after the loss. None if nothing fits; `why` then says what is missing.
    plan: Plan | None
    #: The predicted pause of the job's streams: 0 if no ring is affected, infinite if the job waits for capacity.
    stall_s: float = 0.0
    #: The weights that workers load.
    moved_bytes: int = 0
    why: str = ""
    #: The weights that first have to travel between sites.
    fetched_bytes: int = 0

    @property
    def rates(self) -> tuple[float, float]:
        """The job's throughput in tokens/s, before and after the loss."""
        return _rate(self.job.plan), 0.0 if self.plan is None else _rate(self.plan)

    def to_dict(self) -> dict[str, Any]:
        """The outcome as a JSON document. Values that depend on a new plan are None if no plan fits."""
        plan = self.plan
        return {
            "job": self.job.id,
            "stall_s": None if plan is None else round(self.stall_s, 2),
            "moved_bytes": self.moved_bytes,
            "fetched_bytes": self.fetched_bytes,
            "tokens_per_s": [round(rate, 2) for rate in self.rates],
            "ring": list(self.job.plan.ring),
            "ring_after": None if plan is None else list(plan.ring),
            "replicas_after": None if plan is None else [list(each.ring) for each in plan.replicas],
            "stages_after": None if plan is None else [asdict(stage) for stage in plan.stages],
            "why": self.why,
        }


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
    """Predict what happens to `jobs`, which run on `snapshot`, if the sites `lost` fail at once.

    Jobs of higher priority recover first, because they could evict the others. Raises KeyError for an unknown site.
    """
    known = {site.name for site in snapshot.sites}
    if unknown := sorted(set(lost) - known):
        raise KeyError(unknown[0])
    for job in jobs:
        snapshot = with_layers(snapshot, job.plan.model, layers_by_site(job.plan))
    left = after_loss(snapshot, lost)
    fates: dict[str, Fate] = {}
    for job in sorted(jobs, key=lambda job: (-job.constraints.priority, job.id)):
        if job.sites.isdisjoint(lost) and job.owner not in lost and are_connected(left, _hops(job.plan)):
            fates[job.id] = Fate(job, job.plan)
            continue
        left = left.with_freed(job.plan.needed_bytes)
        fate = fates[job.id] = _fate(left, job, lost, Disks(snapshot, job.plan.model, job.plan).without(lost))
        if fate.plan is not None:
            left = beside(left, [fate.plan])
    return Aftermath(tuple(sorted(lost)), tuple(fates[job.id] for job in jobs))


def beside(snapshot: Snapshot, plans: Sequence[Plan]) -> Snapshot:
    """A copy of the snapshot with the memory that these plans need subtracted from the free memory."""
    for plan in plans:
        snapshot = snapshot.with_freed({key: -size for key, size in plan.needed_bytes.items()})
    return snapshot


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


def _needed(snapshot: Snapshot, found: Aftermath) -> set[str]:
    """The sites that the jobs use, either before a simulated site failure or after recovering from it."""
    hops = [hop for fate in found.fates for hop in _hops(fate.plan or fate.job.plan)]
    sites = used_relays(after_loss(snapshot, found.lost), hops)
    for fate in found.fates:
        job = fate.job
        sites |= {job.owner, *job.sites, *replace(job, plan=fate.plan or job.plan).sites}
        if job.owner in found.lost:
            sites.update(job.successors or ())
    return sites


def _fate(left: Snapshot, job: PlacedJob, lost: Collection[str], disks: Disks) -> Fate:
    """Predict one job's recovery on `left`, a snapshot in which the job's own memory is free.

    Each ring recovers separately, the primary ring first.
    """
    if job.owner in lost and (why := _ends_with_owner(left, job, lost)):
        return Fate(job, None, math.inf, why=why)
    own, *replicas = before = _rings(smallest(job.plan))
    while True:
        try:
            first = _recovered(left, job, own, replicas, lost, disks=disks)
            break
        except TopologyError as error:
            if not replicas:
                return Fate(job, None, math.inf, why=str(error))
            if (kept := _spared_replica(left, job, replicas, lost, disks=disks)) is not None:
                return Fate(job, kept, NOTICE_S + replay_s(kept, job.positions))
            replicas.pop()  # evict the newest replica
    rings = [first]
    alone = replace(job, constraints=replace(job.constraints, replicas=None, standbys=0, mirror=False))
    for index, ring in enumerate(replicas):
        others = [*(each.plan for each in rings), *replicas[index + 1 :]]
        with suppress(TopologyError):  # the job goes on with fewer rings
            rings.append(_recovered(left, alone, ring, others, lost, disks=disks))
    whole = [ring for ring in (own, *replicas) if _is_whole(left, ring, lost)]
    if job.owner in lost:  # replicas start anew at its successor
        stall_s = SUCCEED_S + first.wait_s
    elif len(whole) == len(before):
        stall_s = 0.0
    elif whole:  # streams move to an intact ring, which prefills them again
        stall_s = NOTICE_S + min(replay_s(ring, job.positions) for ring in whole)
    else:
        stall_s = NOTICE_S + min(ring.wait_s for ring in rings)
    after = _crowded([ring.plan for ring in rings], before)
    return Fate(
        job,
        _joined(after),
        stall_s,
        sum(ring.moved_bytes for ring in rings),
        fetched_bytes=sum(ring.fetched_bytes for ring in rings),
    )


def _spared_replica(
    left: Snapshot, job: PlacedJob, replicas: Sequence[Plan], lost: Collection[str], *, disks: Disks
) -> Plan | None:
    """The newest of `replicas` if it is the last that serves, and stays by rule 8 of `topology.weights.rules`."""
    whole = [ring for ring in replicas if _is_whole(left, ring, lost)]
    if whole != [replicas[-1]] or job.owner in lost:  # replicas are lost with their owner
        return None
    timeout_s = job.constraints.recovery_timeout
    if not main_ring_may_wait(has_served=True, is_held=True, recovery_timeout_s=timeout_s, needs_longer_context=False):
        return None
    return whole[0] if keeps_last_replica(time_to_serve(disks, whole[0].stages, fetching=()).load_s) else None


def _is_whole(left: Snapshot, ring: Plan, lost: Collection[str]) -> bool:
    return set(ring.sites).isdisjoint(lost) and are_connected(left, ring.hops)


def _ends_with_owner(left: Snapshot, job: PlacedJob, lost: Collection[str]) -> str:
    """Why no site can take over a job whose owner is lost; empty if one can."""
    if not may_change_owner(job.constraints):
        return f"it is private to {job.owner}, and ends with it"
    successors = placement(left, job.constraints).text if job.successors is None else set(job.successors) - set(lost)
    return "" if successors else f"no successor of its owner {job.owner} is left, so it ends"


class _Ring(NamedTuple):
    """One ring of a job after a simulated recovery. Its next token comes `wait_s` after the site loss is detected."""

    plan: Plan
    wait_s: float
    moved_bytes: int = 0
    fetched_bytes: int = 0


def _recovered(
    left: Snapshot, job: PlacedJob, ring: Plan, others: Sequence[Plan], lost: Collection[str], *, disks: Disks
) -> _Ring:
    """Recover one ring next to the job's `others`, by standbys or by replanning.

    Raises TopologyError if nothing fits.
    """
    if (promoted := ring.promoted(lost)) is not None and are_connected(left, promoted.hops):
        # The predictions stay those of the lost devices. Only a standby that was not a mirror has to prefill again.
        changed = [index for index, stage in enumerate(ring.stages) if stage != promoted.stages[index]]
        followers = [each for each in map(ring.follower, changed) if each is not None and each.site not in lost]
        replays = len(followers if job.constraints.mirror or not job.constraints.standbys else ()) < len(changed)
        return _Ring(promoted, replay_s(ring, job.positions) if replays else ring.predicted.token_ms / 1e3)
    left, origin = beside(left, others), None if job.owner in lost else job.owner or None
    plan_on = partial(
        partition, model=ring.model, constraints=job.constraints, strategy=job.strategy, previous=ring, origin=origin
    )
    plan = None
    if taken := {device for other in others for device in _devices(other)}:
        with suppress(TopologyError):
            plan = plan_on(left.without_devices(taken))
    plan = plan or plan_on(left)
    estimate = time_to_serve(
        disks, plan.stages, loaded=intact(ring, lost), layer_prefill_s=predicted_prefill(plan, job.positions)
    )
    if count := len(estimate.transfer.unavailable):
        raise TopologyError(
            f"no site that is left has {count} of its layers, so it waits for {', '.join(sorted(lost))}"
        )
    return _Ring(
        plan, REPLAN_S + estimate.seconds, estimate.loaded_bytes, sum(estimate.transfer.lacking_bytes.values())
    )


def _rings(plan: Plan) -> list[Plan]:
    """Split a plan into one plan per ring. The first keeps the standbys."""
    if not plan.replicas:
        return [plan]
    own = _at_rate(replace(plan, replicas=()), _rate(plan) - sum(each.tokens_per_s for each in plan.replicas))
    rings = [own]
    for each in plan.replicas:
        slower = each.token_ms / own.predicted.token_ms  # a plan has no prefill time of its replicas
        predicted = replace(
            own.predicted,
            token_ms=each.token_ms,
            tokens_per_s=own.predicted.tokens_per_s / slower,
            first_token_ms=own.predicted.first_token_ms * slower,
            saturated_tokens_per_s=each.tokens_per_s,
        )
        rings.append(replace(own, stages=each.stages, predicted=predicted, share=each.share, standbys=()))
    return rings


def _hops(plan: Plan) -> list[tuple[str, str]]:
    return [hop for ring in _rings(plan) for hop in ring.hops]


def _joined(rings: Sequence[Plan]) -> Plan:
    """Merge one plan per ring into a plan with replicas: the inverse of `_rings`."""
    own, *others = rings
    replicas = tuple(Replica(each.stages, each.share, each.predicted.token_ms, _rate(each)) for each in others)
    return _at_rate(replace(own, replicas=replicas), sum(map(_rate, rings))) if others else own


def _crowded(rings: Sequence[Plan], before: Sequence[Plan]) -> list[Plan]:
    """Lower the throughput of rings that share a device with more rings than before the loss."""
    now, then = (Counter(device for ring in each for device in _devices(ring)) for each in (rings, before))
    crowds = [max(1.0, *(now[device] / (then[device] or 1) for device in _devices(ring))) for ring in rings]
    return [_at_rate(ring, _rate(ring) / crowd) for ring, crowd in zip(rings, crowds, strict=True)]


def _devices(ring: Plan) -> set[str]:
    return {f"{shard.site}/{device_of(shard.device)}" for shard in ring.shards}


def _at_rate(plan: Plan, tokens_per_s: float) -> Plan:
    return replace(plan, predicted=replace(plan.predicted, saturated_tokens_per_s=tokens_per_s))


def _rate(plan: Plan) -> float:
    return plan.predicted.saturated_tokens_per_s or plan.predicted.tokens_per_s
