"""Keeps the workers that no ring uses, so that an outage, a move back or a change of owner costs no load.

An *idle* worker keeps its weights and KV caches. Its memory is published as free (`mesh.daemon.host.spare_memory`).

1. A worker becomes idle when its owner releases it, unless the owner ends it.
2. The owner's subscription to a ring's events is a lease. 5 s after its end the ring's workers become idle too. They
   stay connected, so a whole ring can still serve.
3. A ring that starts a worker takes the idle one of its job that has the most of the layers on that device. The worker
   keeps its KV caches if they are from the same ring's past.
4. An idle worker ends after five minutes without a release of its ring. It ends sooner if its memory is needed, if its
   job has ended, or if the site is paused or drained. One that still loads ends when a ring's worker loads at the
   site, because the two share the disk.
5. A training's worker is never idle. Nor is one on a device that only one process can open.

Example: a ring loses site a, and goes on at b. The worker at a becomes idle (rule 2). Site a returns, the ring moves
back a minute later, and nothing is loaded (rule 3).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection
from itertools import count
from typing import Final

import trio

from mesh.daemon.host.hosted import HostedJob, OfJob
from mesh.daemon.host.site_devices import MAX_WORKERS
from mesh.daemon.host.site_load import SiteLoad
from mesh.daemon.host.supervisor import WorkerSupervisor
from mesh.daemon.host.workers import WorkerPool, overlaps
from mesh.daemon.jobs.ids import job_of_ring
from mesh.protocol.assignment import Assignment
from mesh.wire.v1 import peer_pb2
from topology.slots import device_of

logger = logging.getLogger(__name__)

#: A recovery subscribes again within milliseconds, and a successor within seconds.
LEASE_S: Final = 5.0
#: Long enough for a router to restart.
IDLE_S: Final = 300.0
_NO_EPOCH: Final = (0, "")


class WorkerCache:
    """Moves workers between the records of `load`. A worker that has left its ring has a `HostedJob` of its own."""

    def __init__(self, load: SiteLoad, pool: WorkerPool, supervisor: WorkerSupervisor) -> None:
        self._load = load
        self._pool = pool
        self._supervisor = supervisor
        self._numbers = count(1)
        #: Whether a job may still need workers, by its id and its last owner: see `Peer.may_go_on`.
        self.may_go_on: Callable[[str, str], bool] = lambda job, owner: True
        self.lease_s = LEASE_S
        #: False while the site is paused, drained or leaving.
        self.is_open = True

    async def release(self, request: peer_pb2.ReleaseRequest, job: HostedJob) -> None:
        """Let the workers of the ring `job` go (rule 1)."""
        idle = [each for each in self._load.jobs.of_job(request) if each.is_idle]
        own = [each for each in idle if each.id == request.job]
        for each in own:
            each.orphaned_at = trio.current_time()
        if not request.ends:
            self._cache(job, job.reserved_bytes.keys() - {*request.keep, request.suspect}, trio.current_time())
            self._suspend_released()
        async with trio.open_nursery() as nursery:
            for each in idle if request.all_rings else own:
                if request.ends or request.suspect in each.reserved_bytes:
                    nursery.start_soon(self._supervisor.end_job, each, frozenset())
            nursery.start_soon(self._supervisor.end_job, job, frozenset(request.keep))

    def begin_epoch(self, request: OfJob) -> None:
        """Move a ring's workers to the cache if they are idle or a former owner's. The caller takes what it needs."""
        job = self._load.jobs.find(request)
        if job is not None and (job.is_idle or job.epoch[1] != request.epoch.owner):
            self._cache(job, set(job.reserved_bytes), job.orphaned_at or trio.current_time())
            job.begin_anew(request.epoch.owner, trio.current_time())

    def adopt(self, request: peer_pb2.PrepareRequest, job: HostedJob, wanted: Assignment) -> None:
        """Give a slot the idle worker with the most layers of `wanted`, unless its own has as many (rule 3)."""
        slot = request.device

        def common_layers(found: tuple[HostedJob, str]) -> int:
            had = found[0].shards.get(found[1])
            is_of_use = had is not None and overlaps(had, wanted) and self._pool.runs(found[0].name, found[1])
            return min(had.end, wanted.end) - max(had.start, wanted.start) if had and is_of_use else 0

        idle = [
            (other, own)
            for other in sorted(self._load.jobs.of_job(request), key=lambda other: other.id != job.id)
            for own in sorted(other.reserved_bytes, key=slot.__ne__)
            if other.is_idle and device_of(own) == device_of(slot)
        ]
        other, own = max([(job, slot), *idle], key=common_layers)
        if other is not job:
            self._cache(job, job.reserved_bytes.keys() & {slot}, trio.current_time())
        if other is not job and slot not in job.reserved_bytes:  # else its own is about to start, or to exit
            logger.info("job %s takes the idle worker on %s that has its weights", job.id, slot)
            if other.id != job.id or not _precedes(other, own, request.epoch):
                self._drop_caches(other, own)
            self._move(other, own, job, slot)
            if not other.reserved_bytes:
                self._load.jobs.drop(other)
            self._load.notify()
        elif (had := job.shards.get(slot)) and had.epoch != job.epoch and not _precedes(job, slot, request.epoch):
            self._drop_caches(job, slot)  # a former owner's, which may not be idle

    async def make_slot(self, job: HostedJob, slot: str) -> None:
        """End the longest idle worker on a slot's device, if the device has no room for another process."""
        device = device_of(slot)
        if slot not in job.reserved_bytes and self._load.jobs.workers_on(device) >= MAX_WORKERS:
            idle = [(other, own) for other in self._load.jobs for own in self._load.capacity.idle_on(other, device)]
            if idle:
                await self._supervisor.end_worker(*min(idle, key=lambda each: each[0].orphaned_at or 0.0))

    def drop_caches(self) -> None:
        """Have all idle workers drop their KV caches."""
        for job in (job for job in self._load.jobs if job.is_idle):
            for slot in job.reserved_bytes:
                self._drop_caches(job, slot)

    async def end_idle(self, job: HostedJob, slots: frozenset[str]) -> None:
        """End the workers in these slots of a record, unless a ring has taken them meanwhile."""
        if job.is_idle:
            await self._supervisor.end_job(job, frozenset(job.reserved_bytes.keys() - slots))

    async def expire(self, job: HostedJob) -> None:
        """Apply rules 2 and 4 to one record. Call it each second."""
        now = trio.current_time()
        if job.orphaned_at is None:
            return
        if self.may_go_on(job_of_ring(job.id), job.epoch[1]):
            job.wanted_at = now
        if not job.is_idle and now - job.orphaned_at <= self.lease_s:
            return
        # A job has no owner for a moment while it changes hands.
        is_wanted = now - job.orphaned_at <= IDLE_S and now - max(job.wanted_at, job.orphaned_at) <= self.lease_s
        kept = frozenset(slot for slot in job.reserved_bytes if is_wanted and self._may_idle(job, slot))
        if job.is_idle and any(self._loading(other) for other in self._load.jobs if not other.is_idle):
            kept -= self._loading(job)
        if kept and not job.is_idle:
            logger.info("job %s: no owner listens, so each of its workers here is idle", job.id)
            job.is_idle = True
            self._load.notify()
        self._suspend_released()
        if not kept or kept != job.reserved_bytes.keys():
            await self._supervisor.end_job(job, kept)

    def _loading(self, job: HostedJob) -> set[str]:
        return {slot for slot in job.reserved_bytes if self._pool.is_loading(job.name, slot)}

    def _may_idle(self, job: HostedJob, slot: str) -> bool:
        shared = {local.device.name for local in self._load.devices if not local.device.exclusive}
        return self.is_open and slot in job.shards and self._pool.runs(job.name, slot) and device_of(slot) in shared

    def _cache(self, job: HostedJob, slots: Collection[str], since: float) -> None:
        """Take those of these workers out of their ring that may be idle. They go on computing until suspended."""
        for slot in sorted(slot for slot in slots if self._may_idle(job, slot)):
            logger.info("job %s: its worker on %s is idle", job.id, slot)
            # No site has such a name, so no request can address the record.
            name = f"{job.origin}~{next(self._numbers)}/{job.id}"
            record = self._load.jobs.by_name[name] = HostedJob(name, job.epoch, job.term, orphaned_at=since)
            record.wanted_at, record.is_idle, record.computes = trio.current_time(), True, True
            job.shards[slot] = self._pool.shard(job.name, slot) or job.shards[slot]  # its next one may not have begun
            self._move(job, slot, record, slot)
            self._load.notify()

    def _suspend_released(self) -> None:
        """Stop the workers that have left their rings. A successor takes its workers before, with their channels."""
        for job in (job for job in self._load.jobs if job.computes):
            job.computes = False
            for slot in job.reserved_bytes:
                self._pool.suspend(job.name, slot)

    def _drop_caches(self, job: HostedJob, slot: str) -> None:
        self._pool.suspend(job.name, slot, forgets=True)
        job.shards[slot] = job.shards[slot].changed(epoch=_NO_EPOCH)
        job.connected_in.pop(slot, None)

    def _move(self, source: HostedJob, slot: str, target: HostedJob, new_slot: str) -> None:
        self._pool.rename(source.name, slot, target.name, new_slot)
        target.reserved_bytes[new_slot] = source.reserved_bytes.pop(slot)
        target.spare_bytes[new_slot] = source.spare_bytes.get(slot, 0)
        target.shards[new_slot] = source.shards.pop(slot).changed(job=target.name)
        target.neighbours[new_slot] = source.neighbours.pop(slot, frozenset())
        if slot in source.connected_in:
            target.connected_in[new_slot] = source.connected_in.pop(slot)
        target.begun[new_slot] += 1
        source.begun[slot] += 1
        self._load.activity.forget(source.name, slot)


def _precedes(job: HostedJob, slot: str, epoch: peer_pb2.Epoch) -> bool:
    """Whether a worker's KV caches are from the past of a call's epoch. Both sides of a partition count alike.

    An epoch for which the worker has only loaded, such as that of an owner who returns too late, counts only if the
    worker would refuse the call because of it.
    """
    obeyed = job.shards[slot].epoch
    counter, owner = job.connected_in.get(slot, obeyed) if obeyed < (epoch.counter, epoch.owner) else obeyed
    # A site that takes a job over may have owned it before, on the losing side.
    is_own = owner == epoch.owner and (job.term == epoch.term or not epoch.predecessor)
    return (counter, owner) == _NO_EPOCH or (counter < epoch.counter and (is_own or owner == epoch.predecessor))
