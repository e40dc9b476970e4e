"""Decides which block to request from which source next. Pure.

Each source has a window of outstanding requests. A source with a free slot gets the next unrequested block that it has.
So a fast source does more, and a slow one delays only its own window. When no such block is left, an idle source takes
over blocks from the source that would need longest for them (BitTorrent's endgame). The requests of a lost source go to
others.

Like TCP's, the window adapts to the link: it is twice the data that arrives within the minimum request latency. So it
doubles every round trip until the link is saturated, and stays there.
"""

from __future__ import annotations

import math
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from itertools import islice

#: A source's initial and maximum window, in blocks. 64 MiB is twice what fills 1 Gbit/s at 270 ms.
FIRST_WINDOW, MAX_WINDOW = 4, 64
#: The weight of the newest second in a measured rate.
_SMOOTHING = 0.3
#: A source is stalled if nothing arrived for this long although much was requested; longer if its blocks take longer.
STALL_S, STALL_BLOCKS, MAX_STALL_S = 3.0, 8.0, 30.0
#: A block is taken over if its source would need this many times as long as the idle one, and at least this long. A
#: smaller gain is not worth sending the block twice.
_TAKE_OVER, _TAKE_OVER_S = 1.5, 0.1
#: How many of the missing blocks are searched for one that no peer has.
_LOOK_AHEAD = 2048


@dataclass
class _Source:
    has: Callable[[int], bool]
    received_at: float
    refused: set[int] = field(default_factory=set)
    asked: OrderedDict[int, float] = field(default_factory=OrderedDict)
    rate: float = 0.0
    latency_s: float = math.inf
    counted_at: float = 0.0
    counted_bytes: int = 0
    #: When a part of a block last arrived.
    heard_at: float = -math.inf
    #: The blocks to request from this source, in order. Searching all missing blocks for each request would take
    #: seconds if a source has only the last layers of a large model.
    candidates: deque[int] = field(default_factory=deque)

    def gives(self, block: int) -> bool:
        return self.has(block) and block not in self.refused


