"""Fetches a model's blocks from other sites: finds the holders, requests tickets, and passes them to the store
process.
"""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any, Protocol, TypeVar

import trio

from mesh.common.backoff import Backoff
from mesh.daemon.host.weights.holdings import ROOT_BYTES, has_root, read_held
from mesh.daemon.host.weights.store_process import StoreProcess
from mesh.daemon.host.weights.tickets import STORE_S, Tickets, Ways
from mesh.daemon.jobs.deadlines import DOWNLOAD_DEADLINE_S
from mesh.daemon.jobs.fetch import FetchListener
from mesh.daemon.jobs.peers import ProgressListener
from mesh.daemon.jobs.progress import LoadStep
from mesh.errors import MeshError, WorkerError
from mesh.processes.requests import ChildRequest
from mesh.protocol.assignment import Assignment
from mesh.weights.calls import (
    AddSource,
    BlockSource,
    BytesDone,
    FetchedModel,
    FetchModel,
    FetchReady,
    HubWait,
    ReleaseFetch,
    SourceLost,
    StoreEvent,
)
from mesh.weights.transfer.fetching import HUB
from mesh.weights.transfer.near import MAX_SOURCES, nearest
from mesh.wire.v1 import peer_pb2
from topology.snapshot import Snapshot

logger = logging.getLogger(__name__)
_R = TypeVar("_R")

#: The timeout for a ticket request. The holder answers from memory, but may have to start its store first.
TICKET_S = 20.0
#: How long to wait before a failed source is tried again. The wait doubles each time.
RETRY_S, MAX_RETRY_S = 1.0, 15.0
#: The timeout for hashing a whole model: 2 TB at 100 MB/s take 20,000 s.
SCAN_S = 6 * 3600.0


class Remote(Protocol):
    """The RPCs to another peer that fetching weights needs: request a ticket, hub file hashes or a relay.

    A subset of `mesh.daemon.network.calls.RemotePeer`.
    """

    async def weights(self, request: peer_pb2.WeightsRequest, timeout_s: float) -> peer_pb2.WeightsTicket: ...
    async def hub_files(
        self, request: peer_pb2.HubFilesRequest, listener: FetchListener
    ) -> list[peer_pb2.HubFilesEvent]: ...
    async def relay(self, request: peer_pb2.RelayRequest) -> peer_pb2.RelayReply: ...


class HolderView(Ways, Protocol):
    """The network queries needed to choose sites to fetch weights from: liveness, routes and a recent snapshot.

    A subset of `mesh.daemon.network.view.MeshView`.
    """

    def recent(self) -> Snapshot: ...
    def alive(self, site: str) -> bool: ...


