"""The jobs that this peer hosts for their owners, and the device memory that each job has reserved."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Protocol

import trio

from mesh.daemon.jobs.ids import id_is_of, job_of_ring
from mesh.daemon.jobs.terms import Term, origin_of, term_of
from mesh.errors import FENCED, WorkerError
from mesh.protocol.assignment import Assignment
from mesh.wire.v1 import peer_pb2
from topology.slots import device_of

Epoch = tuple[int, str]


class OfJob(Protocol):
    """A protocol for any RPC request that has a job id and an epoch."""

    @property
    def job(self) -> str: ...
    @property
    def epoch(self) -> peer_pb2.Epoch: ...


class Results:
    """The results of one epoch, which wait until the site `server` reads them."""

    def __init__(self, server: str) -> None:
        self.server = server
        self.send, self.receive = trio.open_memory_channel[peer_pb2.WorkerEvent](math.inf)


@dataclass
class HostedJob:
    """This peer's record of one ring or training, or of a worker that has left its ring."""

    #: `ORIGIN/RING`, with the site that created the job. So no site can reach another's workers by using its ids.
    name: str
    #: The latest epoch, which names the current owner.
    epoch: Epoch = (0, "")
    #: The number of the term in which that epoch has begun.
    term: int = 0
    listeners: set[trio.MemorySendChannel[peer_pb2.WorkerEvent]] = field(default_factory=set)
    #: What the workers say about requests in the present epoch, if the owner has named a site that reads it.
    results: Results | None = None
    orphaned_at: float | None = None
    #: See `mesh.daemon.host.worker_cache` for these three: whether its workers are idle, when their job last seemed to
    #: go on, and whether they have left their ring and still do its work.
    is_idle: bool = False
    wanted_at: float = -math.inf
    computes: bool = False
    reserved_bytes: dict[str, int] = field(default_factory=dict)
    #: The part of each worker's `reserved_bytes` that may be reclaimed.
    spare_bytes: dict[str, int] = field(default_factory=dict)
    #: How many workers were started on each device. Tells a new worker from a predecessor that is still exiting.
    begun: Counter[str] = field(default_factory=Counter)
    shards: dict[str, Assignment] = field(default_factory=dict)
    #: The sites to which each shard's worker has channels.
    neighbours: dict[str, frozenset[str]] = field(default_factory=dict)
    #: The epoch in which each shard's worker has last connected, which is that of its KV caches.
    connected_in: dict[str, Epoch] = field(default_factory=dict)
    #: The latest epoch in which the owner subscribed to the job's events.
    subscribed_epoch: Epoch = (0, "")
    _subscribed: trio.Event = field(default_factory=trio.Event)

    @property
    def id(self) -> str:
        """The id that the job's owners know it by."""
        return self.name.partition("/")[2]

    @property
    def origin(self) -> str:
        """The site that created the job."""
        return self.name.partition("/")[0].partition("~")[0]

    @property
    def key(self) -> tuple[str, str]:
        """The origin and the id of its job."""
        return self.origin, job_of_ring(self.id)

    def forget_worker(self, slot: str) -> None:
        """Free the reservation of a worker that has ended."""
        self.reserved_bytes.pop(slot, None)
        self.connected_in.pop(slot, None)

    def enter(self, epoch: Epoch) -> None:
        """Obey this epoch from now on."""
        if epoch != self.epoch:
            self.end_results()
        self.epoch = epoch

    def begin_anew(self, owner: str, now: float) -> None:
        """Admit any epoch of `owner`, as for a ring that has no workers yet."""
        self.enter((0, owner))
        self.unsubscribe_all(now)
        self.subscribed_epoch, self.is_idle = (0, ""), False

    def emit(self, event: peer_pb2.WorkerEvent) -> None:
        """Pass a worker's event on: what concerns a request only to the ring's server, and all else to the owner."""
        is_result = event.HasField("token") or bool(event.failure.request)
        is_present = (event.epoch.counter, event.epoch.owner) == self.epoch
        if self.results is not None and is_present and (is_result or event.HasField("failure")):
            with suppress(trio.BrokenResourceError):  # the server has stopped reading
                self.results.send.send_nowait(event)
        for listener in () if is_result else self.listeners:
            listener.send_nowait(event)

    def end_results(self) -> None:
        """End the results of the present epoch."""
        if self.results is not None:
            self.results.send.close()
            self.results = None

    def subscribe(self, listener: trio.MemorySendChannel[peer_pb2.WorkerEvent], server: str = "") -> None:
        """Register the owner's event listener for the current epoch, and the `server` that may read its results."""
        if server and self.results is None:
            self.results = Results(server)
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

    async def results_of(self, epoch: Epoch) -> Results | None:
        """Wait until the owner has named the reader of an epoch's results. None if that epoch is over.

        The caller sets the timeout.
        """
        while (self.epoch[1] != epoch[1] or self.epoch[0] <= epoch[0]) and not (self.epoch == epoch and self.results):
            await self._subscribed.wait()
        return self.results if self.epoch == epoch else None

    def spare_on(self, device: str) -> int:
        """The reclaimable bytes in the KV caches of this job's workers on a device, unless they are idle."""
        return 0 if self.is_idle else sum(self.spare_in(slot, device) for slot in self.reserved_bytes)

    def spare_in(self, slot: str, device: str) -> int:
        """The reclaimable bytes in the KV cache of a slot's worker on a device."""
        if device_of(slot) == device:
            return min(self.reserved_bytes[slot], self.spare_bytes.get(slot, 0))
        shard = self.shards.get(slot)
        return min(shard.member_bytes, shard.member_spare_bytes) if shard and device in shard.members else 0

    def devices_of(self, slot: str) -> tuple[str, ...]:
        """The devices on which a slot's worker computes: its own, and the others of its GPU group."""
        return (device_of(slot), *(self.shards[slot].members if slot in self.shards else ()))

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
    """The records of all rings and trainings, and each job's term. `site` is this peer's name, for error messages."""

    def __init__(self, site: str) -> None:
        self._site = site
        self.by_name: dict[str, HostedJob] = {}
        #: By the origin and the id of each job that has a record.
        self._terms: dict[tuple[str, str], Term] = {}

    def __iter__(self) -> Iterator[HostedJob]:
        return iter(list(self.by_name.values()))

    def find(self, request: OfJob) -> HostedJob | None:
        """Look up the record of a request's ring, whoever holds its job."""
        return self.by_name.get(_name(request))

    def of_job(self, request: OfJob) -> list[HostedJob]:
        """The records of all rings of a request's job."""
        key = _key(request)
        return [job for job in self if job.key == key]

    def term(self, request: OfJob) -> Term | None:
        """The term that this site obeys for a request's job; None if the job has no record."""
        return self._terms.get(_key(request))

    def terms(self) -> dict[str, Term]:
        """The terms by job id. Any site can deploy under any id, so those of other origins are left out."""
        return {job: term for (origin, job), term in self._terms.items() if id_is_of(job, origin)}

    def obey(self, request: OfJob, now: float) -> None:
        """Enter a request's term, once `mesh.daemon.host.fencing` has accepted it. The ring gets a record."""
        key, wanted, name = _key(request), term_of(request.epoch), _name(request)
        held = self._terms.get(key, wanted)
        self._terms[key] = max(held, wanted)
        for job in self.of_job(request) if held.holder != wanted.holder else ():
            job.unsubscribe_all(job.orphaned_at or now)
        self.by_name.setdefault(name, HostedJob(name, (0, wanted.holder), orphaned_at=now))

    def drop(self, job: HostedJob) -> None:
        """Remove a record, and with its job's last record the term."""
        job.end_results()
        if self.by_name.get(job.name) is job:  # else the job has begun anew while its workers ended
            del self.by_name[job.name]
        if not any(other.key == job.key for other in self):
            self._terms.pop(job.key, None)

    def admit(self, request: OfJob) -> HostedJob:
        """Check a request's owner and epoch, and return its ring's record.

        Raises WorkerError if the job has another holder, the epoch is stale, or the ring is unknown. None of these is
        the fault of a user's request.
        """
        job, term, epoch = self.find(request), self.term(request), (request.epoch.counter, request.epoch.owner)
        if term is not None and term.holder != epoch[1]:
            raise WorkerError(f"job {request.job} of {epoch[1]} is {term.holder}'s now", reason=FENCED)
        if job is None or job.epoch[1] != epoch[1]:
            raise WorkerError(f"{self._site} has no worker for job {request.job} of {epoch[1]}; prepare it first")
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
    return f"{origin_of(request.epoch)}/{request.job}"


def _key(request: OfJob) -> tuple[str, str]:
    return origin_of(request.epoch), job_of_ring(request.job)
