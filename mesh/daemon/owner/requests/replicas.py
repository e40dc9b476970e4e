"""Replicas: additional rings of one job. Each has its own coordinator and recovers independently.

A replica is a job inside the job, with its own name, epochs, workers and channels. It starts on the ring that the job's
plan lists for it. A failed replica restarts after a pause, wherever it fits.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

import trio

from mesh.common.backoff import Backoff
from mesh.daemon.owner.job import OwnedJob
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


class _ReplicaSlot:
    """One replica: its share of the requests, its current ring if any, and the plan `first` that the ring began
    with.
    """

    def __init__(self, share: float) -> None:
        self.share = share
        self.first: Plan | None = None
        self.ring: ReplicaCoordinator | None = None
        self.closed = trio.Event()


class Replicas:
    """Starts and supervises the replicas of `job`. The job's own ring is not one of them.

    `make(job, plan, taken)` creates a replica's coordinator. Without a plan the coordinator makes one, and avoids the
    devices from `taken` if it can. `spawn` runs an async function in the daemon's nursery.
    """

    def __init__(
        self,
        job: OwnedJob,
        make: Callable[[OwnedJob, Plan | None, Callable[[], frozenset[str]]], ReplicaCoordinator],
        spawn: Callable[..., None],
    ) -> None:
        self._job = job
        self._make = make
        self._spawn = spawn
        self._slots: list[_ReplicaSlot] = []
        self._started = 0
        self._suffix = ""
        #: Tokens, and requests by recoveries, of rings that have ended.
        self.former_tokens = 0
        self.former_recoveries: Counter[int] = Counter()

    def __iter__(self) -> Iterator[ReplicaCoordinator]:
        return (slot.ring for slot in self._slots if slot.ring is not None)

    def start_all(self, plan: Plan) -> None:
        """Start the replicas listed in the job's first plan at this owner.

        Also start any requested replicas that are missing from a plan inherited from a former owner.
        """
        if self._job.counter > 1:
            # A replica's epochs begin at 1, so it must not take the name of a former owner's, whose workers may live.
            self._suffix = f"e{self._job.counter}"
        rings: list[tuple[float, Plan | None]] = [(each.share, _alone(plan, each)) for each in plan.replicas]
        if isinstance(requested := self._job.constraints.get("replicas"), int):
            rings += [(1 / requested, None)] * (requested - 1 - len(rings))
        for share, first in rings:
            slot = _ReplicaSlot(share)
            self._begin(slot, first)
            self._slots.append(slot)
            self._spawn(partial(self._keep, slot))

    def _begin(self, slot: _ReplicaSlot, plan: Plan | None) -> ReplicaCoordinator:
        whole = ("replicas", "standbys", "mirror")
        requested = {key: value for key, value in self._job.constraints.items() if key not in whole}
        self._started += 1
        name = f"{self._job.id}-r{self._started}{self._suffix}"
        job = OwnedJob(name, self._job.model, self._job.strategy, requested, self._job.owner)
        slot.first = plan
        slot.ring = self._make(job, plan, partial(self.taken, job))
        return slot.ring

    def listed(self, plan: Plan) -> Plan:
        """Update the main ring's plan to list the current replicas. Returns the same object if nothing changed.

        Each ring is replanned independently, but users, other jobs and successors see all rings through this one plan.
        """
        if not self._started:
            return plan
        plans = ((slot.share, slot.ring.job.plan or slot.first) for slot in self._slots if slot.ring is not None)
        replicas = tuple(
            Replica(each.stages, share, each.predicted.token_ms, each.predicted.saturated_tokens_per_s)
            for share, each in plans
            if each is not None
        )
        if replicas == plan.replicas:
            return plan
        more = sum(each.tokens_per_s for each in replicas) - sum(each.tokens_per_s for each in plan.replicas)
        predicted = replace(plan.predicted, saturated_tokens_per_s=plan.predicted.saturated_tokens_per_s + more)
        return replace(plan, replicas=replicas, predicted=predicted)

    def taken(self, but: OwnedJob) -> frozenset[str]:
        """The devices (`site/device`) that the job's rings use, except for the ring of `but`."""
        jobs = [self._job, *(ring.job for ring in self)]
        plans = [job.plan for job in jobs if job is not but and job.plan is not None and not job.ended]
        return frozenset(f"{shard.site}/{device_of(shard.device)}" for plan in plans for shard in plan.shards)

    async def _keep(self, slot: _ReplicaSlot) -> None:
        """Run one replica, and start it again when it fails."""
        backoff = Backoff(AGAIN_FIRST_S, AGAIN_LONGEST_S)
        while (ring := slot.ring) is not None:
            began = trio.current_time()
            await ring.run()
            self.former_tokens += ring.serving.tokens_total
            self.former_recoveries += ring.serving.recoveries
            slot.ring = None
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
        return [(slot.share, slot.ring.serving) for slot in self._slots if slot.ring is not None]

    async def evict_one(self) -> Mapping[str, int] | None:
        """End the youngest replica, so that its devices can replace lost ones. Returns the bytes that it held, by
        `site/device`; None if there is no replica.
        """
        while self._slots:
            slot = self._slots.pop()
            slot.closed.set()
            if slot.ring is not None:
                held_bytes = slot.ring.job.held_bytes
                slot.ring.cancel()
                with trio.move_on_after(YIELD_S):
                    await slot.ring.wait_released()
                return held_bytes
        return None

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
