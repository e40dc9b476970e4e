"""The one loop that gives a job the replicas and spares that `wanted` lists, and ends the others."""

from __future__ import annotations

import logging
import math
from collections.abc import Collection, Mapping
from typing import Final

import trio

from mesh.common.backoff import Backoff
from mesh.daemon.jobs.memory import MIN_IDLE_S, is_idle
from mesh.daemon.owner.deployment.live_epoch import PING_DEADLINE_S
from mesh.daemon.owner.planning.demand import Demand
from mesh.daemon.owner.rings.context import JobContext
from mesh.daemon.owner.rings.main_ring import MainRing
from mesh.daemon.owner.rings.replica_ring import ReplicaRing, plan_of
from mesh.daemon.owner.rings.scaling import ReplicaPlacer
from mesh.daemon.owner.rings.spares import Spares
from mesh.daemon.owner.rings.wanted import JobFacts, Kind, Part, ScaledFacts, idle_devices, max_rings, wanted
from topology import Constraints, Plan

logger = logging.getLogger(__name__)

#: The time between two passes, and the same for a job that follows load.
PASS_S, SCALING_PASS_S = 0.5, 0.25
#: The longest time from a reason to end a mirror to the end of its worker.
MIRRORS_END_S: Final = PASS_S + PING_DEADLINE_S
#: The first and the longest pause before a listed replica starts again.
AGAIN_FIRST_S, AGAIN_LONGEST_S = 5.0, 300.0


class _Slot:
    """A listed replica over its restarts: its `share` of the requests, and the `plan` of its first start."""

    def __init__(self, share: float, plan: Plan | None) -> None:
        self.share, self.plan = share, plan
        self.replica: ReplicaRing | None = None
        self._backoff = Backoff(AGAIN_FIRST_S, AGAIN_LONGEST_S)
        self._began_at = 0.0
        self._again_at: float | None = None

    def fill(self, replica: ReplicaRing) -> None:
        """Make a new replica this slot's."""
        replica.ring.share, replica.ring.first_plan = self.share, self.plan
        self.replica, self.plan, self._began_at, self._again_at = replica, None, trio.current_time(), None

    def pause_s(self, now: float) -> float | None:
        """Empty the slot if its replica has ended, and return what is left of the pause since. Else None."""
        if self.replica is not None and self.replica.is_released:
            if now - self._began_at > AGAIN_LONGEST_S:
                self._backoff.reset()
            logger.warning(
                "replica %s will start again: %s", self.replica.ring.id, self.replica.ring.error or "evicted"
            )
            self.replica, self._again_at = None, now + self._backoff.next_s()
        return None if self._again_at is None else self._again_at - now


