"""The jobs that this peer hosts for their owners, and the device memory that each job has reserved."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Protocol

import trio

from mesh.errors import FENCED, RequestError, WorkerError
from mesh.protocol.assignment import Assignment
from mesh.wire.v1 import peer_pb2
from topology.plan import device_of

Epoch = tuple[int, str]


class OfJob(Protocol):
    """A protocol for any RPC request that has a job id and an epoch."""

    @property
    def job(self) -> str: ...
    @property
    def epoch(self) -> peer_pb2.Epoch: ...


@dataclass
class HostedJob:
    """This peer's record of one hosted job."""

    #: `OWNER/JOB`, with the owner that first deployed the job here.
    name: str
    #: The latest epoch, which names the current owner.
    epoch: Epoch = (0, "")
    listeners: set[trio.MemorySendChannel[peer_pb2.WorkerEvent]] = field(default_factory=set)
    #: Further readers of the workers' events, within the present epoch. They do not keep the workers alive.
    observers: set[trio.MemorySendChannel[peer_pb2.WorkerEvent]] = field(default_factory=set)
    orphaned_at: float | None = None
    #: The epoch that the workers had when this site, as their owner, yielded the job.
    yielded_epoch: tuple[int, str] | None = None
    #: The last epoch in which gossip has shown the claim of the workers' owner.
    claimed_epoch: tuple[int, str] | None = None
    #: Whether gossip has proved that the site which deployed the workers owned the job, although it did not create it.
    is_proven: bool = False
    #: Whether the record only holds a worker that has left its ring: see `mesh.daemon.host.retired`.
    is_retired: bool = False
    #: The slots whose workers are parked, and when the job last seemed to need them: see `mesh.daemon.host.leases`.
    parked: set[str] = field(default_factory=set)
    needed_at: float = -math.inf
    reserved_bytes: dict[str, int] = field(default_factory=dict)
    #: The part of each worker's `reserved_bytes` that may be reclaimed.
    spare_bytes: dict[str, int] = field(default_factory=dict)
    #: How many workers were started on each device. Tells a new worker from a predecessor that is still exiting.
    begun: Counter[str] = field(default_factory=Counter)
    shards: dict[str, Assignment] = field(default_factory=dict)
    #: The sites to which each shard's worker has channels.
    neighbours: dict[str, frozenset[str]] = field(default_factory=dict)
    #: The latest epoch in which the owner subscribed to the job's events.
    subscribed_epoch: Epoch = (0, "")
    _subscribed: trio.Event = field(default_factory=trio.Event)

    @property
    def id(self) -> str:
        """The id that the job's owners know it by."""
        return self.name.partition("/")[2]

    @property
    def first_owner(self) -> str:
        """The site that first deployed the job here."""
        return self.name.partition("/")[0]

    def forget_worker(self, slot: str) -> None:
        """Free the reservation of a worker that has ended."""
        self.reserved_bytes.pop(slot, None)
        self.parked.discard(slot)

    def enter(self, epoch: Epoch) -> None:
        """Obey this epoch from now on."""
        if epoch != self.epoch:
            self.end_observers()
        self.epoch = epoch

    def forget_epoch(self) -> None:
        """Admit any epoch of the present owner, as for a job that has no workers yet."""
        self.enter((0, self.epoch[1]))
        self.subscribed_epoch, self.yielded_epoch = (0, ""), None
        self.shards = {slot: shard.changed(epoch=(0, "")) for slot, shard in self.shards.items()}

    def emit(self, event: peer_pb2.WorkerEvent) -> None:
        """Send a worker's event to the listeners, and to the observers that still read."""
        self.observers = {each for each in self.observers if each.statistics().open_receive_channels}
        for reader in (*self.listeners, *self.observers):
            reader.send_nowait(event)

    def end_observers(self) -> None:
        """End the events of all observers."""
        while self.observers:
            self.observers.pop().close()

    def subscribe(self, listener: trio.MemorySendChannel[peer_pb2.WorkerEvent]) -> None:
        """Register the owner's event listener for the current epoch."""
        self.listeners.add(listener)
        self.orphaned_at, self.subscribed_epoch = None, self.epoch
        self._subscribed.set()
        self._subscribed = trio.Event()

    def unsubscribe_all(self, now: float) -> None:
        """End the subscriptions of a former owner, which may merely be unreachable."""
        while self.listeners:
            self.listeners.pop().close()
        self.orphaned_at = now

    async def subscribed(self) -> None:
        """Wait until the job's owner has subscribed to worker events in the current epoch. The caller sets the
        timeout.
        """
        while self.subscribed_epoch < self.epoch:
            await self._subscribed.wait()

    def spare_on(self, device: str) -> int:
        """The reclaimable bytes in the KV caches of this job's workers on a device, but for parked workers."""
        return sum(self.spare_in(slot, device) for slot in self.reserved_bytes.keys() - self.parked)

    def spare_in(self, slot: str, device: str) -> int:
        """The reclaimable bytes in the KV cache of a slot's worker on a device."""
        if device_of(slot) == device:
            return min(self.reserved_bytes[slot], self.spare_bytes.get(slot, 0))
        shard = self.shards.get(slot)
        return min(shard.member_bytes, shard.member_spare_bytes) if shard and device in shard.members else 0

    def devices_of(self, slot: str) -> tuple[str, ...]:
        """The devices on which a slot's worker computes: its own, and the others of its GPU group."""
        return (device_of(slot), *(self.shards[slot].members if slot in self.shards else ()))

    def displaced_by(self, slot: str, then: Assignment) -> list[str]:
        """The workers of a former owner that share a GPU with a slot's next shard `then`, where either is a GPU group.

        The present owner could not release them before it had them, and no plan has both.
        """
        devices = {device_of(slot), *then.members}
        return [
            other
            for other, shard in self.shards.items()
            if other != slot and other in self.reserved_bytes and shard.epoch[1] != then.epoch[1]
            if (shard.members or then.members) and devices.intersection(self.devices_of(other))
        ]

    def while_loading(self, slot: str, then: Assignment) -> Assignment:
        """A slot's next shard `then`, with the KV caches that a shrinking GPU group keeps until it has loaded."""
        now = self.shards.get(slot) if slot in self.reserved_bytes else None
        leaving = 0 if now is None or now.members != then.members else now.member_bytes - then.member_bytes
        if leaving <= 0:
            return then
        return then.changed(
            member_bytes=then.member_bytes + leaving, member_spare_bytes=then.member_spare_bytes + leaving
        )

    def given_up_bytes(self, device: str, then: Assignment) -> int:
        """Estimate the memory of the layers that a worker serves now but that its next assignment, `then`, omits.

        Raises WorkerError if the job has no worker on the device.
        """
        now = self.shards.get(device)
        if now is None:
            raise WorkerError(f"no worker serves job {self.name} on {device}")
        layers = max(0, then.start - now.start) + max(0, now.end - then.end)
        return now.memory_bytes * layers // max(1, now.end - now.start)

    def is_present(self, message: peer_pb2.WorkerEvent) -> bool:
        """Whether an event comes from the device's current worker, and not from a dead one that was replaced."""
        shard = self.shards.get(message.device)
        return shard is None or (message.epoch.counter, message.epoch.owner) >= shard.epoch


