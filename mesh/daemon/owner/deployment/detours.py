"""Decides when a running job reroutes its channels: from a direct path to a relay or back, or to another link.

A ring keeps the paths with which it was opened. If the network model (`topology.network.relays`) prefers another path
for a while, the ring is reopened over it, as a new epoch of the same plan. That costs nothing without live requests,
and otherwise pauses them. So a busy job waits a limited time for an idle moment, unless the change saves most of the
round trip. A link that a site has given up is left at once. So is a path that is said to be cut, if requests get no
tokens over it: its connections would take many seconds to time out. UCX counts as a better path for a ring that began
on TCP because the two transports had not been compared yet.

`Detours` is pure: times and snapshots in, a decision out. `next_move` runs it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, Protocol

import trio

from mesh.common.backoff import Backoff
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.owner.deployment.routes import PREFERENCE, ChannelPath, Pair, Routes
from mesh.daemon.owner.timing import AGAIN_S, MEMORY_S, OUTAGE_S, STEADY_S, TICK_S
from mesh.errors import MeshError
from topology.network.relays import round_trip_s
from topology.snapshot import Snapshot

#: How often a job checks its paths, and for how long another path must have been better: four checks, while the network
#: model is updated every two seconds (`mesh.daemon.network.view.RELAYS_S`).
LOOK_S: Final = 2 * TICK_S
BETTER_S: Final = 3 * LOOK_S
#: How long a busy job waits for an idle moment.
BUSY_S: Final = STEADY_S
#: A busy job does not wait if the change saves both this share of the round trip and this much time: a change that
#: costs two seconds then pays off after a hundred tokens.
LARGE: Final = 0.5
LARGE_S: Final = 20e-3
#: After a change that requests had to wait for, there is no other such change for this long.
REST_S: Final = 2 * STEADY_S
#: A path that failed is not tried again for this long.
BARRED_S: Final = OUTAGE_S
#: The first and the longest pause before transports that nobody has compared are compared again.
COMPARE_S: Final = AGAIN_S / 2
LONGEST_COMPARE_S: Final = MEMORY_S


#: See `ClusterView.interfaces`.
Interfaces = Callable[[str, str], frozenset[str]]


@dataclass(frozen=True, slots=True)
class Better:
    """A better network path between two sites: through the relay `via`, or direct if that is empty.

    `large` says that the path saves much time.
    """

    via: str
    large: bool = False
    #: Whether the link or the relay that the ring is on has most likely failed.
    is_lost: bool = False


@dataclass(frozen=True)
class Move:
    """A proposed rerouting: the new path of each pair of sites, and whether the change may wait for an idle moment."""

    pairs: Mapping[Pair, Better]
    may_wait: bool

    def __str__(self) -> str:
        parts = [f"{a} - {b} {f'through {to.via}' if to.via else 'directly'}" for (a, b), to in self.pairs.items()]
        return ", ".join(parts)


class Detours:
    """Tracks the network paths of one ring over all of its epochs, and proposes better ones."""

    def __init__(self) -> None:
        self.paths: tuple[ChannelPath, ...] = ()
        self._since: dict[Pair, tuple[str, float]] = {}
        self._kept: dict[Pair, tuple[str, float]] = {}
        self._rest_s = -math.inf

    def begin(self, paths: Iterable[ChannelPath]) -> None:
        """Record the network paths that the ring's channels use at the start of an epoch."""
        self.paths = tuple(paths)
        self._since = {}

    def kept(self, now: float) -> dict[Pair, str]:
        """Map each pair of sites whose rerouting failed to the relay that it is pinned to (empty: the direct path)."""
        return {pair: via for pair, (via, until_s) in self._kept.items() if now < until_s}

    def failed(self, move: Move, now: float) -> None:
        """Record that a rerouting failed, which pins its pairs of sites to their current paths for `BARRED_S`."""
        used = {path.pair: path.via for path in self.paths}
        self._kept |= {pair: (used[pair], now + BARRED_S) for pair in move.pairs if pair in used}

    def moved(self, now: float, *, busy: bool) -> None:
        """Record the start of a rerouting.

        If it pauses running requests (`busy`), the next rerouting that would do so is deferred by `REST_S`.
        """
        if busy:
            self._rest_s = now + REST_S

    def look(
        self, snapshot: Snapshot, now: float, interfaces: Interfaces = lambda *_: frozenset(), *, is_stuck: bool = False
    ) -> Move | None:
        """Propose rerouting the ring over network paths that have been better for `BETTER_S`; None if there are
        none. The ring `is_stuck` if it has requests, and none has had a token since the last look.
        """
        kept = self.kept(now)
        relinked = {
            path.pair: Better("", is_lost=not path.interfaces <= chosen)
            for path in self.paths
            if not path.via and (chosen := interfaces(*path.pair)) != path.interfaces
        }
        if lost := {pair: to for pair, to in relinked.items() if to.is_lost}:
            return Move(lost, may_wait=False)
        found = relinked | _better(snapshot, self.paths, is_stuck=is_stuck)
        better = {pair: to for pair, to in found.items() if pair not in kept}
        if lost := {pair: to for pair, to in better.items() if to.is_lost}:
            return Move(lost, may_wait=False)
        self._since = {
            pair: former if (former := self._since.get(pair)) and former[0] == to.via else (to.via, now)
            for pair, to in better.items()
        }
        due = {pair: to for pair, to in better.items() if now - self._since[pair][1] >= BETTER_S}
        if not due:
            return None
        waited_s = now - min(self._since[pair][1] for pair in due)
        hurry = waited_s >= BETTER_S + BUSY_S or any(to.large for to in due.values())
        return Move(due, may_wait=now < self._rest_s or not hurry)


