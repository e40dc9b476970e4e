"""Finds a place for a replica that follows load. `wanted` says when.

Such a *scaled* replica takes only idle devices, first those of the site where most requests enter. It may evict idle
models that nobody holds, and any other job may evict it (`mesh.daemon.jobs.memory`). Without idle devices it wakes
a site, once requests have queued for as long as the quickest site takes to wake.
"""

from __future__ import annotations

import logging
import math
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

import trio

from mesh.common.backoff import Backoff
from mesh.daemon.jobs.memory import may_add_replica, replica_purpose
from mesh.daemon.owner.context import JobContext
from mesh.daemon.owner.decision.demand import Demand
from mesh.daemon.owner.decision.wanted import idle_devices
from mesh.daemon.owner.planning.estimates import estimate
from mesh.daemon.owner.ring_state import SCALED, RingState
from mesh.daemon.owner.rings.job_rings import JobRings
from mesh.daemon.owner.timing import AGAIN_S, STEADY_S, TICK_S
from mesh.errors import MeshError, PlanError, QuotaExceeded
from topology import Plan
from topology.slots import device_of
from topology.units import format_duration
from topology.weights.rules import replica_may_fetch

logger = logging.getLogger(__name__)

#: A replica may take this many times as long for a token as the job's oldest ring. Waiting would be faster otherwise.
MAX_SLOWDOWN: Final = 3.0


class ReplicaPlacer:
    """Adds scaled rings to a job's `rings`."""

    def __init__(self, context: JobContext, rings: JobRings) -> None:
        self._context, self._job, self._view = context, context.job, context.view
        self._rings, self._requests = rings, context.control.requests
        self._backoff = Backoff(TICK_S, AGAIN_S / 2)
        #: When the next attempt may begin, and when sites may be woken again. Infinite while one is under way.
        self.again_at = self._wakes_at = -math.inf
        self._queued_s = 0.0

    @property
    def _own(self) -> Plan:
        assert self._job.plan is not None, "a job that serves has a plan"
        return self._job.plan

    def add(self, demand: Demand, nursery: trio.Nursery) -> None:
        """Begin an attempt to add a replica, whose tasks run in `nursery`."""
        if not may_add_replica(self._requests.callers_quotas):
            self.again_at = trio.current_time() + TICK_S
            return
        self.again_at, self._queued_s = math.inf, demand.lasting_s
        nursery.start_soon(self._attempt, demand, nursery)

    async def _attempt(self, demand: Demand, nursery: trio.Nursery) -> None:
        ring = await self._place()
        again_at = trio.current_time() + self._backoff.next_s()
        if ring is not None:
            demand.changed()
            with suppress(MeshError):
                await ring.wait_ready()
                self._backoff.reset()  # not before, or a replica that cannot load would be tried again and again
                again_at = -math.inf
        elif self._is_worth_waking(demand):
            self._wakes_at = math.inf
            nursery.start_soon(self._wake)
        self.again_at = again_at

    def _is_worth_waking(self, demand: Demand) -> bool:
        """Whether the queue has lasted as long as a wake would, so that the site is likely to come in time for it."""
        times_s = [each.wake_s for each in self._view.sleepers.known() if not each.obstacle]
        return trio.current_time() >= self._wakes_at and demand.lasting_s >= min(times_s, default=math.inf)

    async def _wake(self) -> None:
        """Wake the sites for one more replica, which the next attempt then places there."""
        lead = self._rings.lead

        async def plan_with(woken: frozenset[str]) -> Plan:
            taken = self.taken()
            self._admit(plan := await lead.planning.replica_with_woken(lead.model, taken, woken), taken)
            return plan

        try:
            if await lead.waking.beside(plan_with, self._requests.users) and self.again_at < math.inf:
                self.again_at = -math.inf
        except MeshError as error:
            logger.info("job %s wakes no site for a replica: %s", self._job.id, error)
        finally:
            self._wakes_at = trio.current_time() + STEADY_S

    def taken(self) -> frozenset[str]:
        """The devices (`site/device`) that are busy, have a ring of the job, or compute its model wrongly.

        The job's mirrors and prefillers keep no replica from a device.
        """
        busy = self._view.busy_devices().difference(self._job.automatic_bytes)
        return busy | self._job.devices_beside(None, only_placed=True).union(self._job.faulty_devices)

    async def _place(self) -> RingState | None:
        """Start a replica at the callers' site, or else anywhere. Returns it once it has a plan."""
        job, taken = self._job, self.taken()
        idle = {key.partition("/")[0] for key in idle_devices(self._view.recent(), job.wanted, job.owner, taken)}
        used = {key.partition("/")[0] for key in job.devices_beside(None, only_placed=True)}
        callers = [site for site in self._requests.callers() if site in idle - used]
        # On more sites than the job's oldest ring, it would rather take leftovers of memory than evict an idle model.
        places: list[dict[str, object]] = [{"sites": [site]} for site in callers[:1]]
        places.append({"max_sites": len(self._own.sites)})
        purpose = replica_purpose(
            self._requests.callers_quotas, sum(replace(self._own, replicas=(), standbys=()).needed_bytes.values())
        )
        for where in places:
            if not (idle and job.is_ready):
                break
            admit = partial(self._admit, taken=taken)
            ring = self._rings.add({**SCALED, **where}, scaled_for=purpose, admit=admit, taken=taken).ring
            while ring.plan is None and not ring.ended:
                await ring.changed()
            if ring.plan is not None and not ring.ended:
                ring.overrides = SCALED  # the place held only for its first plan
                logger.info(
                    "job %s adds %s at %s, because its requests queue", job.id, ring.id, ", ".join(ring.plan.sites)
                )
                return ring
            logger.info("job %s has no place for a replica: %s", job.id, ring.error)
        return None

    def _admit(self, plan: Plan, taken: frozenset[str]) -> None:
        """Raise a MeshError unless a replica on this plan would help, within the job's limits."""
        own = self._own
        if any(f"{shard.site}/{device_of(shard.device)}" in taken for shard in plan.shards):
            raise PlanError("the idle devices do not hold the model")
        if plan.predicted.token_ms > MAX_SLOWDOWN * own.predicted.token_ms:
            raise PlanError("the idle devices are too slow")
        transfer_s = estimate(self._view.recent(), self._job.lead, plan).transfer.seconds
        if not replica_may_fetch(transfer_s, self._queued_s):
            raise PlanError(f"its weights would travel for {format_duration(transfer_s)}")
        price = sum(each.predicted.price_per_hour for each in (own, plan, *self._job.scaled_plans.values()))
        if price > (self._job.wanted.max_price_per_hour or math.inf):
            raise PlanError("it would exceed max_price_per_hour")
        if sum(plan.needed_bytes.values()) > self._context.quota_left():
            raise QuotaExceeded("its user's memory quota has no room for it")
