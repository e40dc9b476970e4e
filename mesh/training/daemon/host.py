"""A site's part in trainings, for the host of its workers: a `mesh.daemon.host.workloads.HostedWorkload`."""

from __future__ import annotations

import trio

from mesh.daemon.host.hosted import HostedJob
from mesh.daemon.host.weights.weights import SiteWeights
from mesh.daemon.host.workloads import Reserve, WorkerSlots
from mesh.daemon.jobs.peers import LoadedShard, ProgressListener, unheard
from mesh.errors import PeerUnreachable, RequestError
from mesh.protocol.worker import FetchEvent
from mesh.training.daemon.joiners import Joiners, StateTransfer
from mesh.training.daemon.loading import TrainingLoader
from mesh.training.daemon.policy import TRAINER, Trainings
from mesh.training.daemon.programs import with_program
from mesh.training.daemon.publishing import publish
from mesh.training.daemon.ranks import TrainingRanks
from mesh.wire.v1 import peer_pb2


class TrainingHost:
    """Runs the workers of trainings, as far as the policy `trainings` allows. `sealed` is the setting `seal`."""

    def __init__(
        self,
        slots: WorkerSlots,
        *,
        trainings: Trainings,
        states: StateTransfer,
        weights: SiteWeights | None = None,
        sealed: bool = True,
    ) -> None:
        self._slots = slots
        self._trainings = trainings
        self._weights = weights
        self._loader = TrainingLoader(slots.pool, weights)
        self._joiners = Joiners(slots.pool, states)
        self._ranks = TrainingRanks(slots.pool, slots.devices, self._loader, slots.end_worker, sealed=sealed)

    async def prepare(
        self, request: peer_pb2.PrepareRequest, job: HostedJob, reserve: Reserve, progress: ProgressListener
    ) -> LoadedShard:
        """Start a training's worker: a stage of a pipeline, a rank on each of several devices, or a whole replica."""
        part = self._trainings.read(request, job.name, job.epoch, self._slots.devices.of(request.device))
        part = with_program(part)
        if part.stage:
            async with reserve(request.device, part.memory_bytes):
                return await self._loader.load_stage(part, request, progress)
        await self._joiners.states.begin()
        if (loaded := await self._ranks.prepare(request, job, part, reserve, progress)) is not None:
            return loaded
        async with (
            reserve(request.device, part.memory_bytes),
            self._loader.with_model(part, request.weights, progress) as complete,
        ):
            return await self._slots.pool.prepare(complete, progress, name=request.device, command=TRAINER)

    async def publish(self, request: peer_pb2.PublishRequest) -> peer_pb2.Published:
        """Convert a local checkpoint into a model, on the CPU. Raises ModelMissing if there is no checkpoint."""
        local = next(iter(self._slots.devices), None)
        if local is None:
            raise PeerUnreachable(f"{self._trainings.site} has no devices now: its nodes are not there")
        part = with_program(self._trainings.read(request.training, "", (0, ""), local))
        if self._weights is None:
            raise RequestError("this peer keeps no models")
        async with self._loader.with_model(part, request.training.weights, unheard) as complete:
            return await publish(request, complete, self._weights)

    async def fetch(self, job: HostedJob, device: str, lacks: FetchEvent) -> None:
        """Fetch the state of a training for a worker that joins it."""
        await self._joiners.bring(job.name, device, lacks)

    def absorbs(self, job: HostedJob, event: peer_pb2.WorkerEvent, nursery: trio.Nursery) -> bool:
        """See `TrainingRanks.absorbs`."""
        return self._ranks.absorbs(job, event, nursery)

    def worker_ended(self, job: HostedJob, device: str) -> None:
        """See `Joiners.ended`."""
        self._joiners.ended(job.name, device)

    def job_ended(self, job: HostedJob) -> None:
        """Drop the record of a job's ranks."""
        self._ranks.forget(job)
