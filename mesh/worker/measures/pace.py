"""Collects the times of a worker's steps for its next heartbeat. `mesh.daemon.host.slowdown` judges them."""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Sequence
from typing import Final, Protocol

from mesh.protocol.work import DecodingWork, StepShape, TimedSteps

#: Sizes within the factor `SIMILAR` count as one shape. Contexts below `MIN_POSITIONS` cost next to nothing.
SIMILAR, MIN_POSITIONS = 1.2, 256
#: The most steps that wait for a heartbeat.
_MAX_STEPS: Final = 256


class _Part(Protocol):
    """The sizes of a `mesh.worker.backends.contract.BatchSlice`."""

    @property
    def position(self) -> int: ...
    @property
    def num_tokens(self) -> int: ...
    @property
    def num_logits(self) -> int: ...


class StepLog:
    """The steps since the last heartbeat. One thread may add steps while another takes them."""

    def __init__(self) -> None:
        self._steps: deque[tuple[Sequence[_Part], float, DecodingWork | None]] = deque(maxlen=_MAX_STEPS)

    def add(self, parts: Sequence[_Part], seconds: float, work: DecodingWork | None) -> None:
        """Record a step that computed for `seconds`, without its collectives."""
        self._steps.append((parts, seconds, work))

    def take(self) -> tuple[TimedSteps, ...]:
        """Remove the steps, and return their sums by shape."""
        times_s: defaultdict[StepShape, list[float]] = defaultdict(list)
        works = {}
        for _ in range(len(self._steps)):
            parts, seconds, work = self._steps.popleft()
            shape = _shape(parts)
            times_s[shape].append(seconds)
            works[shape] = work
        return tuple(TimedSteps(shape, len(times), sum(times), works[shape]) for shape, times in times_s.items())


def _shape(parts: Sequence[_Part]) -> StepShape:
    rows = sum(part.num_tokens for part in parts)
    positions = sum(part.position * part.num_tokens for part in parts) / max(rows, 1)
    return StepShape(
        sequences=_rounded(len(parts)),
        rows=_rounded(rows),
        logit_rows=_rounded(sum(part.num_logits for part in parts)),
        positions=_rounded(max(positions, MIN_POSITIONS)),
    )


def _rounded(size: float) -> int:
    return round(SIMILAR ** round(math.log(size, SIMILAR))) if size else 0
