"""A barrier for the ranks of one host, built on counters in shared memory.

Ranks advance in lockstep rounds ("turns"): each writes its segment, bumps its counter, and waits for all others.

A segment is double-buffered: its two sides are used alternately. A rank that rewrites a side has seen every rank finish
the round in between, so every rank has read that side. No other locking is needed.

A waiting rank first spins on the others' counters, then yields its core between polls, then sleeps until its bell (a
wake-up pipe) is rung.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping

from transport.collectives.segment import DATA_AT, RemoteSegment, Segment, fence
from transport.errors import ChannelBroken

#: Indices of 8-byte words in a segment's header: the number of rounds written, whether the owner is asleep, and the
#: operation code of each side. Words that other ranks poll have their own cache lines.
_TURN, _ASLEEP, _WHAT = 0, 8, 16

#: The polls before yielding the core, and the yields between two reads of the clock.
_LOOKS, _YIELDS = range(100), range(16)

#: A callback that gets the rank that is overdue. It sleeps briefly, or raises.
Pause = Callable[[int], None]


class Barrier:
    """One rank's handle on a shared-memory barrier between the ranks of one host.

    others: the other ranks' segments. spin_s: how long to spin before sleeping.
    """

    def __init__(self, segment: Segment, others: Mapping[int, RemoteSegment], spin_s: float) -> None:
        #: The number of the next round, which uses side `next & 1` of all segments.
        self.next = 1
        self._words = segment.memory[:DATA_AT].cast("Q")
        self._others = [(rank, other.memory[:DATA_AT].cast("Q"), other) for rank, other in others.items()]
        self._spin_s = spin_s

    def wait(self, code: int, pause: Pause) -> None:
        """Signal that this rank has written its data to shared memory, and wait until all other ranks have too.

        code: identifies the operation. Raises ChannelBroken if another rank's code differs, and any error of `pause`.
        """
        turn, words = self.next, self._words
        words[_WHAT + (turn & 1)] = code
        words[_TURN] = turn
        self.next = turn + 1
        fence()  # stores keep their order, but the loads below could overtake them
        for _, theirs, other in self._others:
            if theirs[_ASLEEP]:
                other.ring()
        for rank, theirs, _ in self._others:
            for _ in _LOOKS:
                if theirs[_TURN] >= turn:
                    break
            else:
                self._wait_for(rank, theirs, turn, pause)
            if theirs[_WHAT + (turn & 1)] != code:
                raise ChannelBroken(
                    f"rank {rank} called another collective than this one; the shards run different code"
                )

    def release(self) -> None:
        """Drop the views of the segments: a mapping keeps its file descriptor open as long as a view exists."""
        self._words = memoryview(b"")
        self._others = []

    def _wait_for(self, rank: int, words: memoryview, turn: int, pause: Pause) -> None:
        end = time.perf_counter() + self._spin_s
        while True:
            for _ in _YIELDS:
                os.sched_yield()
                if words[_TURN] >= turn:
                    return
            if time.perf_counter() >= end:
                break
        while True:
            self._words[_ASLEEP] = 1
            fence()
            try:
                if words[_TURN] >= turn:
                    return
                pause(rank)
            finally:
                self._words[_ASLEEP] = 0
            if words[_TURN] >= turn:
                return
