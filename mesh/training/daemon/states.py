"""Transfers training states between sites. A site that joins a training fetches the state from several others at once.

Unlike models, states are not published in gossip. Only the participating sites learn a state's root hash, so no other
site can request the state.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Final

import trio

from mesh.daemon.host.weights.fetches import Fetches
from mesh.daemon.host.weights.tickets import Tickets
from mesh.daemon.jobs.peers import unheard
from mesh.errors import ModelError
from mesh.protocol.worker import FetchEvent
from mesh.training.daemon.policy import folder_of
from mesh.training.joining import MANIFEST, STATE
from mesh.weights.calls import AdmitToFile, FetchHashedFile
from mesh.wire.v1 import peer_pb2

logger = logging.getLogger(__name__)

#: The file name of a fetched state, in the training's folder.
FETCHED: Final = "fetched.safetensors"


class StateExchange:
    """Serves the training states that local workers have saved, and fetches the states that they need.

    Each training has a subfolder of `folder`.
    """

    def __init__(self, folder: Path, site: str, tickets: Tickets, fetches: Fetches) -> None:
        self._folder = folder
        self._site = site
        self._tickets = tickets
        self._fetches = fetches

    async def begin(self) -> None:
        """Start the weight store's process early, before a training worker needs it. Raises WorkerError."""
        await self._tickets.begin()

    async def ticket(self, request: peer_pb2.WeightsRequest) -> peer_pb2.WeightsTicket:
        """Issue a ticket (address and key) that lets a site read a local training state. Raises ModelMissing."""
        folder = folder_of(self._folder, request.name)
        admit = partial(AdmitToFile, path=str(folder / STATE), manifest=str(folder / MANIFEST), root=request.root)
        return await self._tickets.give(request.site, request.address, admit)

    @asynccontextmanager
    async def fetched(self, lacks: FetchEvent) -> AsyncIterator[Path]:
        """Fetch the state that a worker requested, and yield the file's path. The file is deleted after the block.

        After a cancellation or a failure the file stays, and the next attempt resumes from it. Raises ModelError.
        """
        path = folder_of(self._folder, lacks.training) / FETCHED
        try:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise ModelError(f"{path.parent} cannot be made: {error.strerror}") from error
        request = peer_pb2.WeightsRequest(root=lacks.root, site=self._site, name=lacks.training, state=True)
        order = FetchHashedFile(str(path), lacks.root, lacks.most_bytes)
        await self._fetches.run(order, lambda: lacks.sites, request, unheard)
        yield path
        await trio.to_thread.run_sync(_remove, path)

    def tidy(self, training: str = "") -> None:
        """Delete the state files that a finished training kept for joining sites (default: those of all trainings).

        Also deletes the temporary files of killed workers.
        """
        folders = self._folder.glob("*/") if not training else [self._folder / Path(training).name]
        for folder in folders:
            for path in (*(folder / name for name in (FETCHED, MANIFEST, STATE)), *folder.glob(".*")):
                _remove(path)


def _remove(path: Path) -> None:
    """Delete a file if it exists. Failures are only logged: the path may be a program's folder, or an open NFS file."""
    try:
        path.unlink(missing_ok=True)
    except OSError as error:
        logger.warning("%s stays: %s", path, error.strerror or error)
