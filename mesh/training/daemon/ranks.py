"""Runs a training on several devices of this site: a worker on each, which start together and end together.

See `mesh.training.sharded`. To the job's owner they are one worker, that of rank 0.
"""

from __future__ import annotations

import secrets
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AsyncExitStack
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, Final

import trio
from msgspec import Meta

from mesh.common.codec import Malformed, convert, decode
from mesh.daemon.host.hosted import HostedJob
from mesh.daemon.host.site_devices import SiteDevices
from mesh.daemon.host.workers import WorkerPool
from mesh.daemon.host.workloads import Reserve
from mesh.daemon.jobs.peers import LoadedShard, ProgressListener
from mesh.errors import MeshError, RequestError, WorkerError
from mesh.processes.interpreter import python_module
from mesh.protocol.limits import MAX_BYTES
from mesh.protocol.worker import Neighbour
from mesh.training.daemon.loading import TrainingLoader
from mesh.training.part import TrainingAssignment
from mesh.training.sharded.part import DEVICES, RankAssignment, RankSetup
from mesh.wire.v1 import peer_pb2
from topology.slots import device_of
from topology.snapshot import MAX_SITE_DEVICES

#: The command line of a rank's worker.
RANK_WORKER: Final = python_module("mesh.training.sharded.worker")
#: After one rank has failed to load, how long the others may take to report what may be the cause.
CAUSE_S: Final = 2.0

_Bytes = Annotated[int, Meta(ge=1, le=MAX_BYTES)]
_Devices = Annotated[dict[str, _Bytes], Meta(min_length=2, max_length=MAX_SITE_DEVICES)]


def devices_of(request: peer_pb2.PrepareRequest) -> dict[str, int]:
    """Return the bytes to reserve by device, rank 0 first; nothing for a training on one. Raises RequestError."""
    try:
        found: dict[str, int] | None = convert(decode(request.assignment, dict[str, Any]).get(DEVICES), _Devices | None)
    except Malformed as error:
        raise RequestError(f"the devices of a training are invalid: {error}") from None
    if found is None:
        return {}
    if next(iter(found)) != request.device or any(name != device_of(name) for name in found):
        raise RequestError(f"the devices of a training are invalid: {found!r:.80}")
    return found


@dataclass
class _Ranks:
    """The workers of one training at this site."""

    job: HostedJob
    #: The reserved bytes by device, in the order of the ranks.
    devices: Mapping[str, int]
    #: That of rank 0, once all are loaded.
    setup: RankSetup | None = None
    #: While they load: the scope of that, the errors of their commands, and the failures that they reported.
    loading: trio.CancelScope = field(default_factory=trio.CancelScope)
    errors: list[MeshError] = field(default_factory=list)
    failures: list[MeshError] = field(default_factory=list)


