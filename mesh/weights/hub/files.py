"""The store's operations on models at the hub, called by `mesh.daemon.host.weights.hub_models`."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

import trio

from mesh.errors import ModelError
from mesh.models.blocks.have import BlockMap
from mesh.models.blocks.manifest import Manifest
from mesh.models.files import file_in
from mesh.models.remote.client import HubClient
from mesh.models.remote.listing import PARALLEL, Listing, cached_file
from mesh.models.remote.outline import Outline
from mesh.protocol.assignment import Assignment
from mesh.weights.cache import CachedModel, WeightsCache
from mesh.weights.calls import BytesDone, Emit, HubSurvey, HubWait, ReadHubFiles
from mesh.weights.disk import disk_full
from mesh.weights.hub.hashing import FileHasher, HashBook
from mesh.weights.hub.origin import HubBlocks, RelayedModel, describes
from mesh.weights.hub.staging import adopt, no_hashes, provisional_manifest
from mesh.weights.priority import FetchPriority
from mesh.weights.ranges import wanted
from mesh.weights.scan import scan

#: How often progress is reported.
PROGRESS_S: Final = 0.2
#: How many interrupted hashing passes are kept so that they can resume.
MAX_PASSES: Final = 64
#: A download of fewer bytes says little about the hub's rate.
MEASURED_BYTES: Final = 4 << 20
#: How often progress is reported while a single block is arriving.
TRICKLE_S: Final = 5.0


class HubFiles:
    """Downloads and hashes files of the hub, and builds manifests from the hashes.

    `online`: this site may contact the hub. `book` stores the hashes that this site has computed.
    """

    def __init__(
        self,
        cache: WeightsCache,
        book: HashBook,
        emit: Emit,
        publish: Callable[[], None],
        priority: FetchPriority,
        *,
        online: bool,
    ) -> None:
        self.online = online
        self._cache = cache
        self._book = book
        self._emit = emit
        self._publish = publish
        self._locks: dict[bytes, trio.Lock] = {}
        self._passes: dict[tuple[bytes, int], FileHasher] = {}
        self._priority = priority
        self._rate = 0.0
        #: The downloads under way, and when each began.
        self._measured: dict[HubClient | HubBlocks, float] = {}

    @property
    def rate(self) -> float:
        """The bytes/s of the downloads under way, or else of the last ones; 0 if there was none."""
        began = [(each.received_bytes, at) for each, at in self._measured.items()]
        rates = (count / max(trio.current_time() - at, 1e-3) for count, at in began if count >= MEASURED_BYTES)
        return sum(rates) or self._rate

    @contextmanager
    def measuring(self, download: HubClient | HubBlocks | None) -> Iterator[None]:
        """Let a download count for `rate` during the block."""
        if download is not None:
            self._measured[download] = trio.current_time()
        try:
            yield
        finally:
            if download is not None:
                self._rate = self.rate
                del self._measured[download]

    # -- at the job's owner

    async def needs(self, outline: str, folder: str, parts: list[Any] | None) -> tuple[bytes, list[int]]:
        """Compute which weight blocks of a hub model the shard assignments `parts` need (None: all blocks).

        Returns a bitmap and a count per file. `folder` is the inspector's folder for the model's outline.
        """

        def compute() -> tuple[bytes, list[int]]:
            found = _load(outline)
            manifest = scan(Path(folder), found.name, hashes=[no_hashes(file) for file in found.listing.weights])
            needed = [0] * len(found.listing.weights)
            keep = BlockMap(manifest.firsts[len(needed)])
            blocks = {block for each in parts or () for block in wanted(manifest, Assignment.from_dict(each))}
            for block in range(keep.blocks):
                if parts is None or block in blocks:
                    keep.add(block)
                    needed[manifest.place(block)[0]] += 1
            return keep.bits, needed

        return await trio.to_thread.run_sync(compute)

    async def manifest(self, outline: str, folder: str) -> bytes:
        """Build a fully hashed model's manifest, and cache it with the small files. Returns the root hash."""

        def make() -> tuple[Listing, Manifest]:
            found = _load(outline)
            hashes = [HashBook(found.hashes).get(file) for file in found.listing.weights]
            known = [each for each in hashes if each is not None]
            if len(known) != len(hashes):
                raise ModelError(f"the hashes of {found.name} were removed: submit it again")
            return found.listing, scan(Path(folder), found.name, hashes=known)

        def copy(model: CachedModel, block: int) -> bool:
            file, offset, length = manifest.place(block)
            with file_in(Path(folder), manifest.files[file].name).open("rb", buffering=0) as source:
                return model.put(block, os.pread(source.fileno(), length, offset))

        listing, manifest = await trio.to_thread.run_sync(make)
        small = range(manifest.firsts[len(listing.weights)], manifest.blocks)
        try:
            with self._cache.pinned(manifest.root):
                async with self._priority.needed():
                    self._cache.make_space(manifest, small)
                model = self._cache.open(manifest)
                model.set_origin(listing)
                model.discard(await trio.to_thread.run_sync(model.damaged, small))
                for block in small:
                    if block not in model.have and await trio.to_thread.run_sync(copy, model, block):
                        model.mark(block)
        except OSError as error:
            raise _unwritable(error) from error
        finally:
            self._publish()
        return manifest.root

    async def compare(self, outline: str, root: bytes) -> bool:
        """Check whether the unverified tensor headers in a model's outline equal the hash-verified ones in the weight
        cache.
        """

        def same() -> bool:
            found = _load(outline)
            for file, entry in zip(found.listing.weights, model.manifest.files, strict=False):
                with found.place(file).open("rb") as one, (model.folder / entry.name).open("rb") as other:
                    if one.read(entry.head) != other.read(entry.head):
                        return False
            return True

        model = self._cache.models[root]
        return await trio.to_thread.run_sync(same)

    # -- at every site

    async def survey(self, request: ReadHubFiles) -> HubSurvey:
        """Report, without downloading, which files are already hashed and which are in the Hugging Face cache."""
        listed, files = request.listing, request.files
        manifest = await trio.to_thread.run_sync(provisional_manifest, listed, request.name)

        def look() -> HubSurvey:
            hashes = [(file, known) for file in files if (known := self._book.get(listed.weights[file])) is not None]
            cached = [file for file in files if request.reads_cache and cached_file(listed, listed.weights[file])]
            return HubSurvey(hashes, cached, "")

        answer = await trio.to_thread.run_sync(look)
        try:
            self._cache.check_capacity(manifest, BlockMap(manifest.blocks, request.keep))
        except ModelError as error:
            return answer._replace(no_room=str(error))
        return answer

    async def hash(self, number: int, request: ReadHubFiles) -> HubSurvey:
        """Download and verify the hub's `files`, and return their block hashes. Raises ModelError.

        The blocks in `keep` are saved in the weight cache, in a provisional entry.
        """
        listed, files = request.listing, request.files
        manifest = await trio.to_thread.run_sync(provisional_manifest, listed, request.name)
        kept, root = BlockMap(manifest.blocks, request.keep), manifest.root
        blocks = (block for file in files for block in manifest.covering(file, 0, manifest.files[file].size))
        self._cache.elsewhere = dict(request.elsewhere)
        async with self._priority.needed(), self._locks.setdefault(root, trio.Lock()):
            try:
                self._cache.reserve(manifest, [block for block in blocks if block in kept])
                with self._cache.pinned(root):
                    hashes = await self._hash_all(number, request, self._cache.open(manifest), kept)
            except OSError as error:
                raise _unwritable(error) from error
            finally:
                self._cache.settle(root)
                if root in self._cache.models and not len(self._cache.models[root].have):
                    self._cache.evict(root)
                self._publish()
        return HubSurvey(hashes, [], "")

    async def _hash_all(
        self, number: int, request: ReadHubFiles, staged: CachedModel, keep: BlockMap
    ) -> list[tuple[int, bytes]]:
        listing, files = request.listing, request.files
        root, total = staged.manifest.root, sum(listing.weights[file].size for file in files)
        hashes = {file: await trio.to_thread.run_sync(self._book.get, listing.weights[file]) for file in files}
        passes = {
            file: self._passes.setdefault((root, file), FileHasher(listing, file))
            for file in files
            if hashes[file] is None
        }
        for key in list(self._passes)[: -MAX_PASSES - len(passes)]:
            del self._passes[key]
        connect = partial(HubClient, listing.repository, self._on_wait(number), with_token=request.with_token)
        client = await trio.to_thread.run_sync(connect) if self.online else None
        limiter, failures, reported_at = trio.Semaphore(PARALLEL), [], -math.inf

        def progress() -> None:
            nonlocal reported_at
            if trio.current_time() - reported_at > PROGRESS_S:
                reported_at = trio.current_time()
                left = sum(listing.weights[file].size - each.done_bytes for file, each in passes.items())
                self._emit(BytesDone(number, total - left, total))

        async def one(file: int) -> None:
            try:
                async with limiter:
                    hashes[file] = found = await passes[file].run(
                        client, staged, keep, progress, reads_cache=request.reads_cache
                    )
                await trio.to_thread.run_sync(self._book.put, listing.weights[file], found)
                self._passes.pop((root, file), None)
            except (ModelError, OSError) as error:
                failures.append(error)  # raising through the nursery would wrap it in an ExceptionGroup
                nursery.cancel_scope.cancel()

        async def report_trickle(client: HubClient) -> None:
            while True:
                before = client.received_bytes
                await trio.sleep(TRICKLE_S)
                if client.received_bytes != before:
                    progress()

        try:
            progress()
            with self.measuring(client):
                async with trio.open_nursery() as reporting:
                    if client is not None:
                        reporting.start_soon(report_trickle, client)
                    async with trio.open_nursery() as nursery:
                        for file in passes:
                            nursery.start_soon(one, file)
                    reporting.cancel_scope.cancel()
        finally:
            if client is not None:
                client.stop()
        if failures:
            raise failures[0]
        self._emit(BytesDone(number, total, total))
        return [(file, found) for file, found in hashes.items() if found is not None]

    def _on_wait(self, number: int) -> Callable[[str], None]:
        """Build a thread-safe callback that reports to the daemon what request `number` is waiting for."""
        token = trio.lowlevel.current_trio_token()
        return lambda what: token.run_sync_soon(self._emit, HubWait(number, what))

    async def adopt(self, manifest: Manifest, listing: Listing, progress: Callable[[int, int], None]) -> None:
        """Move the blocks that were downloaded before a model had a manifest into its final cache entry. Raises
        OSError.
        """
        if not any(model.is_staged for model in self._cache.models.values()):
            return
        root = await trio.to_thread.run_sync(lambda: provisional_manifest(listing, manifest.name).root)
        lock = self._locks.setdefault(root, trio.Lock())
        if root not in self._cache.models or lock.locked():  # another job is filling it, and adopts it later
            return
        async with lock:
            with self._cache.pinned(root), self._cache.pinned(manifest.root):
                staged, model = self._cache.models[root], self._cache.open(manifest)
                await adopt(staged, model, progress, may_rename=not self._cache.is_filling(manifest))
            self._cache.evict(root)

    def reaches(self, listing: Listing | None, *, with_token: bool) -> bool:
        """Whether this site can read a model's blocks from the hub."""
        return self.online and listing is not None and (with_token or not listing.is_gated)

    def origin(self, number: int, manifest: Manifest, listing: Listing | None, *, with_token: bool) -> HubBlocks | None:
        """Create a block source that reads from the Hugging Face hub, for the fetch with id `number`.

        Returns None if this site cannot use the hub.
        """
        if listing is None or not (self.reaches(listing, with_token=with_token) and describes(listing, manifest)):
            return None
        return HubBlocks(listing, manifest, self._on_wait(number), with_token=with_token)

    def relayed(self, model: CachedModel, *, with_token: bool) -> CachedModel | RelayedModel:
        """Wrap a partly cached model so that it serves its missing blocks from the hub, if this site is online.

        This serves sites that cannot reach the hub themselves.
        """
        listing = model.origin
        whole = len(model.have) == model.manifest.blocks
        if listing is None or whole or not self.reaches(listing, with_token=with_token):
            return model
        return RelayedModel(model, listing, with_token=with_token)


def _load(home: str) -> Outline:
    found = Outline.load(Path(home))
    if found is None:
        raise ModelError("the model's settings were removed: submit it again")
    return found


def _unwritable(error: OSError) -> ModelError:
    reason = "the disk is full" if disk_full(error) else error.strerror
    return ModelError(f"the cache of weights cannot be written: {reason}")
