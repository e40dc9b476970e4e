"""The UDP socket of a gossip peer: datagrams to and from "host:port".

Names are resolved in the background. Meanwhile datagrams go to a name's last address, and the first one waits. For
simulations, datagrams can be delayed and paths cut.
"""

from __future__ import annotations

import errno
import heapq
import math
import os
import socket
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from typing import Any, Protocol

import trio

from mesh.common.address import join_address, split_address
from mesh.common.resolver import FRESH_S
from mesh.common.trio_resolver import resolve
from mesh.errors import AddressInUse, ConfigError
from mesh.gossip.config import MAX_DATAGRAM_BYTES

#: How long a resolved host name is cached, and the size of that cache.
RESOLVED_S, MAX_RESOLVED = 30.0, 4096
#: After this many datagrams without any from its address, a name may have moved, and is cached for `FRESH_S` only.
UNANSWERED = 4
#: Datagrams read in a row before yielding to other tasks.
READ_BURST = 64
#: epoll's timeouts are whole milliseconds, rounded up. For a delayed datagram that would be half a millisecond at each
#: end, so the last millisecond is spent polling the clock.
EARLY_S = 0.001
#: The prefix of IPv4 addresses on a socket for both families.
_MAPPED = "::ffff:"


class Datagrams(Protocol):
    """A datagram transport: `Udp`, or a virtual network in simulations. `errors` counts failures by kind."""

    errors: Counter[str]

    @property
    def address(self) -> str:
        """The "host:port" at which datagrams arrive."""
        ...

    def run_in(self, nursery: trio.Nursery, arrived: Callable[[], None]) -> None:
        """Start the background tasks in `nursery`. They call `arrived` whenever `received` has datagrams."""
        ...

    def received(self) -> Iterator[tuple[bytes, str]]:
        """Some of the datagrams that have arrived, with their sources. Does not wait."""
        ...

    def send(self, address: str, data: bytes) -> None:
        """Send a datagram, or queue it for delayed sending. Never raises."""
        ...

    def due_s(self) -> float:
        """Return when the next delayed datagram is due, which is when to call `send_held`."""
        ...

    async def send_held(self) -> None:
        """Send the delayed datagrams that are due."""
        ...

    def close(self) -> None:
        """Stop sending and receiving."""
        ...


