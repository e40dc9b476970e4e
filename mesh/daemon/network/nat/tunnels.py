"""Tunnels: the lasting connections between daemons, and small messages to any site over one or two of them."""

from __future__ import annotations

import itertools
import logging
import math
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from statistics import median
from typing import Any, Final

import trio

from mesh.daemon.network.nat.messages import (
    FromSite,
    NamesakeSeen,
    RelayState,
    SwitchMessage,
    ToSite,
    TunnelPing,
    TunnelPong,
    as_array,
    pack_message,
    read_message,
)
from mesh.daemon.network.nat.paths import MAX_LISTED, PathKind
from mesh.daemon.network.nat.secure import SecureConnection
from mesh.daemon.network.nat.settings import SwitchSettings
from mesh.daemon.network.nat.sockets import faults_logged, host_of, local_address, remote_address
from mesh.gossip.membership.names import Namesakes
from mesh.rpc.patience import MAX_RTT_S

logger = logging.getLogger(__name__)

PING_S: Final = 1.0
#: While gossip rests, only one in so many pings is sent, unless the last one is unanswered.
REST_PINGS: Final = 15
#: A tunnel ends after this many pings without a received message. Pings are counted instead of seconds, so that a pause
#: of this process does not end tunnels.
SILENT_PINGS: Final = 5
#: From this many such pings a tunnel is suspect: messages avoid it, and it ends as soon as a new tunnel gets through. A
#: router that has restarted drops the packets of older connections without telling either end.
SUSPECT_PINGS: Final = 3
#: Both counts grow by so many round trips: nothing arrives behind a lost packet until TCP has sent it again.
RESEND_ROUND_TRIPS: Final = 3
#: `RelayState` is resent, with current round-trip times, after this many pings.
STATE_PINGS: Final = 30
#: The capacity of a tunnel's send queue. Further messages are dropped, as datagrams are.
QUEUE_MESSAGES: Final = 256
#: The longest message that is forwarded: a datagram of gossip, or the candidates of a rendezvous.
MAX_FORWARDED_BYTES: Final = 2048
#: The most tunnels to one site: both ends may open one at the same moment, while a broken one has not ended yet.
MAX_TO_ONE_SITE: Final = 3
#: The most neighbours in a `RelayState`, so that it stays within the size limit.
MAX_NEIGHBOURS: Final = 768
#: The round-trip time that is assumed until one is measured.
UNMEASURED_S: Final = 1.0
#: How long a process has to answer when another with its key opens a tunnel, and the pause until it is asked again.
CONTEST_S: Final = 2.0


class Tunnel:
    """A long-lived connection to another daemon, with the state that the other end has reported."""

    def __init__(self, connection: SecureConnection, number: int) -> None:
        """Wrap an authenticated connection as a tunnel. Raises OSError if the connection has already ended."""
        self.site = connection.site
        #: Marks the spliced connections that end with this tunnel.
        self.tag = f"#{number}"
        self.process = connection.process
        #: Set by the next pong, and when the tunnel ends.
        self.answered = trio.Event()
        self.dialled = connection.dialled
        self.is_accepted = connection.is_accepted
        self.kind = PathKind.DIRECT if connection.dialled or connection.is_accepted else PathKind.PUNCHED
        #: `HOST:PORT` of this end on this machine, and as the other end sees it.
        self.local, self.seen = local_address(connection.sock), connection.seen
        #: The numeric `HOST:PORT` of the other end.
        self.remote = remote_address(connection.sock)
        #: The sites to which the other end relays, with its round trips in seconds.
        self.neighbours: dict[str, float] = {}
        #: The address at which anybody reaches this site's control port through the other end; empty for none.
        self.entrance = ""
        self.scope = trio.CancelScope()
        self.silent_pings = 0
        self.rtts_s: deque[float] = deque(maxlen=16)
        self._outbox, self.waiting = trio.open_memory_channel[SwitchMessage](QUEUE_MESSAGES)

    @property
    def rtt_s(self) -> float:
        """The minimum of the recent round-trip times."""
        return min(self.rtts_s, default=UNMEASURED_S)

    @property
    def is_suspect(self) -> bool:
        """Whether the other end has been silent for so long that the tunnel should be replaced."""
        return self.silent_pings >= SUSPECT_PINGS + self.resend_pings

    @property
    def usual_rtt_s(self) -> float:
        """The median of the recent round-trip times, which includes queues; 0 until one is measured."""
        return min(median(self.rtts_s), MAX_RTT_S) if self.rtts_s else 0.0

    @property
    def resend_pings(self) -> int:
        """The further pings that may go unanswered on this path."""
        return int(RESEND_ROUND_TRIPS * self.usual_rtt_s / PING_S)

    @property
    def is_translated(self) -> bool:
        """Whether this end dialled the tunnel through NAT, so that the other end sees a different source address."""
        return bool(self.dialled) and host_of(self.seen) != host_of(self.local)

    def post(self, message: SwitchMessage) -> None:
        """Queue a message for sending. It is dropped if the queue is full."""
        with suppress(trio.WouldBlock):
            self._outbox.send_nowait(message)


