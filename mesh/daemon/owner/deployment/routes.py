"""How two workers connect: over which transport, and directly or through a relay.

If the pair of sites uses a relay (`topology.network.relays`), the relay's peer forwards the bytes. The workers see an
ordinary address and encrypt end to end. Otherwise the transport is the fastest measured one, or the one that a
configuration forces: see `mesh.daemon.network.measuring`. Where a site accepts no connections, the switches of the two
sites make them (`mesh.daemon.network.nat`).
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, NoReturn

import trio

from mesh.common.concurrency import first_of
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.owner.timing import GLANCE_S
from mesh.errors import JobFailed, MeshError, PeerUnreachable
from mesh.wire.v1 import peer_pb2

logger = logging.getLogger(__name__)

#: UCX if both ends offer it and nothing was measured. They offer it if they have accelerators, or are configured to.
PREFERENCE: Final = ("ucx", "tcp")

#: The head start of the usual connection direction before the reverse is tried too, and the timeout for each.
HEAD_START_S, REACH_S = 1.0, 8.0

Offers = Mapping[str, bytes]
#: Two site names, sorted.
Pair = tuple[str, str]


class NoWay(JobFailed):
    """The error for two sites whose workers cannot connect to each other, in either direction."""


@dataclass(frozen=True, slots=True)
class Route:
    """How to connect two workers: transport and address and, for a relay, its site and emulated delay.

    reversed: the address is the connector's, and the acceptor connects.
    """

    backend: str
    address: bytes
    via: str = ""
    delay_s: float = 0.0
    reversed: bool = False
    #: Whether the connector's switch makes the connection, through `via` if there is one.
    switched: bool = False
    #: See `ClusterView.interfaces`. The site that dials applies its own choice, whatever is noted here.
    interfaces: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class ChannelPath:
    """The network path of a channel between two sites: its two ends, and the relay `via` (empty if direct)."""

    connector: str
    acceptor: str
    wanted: Offers
    offered: Offers
    via: str
    interfaces: frozenset[str] = frozenset()
    #: Whether it uses TCP although it could use UCX. The two may not have been compared in time.
    may_upgrade: bool = False

    @property
    def pair(self) -> Pair:
        """The channel's two sites, sorted."""
        return pair_of(self.connector, self.acceptor)


def pair_of(one: str, other: str) -> Pair:
    """Two site names as a sorted pair."""
    return (min(one, other), max(one, other))


