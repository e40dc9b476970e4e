"""A simulated site's model files: the real `Fetches` chooses the sources, for a simulated store."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Final, cast

import trio

from mesh.app.control_plane import ControlPlane
from mesh.daemon.host.places import anywhere
from mesh.daemon.host.weights.contents import WeightsOffer
from mesh.daemon.host.weights.fetches import Fetches
from mesh.daemon.host.weights.holdings import HELD
from mesh.daemon.host.weights.store_process import StoreProcess
from mesh.daemon.host.weights.tickets import TicketFields, Tickets
from mesh.daemon.host.weights.weights import ModelLocation
from mesh.daemon.jobs.peers import ProgressListener
from mesh.errors import ModelMissing, PeerUnreachable
from mesh.gossip import Gossip
from mesh.protocol.assignment import Assignment
from mesh.weights.calls import BlockSource
from simulations.peers.stand_ins import named
from simulations.peers.weights.store import SimulatedStore
from simulations.peers.weights.world import WeightsWorld

#: How often a site learns the bandwidth of its links, as if from probes.
MEASURE_S: Final = 2.0


class _Tickets(Tickets):
    """Tickets that any site gives whose peer answers."""

    reaches: Callable[[str], Awaitable[bool]]

    async def get(
        self, site: str, ask: Callable[[bytes], Awaitable[TicketFields]], *, spare: bool = False
    ) -> BlockSource:
        if not await self.reaches(site):
            raise PeerUnreachable(f"{site} does not answer")
        return BlockSource(site, b"", b"", b"")

    def watch_spares(self, site: str) -> None:
        """Do nothing: the simulated store asks `carries_spares` at each tick."""


class SimulatedFiles:
    """Implements `mesh.daemon.host.loading.ModelFiles`. `reaches(site)` says whether another site's peer answers."""

    def __init__(
        self, world: WeightsWorld, site: str, gossip: Gossip, reaches: Callable[[str], Awaitable[bool]]
    ) -> None:
        self._world = world
        self._site = site
        self._gossip = gossip
        self._reaches = reaches
        self._store = SimulatedStore(world, site, partial(gossip.publish, HELD))

    def attach(self, control: ControlPlane) -> None:
        """Connect the files to the control plane, which is created after them, and announce them."""
        store, view = cast("StoreProcess", self._store), control.view
        tickets = _Tickets(self._site, store, lambda site: 0.0, view.shares_spares)
        tickets.reaches = self._reaches
        tickets.attach(view, view.remote, lambda site: False, anywhere)
        self._fetches = Fetches(self._site, store, tickets, held=partial(self._gossip.entries, HELD))
        self._fetches.attach(view, view.remote)

        def loaded() -> set[int]:
            parts = (
                part for job in control.load.jobs for slot, part in job.shards.items() if slot in job.reserved_bytes
            )
            return {
                layer for part in parts for layer in named(self._world.models, part.model).between(part.start, part.end)
            }

        self._store.loaded, self._store.carries_spares = loaded, tickets.carries_spares
        self._store.publish()

    async def measure_links(self) -> None:
        """Tell gossip the bandwidth of each new link, until cancelled."""
        membership, seen = self._gossip._core._swim, None
        while True:
            if membership.local.changes != seen:
                seen = membership.local.changes
                for site, link in self._gossip.links().items():
                    if link.bandwidth is None:
                        self._gossip.transferred(site, 1 << 30, 2**30 / self._world.bandwidth(self._site, site))
            await trio.sleep(MEASURE_S)

    async def offer(self, model: str, content: str, progress: ProgressListener, job: str = "") -> bytes:
        """See `SiteWeights.offer`."""
        await trio.lowlevel.checkpoint()
        root = named(self._world.models, model).root
        return WeightsOffer(root, model, self._site, tuple(self._fetches.holders(root, model, ()))).packed()

    @asynccontextmanager
    async def place(
        self, a: Assignment, offer: bytes, progress: ProgressListener, *, cut: bool = True, spare: bool = False
    ) -> AsyncIterator[ModelLocation]:
        """See `SiteWeights.place`."""
        model = named(self._world.models, a.model)
        if not (offer or model.layers[0] in self._world.disks[self._site].own):
            raise ModelMissing(f"{self._site} has to know by its content which model {a.model} is")
        sources = WeightsOffer.read(offer).sources if offer else ()
        async with self._fetches.fetched(model.root, a.model, a, sources, progress, spare=spare) as found:
            yield ModelLocation(found.path, cached=False)

    async def confirm(self, placed: ModelLocation) -> None:
        """Do nothing: simulated files never change."""
