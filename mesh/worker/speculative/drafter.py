"""Proposes draft tokens for one stream, by n-gram lookup in its own text and from a draft model. Pure.

The last stage samples every drafted position itself and accepts a draft only if it equals the sampled token. So drafts
change how many tokens a pass of the ring yields, never which.

N-gram lookup is free, after prompt lookup and SuffixDecoding (arXiv:2411.04975). A draft model takes time for each
token, and keeps drafting while its earlier tokens are verified (after PipeInfer, arXiv:2407.11798).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from enum import IntEnum
from itertools import accumulate, chain, islice, repeat
from operator import mul
from typing import Final, NamedTuple

from mesh.protocol.sequences import common
from mesh.worker.speculative.confidence import AcceptanceCurve
from topology.cost.drafts import DraftCosts, Window, best_window, best_windows

#: The shortest n-gram that is looked up; two tokens recur by chance in any text.
_GRAM: Final = 3
#: Matches of this length are accepted far more often, so their acceptance rate is tracked separately.
_LONG: Final = 8
#: Max draft tokens per step. In published rings, quoted text gains from up to 48 to 128 of them; but a rejected window
#: wastes its rows, and that cost grows with its size.
MAX_DRAFTS: Final = 48
#: How many drafts ahead the length of windows is planned.
_HORIZON: Final = 2 * MAX_DRAFTS
#: Decay of a source's acceptance statistics: `_FORGET_DRAFT` for each verified draft, but no more than `_FORGET_STEP`
#: in one step. The draft model's return to their prior by `_FADE` for each token without one.
_FORGET_DRAFT: Final = 0.95
_FORGET_STEP: Final = 0.8
_FADE: Final = 0.01
#: What a second of computing costs a stream if it is wasted on a rejected draft: stages may share a processor or its
#: memory.
_WASTE: Final = 0.25
#: Looked-up drafts with this acceptance rate beat a tree of the draft model's.
_QUOTING: Final = 0.85


class DraftSource(IntEnum):
    """Where a draft token comes from: a short or long n-gram match; the continuation of such a match past a differing
    token, as in a template; the draft model; or a grammar.
    """

    SHORT = 0
    LONG = 1
    TEMPLATE = 2
    MODEL = 3
    GRAMMAR = 4


#: Prior acceptance rate for each `DraftSource`.
_PRIOR: Final = (0.5, 0.9, 0.7, 0.8, 1.0)


class _Origin(NamedTuple):
    """Where one draft token came from, and the draft model's probability for it if that is known."""

    kind: DraftSource
    confidence: float | None = None


class DueResult(NamedTuple):
    """A stream's step in flight: when its result is expected, and how many of the current drafts that will verify."""

    in_s: float
    drafts: int


