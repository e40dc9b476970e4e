"""The counters and latency histograms of the requests that have entered at this peer, since its start. Pure."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from dataclasses import dataclass, field

#: Upper bounds of the buckets of seconds: from a fast token to a long answer.
BOUNDS_S = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0)


class Times:
    """A histogram of durations in seconds. `counts` has one more bucket than there are bucket bounds."""

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_S) + 1)
        self.sum_s = 0.0

    def add(self, seconds: float, count: int = 1) -> None:
        """Record `count` equal durations that took `seconds` together."""
        self.counts[bisect_left(BOUNDS_S, seconds / count)] += count
        self.sum_s += seconds


@dataclass
class ModelTotals:
    """The totals of one model's requests. A request counts once, however many choices it has."""

    #: The requests that have ended, by outcome and cause.
    requests: Counter[tuple[str, str]] = field(default_factory=Counter)
    #: The whole answers, by finish reason.
    finished: Counter[str] = field(default_factory=Counter)
    prompt_tokens: int = 0
    tokens: int = 0
    #: The tokens of the prompts for which a ring has said how many were cached, and those cached ones.
    looked_up_tokens: int = 0
    cached_tokens: int = 0
    #: The passes through a ring that verified draft tokens, those tokens, and the right ones among them.
    drafts: int = 0
    drafted_tokens: int = 0
    accepted_tokens: int = 0
    first_token: Times = field(default_factory=Times)
    #: The inter-token latency.
    gap: Times = field(default_factory=Times)
    whole: Times = field(default_factory=Times)
    queue: Times = field(default_factory=Times)
    prefill: Times = field(default_factory=Times)
    decode: Times = field(default_factory=Times)
