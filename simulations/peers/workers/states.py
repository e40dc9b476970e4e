"""Simulated transfer of training state: a daemon fetches the state that its trainer lacks from a site that has it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import trio

from mesh.errors import ModelError
from mesh.protocol.worker import FetchEvent
from simulations.peers.workers.floor import WorkerRegistry
from simulations.peers.workers.trainer import Trainer

#: How long a transfer takes, and how often each site is tried.
FETCH_S: Final = 1.0
TRIES: Final = 10


class SimulatedStateExchange:
    """A stand-in for `mesh.training.daemon.states.StateExchange`.

    `reaches(site)` returns whether a site's peer is reachable from here.
    """

    def __init__(self, floor: WorkerRegistry, reaches: Callable[[str], Awaitable[bool]]) -> None:
        self._floor = floor
        self._reaches = reaches

    async def begin(self) -> None:
        """Does nothing: the simulated transfer of training states needs no setup."""

    @asynccontextmanager
    async def fetched(self, lacks: FetchEvent) -> AsyncIterator[Path]:
        """Simulate fetching a training's state from another site, and yield its path. Raises ModelError.

        The source must be reachable at the start and the end of the transfer.
        """
        for site in lacks.sites * TRIES:
            if await self._is_given(site, lacks.root):
                yield Path(lacks.root.hex())
                return
        raise ModelError(f"none of {', '.join(lacks.sites)} gives the state")

    async def _is_given(self, site: str, root: bytes) -> bool:
        there = self._gives(site, root) and await self._reaches(site)
        await trio.sleep(FETCH_S)
        return there and self._gives(site, root) and await self._reaches(site)

    def _gives(self, site: str, root: bytes) -> bool:
        loops = [each.loop for each in self._floor.workers if each.site == site]
        return any(isinstance(loop, Trainer) and loop.gives == root for loop in loops)

    def tidy(self, training: str) -> None:
        """Does nothing: a simulated transfer leaves no files to remove."""
