"""Measures the time between a stream's tokens on one epoch's ring, under any load. Pure."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import zip_longest
from statistics import median
from typing import Final, NamedTuple

#: A window has at least so many seconds of decoding, and so many tokens.
WINDOW_S, WINDOW_TOKENS = 2.0, 8
#: How many windows give a pace. Their median ignores a pause, and the prefills after a move.
WINDOWS: Final = 9
#: The standard deviation of a normal distribution over its median absolute deviation.
_MAD_TO_DEVIATION: Final = 1.48


class Pace(NamedTuple):
    """The seconds between a stream's tokens while so many `streams` ran, and their relative standard deviation."""

    token_s: float
    streams: float
    noise: float
    #: The seconds of a frame on the link after each stage.
    links_s: tuple[float, ...] = ()


@dataclass(slots=True)
class _Window:
    #: The time that has passed, and its sum over the streams.
    seconds: float = 0.0
    gaps_s: float = 0.0
    tokens: int = 0
    passes: int = 0
    links_s: list[float] = field(default_factory=list)


class PaceLog:
    """The last windows of a ring's decoding. `pace` is None until there are enough of them."""

    def __init__(self) -> None:
        self.pace: Pace | None = None
        self._windows: deque[_Window] = deque(maxlen=WINDOWS)
        self._open = _Window()

    def add(self, gap_s: float, tokens: int, streams: int, links_s: Sequence[float] = ()) -> None:
        """Record `tokens` that came `gap_s` after their stream's last one, and their pass's time on each link."""
        window = self._open
        window.seconds += gap_s / streams
        window.gaps_s += gap_s
        window.tokens += tokens
        if links_s:
            window.passes += 1
            window.links_s = [a + b for a, b in zip_longest(window.links_s, links_s, fillvalue=0.0)]
        if window.seconds >= WINDOW_S and window.tokens >= WINDOW_TOKENS:
            self._windows.append(window)
            self._open = _Window()
            self.pace = _pace(self._windows) if len(self._windows) == WINDOWS else None


def _pace(windows: Sequence[_Window]) -> Pace:
    times_s = [window.gaps_s / window.tokens for window in windows]
    token_s = median(times_s)
    links_s = ([seconds / window.passes for seconds in window.links_s] for window in windows)
    return Pace(
        token_s=token_s,
        streams=median(window.gaps_s / window.seconds for window in windows),
        noise=_MAD_TO_DEVIATION * median(abs(seconds / token_s - 1) for seconds in times_s),
        links_s=tuple(map(median, zip(*links_s, strict=False))),
    )
