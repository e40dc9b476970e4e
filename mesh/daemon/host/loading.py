"""Loads shards into workers, from local model files or from identical content fetched from other sites."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import replace
from itertools import chain, repeat
from pathlib import Path
from typing import Protocol

from mesh.common.codec import encode
from mesh.daemon.host import site_devices
from mesh.daemon.host.weights.weights import ModelLocation
from mesh.daemon.host.workers import WorkerPool
from mesh.daemon.jobs.model import Inspector
from mesh.daemon.jobs.peers import LoadedShard, ProgressListener
from mesh.devices.local import LocalDevice
from mesh.errors import MeshError, ModelError, ModelMissing, RequestError
from mesh.models.gguf_parts import is_bare
from mesh.protocol.assignment import Assignment
from mesh.wire.v1 import peer_pb2

logger = logging.getLogger(__name__)


class ModelFiles(Protocol):
    """The methods of `mesh.daemon.host.weights.weights.SiteWeights` that get a job's files to its shards."""

    async def offer(self, model: str, content: str, progress: ProgressListener, job: str) -> bytes: ...

    def place(
        self, a: Assignment, offer: bytes, progress: ProgressListener, *, cut: bool = True, spare: bool = False
    ) -> AbstractAsyncContextManager[ModelLocation]: ...

    async def confirm(self, placed: ModelLocation) -> None: ...


