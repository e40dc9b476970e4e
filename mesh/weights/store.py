"""A site's weight store: hashes local models, caches other sites' models, and sends and fetches blocks.

It runs in its own process: see `mesh.weights.process`.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

import trio

from mesh.errors import NO_SOURCE, ModelError, ModelMissing
from mesh.models.blocks.manifest import BLOCK_BYTES, Manifest
from mesh.models.remote.listing import Listing
from mesh.protocol.assignment import Assignment
from mesh.weights.cache import ORIGIN_FILE, CachedModel, WeightsCache
from mesh.weights.calls import (
    Admission,
    BlockSource,
    BytesDone,
    Emit,
    FetchedModel,
    FetchModel,
    FetchReady,
    ScannedFolder,
    SourceLost,
    StoreContents,
    StoredModel,
)
from mesh.weights.eviction import announced, plain_limit
from mesh.weights.hub.files import HubFiles
from mesh.weights.hub.hashing import HashBook
from mesh.weights.hub.listings import listing_of
from mesh.weights.hub.origin import describes
from mesh.weights.lone_files import LoneFiles
from mesh.weights.own import OwnModels, copy_shared, suiting
from mesh.weights.pieces import mask_of, runs_of
from mesh.weights.priority import FetchPriority
from mesh.weights.ranges import layers_present, wanted
from mesh.weights.scan import Progress
from mesh.weights.transfer.channels import Channels
from mesh.weights.transfer.fetching import Fetch
from mesh.weights.transfer.serving import BlockHolder, LocalModel
from transport import Acceptor
from transport.channels.trio_shell import Driver
from transport.place import LOOPBACK, BindAddress
from transport.token_bucket import TokenBucket

logger = logging.getLogger("mesh.weights")

#: How often a fetch reports its progress.
PROGRESS_S = 0.2
#: How long packets may accumulate so that they are read in one batch: a quarter of a megabyte at 1 Gbit/s. Disabled
#: while the site serves tokens, because the sender takes late acknowledgements for queueing and slows down.
REST_S = 2e-3
#: How many cached blocks are hashed between two reports of progress.
VERIFIED_AT_ONCE = 64
#: How often the store looks whether its models' files still exist, and reports new layers and changes of its room.
SWEEP_S = 5.0
#: Spare copies are hashed after each start and then once a week, so many blocks at each sweep: 100 GB take four hours.
SCRUB_S, SCRUBBED_AT_ONCE = 7 * 86400.0, 32


class Store:
    """Implements the operations of the store process, and holds their state."""

    def __init__(
        self,
        path: Path,
        driver: Driver,
        acceptor: Acceptor,
        nursery: trio.Nursery,
        emit: Emit,
        *,
        limit_bytes: int = 0,
        keeps_spares: bool = True,
        bucket: TokenBucket | None = None,
        online: bool = False,
        place: BindAddress = LOOPBACK,
    ) -> None:
        """`limit_bytes` is `weights_cache`, or 0. `online` allows hub access. UCX listens at `place`."""
        self._place = place
        self._driver = driver
        self._emit = emit
        self._cache = WeightsCache(path / "models", limit_bytes, keeps_spares=keeps_spares)
        self._own = OwnModels(path / "scanned")
        self._fetches: dict[int, Fetch] = {}
        self._priority = FetchPriority()
        self._adopting: WeakValueDictionary[bytes, trio.Lock] = WeakValueDictionary()
        self._published: object = None
        self._serving_jobs = False
        self.channels = Channels(driver, acceptor, nursery, emit, busy=self.busy, bucket=bucket, place=place)
        self.files = LoneFiles(self.channels.admit, self.run_fetch, emit)
        self.hub = HubFiles(self._cache, HashBook(path / "hashes"), emit, self.publish, self._priority, online=online)

    # -- what is here

    async def begin(self) -> None:
        """At start-up, load the saved hashes of local models, and report them and the cache to the daemon."""
        await self._own.look()
        self.publish()

    async def watch(self) -> None:
        """Report arriving layers, deleted or damaged files and changes of the free space, until cancelled.

        Spare copies leave when the disk has no room for them or the site keeps none, and are verified meanwhile.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._scrub)
            await self._sweep()

    async def _scrub(self) -> None:
        """Hash all blocks of a model that somebody has changed at once, and spare copies slowly."""
        doubted_at = trio.current_time()
        while True:
            await trio.sleep(SWEEP_S)
            models = [model for model in self._cache.models.values() if not model.is_staged]
            if trio.current_time() > doubted_at + SCRUB_S:
                doubted_at = trio.current_time()
                for model in (each for each in models if each.spare):
                    model.doubt()
            for model in models:
                with suppress(OSError):
                    await self._scrub_model(model)

    async def _scrub_model(self, model: CachedModel) -> None:
        if self._cache.is_filling(model.manifest):
            return
        is_suspect, model.is_suspect = model.is_suspect, False
        mask = model.have.mask & (model.layout.all if is_suspect else model.spare)
        doubtful = model.unverified(block for run in runs_of(mask) for block in run) if mask else []
        for start in range(0, len(doubtful) if is_suspect else min(len(doubtful), 1), SCRUBBED_AT_ONCE):
            if self._cache.models.get(model.manifest.root) is not model:
                return
            await trio.to_thread.run_sync(model.damaged, doubtful[start : start + SCRUBBED_AT_ONCE])

    async def _sweep(self) -> None:
        while True:
            await trio.sleep(SWEEP_S)
            with suppress(OSError):  # a disk that does not answer now has lost nothing yet
                for root, model in list(self._cache.models.items()):
                    if not (model.is_staged or self._cache.is_filling(model.manifest)):
                        model.notice_changes()
                    _discard(model, list(model.spoilt))
                    if not self._cache.is_claimed(root, spare=True):
                        self._cache.find(root)  # closing the files frees their space
                if self._cache.surplus():
                    async with self._priority.needed():
                        self._cache.evict_surplus()
                for root, local in list(self._own.models.items()):
                    if not await trio.Path(local.folder).exists():
                        await self._own.with_root(root)
                self._publish_changes()

    def _summary(self) -> tuple[dict[str, int], object]:
        """The disk's figures for gossip, and a value that changes with the stored blocks."""
        figures = announced(self._cache.disk(), self._cache.pieces(), self.hub.rate if self.hub.online else None)
        return figures, (set(self._own.models), {root: len(each.have) for root, each in self._cache.present().items()})

    def _publish_changes(self) -> None:
        if self._summary() != self._published:
            self.publish()

    def publish(self) -> None:
        """Send the daemon the list of stored models and the cache's usage."""
        rows = [self._row(root, local.manifest, None) for root, local in self._own.models.items()]
        rows += [
            self._row(root, model.manifest, model)
            for root, model in self._cache.present().items()
            if root not in self._own.models
        ]
        figures, _ = self._published = self._summary()
        usage = {"used": self._cache.used_bytes, "limit": plain_limit(self._cache.disk())}
        self._emit(StoreContents(rows, usage | figures))

    def _row(self, root: bytes, manifest: Manifest, cached: CachedModel | None) -> StoredModel:
        folder = self._own.models[root].folder if cached is None else cached.folder
        former = self._own.models[root].former if cached is None else None
        layers = layers_present(manifest, lambda block: cached is None or block in cached.have)
        row: StoredModel = {
            "root": root,
            "name": manifest.name,
            "path": str(folder),
            "cached": cached is not None,
            "bytes": manifest.total_bytes if cached is None else cached.bytes,
            "total_bytes": manifest.total_bytes,
            "layers": [list(run) for run in layers],
            "in_use": cached is not None and self._cache.in_use(root),
        }
        if former:
            row["former_root"] = former.manifest.root.hex()
        if cached is not None and cached.is_staged:
            row["staged"] = True
        if cached is not None and cached.spare & cached.have.mask:
            row["spare"] = True
        if listing_of(folder) if cached is None else (cached.home / ORIGIN_FILE).exists():
            row["hub"] = True
        return row

    def _holding(self, root: bytes, relay: bool, with_token: bool) -> BlockHolder:
        if (local := self._own.find(root)) is not None:
            return local
        cached = self._cache.models.get(root)
        if cached is None or cached.is_staged:
            raise ModelMissing(f"nothing of the model {root.hex()[:12]} is here")
        return self.hub.relayed(cached, with_token=with_token) if relay else cached

    # -- requests

    async def scan(self, number: int, path: str, name: str) -> ScannedFolder:
        """Hash the model in a folder. Returns its root hash and the `content_id` of its files."""
        folder = Path(path)
        home = folder.parent
        if home.parent == self._cache.path:
            return ScannedFolder(bytes.fromhex(home.name), "")
        try:
            local = await self._own.hashed(folder, name, self._verifying(number))
        finally:
            self.publish()
        return ScannedFolder(local.manifest.root, local.content)

    def _verifying(self, number: int) -> Progress:
        return lambda done, total: self._emit(BytesDone(number, done, total, verifying=True))

    def admit(self, ticket: Admission, root: bytes, *, relay: bool = False, with_token: bool = False) -> bytes:
        """Register a ticket for a model's blocks. See `Channels.admit`."""
        return self.channels.admit(partial(self._holding, root, relay, with_token), ticket)

    async def fetch(self, number: int, request: FetchModel) -> FetchedModel:
        """Find or fetch a model. Unless they are spare, its blocks stay until `release(number)`. Raises ModelError."""
        self._cache.elsewhere = dict(request.elsewhere)
        try:
            return await self._provide(number, request)
        except BaseException:
            self.release(number)
            raise

    async def _provide(self, number: int, request: FetchModel) -> FetchedModel:
        if (cached := self._cache.find(request.root)) is not None:
            needed = _needs(request, cached.manifest)
            if not request.spare:
                self._cache.keep(cached, needed, number)
                await self._verify(number, cached, needed)
                self._cache.keep(cached, needed, number)  # another fetch may have brought more meanwhile
                cached.touch()
            if all(block in cached.have for block in needed):
                return FetchedModel(number, str(cached.folder), "", {})
        mine = await self._mine(number, request.root, request.own, request.name)
        chosen = suiting(mine, request.root, _part(request), None if cached is None else cached.manifest)
        if chosen is not None:
            return FetchedModel(number, str(chosen.folder), chosen.content, {})
        if request.spare:
            return await self._priority.spare(request.root, partial(self._download, number, request, mine))
        async with self._priority.needed():
            return await self._download(number, request, mine)

    async def _download(self, number: int, request: FetchModel, mine: Sequence[LocalModel]) -> FetchedModel:
        root, cached = request.root, self._cache.find(request.root)
        listing = _listing(request.origin) or (None if cached is None else cached.origin)
        has_hub = self.hub.reaches(listing, with_token=request.with_token)
        if request.alone and not (has_hub and cached is not None):
            raise ModelError(f"no site sends the weights of {request.name}", reason=NO_SOURCE)
        folder, content = Path(), ""

        async def body(fetch: Fetch) -> None:
            nonlocal folder, content
            self._emit(FetchReady(number, has_hub))
            manifest = cached.manifest if cached is not None else await fetch.manifest(root, request.name)
            if (chosen := suiting(mine, root, _part(request), manifest)) is not None:
                folder, content = chosen.folder, chosen.content
                return
            needed = _needs(request, manifest)
            async with self._adopting.setdefault(root, trio.Lock()):
                if listing is not None:
                    await self.hub.adopt(manifest, listing, self._verifying(number))
                if self._cache.reserve(manifest, needed, number, spare=request.spare):
                    self.publish()
            model = self._cache.open(manifest)
            if listing is not None and model.origin is None and describes(listing, manifest):
                model.set_origin(listing)
            await copy_shared(model, needed, mine, self._verifying(number))
            hub = self.hub.origin(number, manifest, listing, with_token=request.with_token)
            if has_hub and hub is None:
                fetch.lose_origin("its files at the hub are others")
            with self.hub.measuring(None if request.spare else hub):
                await fetch.blocks(model, needed, hub)
            await trio.to_thread.run_sync(model.notice_changes)  # any later change is another program's
            folder = model.folder

        try:
            fetched = await self.run_fetch(number, body, spare=request.spare)
        finally:
            if request.spare:
                self._cache.settle(number)
            self.publish()
        return FetchedModel(number, str(folder), content, fetched)

    async def _verify(self, number: int, model: CachedModel, blocks: Sequence[int]) -> None:
        """Hash the cached blocks that a worker is about to load, and drop the damaged ones, to be fetched again."""
        doubtful = await trio.to_thread.run_sync(model.unverified, blocks)
        for start in range(0, len(doubtful), VERIFIED_AT_ONCE):
            if start:
                self._verifying(number)(start * BLOCK_BYTES, len(doubtful) * BLOCK_BYTES)
            _discard(model, await trio.to_thread.run_sync(model.damaged, doubtful[start : start + VERIFIED_AT_ONCE]))

    async def _mine(self, number: int, root: bytes, own: Sequence[str], name: str) -> list[LocalModel]:
        """Hash the candidate folders `own` and return their models. If one has the hash `root`, return only
        that one.
        """
        known = await self._own.with_root(root)
        if known is not None:
            return [known]
        found = []
        for path in own:
            try:
                local = await self._own.hashed(Path(path), name, self._verifying(number))
            except ModelError as error:
                logger.info("%s is not used: %s", path, error)
                continue
            if (known := self._own.find(root)) is not None:
                found = [known]
                break
            found.append(local)
        self.publish()
        return found

    async def run_fetch(
        self,
        number: int,
        body: Callable[[Fetch], Awaitable[None]],
        lost: Callable[[str, str], None] | None = None,
        *,
        spare: bool = False,
    ) -> dict[str, int]:
        """Run a block download: call `body` with a new `Fetch`, to which the daemon adds source sites (see `source`).

        Dropped sources are reported to `lost` if given, else to the daemon. Returns the bytes received from each site.
        Raises what `body` raises.
        """
        reported_at = 0.0

        def progress(have: int, total: int) -> None:
            nonlocal reported_at
            now = trio.current_time()
            if have >= total or now - reported_at > PROGRESS_S:
                reported_at = now
                self._emit(BytesDone(number, have, total))

        def tell_lost(site: str, why: str) -> None:
            self._emit(SourceLost(number, site, why, site in fetch.liars))

        fetch = Fetch(
            self._driver,
            self.channels.meet,
            lost=lost or tell_lost,
            progress=progress,
            busy=self.busy,
            spare=spare,
            others=self._fetches.values(),
            place=self._place,
        )
        self._fetches[number] = fetch
        self._rest()
        try:
            await fetch.run(body)
        finally:
            del self._fetches[number]
            self._rest()
        return fetch.fetched

    def source(self, fetch: int, ticket: BlockSource) -> None:
        """Add a site, given by its ticket, as a source of blocks for a running fetch. No effect if the fetch
        has ended.
        """
        if fetch in self._fetches:
            self._fetches[fetch].add(ticket)

    def busy(self) -> bool:
        """Whether this site is running inference, as last reported by the daemon."""
        return self._serving_jobs

    def tokens(self, travel: bool) -> None:
        """Record whether this site is running inference. Weight transfers are throttled while it is."""
        self._serving_jobs = travel
        self._rest()

    def _rest(self) -> None:
        self._driver.rest_s = REST_S if self._fetches and not self._serving_jobs else 0.0

    def release(self, fetch: int) -> None:
        """Unpin the model of a completed fetch, so that it can be evicted."""
        if self._cache.settle(fetch):
            with suppress(OSError):
                self._publish_changes()

    def note_loaded(self, shards: Sequence[tuple[bytes, dict[str, Any]]]) -> None:
        """Record which layers workers have loaded, so that they are not evicted."""
        loaded: dict[bytes, int] = {}
        for root, part in shards:
            if (model := self._cache.models.get(root)) is not None:
                blocks = wanted(model.manifest, Assignment.from_dict(part), cut=False)
                loaded[root] = loaded.get(root, 0) | mask_of(model.manifest, blocks)
        self._cache.note_loaded(loaded)
        self._publish_changes()

    async def remove(self, roots: Sequence[bytes]) -> int:
        """Evict these models from the cache, and forget their hashes. Raises ModelError if one is in use."""
        for root in roots:  # first, so that a copy in use does not keep a replaced file listed under its former root
            self._own.models.pop(root, None)
        self._publish_changes()
        async with self._priority.needed():
            cached = [self._cache.models[root] for root in roots if root in self._cache.models]
            for model in cached:
                if self._cache.in_use(model.manifest.root):
                    raise ModelError(f"{model.manifest.name} is in use: end its job first, with `mesh stop`")
            self._priority.remove(roots)
            freed = sum(map(self._cache.taken_bytes, cached))
            for model in cached:
                self._cache.evict(model.manifest.root)
        self.publish()
        return freed

    def end_spares(self, site: str) -> None:
        """End the transfers of spare copies to and from a site."""
        self.channels.drop(site, only_spares=True)
        for fetch in self._fetches.values():
            if fetch.is_spare:
                fetch.disconnect(site, "spare copies may not travel there now")

    def drop_revoked(self, site: str) -> None:
        """A site's key was revoked: end all transfers to and from it."""
        self.channels.drop(site)
        for fetch in self._fetches.values():
            fetch.drop(site, "its key was revoked")

    def close(self) -> None:
        """Close the files of all cached models."""
        self._cache.close()


def _part(request: FetchModel) -> Assignment | None:
    return None if request.assignment is None else Assignment.from_dict(request.assignment)


def _needs(request: FetchModel, manifest: Manifest) -> list[int]:
    """The blocks of a request. Headers and small files come first: with them alone a site can take a job over."""
    blocks = range(manifest.blocks) if request.whole else wanted(manifest, _part(request), cut=request.cut)
    return list(dict.fromkeys([*manifest.headers(), *blocks]))


def _discard(model: CachedModel, damaged: Sequence[int]) -> None:
    if damaged:
        logger.warning("%s: %d blocks are damaged, and are fetched again", model.folder, len(damaged))
        model.discard(damaged)


def _listing(origin: bytes) -> Listing | None:
    """Parse a model's serialised list of files at the hub.

    Returns None if the list is absent or unreadable; blocks then come only from peers.
    """
    try:
        return Listing.unpacked(origin) if origin else None
    except ModelError as error:
        logger.warning("the hub is not used: %s", error)
        return None