class Puller:
    """Decides which block of a download to request from which source next.

    `sizes(block)` returns a block's size in bytes. `is_taken(block)` says that another download is getting it. Times
    are seconds on any one clock.
    """

    def __init__(
        self, wanted: Iterable[int], sizes: Callable[[int], int], is_taken: Callable[[int], bool] = lambda block: False
    ) -> None:
        self._is_taken = is_taken
        self._left: OrderedDict[int, None] = OrderedDict.fromkeys(wanted)
        self._sizes = sizes
        self._sources: dict[str, _Source] = {}
        self._under_way: dict[int, set[str]] = {}
        self._free: OrderedDict[int, None] = OrderedDict.fromkeys(self._left)

    @property
    def done(self) -> bool:
        """Whether every wanted block has arrived."""
        return not self._left

    @property
    def sources(self) -> tuple[str, ...]:
        """The names of the sources that blocks are being downloaded from."""
        return tuple(self._sources)

    def add(self, source: str, has: Callable[[int], bool], now: float) -> None:
        """Add a source that has the blocks for which `has` is true."""
        self._sources[source] = _Source(has, now, counted_at=now, candidates=deque(filter(has, self._free)))

    def remove(self, source: str) -> None:
        """Remove a lost source, and move its outstanding blocks to the front of the queue."""
        lost = self._sources.pop(source, None)
        if lost is not None:
            for block in reversed(lost.asked):
                self._drop(source, block)

    def refuse(self, source: str, block: int) -> None:
        """Record that a source lacks a block after all, and requeue the block."""
        state = self._sources.get(source)
        if state is not None:
            state.refused.add(block)
            if state.asked.pop(block, None) is not None:
                self._drop(source, block)

    def window(self, source: str) -> int:
        """The maximum number of block requests that may be outstanding at a source now, based on its rate and
        latency.
        """
        state = self._sources[source]
        if not state.rate or not math.isfinite(state.latency_s):
            return FIRST_WINDOW
        blocks = 2 * state.rate * state.latency_s / max(1, self._typical())
        return max(FIRST_WINDOW, min(MAX_WINDOW, math.ceil(blocks) + 2))

    def next(self, source: str, now: float) -> int | None:
        """The block to request from `source` now, or None: its window is full, or it has nothing useful."""
        state = self._sources.get(source)
        if state is None or len(state.asked) >= self.window(source):
            return None
        block = self._first_free(state)
        if block is None and not state.asked:
            block = self._take_over(source, state, now)
        if block is not None:
            self._assign(source, state, block, now)
        return block

    def next_run(self, source: str, now: float, maximum: int) -> range:
        """Assign up to `maximum` consecutive blocks to an idle source whose requests are expensive, such as the hub.

        Blocks that no other kind of source has come first. Sources are of one kind if they share the same `has`.
        """
        state = self._sources[source]
        others = [other for other in self._sources.values() if other.has != state.has]
        free = [block for block in islice(self._free, _LOOK_AHEAD) if state.gives(block) and not self._is_taken(block)]
        rare = (block for block in free if not any(other.gives(block) for other in others))
        first = next(rare, free[0] if free else None)
        if first is None:
            first = self._take_over(source, state, now)
            maximum = 1
        if first is None:
            return range(0)
        end = first + 1
        while end - first < maximum and end in self._free and state.gives(end) and not self._is_taken(end):
            end += 1
        for block in range(first, end):
            self._assign(source, state, block, now)
        return range(first, end)

    def is_covered(self) -> bool:
        """Whether each of the next `_LOOK_AHEAD` missing blocks is available from some source."""
        sources = self._sources.values()
        return all(any(each.gives(block) for each in sources) for block in islice(self._left, _LOOK_AHEAD))

    def lacks(self, has: Callable[[int], bool]) -> bool:
        """Whether the predicate `has` is true for any block that is still to be downloaded."""
        return any(map(has, self._left))

    def owes(self, source: str, block: int) -> bool:
        """Whether a request for this block is still outstanding at the source."""
        return source in self._sources and block in self._sources[source].asked

    def _assign(self, source: str, state: _Source, block: int, now: float) -> None:
        if not state.asked:
            # Idle time must not count towards the source's measured rate.
            state.received_at = state.counted_at = now
            state.counted_bytes = 0
        self._free.pop(block, None)
        state.asked[block] = now
        self._under_way.setdefault(block, set()).add(source)

    def arrived(self, source: str, block: int, now: float) -> tuple[bool, tuple[str, ...]]:
        """Record a block's arrival. Returns whether it is still needed, and the sources whose requests can be
        cancelled.

        An unrequested block counts as not needed.
        """
        state = self._sources.get(source)
        if state is None or block not in state.asked:
            return False, ()
        self._measure(state, block, now)
        del state.asked[block]
        others = tuple(sorted(self._under_way.pop(block, set()) - {source}))
        for other in others:
            if other in self._sources:
                self._sources[other].asked.pop(block, None)
        if block not in self._left:
            return False, others
        del self._left[block]
        self._free.pop(block, None)
        return True, others

    @property
    def requested(self) -> Collection[int]:
        """The blocks that some source owes."""
        return self._under_way.keys()

    def wants(self, block: int) -> bool:
        """Whether a block is still to be downloaded."""
        return block in self._left

    def is_asked(self, source: str) -> bool:
        """Whether a source owes any block."""
        return source in self._sources and bool(self._sources[source].asked)

    def heard(self, source: str, now: float) -> None:
        """Restart a source's stall timeout, because a part of a block has arrived."""
        self._sources[source].heard_at = now

    def obtained(self, block: int) -> None:
        """Stop wanting a block that another download has stored."""
        del self._left[block]
        self._free.pop(block, None)

    def spoilt(self, block: int) -> None:
        """Put a block that failed verification back at the front of the queue."""
        self._left[block] = None
        self._free_again(block)

    def excuse(self, now: float) -> None:
        """Restart the sources' stall timeouts after a pause in reading that was not their fault."""
        for state in self._sources.values():
            state.received_at = now

    def stalled(self, now: float) -> list[str]:
        """The sources that have outstanding requests and have sent nothing for too long."""
        return [
            name
            for name, state in self._sources.items()
            if state.asked and now - max(state.received_at, state.heard_at) > self._stall_timeout_s(state)
        ]

    def _stall_timeout_s(self, state: _Source) -> float:
        if not state.rate:
            return MAX_STALL_S / 3
        return min(MAX_STALL_S, max(STALL_S, STALL_BLOCKS * self._typical() / state.rate))

    def _measure(self, state: _Source, block: int, now: float) -> None:
        size = self._sizes(block)
        state.received_at = now
        state.latency_s = min(state.latency_s, max(now - state.asked[block], 1e-6))
        state.counted_bytes += size
        passed = now - state.counted_at
        # Measure over one request latency or a quarter of a second, because blocks arrive in bursts.
        if passed > max(0.25, min(state.latency_s, 1.0)):
            rate = state.counted_bytes / passed
            # While the window grows the rate doubles, so an average would be too low.
            rises = rate > 1.5 * state.rate
            state.rate = rate if rises else state.rate + _SMOOTHING * (rate - state.rate)
            state.counted_at, state.counted_bytes = now, 0

    def _take_over(self, source: str, state: _Source, now: float) -> int | None:
        mine_s = state.latency_s if math.isfinite(state.latency_s) else 1.0
        worst: tuple[float, int] | None = None
        for name, other in self._sources.items():
            if name == source or not other.asked:
                continue
            pace = self._typical() / other.rate if other.rate else mine_s
            waited = max(0.0, now - other.received_at - pace)
            for place, block in enumerate(other.asked, start=1):
                if len(self._under_way[block]) == 1 and state.gives(block):
                    due_s = place * pace + waited
                    if due_s > max(_TAKE_OVER * mine_s, _TAKE_OVER_S) and (worst is None or due_s > worst[0]):
                        worst = (due_s, block)
        return None if worst is None else worst[1]

    def _drop(self, source: str, block: int) -> None:
        askers = self._under_way.get(block)
        if askers is not None:
            askers.discard(source)
            if not askers:
                del self._under_way[block]
                if block in self._left:
                    self._free_again(block)

    def _free_again(self, block: int) -> None:
        """Put a block back at the front of the queue of blocks to request."""
        self._free[block] = None
        self._free.move_to_end(block, last=False)
        for state in self._sources.values():
            state.candidates.appendleft(block)

    def _first_free(self, state: _Source) -> int | None:
        """The first unrequested block that the source has."""
        candidates = state.candidates
        while candidates and not (candidates[0] in self._free and state.gives(candidates[0])):
            candidates.popleft()
        free = (block for block in candidates if block in self._free and state.gives(block))
        return next((block for block in free if not self._is_taken(block)), None)

    def _typical(self) -> int:
        return next((self._sizes(block) for block in self._left), 1)
