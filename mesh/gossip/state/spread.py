"""Pushes new entries from peer to peer until everybody should have them (an epidemic, Demers et al. 1987).

A peer that receives a new page passes it on to `fanout` members, `ROUNDS` times, as long as it has hops left. That is
six copies from each, which reach 99.7 % of a large mesh in about log6(n) hops. (The share s that c copies reach solves
s = 1 - exp(-c s).) Entries also fill free space in other datagrams. Anti-entropy finds the rest. Entries that are not
urgent are left to anti-entropy, which brings them to every peer about once instead of six times.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

from mesh.gossip.protocol.codec import pack_message
from mesh.gossip.protocol.messages import MAX_HOPS, EntryPage

#: How many times each peer pushes a new entry, to `fanout` (three) members each time.
ROUNDS = 2
#: How many other datagrams each peer piggybacks a page on, and the largest page that is piggybacked.
RIDES, RIDE_BYTES = 4, 500
#: Hops added to the logarithmic estimate, to reach the last members.
SPARE_HOPS = 2
#: The most entries being pushed. The oldest are dropped and left to anti-entropy.
MAX_HOT = 256


@dataclass(slots=True)
class _News:
    packed: list[bytes]
    pushes: int
    rides: int
    origin: str


class Spread:
    """The queue of new entries that this peer still has to push to other members."""

    def __init__(self, fanout: int, pages: Callable[[str, str, int], list[EntryPage]]) -> None:
        """Start with an empty queue. `pages(owner, key, hops)` returns an entry's fragments for sending."""
        self._fanout = fanout
        self._pages = pages
        self._hot: dict[tuple[str, str], _News] = {}
        self._rides = 0
        self._pushes = 0

    @property
    def pushing(self) -> bool:
        """Whether any entries are queued to be pushed to other members."""
        return self._pushes > 0

    def publish(self, owner: str, key: str, others: int, *, urgent: bool) -> None:
        """Queue a locally written entry for pushing. `others` is the number of other live members."""
        if others <= self._fanout:
            self._add(owner, key, 0, pushes=1, origin="")
        elif urgent:
            hops = math.ceil(math.log(others + 1, 2 * self._fanout)) + SPARE_HOPS
            self._add(owner, key, min(hops, MAX_HOPS), pushes=ROUNDS, origin="")

    def forward(self, page: EntryPage, source: str) -> None:
        """Queue a new entry received from `source` for forwarding, if `page` has hops left."""
        if page.hops > 0:
            self._add(page.owner, page.key, page.hops - 1, pushes=ROUNDS, origin=source)

    def forget(self, owner: str) -> None:
        """Drop the queued entries of a removed site."""
        for place in [place for place in self._hot if place[0] == owner]:
            self._drop(place)

    def push(self) -> list[tuple[str, str, list[bytes]]]:
        """Take one round of pushes: (owner, site that sent us the entry, packed pages) for each queued entry."""
        pushed = []
        for place, update in list(self._hot.items()):
            if update.pushes > 0:
                update.pushes -= 1
                self._pushes -= 1
                pushed.append((place[0], update.origin, update.packed))
                if not update.pushes and not update.rides:
                    self._drop(place)
        return pushed

    def ride(self, free_bytes: int) -> list[bytes]:
        """Return fragments of queued entries to piggyback on a datagram that has `free_bytes` free."""
        taken: list[bytes] = []
        if not self._rides:
            return taken
        for place, update in list(self._hot.items()):
            if update.rides > 0 and len(update.packed[0]) <= free_bytes:
                free_bytes -= len(update.packed[0])
                taken.append(update.packed[0])
                update.rides -= 1
                self._rides -= 1
                if not update.pushes and not update.rides:
                    self._drop(place)
        return taken

    def _add(self, owner: str, key: str, hops: int, *, pushes: int, origin: str) -> None:
        packed = [pack_message(page) for page in self._pages(owner, key, hops)]
        rides = RIDES if hops and len(packed) == 1 and len(packed[0]) <= RIDE_BYTES else 0
        self._drop((owner, key))
        while len(self._hot) >= MAX_HOT:
            self._drop(next(iter(self._hot)))
        self._hot[owner, key] = _News(packed, pushes, rides, origin)
        self._pushes += pushes
        self._rides += rides

    def _drop(self, place: tuple[str, str]) -> None:
        update = self._hot.pop(place, None)
        if update is not None:
            self._pushes -= update.pushes
            self._rides -= update.rides
