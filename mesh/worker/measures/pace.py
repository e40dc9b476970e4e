"""Learns the usual time of the decode steps that calibration cannot predict. Pure.

Calibration covers single rows in PyTorch on a CPU. Batches, accelerators and other backends are compared with the
worker's own history: the best time of steps of the same shape.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import fmean
from typing import Final

#: Steps of one shape whose mean counts as one measurement.
WINDOW: Final = 16
#: Context lengths within the factor `SIMILAR` count as one shape. Below `MIN_POSITIONS` they cost next to nothing.
SIMILAR, MIN_POSITIONS = 1.2, 256


class StepTimer:
    """Tracks the best mean time of a stage's decode steps, by batch size and context length."""

    def __init__(self) -> None:
        self._recent_s: dict[tuple[int, int], list[float]] = {}
        self._best_s: dict[tuple[int, int], float] = {}

    def observe(self, positions: Sequence[int], seconds: float) -> float | None:
        """Record a step with one row at each of `positions`. Returns the usual time of such a step, once known."""
        shape = len(positions), round(math.log(max(sum(positions) / len(positions), MIN_POSITIONS), SIMILAR))
        recent_s = self._recent_s.setdefault(shape, [])
        recent_s.append(seconds)
        if len(recent_s) == WINDOW:
            self._best_s[shape] = min(fmean(recent_s), self._best_s.get(shape, math.inf))
            recent_s.clear()
        return self._best_s.get(shape)