class Udp:
    """Sends and receives gossip datagrams on a UDP socket. Use from trio's thread only."""

    def __init__(
        self,
        sock: socket.socket,
        clock: Callable[[], float],
        *,
        delays: Mapping[str, float],
        cut: Collection[str],
    ) -> None:
        """Take ownership of the bound socket `sock`.

        `delays` maps addresses to the seconds by which datagrams to them are delayed. Nothing is exchanged with the
        addresses in `cut`.
        """
        sock.setblocking(False)
        self.errors: Counter[str] = Counter()
        self._sock = sock
        self._is_dual = sock.getsockname()[0] == "::"
        self._clock = clock
        self._delays = delays
        self._cut = cut
        self._held: list[tuple[float, int, str, bytes]] = []
        self._count = 0
        #: When each address was resolved (infinity for a numeric one), and to what.
        self._resolved: dict[str, tuple[float, tuple[tuple[Any, ...], ...]]] = {}
        #: The datagrams sent to each address of a name since the last one came from there.
        self._unanswered: Counter[str] = Counter()
        #: Whether any host name resolves to several addresses. If so, `_responsive` records the sources of datagrams.
        self._several = False
        self._responsive: dict[str, None] = {}
        self._turn = 0
        self._resolving: set[str] = set()
        self._nursery: trio.Nursery | None = None

    @property
    def address(self) -> str:
        """The "host:port" that the socket is bound to."""
        name = self._sock.getsockname()
        return join_address(name[0], name[1])

    def run_in(self, nursery: trio.Nursery, arrived: Callable[[], None]) -> None:
        """Start receiving and resolving host names in `nursery`. Until then, datagrams to host names are dropped."""
        self._nursery = nursery
        nursery.start_soon(self._read, arrived)

    def close(self) -> None:
        """Close the socket. Delayed datagrams are lost."""
        self._sock.close()

    # ---------------------------------------------------------------- receiving

    async def _read(self, arrived: Callable[[], None]) -> None:
        while True:
            await trio.lowlevel.wait_readable(self._sock)
            arrived()

    def received(self) -> Iterator[tuple[bytes, str]]:
        """Read up to `READ_BURST` pending datagrams, with their source addresses, without blocking."""
        for _ in range(READ_BURST):
            try:
                data, source = self._sock.recvfrom(MAX_DATAGRAM_BYTES + 1)
            except BlockingIOError, InterruptedError:
                return
            except OSError:  # the kernel reports an earlier datagram of ours as undeliverable; probes notice that too
                self.errors["send_errors"] += 1
                continue
            address = join_address(source[0].removeprefix(_MAPPED), source[1])
            if self._several and len(self._responsive) < MAX_RESOLVED:
                self._responsive[address] = None
            self._unanswered.pop(address, None)
            if address not in self._cut:
                yield data, address

    # ---------------------------------------------------------------- sending

    def send(self, address: str, data: bytes) -> None:
        """Send a datagram, or delay it. Failures are counted; nothing is raised."""
        if address in self._cut:
            return
        delay_s = self._delays.get(address, 0.0)
        if delay_s > 0.0:
            self._count += 1
            heapq.heappush(self._held, (self._clock() + delay_s, self._count, address, data))
        else:
            self._send(address, data)

    def due_s(self) -> float:
        """Return when to call `send_held`; infinity if nothing is delayed."""
        return self._held[0][0] - EARLY_S if self._held else math.inf

    async def send_held(self) -> None:
        """Send the delayed datagrams that are due."""
        while self.due_s() <= self._clock():
            now = self._clock()
            while self._held and self._held[0][0] <= now:
                _, _, address, data = heapq.heappop(self._held)
                self._send(address, data)
            await trio.lowlevel.checkpoint()

    def _send(self, address: str, data: bytes) -> None:
        known = self._resolved.get(address)
        if known is None:
            numeric = _numeric(address, socket.AF_INET if self._is_dual and "[" not in address else self._sock.family)
            if numeric is not None:
                known = self._resolved[address] = (math.inf, (numeric,))
        if known is None:
            self._start_resolving(address, data)
            return
        resolved_s, places = known
        place = self._chosen(places)
        if resolved_s < math.inf:
            numeric_address = join_address(place[0], place[1])
            self._unanswered[numeric_address] += 1
            if self._clock() - resolved_s > (FRESH_S if self._unanswered[numeric_address] > UNANSWERED else RESOLVED_S):
                self._start_resolving(address, b"")
        if self._is_dual and ":" not in place[0]:
            place = (_MAPPED + place[0], place[1])
        try:
            self._sock.sendto(data, place)
        except OSError:  # no route, no buffer: like a datagram lost on the way
            self.errors["send_errors"] += 1

    def _chosen(self, places: tuple[tuple[Any, ...], ...]) -> tuple[Any, ...]:
        """Pick one of a host name's addresses: one that we have received from, or else round-robin."""
        if len(places) == 1:
            return places[0]
        self._turn += 1
        responsive = (place for place in places if join_address(place[0], place[1]) in self._responsive)
        return next(responsive, places[self._turn % len(places)])

    def _start_resolving(self, address: str, data: bytes) -> None:
        if address not in self._resolving and self._nursery is not None:
            self._resolving.add(address)
            self._nursery.start_soon(self._resolve, address, data)

    async def _resolve(self, address: str, data: bytes) -> None:
        """Resolve a host name in the background, then send the datagram that waited for it, if any."""
        endpoints = []
        with suppress(OSError):
            endpoints = await resolve(*split_address(address))
        self._resolving.discard(address)
        places = tuple(place for family, place in endpoints if self._is_dual or family == self._sock.family)
        if not places:
            self.errors["unresolved"] += 1
            return
        if max(len(self._resolved), len(self._unanswered)) > MAX_RESOLVED:
            self._resolved.clear()
            self._unanswered.clear()
        self._several = self._several or len(places) > 1
        for name, number in (place[:2] for place in places):  # an address stays preferred only if it responds again
            self._responsive.pop(join_address(str(name), int(number)), None)
        self._resolved[address] = (self._clock(), places)
        if data:
            self._send(address, data)


def bind(address: str) -> socket.socket:
    """Bind a UDP socket to "host:port". Raises AddressInUse if the port is taken, ConfigError for other failures."""
    host, port = split_address(address)
    try:
        family, kind, protocol, _, place = socket.getaddrinfo(
            host, port, type=socket.SOCK_DGRAM, flags=socket.AI_PASSIVE
        )[0]
        own = socket.socket(family, kind, protocol)
    except (OSError, UnicodeError) as error:
        raise ConfigError(f"listen {address}: {getattr(error, 'strerror', None) or error}") from None
    try:
        own.bind(place)
    except OSError as error:
        own.close()
        if error.errno == errno.EADDRINUSE:
            raise AddressInUse(f"{address}/udp is taken: stop the other peer or choose another --listen") from None
        raise ConfigError(f"listen {address}: {error.strerror or error}") from None
    return own


def duplicate(sock: socket.socket | trio.socket.SocketType) -> socket.socket:
    """Duplicate a socket's descriptor. Closing the duplicate leaves the original bound."""
    return socket.socket(fileno=os.dup(sock.fileno()))


def _numeric(address: str, family: int) -> tuple[Any, ...] | None:
    """Convert "host:port" to a socket address. Returns None unless the host is an IP literal of this `family`."""
    host, port = split_address(address)
    try:
        socket.inet_pton(family, host)
    except OSError:
        return None
    return (host, port)
