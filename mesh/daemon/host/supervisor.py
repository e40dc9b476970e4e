"""The life of this site's workers: each holds a reservation of memory from before it loads until it has ended."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from operator import attrgetter
from types import MappingProxyType

import trio

from mesh.daemon.host.event_batches import next_batch
from mesh.daemon.host.hosted import HostedJob
from mesh.daemon.host.site_load import SiteLoad
from mesh.daemon.host.workers import PoolEvent, WorkerPool
from mesh.daemon.host.workloads import HostedWorkload, WorkerSlots
from mesh.daemon.jobs.ids import id_is_of, job_of_ring
from mesh.errors import MeshError, ModelMissing, RequestError
from mesh.protocol.assignment import Assignment
from topology.slots import device_of
from topology.workers import Worker, WorkerState


async def cleared(device: str) -> None:
    """The default wait for other users of a device to free its memory. Returns at once, because only jobs use the
    devices.
    """


class WorkerSupervisor:
    """Keeps the reservations in `load` in step with the workers of `pool`, and forwards the workers' events.

    `workloads` maps each kind of job other than serving to a factory of its host. `cleared(device)` waits until the
    device's other users have vacated the memory that jobs have reserved.
    """

    def __init__(
        self,
        pool: WorkerPool,
        load: SiteLoad,
        workloads: Mapping[str, Callable[[WorkerSlots], HostedWorkload]] = MappingProxyType({}),
        cleared: Callable[[str], Awaitable[None]] = cleared,
    ) -> None:
        self._pool = pool
        self._load = load
        self._cleared = cleared
        #: For each worker that is ending: an event for when its memory is free, and its devices.
        self._ending: dict[trio.Event, tuple[str, ...]] = {}
        #: How many calls are starting, and how many are ending the worker in each slot, by the job's name and the slot.
        self._starts, self._stops = Counter[tuple[str, str]](), Counter[tuple[str, str]]()
        slots = WorkerSlots(pool, load.capacity, self.end_worker)
        self._workloads = {name: make(slots) for name, make in workloads.items()}

    def workload(self, name: str) -> HostedWorkload:
        """The host of a kind of job. Raises RequestError if this site has none."""
        if name not in self._workloads:
            raise RequestError(f"{self._load.site} runs no {name!r}")
        return self._workloads[name]

    def inventory(self) -> list[Worker]:
        """The site's workers, each from its reservation of memory until it has exited."""
        return [self._described(job, slot) for job in self._load.jobs for slot in job.reserved_bytes]

    def _described(self, job: HostedJob, slot: str) -> Worker:
        devices = self._load.capacity
        ring = job.id if id_is_of(job_of_ring(job.id), job.origin) else ""  # any site can deploy under any id
        worker = Worker(ring, slot, self._state(job, slot), devices.bytes_of(job, slot), devices.spare_of(job, slot))
        if (own := job.shards.get(slot)) is None:
            return worker
        worker = replace(worker, start=own.start, end=own.end, held=own.held, members=own.members)
        return replace(worker, kv_heads=own.shard.kv_heads, columns=own.shard.columns, heads=own.shard.heads)

    def _state(self, job: HostedJob, slot: str) -> WorkerState:
        if self._stops[job.name, slot] and not self._starts[job.name, slot]:
            return WorkerState.ENDING
        if job.is_idle:
            return WorkerState.IDLE
        is_ready = self._pool.is_loaded(job.name, slot) and not self._starts[job.name, slot]
        return WorkerState.READY if is_ready else WorkerState.LOADING

    @asynccontextmanager
    async def reserved(
        self, job: HostedJob, slot: str, memory_bytes: int, *, serves: bool = False, spare_bytes: int = 0
    ) -> AsyncIterator[None]:
        """Reserve device memory for a worker that loads during the block. Raises PlanError if memory is short.

        If loading fails, the worker is stopped, with two exceptions: it still `serves` its old layers, or it received
        no command because the owner must first say where the model is (ModelMissing).
        """
        self._load.capacity.check_capacity(job, slot, memory_bytes)
        before_bytes = job.reserved_bytes.get(slot, 0)
        before_spare = job.spare_bytes.get(slot, 0)
        # A shrinking worker keeps its old KV caches until loading finishes, and first completes any earlier load.
        kept_bytes = before_bytes if self._pool.is_loading(job.name, slot) else before_spare
        leaving_bytes = max(0, min(kept_bytes, before_bytes - memory_bytes))
        job.reserved_bytes[slot], job.spare_bytes[slot] = memory_bytes + leaving_bytes, spare_bytes + leaving_bytes
        job.begun[slot] += not serves
        begun = job.begun[slot]
        # A worker that has its shard already only reports what it has cached.
        has_shard = (had := self._pool.shard(job.name, slot)) is not None and _is_same(had, job.shards.get(slot))
        start = Counter({(job.name, slot): int(not (serves or has_shard))})
        self._starts += start
        self._load.notify()
        self._load.loading += 1
        try:
            for device in job.devices_of(slot):
                await self._cleared(device)
            async with self._ended_with(job, slot):
                yield
            if leaving_bytes and job.begun[slot] == begun and slot in job.reserved_bytes:
                job.reserved_bytes[slot], job.spare_bytes[slot] = memory_bytes, spare_bytes
        except MeshError as error:
            # A worker of an earlier epoch may still exist. If `begun` has changed, a newer worker owns the slot.
            stays = serves or (isinstance(error, ModelMissing) and before_bytes > 0)
            if job.begun[slot] == begun and stays and slot in job.reserved_bytes:
                job.reserved_bytes[slot], job.spare_bytes[slot] = before_bytes, before_spare
            elif job.begun[slot] == begun:
                await self._stop(job, slot)
            raise
        finally:
            self._starts -= start
            self._load.loading -= 1
            self._load.notify()

    async def forward_events(self, nursery: trio.Nursery) -> None:
        """Pass each worker's events to its workload or its job's owner. Runs until cancelled."""
        while events := await next_batch(self._pool.events):
            for event in events:
                self._forward(event, nursery)

    def _forward(self, event: PoolEvent, nursery: trio.Nursery) -> None:
        job = self._load.jobs.by_name.get(event.job)
        workloads = self._workloads.values()
        if job is not None and event.lacks is not None:
            for each in workloads:
                nursery.start_soon(each.fetch, job, event.message.device, event.lacks)
        elif job is not None and not any(each.absorbs(job, event.message, nursery) for each in workloads):
            message = event.message
            if message.HasField("alive"):
                steps = message.alive.steps
                self._load.activity.note(job, message.device, steps, event.timed, trio.current_time())
            if message.HasField("failure") and message.failure.fatal and job.is_present(message):
                job.forget_worker(message.device)
                for each in workloads:
                    each.worker_ended(job, message.device)
                self._load.notify()
            job.emit(message)

    async def end_job(self, job: HostedJob, keep: frozenset[str]) -> None:
        """Stop the job's workers, except those on the devices in `keep`. On cancellation the workers are killed."""
        try:
            async with trio.open_nursery() as nursery:
                for device in [device for device in job.reserved_bytes if device not in keep]:
                    nursery.start_soon(self._stop, job, device)
        finally:
            for each in () if job.reserved_bytes else self._workloads.values():
                each.job_ended(job)
            if not job.reserved_bytes and not job.listeners:
                self._load.jobs.drop(job)
            self._load.notify()

    async def end_worker(self, job: HostedJob, device: str) -> None:
        """Stop the job's worker on a device, and free its memory."""
        await self._stop(job, device)
        self._load.notify()

    async def wait_for_exits(self, slot: str) -> None:
        """Wait for the workers that are ending on a slot's device. Each is killed within seconds."""
        for freed in [freed for freed, devices in self._ending.items() if device_of(slot) in devices]:
            await freed.wait()

    async def _stop(self, job: HostedJob, device: str) -> None:
        begun, freed = job.begun[device], trio.Event()
        self._ending[freed] = job.devices_of(device)
        self._stops += (stop := Counter([(job.name, device)]))
        self._load.notify()
        try:
            await self._pool.release(job.name, device)
        finally:
            self._stops -= stop
            del self._ending[freed]
            freed.set()
            if job.begun[device] == begun:  # else another worker has the device and its memory now
                for each in self._workloads.values():
                    each.worker_ended(job, device)
                job.forget_worker(device)
                job.shards.pop(device, None)
                self._load.activity.forget(job.name, device)

    @asynccontextmanager
    async def _ended_with(self, job: HostedJob, device: str) -> AsyncIterator[None]:
        """On leaving the block, stop the worker started in it if its job has been released meanwhile."""
        try:
            yield
        finally:
            now = self._load.jobs.by_name.get(job.name)
            if now is None or device not in now.reserved_bytes:
                with trio.CancelScope(shield=True):
                    await self._pool.release(job.name, device)


def _is_same(had: Assignment, wanted: Assignment | None) -> bool:
    """Whether a worker that has loaded one shard has the layers and the KV cache of another."""
    size = attrgetter("start", "end", "memory_bytes")
    return wanted is not None and size(had) == size(wanted)