class Drafter:
    """Chooses the draft tokens of one stream. `tokens` is the stream's prompt and output, and is only ever
    appended to.
    """

    def __init__(self, tokens: list[int]) -> None:
        #: Drafts that follow `tokens`. Those in flight come first; the rest are from the draft model.
        self.draft_tokens: list[int] = []
        self._origins: list[_Origin] = []
        self._tokens = tokens
        #: For each n-gram of `_GRAM` tokens, the index of the token that followed its last occurrence.
        self._after: dict[tuple[int, ...], int] = {}
        self._indexed = _GRAM
        #: While the stream repeats earlier text, the index at which that text continues.
        self._source: int | None = None
        #: For each source, the decayed counts of accepted and of verified drafts.
        self._acceptance = [[prior, 1.0] for prior in _PRIOR]
        #: A looked-up token that was not worth a row. It is verified anyway, so that drafting resumes when the text
        #: repeats itself again.
        self._unsent_draft: tuple[int, DraftSource] | None = None
        #: Whether the last token was other than drafted. A template is given up after two such tokens in a row.
        self._was_rejected = False
        #: How often the draft model's tokens are accepted, by its confidence.
        self.curve = AcceptanceCurve()

    def verify(self, tokens: list[int]) -> bool:
        """Compare the drafts with the sampled `tokens`, which are already appended, and update the acceptance rates.

        Returns whether all compared drafts were accepted. If not, all drafts are discarded.
        """
        hits = common(self.draft_tokens, tokens, len(tokens))
        verified = self._origins[: min(hits + 1, len(tokens))]
        for index, origin in enumerate(verified):
            if origin.confidence is not None:
                self.curve.learn(origin.confidence, index < hits)
        tried = [origin.kind for origin in verified]
        for kind in DraftSource if tried else (DraftSource.MODEL,):
            count = tried.count(kind)
            if count:
                wrong = hits < len(tried) and tried[-1] == kind
                self._learn(kind, count - wrong, count)
            elif kind == DraftSource.MODEL:
                for index, prior in enumerate((_PRIOR[kind], 1.0)):
                    self._acceptance[kind][index] += _FADE * len(tokens) * (prior - self._acceptance[kind][index])
        if self._unsent_draft is not None:
            self._learn(self._unsent_draft[1], self._unsent_draft[0] == tokens[0], 1)
            self._unsent_draft = None
        right = hits == len(tried)
        if self._source is not None:
            lost = self._was_rejected and not right and not hits and tried[0] == DraftSource.TEMPLATE
            self._source = None if lost else self._source + len(tokens)
        self._was_rejected = not right or not tried
        gone = len(tokens) if right else len(self.draft_tokens)
        del self.draft_tokens[:gone], self._origins[:gone]
        return right

    def window(self, max_drafts: int, costs: DraftCosts) -> int | None:
        """Return how many draft tokens follow the last token in the next step, or None to wait for the draft model.

        None of the current drafts may be in flight.
        """
        found, kind = self._look_up(0, min(max_drafts, _HORIZON))
        repeats = best_windows(repeat(self._chance(kind), len(found)), MAX_DRAFTS, costs, ready=len(found))
        own = best_windows(self._model_chances(0, max_drafts), MAX_DRAFTS, costs, ready=len(self.draft_tokens))
        self._unsent_draft = (found[0], kind) if found else None
        if repeats.tokens_per_s < own.tokens_per_s:
            return own.drafts if own.drafts <= len(self.draft_tokens) else None
        if repeats.drafts:
            self._replace_from(0, found[: repeats.drafts], kind)
        return repeats.drafts

    def is_quoting(self) -> bool:
        """Whether n-gram lookup promises more for the next token than a tree of the draft model's tokens."""
        found, kind = self._look_up(0, 1)
        self._unsent_draft = (found[0], kind) if found else None
        return bool(found) and self._chance(kind) >= _QUOTING

    def discard(self) -> None:
        """Forget the drafts, none of which may be in flight."""
        self.draft_tokens, self._origins = [], []

    def force(self, tokens: list[int]) -> int:
        """Use the `tokens` that the stream's grammar forces as drafts, regardless of cost. Returns how many are
        used.
        """
        self.draft_tokens = tokens[:MAX_DRAFTS]
        self._origins = [_Origin(DraftSource.GRAMMAR)] * len(self.draft_tokens)
        return len(self.draft_tokens)

    def another(self, sent: int, max_drafts: int, costs: DraftCosts, due: Sequence[DueResult]) -> int:
        """Return how many draft tokens go into an extra step behind the `sent` drafts in flight; 0 for no such step
        now. `due` are the stream's steps in flight, oldest first.

        Such a step costs the time of one stage instead of a whole pass, but helps only if all earlier drafts are
        accepted.
        """
        if max_drafts < 1:
            return 0
        ready = len(self.draft_tokens) - sent
        chances = self._model_chances(sent, max_drafts)
        if math.isfinite(costs.draft_s) and not self.wants_draft(sent, costs, due):
            costs = costs._replace(draft_s=math.inf)
        own = Window(0, 0.0)
        if ready or math.isfinite(costs.draft_s):
            own = best_windows(chances[1:], MAX_DRAFTS - 1, costs, ready=ready - 1, behind_s=due[-1].in_s)
        found, kind = self._look_up(sent, min(max_drafts, _HORIZON))
        if found:
            chance = self._chance(kind)
            later = repeat(chance, len(found) - 1)
            repeats = best_windows(later, MAX_DRAFTS - 1, costs, ready=len(found) - 1, behind_s=due[-1].in_s)
            if chance * repeats.tokens_per_s > chances[0] * own.tokens_per_s:
                rows = self._rows_that_pay(sent, chance, repeats.drafts + 1, costs, due)
                if rows:
                    self._replace_from(sent, found[:rows], kind)
                return rows
        return self._rows_that_pay(sent, chances[0], own.drafts + 1, costs, due) if own.drafts < ready else 0

    def wants_draft(self, sent: int, costs: DraftCosts, due: Sequence[DueResult]) -> bool:
        """Whether one more token from the draft model is worth its time while the steps `due` are in flight.

        If all earlier drafts are accepted, it saves that time later. With `sent` drafts in flight and none waiting, it
        also lets the next window leave before the next result arrives.
        """
        if not due:
            return False
        reached = self._reached(len(self.draft_tokens), self._chance(DraftSource.MODEL))
        saved_s = costs.draft_s
        if math.isfinite(costs.step_s) and len(self.draft_tokens) == sent:
            saved_s = max(saved_s, due[0].in_s)
        saved_s = min(saved_s, due[-1].in_s - costs.draft_s)  # by then the stream could go on without it
        saved_s = min(saved_s, due[0].in_s)  # waiting for the next result, which may make it needless, loses no more
        return reached[-1] * saved_s > _loss_s(reached, due, costs.draft_s, costs.draft_s)

    def likely(self, max_drafts: int, step_s: float, row_s: float) -> list[int]:
        """Return an n-gram continuation of the current drafts, for the draft model to verify in one step.

        The draft model takes `step_s` for its next token, plus `row_s` for each token that it verifies.
        """
        if not (step_s > 0 and row_s > 0):
            return []
        found, kind = self._look_up(len(self.draft_tokens), min(max_drafts, MAX_DRAFTS))
        return found[: best_window(self._chance(kind), len(found), pass_s=step_s, row_s=row_s).drafts]

    def add(self, draft_tokens: list[int], confidences: Sequence[float] = ()) -> None:
        """Append tokens from the draft model to the current drafts, with its probabilities for them if known."""
        self.draft_tokens += draft_tokens
        known = islice(chain(confidences, repeat(None)), len(draft_tokens))
        self._origins += [_Origin(DraftSource.MODEL, each) for each in known]

    def offer(self, draft_tokens: list[int], confidences: Sequence[float], sent: int) -> None:
        """Take the drafts of the model's own head, which follow `tokens`, if they agree with the `sent` in flight."""
        if len(draft_tokens) > sent and draft_tokens[:sent] == self.draft_tokens[:sent]:
            del self.draft_tokens[sent:], self._origins[sent:]
            self.add(draft_tokens[sent:], confidences[sent:])

    def _replace_from(self, index: int, draft_tokens: list[int], kind: DraftSource) -> None:
        """Replace the drafts from `index` on, none of which is in flight, by looked-up ones."""
        self.draft_tokens[index:] = draft_tokens
        self._origins[index:] = [_Origin(kind)] * len(draft_tokens)
        if not index:
            self._unsent_draft = None

    def _rows_that_pay(self, sent: int, chance: float, rows: int, costs: DraftCosts, due: Sequence[DueResult]) -> int:
        """Return `rows` if a step of so many drafts should leave now, and 0 if it should wait for the next result.

        Its first draft follows the `sent` in flight, and is accepted with the probability `chance`.
        """
        reached = self._reached(sent, chance)
        rows_s = costs.rows_s(rows - 1)
        step_s = costs.step_s + costs.row_share * rows_s
        queued_s = max(0.0, due[-1].in_s + step_s - costs.pass_s - rows_s)
        # A step that corrects a draft cannot overtake this one, except at the last stage, which skips it.
        blocks_s = max(step_s, costs.step_s + (1 - costs.row_share) * rows_s)
        return rows if reached[-1] * (due[0].in_s - queued_s) > _loss_s(reached, due, blocks_s, step_s) else 0

    def _model_chances(self, first: int, count: int) -> list[float]:
        """Return the chances of `count` drafts from index `first` on: those that exist, then the draft model's next."""
        known = map(self._chance_of, self._origins[first:])
        return list(islice(chain(known, repeat(self._chance(DraftSource.MODEL))), max(0, min(count, _HORIZON))))

    def _look_up(self, ahead: int, max_drafts: int) -> tuple[list[int], DraftSource]:
        """Return up to `max_drafts` tokens by n-gram lookup, and their source, assuming the first `ahead` drafts are
        accepted.
        """
        tokens = self._tokens
        for follower in range(self._indexed, len(tokens)):
            self._after[tuple(tokens[follower - _GRAM : follower])] = follower
        self._indexed = max(self._indexed, len(tokens))
        said = self.draft_tokens[:ahead]
        end = [*tokens[-_LONG:], *said][-_LONG:]
        index = self._after.get(tuple(end[-_GRAM:])) if len(end) >= _GRAM else None
        kind = DraftSource.SHORT
        if index is not None and index >= _LONG and tokens[index - _LONG : index] == end:
            kind = DraftSource.LONG
        elif (
            self._source is not None
            and self._source + ahead < len(tokens)
            and tokens[self._source : self._source + ahead] == said
            and (index is None or self._chance(DraftSource.TEMPLATE) > self._chance(DraftSource.SHORT))
        ):
            index, kind = self._source + ahead, DraftSource.TEMPLATE
        if index is None or max_drafts < 1:
            return [], kind
        if not ahead:
            self._source = index
        for source in range(index - len(tokens), index - len(tokens) + max_drafts):
            said.append(tokens[source] if source < 0 else said[source])
        return said[ahead:], kind

    def _chance(self, kind: DraftSource) -> float:
        """Return the probability that a draft from this source is accepted, given that all earlier drafts are."""
        right, tried = self._acceptance[kind]
        return right / tried

    def _chance_of(self, origin: _Origin) -> float:
        return self._chance(origin.kind) if origin.confidence is None else self.curve.chance(origin.confidence)

    def _reached(self, count: int, chance: float) -> list[float]:
        """Return the probabilities that the first 0, 1, ... `count` drafts are all accepted, and then one with
        `chance`.
        """
        return list(accumulate([*map(self._chance_of, self._origins[:count]), chance], mul, initial=1.0))

    def _learn(self, kind: DraftSource, right: int, tried: int) -> None:
        kept = max(_FORGET_DRAFT**tried, _FORGET_STEP)
        record = self._acceptance[kind]
        record[0] = kept * record[0] + right
        record[1] = kept * record[1] + tried


def _loss_s(reached: Sequence[float], due: Sequence[DueResult], blocks_s: float, computes_s: float) -> float:
    """Return the expected time that a stream loses by work on a draft, if that work begins now.

    The work takes `computes_s`, and holds up any correction for the next `blocks_s`. `reached` is as in
    `Drafter._reached`, with that draft last.
    """
    lost_s, before = _WASTE * computes_s * (1 - reached[-1]), 1.0
    for result in due:
        after = reached[min(result.drafts, len(reached) - 1)]
        lost_s += (before - after) * max(0.0, blocks_s - result.in_s)
        before = after
    return lost_s
