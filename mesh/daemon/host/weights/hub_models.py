"""Coordinates downloads from the Hugging Face hub across sites. The store's side is in `mesh.weights.hub`."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Protocol

import trio

from mesh.daemon.host.weights.store_process import StoreProcess
from mesh.daemon.jobs.deadlines import DOWNLOAD_DEADLINE_S
from mesh.daemon.jobs.fetch import FetchListener, ignore_progress
from mesh.errors import NO_SOURCE, MeshError, ModelError, RequestError, is_without_source
from mesh.models.blocks.manifest import MAX_NAME_CHARACTERS
from mesh.models.remote.listing import Checksum, Listing
from mesh.models.remote.outline import Outline
from mesh.protocol.assignment import Assignment
from mesh.weights.calls import (
    BuildManifest,
    BytesDone,
    CompareHeaders,
    Elsewhere,
    FindNeededBlocks,
    HubWait,
    ReadHubFiles,
    StoreEvent,
)
from mesh.weights.hub.hashing import HashBook
from mesh.wire.v1 import peer_pb2

logger = logging.getLogger(__name__)

#: The timeout for store calls that read headers and hashes from disk, but no weights.
LOOK_S: Final = 300.0

Events = list[peer_pb2.HubFilesEvent]


class HubPeer(Protocol):
    """The RPC that asks another peer to check for, or download and hash, files of a Hugging Face model.

    A subset of `mesh.daemon.network.calls.RemotePeer`.
    """

    async def hub_files(self, request: peer_pb2.HubFilesRequest, listener: FetchListener) -> Events: ...


@dataclass
class Downloader:
    """A site that is a candidate for downloading and hashing a model's files."""

    site: str
    keep: bytes
    #: How many blocks of each file the site needs.
    needed: Sequence[int]
    #: The indices of the files that the site can read.
    readable: set[int] = field(default_factory=set)
    cached: set[int] = field(default_factory=set)
    no_room: str = ""


def share_out(files: Collection[int], sizes: Sequence[int], sites: Sequence[Downloader]) -> dict[str, list[int]]:
    """Assign each file to a site for hashing: a site that has the file, else the site that needs most of it. Pure.

    Ties go to the site with the fewest bytes so far, then to the first. Files that no site can read are left out.
    """
    shares: dict[str, list[int]] = {}
    load = {each.site: 0 for each in sites}
    for file in sorted(files):
        able = [each for each in sites if file in each.readable]
        if able:
            site = max(able, key=lambda each: (file in each.cached, each.needed[file], -load[each.site])).site
            shares.setdefault(site, []).append(file)
            load[site] += sizes[file]
    return shares


