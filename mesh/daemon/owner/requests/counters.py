"""The load of a model's jobs, and what their requests have taught the planner."""

from __future__ import annotations

from dataclasses import dataclass, field

from topology.model import ModelSpec
from topology.replan.measured import MeasuredRing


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
    """The gauges of one model's requests, and what they have measured."""

    running: int = 0
    waiting: int = 0
    #: The share of the KV caches that is reserved.
    cache_share: float = 0.0
    draft_counts: DraftCounts = field(default_factory=DraftCounts)
    #: The counts for each draft head, by `DraftHeadSpec.content`.
    head_counts: dict[str, DraftCounts] = field(default_factory=dict)
    #: The last ring whose steps were measured, and when, in seconds of trio's clock.
    measured: MeasuredRing | None = None
    measured_s: float = 0.0

    def count_drafts(self, model: ModelSpec, accepted: int, missed: int) -> None:
        """Count a finished request's drafts for the draft model or head that its plan's `model` has, if any."""
        if model.drafting is not None:
            counts = self.draft_counts
        elif model.head is not None:
            counts = self.head_counts.setdefault(model.head.content, DraftCounts())
        else:
            return
        counts.accepted += accepted
        counts.rejected += missed