class TunnelTable:
    """All tunnels of this site."""

    def __init__(
        self,
        settings: SwitchSettings,
        *,
        on_message: Callable[[str, SwitchMessage | None, str], None],
        on_change: Callable[[Tunnel, bool], None],
        entrance: Callable[[str], str] = lambda site: "",
        is_resting: Callable[[], bool] = bool,
    ) -> None:
        """`on_message(site, message, hop)` receives what other sites `send`. Only `hop`, the far end of the tunnel, is
        authenticated. `on_change(tunnel, is_open)` is called when a tunnel opens or ends. For `entrance(site)` see
        `Tunnel.entrance`. `is_resting()` says whether gossip rests.
        """
        self._settings = settings
        self._on_message = on_message
        self._on_change = on_change
        self._entrance = entrance
        self._is_resting = is_resting
        self._by_site: dict[str, list[Tunnel]] = {}
        self._numbers = itertools.count(1)
        self._held_back: Counter[str] = Counter()
        self.namesakes = Namesakes()

    def __iter__(self) -> Iterator[Tunnel]:
        """Every tunnel, a site's newest one last."""
        return iter([tunnel for tunnels in self._by_site.values() for tunnel in tunnels])

    def __len__(self) -> int:
        """The number of sites to which there is a tunnel."""
        return len(self._by_site)

    def get(self, site: str) -> Tunnel | None:
        """The newest tunnel to a site."""
        return self._by_site[site][-1] if site in self._by_site else None

    def lacks(self, site: str) -> bool:
        """Whether there is no tunnel to a site, or its newest is suspect."""
        return (tunnel := self.get(site)) is None or tunnel.is_suspect

    def dialled_address(self, site: str) -> str:
        """The address at which this site has dialled a tunnel to `site`; empty if it has not."""
        return next((tunnel.dialled for tunnel in reversed(self._by_site.get(site, ())) if tunnel.dialled), "")

    def relays_to(self, site: str) -> list[Tunnel]:
        """The tunnels to the sites that relay to `site`, sorted by the round-trip time over both hops."""
        found = [tunnels[-1] for tunnels in self._by_site.values() if site in tunnels[-1].neighbours]
        return sorted(found, key=lambda tunnel: tunnel.rtt_s + tunnel.neighbours[site])

    def paths(self, site: str) -> list[Tunnel]:
        """The tunnels that lead to `site`, best first: the direct tunnel, then the relays'. Suspect ones come last."""
        direct, relays = self.get(site), self.relays_to(site)
        return sorted([direct, *relays] if direct else relays, key=lambda tunnel: tunnel.is_suspect)

    def first_hop(self, site: str) -> Tunnel | None:
        """The tunnel for messages to `site`, if any: the first of `paths`."""
        if (direct := self.get(site)) is not None and not direct.is_suspect:
            return direct  # the usual case, without a search for relays for each datagram
        return next(iter(self.paths(site)), None)

    def send(self, site: str, message: SwitchMessage) -> bool:
        """Send a message, which may be lost. False if there is no path to the site."""
        if (tunnel := self.first_hop(site)) is not None:
            tunnel.post(ToSite(site, as_array(message)))
        return tunnel is not None

    def close(self, site: str) -> None:
        """End the tunnels to a site."""
        for tunnel in self._by_site.get(site, ()):
            tunnel.scope.cancel()

    async def run(self, connection: SecureConnection) -> None:
        """Use a connection as a tunnel until it ends, and close it."""
        with connection.sock, suppress(OSError):
            if await self._hold_back(connection):
                return
            tunnel = Tunnel(connection, next(self._numbers))
            tunnels = self._by_site.setdefault(tunnel.site, [])
            tunnels.append(tunnel)
            for replaced in (*tunnels[:-MAX_TO_ONE_SITE], *(each for each in tunnels if each.is_suspect)):
                replaced.scope.cancel()
            try:
                self._changed(tunnel, is_open=True)
                with tunnel.scope:
                    async with trio.open_nursery() as nursery:
                        nursery.start_soon(self._write, tunnel, connection)
                        nursery.start_soon(self._read, tunnel, connection)
                        await self._ping(tunnel)
                        nursery.cancel_scope.cancel()
            except* OSError as errors:
                logger.debug("the tunnel to %s broke: %s", tunnel.site, errors.exceptions[0])
            finally:
                tunnels.remove(tunnel)
                tunnel.answered.set()
                if not tunnels:
                    del self._by_site[tunnel.site]
                self._changed(tunnel, is_open=False)

    async def _hold_back(self, connection: SecureConnection) -> bool:
        """Keep a clone's connection unused while the process that came first answers. False if it is no clone's.

        Gossip cannot tell the two apart, because outbound-only sites of one name have one address. Raises OSError.
        """
        site, holder, is_clone = connection.site, self.get(connection.site), False
        if holder is None or holder.process == connection.process:
            return False
        if self._held_back[site] >= MAX_TO_ONE_SITE:
            return True
        hosts = host_of(holder.remote), host_of(remote_address(connection.sock))
        self._held_back[site] += 1
        try:
            while await self._answers(holder):
                is_clone = True
                self.namesakes.note(site, *hosts, trio.current_time())
                holder.post(NamesakeSeen(*hosts))
                await connection.send(NamesakeSeen(*hosts))
                await trio.sleep(CONTEST_S)
        finally:
            self._held_back[site] -= 1
        if not is_clone:
            holder.scope.cancel()  # the site has restarted
        return is_clone

    async def _answers(self, tunnel: Tunnel) -> bool:
        if tunnel.answered.is_set():
            tunnel.answered = trio.Event()
        tunnel.post(TunnelPing(trio.current_time()))
        with trio.move_on_after(CONTEST_S + tunnel.usual_rtt_s):
            await tunnel.answered.wait()
            return tunnel in self._by_site.get(tunnel.site, ())
        return False

    def _changed(self, tunnel: Tunnel, *, is_open: bool) -> None:
        for each in self:
            self._post_state(each)
        self._on_change(tunnel, is_open)

    def _post_state(self, tunnel: Tunnel) -> None:
        if self._settings.relay_bytes_per_s:
            neighbours = {each.site: each.rtt_s for each in itertools.islice(self, MAX_NEIGHBOURS)}
            tunnel.post(RelayState({"neighbours": neighbours, "entrance": self._entrance(tunnel.site)}))

    async def _ping(self, tunnel: Tunnel) -> None:
        for count in itertools.count(1):
            if tunnel.silent_pings or count % REST_PINGS == 1 or not self._is_resting():
                tunnel.post(TunnelPing(trio.current_time()))
                tunnel.silent_pings += 1
            if count % STATE_PINGS == 0:
                self._post_state(tunnel)
            await trio.sleep(PING_S)
            if tunnel.silent_pings >= SILENT_PINGS + tunnel.resend_pings:
                return

    async def _write(self, tunnel: Tunnel, connection: SecureConnection) -> None:
        async for message in tunnel.waiting:
            await connection.send(message)

    async def _read(self, tunnel: Tunnel, connection: SecureConnection) -> None:
        while True:
            message = await connection.receive()
            tunnel.silent_pings = 0
            with faults_logged(f"a message from {tunnel.site}"):
                self._handle(tunnel, message)

    def _handle(self, tunnel: Tunnel, message: SwitchMessage | None) -> None:
        match message:
            case TunnelPing(time_s):
                tunnel.post(TunnelPong(time_s))
            case TunnelPong(time_s) if 0 <= (rtt_s := trio.current_time() - time_s) < math.inf:
                tunnel.rtts_s.append(rtt_s)
                tunnel.answered.set()
                if len(tunnel.rtts_s) == 1:
                    for each in self:
                        self._post_state(each)
            case NamesakeSeen(holder, claimant):
                self.namesakes.note(self._settings.site, holder[:64], claimant[:64], trio.current_time())
            case RelayState(state):
                tunnel.neighbours = dict(itertools.islice(state["neighbours"].items(), MAX_LISTED))
                tunnel.entrance = state["entrance"]
            case ToSite(site, inner) if site == self._settings.site:
                self._on_message(tunnel.site, read_message(inner), tunnel.site)
            case ToSite(site, inner) if self._settings.relay_bytes_per_s:
                if (onward := self.get(site)) is not None and _packed_bytes(inner) <= MAX_FORWARDED_BYTES:
                    onward.post(FromSite(tunnel.site, inner))
            case FromSite(site, inner) if site in tunnel.neighbours and site != self._settings.site:
                self._on_message(site, read_message(inner), tunnel.site)


def _packed_bytes(message: list[Any]) -> float:
    try:
        return len(pack_message([[[message]]]))
    except ValueError, TypeError:  # nested too deeply to be sent on
        return math.inf
