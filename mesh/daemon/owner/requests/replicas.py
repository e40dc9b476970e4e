"""Replicas: additional rings of one job. Each has its own coordinator and recovers independently.

A replica is a job inside the job, with its own name, epochs, workers and channels. It starts on the ring that the job's
plan lists for it. A failed replica restarts after a pause, wherever it fits. A *scaled* replica is one that
`mesh.daemon.owner.planning.autoscaler` has added: the job's plan does not list it, and it does not restart.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Protocol

import trio

from mesh.common.backoff import Backoff
from mesh.daemon.jobs.ids import REPLICA
from mesh.daemon.jobs.memory import Purpose
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.state.scaled import scaled_share
from topology.plan import Plan, Replica, device_of

if TYPE_CHECKING:
    from mesh.daemon.owner.requests.manager import RequestManager

#: How long a replica may take to free its memory when its job needs it.
YIELD_S: Final = 5.0
#: The first and the maximum delay of the exponential back-off before a failed replica restarts.
AGAIN_FIRST_S, AGAIN_LONGEST_S = 5.0, 300.0

logger = logging.getLogger(__name__)


class ReplicaCoordinator(Protocol):
    """The methods of a `Coordinator` that `Replicas` needs to run and stop one replica's ring."""

    job: OwnedJob
    serving: RequestManager

    def cancel(self) -> None: ...
    def site_left(self, site: str, *, announced: bool = True) -> None: ...
    async def run(self) -> None: ...
    async def wait_released(self) -> None: ...


#: Checks a ring's first plan, and raises a MeshError to refuse it.
Admit = Callable[[Plan], None]
#: Creates a replica's coordinator from its job, its plan, the devices to avoid, and the check of its first plan.
MakeRing = Callable[[OwnedJob, Plan | None, Callable[[], frozenset[str]], Admit], ReplicaCoordinator]


class _ReplicaSlot:
    """One replica: its share of the requests (None if it is scaled), its current ring if any, and the plan `first` that
    the ring began with.
    """

    def __init__(self, share: float | None) -> None:
        self.share = share
        self.first: Plan | None = None
        self.ring: ReplicaCoordinator | None = None
        self.closed = trio.Event()


