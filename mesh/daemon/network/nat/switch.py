"""The switch of a site: makes every connection that a process cannot simply dial. It is idle until there is one.

inbound        whether this site is open             keeper, tunnels   the lasting connections between daemons
rendezvous     a direct connection to a site         streams           a connection to a service, perhaps relayed
front, broker  where others and own workers ask      datagrams         gossip through the tunnels
chooser        the best of several links to a site
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Final

import trio

from mesh.common.address import join_address, outbound_address, outbound_site, split_address
from mesh.config import is_loopback
from mesh.daemon.host.places import own_loopback
from mesh.daemon.network.nat.black_holes import BlackHoleDetector
from mesh.daemon.network.nat.broker import SocketBroker
from mesh.daemon.network.nat.chooser import LinkChooser
from mesh.daemon.network.nat.datagrams import SwitchedDatagrams
from mesh.daemon.network.nat.front import FrontPort, FrontTickets
from mesh.daemon.network.nat.inbound import Inbound
from mesh.daemon.network.nat.inbound_watch import InboundWatch
from mesh.daemon.network.nat.keeper import LOOK_S, TunnelKeeper
from mesh.daemon.network.nat.messages import SwitchMessage, TunnelDatagram
from mesh.daemon.network.nat.paths import PATHS, OutboundCause, SitePaths, read_paths
from mesh.daemon.network.nat.reachability import ReachabilityCheck
from mesh.daemon.network.nat.rendezvous import Rendezvous
from mesh.daemon.network.nat.secure import SecureConnection
from mesh.daemon.network.nat.settings import SwitchSettings
from mesh.daemon.network.nat.sockets import Socket, accept_forever, closed_on_error, faults_logged, listen_at
from mesh.daemon.network.nat.splicer import Splicer
from mesh.daemon.network.nat.streams import Destination, StreamRouter
from mesh.daemon.network.nat.tunnels import Tunnel, TunnelTable
from mesh.errors import AddressInUse, PeerUnreachable, RequestError
from mesh.gossip import Gossip
from mesh.gossip.config import valid_address
from mesh.gossip.membership.names import Namesakes
from mesh.gossip.protocol.members import ADDRESS
from mesh.gossip.udp import Datagrams
from mesh.rpc.credentials import Credentials
from mesh.rpc.patience import allowance_s
from mesh.rpc.proxy import ticket_address
from transport import TransportError
from transport.place import way_out
from transport.tcp.preface import endpoint

logger = logging.getLogger(__name__)


#: The longest that gossip and the start of the peer wait to know whether the site is open.
DECIDE_S: Final = 5.0
#: How long gRPC may take to release the port, and the pause between attempts to bind it.
TAKE_PORT_S, TAKE_PORT_PAUSE_S = 10.0, 0.001
#: How long two open sites may take to get a tunnel, plus the round trips of a call.
BRIDGE_S: Final = 6.0
#: The most discovered seeds. The one that was seen longest ago is dropped for a new one.
MAX_DISCOVERED: Final = 64


class Switch:
    """A site's NAT traversal: connects tunnels, hole punching and relays. Implements `paths.Switching`.

    Give `datagrams` to gossip, and start `run` when the gRPC server listens.
    """

    def __init__(
        self,
        settings: SwitchSettings,
        udp: Datagrams,
        credentials: Callable[[str], Credentials],
        inbound: Inbound = "auto",
    ) -> None:
        """Create the NAT switch. `credentials(site)` authenticate this peer in a call to a site."""
        self._settings = settings
        #: The listeners of workers and weights name this address's host, whatever the machine's address becomes.
        self._first_advertise = settings.advertise
        self._configured_seeds = settings.seeds
        self.datagrams = SwitchedDatagrams(udp, self._divert)
        self.datagrams.hold()
        self._tickets = FrontTickets(settings)
        self._splicer = Splicer(settings.relay_bytes_per_s)
        self._check = ReachabilityCheck(settings, credentials)
        self._tunnels = TunnelTable(
            settings,
            on_message=self._receive,
            on_change=self._tunnel_changed,
            entrance=self._entrance,
            is_resting=lambda: self._gossip.is_resting,
        )
        self._inbound = InboundWatch(
            settings, inbound, self._check, tunnels=self._tunnels, datagrams=self.datagrams, on_decision=self._announce
        )
        self._rendezvous = Rendezvous(settings, self._tunnels, self._serve)
        self._black_holes = BlackHoleDetector(
            settings, self._tunnels, self._rendezvous, on_change=self._publish, bridge=self.bridge
        )
        self._rendezvous.on_use = self._black_holes.check
        self._is_decided, self._is_needed, self._is_active = trio.Event(), trio.Event(), trio.Event()
        self._chooser = LinkChooser(
            settings, self._tunnels, self._rendezvous, on_need=self._is_needed.set, on_change=self._publish
        )
        self.has_link = self._chooser.has_link
        self._router = StreamRouter(settings, self._tunnels, self._rendezvous, self._splicer, self._chooser)
        self._front = FrontPort(settings, self._router, self._splicer, self._tickets)
        self._keeper = TunnelKeeper(
            settings,
            self._tunnels,
            self._rendezvous,
            start_switch=lambda address, site: self._check.ask(address, site=site),
            on_failure=self._publish,
        )
        self._tunnels_changed = trio.Event()
        #: The open member at each address, for sending datagrams to that address through a tunnel.
        self._members_at: dict[str, str] = {}
        # Set by `run`, which has started before anything else is called.
        self._gossip: Gossip
        self._nursery: trio.Nursery
        self._broker: SocketBroker

    # ---------------------------------------------------------------- running

    async def run(
        self,
        gossip: Gossip,
        vacate_port: Callable[[], Awaitable[str]],
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Run the switch until cancelled. It takes over the TCP port once a site needs it.

        `vacate_port()` moves the gRPC server to a loopback address, and returns that address. Raises AddressInUse if
        another program takes the port meanwhile.
        """
        self._gossip = gossip
        async with trio.open_nursery() as self._nursery:
            self._broker = SocketBroker(self._router, self._nursery)
            self._nursery.start_soon(self._decide)
            self._nursery.start_soon(self._watch_members)
            self._nursery.start_soon(self._black_holes.run, gossip)
            self._nursery.start_soon(self._chooser.run, gossip, self._serve_if_active)
            task_status.started()
            await self._is_needed.wait()
            if self._settings.on_nodes:
                logger.warning(
                    "workers on a cluster's nodes cannot use tunnels, so a job that joins them to another site fails "
                    "unless both sites accept connections: open their ports, or keep such jobs apart with `sites`"
                )
            await self._nursery.start(self._splicer.run)
            self._router.control = await vacate_port()
            self._nursery.start_soon(accept_forever, await self._take_port(), self._nursery, self._front.serve)
            self._is_active.set()
            self._publish()
            await self._keeper.run(gossip)

    async def decided(self) -> None:
        """Wait until the site knows whether it accepts connections. After `DECIDE_S` it is assumed to."""
        with trio.move_on_after(DECIDE_S):
            await self._is_decided.wait()
        self._count_as_open()

    async def _decide(self) -> None:
        await self._inbound.run(self._gossip)

    def _announce(self, cause: OutboundCause | None) -> None:
        """Tell the mesh how this site is reached: at its advertised address, or for `cause` only through tunnels."""
        settings = self._settings
        if cause is not None and settings.outbound is None:
            logger.info("this site %s, so it takes part over outgoing connections", cause.reason)
        elif cause is None and settings.outbound is not None:
            logger.info("this site accepts connections again, at %s", settings.advertise)
        settings.outbound = cause
        address = settings.advertise if cause is None else outbound_address(settings.site)
        has_changed = address != self._gossip.address
        if has_changed:
            self._gossip.move(address)
        self.datagrams.release(discard=has_changed)
        self._is_decided.set()
        if cause is not None:
            self._is_needed.set()
        if has_changed:
            for member in self._gossip.members():
                self._note_member(member.site, member.address)
        self._publish()

    @property
    def _has_moved(self) -> bool:
        """Whether the site is open at another address than its listeners name, so that others need its switch."""
        return self._settings.outbound is None and self._settings.advertise != self._first_advertise

    def _count_as_open(self) -> None:
        self.datagrams.release()
        self._is_decided.set()

    async def _take_port(self) -> Socket:
        address = join_address(self._settings.host, self._settings.port)
        with trio.move_on_after(TAKE_PORT_S):
            while True:
                with suppress(OSError):
                    return listen_at(address)
                await trio.sleep(TAKE_PORT_PAUSE_S)
        raise AddressInUse(f"listen={address}: another program has taken the TCP port; stop it, and start again")

    async def _watch_members(self) -> None:
        with self._gossip.events(PATHS, ADDRESS) as events:
            for known in self._gossip.known():
                self._note_member(known.site, known.address)
            async for event in events:
                if (member := self._gossip.member(event.site)) is not None:
                    self._note_member(member.site, member.address)

    def _note_member(self, site: str, address: str) -> None:
        if outbound_site(address):
            self._is_needed.set()
        elif self._members_at.get(address) != site:
            self._members_at = {at: each for at, each in self._members_at.items() if each != site} | {address: site}
        is_other_open_site = site != self._settings.site and not outbound_site(address)
        if self._has_moved and is_other_open_site and site not in self._keeper.bridged:
            self._keeper.bridged.add(site)
            self._is_needed.set()
            self._publish()
        self._keeper.wake()

    def _tunnel_changed(self, tunnel: Tunnel, is_open: bool) -> None:
        if is_open:
            logger.info("a tunnel to %s is open (%s)", tunnel.site, tunnel.kind)
            self._gossip.look_for(tunnel.site)
            self._black_holes.check(tunnel.site)
        else:
            logger.info("a tunnel to %s has ended", tunnel.site)
            # Connections over the same path are broken too, and would notice only much later.
            self._splicer.close(tunnel.tag)
        self._chooser.compare_again(tunnel.site)
        self._tunnels_changed.set()
        self._tunnels_changed = trio.Event()
        self._keeper.wake()
        self._publish()

    def _publish(self) -> None:
        if not self._is_active.is_set() or self._nursery.cancel_scope.cancel_called:
            return
        translated = [] if self._settings.proxy else [tunnel for tunnel in self._tunnels if tunnel.is_translated]
        paths = SitePaths(
            outbound=self._settings.outbound,
            public=self._rendezvous.public_hosts(),
            changes_ports=any(split_address(each.seen)[1] != split_address(each.local)[1] for each in translated),
            tunnels={tunnel.site: tunnel.kind for tunnel in self._tunnels},
            failed=tuple(sorted(self._keeper.failed)),
            bridged=tuple(sorted(self._keeper.bridged)),
            has_moved=self._has_moved,
            black_holes=tuple(sorted(self._settings.black_holes)),
            links=self._chooser.chosen,
        )
        try:
            self._gossip.publish(PATHS, paths.to_entry())
        except ValueError as error:
            logger.warning("the paths of this site were not published: %s", error)

    async def _serve_if_active(self, sock: Socket) -> None:
        if self._is_active.is_set():
            await self._front.serve(sock)
        else:
            sock.close()

    def _serve(self, connection: SecureConnection) -> None:
        async def serve() -> None:
            with faults_logged(f"a connection from {connection.site}"), closed_on_error(connection.sock):
                await self._router.serve(connection)

        self._nursery.start_soon(serve)

    # ---------------------------------------------------------------- datagrams

    def _divert(self, address: str, data: bytes) -> bool:
        if site := outbound_site(address):
            self._tunnels.send(site, TunnelDatagram(data))
            return True
        if self._settings.outbound is None:
            return False
        site = self._keeper.sites_at.get(address) or self._members_at.get(address, "")
        # UDP is for members without a tunnel. Before the first it would announce a site that nobody can answer yet.
        return self._tunnels.send(site, TunnelDatagram(data)) or not self._tunnels

    def _receive(self, site: str, message: SwitchMessage | None, hop: str) -> None:
        match message:
            case TunnelDatagram(data):
                # Gossip answers to the source, and the answer has to take a tunnel too.
                if valid_address(source := outbound_address(site)):
                    self.datagrams.deliver(data, source)
            case _:
                # A relay can invent senders, so those that gossip does not know share one allowance for each relay.
                is_real = site == hop or self._gossip.member(site) is not None
                self._rendezvous.receive(site, message, self._nursery, payer=site if is_real else f"@{hop}")

    # ---------------------------------------------------------------- for the rest of the daemon

    @property
    def outbound(self) -> OutboundCause | None:
        """The reason why this site accepts no incoming connections; None if it does accept them."""
        return self._settings.outbound

    @property
    def mapped(self) -> str:
        """`HOST:PORT` that a router forwards to the TCP port of `listen`; empty for none. May be set."""
        return self._settings.mapped

    @mapped.setter
    def mapped(self, address: str) -> None:
        self._settings.mapped = address

    @property
    def advertise(self) -> str:
        """The `HOST:PORT` that this site advertises while it is open. It follows the machine's address."""
        return self._inbound.follow_route()

    def discovered(self, addresses: Iterable[str]) -> None:
        """Try newly discovered addresses as seeds for tunnels. Whoever answers must authenticate with a
        member's key.
        """
        newest_first = dict.fromkeys([*filter(valid_address, addresses), *self._settings.seeds])
        found = [each for each in newest_first if each not in self._configured_seeds]
        self._settings.seeds = (*self._configured_seeds, *found[:MAX_DISCOVERED])
        self._keeper.wake()

    def carries(self, site: str) -> bool:
        """Whether this site's connections to `site` go through the NAT switch instead of being dialled directly."""
        if not self._is_needed.is_set() or site == self._settings.site:
            return False
        if (member := self._gossip.member(site)) is not None and outbound_site(member.address):
            return True
        if self._tunnels.first_hop(site) is None:
            return False
        if self._settings.outbound is not None or site in self._keeper.bridged:
            return True
        theirs = read_paths(self._gossip.entry(site, PATHS))
        return theirs is not None and self._settings.site in theirs.bridged

    def control_address(self, site: str) -> str:
        """Return the loopback address, with a ticket, at which this daemon makes gRPC calls to `site` through the
        switch.

        The address changes when a direct path is found, so that new calls take that path.
        """
        ticket = self._tickets.make(site, "relayed" if self._tunnels.get(site) is None else "direct")
        return ticket_address(ticket, join_address(own_loopback(self._settings.host), self._settings.port))

    def client_address(self, site: str) -> str:
        """Return the address at which a client of this peer calls `site`: this peer's own, with a ticket for another
        site.
        """
        advertise = self._settings.advertise
        return advertise if site == self._settings.site else ticket_address(self._tickets.make(site), advertise)

    def _entrance(self, site: str) -> str:
        """The ticket address that leads through this site to the control port of `site`; empty if there is none."""
        if self._settings.outbound is not None or is_loopback(self._settings.host):
            return ""
        return ticket_address(self._tickets.make(site), self._settings.advertise)

    async def entrances(self) -> list[str]:
        """The addresses at which anybody reaches this site's control port, the best first.

        Those of an outbound-only site lead through open ones. It waits up to `DECIDE_S` for its first tunnel, and
        without any names its own address, where it still listens.
        """
        settings = self._settings
        self._inbound.follow_route()
        found = [settings.mapped] if settings.mapped else []
        if settings.outbound is None:
            found.append(settings.advertise)
            with suppress(OSError):
                if settings.host == "::" and settings.advertise == join_address(way_out("::"), settings.port):
                    found.append(join_address(way_out("0.0.0.0"), settings.port))
        else:
            with trio.move_on_after(DECIDE_S):
                while not found and not any(tunnel.entrance for tunnel in self._tunnels):  # noqa: ASYNC110
                    await trio.sleep(LOOK_S)
            tunnels = sorted(self._tunnels, key=lambda tunnel: tunnel.rtt_s)
            found += list(dict.fromkeys(each.entrance for each in tunnels if valid_address(each.entrance)))[:2]
        return list(dict.fromkeys(found)) or [settings.advertise]

    @property
    def namesakes(self) -> Namesakes:
        """The sites of which two processes have opened tunnels."""
        return self._tunnels.namesakes

    def listener_address(self, site: str, address: bytes, via: str = "") -> bytes:
        """Return the local address that a process here dials to reach the listener `address` at `site`.

        The relay `via` is tried first. Raises MeshError.
        """
        try:
            _, port, cookie = endpoint(address)
        except TransportError:
            return address  # of another backend, which cannot be switched
        return self._brokered(self._broker.address, Destination(site, port, cookie, via))

    def forward(self, site: str, address: bytes) -> str:
        """Return a loopback `HOST:PORT` that leads to the listener `address` at `site`. See `Switching.forward`."""
        if self._settings.outbound is not None:
            raise RequestError(f"{self._settings.site} {self._settings.outbound.reason}, so it opens no port to relay")
        if not self.carries(site) and not (address and site in self._chooser.chosen):
            return ""
        try:
            _, port, cookie = endpoint(address) if address else ("", 0, b"")
        except TransportError as error:
            raise RequestError(str(error)) from None
        return self._brokered(self._broker.forward, Destination(site, port, cookie))

    def _brokered[T](self, make: Callable[[Destination], T], destination: Destination) -> T:
        try:
            return make(destination)
        except OSError as error:
            raise PeerUnreachable(f"no connection to {destination.site} can be made here: {error}") from None

    async def bridge(self, site: str) -> str:
        """Open a tunnel to a directly reachable site, and route all further connections to it through the switch.

        Returns why that failed, or "".
        """
        self._keeper.bridged.add(site)
        self._is_needed.set()
        self._keeper.wake()
        with trio.move_on_after(BRIDGE_S + allowance_s(self._round_trip_s(site))):
            while self._tunnels.get(site) is None:
                await self._tunnels_changed.wait()
            self._publish()
            return ""
        self._keeper.bridged.discard(site)
        return f"{site} takes no tunnel at the port of its peer"

    async def dial_back(self, site: str, address: str) -> str:
        """Test whether `site` accepts connections at `address`. Returns why not, or "".

        If it does not, or `address` is empty, this switch is started, so that the site can open a tunnel to it.
        """
        why = await self._check.dial_back(site, address, self._round_trip_s(site)) if address else ""
        if why or not address:
            self._is_needed.set()
            await self._is_active.wait()
        return why

    def _round_trip_s(self, site: str) -> float:
        rtt = self._gossip.rtts().get(site)
        return 0.0 if rtt is None else rtt.median_s

    async def drop_revoked(self, site: str) -> None:
        """A site's key was revoked: end its tunnels, and everything that is relayed for it or to it."""
        self._keeper.bridged.discard(site)
        self._tunnels.close(site)
        if self._is_active.is_set():
            self._splicer.close(site)
