"""Keeps the queue of a slow line short. Pure: the clock and the kernel's figures are arguments.

A home router queues hundreds of milliseconds before it drops a packet, and TCP fills that queue. Everybody in the house
then waits behind it. So a pipe sends at the rate at which its bytes are delivered, corrected by how far the queue is
from `TARGET_S`, as LEDBAT does with a window (RFC 6817). Pipes that share a line aim at the same queue, so their delays
do not add up. `transport.tcp.pacing` is stricter, but only for bulk beside the tokens of its own channel.
"""

from __future__ import annotations

import math
from typing import Final

#: The queueing delay to aim at. A line without any queue would idle whenever a sender is late.
TARGET_S: Final = 0.015
#: From this rate on, 200 Mbit/s, a line is not paced.
FAST_BYTES_PER_S: Final = 25e6
_START_BYTES_PER_S, _MIN_BYTES_PER_S = 500e3, 32e3
#: The rate is set once a round trip, but not from fewer seconds of acknowledgements than this.
_ROUND_S: Final = 0.04
#: What one increase of the rate may add to the queue in a round, and the least increase.
_STEP_S, _MIN_STEP = 0.005, 0.05
#: The rate rises to at most this multiple of the best. While TCP itself holds back, no queue shows a limit too high.
_HEADROOM: Final = 1.15
#: The rounds over which the queue is brought to its target. A new rate shows only in the second.
_ROUNDS: Final = 3
#: The rate stays above this share of the best. A queue that outlasts `_FOREIGN_S` of that is somebody else's.
_FLOOR, _FOREIGN_S = 0.25, 2.0
#: After so many rounds far below the rate and without a queue, losses are the limit.
_HELD_ROUNDS: Final = 12


def cautious(known: float) -> float:
    """The rate to begin with for a long transfer, which may find others on its line and has the time to speed up."""
    return known / 4 if known < FAST_BYTES_PER_S else known


class LinePacer:
    """A delay-based rate controller for all long messages of one pipe.

    known: the line's measured bytes a second; 0 if it has to be found.
    """

    def __init__(self, known: float) -> None:
        #: The limit in bytes a second; None while the line seems fast.
        self.rate: float | None = None
        #: How many bulk streams to use under a limit. Each sends in bursts, and sees the queue later than a single one.
        self.streams = 1
        self._best = 0.0
        #: When the present round began and the bytes acknowledged by then, and the last sample's round trip.
        self._round: tuple[float, int] | None = None
        self._rtt_s = math.inf
        self._is_first = True
        self._foreign_s = self._yielded_s = 0.0
        self._held = 0
        self._set(known or _START_BYTES_PER_S)

    def pause(self) -> None:
        """Note that nothing waits to be sent, so that deliveries say nothing about the line."""
        self._round, self._is_first = None, True

    def sample(self, now: float, *, rtt_s: float, min_rtt_s: float, acked_bytes: int) -> None:
        """Take the kernel's figures while bytes wait to be sent. Call it several times a round trip."""
        # A single long round trip may only mean that a machine was briefly busy.
        queue_s, self._rtt_s = max(0.0, min(rtt_s, self._rtt_s) - min_rtt_s), rtt_s
        since, before = self._round = self._round or (now, acked_bytes)
        if now - since < (round_s := max(_ROUND_S, min_rtt_s + self._foreign_s)):
            return
        if not self._is_first:  # nothing is acknowledged in the first round
            self._foreign_s = min(self._foreign_s, queue_s)
            self._adjust((acked_bytes - before) / (now - since), queue_s - self._foreign_s, round_s)
        self._round, self._is_first = (now, acked_bytes), False

    def _adjust(self, delivered: float, queue_s: float, round_s: float) -> None:
        if self.rate is None:
            if queue_s > 2 * TARGET_S and delivered > 0:
                self._best = 0.0
                self._set(delivered)
            return
        rate = self.rate
        self._best = max(self._best, min(delivered, rate))
        # If the line delivered so little, its queue would be long. So the connection has paused, as BBR does.
        has_paused = delivered < 0.8 * rate and queue_s < 2 * TARGET_S
        if queue_s < TARGET_S / 3 or has_paused:
            self._yielded_s, self._held = 0.0, self._held + 1 if delivered < 0.85 * rate else 0
            if not self._held:
                self._set(min(rate * (1 + max(_MIN_STEP, _STEP_S / round_s)), max(rate, _HEADROOM * self._best)))
            elif self._held % _HELD_ROUNDS == 0:
                self.streams += min(self.streams, 8)
            return
        wanted = delivered * max(0.5, 1 + (TARGET_S - queue_s) / (_ROUNDS * round_s))
        floor = max(_FLOOR * self._best, _MIN_BYTES_PER_S)
        # Acknowledgements come in bursts, so one round moves the rate only so far.
        self._set(max(min(wanted, 1.25 * rate), (0.95 if queue_s < TARGET_S else 0.5) * rate, floor))
        self._held, self._yielded_s = 0, self._yielded_s + round_s if rate < 1.3 * floor else 0.0
        if self._yielded_s > _FOREIGN_S + 2 * queue_s:
            self._foreign_s, self._yielded_s = self._foreign_s + queue_s, 0.0

    def _set(self, rate: float) -> None:
        self.rate = max(rate, _MIN_BYTES_PER_S) if rate < FAST_BYTES_PER_S else None
