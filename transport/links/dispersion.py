"""The rate of a link, computed from how a burst arrives. Pure: times and counts in, a rate out.

During its slow start TCP sends a train of packets in each round trip, and then waits. A train arrives at the rate of
the slowest part of the path (Dovrolis, Ramanathan and Moore, "Packet-dispersion techniques and a capacity-estimation
methodology", ToN 2004). So each round trip with a train long enough to time gives a rate: that of the denser half of
the train, which leaves out stragglers. A single rate may be wrong: too low at first, where TCP spreads a window out,
and too high after a pause that released many packets together. So three round trips in a row have to agree.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from statistics import median
from typing import Final

#: The length of a round: a round trip, or at least this, because an interrupt, a scheduler or a radio delays packets by
#: some milliseconds.
MIN_ROUND_S: Final = 0.04
#: A train has ended if nothing arrived for this share of a round.
SILENCE: Final = 0.25
#: A train must last at least this long to be timed.
MIN_RUN_S: Final = 0.005
#: It must also have three packets. On a slow line, one packet that is counted late would form a train with the next.
MIN_RUN_BYTES: Final = 4096
#: `LAST` rates in a row agree if the max is at most `AGREE` times the min. While a TCP window still grows, each rate is
#: twice the one before. If they never agree, the median of the last few is used.
LAST, AGREE = 3, 1.25


class Dispersion:
    """A packet-train estimator of a link's rate. Call `add` with each new count of a burst's received bytes."""

    def __init__(self, rtt_s: float) -> None:
        self._round_s = max(MIN_ROUND_S, rtt_s)
        self._round: list[tuple[float, int]] = []
        self._found: list[tuple[int, float]] = []
        self._first = self._last = (0.0, 0)
        #: Whether enough rounds in a row have agreed: the rest of the burst would add nothing.
        self.enough = False

    def add(self, now: float, total_bytes: int) -> None:
        """Record that `total_bytes` had arrived by the time `now`."""
        samples = self._round
        if samples and (now <= samples[-1][0] or total_bytes <= samples[-1][1]):
            return
        samples.append((now, total_bytes))
        self._last = samples[-1]
        if self._first == (0.0, 0):
            self._first = samples[0]
        if now - samples[0][0] < self._round_s:
            return
        size, seconds = _of_round(samples, SILENCE * self._round_s)
        self._round = [samples[-1]]
        if not seconds:
            return
        self._found.append((size, seconds))
        rates = [size / seconds for size, seconds in self._found[-LAST:]]
        self.enough = self.enough or (len(rates) == LAST and max(rates) <= AGREE * min(rates))

    def rate(self) -> tuple[int, float]:
        """The link's rate, as (bytes, seconds); (0, 0.0) if it is not known yet.

        A fast link carries the whole burst in less than a round, so that round counts if no other had a train. If it
        has none either, the rate is the average over everything received, pauses included.
        """
        found = self._found[-LAST:]
        if not found and self._round and (unfinished := _of_round(self._round, SILENCE * self._round_s))[1]:
            return unfinished
        if not found:
            return self._last[1] - self._first[1], self._last[0] - self._first[0]
        seconds = sum(seconds for _, seconds in found)
        return round(median([size / seconds for size, seconds in found]) * seconds), seconds


def sustained(samples: Sequence[tuple[float, int]], rtt_s: float) -> tuple[int, float]:
    """The best rate that (time, total bytes) kept up over two rounds, as (bytes, seconds).

    For paced streams, which send no trains. Of fewer rounds it is the average, and (0, 0.0) without samples.
    """
    span_s, runs = 2 * max(MIN_ROUND_S, rtt_s), []
    for begun_s, before in samples:
        if (end := bisect_left(samples, (begun_s + span_s, 0))) < len(samples):
            runs.append((samples[end][1] - before, samples[end][0] - begun_s))
    whole = (samples[-1][1] - samples[0][1], samples[-1][0] - samples[0][0]) if samples else (0, 0.0)
    return max(runs, key=lambda run: run[0] / run[1], default=whole)


def _of_round(samples: list[tuple[float, int]], silence_s: float) -> tuple[int, float]:
    """Time the longest packet train of one round trip: return the bytes and seconds of its densest half.

    Returns (0, 0.0) if the train is too short to time.
    """
    longest: list[tuple[float, int]] = []
    train = [samples[0]]
    for sample in samples[1:]:
        if sample[0] - train[-1][0] > silence_s:
            train = []
        train.append(sample)
        if train[-1][0] - train[0][0] > (longest[-1][0] - longest[0][0] if longest else 0.0):
            longest = train
    if not longest:
        return 0, 0.0
    half = (longest[-1][1] - longest[0][1]) / 2

    def run(start: int, end: int) -> tuple[int, float]:
        size, seconds = longest[end][1] - longest[start][1], longest[end][0] - longest[start][0]
        return (size, seconds) if size >= max(half, MIN_RUN_BYTES) and seconds >= MIN_RUN_S else (0, 0.0)

    best = (0, 0.0)
    start = 0
    for end in range(1, len(longest)):
        while run(start + 1, end)[0]:
            start += 1
        size, seconds = run(start, end)
        if size * best[1] >= best[0] * seconds and seconds:
            best = size, seconds
    return best
