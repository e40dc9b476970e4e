"""Starts and ends a job's replicas and spare workers, so that the job has what the rules in `wanted` ask for.

`coordinator` runs this loop beside the main ring. Every pass has three steps:

1. `_observe` collects the facts about the job: its rings, its queue, its quota.
2. `wanted`, a pure function, says which *parts* the job should have, and why any other part must go.
3. `reconcile` ends those parts, and starts the missing ones. It waits for neither: a later pass sees the result.

A part is a replica (`replica_ring`), or a standby or mirror of some ring (`spares`). A *listed* replica is in the job's
plan, and starts again after it has failed. A *scaled* replica comes and goes with the load (`scaling`).
"""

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
PASS_S = 0.5
SCALING_PASS_S = 0.25
#: The longest time from a reason to end a mirror to the end of its worker.
MIRRORS_END_S: Final = PASS_S + PING_DEADLINE_S
#: The first and the longest pause before a listed replica starts again.
AGAIN_FIRST_S = 5.0
AGAIN_LONGEST_S = 300.0


class _Slot:
    """The place of one listed replica, which outlasts that replica's failures and restarts."""

    def __init__(self, share: float, plan: Plan | None) -> None:
        #: The replica's share of the job's requests.
        self.share = share
        #: The plan for its first start. After that it is None, and the replica asks the planner.
        self.plan = plan
        #: The replica that fills the slot now, if any.
        self.replica: ReplicaRing | None = None
        self._backoff = Backoff(AGAIN_FIRST_S, AGAIN_LONGEST_S)
        self._began_at = 0.0
        #: When the pause after the last replica's end is over; None unless that replica has ended.
        self._restart_at: float | None = None

    def fill(self, replica: ReplicaRing) -> None:
        """Put a new replica into the slot, and give it the slot's share and plan."""
        replica.ring.share = self.share
        replica.ring.first_plan = self.plan
        self.replica = replica
        self.plan = None
        self._began_at = trio.current_time()
        self._restart_at = None

    def pause_s(self, now: float) -> float | None:
        """Return the seconds until an ended replica may start again, or None if the slot's replica has not ended.

        The first call after its end empties the slot and begins the pause. The pause grows with each early failure.
        """
        if self.replica is not None and self.replica.is_released:
            if now - self._began_at > AGAIN_LONGEST_S:
                self._backoff.reset()
            logger.warning(
                "replica %s will start again: %s", self.replica.ring.id, self.replica.ring.error or "evicted"
            )
            self.replica = None
            self._restart_at = now + self._backoff.next_s()
        return None if self._restart_at is None else self._restart_at - now


