"""Adds a replica to a job while its requests queue and devices are idle, and removes one when the load has gone.

Such a *scaled* replica takes only idle devices, first those of the site where most requests enter. It may evict idle
models that nobody holds, and any other job may evict it (`mesh.daemon.jobs.memory`). Without idle devices it wakes
a site, once requests have queued for as long as the quickest site takes to wake.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from mesh.common.backoff import Backoff
from mesh.daemon.jobs.memory import MIN_IDLE_S, Purpose, is_idle
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.planning.demand import Demand
from mesh.daemon.owner.planning.waking import Waking
from mesh.daemon.owner.requests.replicas import Replicas
from mesh.daemon.owner.requests.router import RequestRouter
from mesh.errors import MeshError, PlanError, QuotaExceeded
from topology import Plan
from topology.network.eligible import allowed_sites
from topology.plan import device_of

logger = logging.getLogger(__name__)

SAMPLE_S: Final = 0.25
#: The most rings of a model that nobody submitted, unless it has `max_replicas`.
DEFAULT_MAX_REPLICAS: Final = 8
#: A replica may take this many times as long for a token as the job's own ring. Waiting would be faster otherwise.
MAX_SLOWDOWN: Final = 3.0
#: The first and the longest pause after a replica has found no place, or has failed.
AGAIN_FIRST_S, AGAIN_LONGEST_S = 1.0, 15.0
#: The pause after sites were woken for a replica, or none could be.
WAKE_AGAIN_S: Final = 60.0


class Autoscaler:
    """Scales the `replicas` of `job` by the load of its `requests`. `quota_left` returns the bytes that it may add.

    For `plan_woken` see `RingPlanner.replica_with_woken`.
    """

    def __init__(
        self,
        job: OwnedJob,
        view: ClusterView,
        requests: RequestRouter,
        replicas: Replicas,
        *,
        quota_left: Callable[[], float],
        on_change: Callable[[], None],
        waking: Waking,
        plan_woken: Callable[[frozenset[str], frozenset[str]], Awaitable[Plan]],
    ) -> None:
        self._waking, self._plan_woken = waking, plan_woken
        #: Since when requests queue without a break, and when sites may be woken for that again.
        self._queued_since, self._wakes_at = math.inf, -math.inf
        self._job = job
        self._view = view
        self._requests = requests
        self._replicas = replicas
        self._quota_left = quota_left
        self._on_change = on_change
        self._loaded_in_s = 0.0
        self._published_use_s = -math.inf
        self._backoff = Backoff(AGAIN_FIRST_S, AGAIN_LONGEST_S)
        self._again_at = -math.inf
        #: The last replica that was added, until it is ready.
        self._starting: OwnedJob | None = None

    @property
    def _own(self) -> Plan:
        assert self._job.plan is not None, "a job that serves has a plan"
        return self._job.plan

    @property
    def _max_rings(self) -> int:
        wanted = self._job.constraints.get("max_replicas")
        return wanted if isinstance(wanted, int) else DEFAULT_MAX_REPLICAS if self._job.keep_alive_s else 1

    async def run(self, loaded_in_s: float) -> None:
        """Follow the load while the job's own ring serves, which took `loaded_in_s` to start. Runs until cancelled."""
        self._loaded_in_s = max(self._loaded_in_s, loaded_in_s)
        while self._max_rings == 1 and not self._job.keep_alive_s:
            await self._job.changed()
        try:
            async with trio.open_nursery() as nursery:
                await self._follow(nursery)
        finally:
            self._job.scaled.idle = []  # nothing keeps it current until the next epoch serves

    async def _follow(self, nursery: trio.Nursery) -> None:
        began = trio.current_time()
        demand, requests, replicas = Demand(trio.current_time()), self._requests, self._replicas
        while True:
            await trio.sleep(SAMPLE_S)
            now, scaled = trio.current_time(), replicas.scaled()
            demand.sample(now, queued=requests.queued, running=requests.running)
            self._queued_since = min(self._queued_since, now) if demand.wants_more else math.inf
            self._publish_idle(now - began)
            rings = 1 + len(replicas.managers())
            if any(ring.job is self._starting and ring.job.is_ready for ring in scaled):
                self._starting, self._again_at = None, now
                self._backoff.reset()  # not before, or a replica that cannot load would be tried again and again
            if unwanted := [ring for ring in scaled if self._must_end(ring.job)]:
                await replicas.evict(unwanted[-1].job.id)
            elif demand.wants_fewer(rings) and (idle := [ring for ring in scaled if not ring.serving.load]):
                logger.info("job %s removes %s, because its load has fallen", self._job.id, idle[-1].job.id)
                await replicas.evict(idle[-1].job.id)
                demand.changed()
            elif any(not ring.job.is_ready for ring in scaled):
                if requests.queued:
                    demand.changed()
            elif demand.wants_more and requests.queued and rings < self._max_rings and now >= self._again_at:
                if await self._add():
                    demand.changed()
                elif self._is_worth_waking(now):
                    self._wakes_at = math.inf
                    nursery.start_soon(self._wake)
                self._again_at = trio.current_time() + self._backoff.next_s()

    def _is_worth_waking(self, now: float) -> bool:
        """Whether the queue has lasted as long as a wake would, so that the site is likely to come in time for it."""
        times_s = [each.wake_s for each in self._view.sleepers.known() if not each.obstacle]
        return now >= self._wakes_at and now - self._queued_since >= min(times_s, default=math.inf)

    async def _wake(self) -> None:
        """Wake the sites for one more replica, which `_add` then places there."""

        async def plan_with(woken: frozenset[str]) -> Plan:
            taken = self._taken()
            self._admit(plan := await self._plan_woken(taken, woken), taken)
            return plan

        try:
            if await self._waking.beside(plan_with, self._requests.users):
                self._again_at = -math.inf
        except MeshError as error:
            logger.info("job %s wakes no site for a replica: %s", self._job.id, error)
        finally:
            self._wakes_at = trio.current_time() + WAKE_AGAIN_S

    def _must_end(self, replica: OwnedJob) -> bool:
        """Whether a replica's quota is needed for a later job, or it would have to move, perhaps to busy devices."""
        is_drained = any(site.drained and site.name in replica.sites for site in self._view.recent().sites)
        return bool(replica.recovery_log.losses) or is_drained or self._quota_left() < 0

    def _publish_idle(self, served_s: float) -> None:
        """Publish which of the job and its scaled replicas are idle, and when the job was used."""
        job, rings = self._job, self._replicas.scaled()
        idle = [ring.job.id for ring in rings if ring.job.is_ready and is_idle(ring.serving.quiet_s)]
        if not job.held and is_idle(min(served_s, self._requests.quiet_s), self._loaded_in_s):
            idle.append(job.id)
        if self._requests.is_busy:
            job.used_at_s = trio.current_time()
        if idle != job.scaled.idle or (not job.held and job.used_at_s >= self._published_use_s + MIN_IDLE_S):
            job.scaled.idle, self._published_use_s = idle, job.used_at_s
            self._on_change()

    def _taken(self) -> frozenset[str]:
        """The devices (`site/device`) that are busy, have a ring of the job, or compute its model wrongly."""
        return self._view.busy_devices() | self._replicas.taken().union(self._job.feedback.faulty)

    async def _add(self) -> bool:
        """Start a replica at the callers' site, or else anywhere. Returns whether one has a plan."""
        snapshot, taken = self._view.recent(), self._taken()
        allowed = allowed_sites(snapshot, self._job.wanted)
        idle = {
            site.name
            for site in snapshot.sites
            if site.name in allowed and any(f"{site.name}/{each.name}" not in taken for each in site.devices)
        }
        if not idle:
            return False
        used = {key.partition("/")[0] for key in self._replicas.taken()}
        callers = [site for site in self._requests.callers() if site in idle - used]
        # On more sites than the job's own ring, it would rather take leftovers of memory than evict an idle model.
        places: list[dict[str, object]] = [{"sites": [site]} for site in callers[:1]]
        places.append({"max_sites": len(self._own.sites)})
        purpose = Purpose.GUEST if self._requests.is_load_of_guests else Purpose.OPTIONAL
        for where in places:
            job = self._starting = self._replicas.add(where, taken, lambda plan: self._admit(plan, taken), purpose).job
            while job.plan is None and not job.ended:
                await job.changed()
            if job.plan is not None and not job.ended:
                sites = ", ".join(job.plan.sites)
                logger.info("job %s adds %s at %s, because its requests queue", self._job.id, job.id, sites)
                return True
            logger.info("job %s has no place for a replica: %s", self._job.id, job.error)
        return False

    def _admit(self, plan: Plan, taken: frozenset[str]) -> None:
        """Raise a MeshError unless a replica on this plan would help, within the job's limits."""
        own = self._own
        if any(f"{shard.site}/{device_of(shard.device)}" in taken for shard in plan.shards):
            raise PlanError("the idle devices do not hold the model")
        if plan.predicted.token_ms > MAX_SLOWDOWN * own.predicted.token_ms:
            raise PlanError("the idle devices are too slow")
        price = sum(each.predicted.price_per_hour for each in (own, plan, *self._job.scaled.plans.values()))
        if price > (self._job.wanted.max_price_per_hour or math.inf):
            raise PlanError("it would exceed max_price_per_hour")
        if sum(plan.needed_bytes.values()) > self._quota_left():
            raise QuotaExceeded("its user's memory quota has no room for it")
