"""The virtual network between simulated processes: datagrams, and ordered streams that behave as TCP does.

A `Trouble` is a fault of some paths: it delays, drops, duplicates, reorders or blocks their packets. Several add up.
"""

from __future__ import annotations

import math
import random
import struct
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from hashlib import sha256
from typing import Any, Final

import trio

from simulations.clock import VirtualClock
from simulations.peers.virtual.process import VirtualProcess

#: One-way latency between two processes of one machine or site.
INSIDE_S: Final = 50e-6
#: TCP's first retransmission timeout (Linux's minimum), which then doubles; and its maximum here.
AGAIN_S, LONGEST_AGAIN_S = 0.2, 5.0
#: How long TCP retransmits. Linux gives up after 15 minutes, but every caller here has given up long before.
GIVE_UP_S: Final = 60.0
#: How many datagrams the kernel buffers for a process that does not read.
SOCKET_DATAGRAMS: Final = 200
#: Kinds of routers. Two sites behind routers need a relay if one of these is symmetric.
HOME, SYMMETRIC = "home", "symmetric"

_NOTE = struct.Struct("<dI")
#: A callback that takes a time and a description of what happened.
Note = Callable[[float, str], None]


@dataclass(frozen=True)
class Trouble:
    """A fault of the paths from `sources` to `targets`; None means every site.

    `loss`, `doubled`, `late` and `corrupted` are shares of packets.
    """

    sources: frozenset[str] | None = None
    targets: frozenset[str] | None = None
    #: Whether the reverse paths are affected too.
    both: bool = True
    #: Whether the paths between two of the `sources` are affected too.
    inner: bool = True
    blocked: bool = False
    loss: float = 0.0
    delay_s: float = 0.0
    doubled: float = 0.0
    late: float = 0.0
    #: The maximum extra delay of a `late` packet, which others then overtake.
    late_s: float = 0.0
    corrupted: float = 0.0
    #: The bandwidth of each connection.
    bytes_per_s: float = math.inf

    def covers(self, source: str, target: str) -> bool:
        """Whether this fault affects the path from `source` to `target`."""
        if not self.inner and self.sources is not None and {source, target} <= self.sources:
            return False
        return self._there(source, target) or (self.both and self._there(target, source))

    def _there(self, source: str, target: str) -> bool:
        return (self.sources is None or source in self.sources) and (self.targets is None or target in self.targets)


@dataclass(frozen=True, slots=True)
class VirtualPath:
    """The current delay and impairments of the path from one site to another."""

    delay_s: float
    blocked: bool = False
    loss: float = 0.0
    doubled: float = 0.0
    late: float = 0.0
    late_s: float = 0.0
    corrupted: float = 0.0
    bytes_per_s: float = math.inf


