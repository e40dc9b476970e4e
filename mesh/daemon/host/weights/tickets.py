"""Tickets, which authorise one site's store process to read from another's.

The holder of the data issues an address, a key and a handshake greeting. If that address is unreachable, the requesting
site sends its own address, and the holder connects instead.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Awaitable, Callable, Collection
from typing import Protocol

from mesh.daemon.host.places import Listener, anywhere, refusal
from mesh.daemon.host.weights.store_process import StoreProcess
from mesh.errors import MeshError, NotAllowed, PeerUnreachable, RequestError, WorkerError
from mesh.processes.requests import ChildRequest
from mesh.weights.calls import Admission, BlockSource, EndSpares, GetAddress
from mesh.wire.v1 import peer_pb2

logger = logging.getLogger(__name__)

#: The timeout for requests that the store answers at once.
STORE_S = 30.0
#: The longest emulated delay that a relay may report.
MAX_DELAY_S = 10.0


class Relays(Protocol):
    """The RPC that asks another peer to relay a connection. A subset of `mesh.daemon.network.calls.RemotePeer`."""

    async def relay(self, request: peer_pb2.RelayRequest) -> peer_pb2.RelayReply: ...


class Ways(Protocol):
    """The routing queries for reaching another site: directly, through a relay, or through a NAT tunnel.

    A subset of `mesh.daemon.network.view.MeshView`.
    """

    def via(self, one: str, other: str) -> str: ...
    def reaches(self, one: str, other: str) -> bool: ...
    def switched(self, one: str, other: str) -> bool: ...
    async def bridge(self, site: str) -> str: ...


class TicketFields(Protocol):
    """The fields of a ticket: `peer_pb2.WeightsTicket`, or any message with the same fields."""

    @property
    def address(self) -> bytes: ...
    @property
    def key(self) -> bytes: ...
    @property
    def hello(self) -> bytes: ...


class Tickets:
    """Issues and requests tickets: an address and a key that let one site's weight store read data from another's."""

    def __init__(
        self,
        site: str,
        store: StoreProcess,
        delay_s: Callable[[str], float],
        shares_spares: Callable[[str], bool] = lambda site: True,
    ) -> None:
        self._shares_spares = shares_spares
        self.site = site
        #: Returns the measured bytes/s to a site, or 0.
        self.bandwidth: Callable[[str], float] = lambda site: 0.0
        #: Returns whether tensors travel to a site over UCX.
        self.uses_ucx: Callable[[str], bool] = lambda site: False
        #: Returns the sites to which a site's NAT switch has tunnels.
        self.tunnels: Callable[[str], Collection[str]] = lambda site: ()
        #: By the other end, all sites that spare bytes may be passing. A channel keeps its way when the routes change.
        self._spare_ways: dict[str, set[str]] = {}
        self._store = store
        self._delay_s = delay_s
        self._view: Ways | None = None
        self._peer: Callable[[str], Relays] | None = None
        self._cut: Callable[[str], bool] = lambda site: False
        self._listener: Listener = anywhere
        #: The same for connections that must not fall back to a relay.
        self.direct_listener: Listener = anywhere

    def attach(self, view: Ways, peer: Callable[[str], Relays], cut: Callable[[str], bool], listener: Listener) -> None:
        """Set the network view, the RPC client factory and the dialling callbacks, which are created after this
        object.
        """
        self._view, self._peer, self._cut, self._listener = view, peer, cut, listener

    async def begin(self) -> None:
        """Start the store process early, so that the first ticket is not delayed. Raises WorkerError."""
        await self._store.ensure_running()

    def carries_spares(self, site: str) -> bool:
        """Whether spare bytes may travel between this site and `site`, which may be this one."""
        return all(map(self._shares_spares, self._way(site)))

    def _way(self, site: str) -> set[str]:
        """The ends of a channel to `site`, and its possible relays: a NAT switch takes any that leads there."""
        way = {self.site, site}
        if self._view is not None and site != self.site and (via := self._view.via(self.site, site)):
            way.add(via)
            if self._view.switched(self.site, site):
                way.update(set(self.tunnels(self.site)).intersection(self.tunnels(site)))
        return way

    def watch_spares(self, site: str) -> None:
        """Put a transfer of spare bytes to or from `site` under `end_barred_spares`. Raises NotAllowed."""
        if not self.carries_spares(site):
            raise NotAllowed(f"no spare copies travel between {self.site} and {site} now")
        self._spare_ways.setdefault(site, set()).update(self._way(site))

    async def end_barred_spares(self) -> None:
        """End the transfers of spare copies that may no longer take their way. Raises the store's error."""
        for site, way in list(self._spare_ways.items()):
            if not all(map(self._shares_spares, way | self._way(site))):
                del self._spare_ways[site]
                await self._store.call(EndSpares(site), STORE_S)

    async def give(
        self, site: str, address: bytes, admit: Callable[[Admission], ChildRequest[bytes]], *, spare: bool = False
    ) -> peer_pb2.WeightsTicket:
        """Issue a ticket (address and key) that lets `site` read data from the local weight store.

        The callback `admit` builds the store's request, which selects the data. If `address` is given, the local
        store connects to it. Raises PeerUnreachable if that address cannot be reached, or the store's error, and
        NotAllowed for a `spare` copy that may not travel.
        """
        address = await self._reachable(site, address, self._listener_for(site, spare=spare)) if address else b""
        key, hello = secrets.token_bytes(32), b"weights/" + secrets.token_hex(8).encode()
        if spare:
            self.watch_spares(site)
        ucx = not spare and self.uses_ucx(site)  # only TCP can yield to other traffic
        request = admit(Admission(site, key, hello, address, self._delay_s(site), self.bandwidth(site), spare, ucx))
        return peer_pb2.WeightsTicket(address=await self._store.call(request, STORE_S), key=key, hello=hello)

    def _listener_for(self, site: str, *, spare: bool) -> Listener:
        """How to dial a site. Spare bytes take no relay that `carries_spares` has not looked at."""
        return self.direct_listener if spare and set(self._way(site)) == {self.site, site} else self._listener

    async def _reachable(self, site: str, address: bytes, listener: Listener) -> bytes:
        """The address to dial for the store of a site that could not connect to this one. Raises PeerUnreachable."""
        direct = await listener(site, address)
        if not (why := await refusal(direct)):
            return direct
        if self._view is None or await self._view.bridge(site):
            raise PeerUnreachable(f"from {self.site}, {why}")
        return await listener(site, address)

    async def get(
        self, site: str, ask: Callable[[bytes], Awaitable[TicketFields]], *, spare: bool = False
    ) -> BlockSource:
        """Request a ticket from `site` with `ask(address)`, and return the connection parameters for the local store.

        Raises MeshError.
        """
        if self._peer is None or self._view is None:
            raise WorkerError("this peer is starting")
        ticket = await ask(b"")
        address, delay_s = await self._way_to(site, ticket.address, self._listener_for(site, spare=spare))
        if why := await refusal(address):
            # Try the reverse direction. The other site raises if it cannot connect either.
            logger.info("weights: %s connects to this site, because the other direction failed: %s", site, why)
            own = await self._store.call(GetAddress(), STORE_S)
            ticket, address = await ask(own), b""
        return BlockSource(site, address, ticket.key, ticket.hello, delay_s)

    async def _way_to(self, site: str, address: bytes, listener: Listener) -> tuple[bytes, float]:
        """The address to dial for another store's `address`, directly or through a relay, and the emulated delay.

        A relay forwards data that the two stores have encrypted. Raises MeshError if there is no route.
        """
        assert self._view is not None and self._peer is not None
        via = self._view.via(self.site, site)
        if via and not self._view.switched(self.site, site):
            try:
                reply = await self._peer(via).relay(peer_pb2.RelayRequest(site=site, other=self.site, address=address))
                if not 0 <= reply.delay_s <= MAX_DELAY_S:
                    raise RequestError(f"a delay of {reply.delay_s} s towards {site} cannot be")
            except MeshError as error:
                if not self._view.reaches(self.site, site):
                    raise
                logger.info("weights: %s does not relay to %s: %s", via, site, error)
            else:
                logger.info("weights: %s is reached through %s", site, via)
                return await self._listener(via, reply.address), reply.delay_s
        if self._cut(site):
            raise PeerUnreachable(f"{self.site} does not reach {site} (cut in its configuration)")
        return await listener(site, address), self._delay_s(site)
