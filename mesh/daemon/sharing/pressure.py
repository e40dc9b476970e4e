"""Decides when the programs of a machine's owner need the memory that models hold. Pure."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping

#: Memory is short below this share of a device's, within these bounds. By default, plans leave twice that share free.
SHORT_SHARE, MIN_SHORT_BYTES, MAX_SHORT_BYTES = 0.1, 2**29, 2**31
#: How long there must be room before the devices return. By then plans know what the owner's programs leave. The wait
#: doubles whenever memory is short again within the longest one.
FIRST_WAIT_S, LONGEST_WAIT_S = 60.0, 3600.0


def headroom(free_bytes: int, memory_bytes: int, left_bytes: float = math.inf) -> float:
    """A device's free memory as a multiple of the amount below which it is short.

    `left_bytes` is what the models leave. If that is little, memory is short once other programs take half of it.
    """
    usual_bytes = min(max(SHORT_SHARE * memory_bytes, MIN_SHORT_BYTES), MAX_SHORT_BYTES)
    return free_bytes / min(usual_bytes, max(left_bytes / 2, MIN_SHORT_BYTES / 4))


class MemoryPressure:
    """Tracks on which devices memory is `short`, with hysteresis, since giving way itself frees memory."""

    def __init__(self) -> None:
        self.short: set[str] = set()
        self._wait_s = FIRST_WAIT_S
        self._until_s = -math.inf

    def observe(self, headrooms: Mapping[str, float], in_use: Collection[str], now: float) -> None:
        """Take a reading of `headroom` by device. Only a device that is `in_use` has memory to give back."""
        if not self.short:
            self.short = {name for name in in_use if headrooms.get(name, math.inf) < 1}
            if self.short:
                is_again = now - self._until_s < LONGEST_WAIT_S
                self._wait_s = min(2 * self._wait_s, LONGEST_WAIT_S) if is_again else FIRST_WAIT_S
                self._until_s = now + self._wait_s
        elif any(headrooms.get(name, math.inf) < 2 for name in self.short):
            self._until_s = now + self._wait_s
        elif now >= self._until_s:
            self.short = set()
