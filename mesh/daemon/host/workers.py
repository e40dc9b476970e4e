"""The worker processes of this peer. Does not restart them by itself.

    async with WorkerPool.open(place=LOOPBACK, backends=("tcp",)) as pool:
        addresses = await pool.prepare(assignment, on_progress, name="cpu:0")
        await pool.connect(job, epoch, "cpu:0", neighbours)
        await pool.start_request(job, start_request)
        async for event in pool.events: ...

A worker is one process for a job and a device, in the process group of this one. Killing the group kills the workers,
and a worker whose daemon is gone ends by itself (`mesh.worker.process`).
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any, NamedTuple, Protocol
from weakref import WeakValueDictionary

import trio

from mesh.common.codec import convert
from mesh.daemon.host.machine import Machine
from mesh.daemon.host.worker_messages import WorkerEvent, from_event, from_held, to_neighbour, to_request, to_resumed
from mesh.daemon.host.worker_process import OnProgress, WorkerProcess
from mesh.daemon.jobs.peers import LoadedShard
from mesh.errors import MeshError, WorkerError, superseded
from mesh.processes.forking import OpenProcess
from mesh.processes.interpreter import python_module
from mesh.processes.libraries import NO_PYTORCH
from mesh.protocol.assignment import Assignment
from mesh.protocol.work import TimedSteps
from mesh.protocol.worker import (
    Abort,
    Adopt,
    AliveEvent,
    CachedRequest,
    Command,
    Connect,
    Epoch,
    FetchEvent,
    GiveSample,
    Prepare,
    Recompute,
    StartGeneration,
    StopGeneration,
    TimeDevice,
    WorkerPing,
)
from mesh.wire.v1 import peer_pb2
from topology.model import GGML
from topology.slots import device_of
from transport.place import BindAddress

#: The timeout between two progress events while loading. Loading may take hours, but no gap is longer than importing
#: torch or reading one tensor from a slow disk.
PREPARE_S = 600.0
#: Opening channels takes a few round trips.
CONNECT_S = 20.0
#: The timeout for other commands, which run between steps. The longest step is one prefill chunk.
COMMAND_S = 30.0
#: A load that ends within this time is quicker than a new worker's start.
_LOAD_GRACE_S = 1.0


#: Returns the machine that has a device. Raises WorkerError if that machine is gone.
MachineOf = Callable[[str], Machine]


class AnyAssignment(Protocol):
    """A description of what a worker is to load: an inference shard, or its equivalent for another workload.

    See `mesh.protocol.assignment.Assignment`.
    """

    @property
    def job(self) -> str: ...
    @property
    def epoch(self) -> Epoch: ...
    @property
    def device(self) -> str: ...
    def to_dict(self) -> dict[str, Any]: ...


class PoolEvent(NamedTuple):
    """An event from a worker of `job`, such as a token, a failure or a heartbeat."""

    job: str
    message: peer_pb2.WorkerEvent
    #: The worker's latest steps, with a heartbeat.
    timed: tuple[TimedSteps, ...] = ()
    #: A request for a training state, which this peer handles and does not forward.
    lacks: FetchEvent | None = None


class WorkerPool:
    """Starts this peer's worker processes and sends them commands. Create it with `WorkerPool.open`.

    A worker is addressed by `job`, any name unique at this peer, and by its device's name in the plan.

    Methods raise WorkerError if the worker does not exist, refuses or dies; DeadlineExceeded if it does not reply; or
    the error from `mesh.errors` that the worker hit (ModelError, RequestError).
    """

    def __init__(
        self,
        nursery: trio.Nursery,
        backends: Sequence[str],
        command: Sequence[str],
        machine: MachineOf,
    ) -> None:
        self._nursery = nursery
        self._machine = machine
        self._backends = tuple(backends)
        self._command = tuple(command)
        self._workers: dict[tuple[str, str], WorkerProcess] = {}
        self._all: set[WorkerProcess] = set()
        self._starting: WeakValueDictionary[tuple[str, str], trio.Lock] = WeakValueDictionary()
        self._events, self.events = trio.open_memory_channel[PoolEvent](math.inf)

    @classmethod
    @asynccontextmanager
    async def open(
        cls,
        *,
        place: BindAddress,
        backends: Sequence[str],
        command: Sequence[str] = python_module("mesh.worker.process"),
        open_process: OpenProcess = trio.lowlevel.open_process,
        machine: MachineOf | None = None,
    ) -> AsyncIterator[WorkerPool]:
        """Yield a pool, and stop all of its workers when the block ends.

        Workers listen for their neighbours at `place`, over the transports in `backends` (best first). `machine` maps
        each device to its machine, if that is not this one.
        """
        here = Machine(open_process, place)
        async with trio.open_nursery() as nursery:
            pool = cls(nursery, backends, command, machine or (lambda device: here))
            try:
                yield pool
            finally:
                with trio.CancelScope(shield=True):
                    await pool._close()
                nursery.cancel_scope.cancel()

    # -- commands

    async def prepare(
        self,
        assignment: AnyAssignment,
        on_progress: OnProgress | None = None,
        *,
        name: str | None = None,
        command: Sequence[str] = (),
        grows: bool = False,
    ) -> LoadedShard:
        """Load a shard, in the existing worker (which keeps overlapping slices) or in a new one.

        `name` is the device's name in plans (default: its torch name). `command` starts another kind of worker. A
        worker that fails to load is stopped, since it holds nothing useful. With `grows` (live migration), the worker
        keeps serving during the load, and also after a failure.
        """
        device = assignment.device if name is None else name
        if grows and self._find(assignment.job, device) is None:
            raise WorkerError(f"{device}: no worker serves job {assignment.job}")
        if not command and isinstance(assignment, Assignment) and not _uses_pytorch(assignment):
            command = (*self._command, NO_PYTORCH)
        if isinstance(assignment, Assignment) and not grows:
            await self._end_useless_load(assignment, device)
        worker = await self._worker_for(assignment.job, device, command or self._command)
        if assignment.epoch < worker.epoch:
            raise superseded(assignment.epoch, worker.epoch)

        place, backends = self.place(device), self._machine(device).backends or self._backends

        def make(id: int) -> Prepare:
            if isinstance(assignment, Assignment) and not grows:
                worker.loads[id] = assignment
            return Prepare(id, assignment.epoch, assignment.to_dict(), backends, place, grows)

        if not grows:
            worker.shard = None
        try:
            body = await worker.call(make, PREPARE_S, on_progress)
        except MeshError:
            if worker.epoch == assignment.epoch and not grows:
                await worker.end()
            raise
        if not grows and isinstance(assignment, Assignment) and worker.epoch == assignment.epoch:
            worker.shard = assignment
        addresses = {str(backend): bytes(address) for backend, address in body["addresses"].items()}
        held = tuple(from_held(convert(each, CachedRequest)) for each in body.get("held", ()))
        return LoadedShard(addresses, held, tuple(body.get("channels", ())))

    async def _end_useless_load(self, wanted: Assignment, device: str) -> None:
        """End a worker that is still loading other weights for an earlier epoch, since a load cannot be interrupted."""
        if (worker := self._find(wanted.job, device)) is None:
            return

        def is_in_the_way() -> bool:
            is_useless = not any(overlaps(each, wanted) for each in worker.loads.values())
            return bool(worker.loads) and is_useless and worker.epoch < wanted.epoch

        with trio.move_on_after(_LOAD_GRACE_S):
            while is_in_the_way() and not worker.gone.is_set():  # noqa: ASYNC110 - nobody else waits for the reply
                await trio.sleep(_LOAD_GRACE_S / 20)
        if is_in_the_way():
            await worker.end(at_once=True)

    async def connect(
        self,
        job: str,
        epoch: Epoch,
        device: str,
        neighbours: Iterable[Any],
        resumed: Iterable[peer_pb2.Resumed] = (),
        *,
        site: str | None = None,
        timeout_s: float = CONNECT_S,
    ) -> None:
        """Open the worker's channels, and return when all are open.

        `neighbours` are `mesh.protocol.worker.Neighbour` or `peer_pb2.Neighbour`. `site` is this peer's name, which
        identifies neighbours in this pool. The worker drops all requests of earlier epochs except `resumed`.
        """
        values = tuple(to_neighbour(each, beside=self._is_beside(device, each, site)) for each in neighbours)
        kept = tuple(map(to_resumed, resumed))
        await self._command_to(
            job, device, lambda id: Connect(id, epoch, values, timeout_s, kept), deadline_s=timeout_s + COMMAND_S
        )

    async def start_request(self, job: str, request: peer_pb2.StartRequest) -> None:
        """Begin or resume a generation request at the worker that heads the pipeline (rank 0 of the first stage)."""
        epoch = (request.epoch.counter, request.epoch.owner)
        await self._command_to(job, request.device, lambda id: StartGeneration(id, epoch, to_request(request)))

    async def stop_request(self, job: str, epoch: Epoch, device: str, request: str) -> None:
        """End a generation request early, at the worker that heads the pipeline. No error if it has ended already."""
        await self._command_to(job, device, lambda id: StopGeneration(id, epoch, request))

    async def sample(self, job: str, epoch: Epoch, device: str, request: str, rows: int) -> bytes:
        """Collect what a worker has computed for `mesh verify`: see `mesh.protocol.worker.GiveSample`."""
        return bytes((await self._command_to(job, device, lambda id: GiveSample(id, epoch, request, rows)))["rows"])

    async def recompute(self, stage: Assignment, sample: bytes, on_progress: OnProgress, name: str) -> list[float]:
        """Start a worker that recomputes another site's sample of a stage. Returns the distance and its tolerance."""
        command = self._command if _uses_pytorch(stage) else (*self._command, NO_PYTORCH)
        worker = await self._worker_for(stage.job, name, command)
        body = await worker.call(lambda id: Recompute(id, stage.epoch, stage.to_dict(), sample), PREPARE_S, on_progress)
        return [float(body["distance"]), float(body["tolerance"])]

    async def time_device(self, name: str, test: TimeDevice) -> dict[str, Any]:
        """Run a test of the device `name` in a worker of its own, and return the reply."""
        command = (*self._command, NO_PYTORCH) if test.format else self._command
        worker = await self._worker_for(test.name, name, command)
        try:
            return await worker.call(lambda id: replace(test, id=id), PREPARE_S)
        finally:
            await worker.end()

    async def adopt(self, job: str, epoch: Epoch, device: str, path: str, why: str = "") -> None:
        """Send a training worker the `path` of its fetched state, or the reason `why` the fetch failed, which
        ends it.
        """
        await self._command_to(job, device, lambda id: Adopt(id, epoch, path, why), deadline_s=PREPARE_S)

    async def abort(self, job: str, epoch: Epoch, device: str) -> None:
        """Have a worker drop its requests and channels of `epoch` and older epochs. Its weights stay loaded."""
        await self._command_to(job, device, lambda id: Abort(id, epoch))

    def suspend(self, job: str, device: str, *, forgets: bool = False) -> None:
        """See `WorkerProcess.suspend`. No error if there is no such worker."""
        if (worker := self._find(job, device)) is not None:
            worker.suspend(forgets=forgets)

    def runs(self, job: str, device: str) -> bool:
        """Whether a worker exists, and is not ending."""
        return self._find(job, device) is not None

    def is_loading(self, job: str, device: str) -> bool:
        """Whether a worker has a load to finish, even one that nobody waits for."""
        return (worker := self._find(job, device)) is not None and bool(worker.loads)

    def is_loaded(self, job: str, device: str) -> bool:
        """Whether a worker runs, and has no load to finish."""
        return (worker := self._find(job, device)) is not None and not worker.loads

    def rename(self, job: str, device: str, new_job: str, new_device: str) -> None:
        """Give a running worker to another job, or another slot of its device. `ps` still shows the first names."""
        worker = self._workers[new_job, new_device] = self._workers.pop((job, device))
        worker.job, worker.device = new_job, new_device

    async def ping(self, job: str, device: str) -> dict[str, Any]:
        """Ping a worker, which replies with {"steps", "epoch", "pid"} even during a step."""
        return await self._command_to(job, device, WorkerPing)

    def doubt(self) -> None:
        """Tell every worker's watchdog that output is overdue, so that a suspended worker process is killed sooner.

        See `mesh.processes.liveness`.
        """
        for worker in self._all:
            worker.doubt()

    async def release(self, job: str, device: str) -> None:
        """End a worker and wait until it is gone, also if it is ending already. No error if there is none."""
        if (worker := self._find(job, device)) is not None:
            await worker.end()
        elif (ending := self._workers.get((job, device))) is not None:  # it has its memory until it has exited
            await ending.gone.wait()

    def place(self, slot: str) -> BindAddress:
        """The bind address of a device's workers. Raises WorkerError if the device's machine is gone."""
        return self._machine(device_of(slot)).place

    def machine(self, slot: str) -> Machine:
        """The machine of a device's workers. Raises WorkerError if it is gone."""
        return self._machine(device_of(slot))

    def _is_beside(self, slot: str, neighbour: Any, site: str | None) -> bool:
        """Whether a neighbour runs on the same machine as the worker in `slot`, without an emulated delay."""
        there, _, other = neighbour.name.partition("/")
        return there == site and not neighbour.delay_s and self.place(slot) == self.place(other)

    def kill(self, job: str = "") -> list[str]:
        """Kill the workers of the job with id `job` (empty: of all jobs), as a crash would. Returns their devices."""
        found = [worker for worker in self._all if job in ("", worker.job.rpartition("/")[2])]
        for worker in found:
            worker.kill()
        return sorted(worker.device for worker in found)

    def shard(self, job: str, device: str) -> Assignment | None:
        """The shard that a worker has loaded. None if there is no such worker, or it is still loading."""
        worker = self._find(job, device)
        return None if worker is None else worker.shard

    def pid(self, job: str, device: str) -> int | None:
        """The process id of a worker, or None where there is none."""
        worker = self._find(job, device)
        return None if worker is None else worker.pid

    async def _command_to(
        self, job: str, device: str, make: Callable[[int], Command], deadline_s: float = COMMAND_S
    ) -> dict[str, Any]:
        worker = self._find(job, device)
        if worker is None:
            raise WorkerError(f"{device}: no worker runs for job {job}; prepare it first")
        return await worker.call(make, deadline_s)

    # -- processes

    def _find(self, job: str, device: str) -> WorkerProcess | None:
        worker = self._workers.get((job, device))
        return None if worker is None or worker.releasing or worker.gone.is_set() else worker

    async def _worker_for(self, job: str, device: str, command: Sequence[str]) -> WorkerProcess:
        key = (job, device)
        async with self._starting.setdefault(key, trio.Lock()):
            worker = self._find(job, device)
            if worker is None:
                if (former := self._workers.get(key)) is not None:  # it is slow to exit, and still has the memory
                    await former.end(at_once=True)
                opened = self._machine(device_of(device)).open_process
                worker = await WorkerProcess.spawn(command, job, device, self._report, open_process=opened)
                self._workers[key] = worker
                self._all.add(worker)
                self._nursery.start_soon(self._mind, worker)
        return worker

    async def _mind(self, worker: WorkerProcess) -> None:
        try:
            await worker.run()
        finally:
            self._all.discard(worker)
            if self._workers.get((worker.job, worker.device)) is worker:
                del self._workers[worker.job, worker.device]

    def _report(self, worker: WorkerProcess, event: WorkerEvent) -> None:
        message = from_event(worker.device, event)
        timed = event.timed if isinstance(event, AliveEvent) else ()
        lacks = event if isinstance(event, FetchEvent) else None
        try:
            self._events.send_nowait(PoolEvent(worker.job, message, timed, lacks))
        except trio.BrokenResourceError, trio.ClosedResourceError:
            pass  # nobody listens to this pool any more

    async def _close(self) -> None:
        async with trio.open_nursery() as nursery:
            for worker in tuple(self._all):
                nursery.start_soon(worker.end)
        self._events.close()


def _uses_pytorch(shard: Assignment) -> bool:
    """Whether a shard's worker is going to import torch. After a wrong answer it only starts more slowly."""
    return shard.backend != GGML or (shard.draft is not None and shard.draft.backend != GGML)


def overlaps(one: Assignment, other: Assignment) -> bool:
    """Whether a worker that has loaded one shard may keep some of its weights for the other."""
    has_common_layers = max(one.start, other.start) < min(one.end, other.end)
    is_cut_alike = one.backend != GGML or one.shard.columns == other.shard.columns
    return one.same_shard(other) or (has_common_layers and is_cut_alike and one.members == other.members)
