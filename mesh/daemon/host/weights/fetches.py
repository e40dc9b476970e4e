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
from typing import Any, Protocol

import trio

from mesh.common.backoff import Backoff
from mesh.daemon.host.weights.holdings import ROOT_BYTES, has_root, read_held, read_layers
from mesh.daemon.host.weights.store_process import StoreProcess
from mesh.daemon.host.weights.tickets import STORE_S, Tickets, Ways
from mesh.daemon.jobs.deadlines import DOWNLOAD_DEADLINE_S
from mesh.daemon.jobs.fetch import FetchListener
from mesh.daemon.jobs.peers import ProgressListener
from mesh.daemon.jobs.progress import LoadStep
from mesh.errors import NO_SOURCE, MeshError, ModelError, WorkerError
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
from mesh.weights.transfer.near import choose_sources, nearest
from mesh.wire.v1 import peer_pb2
from topology.snapshot import Snapshot

logger = logging.getLogger(__name__)

#: The timeout for a ticket request. The holder answers from memory, but may have to start its store first.
TICKET_S = 20.0
#: How long to wait before a failed source is tried again. The wait doubles each time.
RETRY_S, MAX_RETRY_S = 1.0, 15.0
#: After this long without data every holder is asked: gossip tells neither all layers nor what is outside them.
STARVED_S = 5.0
#: How long hashing a model, or fetching a file, may go without progress.
SCAN_S = 6 * 3600.0
#: How long weights come from a site over TCP after a transfer over UCX has failed.
AVOID_UCX_S = 600.0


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
        self._tcp_until: dict[str, float] = {}
        self._view: HolderView | None = None
        self._peer: Callable[[str], Remote] | None = None

    def attach(self, view: HolderView, peer: Callable[[str], Remote]) -> None:
        """Set the network view and the RPC client factory, which are created after this object."""
        self._view, self._peer = view, peer

    def announced(self, entries: Mapping[str, Any]) -> list[tuple[str, list[dict[str, Any]]]]:
        """The valid models in the gossip `entries` of the other live sites."""
        found = []
        for site, entry in entries.items():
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

        announcing = [site for site, rows in self.announced(self._held()) if any(may(row) for row in rows)]
        return [
            site for site in dict.fromkeys([*first, *sorted(announcing)]) if site == self.site or self._trusted(site)
        ]

    def elsewhere(self) -> list[tuple[bytes, list[tuple[int, int]]]]:
        """For the root hash of each model in this site's cache, the runs of its layers that other live sites hold."""
        entries = self._held()
        others = [entry for site, entry in entries.items() if site != self.site and self._is_alive(site)]
        roots = [row["root"] for row in read_held(entries.get(self.site)) if row["cached"]]
        return [(root, [run for entry in others for run in read_layers(entry, root) or ()]) for root in roots]

    def _is_alive(self, site: str) -> bool:
        return self._view is None or self._view.alive(site)

    def _choose(self, sites: Sequence[str], live: set[str], root: bytes, layers: range) -> list[str]:
        """Which of `sites` to ask for a model's `layers`, beside the `live` sources."""
        entries = self._held()
        listed = {site: read_layers(entries.get(site), root) for site in (self.site, *sites, *live)}
        runs = {site: each for site, each in listed.items() if each is not None}
        # The layers between two bounds have the same holders, so the first stands for them all. A draft or an adapter
        # is asked for as a million layers, and sets of those would hold up the event loop.
        bounds = {layers.start, *(bound for each in runs.values() for run in each for bound in run)}
        wanted = {bound for bound in bounds if bound in layers}
        held = {
            site: {layer for layer in wanted for start, end in each if start <= layer < end}
            for site, each in runs.items()
        }
        links = () if self._view is None else self._view.recent().links
        return choose_sources(nearest(self.site, sites, links), held, wanted - held.get(self.site, set()), live)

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
        spare: bool = False,
        key: bytes = b"",
        with_token: bool = False,
    ) -> AsyncIterator[FetchedModel]:
        """Have the store find or fetch a model, and yield its folder, which is not evicted during the block.

        Fetches what the assignment `a` needs, or the `whole` model, or otherwise only the configuration files. `own`
        lists local folders that may hold the model; if one does, nothing is fetched. `alone` means that no other site
        offers the blocks. For `origin`, see `WeightsOffer`. Raises ModelError, with the message that `refusal` builds
        from the cause. `key` is that of the job, and `with_token` lets the hub see this site's token.

        A `spare` copy evicts nothing, may be evicted at any time, and travels only where `Tickets.carries_spares`.
        """
        part = None if a is None else a.to_dict()
        order = FetchModel(root, name, part, cut, whole, list(own), alone, origin, spare, self.elsewhere(), with_token)
        request = peer_pb2.WeightsRequest(root=root, site=self.site, name=name, spare=spare, job_key=key)
        layers = range(0) if a is None else range(a.start, a.end)
        try:
            found = await self.run(order, lambda: self.holders(root, name, offered), request, progress, layers)
        except MeshError as error:
            raise error.reworded(refusal(str(error))) from None
        try:
            yield found
        finally:
            await self._release(found.fetch)

    async def run[R](
        self,
        order: ChildRequest[R],
        holders: Callable[[], Sequence[str]],
        request: peer_pb2.WeightsRequest,
        progress: ProgressListener,
        layers: range = range(0),
    ) -> R:
        """Run a download in the store process, and request tickets for it from those `holders` that have its `layers`.

        `request` is the ticket request to send. Returns the store's reply, or raises the store's error.
        """
        has_weights = not isinstance(order, FetchModel) or order.whole or order.assignment is not None
        found: R | MeshError | None = None
        ready = trio.Event()
        live: set[str] = set()
        over_ucx: set[str] = set()
        added_at: dict[str, float] = {}
        retry_at: dict[str, float] = {}
        waits: dict[str, Backoff] = defaultdict(lambda: Backoff(RETRY_S, MAX_RETRY_S))
        number, received, moved_at = 0, (0, 0), trio.current_time()
        changed = trio.Event()

        def avoid_ucx(sites: set[str]) -> None:
            self._tcp_until |= dict.fromkeys(sites, trio.current_time() + AVOID_UCX_S)
            over_ucx.difference_update(sites)

        def give_up(site: str, *, lied: bool = False) -> None:
            live.discard(site)
            avoid_ucx(over_ucx & {site})
            if trio.current_time() > added_at.pop(site, math.inf) + 2 * MAX_RETRY_S:
                waits.pop(site, None)  # it has worked, so this is a new drop-out
            retry_at[site] = math.inf if lied else trio.current_time() + waits[site].next_s()
            changed.set()

        def on_event(event: StoreEvent) -> None:
            nonlocal number, received, moved_at
            match event:
                case BytesDone(verifying=True):
                    progress(event.done, event.total, LoadStep.VERIFYING)
                case BytesDone():
                    received, moved_at = (event.done, event.total), trio.current_time()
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
                    number, request.held_only, moved_at = event.id, event.hub, trio.current_time()
                    live.clear()
                    ready.set()
                    changed.set()

        def may_ask(site: str) -> bool:
            if site == self.site or site in live or retry_at.get(site, -math.inf) > trio.current_time():
                return False
            return self._is_alive(site) and (not request.spare or self._tickets.carries_spares(site))

        async def feed() -> None:
            nonlocal changed, found
            await ready.wait()
            while not request.spare or self._tickets.carries_spares(self.site):
                changed = trio.Event()
                for site in [site for site, at in retry_at.items() if at < math.inf and not self._is_alive(site)]:
                    del retry_at[site], waits[site]  # so that it is asked as soon as it returns
                sites = list(filter(may_ask, holders()))
                if sites and trio.current_time() < moved_at + STARVED_S:
                    sites = self._choose(sites, live, request.root, layers)
                for site in sites:
                    live.add(site)
                    nursery.start_soon(ask, site)
                with trio.move_on_after(RETRY_S / 2):
                    await changed.wait()
            found = ModelError(f"{self.site} takes no spare copies now", reason=NO_SOURCE)
            nursery.cancel_scope.cancel()

        async def ask(site: str) -> None:
            try:
                held_only = request.held_only
                ticket = await self._ticket_of(site, request)
                if request.spare:
                    self._tickets.watch_spares(site)
                elif (
                    has_weights
                    and self._tcp_until.get(site, -math.inf) < trio.current_time()
                    and self._tickets.uses_ucx(site)
                ):
                    over_ucx.add(site)
                added_at[site] = trio.current_time()
                source = replace(ticket, held_only=held_only, ucx=site in over_ucx)
                await self._store.call(AddSource(number, source), STORE_S)
            except MeshError as error:
                is_news = site not in retry_at and self._is_alive(site)
                logger.log(logging.INFO if is_news else logging.DEBUG, "weights: %s sent no ticket: %s", site, error)
                give_up(site)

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
        if isinstance(found, WorkerError) and over_ucx:  # the store has died, and left its blocks on the disk
            logger.warning("weights: %s goes on over TCP: %s", request.name, found)
            avoid_ucx(set(holders()) | over_ucx)
            return await self.run(order, holders, request, progress, layers)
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

        return await self._tickets.get(site, ask, spare=request.spare)
