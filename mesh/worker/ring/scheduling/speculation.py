"""The scheduler's one interface to speculative decoding, whatever makes the drafts and whatever shape they have.

| source | its drafts come | as |
|---|---|---|
| n-gram lookup | at once, when a step is built | a chain |
| a draft model | from `Speculation.draft`, while the first stage idles; else before a step | a chain or a tree |
| a draft head | with each result, into `Speculation.take` | a chain or a tree |
| a grammar | likewise | a chain |

Chains travel in windows (`mesh.worker.ring.scheduling.chains`). A stream that is alone in a ring with cheap rows gets a
tree instead (`mesh.worker.ring.scheduling.trees`).
"""

from __future__ import annotations

from collections.abc import Sequence

from mesh.worker.ring.frames import ResultFrame, SampledTokens, StepFrame
from mesh.worker.ring.scheduling.chains import ChainSpeculation
from mesh.worker.ring.scheduling.sequence import SequenceState
from mesh.worker.ring.scheduling.trees import TreeSpeculation


class Speculation:
    """Proposes and verifies the drafts of all streams, on the first stage. Token ids are below `vocabulary`.

    `streams` is always the number of requests that share the ring.
    """

    def __init__(self, chains: ChainSpeculation, trees: TreeSpeculation, *, vocabulary: int) -> None:
        self._chains, self._trees, self._vocabulary = chains, trees, vocabulary
        #: Whether all stages can hold the branches of a tree, according to the last result.
        self._takes_trees = False

    def window(self, seq: SequenceState, streams: int) -> list[int] | None:
        """Return the drafts that follow the last token in a stream's next step, or None if it should wait for them."""
        count = self._chains.window(seq, streams)
        return None if count is None else seq.drafter.draft_tokens[:count]

    def another(self, seq: SequenceState, streams: int) -> list[int]:
        """Return the drafts of an extra step behind a stream's steps in flight; none for no such step now."""
        count = 0 if self._trees.stream is seq else self._chains.another(seq, streams)
        return seq.drafter.draft_tokens[seq.num_drafts_in_flight :][:count]

    def take_over(self, seq: SequenceState) -> bool:
        """Draft for a ready stream that is alone in the ring. Returns whether its next steps come from `step`."""
        self._chains.draft_in_turn(seq)
        costs = self._chains.tree_costs(seq) if self._takes_trees and seq.drafts_trees else None
        return costs is not None and self._trees.open(seq, costs)

    def step(self) -> tuple[StepFrame, list[int]] | None:
        """Return the next step of the stream that was taken over, and its rows' token ids; None if none is due."""
        return self._trees.step()

    def make_room(self) -> list[SequenceState]:
        """Give up the KV cache that a new request may need. Returns the streams that are ready for a step now."""
        return [] if (seq := self._trees.close()) is None else [seq]

    def draft(self, seqs: Sequence[SequenceState], streams: int) -> bool:
        """Spend idle time on more drafts for these sequences. Returns False if none is worth it."""
        return self._chains.draft(seqs, streams) if self._trees.stream is None else self._trees.draft()

    def with_costs(self, step: StepFrame, streams: int) -> StepFrame:
        """Add to a step the ring's costs, from which the last stage decides how far it drafts."""
        chains = self._chains
        return step._replace(draft_costs=chains.head_costs(streams), window_gap_s=chains.window_gap_s(streams))

    def take(self, seq: SequenceState, sampled: SampledTokens, result: ResultFrame) -> bool:
        """Verify a stream's drafts against its part of a result, which is already appended, and take new drafts.

        Returns whether the stream is ready for a step, because none in flight will give it a token.
        """
        self._takes_trees = result.takes_trees
        if self._trees.stream is seq:
            seq.drafter.verify(sampled.tokens)
            is_ready = not self._trees.advance(sampled.tokens, result.slowest_s)
        else:
            is_ready = not sampled.finish_reason and self._chains.advance(seq, sampled.tokens)
        if max([*sampled.drafts, *(each.token for each in sampled.tree)], default=0) < self._vocabulary:
            self._trees.offer(seq, sampled.tree)
            if self._trees.stream is not seq:
                seq.drafter.offer(sampled.drafts, sampled.confidences, max(0, seq.num_drafts_in_flight))
        return is_ready

    def fail(self, seq_id: int) -> SequenceState | None:
        """Return the stream for whose drafts a failed sequence was forked, if any. It gets no such forks again."""
        if (seq := self._trees.owner(seq_id)) is not None:
            seq.drafts_trees = False
        return seq

    def forget(self, seq: SequenceState) -> None:
        """Drop the drafts of a sequence that ended or was preempted."""
        self._trees.forget(seq)
        self._chains.forget(seq)
