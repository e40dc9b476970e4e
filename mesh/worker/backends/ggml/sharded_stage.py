"""One tensor-parallel shard of a stage that llama.cpp computes.

A step begins with a vote, in which each shard says whether it can compute the batch. So a request that fails at one
shard never leaves the others waiting inside llama.cpp. A failure after the vote is the ring's.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from mesh.protocol.assignment import Assignment
from mesh.worker.backends.contract import BatchOutput, BatchSlice
from mesh.worker.backends.ggml.context import Context
from mesh.worker.backends.ggml.files.slices import GgufSlice
from mesh.worker.backends.ggml.stage import GgmlStage
from mesh.worker.backends.whole_stage import BatchRows, damaged_rows
from mesh.worker.blame import DeviceLost, describe, fault_of_request


class _Vote(NamedTuple):
    """What holds for all shards in a step if it holds for one: they must make the same calls of llama.cpp."""

    failed: bool
    checks_rows: bool
    one_output: bool
    small_batches: bool


class GgmlShard(GgmlStage):
    """The llama.cpp backend for one of a stage's shards. Create it with `load`."""

    def __init__(self, a: Assignment, held: GgufSlice, context: Context) -> None:
        super().__init__(a, held, context)
        assert context.sums is not None
        self._sums = context.sums
        self._own_vocab, self.vocab = held.vocab, held.whole_vocab
        self._group: Any = None
        self._timeout_s: float | None = None
        #: The step on which this shard has yet to vote.
        self._unvoted: Sequence[BatchSlice] = ()

    def forward(
        self,
        parts: Sequence[BatchSlice],
        *,
        tokens: Sequence[int] | None = None,
        states: memoryview | None = None,
        group: Any = None,
        timeout_s: float | None = None,
        on_device: bool = False,
    ) -> BatchOutput:
        """Run one step with the other shards (see `Backend.forward`). Also raises TransportError and DeviceLost."""
        self._group, self._timeout_s, self._unvoted = group, timeout_s, parts
        self._sums.row_sum = group.row_sum
        self._sums.timeout_s = timeout_s
        rows = self._rows(parts)
        count, rank0 = len(rows.owners), self._a.rank0
        self._context.give_final_states(rows.pooled)
        states, taps = self._taps.split(states, count)
        given = self._given(tokens, states, count) if rank0 else None
        for part in parts:
            self._cache.enter(part._replace(num_tokens=0))  # raises now what it would raise after the vote
        vote, ids = self._vote(failed=False, tokens=given if self._a.first else None)
        if vote.failed:
            output = self._output(np.full_like(self._empty(rows), np.nan), rows)
            return output._replace(non_finite=tuple(range(len(parts))))
        self._checks_rows, self._context.small_batches = vote.checks_rows, vote.small_batches
        if vote.one_output:
            self._context.batching = self._context.batching._replace(one_output=True)
        self._lends_logits = not vote.checks_rows  # gathering copies them
        try:
            with np.errstate(invalid="ignore", over="ignore"):  # the output reports what is not finite
                output = self._run(parts, rows, ids if self._a.first else self._broadcast(given, count))
        except Exception as error:
            if fault_of_request(error) is None:
                raise
            raise DeviceLost(f"a shard failed in the middle of a step: {describe(error)}") from error
        return self._with_taps(output, parts, rows, taps) if rank0 else BatchOutput(non_finite=output.non_finite)

    def forfeit(self) -> None:
        """After `forward` raised, tell the other shards not to compute the step."""
        if self._unvoted:
            self._vote(failed=True)

    def skip(self, parts: Sequence[BatchSlice], *, group: Any, timeout_s: float | None = None) -> None:
        """Tell the other shards not to compute a step."""
        self._group, self._timeout_s, self._unvoted = group, timeout_s, parts
        self.forfeit()

    def _vote(self, *, failed: bool, tokens: np.ndarray | None = None) -> tuple[_Vote, np.ndarray]:
        """Return the outcome, and rank 0's `tokens`, which travel in the same all-reduce."""
        own = _Vote(failed, self._checks_rows, self._context.batching.one_output, self._context.small_batches)
        ids = [0] * sum([part.num_tokens for part in self._unvoted]) if tokens is None else tokens.tolist()
        values = np.array([*own, *ids], np.float32)  # exact up to 2**24
        self._unvoted = ()
        self._all_reduce(values)
        summed = values.astype(np.int64)
        return _Vote(*map(bool, summed.tolist()[: len(own)])), summed[len(own) :]

    def _broadcast(self, states: np.ndarray | None, rows: int) -> np.ndarray:
        """Return rank 0's `states`, float32 [rows, width], at every shard."""
        values = np.empty((rows, self._boundary), np.float32) if states is None else states.copy()
        self._group.broadcast_(values, 0, self._timeout_s)
        return values

    def _compute(self, parts: Sequence[BatchSlice], rows: BatchRows, given: np.ndarray) -> np.ndarray:
        """Run the batch. Rank 0 of the last stage gets all logits, and the other ranks their own."""
        out = super()._compute(parts, rows, given)
        if self._checks_rows and len(out):  # all shards must recompute the same sequences
            damaged = np.zeros(len(out), np.float32)
            damaged[damaged_rows(out)] = 1
            self._all_reduce(damaged)
            out[damaged > 0] = np.nan
        if not self._a.last or rows.pooled or not len(out):
            return out
        return self._gathered(out)

    def _gathered(self, own: np.ndarray) -> np.ndarray:
        """Join all shards' logits at rank 0. The other ranks return their `own`."""
        logits = np.empty((len(own), self.vocab), np.float32)
        if self._a.rank0:
            logits[:, : self._own_vocab] = own  # while the others' are on their way
        if (pieces := self._group.gather(own, 0, self._timeout_s)) is None:
            return own
        others = [piece.reshape(len(own), -1) for piece in pieces[1:]]
        np.concatenate(others, axis=1, out=logits[:, self._own_vocab :])
        return logits

    def _empty(self, rows: BatchRows) -> np.ndarray:
        if not self._a.last or rows.pooled:
            return super()._empty(rows)
        return np.empty((rows.num_wanted, self._own_vocab), np.float32)

    def _all_reduce(self, values: np.ndarray) -> None:
        self._group.all_reduce_(values, self._timeout_s)