class HubModels:
    """Collects the block hashes of hub models for this site's jobs, and computes hashes for other sites' jobs.

    `online`: this site may contact the hub. `uses_cache`: it may read the Hugging Face cache. `trusted(site)`: whether
    weights, and so their hashes, are accepted from a site. `has_copy(name)`: whether a local folder may hold that
    model. `elsewhere()`: what other sites hold of the cached models. `is_private(name)`: whether that model is private
    if it is in the Hugging Face cache.
    """

    def __init__(
        self,
        site: str,
        store: StoreProcess,
        *,
        online: bool,
        uses_cache: bool,
        trusted: Callable[[str], bool],
        has_copy: Callable[[str], Awaitable[bool]],
        elsewhere: Callable[[], Elsewhere] = tuple,
        is_private: Callable[[str], bool] = lambda name: False,
    ) -> None:
        self._is_private = is_private
        self._elsewhere = elsewhere
        self._site = site
        self._store = store
        self.online = online
        self._uses_cache = uses_cache
        self._trusted = trusted
        self._has_copy = has_copy
        #: Returns the RPC client for another site. Set once the network is up.
        self.peer: Callable[[str], HubPeer] | None = None

    # -- at the job's owner

    async def download(
        self,
        outline: Outline,
        folder: str,
        parts: Mapping[str, Sequence[Assignment] | None],
        listener_of: Callable[[str], FetchListener] = lambda site: ignore_progress,
    ) -> None:
        """Have sites download and hash a model's files, until its outline has the hashes of all blocks.

        `folder` is the inspector's folder for the outline. Each site in `parts` downloads the files that its
        assignments need most (None: the whole model, if it fits). This site takes the files that no other can. Raises
        ModelError; lack of disk space is reported before any download.
        """
        book, weights = HashBook(outline.hashes), outline.listing.weights
        missing = await trio.to_thread.run_sync(lambda: {n for n, file in enumerate(weights) if book.get(file) is None})
        if not missing:
            return
        sites = await self._downloaders(outline, folder, parts)
        failures: dict[str, MeshError] = {}

        async def ask(each: Downloader, files: Sequence[int], download: bool) -> None:
            request = peer_pb2.HubFilesRequest(
                name=outline.name, listing=listing, blocks=each.keep, files=files, download=download
            )
            try:
                events = await self._ask(each.site, request, listener_of(each.site))
                for event in events:
                    if event.HasField("file") and event.file in files and self._accepts(each.site):
                        await trio.to_thread.run_sync(book.put, weights[event.file], event.hashes)
                        missing.discard(event.file)
                    each.readable.update(event.readable if self._accepts(each.site) else ())
                    each.cached.update(event.cached)
                    each.no_room = each.no_room or event.no_room
                if download and missing.intersection(files):
                    raise ModelError("it sent no hashes")
            except (MeshError, OSError) as error:
                logger.info("%s does not download %s: %s", each.site, outline.name, error)
                failures[each.site] = error if isinstance(error, MeshError) else ModelError(str(error))
                each.readable.clear()

        listing = outline.listing.packed()
        async with trio.open_nursery() as nursery:
            for each in sites:
                nursery.start_soon(ask, each, sorted(missing), False)
        for each in sites if missing else ():
            if each.no_room and parts.get(each.site) is not None:
                raise ModelError(f"{each.site} has no room for its layers: {each.no_room}")
            if each.no_room:
                each.keep = b""
        try:
            await trio.to_thread.run_sync(lambda: outline.hashes.mkdir(mode=0o700, exist_ok=True))
            while missing:
                shares = share_out(missing, [file.size for file in weights], sites)
                if sum(map(len, shares.values())) < len(missing):
                    raise self._failure(outline, failures)
                async with trio.open_nursery() as nursery:
                    for each in sites:
                        if each.site in shares:
                            nursery.start_soon(ask, each, shares[each.site], True)
        finally:
            with suppress(OSError):
                outline.hashes.rmdir()  # only if empty: without any hash, the name is looked up at the hub again

    def _accepts(self, site: str) -> bool:
        return site == self._site or self._trusted(site)

    def _failure(self, outline: Outline, failures: Mapping[str, MeshError]) -> ModelError:
        if self._site in failures:
            return ModelError(
                str(failures[self._site]), reason=NO_SOURCE if is_without_source(failures[self._site]) else ""
            )
        why = "".join(f"; {site}: {error}" for site, error in failures.items())
        return ModelError(f"HF_HUB_OFFLINE forbids {self._site} to fetch {outline.name}, and no other site can{why}")

    async def _downloaders(
        self, outline: Outline, folder: str, parts: Mapping[str, Sequence[Assignment] | None]
    ) -> list[Downloader]:
        sites = []
        for site, assignments in {self._site: (), **parts}.items():
            packed = None if assignments is None else [each.to_dict() for each in assignments]
            keep, needed = await self._store.call(FindNeededBlocks(str(outline.home), folder, packed), LOOK_S)
            sites.append(Downloader(site, keep, needed))
        return sites

    async def _ask(self, site: str, request: peer_pb2.HubFilesRequest, listener: FetchListener) -> Events:
        if site == self._site:
            return await self.answer(request, listener, own=True)
        assert self.peer is not None, "a job is planned after the network is there"
        return await self.peer(site).hub_files(request, listener)

    async def manifest(self, outline: Outline, folder: str) -> bytes:
        """Put the model's manifest and small files into the cache, and return its root hash. Call `download` first."""
        return await self._store.call(BuildManifest(str(outline.home), folder), LOOK_S)

    async def has_same_headers(self, outline: Outline, root: bytes) -> bool:
        """Whether the unverified tensor headers that a job was planned from match the hash-verified ones.

        The verified headers must already be in the weight cache.
        """
        return await self._store.call(CompareHeaders(str(outline.home), root), LOOK_S)

    # -- at every site

    async def answer(self, request: peer_pb2.HubFilesRequest, listener: FetchListener, *, own: bool = False) -> Events:
        """Handle a request about a Hugging Face model's files: report which are available here, or download and hash
        them.

        `own` means that the request is from this site, so that its token and its private files may be used. Returns the
        reply's events. Raises RequestError and ModelError.
        """
        listing = _listing_of(request)
        # Another site must know a file's hash, since hashes are kept by it.
        allowed = {n for n in request.files if own or Checksum(listing.weights[n]).is_binding}
        has_copy = await self._has_copy(request.name)
        order = ReadHubFiles(
            request.name,
            listing,
            b"" if has_copy else request.blocks,
            sorted(allowed),
            request.download,
            self._elsewhere(),
            with_token=own,
            reads_cache=own or not self._is_private(listing.repository),
        )
        events = []
        if request.download:
            if not self._uses_cache:
                raise ModelError(f"{self._site} has a folder of models, and does not contact the hub")
            answer = await self._store.call(order, DOWNLOAD_DEADLINE_S, _progress(request.name, listener))
        else:
            answer = await self._store.call(order, LOOK_S)
            cached = answer.cached if self._uses_cache else []
            readable = allowed if self.online and (own or not listing.is_gated) else cached
            events.append(peer_pb2.HubFilesEvent(readable=readable, cached=cached, no_room=answer.no_room))
        return events + [peer_pb2.HubFilesEvent(file=file, hashes=hashes) for file, hashes in answer.hashes]


def _listing_of(request: peer_pb2.HubFilesRequest) -> Listing:
    try:
        if not 0 < len(request.name) <= MAX_NAME_CHARACTERS:
            raise ValueError("its name is empty or too long")
        listing = Listing.unpacked(request.listing)
        if len(request.files) > len(listing.weights) or max(request.files, default=0) >= len(listing.weights):
            raise ValueError("it names files that are not listed")
    except (ValueError, ModelError) as error:
        raise RequestError(f"the request for files of the hub is invalid: {error}") from None
    return listing


def _progress(name: str, listener: FetchListener) -> Callable[[StoreEvent], None]:
    """Build a callback that forwards the store's progress events to `listener`.

    A rate-limit wait is reported with the latest byte counts, and stays set until an event clears it.
    """
    done, total, waiting = 0, 0, ""

    def on_event(event: StoreEvent) -> None:
        nonlocal done, total, waiting
        if isinstance(event, BytesDone):
            done, total = event.done, event.total
        elif isinstance(event, HubWait) and (waiting := event.what):
            logger.warning("%s waits for %s", name, waiting)
        listener(done, total, waiting)

    return on_event


def load_outline(home: str, content: str) -> Outline:
    """Load the model outline (config, tokenizer and tensor headers) from which a job was planned.

    Blocks on disk. Raises ModelError if the outline is gone or has changed.
    """
    found = Outline.load(Path(home))
    if found is None or found.content != content:
        raise ModelError("the model was removed, or has changed at the hub, since the job began: submit it again")
    return found
