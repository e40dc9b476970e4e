"""Averages the recent passes of a ring while it decodes for a single request, which is what plans predict. Pure."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import median
from typing import Annotated, Any, Final

from msgspec import Meta

from topology import Plan
from topology.cost.computing import PREFILL_TOKENS
from topology.replan.measured import StageStep

#: The time constant of the averages, and how much must have been seen before they count, in seconds of decoding.
MEMORY_S, MIN_S = 60.0, 20.0
#: The fewest passes that make an average.
MIN_PASSES: Final = 8
#: How many of the last prompts give the time to the first token.
_PREFILLS: Final = 5
#: The prefix of the sentence in a plan's reasons that gives the measured figures.
MEASURED: Final = "measured while it served: "

_Sum = Annotated[float, Meta(ge=0, le=1e18)]


@dataclass(slots=True)
class _Sums:
    """Sums over passes, in which older ones fade."""

    passes: _Sum = 0.0
    seconds: _Sum = 0.0
    tokens: _Sum = 0.0
    drafts: _Sum = 0.0
    accepted: _Sum = 0.0
    #: Compute seconds by stage, and seconds in collectives.
    stages_s: list[_Sum] = field(default_factory=list)
    collectives_s: list[_Sum] = field(default_factory=list)

    def fade(self, kept: float) -> None:
        self.passes, self.seconds, self.tokens = kept * self.passes, kept * self.seconds, kept * self.tokens
        self.drafts, self.accepted = kept * self.drafts, kept * self.accepted
        self.stages_s = [kept * each for each in self.stages_s]
        self.collectives_s = [kept * each for each in self.collectives_s]

    def add(self, seconds: float, tokens: int, drafts: int, stages: Sequence[Mapping[str, float]]) -> None:
        self.passes += 1
        self.seconds += seconds
        self.tokens += tokens
        self.drafts += drafts
        self.stages_s = _added(self.stages_s, [each["compute_s"] for each in stages])
        self.collectives_s = _added(self.collectives_s, [each.get("network_s", 0.0) for each in stages])


def _added(sums: list[float], values: list[float]) -> list[float]:
    return [a + b for a, b in zip(sums, values, strict=True)] if sums else values


@dataclass
class PassLog:
    """The recent passes of one epoch's ring of so many `stages`. Its server sends it to the job's owner."""

    stages: int
    #: The passes of requests that may draft, and the passes of one row that had the ring to themselves.
    drafted: _Sums = field(default_factory=_Sums)
    plain: _Sums = field(default_factory=_Sums)
    #: The tokens and the seconds of the last prompts.
    prefills: Annotated[list[tuple[Annotated[int, Meta(ge=1)], _Sum]], Meta(max_length=_PREFILLS)] = field(
        default_factory=list
    )
    seen_s: _Sum = 0.0
    was_plain: bool = False

    def __post_init__(self) -> None:
        for sums in (self.drafted, self.plain):
            if {len(sums.stages_s), len(sums.collectives_s)} != {self.stages if sums.stages_s or sums.passes else 0}:
                raise ValueError("the sums are of another number of stages")

    def add(self, gap_s: float, tokens: int, timings: Mapping[str, Any], *, may_draft: bool) -> None:
        """Record `tokens` of the only running request, which came `gap_s` after the last.

        `timings` is what `Timeline.add` returned for them: empty for a further token of the same pass.
        """
        stages = timings.get("stages", ())
        if len(stages) != self.stages:
            if may_draft:
                self.drafted.seconds += gap_s
                self.drafted.tokens += tokens
            return
        self.seen_s += gap_s
        for sums in (self.drafted, self.plain):
            sums.fade(math.exp(-gap_s / MEMORY_S))
        drafts = max(0, timings.get("drafted", 0))
        if may_draft:
            self.drafted.add(gap_s, tokens, drafts, stages)
            self.drafted.accepted += max(0, timings.get("accepted", 0))
        # A step that followed drafts may have been under way before their result. So may one with accepted tokens.
        is_plain = not drafts and not timings.get("accepted", 0)
        if is_plain and self.was_plain:
            self.plain.add(gap_s, tokens, 0, stages)
        self.was_plain = is_plain

    def add_prefill(self, tokens: int, seconds: float) -> None:
        """Record the time to the first token of the only running request, whose prompt had `tokens` not in the cache.

        Only prompts of about `PREFILL_TOKENS` count, which is what plans predict.
        """
        if PREFILL_TOKENS / 2 <= tokens <= 2 * PREFILL_TOKENS:
            self.prefills = [*self.prefills, (tokens, max(0.0, seconds))][-_PREFILLS:]

    def _counts(self, sums: _Sums) -> bool:
        return self.seen_s >= MIN_S and sums.passes >= MIN_PASSES and sums.seconds > 0

    @property
    def steps(self) -> list[StageStep]:
        """The mean step of each stage; empty until enough passes were seen."""
        sums = next((each for each in (self.plain, self.drafted) if self._counts(each)), None)
        if sums is None:
            return []
        stages = zip(sums.stages_s, sums.collectives_s, strict=True)
        return [StageStep(s / sums.passes, sums.drafts / sums.passes, wait_s / sums.passes) for s, wait_s in stages]

    def applied(self, plan: Plan) -> Plan:
        """The plan with the measured figures in place of the predicted ones, as far as they are known."""
        has_drafts = plan.model.has_drafter
        predicted, plain, drafted, lines = plan.predicted, self.plain, self.drafted, []
        if self._counts(plain):
            token_ms = 1e3 * plain.seconds / plain.passes
            compute_ms = min(1e3 * sum(plain.stages_s) / plain.passes, token_ms)
            predicted = replace(
                predicted,
                token_ms=token_ms,
                compute_ms=compute_ms,
                network_ms=token_ms - compute_ms,
                tokens_per_s=1e3 / token_ms,
                request_ms=predicted.trip_ms + predicted.prefill_ms + (plan.typical.answer_tokens - 1) * token_ms,
                drafted_tokens_per_s=predicted.drafted_tokens_per_s if has_drafts else 1e3 / token_ms,
            )
            lines.append(f"{token_ms:.0f} ms a pass without drafts ({compute_ms:.0f} ms computing)")
        if self._counts(drafted) and (has_drafts or drafted.drafts > 0):
            rate = drafted.tokens / drafted.seconds
            tokens = drafted.tokens / max(drafted.tokens - drafted.accepted, 1.0)
            predicted = replace(predicted, drafted_tokens_per_s=rate, tokens_per_turn=tokens)
            lines.append(f"{rate:.3g} tokens/s for one stream with drafts")
        if self.prefills:
            links_ms = predicted.network_ms  # they do not grow with the prompt
            scaled = (max(1e3 * s - links_ms, 0.0) * PREFILL_TOKENS / tokens for tokens, s in self.prefills)
            predicted = replace(predicted, first_token_ms=links_ms + median(scaled))
            lines.append(f"the first token after {predicted.first_token_ms:.0f} ms")
        if not lines:
            return plan
        predicted = replace(predicted, planned_tokens_per_s=plan.planned_tokens_per_s)
        why = (line for line in plan.why if not line.startswith(MEASURED))
        return replace(plan, predicted=predicted, why=(*why, MEASURED + ", and ".join(lines)))