class PeerNetwork:
    """The network between simulated processes.

    `latency_s` is the one-way latency of each ordered pair of sites, and `jitter` the maximum fraction that is added to
    it. A pair without a latency is not connected. `note` is called with what happens, for a trace.
    """

    def __init__(
        self,
        clock: VirtualClock,
        chance: random.Random,
        latency_s: Mapping[tuple[str, str], float],
        *,
        jitter: float = 0.0,
        note: Note | None = None,
    ) -> None:
        self.clock = clock
        self.chance = chance
        #: How many messages have been sent so far, and how many have arrived.
        self.sent = 0
        self.arrived = 0
        #: Datagram sockets and servers by address; and the sites whose machines are without power.
        self.sockets: dict[str, Socket] = {}
        self.servers: dict[str, Any] = {}
        self.dark: set[str] = set()
        #: How often each machine has lost power, and with it the state of its connections.
        self.outages: Counter[str] = Counter()
        #: How often each site has got a new IP address, which ends its connections to other sites.
        self.renumbered: Counter[str] = Counter()
        #: How often each site's peer has moved to an address that the others do not know.
        self.moves: Counter[str] = Counter()
        #: The kind of router of each site that can only dial out.
        self.routers: Mapping[str, str] = {}
        #: By ordered pair of sites, the bytes/s and the packet loss of the links that have such a limit.
        self.bandwidths: Mapping[tuple[str, str], float] = {}
        self.losses: Mapping[tuple[str, str], float] = {}
        #: The site of each machine that runs no peer. Such a machine has its site's links, but power of its own.
        self.homes: dict[str, str] = {}
        #: The sites that have relayed between two open sites so far.
        self.relays: set[str] = set()
        #: The site that relays the connections of two open sites while their own link is blocked.
        self._detours: dict[frozenset[str], str] = {}
        #: The relay of each pair that needs one, and how often it has lost one.
        self._relays: dict[frozenset[str], str] = {}
        self._lost_relays: Counter[frozenset[str]] = Counter()
        self.latency_s = latency_s
        self._jitter = jitter
        self._troubles: dict[object, Trouble] = {}
        self._paths: dict[tuple[str, ...], VirtualPath] = {}
        self._hash = sha256()
        self._note = note

    def address(self, site: str) -> str:
        """The present `host:port` of a site's peer."""
        return f"{site}:{7700 + self.moves.get(site, 0)}"

    def answers(self, source: str, address: str) -> bool:
        """Whether a running peer at `address` would answer the site `source` now."""
        server, target = self.servers.get(address), address.partition(":")[0]
        is_running = server is not None and not server.process.stopped
        return is_running and self.reaches(source, target) and self.reaches(target, source)

    def resets(self, one: str, other: str) -> int:
        """How often the network has ended all connections between two sites."""
        if one == other:
            return 0
        return self.renumbered.get(one, 0) + self.renumbered.get(other, 0) + self.lost_relays(one, other)

    def trouble(self, key: object, trouble: Trouble | None) -> None:
        """Start a fault under `key`, or end the fault with that key if `trouble` is None."""
        self._paths.clear()
        if trouble is None:
            self._troubles.pop(key, None)
        else:
            self._troubles[key] = trouble

    def heal(self) -> None:
        """End all faults of the network's paths."""
        self._troubles.clear()
        self._paths.clear()

    def cut_power(self, sites: Collection[str]) -> None:
        """Power off the machines of these sites. They stay off until they are removed from `dark`."""
        self.dark.update(sites)
        self.outages.update(sites)

    def path(self, source: str, target: str) -> VirtualPath:
        """The path from one site to another as it is now."""
        own = self._paths.get((source, target)) or self._own_path(source, target)
        if own.blocked and (relay := self._detours.get(frozenset((source, target)))):
            legs = self._own_path(source, relay), self._own_path(relay, target)
            if self.address(relay) in self.servers and not any(leg.blocked for leg in legs):
                return replace(self._path_over(source, relay, target), blocked=False)
        return own

    def detour(self, one: str, other: str, relay: str) -> None:
        """Have `relay` carry the connections between two sites from now on, while their own link is blocked."""
        self._detours[frozenset((one, other))] = relay
        self.relays.add(relay)

    def needs_detour(self, source: str, target: str) -> bool:
        """Whether a pair has had a relay, and its own link is blocked."""
        return (
            bool(self._detours)
            and frozenset((source, target)) in self._detours
            and self._own_path(source, target).blocked
        )

    def _own_path(self, source: str, target: str) -> VirtualPath:
        found = self._paths.get((source, target))
        if found is None:
            if self.needs_relay(source, target):
                return self._relayed(source, target)
            found = self._paths[source, target] = self.direct_path(source, target)
        return found

    def direct_path(self, source: str, target: str) -> VirtualPath:
        """The link from one site to another with its faults, whatever their routers and relays do."""
        source, target = pair = self.homes.get(source, source), self.homes.get(target, target)
        if source == target:
            return VirtualPath(INSIDE_S)
        if pair not in self.latency_s:
            return VirtualPath(0.0, blocked=True)
        here = [each for each in self._troubles.values() if each.covers(source, target)]
        return VirtualPath(
            self.latency_s[source, target] + sum(each.delay_s for each in here),
            any(each.blocked for each in here),
            1.0 - math.prod(1.0 - each.loss for each in here) * (1.0 - self.losses.get(pair, 0.0)),
            max((each.doubled for each in here), default=0.0),
            max((each.late for each in here), default=0.0),
            max((each.late_s for each in here), default=0.0),
            max((each.corrupted for each in here), default=0.0),
            min([self.bandwidths.get(pair, math.inf), *(each.bytes_per_s for each in here)]),
        )

    def needs_relay(self, one: str, other: str) -> bool:
        """Whether two sites need a relay, because NAT hole punching between them is impossible."""
        kinds = self.routers.get(one), self.routers.get(other)
        return one != other and None not in kinds and SYMMETRIC in kinds

    def lost_relays(self, one: str, other: str) -> int:
        """How often a pair of sites has lost its relay, and with it all connections between the two."""
        if not self.routers or not self.needs_relay(one, other):
            return 0
        self._relay(one, other)
        return self._lost_relays[frozenset((one, other))]

    def _relay(self, one: str, other: str) -> str:
        """The pair's relay: the current one while it is usable, else the nearest usable public site; empty for none."""
        pair = frozenset((one, other))

        def is_usable(site: str) -> bool:
            return site not in self.routers and all(self.reaches(site, end) and self.reaches(end, site) for end in pair)

        current = self._relays.get(pair)
        if current and self.address(current) in self.servers and is_usable(current):
            return current
        usable = list(filter(is_usable, (address.partition(":")[0] for address in self.servers)))
        if current not in usable:
            self._lost_relays[pair] += bool(current)
            way_s = {site: self.latency_s[one, site] + self.latency_s[site, other] for site in sorted(usable)}
            self._relays[pair] = min(way_s, key=way_s.__getitem__, default="")
        return self._relays[pair]

    def _relayed(self, source: str, target: str) -> VirtualPath:
        """The path over the pair's relay, with the faults of both links and of the pair itself."""
        route = source, self._relay(source, target), target
        if route not in self._paths:
            self._paths[route] = self._path_over(*route)
        return self._paths[route]

    def _path_over(self, source: str, relay: str, target: str) -> VirtualPath:
        own = self.direct_path(source, target)
        if not relay:
            return replace(own, blocked=True)
        first, second = self._own_path(source, relay), self._own_path(relay, target)
        return replace(
            own,
            delay_s=own.delay_s - self.latency_s.get((source, target), 0.0) + first.delay_s + second.delay_s,
            loss=1.0 - (1.0 - own.loss) * (1.0 - first.loss) * (1.0 - second.loss),
            bytes_per_s=min(own.bytes_per_s, first.bytes_per_s, second.bytes_per_s),
        )

    def reaches(self, source: str, target: str) -> bool:
        """Whether anything gets from one site to another now."""
        return source == target or not (self.path(source, target).blocked or source in self.dark or target in self.dark)

    def delay_s(self, path: VirtualPath) -> float:
        """The one-way delay, in seconds, of a packet that is sent now between two sites."""
        delay_s = path.delay_s * (1.0 + self._jitter * self.chance.random())
        if path.late and self.chance.random() < path.late:
            delay_s += path.late_s * self.chance.random()
        return delay_s

    def note(self, what: str, size: int = 0, *, shown: bool = True) -> None:
        """Add something that happened to the hash and, where it is worth reading, to the trace. `size`: bytes sent."""
        self._hash.update(_NOTE.pack(self.clock.now_s, size) + what.encode())
        if shown and self._note is not None:
            self._note(self.clock.now_s, what)

    @property
    def trace(self) -> str:
        """A hash of everything that happened so far."""
        return self._hash.hexdigest()

    # ---------------------------------------------------------------- datagrams

    def datagram(self, process: VirtualProcess, source: str, address: str, data: bytes) -> None:
        """Send a datagram from one address to another, if the process still lives."""
        target = self.sockets.get(address)
        if not process.alive or target is None:
            return
        self.sent += 1
        if self.needs_detour(process.place, target.process.place):
            return  # a relay between open sites carries only connections
        path = self.path(process.place, target.process.place)
        for _ in range(1 + (path.doubled > 0 and self.chance.random() < path.doubled)):
            if path.corrupted and self.chance.random() < path.corrupted:
                data = self._corrupt(data)
            if not path.loss or self.chance.random() >= path.loss:
                self.clock.at(self.clock.now_s + self.delay_s(path), self._deliver, process, source, target, data)

    def _corrupt(self, data: bytes) -> bytes:
        at = self.chance.randrange(len(data))
        return data[:at] + bytes([data[at] ^ self.chance.randrange(1, 256)]) + data[at + 1 :]

    def _deliver(self, process: VirtualProcess, source: str, target: Socket, data: bytes) -> None:
        if self.reaches(process.place, target.process.place):
            self.arrived += 1
            self._hash.update(_NOTE.pack(self.clock.now_s, len(data)) + source.encode())
            target.process.deliver(target.take, data, source)