class Reconciler:
    """Keeps the rings and spares beside `main` as they should be. Its tasks run in `nursery`."""

    def __init__(self, context: JobContext, main: MainRing, nursery: trio.Nursery) -> None:
        self._context, self._job, self._main, self._nursery = context, context.job, main, nursery
        self._placer = ReplicaPlacer(context, main, self._start)
        self._replicas: dict[str, ReplicaRing] = {}
        self._slots: list[_Slot] = []
        self._demand = Demand(trio.current_time())
        self._published_use_s = -math.inf

    async def run(self) -> None:
        """Reconcile the job until cancelled."""
        job = self._job
        while True:
            scales = max_rings(job.wanted, is_on_demand=bool(job.keep_alive_s)) > 1
            await trio.sleep(SCALING_PASS_S if scales else PASS_S)
            self.reconcile()
            if scales or job.keep_alive_s:
                self._publish_idle()

    def reconcile(self) -> None:
        """Begin to end each part that the job should not have, and to start each that it lacks."""
        if self._main.first_plan is None:
            return
        self._slots = self._slots or _slots_of(self._main.first_plan, self._job.wanted)
        self._replicas = {name: each for name, each in self._replicas.items() if not each.ring.ended}
        spares = {each.ring.id: each.spares for each in (self._main, *self._replicas.values()) if each.spares}
        parts, dismissed = wanted(self._observe(spares.values()))
        for part, reason in dismissed.items():
            if part.kind is Kind.MIRROR:
                spares[part.ring].dismiss(part.worker, reason)
            else:
                logger.info("job %s removes %s, because %s", self._job.id, part.ring, reason)
                self._replicas.pop(part.ring).cancel()
                self._demand.changed()
        for part in parts:
            self._keep(part, spares)

    def _keep(self, part: Part, spares: Mapping[str, Spares]) -> None:
        match part.kind:
            case Kind.LISTED if self._slots[part.slot].replica is None:
                self._slots[part.slot].fill(replica := ReplicaRing(self._context, self._main))
                self._start(replica)
            case Kind.NEW_REPLICA:
                self._placer.add(self._demand, self._nursery)
            case Kind.STANDBY | Kind.MIRROR:
                spares[part.ring].keep(part.worker)
            case Kind.NEW_MIRRORS:
                job = self._job
                taken = self._placer.taken().union(each.offer.standby.key for each in job.mirrors)
                spares[part.ring].place_mirrors(idle_devices(self._context.view.recent(), job.wanted, job.owner, taken))

    def _start(self, replica: ReplicaRing) -> None:
        self._replicas[replica.ring.id] = replica
        replica.start()

    def _observe(self, spares: Collection[Spares]) -> JobFacts:
        job, requests, now = self._job, self._main.requests, trio.current_time()
        scaled = [
            ScaledFacts(
                ring.id,
                ring.sites,
                ring.is_ready,
                ring.has_to_move,
                each.serving.load,
                is_fetching=not ring.is_ready and bool(ring.fetched_in),
            )
            for each in self._replicas.values()
            if (ring := each.ring).is_scaled
        ]
        self._demand.sample(now, queued=(queued := requests.queued), running=requests.running)
        if not job.is_ready or (queued and not all(each.is_ready for each in scaled)):
            self._demand.changed()  # a queue before a ring that loads does not call for another ring
        # An idle job would make a snapshot in each pass.
        sites = self._context.view.recent().sites if scaled or job.mirrors else ()
        return JobFacts(
            job.wanted,
            self._demand,
            is_ready=job.is_ready and not self._main.serving.closing,
            is_on_demand=bool(job.keep_alive_s),
            quota_left_bytes=self._context.quota_left(),
            drained={site.name: site.drained for site in sites},
            listed=[slot.pause_s(now) for slot in self._slots],
            scaled=scaled,
            queued=queued,
            scaling_pause_s=self._placer.again_at - now,
            spares=[each.observe(now) for each in spares],
        )

    def _publish_idle(self) -> None:
        """Publish which of the job and its scaled replicas are idle, and when the job was used."""
        job, main, now = self._job, self._main, trio.current_time()
        if not job.is_ready:
            return
        ready = (each for each in self._replicas.values() if each.ring.is_scaled and each.ring.is_ready)
        idle = [each.ring.id for each in ready if is_idle(each.serving.quiet_s)]
        if not job.held and is_idle(min(now - main.ready_at_s, main.requests.quiet_s), main.loaded_in_s):
            idle.append(job.id)
        if main.requests.is_busy:
            job.used_at_s = now
        if idle != job.scaled.idle or (not job.held and job.used_at_s >= self._published_use_s + MIN_IDLE_S):
            job.scaled.idle, self._published_use_s = idle, job.used_at_s
            self._context.on_change()


def _slots_of(plan: Plan, asked: Constraints) -> list[_Slot]:
    """The replicas that a plan lists, and those that are asked for but had no ring when a former owner was lost."""
    slots = [_Slot(each.share, plan_of(plan, each)) for each in plan.replicas]
    if isinstance(asked.replicas, int):
        slots += [_Slot(1 / asked.replicas, None) for _ in range(asked.replicas - 1 - len(slots))]
    return slots