class TrainingRanks:
    """Starts and ends the workers of the trainings that use several devices of this site."""

    def __init__(
        self,
        pool: WorkerPool,
        devices: SiteDevices,
        loader: TrainingLoader,
        end_worker: Callable[[HostedJob, str], Awaitable[None]],
        *,
        sealed: bool,
    ) -> None:
        """`end_worker` stops a job's worker on a device and frees its memory. `sealed` is the setting `seal`."""
        self._pool = pool
        self._devices = devices
        self._loader = loader
        self._end_worker = end_worker
        self._sealed = sealed
        self._by_job: dict[str, _Ranks] = {}

    async def prepare(
        self,
        request: peer_pb2.PrepareRequest,
        job: HostedJob,
        part: TrainingAssignment,
        reserve: Reserve,
        progress: ProgressListener,
    ) -> LoadedShard | None:
        """Load a training on the devices that the request names, unless it runs there already.

        Returns None if it names only one, after ending the job's ranks. Raises the errors of `PeerCalls.prepare`.
        """
        devices, ranks = devices_of(request), self._by_job.get(job.name)
        stays = ranks and ranks.job is job and ranks.setup and list(ranks.devices.items()) == list(devices.items())
        if (devices or ranks) and not (stays and job.reserved_bytes.keys() == devices.keys()):
            await self.end(job)
        if not devices:
            return None
        ranks = self._by_job.setdefault(job.name, _Ranks(job, devices))
        try:
            async with AsyncExitStack() as stack:
                for device, size in devices.items():
                    await stack.enter_async_context(reserve(device, size))
                part = await stack.enter_async_context(self._loader.with_model(part, request.weights, progress))
                if ranks.setup is not None:
                    return await self._prepare(request.device, part, ranks.setup, progress)
                return await self._start(ranks, part, progress)
        except MeshError:
            if self._by_job.get(job.name) is ranks:
                await self.end(job)
            raise

    async def _start(self, ranks: _Ranks, part: TrainingAssignment, progress: ProgressListener) -> LoadedShard:
        names = list(ranks.devices)
        first = RankSetup(
            rank=0,
            one_machine=len({self._pool.machine(name).open_process for name in names}) == 1,
            sealed=self._sealed,
            tight=min(ranks.devices.values()) < part.memory_bytes,
        )
        setups = [replace(first, rank=rank) for rank in range(len(names))]
        listening = await self._on_all(ranks, part, setups, None)
        addresses = [each.addresses["tcp"] for each in listening]
        keys = {(low, high): secrets.token_bytes(32) for high in range(len(names)) for low in range(high)}

        def neighbour(rank: int, other: int) -> Neighbour:
            low, high = sorted((rank, other))
            address = addresses[other] if other < rank else b""
            hello = f"ranks/{low}/{high}".encode()
            return Neighbour("shard", other, names[other], "tcp", address, keys[low, high], hello, self._sealed)

        setups = [
            replace(each, neighbours=tuple(neighbour(rank, other) for other in range(len(names)) if other != rank))
            for rank, each in enumerate(setups)
        ]
        loaded = await self._on_all(ranks, part, setups, progress)
        ranks.setup = setups[0]
        return loaded[0]

    async def _on_all(
        self, ranks: _Ranks, part: TrainingAssignment, setups: list[RankSetup], progress: ProgressListener | None
    ) -> list[LoadedShard]:
        """Send each rank its `Prepare`. If any fails, raises the likeliest cause: the others then only miss it."""
        loaded: dict[int, LoadedShard] = {}

        async def one(device: str, setup: RankSetup) -> None:
            try:
                loaded[setup.rank] = await self._prepare(device, part, setup, None if setup.rank else progress)
            except MeshError as error:
                ranks.errors.append(error)
                ranks.loading.deadline = min(ranks.loading.deadline, trio.current_time() + CAUSE_S)

        ranks.loading = trio.CancelScope()
        with ranks.loading:
            async with trio.open_nursery() as nursery:
                for device, setup in zip(ranks.devices, setups, strict=True):
                    nursery.start_soon(one, device, setup)
        errors = sorted(ranks.errors, key=lambda error: not isinstance(error, RequestError))
        for error in (*ranks.failures, *errors):
            raise error
        return [loaded[setup.rank] for setup in setups]

    async def _prepare(
        self, device: str, part: TrainingAssignment, setup: RankSetup, progress: ProgressListener | None
    ) -> LoadedShard:
        local = self._devices.of(device)
        own = RankAssignment(replace(part, device=local.torch_device, threads=local.threads), setup)
        return await self._pool.prepare(own, progress, name=device, command=RANK_WORKER)

    def absorbs(self, job: HostedJob, event: peer_pb2.WorkerEvent, nursery: trio.Nursery) -> bool:
        """Handle a worker's event: if a rank has failed, end all. Returns whether the job's owner must not get it.

        A failure while the ranks load is the error of `prepare` instead.
        """
        ranks, failure = self._by_job.get(job.name), event.failure
        if ranks is None or event.device not in ranks.devices or not event.HasField("failure"):
            return False
        if failure.neighbour and not failure.fatal:  # a channel to another site broke
            return False
        if ranks.setup is not None:
            del self._by_job[job.name]
            for device in ranks.devices:  # NCCL would wait for a lost rank until its timeout
                nursery.start_soon(self._end_worker, job, device)
            return False
        ranks.failures.append((WorkerError if failure.fatal else RequestError)(f"{event.device}: {failure.reason}"))
        ranks.loading.cancel()
        return True

    async def end(self, job: HostedJob) -> None:
        """End all workers of a training at this site."""
        self.forget(job)
        async with trio.open_nursery() as nursery:
            for device in job.reserved_bytes:
                nursery.start_soon(self._end_worker, job, device)

    def forget(self, job: HostedJob) -> None:
        """Drop the record of a job's ranks."""
        self._by_job.pop(job.name, None)
