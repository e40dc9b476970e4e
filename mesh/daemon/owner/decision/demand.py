"""Decides from the recent load of a job whether it should have one ring more or one fewer. Pure."""

from __future__ import annotations

import math
from typing import Final

from mesh.daemon.owner.timing import STEADY_S

#: The time constants of the two moving sums. A queue must be answered soon, but a ring that was removed too early has
#: to load again.
QUEUE_WINDOW_S, LOAD_WINDOW_S = 5.0, 30.0
#: A ring is added once requests have recently waited for this many seconds in all.
QUEUED_S: Final = 1.5
#: A ring is removed once the others would each serve fewer requests at a time than this, on average.
SPARE_LOAD: Final = 0.5
#: A ring is removed no sooner than this after the last queue, or after the last removal.
COOLDOWN_S: Final = STEADY_S


class Demand:
    """Exponential moving sums of a job's queue and of its running requests, from the time `now` on."""

    def __init__(self, now: float) -> None:
        self._sampled_at = self._needed_at = now
        self._queued_s = 0.0
        self._running = 0.0
        #: For how long it has wanted more without a break.
        self.lasting_s = 0.0

    def sample(self, now: float, *, queued: int, running: int) -> None:
        """Count the time since the last sample, with so many requests `queued` behind others and `running`."""
        passed_s, self._sampled_at = min(now - self._sampled_at, 1.0), now  # a sleep of the machine is no load
        self._queued_s = self._queued_s * math.exp(-passed_s / QUEUE_WINDOW_S) + queued * passed_s
        self._running += (running - self._running) * (1 - math.exp(-passed_s / LOAD_WINDOW_S))
        self.lasting_s = self.lasting_s + passed_s if self.wants_more else 0.0
        if self.wants_more:
            self._needed_at = now

    @property
    def wants_more(self) -> bool:
        """Whether requests queue for long enough to add a ring."""
        return self._queued_s >= QUEUED_S

    def wants_fewer(self, rings: int) -> bool:
        """Whether the load would fit one fewer than this number of rings."""
        return self._sampled_at - self._needed_at >= COOLDOWN_S and self._running < SPARE_LOAD * (rings - 1)

    def changed(self) -> None:
        """Record that a ring was added or removed: the queue so far says nothing about the new number."""
        self._queued_s, self._needed_at = 0.0, self._sampled_at