class Socket:
    """A datagram socket: implements `mesh.gossip.udp.Datagrams`."""

    def __init__(self, network: PeerNetwork, process: VirtualProcess, address: str) -> None:
        self.address = address
        self.process = process
        self.errors: Counter[str] = Counter()
        self._network = network
        self._arrived: deque[tuple[bytes, str]] = deque(maxlen=SOCKET_DATAGRAMS)
        self._nursery: trio.Nursery | None = None
        self._tell: Callable[[], None] = lambda: None
        network.sockets[address] = self

    def take(self, data: bytes, source: str) -> None:
        """Queue a datagram that has arrived. If the buffer is full, the oldest is dropped."""
        self._arrived.append((data, source))
        try:
            self._tell()
        except Exception as error:
            assert self._nursery is not None
            self._nursery.start_soon(_fail, error)  # it ends the process, as it would if a task had read the datagram

    def run_in(self, nursery: trio.Nursery, arrived: Callable[[], None]) -> None:
        """Register `arrived` as the callback for each datagram that arrives from now on."""
        self._nursery, self._tell = nursery, arrived

    def received(self) -> Iterator[tuple[bytes, str]]:
        """Yield and remove the queued datagrams."""
        while self._arrived:
            yield self._arrived.popleft()

    def send(self, address: str, data: bytes) -> None:
        """Send a datagram."""
        self._network.datagram(self.process, self.address, address, data)

    def due_s(self) -> float:
        """When the next delayed datagram is due: always infinity, because this socket delays none."""
        return math.inf

    async def send_held(self) -> None:
        """Does nothing: this socket never delays a datagram."""

    def close(self) -> None:
        """Stop receiving, and release the address."""
        self._tell = lambda: None
        if self._network.sockets.get(self.address) is self:
            del self._network.sockets[self.address]