class Replicas:
    """Starts and supervises the replicas of `job`. The job's own ring is not one of them.

    A coordinator that `make` creates without a plan makes one. `spawn` runs an async function in the daemon's nursery.
    """

    def __init__(self, job: OwnedJob, make: MakeRing, spawn: Callable[..., None]) -> None:
        self._job = job
        self._make = make
        self._spawn = spawn
        self._slots: list[_ReplicaSlot] = []
        self._started = 0
        # A replica's epochs begin at 1, so it must not take the name of a former owner's, whose workers may live.
        self._suffix = f"e{job.counter}" if job.counter else ""
        #: Tokens, and requests by recoveries, of rings that have ended.
        self.former_tokens = 0
        self.former_recoveries: Counter[int] = Counter()

    def __iter__(self) -> Iterator[ReplicaCoordinator]:
        return (slot.ring for slot in self._slots if slot.ring is not None)

    def start_all(self, plan: Plan) -> None:
        """Start the replicas listed in the job's first plan at this owner.

        Also start any requested replicas that are missing from a plan inherited from a former owner.
        """
        rings: list[tuple[float, Plan | None]] = [(each.share, _alone(plan, each)) for each in plan.replicas]
        if isinstance(requested := self._job.constraints.get("replicas"), int):
            rings += [(1 / requested, None)] * (requested - 1 - len(rings))
        for share, first in rings:
            slot = _ReplicaSlot(share)
            self._begin(slot, first)
            self._slots.append(slot)
            self._spawn(partial(self._keep, slot))

    def add(
        self, where: Mapping[str, Any], taken: frozenset[str], admit: Admit, purpose: Purpose
    ) -> ReplicaCoordinator:
        """Start a scaled replica, with the further constraints `where`, on other devices than those in `taken`."""
        job = self._new_job({**where, "mirror": False, "rebalance": False, "priority": 0})
        job.scaled_for = purpose
        slot = _ReplicaSlot(None)
        slot.ring = self._make(job, None, lambda: taken | self.taken(job), admit)
        self._slots.append(slot)
        self._spawn(partial(self._keep, slot))
        return slot.ring

    def scaled(self) -> list[ReplicaCoordinator]:
        """The scaled replicas that have not ended, oldest first."""
        return [ring for ring in self if ring.job.is_scaled and not ring.job.ended]

    def _begin(self, slot: _ReplicaSlot, plan: Plan | None) -> None:
        job = self._new_job({})
        slot.first = plan
        slot.ring = self._make(job, plan, partial(self.taken, job), lambda plan: None)

    def _new_job(self, more: Mapping[str, Any]) -> OwnedJob:
        whole = ("replicas", "max_replicas", "standbys", "mirror")
        requested = {key: value for key, value in self._job.constraints.items() if key not in whole}
        self._started += 1
        name = f"{self._job.id}{REPLICA}{self._started}{self._suffix}"
        job = self._job
        return OwnedJob(name, job.model, job.strategy, {**requested, **more}, job.owner, crashes=job.crashes)

    def listed(self, plan: Plan) -> Plan:
        """Update the main ring's plan to list the current replicas. Returns the same object if nothing changed.

        Each ring is replanned independently, but users, other jobs and successors see all rings through this one plan.
        """
        if not self._started:
            return plan
        plans = ((slot.share, slot.ring.job.plan or slot.first) for slot in self._slots if slot.ring is not None)
        replicas = tuple(Replica.of(each, share) for share, each in plans if each is not None and share is not None)
        if replicas == plan.replicas:
            return plan
        more = sum(each.tokens_per_s for each in replicas) - sum(each.tokens_per_s for each in plan.replicas)
        predicted = replace(plan.predicted, saturated_tokens_per_s=plan.predicted.saturated_tokens_per_s + more)
        return replace(plan, replicas=replicas, predicted=predicted)

    def taken(self, but: OwnedJob | None = None) -> frozenset[str]:
        """The devices (`site/device`) that the job's rings use, except for the ring of `but`."""
        jobs = [self._job, *(ring.job for ring in self)]
        plans = [job.plan for job in jobs if job is not but and job.plan is not None and not job.ended]
        return frozenset(f"{shard.site}/{device_of(shard.device)}" for plan in plans for shard in plan.shards)

    async def _keep(self, slot: _ReplicaSlot) -> None:
        """Run one replica, and start it again when it fails, unless it is scaled."""
        backoff = Backoff(AGAIN_FIRST_S, AGAIN_LONGEST_S)
        while (ring := slot.ring) is not None:
            began = trio.current_time()
            await ring.run()
            self.former_tokens += ring.serving.tokens_total
            self.former_recoveries += ring.serving.recoveries
            slot.ring = None
            if slot.share is None:
                self._slots = [each for each in self._slots if each is not slot]
                return
            if trio.current_time() - began > AGAIN_LONGEST_S:
                backoff.reset()
            with trio.move_on_after(backoff.next_s()):
                await slot.closed.wait()
            if slot.closed.is_set() or self._job.ended:
                return
            logger.warning("job %s: %s starts again: %s", self._job.id, ring.job.id, ring.job.error)
            self._begin(slot, None)

    def managers(self) -> list[tuple[float, RequestManager]]:
        """The planned traffic share and the request manager of each replica that has a ring."""
        own = self._job.plan

        def share(slot: _ReplicaSlot, plan: Plan | None) -> float:
            if slot.share is not None:
                return slot.share
            return 0.0 if own is None or plan is None else scaled_share(own, plan)

        return [(share(slot, slot.ring.job.plan), slot.ring.serving) for slot in self._slots if slot.ring is not None]

    async def evict_one(self) -> Mapping[str, int] | None:
        """End the youngest replica, so that its devices can replace lost ones. Returns the bytes that it held, by
        `site/device`; None if there is no replica.
        """
        while self._slots:
            if (held_bytes := await self._end(self._slots[-1])) is not None:
                return held_bytes
        return None

    async def evict(self, name: str) -> None:
        """End the scaled replica with this id, if there is one. Its requests continue on other rings."""
        for slot in self._slots:
            if slot.ring is not None and slot.ring.job.is_scaled and slot.ring.job.id == name:
                await self._end(slot)
                return

    async def _end(self, slot: _ReplicaSlot) -> Mapping[str, int] | None:
        self._slots.remove(slot)
        slot.closed.set()
        if (ring := slot.ring) is None:
            return None
        held_bytes = ring.job.held_bytes
        ring.cancel()
        with trio.move_on_after(YIELD_S):
            await ring.wait_released()
        return held_bytes

    def cancel(self) -> None:
        """End all replicas."""
        for slot in self._slots:
            slot.closed.set()
            if slot.ring is not None:
                slot.ring.cancel()


def _alone(plan: Plan, replica: Replica) -> Plan:
    """Build a standalone plan for one replica's ring."""
    predicted = replace(plan.predicted, token_ms=replica.token_ms, saturated_tokens_per_s=replica.tokens_per_s)
    why = (f"a further ring of the model: it takes {replica.share:.0%} of the requests",)
    return replace(
        plan, stages=replica.stages, predicted=predicted, why=why, standbys=(), replicas=(), pareto=(), alternatives=()
    )