def _better(snapshot: Snapshot, paths: Iterable[ChannelPath], *, is_stuck: bool) -> dict[Pair, Better]:
    """Find the pairs of sites for which the network model has a better path than the one in use."""
    found = {}
    for path in paths:
        both = snapshot.both_ways(*path.pair)
        if both and both[0].via != path.via:
            now_s, then_s = (round_trip_s(snapshot, path.pair, via) for via in (path.via, both[0].via))
            saved_s = now_s - then_s if math.isfinite(now_s) else 0.0
            is_lost = is_stuck and math.isinf(now_s) and math.isfinite(then_s)
            found[path.pair] = Better(both[0].via, saved_s > max(LARGE_S, LARGE * now_s), is_lost)
        elif both and path.may_upgrade and all(link.transport == "ucx" for link in both):
            found[path.pair] = Better("")
    return found


class Requests(Protocol):
    """The view of a `RingTraffic` that rerouting needs: its live requests, their tokens, and a wait for idleness."""

    @property
    def live(self) -> Sequence[object]: ...
    @property
    def tokens_total(self) -> int: ...
    async def idle(self) -> None: ...


async def compare_transports(view: ClusterView, paths: Iterable[ChannelPath]) -> None:
    """Have these paths' sites compare their transports, until gossip has each result. Far sites measure nothing."""
    undecided = {(path.connector, path.acceptor) for path in paths if path.may_upgrade}
    backoff = Backoff(COMPARE_S, LONGEST_COMPARE_S)
    while undecided:
        await trio.sleep(backoff.next_s())
        undecided -= {(link.source, link.target) for link in view.recent().links if link.transport}
        for connector, acceptor in sorted(undecided):
            with suppress(MeshError):
                await view.peer(connector).measure(acceptor, PREFERENCE)


async def next_move(view: ClusterView, detours: Detours, requests: Requests) -> Move:
    """Wait until the ring should be reopened over better paths, and return the move once those paths are verified."""
    waiting = False
    proven: dict[Pair, str] = {}
    while True:
        had_requests, tokens = bool(requests.live), requests.tokens_total
        with trio.move_on_after(LOOK_S):
            if waiting:
                await requests.idle()
            else:
                await trio.sleep_forever()
        is_stuck = had_requests and bool(requests.live) and requests.tokens_total == tokens
        move = detours.look(view.recent(), trio.current_time(), view.interfaces, is_stuck=is_stuck)
        waiting = False
        if move is None:
            continue
        wanted = {pair: to.via for pair, to in move.pairs.items()}
        if wanted != proven and not await _exists(view, detours.paths, move):
            detours.failed(move, trio.current_time())
            continue
        proven = wanted
        waiting = move.may_wait and bool(requests.live)
        if not waiting:
            detours.moved(trio.current_time(), busy=bool(requests.live))
            return move


async def _exists(view: ClusterView, paths: Iterable[ChannelPath], move: Move) -> bool:
    """Set up the paths of a proposed rerouting, and return whether any channel really gets another path.

    A relay may refuse.
    """
    routes, other = Routes(view), False
    for path in paths:
        if path.pair in move.pairs:
            try:
                route = await routes.find(path.connector, path.acceptor, path.wanted, path.offered)
            except MeshError:
                return False
            other = other or (route.via, route.interfaces) != (path.via, path.interfaces)
            other = other or (path.may_upgrade and route.backend == "ucx")
    return other
