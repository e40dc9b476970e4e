"""Measures the time between a stream's tokens on a ring under any load, and where its passes spend it. Pure."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import fmean, median
from typing import Annotated, Any, Final, NamedTuple

from msgspec import Meta

from mesh.daemon.serving.timeline import Seconds

#: A window spans at least so many seconds, idle ones included. It has so many tokens, or has waited for them for
#: `_LONGEST_S`.
WINDOW_S: Final = 2.0
WINDOW_TOKENS: Final = 4
_LONGEST_S: Final = 6.0
#: How many windows give a pace, at least and at most. Their median ignores a pause, and the prefills after a move.
MIN_WINDOWS: Final = 3
WINDOWS: Final = 9
#: After this long without a window, a pace is out of date.
FRESH_S: Final = 600.0
#: The standard error of the median of n normal samples is their median absolute deviation, times this, over sqrt(n).
_DEVIATION_TO_ERROR: Final = 1.48 * 1.25

_Positive = Annotated[float, Meta(gt=0, le=1e9)]


class Pace(NamedTuple):
    """The seconds between a stream's tokens while so many `streams` ran, and their relative standard error."""

    token_s: _Positive
    streams: _Positive
    noise: Annotated[float, Meta(ge=0, le=1e18)]
    windows: Annotated[int, Meta(ge=1, le=WINDOWS)] = WINDOWS

    def lag_behind(self, other: Pace) -> float:
        """How many times as long as at the `other` pace a token takes, beyond what further streams can explain."""
        return self.token_s / other.token_s / max(self.streams / other.streams, 1.0)


class MeanPass(NamedTuple):
    """The mean pass around the ring in the window that ended at `at_s`."""

    at_s: float
    #: The most rows of the job that a frame carried or had ahead of it.
    rows: Annotated[float, Meta(ge=0, le=1e18)]
    #: By stage: the seconds of rank 0's computing, of its collectives, and on the link to the next stage.
    compute_s: Sequence[Seconds]
    collectives_s: Sequence[Seconds]
    links_s: Sequence[Seconds]

    @property
    def seconds(self) -> float:
        """The time of the pass without its waits for a busy stage."""
        return sum(self.compute_s) + sum(self.collectives_s) + sum(self.links_s)


class PaceFigures(NamedTuple):
    """What a ring's `PaceLog` says after a new window: its `pace` and its `last_pass`."""

    pace: Pace | None
    last_pass: MeanPass | None


@dataclass(slots=True)
class _Window:
    began_s: float = math.inf
    #: The time of decoding, and its sum over the streams.
    seconds: float = 0.0
    gaps_s: float = 0.0
    tokens: int = 0
    rows: int = 0
    passes: list[Mapping[str, Any]] = field(default_factory=list)


class PaceLog:
    """The last windows of a ring's decoding."""

    def __init__(self) -> None:
        self._pace: Pace | None = None
        #: The mean pass of the latest window.
        self.last_pass: MeanPass | None = None
        self._windows: deque[_Window] = deque(maxlen=WINDOWS)
        self._open = _Window()
        #: When the latest window ended.
        self.closed_s = -math.inf

    def restart(self) -> None:
        """Drop the windows, because the ring or the speed of its devices has changed."""
        self._windows.clear()
        self._open = _Window()
        self.last_pass = None

    def pace(self, now: float) -> Pace | None:
        """The present pace; None if the ring has had too few tokens, or none for long."""
        return self._pace if len(self._windows) >= MIN_WINDOWS and now < self.closed_s + FRESH_S else None

    def add(
        self, now: float, gap_s: float, timings: Mapping[str, Any], *, tokens: int, streams: int, prompt_rows: int = 0
    ) -> None:
        """Record `tokens` that came `gap_s` after their stream's last one, beside prompts of `prompt_rows` tokens.

        `timings` is what `Timeline.add` returned for them: empty for a further token of the same pass.
        """
        window = self._open
        window.began_s = min(window.began_s, now)
        window.seconds += gap_s / streams
        window.gaps_s += gap_s
        window.tokens += tokens
        if timings.get("stages"):
            window.passes.append(timings)
            window.rows += streams * (1 + max(timings.get("drafted", 0), 0)) + prompt_rows
        is_full = now >= window.began_s + WINDOW_S and window.tokens >= WINDOW_TOKENS
        if (is_full or window.seconds >= _LONGEST_S) and window.seconds > 0 and window.tokens:
            self._close(window, now)

    def _close(self, window: _Window, now: float) -> None:
        self.last_pass = _mean_pass(window, now) if window.passes else None
        window.passes.clear()
        self._windows.append(window)
        self._open = _Window()
        self.closed_s = now
        if len(self._windows) >= MIN_WINDOWS:
            self._pace = _pace(self._windows)


def _mean_pass(window: _Window, now: float) -> MeanPass:
    def means(parts: str, figure: str) -> list[float]:
        by_stage = zip(*(timings[parts] for timings in window.passes), strict=False)
        return [fmean([part[figure] for part in stage]) for stage in by_stage]

    return MeanPass(
        at_s=now,
        rows=window.rows / len(window.passes),
        compute_s=means("stages", "compute_s"),
        collectives_s=means("stages", "network_s"),
        links_s=means("links", "seconds"),
    )


def _pace(windows: Sequence[_Window]) -> Pace:
    times_s = [window.gaps_s / window.tokens for window in windows]
    token_s = median(times_s)
    deviation = median(abs(seconds / token_s - 1) for seconds in times_s)
    return Pace(
        token_s=token_s,
        streams=median(window.gaps_s / window.seconds for window in windows),
        noise=_DEVIATION_TO_ERROR * deviation / math.sqrt(len(windows)),
        windows=len(windows),
    )
