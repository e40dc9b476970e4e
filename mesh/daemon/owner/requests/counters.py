"""Counters and latency histograms of the requests for a model, since the peer's start."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from dataclasses import dataclass, field

from mesh.daemon.owner.requests.timeline import Timeline
from topology.model import ModelSpec
from topology.replan.measured import MeasuredRing

#: Upper bounds of the buckets of seconds: from a fast token to a long answer.
BOUNDS_S = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0)


class Times:
    """A histogram of durations in seconds. `counts` has one more bucket than there are bucket bounds."""

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_S) + 1)
        self.sum_s = 0.0

    def add(self, seconds: float) -> None:
        """Record one duration."""
        self.counts[bisect_left(BOUNDS_S, seconds)] += 1
        self.sum_s += seconds


@dataclass
class DraftCounts:
    """Accepted and rejected draft tokens. Drafts behind or beside a wrong one do not count as `rejected`."""

    accepted: int = 0
    rejected: int = 0

    @property
    def chance(self) -> float:
        """The probability that a draft token is accepted if all before it are; 0.8 before any is counted."""
        return (self.accepted + 8) / (self.accepted + self.rejected + 10)


@dataclass
class RequestTotals:
    """The gauges, counters and latency histograms of one model's requests."""

    running: int = 0
    waiting: int = 0
    #: The share of the KV caches that is reserved.
    cache_share: float = 0.0
    prompt_tokens: int = 0
    tokens: int = 0
    finished: Counter[str] = field(default_factory=Counter)
    first_token: Times = field(default_factory=Times)
    #: The inter-token latency.
    gap: Times = field(default_factory=Times)
    whole: Times = field(default_factory=Times)
    queue: Times = field(default_factory=Times)
    prefill: Times = field(default_factory=Times)
    decode: Times = field(default_factory=Times)
    #: The sum of `Timeline.counted`.
    counted: Counter[str] = field(default_factory=Counter)
    #: The passes through the ring that verified draft tokens.
    drafts: int = 0
    draft_counts: DraftCounts = field(default_factory=DraftCounts)
    #: The same for each draft head, by `DraftHeadSpec.content`.
    head_counts: dict[str, DraftCounts] = field(default_factory=dict)
    #: The last ring whose steps were measured, and when, in seconds of trio's clock.
    measured: MeasuredRing | None = None
    measured_s: float = 0.0

    def count_drafts(self, model: ModelSpec, timeline: Timeline) -> None:
        """Count a finished request's drafts for the draft model or head that its plan's `model` has, if any."""
        if model.drafting is not None:
            counts = self.draft_counts
        elif model.head is not None:
            counts = self.head_counts.setdefault(model.head.content, DraftCounts())
        else:
            return
        counts.accepted += timeline.counted["accepted"]
        counts.rejected += timeline.missed

    def finish(self, reason: str, prompt_tokens: int, timeline: Timeline, now: float) -> None:
        """Count a request that finished at `now`, in seconds of trio's clock."""
        self.prompt_tokens += prompt_tokens
        self.finished[reason] += 1
        first = now if timeline.first is None else timeline.first
        self.whole.add(now - timeline.started)
        self.queue.add(timeline.queued_s)
        # A request that moved to another ring may also have queued after its first token.
        self.prefill.add(max(0.0, first - timeline.started - timeline.queued_s))
        self.decode.add(now - first)
        self.counted.update(timeline.counted)
        self.drafts += timeline.drafts