async def _fail(error: Exception) -> None:
    raise error


class VirtualStream:
    """One direction of a connection, from one site to another: what is sent arrives once and in order, or it breaks.

    `deliver` takes each item at the other end. `on_break` is called if nothing got through for `GIVE_UP_S`, or if the
    other machine has lost its power since, and so knows of no such connection.
    """

    def __init__(
        self,
        network: PeerNetwork,
        ends: tuple[str, str],
        deliver: Callable[..., object],
        on_break: Callable[[], object] = lambda: None,
        give_up_s: float = GIVE_UP_S,
    ) -> None:
        self._network = network
        self._ends = ends
        self._deliver = deliver
        self._on_break = on_break
        self.give_up_s = give_up_s
        #: When each item arrives at the earliest, its size, and the item.
        self._queue: deque[tuple[float, int, tuple[Any, ...]]] = deque()
        self._again_s = AGAIN_S
        self._since_s = math.inf
        self._closed = False
        self._outages = self._count_outages()
        self._is_relayed = network.needs_detour(*ends)

    def _count_outages(self) -> tuple[int, int]:
        source, target = self._ends
        outages = self._network.outages
        return outages.get(source, 0), outages.get(target, 0) + self._network.resets(source, target)

    def send(self, *item: Any, size_bytes: int = 0) -> None:
        """Send an item to the other end of the simulated connection, reliably and in order."""
        if self._closed:
            return
        self._network.sent += 1
        path = self._network.path(*self._ends)
        due_s = self._network.clock.now_s + self._network.delay_s(path)
        self._queue.append((due_s, size_bytes, item))
        if len(self._queue) == 1:
            self._transmit(due_s, size_bytes)

    def close(self) -> None:
        """Close the stream, and drop the items in flight."""
        self._closed = True
        self._queue.clear()

    def _transmit(self, from_s: float, left_bytes: float) -> None:
        """Send the first item's bytes a second at a time, because the bandwidth may change meanwhile."""
        bytes_per_s = self._network.path(*self._ends).bytes_per_s
        if left_bytes <= bytes_per_s:
            self._network.clock.at(from_s + left_bytes / bytes_per_s, self._arrive)
        elif not self._closed:
            self._network.clock.at(from_s + 1.0, self._transmit, from_s + 1.0, left_bytes - bytes_per_s)

    def _arrive(self) -> None:
        if self._closed or not self._queue:
            return
        network, now_s = self._network, self._network.clock.now_s
        outages = self._count_outages()
        if self._ends[0] in network.dark or outages[0] != self._outages[0]:
            self.close()  # it was in the memory of a machine that lost its power
            return
        loss = network.path(*self._ends).loss
        lacks_relay = not self._is_relayed and network.needs_detour(*self._ends)
        if lacks_relay or not network.reaches(*self._ends) or (loss and network.chance.random() < loss):
            self._since_s = min(self._since_s, now_s)
            if now_s - self._since_s > self.give_up_s:
                self.close()
                self._on_break()
                return
            network.clock.at(now_s + self._again_s, self._arrive)
            self._again_s = min(2 * self._again_s, LONGEST_AGAIN_S)
            return
        if outages != self._outages:
            self.close()
            self._on_break()
            return
        self._again_s, self._since_s = AGAIN_S, math.inf
        _, _, item = self._queue.popleft()
        if self._queue:
            due_s, size_bytes, _ = self._queue[0]
            self._transmit(max(now_s, due_s), size_bytes)
        network.arrived += 1
        self._deliver(*item)