class HostedJobs:
    """The registry of hosted jobs, by name. `site` is this peer's name, for error messages."""

    def __init__(self, site: str) -> None:
        self._site = site
        self.by_name: dict[str, HostedJob] = {}
        #: Jobs taken over by a successor, keyed by `SUCCESSOR/JOB`.
        self._inherited: dict[str, HostedJob] = {}

    def __iter__(self) -> Iterator[HostedJob]:
        return iter(list(self.by_name.values()))

    def find(self, request: OfJob) -> HostedJob | None:
        """Look up the hosted job that an RPC request refers to."""
        return self.of(request.epoch.owner, request.job)

    def of(self, owner: str, job: str) -> HostedJob | None:
        """Look up a job by its id and its current or former owner."""
        name = f"{owner}/{job}"
        return self._inherited.get(name) or self.by_name.get(name)

    def of_ring(self, ring: str) -> list[HostedJob]:
        """The records with workers of a ring, under any owner."""
        return [job for job in self if job.id == ring and job.reserved_bytes and not job.is_retired]

    def drop(self, job: HostedJob) -> None:
        """Remove a job from the registry."""
        job.end_observers()
        if self.by_name.get(job.name) is job:  # else the job has begun anew while its workers ended
            del self.by_name[job.name]
        self._inherited = {name: other for name, other in self._inherited.items() if other is not job}

    def inherit(self, job: str, former: str, owner: str) -> HostedJob | None:
        """Transfer a job from its `former` owner to the successor `owner`.

        Returns None if `former` has no such job here, or `owner` already owns the job. Raises RequestError if another
        successor has taken over.
        """
        found = self.of(former, job)
        if found is None or found.epoch[1] == owner:
            return None
        if found.epoch[1] != former:
            raise RequestError(f"job {job} of {former} is {found.epoch[1]}'s now")
        found.enter((found.epoch[0], owner))
        self._inherited[f"{owner}/{job}"] = found
        return found

    def admit(self, request: OfJob, now: float, *, begins: bool = False) -> HostedJob:
        """Check a request's owner and epoch, and return the job's record. With `begins`, a missing record is created.

        Raises WorkerError if the job has another owner now, the epoch is stale, or the job is unknown and `begins` is
        false. None of these is the fault of a user's request.
        """
        name, epoch = _name(request), (request.epoch.counter, request.epoch.owner)
        job = self.find(request)
        if job is None:
            if not begins:
                raise WorkerError(f"{self._site} has no worker for job {request.job} of {epoch[1]}; prepare it first")
            job = self.by_name[name] = HostedJob(name, epoch, orphaned_at=now)
        if job.epoch[1] != epoch[1]:
            raise WorkerError(f"job {request.job} of {epoch[1]} is {job.epoch[1]}'s now", reason=FENCED)
        if epoch < job.epoch:
            raise WorkerError(
                f"job {request.job}: epoch {epoch[0]} of {epoch[1]} is over, {self._site} obeys {job.epoch[0]}",
                reason=FENCED,
            )
        job.enter(epoch)
        return job

    def held_bytes(self, device: str) -> int:
        """The memory that all jobs have reserved on a device, summed over its worker slots."""
        return sum(held for job in self for slot, held in job.reserved_bytes.items() if device_of(slot) == device)

    def workers_on(self, device: str) -> int:
        """The number of workers on a device, over all jobs."""
        return sum(device_of(slot) == device for job in self for slot in job.reserved_bytes)


def _name(request: OfJob) -> str:
    """The key of a request's job in this peer's registry: "OWNER/JOB_ID"."""
    return f"{request.epoch.owner}/{request.job}"
