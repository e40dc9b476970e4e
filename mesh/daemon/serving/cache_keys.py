"""The key under which a ring keeps a request's prefixes on disk (`mesh.worker.ring.disk`).

It depends on the request's salt and user, and on what changes the values at every stage: the weights, the
request's adapters, the plan's formats and the constraint `codes`. It does not depend on the job, its owner, its split
or its default encodings.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from mesh.daemon.host.weights.contents import WeightsOffer
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.jobs.rights import LOCAL
from mesh.daemon.serving.request import Request
from mesh.daemon.serving.state import ServedJob
from mesh.errors import MeshError, RequestError
from mesh.protocol.disk_tier import MIN_DISK_TOKENS, MODEL_BYTES, QUICK_HASH_BYTES, derive
from topology import Plan

logger = logging.getLogger(__name__)

#: How long after hashing has begun requests wait for it. Files that were hashed once answer within a second.
HASH_WAIT_S: Final = 30.0


class CacheKeys:
    """Derives the keys of a job's requests, in all its rings. `spawn` starts a background task."""

    def __init__(self, job: ServedJob, view: ClusterView, spawn: Callable[..., None]) -> None:
        self._job, self._view, self._spawn = job, view, spawn
        self._root = b""
        self._wait_is_over = trio.Event()
        #: Set when the hashing under way ends; None if none is.
        self._hashing: trio.Event | None = None
        self._deadline = 0.0

    @property
    def are_used(self) -> bool:
        """Whether a prompt was long enough for the disk tier."""
        return bool(self._root)

    async def prepare(self, salt: bytes, prompt_tokens: int, *, waits: bool) -> None:
        """Find the model's root hash at the first prompt that is long enough for the disk tier."""
        if self._root or not salt or prompt_tokens < MIN_DISK_TOKENS or not self._job.wanted.disk_cache:
            return
        with suppress(RequestError):  # a site that lacks the model's files has an offer
            self._root = WeightsOffer.read(self._job.offer).root
            return
        if self._hashing is None:
            self._hashing, self._deadline = trio.Event(), trio.current_time() + HASH_WAIT_S
            self._wait_is_over = trio.Event()
            self._spawn(partial(self._hash, self._hashing))
        if waits:
            with trio.move_on_at(self._deadline):
                await self._wait_is_over.wait()

    def key(self, request: Request, plan: Plan) -> bytes:
        """Return a request's `WorkerRequest.cache_key` on a ring; empty while the root hash is unknown."""
        if not (self._root and request.message.cache_salt):
            return b""
        formats = sorted({(each.backend, each.format, each.dtype or plan.model.dtype) for each in plan.shards})
        numerics = formats, plan.model.dtype, plan.model.kv_cache, self._job.wanted.codes
        # The salt tells the sites' accounts apart. Without identities their names change with the job's owner.
        user = LOCAL if request.caller.startswith(LOCAL) else request.caller, request.message.user
        secret = derive(request.message.cache_salt, user, self._root, numerics, *sorted(request.adapters))
        return self._root[:MODEL_BYTES] + secret

    async def late_key(self, request: Request, plan: Plan) -> bytes:
        """Return a request's key once the hashing under way has ended, which has its own deadline."""
        if self._hashing is not None:
            await self._hashing.wait()
        return self.key(request, plan)

    async def _hash(self, ended: trio.Event) -> None:
        def hashing(done: int, total: int, step: object = None) -> None:
            if total - done > QUICK_HASH_BYTES:
                self._wait_is_over.set()

        assert self._job.info is not None
        try:
            offer = await self._view.offer(self._job.model, self._job.info.content, hashing)
            self._root = WeightsOffer.read(offer).root
        except MeshError as error:
            logger.warning("job %s keeps no prefix cache on disk: %s", self._job.id, error)
        self._wait_is_over.set()
        self._hashing = None
        ended.set()
