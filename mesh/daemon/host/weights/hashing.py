"""Hashes local model folders, so that other sites can request the models by root hash."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence

import trio

from mesh.daemon.host.weights.fetches import SCAN_S
from mesh.daemon.host.weights.holdings import ROOT_BYTES
from mesh.daemon.host.weights.local_models import LocalModels
from mesh.daemon.host.weights.store_process import StoreProcess
from mesh.errors import MeshError
from mesh.weights.calls import ScanFolder
from mesh.wire.v1 import peer_pb2

logger = logging.getLogger(__name__)

#: How soon a found file is inspected again. A site that waits for its root asks twice a second.
AGAIN_S = 30.0


def hashing_request(site: str, name: str) -> peer_pb2.WeightsRequest:
    """The request by which `site` has another site hash its model of this name.

    It asks for a root that no model has. The site hashes its files of that name, and then refuses it.
    """
    return peer_pb2.WeightsRequest(root=bytes(ROOT_BYTES), site=site, name=name)


class FolderHasher:
    """Hashes model folders in the background. Does nothing until the running peer has set `nursery`."""

    def __init__(
        self, store: StoreProcess, local: LocalModels, open_found: Callable[[str], Awaitable[list[str]]]
    ) -> None:
        """`open_found(name)` makes the folder of a GGUF file that no job has opened yet."""
        self._open_found = open_found
        self._store = store
        self._local = local
        self._under_way: dict[str, trio.Event] = {}
        self._opening: dict[str, trio.Event] = {}
        self.nursery: trio.Nursery | None = None

    def begin(self, paths: Sequence[str], name: str) -> None:
        """Start hashing the folders in `paths` that have not been hashed yet."""
        hashed = {row["path"] for row in self._local.rows}
        for path in paths:
            if path not in hashed and path not in self._under_way and self.nursery is not None:
                self._under_way[path] = trio.Event()
                self.nursery.start_soon(self._hash, path, name)

    async def find(self, root: bytes, name: str, timeout_s: float) -> None:
        """Hash the shared folders that have a requested model's name, to find out whether one has this `root`.

        Waits at most `timeout_s`. Hashing continues afterwards, so that a later request finds the result.
        """
        # A part of the model in the cache, such as the tokenizer of a successor, must not hide the whole file.
        whole = (row for row in self._local.rows if row["bytes"] == row["total_bytes"])
        whole = (row for row in whole if row["cached"] or self._local.is_shared_row(row))  # nor must a private twin
        if any(row["root"] == root for row in whole) or self.nursery is None:
            return
        if name in self._local.found and name not in self._opening:
            self._opening[name] = trio.Event()
            self.nursery.start_soon(self._open, name, self._opening[name])
        paths = [path for path, known in self._local.opened.items() if known == name and self._local.is_shared(path)]
        self.begin(paths, name)
        with trio.move_on_after(timeout_s):
            if name in self._opening:
                await self._opening[name].wait()
            await self._wait(paths)

    def forget(self, name: str) -> None:
        """Let the next request inspect the site's file of this name again."""
        self._opening.pop(name, None)

    async def _wait(self, paths: Sequence[str]) -> None:
        for path in paths:
            if path in self._under_way:
                await self._under_way[path].wait()

    async def _open(self, name: str, opened: trio.Event) -> None:
        self.begin(paths := await self._open_found(name), name)
        await self._wait(paths)
        opened.set()
        await trio.sleep(AGAIN_S)
        self.forget(name)

    async def _hash(self, path: str, name: str) -> None:
        try:
            await self._store.call(ScanFolder(path, name), SCAN_S)
        except MeshError as error:
            logger.warning("%s is not offered to other sites: %s", path, error)
        finally:
            self._under_way.pop(path).set()
