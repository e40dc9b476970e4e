"""Speculates with chains of drafts, in windows: what draft tokens cost now, and when the draft model makes more.

All costs are measured: a pass of the ring and its slowest stage (`MicroBatches`), one more row on that stage
(`PrefillChunker`), and one token of the draft model. Each stream's `Drafter` decides from these.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from itertools import repeat

from mesh.worker.ring.scheduling.chunks import PrefillChunker
from mesh.worker.ring.scheduling.micro_batches import MicroBatches
from mesh.worker.ring.scheduling.sequence import SequenceState
from mesh.worker.speculative.drafter import MAX_DRAFTS, DueResult
from mesh.worker.speculative.model import DraftModel, DraftRequest
from topology.cost.drafts import DraftCosts, TreeCosts, best_windows

#: A stream waits for the draft model's prefill if that pays off at this acceptance rate, within so many tokens.
_USUAL_CHANCE, _USUAL_TOKENS = 0.65, 256


class ChainSpeculation:
    """Sizes the windows of all streams, on the first stage of a ring with `stages` stages. `allowed` enables drafts.

    `link_row_s` is the time of one row's hidden state on a link.
    """

    def __init__(
        self,
        model: DraftModel | None,
        micro_batches: MicroBatches,
        chunks: PrefillChunker,
        *,
        stages: int,
        allowed: bool,
        link_row_s: float,
        clock: Callable[[], float],
    ) -> None:
        self._model = model if allowed else None
        self._micro_batches = micro_batches
        self._chunks = chunks
        self._stages = stages
        self._allowed = allowed
        self._link_row_s = link_row_s
        self._clock = clock

    def window(self, seq: SequenceState, streams: int) -> int | None:
        """Return how many draft tokens go into a stream's next step, or None if it should wait for the draft model."""
        if self._allowed and not seq.request.undrafted and seq.forced and seq.max_drafts > 0:
            seq.awaits_drafts = False
            return seq.drafter.force(seq.forced[: seq.max_drafts])
        costs = self._costs(seq, streams)
        drafted = 0 if costs is None else seq.drafter.window(seq.max_drafts, costs)
        seq.awaits_drafts = drafted is None
        return drafted

    def another(self, seq: SequenceState, streams: int) -> int:
        """Return how many draft tokens go into an extra step behind a stream's steps in flight; 0 for no such
        step now.
        """
        costs = self._costs(seq, streams)
        if costs is None or not (due := self._due(seq, costs)):
            return 0
        return seq.drafter.another(seq.num_drafts_in_flight, seq.max_drafts - seq.num_drafts_in_flight, costs, due)

    def advance(self, seq: SequenceState, tokens: list[int]) -> bool:
        """Verify a stream's drafts against newly sampled `tokens`. Returns whether none is left in flight."""
        if not seq.drafter.verify(tokens):
            # Rows after the first rejected draft are recomputed. The stages keep them until then, and the last stage
            # ignores those still in flight.
            seq.position = seq.num_computed_tokens
            self._micro_batches.forget(seq.seq_id)
        return seq.position == seq.num_computed_tokens

    def draft(self, seqs: Sequence[SequenceState], streams: int) -> bool:
        """Run the draft model once for each sequence where that pays off. Returns False if it ran for none."""
        if self._model is None or not self._model.healthy:
            return False
        wanting = []
        seqs = [seq for seq in seqs if not seq.request.undrafted]
        if not self._micro_batches.has_capacity(streams):
            # In a full ring all streams wait while the draft model prefills, and a request may end before that pays
            # off.
            seqs = [seq for seq in seqs if self._model.is_caught_up(seq.seq_id, len(seq.tokens))]
        for seq in seqs:
            costs = self._costs(seq, streams)
            if costs is None or seq.chunks:  # until the first token the draft model only prefills
                wanted = not self._model.is_caught_up(seq.seq_id, len(seq.tokens))
            else:
                costs = costs._replace(draft_s=self._model.draft_token_s)
                due = self._due(seq, costs)
                wanted = seq.awaits_drafts or seq.drafter.wants_draft(seq.num_drafts_in_flight, costs, due)
            if wanted:
                wanting.append(seq)
        return self._run(self._model, wanting, streams)

    def draft_in_turn(self, seq: SequenceState) -> None:
        """Draft the next window of a stream that is alone in a ring with no idle time, such as a single stage.

        The draft model prefills one chunk before each step, until it has caught up.
        """
        model = self._model
        if model is None or seq.forced or self._micro_batches.has_capacity(1) or not (costs := self._costs(seq, 1)):
            return
        costs = costs._replace(draft_s=model.draft_token_s)
        if not model.is_caught_up(seq.seq_id, len(seq.tokens)):
            saved_s = costs.pass_s - 1 / best_windows(repeat(_USUAL_CHANCE), MAX_DRAFTS, costs).tokens_per_s
            if saved_s * min(seq.max_drafts, _USUAL_TOKENS) < model.prefill_s(seq.seq_id, len(seq.tokens)):
                return
        while model.healthy and seq.drafter.window(seq.max_drafts, costs) is None:
            if not (self._run(model, [seq], 1) and seq.drafter.draft_tokens):
                break

    def _run(self, model: DraftModel, seqs: Sequence[SequenceState], streams: int) -> bool:
        """Run one step of the draft model for those sequences that can still gain. Returns whether there were any."""
        requests = []
        for seq in seqs:
            left, costs = seq.max_drafts - len(seq.drafter.draft_tokens), self._costs(seq, streams)
            wanted = left > 0
            if costs is not None and not model.is_caught_up(seq.seq_id, len(seq.tokens)):
                # Drafts save about half of the passes that remain, and all streams wait for the prefill.
                wanted = streams * model.prefill_s(seq.seq_id, len(seq.tokens)) < left * costs.pass_s / 2
            if wanted:
                text = [*seq.tokens, *seq.drafter.draft_tokens]
                likely = seq.drafter.likely(left - 1, model.step_s, model.row_s)
                request = DraftRequest(seq.seq_id, text, likely, seq.params, seq.request.prompt_tokens, seq.max_len)
                requests.append(request._replace(num_drafts=len(seq.drafter.draft_tokens)))
        requests = model.fitting(requests)
        draft_tokens = model.draft(requests) if requests else {}
        for seq in seqs:
            if seq.seq_id in draft_tokens:
                seq.drafter.add(*draft_tokens[seq.seq_id])
        return bool(requests)

    def tree_costs(self, seq: SequenceState) -> TreeCosts | None:
        """Return the costs of a tree for a stream that is alone in the ring; None if it cannot have one."""
        is_measured = self._model is None or self._model.step_s > 0
        has_capacity = self._stages > 1 and self._micro_batches.has_capacity(1)
        if not (is_measured and has_capacity) or self._costs(seq, 1) is None:
            return None
        return TreeCosts(
            pass_s=self._micro_batches.pass_s,
            step_s=self._micro_batches.slowest_s,
            stages=self._stages,
            stage_row_s=self._chunks.position_s * max(1.0, self._micro_batches.early_rows),
            link_row_s=self._link_row_s,
            draft_s=0.0 if self._model is None else self._model.step_s,
        )

    def head_costs(self, streams: int) -> list[float]:
        """Return `StepFrame.draft_costs`; empty until they are measured."""
        pass_s, computing_s = self._micro_batches.pass_s, max(self._stages, streams) * self._chunks.position_s
        return [pass_s, computing_s + (self._stages - 1) * self._link_row_s] if pass_s and computing_s else []

    def window_gap_s(self, streams: int) -> float:
        """Return `StepFrame.window_gap_s`."""
        has_room = self._stages > 1 and self._micro_batches.is_solo(streams + 1)
        return streams * self._micro_batches.slowest_s if has_room else 0.0

    def forget(self, seq: SequenceState) -> None:
        """Drop the draft state of a sequence that ended or was preempted."""
        seq.awaits_drafts = False
        if self._model is not None:
            self._model.drop(seq.seq_id)

    def _due(self, seq: SequenceState, costs: DraftCosts) -> list[DueResult]:
        """Estimate when the results of a stream's steps in flight arrive. One that is overdue is expected at once."""
        now, due, drafts = self._clock(), list[DueResult](), 0
        for began, rows in self._micro_batches.in_flight(seq.seq_id):
            rows_s, drafts = costs.rows_s(rows - 1), drafts + rows
            behind_s = due[-1].in_s + costs.step_s + costs.row_share * rows_s if due else 0.0
            due.append(DueResult(max(began + costs.pass_s + rows_s - now, behind_s), drafts))
        return due

    def _costs(self, seq: SequenceState, streams: int) -> DraftCosts | None:
        """Return a stream's current drafting costs, or None if it may not draft or nothing is measured yet."""
        pass_s, row_s = self._micro_batches.pass_s, self._chunks.position_s
        if not (self._allowed and not seq.request.undrafted and pass_s > 0 and row_s > 0):
            return None
        has_capacity = self._micro_batches.has_capacity(streams)
        draft_s = math.inf
        # In a full ring a stream that waits for drafts misses the next batch, so it uses only those that are ready.
        if has_capacity and self._model and self._model.is_caught_up(seq.seq_id, len(seq.tokens)):
            draft_s = self._model.draft_token_s
        # An extra row delays its own stream at every stage and, in a full ring, all other streams at the slowest stage.
        computing_s, sending_s = max(self._stages, streams) * row_s, (self._stages - 1) * self._link_row_s
        early_rows = self._micro_batches.early_rows if self._micro_batches.is_solo(streams) else 1.0
        return DraftCosts(
            pass_s=pass_s,
            step_s=streams * self._micro_batches.slowest_s if has_capacity else math.inf,
            row_s=computing_s + sending_s,
            draft_s=draft_s,
            row_share=min(1.0, streams * max(row_s, self._link_row_s) / (computing_s + sending_s)),
            early_rows=(early_rows * computing_s + sending_s) / (computing_s + sending_s),
        )