class Fetches:
    """Coordinates fetches of weights from other sites. `held` returns each site's gossip entry about its models."""

    def __init__(
        self,
        site: str,
        store: StoreProcess,
        tickets: Tickets,
        *,
        held: Callable[[], Mapping[str, Any]],
        trusted: Callable[[str], bool] = lambda site: True,
    ) -> None:
        """Create the fetch coordinator. The callback `trusted(site)` returns whether weights may be fetched from a
        site.
        """
        self._trusted = trusted
        self.site = site
        self._store = store
        self._tickets = tickets
        self._held = held
        self._view: HolderView | None = None
        self._peer: Callable[[str], Remote] | None = None

    def attach(self, view: HolderView, peer: Callable[[str], Remote]) -> None:
        """Set the network view and the RPC client factory, which are created after this object."""
        self._view, self._peer = view, peer

    def announced(self) -> list[tuple[str, list[dict[str, Any]]]]:
        """The models that each other live site publishes in gossip, without invalid entries."""
        found = []
        for site, entry in self._held().items():
            if site != self.site and self._view is not None and self._view.alive(site):
                good = read_held(entry)
                if good:
                    found.append((site, good))
        return found

    def holders(self, root: bytes, name: str, first: Iterable[str]) -> list[str]:
        """The trusted sites that may hold blocks of a model: those in `first`, then those that gossip its root hash or
        name.
        """

        def may(row: dict[str, Any]) -> bool:
            return bool(has_root(row, root[:ROOT_BYTES]) if row["root"] else row["name"] == name)

        announcing = [site for site, rows in self.announced() if any(may(row) for row in rows)]
        return [
            site for site in dict.fromkeys([*first, *sorted(announcing)]) if site == self.site or self._trusted(site)
        ]

    @asynccontextmanager
    async def fetched(
        self,
        root: bytes,
        name: str,
        a: Assignment | None,
        offered: Sequence[str],
        progress: ProgressListener,
        *,
        cut: bool = True,
        whole: bool = False,
        own: Sequence[str] = (),
        alone: bool = False,
        origin: bytes = b"",
        refusal: Callable[[str], str] = str,
    ) -> AsyncIterator[FetchedModel]:
        """Have the store find or fetch a model, and yield its folder, which is not evicted during the block.

        Fetches what the assignment `a` needs, or the `whole` model, or otherwise only the configuration files. `own`
        lists local folders that may hold the model; if one does, nothing is fetched. `alone` means that no other site
        offers the blocks. For `origin`, see `WeightsOffer`. Raises ModelError, with the message that `refusal` builds
        from the cause.
        """
        order = FetchModel(root, name, None if a is None else a.to_dict(), cut, whole, list(own), alone, origin)
        request = peer_pb2.WeightsRequest(root=root, site=self.site, name=name)
        try:
            found = await self.run(order, lambda: self.holders(root, name, offered), request, progress)
        except MeshError as error:
            raise error.reworded(refusal(str(error))) from None
        try:
            yield found
        finally:
            await self._release(found.fetch)

    async def run(
        self,
        order: ChildRequest[_R],
        holders: Callable[[], Sequence[str]],
        request: peer_pb2.WeightsRequest,
        progress: ProgressListener,
    ) -> _R:
        """Run a download in the store process, and request access tickets for it from the nearest of the sites in
        `holders`.

        `request` is the ticket request to send. Returns the store's reply, or raises the store's error.
        """
        ready = trio.Event()
        live: set[str] = set()
        retry_at: dict[str, float] = {}
        waits: dict[str, Backoff] = defaultdict(lambda: Backoff(RETRY_S, MAX_RETRY_S))
        number, received = 0, (0, 0)
        changed = trio.Event()

        def give_up(site: str, *, lied: bool = False) -> None:
            live.discard(site)
            retry_at[site] = math.inf if lied else trio.current_time() + waits[site].next_s()
            changed.set()

        def on_event(event: StoreEvent) -> None:
            nonlocal number, received
            match event:
                case BytesDone(verifying=True):
                    progress(event.done, event.total, LoadStep.VERIFYING)
                case BytesDone():
                    received = event.done, event.total
                    progress(*received, LoadStep.RECEIVING)
                case HubWait() if event.what:
                    logger.warning("%s waits for %s", request.name, event.what)
                    progress(*received, LoadStep.RATE_LIMITED)
                case SourceLost() if event.site == HUB:
                    logger.warning("%s comes from peers only: %s", request.name, event.why)
                    request.held_only = False
                case SourceLost():
                    level = logging.WARNING if event.lied else logging.INFO
                    logger.log(level, "weights: %s is no longer used as a source: %s", event.site, event.why)
                    give_up(event.site, lied=event.lied)
                case FetchReady():
                    number, request.held_only = event.id, event.hub
                    ready.set()

        async def feed() -> None:
            nonlocal changed
            await ready.wait()
            while True:
                changed = trio.Event()
                now = trio.current_time()
                links = () if self._view is None else self._view.recent().links
                for site in nearest(self.site, holders(), links):
                    if len(live) >= MAX_SOURCES:
                        break
                    if site not in live and retry_at.get(site, -math.inf) <= now:
                        live.add(site)
                        nursery.start_soon(ask, site)
                with trio.move_on_after(RETRY_S / 2):
                    await changed.wait()

        async def ask(site: str) -> None:
            try:
                held_only = request.held_only
                ticket = await self._ticket_of(site, request)
                await self._store.call(AddSource(number, replace(ticket, held_only=held_only)), STORE_S)
            except MeshError as error:
                logger.info("weights: %s sent no ticket: %s", site, error)
                give_up(site)

        found: _R | MeshError | None = None
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(feed)
                try:
                    found = await self._store.call(order, DOWNLOAD_DEADLINE_S, on_event)
                except MeshError as error:
                    found = error  # an error that crossed the nursery would come out in a group
                nursery.cancel_scope.cancel()
        except BaseException:
            if isinstance(found, FetchedModel):  # cancelled at the last moment
                await self._release(found.fetch)
            raise
        if isinstance(found, MeshError):
            raise found
        return found

    async def _release(self, fetch: int) -> None:
        with trio.move_on_after(STORE_S, shield=True):
            try:
                await self._store.call(ReleaseFetch(fetch), STORE_S)
            except MeshError as error:
                logger.warning("%s", error)

    async def _ticket_of(self, site: str, request: peer_pb2.WeightsRequest) -> BlockSource:
        async def ask(address: bytes) -> peer_pb2.WeightsTicket:
            if self._peer is None:
                raise WorkerError("this peer is starting")
            mine = peer_pb2.WeightsRequest(address=address)
            mine.MergeFrom(request)
            return await self._peer(site).weights(mine, TICKET_S)

        return await self._tickets.get(site, ask)
