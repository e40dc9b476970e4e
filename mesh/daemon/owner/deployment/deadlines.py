"""Adaptive timeouts for failure detection: when a token is overdue, and how long to wait for a ping's reply. Pure.

Both derive from recent measurements, by the rule for gossip probes (`mesh.gossip.protocol.rtt`): the median plus four
times the spread. So a busy machine or a poor link gets more time, and the loss of a steady site is detected soon.
"""

from __future__ import annotations

import math
from typing import Final

from mesh.gossip.protocol.rtt import RttWindow

#: The minimum time before a token counts as overdue: a busy machine delays a process by tenths of a second. An overdue
#: token costs one ping to each site.
MIN_LATE_S: Final = 0.25
#: The limit until three tokens were measured (unless the plan predicts slower passes), and the maximum limit.
FIRST_LATE_S: Final = 1.0
MAX_LATE_S: Final = 4.0
#: Tokens closer together than this belong to the same pass.
BURST_S: Final = 0.002
#: How often to check whether a reply has timed out.
STEP_S: Final = 0.05
#: After this process was stalled itself, it gets this long to read the replies that arrived meanwhile.
READING_S: Final = 0.25


class TokenDeadline:
    """Decides when a ring's next token is overdue. `predicted_s` is the plan's predicted time for one pass."""

    def __init__(self, predicted_s: float) -> None:
        self._intervals = RttWindow()
        self._predicted_s = predicted_s
        self._last_s = math.inf
        self._probes = 0

    def token(self, now: float) -> None:
        """Record that a token of any request has arrived."""
        if now - self._last_s > BURST_S:
            # One stall must not make the next one acceptable. A ring that stays slower moves the limit anyway.
            self._intervals.answered(min(now - self._last_s, 2 * self._limit_s))
        self._last_s = now
        self._probes = 0

    def pause(self) -> None:
        """Suspend the deadline, because no request is waiting for a token."""
        self._last_s = math.inf

    def late(self, now: float) -> bool:
        """Whether the next token is overdue, so that the ring's sites should be pinged.

        Each True doubles the timeout, until a token arrives.
        """
        if now - self._last_s <= self._limit_s * 2**self._probes:
            return False
        self._probes += 1
        return True

    @property
    def _limit_s(self) -> float:
        return self._intervals.timeout_s(
            floor_s=MIN_LATE_S, default_s=FIRST_LATE_S, ceiling_s=MAX_LATE_S, estimate_s=self._predicted_s
        )


class AnswerTimeout:
    """A timeout of `limit_s` from `now` that does not count time during which this process was stalled."""

    def __init__(self, limit_s: float, now: float) -> None:
        self._left_s = limit_s
        self._checked_at = now

    def expired(self, now: float) -> bool:
        """Whether the timeout has expired. Call this every `STEP_S`."""
        passed_s, self._checked_at = now - self._checked_at, now
        if passed_s > 2 * STEP_S:
            self._left_s = max(self._left_s - STEP_S, READING_S)
        else:
            self._left_s -= passed_s
        return self._left_s <= 0