class Loader:
    """Finds or fetches a shard's model files, and has a worker load them.

    Without `weights`, a model is opened by the name in its assignment. For `prefix_folder` see `Assignment`.
    """

    def __init__(
        self,
        pool: WorkerPool,
        inspector: Inspector,
        weights: ModelFiles | None,
        *,
        prefix_folder: tuple[object, ...] = (),
    ) -> None:
        self._pool = pool
        self._inspector = inspector
        self._weights = weights
        self._prefix_folder = prefix_folder

    def place(self, assignment: Assignment, local: LocalDevice, host: LocalDevice | None) -> Assignment:
        """Complete an owner's assignment with this site's device and settings. Raises as `placed`."""
        return site_devices.placed(assignment, local, host=host, prefix_folder=self._prefix_folder)

    async def load(self, own: Assignment, request: peer_pb2.PrepareRequest, progress: ProgressListener) -> LoadedShard:
        """Have a worker load its shard and its draft model, if any. Raises the errors of `PeerCalls.prepare`."""
        had = None if request.grows else self._pool.shard(own.job, request.device)
        if had is not None and (same := _as_loaded(own, had)) is not None:
            return await self._pool.prepare(same, progress, name=request.device)
        async with (
            self._with_draft(own, request, progress) as drafted,
            self._with_adapters(drafted, request, progress) as complete,
        ):
            return await self._load(complete, request, progress)

    async def fetch(self, part: Assignment, request: peer_pb2.PrepareRequest, progress: ProgressListener) -> None:
        """Get all files of a shard ahead of the epoch that loads it. Raises the errors of `SiteWeights.place`."""
        if self._weights is None:
            return
        wanted = [
            (part, request.weights),
            *zip(part.adapter_files, chain(request.adapter_weights, repeat(b"")), strict=False),
        ]
        if (draft := part.draft or part.head_file) is not None:
            wanted.append((draft, request.draft_weights))
        for each, offer in wanted:
            # A spare copy has whole layers, so that it serves any shard of them.
            cut = each is part and part.size > 1 and not request.spare
            async with self._weights.place(each, offer, progress, cut=cut, spare=request.spare):
                pass

    async def recompute(self, own: Assignment, request: peer_pb2.PrepareRequest, progress: ProgressListener) -> bytes:
        """Have a worker recompute another site's sample of the stage `own`. Returns the packed comparison."""
        if self._weights is None:
            raise RequestError("this peer keeps no models")
        async with self._weights.place(own, request.weights, progress, cut=False) as placed:
            there = replace(own, model=placed.path)
            try:
                found = await self._pool.recompute(there, request.sample, progress, request.device)
            except MeshError as error:
                raise without_path(error, placed.path, own.model) from None
            await self._weights.confirm(placed)
        return encode(found)

    @asynccontextmanager
    async def _with_draft(
        self, own: Assignment, request: peer_pb2.PrepareRequest, progress: ProgressListener
    ) -> AsyncIterator[Assignment]:
        """Yield the assignment with the local path of its draft model or head file, which stays during the block."""
        draft = own.draft or own.head_file

        def at(path: str) -> Assignment:
            return replace(own, draft=replace(own.draft, model=path)) if own.draft else own.changed(head_model=path)

        if draft is None:
            yield own
        elif self._weights is None:
            yield at((await self._inspector(draft.model)).path if is_bare(draft.model) else draft.model)
        else:
            async with AsyncExitStack() as stack:
                placing = self._weights.place(draft, request.draft_weights, progress, cut=False)
                try:
                    placed = await stack.enter_async_context(placing)
                except ModelError as error:
                    error.reason = ""  # a job does not wait for a source of its draft, but goes on without
                    raise
                yield at(placed.path)
                await self._weights.confirm(placed)

    @asynccontextmanager
    async def _with_adapters(
        self, own: Assignment, request: peer_pb2.PrepareRequest, progress: ProgressListener
    ) -> AsyncIterator[Assignment]:
        """Yield the assignment with the local folders of its adapters, which stay during the block."""
        weights, files = self._weights, own.adapter_files
        if weights is None:
            yield replace(own, adapters=tuple([((await self._inspector(a.model)).path, a.content) for a in files]))
            return
        async with AsyncExitStack() as stack:
            offers = chain(request.adapter_weights, repeat(b""))
            placed = [
                (a, await stack.enter_async_context(weights.place(a, offer, progress, cut=False)))
                for a, offer in zip(files, offers, strict=False)
            ]
            try:
                yield replace(own, adapters=tuple((at.path, a.content) for a, at in placed))
            except ModelError as error:
                for a, at in placed:
                    error.args = without_path(error, at.path, a.model).args
                raise
            for _, at in placed:
                await weights.confirm(at)

    async def _load(self, own: Assignment, request: peer_pb2.PrepareRequest, progress: ProgressListener) -> LoadedShard:
        if self._weights is None:
            if is_bare(own.model):
                own = replace(own, model=(await self._inspector(own.model)).path)
            return await self._pool.prepare(own, progress, name=request.device, grows=request.grows)
        placed: ModelLocation | None = None
        try:
            async with self._weights.place(own, request.weights, progress) as placed:
                return await self._open(self._weights, placed, own, request, progress)
        except ModelMissing:
            raise
        except ModelError:
            if placed is None or not placed.cached:
                raise
        # The worker may need a tensor that is unknown for this model family: retry with whole layers.
        async with self._weights.place(own, request.weights, progress, cut=False) as placed:
            return await self._open(self._weights, placed, own, request, progress)

    async def _open(
        self,
        weights: ModelFiles,
        placed: ModelLocation,
        own: Assignment,
        request: peer_pb2.PrepareRequest,
        progress: ProgressListener,
    ) -> LoadedShard:
        """Have a worker load its shard from the model's folder, then check that the files did not change after they
        were verified.
        """
        try:
            there = replace(own, model=placed.path)
            loaded = await self._pool.prepare(there, progress, name=request.device, grows=request.grows)
        except MeshError as error:
            # The error may go to another site, which must not learn local model paths.
            logger.warning("job %s: %s", request.job, error)
            raise without_path(error, placed.path, own.model) from None
        try:
            await weights.confirm(placed)
        except MeshError:
            await self._pool.release(own.job, request.device)
            raise
        return loaded


def _as_loaded(own: Assignment, had: Assignment) -> Assignment | None:
    """Reuse the model paths of a worker's previous assignment `had`, so that no file has to be located or verified.

    Returns the new assignment `own` with those paths, or None if the two assignments need different weights.
    """
    draft = own.draft and had.draft and replace(own.draft, model=had.draft.model)
    paths = {content: path for path, content in had.adapters}
    adapters = tuple((paths.get(content, name), content) for name, content in own.adapters)
    same = own.changed(model=had.model, draft=draft, head_model=had.drafting.head_model, adapters=adapters)
    return same if had.same_shard(same) and draft == had.draft and bool(draft) == bool(own.draft) else None


def without_path(error: MeshError, path: str, name: str) -> MeshError:
    """Copy an error, replacing the model's local path in the message with the model's name."""
    text = str(error)
    for place in (str(Path(path).resolve()), path):
        text = text.replace(place, name)
    return error.reworded(text)
