"""Fetches the current training state from other sites for workers that join or rejoin a training."""

from __future__ import annotations

import logging
from contextlib import AbstractAsyncContextManager, suppress
from pathlib import Path
from typing import Protocol

import trio

from mesh.daemon.host.workers import WorkerPool
from mesh.errors import MeshError
from mesh.protocol.worker import FetchEvent

logger = logging.getLogger(__name__)


class StateTransfer(Protocol):
    """The interface for fetching training states, implemented by `mesh.training.daemon.states.StateExchange`."""

    async def begin(self) -> None: ...
    def fetched(self, lacks: FetchEvent) -> AbstractAsyncContextManager[Path]: ...
    def tidy(self, training: str) -> None: ...


class Joiners:
    """Manages the pending state fetches of training workers, by job and device."""

    def __init__(self, pool: WorkerPool, states: StateTransfer) -> None:
        self._pool = pool
        self.states = states
        self._scopes: dict[tuple[str, str], trio.CancelScope] = {}

    async def bring(self, job: str, device: str, lacks: FetchEvent) -> None:
        """Fetch the training state that a worker requested, and send the worker its path or the error.

        Cancels any earlier fetch for the same worker.
        """
        self._cancel(job, device)
        scope = self._scopes[job, device] = trio.CancelScope()
        with scope:
            there = False
            try:
                async with self.states.fetched(lacks) as path:
                    there = True
                    await self._pool.adopt(job, lacks.epoch, device, str(path))
            except MeshError as error:
                if there:  # the worker has exited, or is in another epoch
                    logger.info("job %s: %s does not take what was fetched: %s", job, device, error)
                else:
                    with suppress(MeshError):
                        await self._pool.adopt(job, lacks.epoch, device, "", str(error))
        if self._scopes.get((job, device)) is scope:
            del self._scopes[job, device]

    def ended(self, job: str, device: str) -> None:
        """Clean up after a worker has exited: cancel its fetch, and delete the state files kept for joining sites."""
        self._cancel(job, device)
        self.states.tidy(job.rpartition("/")[2])

    def _cancel(self, job: str, device: str) -> None:
        if (scope := self._scopes.pop((job, device), None)) is not None:
            scope.cancel()