class Routes:
    """Finds the routes for one deployment's channels, and measures each pair of sites only once.

    `kept` pins pairs to a relay (empty: direct), whatever the view says. `paths` collects the paths found. `dials`
    caches which site of a pair opens the connection, and may be passed on to the next deployment.
    """

    def __init__(
        self, view: ClusterView, kept: Mapping[Pair, str] | None = None, dials: dict[Pair, str] | None = None
    ) -> None:
        self._dials = {} if dials is None else dials
        self.paths: list[ChannelPath] = []
        self._view = view
        self._kept = dict(kept or {})
        self._best: dict[tuple[str, str, tuple[str, ...]], str] = {}
        self._vias: dict[Pair, str] = {}

    async def find(self, connector: str, acceptor: str, wanted: Offers, offered: Offers) -> Route:
        """Find the route from a worker at the site `connector` to a worker at `acceptor`.

        `wanted` and `offered` are their respective addresses by transport. Raises JobFailed if they share no transport,
        and MeshError if a required relay fails.
        """
        common = tuple(name for name in PREFERENCE if name in offered and name in wanted)
        if not common:
            raise JobFailed(
                f"workers at {connector} and {acceptor} share no transport: "
                f"one offers {', '.join(wanted) or 'none'}, the other {', '.join(offered) or 'none'}"
            )
        route = await self._between(connector, acceptor, wanted, offered, common)
        if connector != acceptor and "tcp" in common:
            route = replace(route, interfaces=self._view.interfaces(connector, acceptor))
            may_upgrade = route.backend != common[0] and not (route.via or route.switched)
            self.paths.append(
                ChannelPath(connector, acceptor, wanted, offered, route.via, route.interfaces, may_upgrade=may_upgrade)
            )
        return route

    async def look_ahead(self, ends: Iterable[tuple[str, str, Offers, Offers]]) -> None:
        """Probe concurrently, for all pairs in `ends`, which site can connect to the other.

        Raises the same errors as `find`.
        """
        found: dict[Pair, tuple[str, str, Offers, Offers]] = {}
        for connector, acceptor, wanted, offered in ends:
            direct = connector != acceptor and not self._via(connector, acceptor)
            if direct and "tcp" in wanted and "tcp" in offered and not self._view.switched(connector, acceptor):
                found.setdefault(pair_of(connector, acceptor), (connector, acceptor, wanted, offered))
        failures: list[MeshError] = []

        async def one(ends: tuple[str, str, Offers, Offers]) -> None:
            try:
                await self._dialler(*ends)
            except MeshError as error:
                failures.append(error)

        async with trio.open_nursery() as nursery:
            for each in found.values():
                nursery.start_soon(one, each)
        if failures:
            raise failures[0]

    async def _dialler(self, connector: str, acceptor: str, wanted: Offers, offered: Offers) -> str:
        """Choose which of two sites opens the connection: `connector` if it can. Raises NoWay if neither can."""
        pair = pair_of(connector, acceptor)
        # Not remembered: once that link is lost, the other end may be the only one that can dial.
        if linked := {each.partition("/")[0] for each in self._view.interfaces(connector, acceptor)}:
            return connector if connector in linked else acceptor
        if pair in self._dials:
            return self._dials[pair]
        refusals: dict[str, str] = {}
        tried = trio.Event()
        found = ""

        async def ask(site: str, other: str, address: bytes) -> None:
            nonlocal found
            why = None
            try:
                with trio.move_on_after(REACH_S):
                    why = await self._view.peer(site).reach(other, address)
            except MeshError as error:
                logger.warning("could not find out whether %s reaches the workers of %s: %s", site, other, error)
            if why == "":
                found = found or site
                nursery.cancel_scope.cancel()
            elif why is not None:
                refusals[site] = why
            tried.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask, connector, acceptor, offered["tcp"])
            with trio.move_on_after(HEAD_START_S):
                await tried.wait()
            nursery.start_soon(ask, acceptor, connector, wanted["tcp"])
        if found:
            self._dials[pair] = found
            if found != connector:
                logger.info(
                    "%s connects to %s, because the other direction failed: %s",
                    found,
                    connector,
                    refusals.get(connector, "is slow"),
                )
        elif len(refusals) == 2 and await self._bridge(connector, acceptor):
            self._dials[pair] = connector
        elif len(refusals) == 2:
            self._view.apart(connector, acceptor)
            raise NoWay(
                f"workers of {connector} and {acceptor} cannot connect to each other: "
                f"from {connector}, {refusals[connector]}; or from {acceptor}, {refusals[acceptor]}"
            )
        return found or connector

    async def _bridge(self, connector: str, acceptor: str) -> bool:
        """For workers that cannot reach each other either way, try to route through their peers' ports. True on
        success.
        """
        try:
            return not await self._view.peer(connector).reach(acceptor, b"")
        except MeshError:
            return False

    async def _between(
        self, connector: str, acceptor: str, wanted: Offers, offered: Offers, common: tuple[str, ...]
    ) -> Route:
        via = self._via(connector, acceptor)
        if "tcp" in common and self._view.switched(connector, acceptor):
            return Route("tcp", offered["tcp"], via, switched=True)
        if via and "tcp" in common:
            request = peer_pb2.RelayRequest(site=acceptor, other=connector, address=offered["tcp"])
            try:
                reply = await first_of(partial(self._view.peer(via).relay, request), partial(self._death_of, via))
                return Route("tcp", reply.address, via, reply.delay_s)
            except MeshError as error:
                if not self._view.reaches(connector, acceptor):
                    raise
                logger.warning("%s does not relay from %s to %s: %s", via, connector, acceptor, error)
        backend = await self._choose(connector, acceptor, common)
        if backend == "tcp" and connector != acceptor:
            turned = await self._dialler(connector, acceptor, wanted, offered) != connector
            return Route(backend, (wanted if turned else offered)[backend], reversed=turned)
        return Route(backend, offered[backend])

    async def _death_of(self, relay: str) -> NoReturn:
        """Raise PeerUnreachable once gossip has declared a relay dead. A call to it would run to its deadline."""
        while self._view.alive(relay):  # noqa: ASYNC110 - the view has no event for it
            await trio.sleep(GLANCE_S)
        raise PeerUnreachable(f"the relay {relay} was lost")

    def _via(self, connector: str, acceptor: str) -> str:
        if connector == acceptor:
            return ""
        pair = pair_of(connector, acceptor)
        if pair not in self._vias:
            kept = self._kept.get(pair)
            self._vias[pair] = self._view.via(connector, acceptor) if kept is None else kept
        return self._vias[pair]

    async def _choose(self, connector: str, acceptor: str, common: tuple[str, ...]) -> str:
        if len(common) == 1:
            return common[0]
        key = (connector, acceptor, common)
        if key not in self._best:
            try:
                chosen = await self._view.peer(connector).measure(acceptor, common)
            except MeshError as error:
                logger.warning("the transports from %s to %s were not compared: %s", connector, acceptor, error)
                chosen = ""
            self._best[key] = chosen if chosen in common else common[0] if connector == acceptor else "tcp"
        return self._best[key]
