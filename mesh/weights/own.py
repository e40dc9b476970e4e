"""Tracks the models in this site's own folders, hashing each on demand and again after it changes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

import trio

from mesh.errors import ModelError
from mesh.models.blocks.manifest import BLOCK_BYTES, Manifest
from mesh.protocol.assignment import Assignment
from mesh.weights.cache import CachedModel
from mesh.weights.ranges import suits
from mesh.weights.scan import Progress, content_id, folders, remember, remembered, scan, stats
from mesh.weights.transfer.serving import LocalModel

#: How often hashing progress is reported.
REPORT_INTERVAL_S = 0.2


class OwnModels:
    """The index of hashed local models, by root hash. Hashes are saved between runs in the folder `kept`."""

    def __init__(self, kept: Path) -> None:
        self.models: dict[bytes, LocalModel] = {}
        self._kept = kept
        self._locks: dict[Path, trio.Lock] = {}
        self._hashed: dict[Path, tuple[int, int]] = {}

    async def look(self) -> None:
        """Index the local models whose hashes were saved by an earlier run and whose files have not changed since."""

        def known() -> list[LocalModel]:
            found = []
            for folder in folders(self._kept):
                try:
                    found.append(self._read(folder, lambda: None))
                except ModelError, OSError:
                    continue  # gone or changed: hashed when it is wanted again
            return found

        for local in await trio.to_thread.run_sync(known):
            self.models.setdefault(local.manifest.root, local)

    def find(self, root: bytes) -> LocalModel | None:
        """The indexed model with this root hash, which may be that of its `former_manifest`."""
        former = (each.former for each in self.models.values() if each.former and each.former.manifest.root == root)
        return self.models.get(root) or next(former, None)

    async def with_root(self, root: bytes) -> LocalModel | None:
        """Look up a local model by root hash. None if it is unknown or its files have changed.

        A changed model is dropped from the index, or it would hide a valid copy in the cache from this site and others.
        """
        local = self.find(root)
        if local is None or await trio.to_thread.run_sync(lambda: local.unchanged):
            return local
        for changed in [key for key, each in self.models.items() if local in (each, each.former)]:
            del self.models[changed]
        return None

    async def hashed(self, folder: Path, name: str, on_progress: Progress = lambda done, total: None) -> LocalModel:
        """Hash the model in `folder` unless its hashes are saved, and index it as `name`.

        `on_progress` receives the progress, even if another call started the hashing. Cancellation stops the hashing.
        Raises ModelError.
        """
        failure: ModelError | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._report_progress, folder, on_progress)
            try:
                async with self._locks.setdefault(folder, trio.Lock()):
                    local = await trio.to_thread.run_sync(self._make, folder, name)
            except ModelError as error:
                failure = error  # raising through the nursery would wrap it in an ExceptionGroup
            except OSError as error:
                failure = ModelError(f"{folder} cannot be read: {error.strerror}")
            finally:
                self._hashed.pop(folder, None)
            nursery.cancel_scope.cancel()
        for root in [root for root, other in self.models.items() if other.folder == folder]:
            del self.models[root]  # what was in this folder before
        if failure is not None:
            raise failure
        self.models[local.manifest.root] = local
        return local

    def _make(self, folder: Path, name: str) -> LocalModel:
        def progress(done: int, total: int) -> None:
            trio.from_thread.check_cancelled()
            self._hashed[folder] = (done, total)

        def make() -> Manifest:
            known = stats(folder)
            manifest = scan(folder, name, progress)
            remember(self._kept, folder, manifest, known)
            return manifest

        return self._read(folder, make)

    def _read(self, folder: Path, make: Callable[[], Manifest | None]) -> LocalModel:
        """Load a folder's model from its saved manifest, or else from `make()`. Raises ModelError or OSError."""
        content = content_id(folder)
        manifest = remembered(self._kept, folder) or make()
        if manifest is None or content_id(folder) != content:
            raise ModelError(f"the files of {folder} change: try again when they are complete")
        return LocalModel(folder, manifest, content)

    async def _report_progress(self, folder: Path, on_progress: Progress) -> None:
        while True:
            await trio.sleep(REPORT_INTERVAL_S)
            if folder in self._hashed:
                on_progress(*self._hashed[folder])


def suiting(
    mine: Sequence[LocalModel], root: bytes, part: Assignment | None, manifest: Manifest | None
) -> LocalModel | None:
    """Find a local model that can be used in place of the model with the hash `root`; None if there is none.

    It must have that root hash, or be identical in all the data that the shard `part` reads.
    """
    for local in mine:
        if local.manifest.root == root or (manifest is not None and suits(local.manifest, part, manifest)):
            return local
    return None


async def copy_shared(
    model: CachedModel, needed: Sequence[int], mine: Sequence[LocalModel], progress: Progress
) -> None:
    """Copy the blocks that this site's own files share with the model, so that they need not be fetched."""
    report_at = trio.current_time() + REPORT_INTERVAL_S
    for done, block in enumerate(needed if mine else ()):
        if trio.current_time() > report_at:
            report_at = trio.current_time() + REPORT_INTERVAL_S
            progress(done * BLOCK_BYTES, len(needed) * BLOCK_BYTES)
        for local in mine if block not in model.have else ():
            place = model.manifest.found_in(local.manifest, block)
            data = None if place is None else await trio.to_thread.run_sync(local.read, place)
            if data is not None and await trio.to_thread.run_sync(model.put, block, data):
                model.mark(block)
                break
