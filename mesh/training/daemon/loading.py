"""Finds or fetches the model that a training's worker begins with."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace

from mesh.daemon.host.loading import without_path
from mesh.daemon.host.weights.weights import SiteWeights
from mesh.daemon.host.workers import WorkerPool
from mesh.daemon.jobs.peers import LoadedShard, ProgressListener
from mesh.errors import ModelError, RequestError
from mesh.training.daemon.policy import STAGE_TRAINER
from mesh.training.part import TrainingAssignment
from mesh.training.pipeline.position import StagePosition
from mesh.wire.v1 import peer_pb2


class TrainingLoader:
    """Gives the workers of trainings their model's files. Without `weights`, only programs without a model train."""

    def __init__(self, pool: WorkerPool, weights: SiteWeights | None) -> None:
        self._pool = pool
        self._weights = weights

    @asynccontextmanager
    async def with_model(
        self, part: TrainingAssignment, offer: bytes, progress: ProgressListener
    ) -> AsyncIterator[TrainingAssignment]:
        """Yield the training assignment with the local folder of the model to train, if the training has a model."""
        if not offer or self._weights is None:
            yield part
            return
        async with self._weights.whole(offer, progress) as folder:
            yield replace(part, model=folder)

    async def load_stage(
        self, part: TrainingAssignment, request: peer_pb2.PrepareRequest, progress: ProgressListener
    ) -> LoadedShard:
        """Have a worker load its stage of a training pipeline, of whose model only that stage's layers are fetched."""
        weights, shard = self._weights, StagePosition.read(part.stage).as_shard()
        if weights is None:
            raise RequestError("this peer keeps no models")
        for cut in (True, False):  # the second time with all tensors outside the layers, as for an unknown family
            async with weights.whole(request.weights, progress, shard, cut=cut) as folder:
                try:
                    there = replace(part, model=folder)
                    return await self._pool.prepare(there, progress, name=request.device, command=STAGE_TRAINER)
                except ModelError as error:
                    failure = without_path(error, folder, part.name)
        raise failure