class Reconciler:
    """Keeps the replicas and spares beside the ring `main` as they should be. Its tasks run in `nursery`."""

    def __init__(self, context: JobContext, main: MainRing, nursery: trio.Nursery) -> None:
        self._context = context
        self._job = context.job
        self._main = main
        self._nursery = nursery
        #: Finds devices for a new scaled replica.
        self._placer = ReplicaPlacer(context, main, self._start)
        #: The listed and the scaled replicas that are running, by their ring's id.
        self._replicas: dict[str, ReplicaRing] = {}
        self._slots: list[_Slot] = []
        #: Tells from the recent load whether the job needs more rings or fewer.
        self._demand = Demand(trio.current_time())
        #: The time of the job's last use, as `_publish_idle` last published it.
        self._published_used_at_s = -math.inf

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
        self._replicas = {ring_id: replica for ring_id, replica in self._replicas.items() if not replica.ring.ended}
        runners = (self._main, *self._replicas.values())
        spares = {runner.ring.id: runner.spares for runner in runners if runner.spares}
        parts, dismissed = wanted(self._observe(spares.values()))
        for part, reason in dismissed.items():
            if part.kind is Kind.MIRROR:
                spares[part.ring].dismiss(part.worker, reason)
            else:
                logger.info("job %s removes %s, because %s", self._job.id, part.ring, reason)
                self._replicas.pop(part.ring).cancel()
                self._demand.changed()
        for part in parts:
            self._ensure(part, spares)

    def _ensure(self, part: Part, spares: Mapping[str, Spares]) -> None:
        """Start a wanted part, unless it is running already. `spares` has the spares of each ring, by its id."""
        match part.kind:
            case Kind.LISTED if self._slots[part.slot].replica is None:
                replica = ReplicaRing(self._context, self._main)
                self._slots[part.slot].fill(replica)
                self._start(replica)
            case Kind.NEW_REPLICA:
                self._placer.add(self._demand, self._nursery)
            case Kind.STANDBY | Kind.MIRROR:
                spares[part.ring].keep(part.worker)
            case Kind.NEW_MIRRORS:
                job = self._job
                taken = self._placer.taken().union(mirror.offer.standby.key for mirror in job.mirrors)
                spares[part.ring].place_mirrors(idle_devices(self._context.view.recent(), job.wanted, job.owner, taken))

    def _start(self, replica: ReplicaRing) -> None:
        self._replicas[replica.ring.id] = replica
        replica.start()

    def _observe(self, spares: Collection[Spares]) -> JobFacts:
        """Take a sample of the job's load, and return all facts that `wanted` needs."""
        job = self._job
        requests = self._main.requests
        now = trio.current_time()
        scaled = [
            ScaledFacts(
                id=ring.id,
                sites=ring.sites,
                is_ready=ring.is_ready,
                has_to_move=ring.has_to_move,
                load=replica.serving.load,
                is_fetching=not ring.is_ready and bool(ring.fetched_in),
            )
            for replica in self._replicas.values()
            if (ring := replica.ring).is_scaled
        ]
        queued = requests.queued
        self._demand.sample(now, queued=queued, running=requests.running)
        if not job.is_ready or (queued and not all(replica.is_ready for replica in scaled)):
            self._demand.changed()  # requests that wait for a ring to load are no reason to add another
        # Only scaled replicas and mirrors depend on the sites, so other jobs save the cost of a snapshot in every pass.
        sites = self._context.view.recent().sites if scaled or job.mirrors else ()
        return JobFacts(
            asked=job.wanted,
            demand=self._demand,
            is_ready=job.is_ready and not self._main.serving.closing,
            is_on_demand=bool(job.keep_alive_s),
            quota_left_bytes=self._context.quota_left(),
            drained={site.name: site.drained for site in sites},
            listed=[slot.pause_s(now) for slot in self._slots],
            scaled=scaled,
            queued=queued,
            scaling_pause_s=self._placer.again_at - now,
            spares=[ring_spares.observe(now) for ring_spares in spares],
        )

    def _publish_idle(self) -> None:
        """Publish which rings are idle and when the job was last used, so that other jobs know what they may evict."""
        job = self._job
        main = self._main
        now = trio.current_time()
        if not job.is_ready:
            return
        ready = (replica for replica in self._replicas.values() if replica.ring.is_scaled and replica.ring.is_ready)
        idle = [replica.ring.id for replica in ready if is_idle(replica.serving.quiet_s)]
        if not job.held and is_idle(min(now - main.ready_at_s, main.requests.quiet_s), main.loaded_in_s):
            idle.append(job.id)
        if main.requests.is_busy:
            job.used_at_s = now
        if idle != job.scaled.idle or (not job.held and job.used_at_s >= self._published_used_at_s + MIN_IDLE_S):
            job.scaled.idle = idle
            self._published_used_at_s = job.used_at_s
            self._context.control.on_change()


def _slots_of(plan: Plan, asked: Constraints) -> list[_Slot]:
    """Return a slot for each replica that the plan lists, and for each further one that the constraints ask for.

    A plan lists too few if it comes from a former owner, which was lost while a replica was down.
    """
    slots = [_Slot(replica.share, plan_of(plan, replica)) for replica in plan.replicas]
    if isinstance(asked.replicas, int):
        slots += [_Slot(1 / asked.replicas, None) for _ in range(asked.replicas - 1 - len(slots))]
    return slots
