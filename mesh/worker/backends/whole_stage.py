"""Shared code for backends that run a stage as one shard, with numpy inputs and outputs.

See `mesh.worker.backends.contract.Backend`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

from mesh.errors import RequestError
from mesh.protocol.assignment import Assignment
from mesh.protocol.worker import ProtocolError
from mesh.worker.activation_quantisation import ActivationQuantiser, decode, from_bfloat16, to_bfloat16
from mesh.worker.backends.contract import BatchOutput, BatchSlice, RowLayout


class BoundaryStates:
    """Converts hidden states between float32 inside a stage and the wire's dtype or quantisation outside."""

    def __init__(self, assignment: Assignment, hidden: int) -> None:
        self._dtype = assignment.link.wire_dtype or assignment.dtype
        self._code, self._code_in = assignment.link.code, assignment.link.code_in
        self._hidden = hidden
        self._coder = ActivationQuantiser(assignment.link.code)

    @property
    def quantisation_error(self) -> tuple[float, float]:
        """The last measured `QuantisationError` of the hidden states that are sent on."""
        return self._coder.error

    def pack(self, states: np.ndarray) -> memoryview:
        """Serialise float32 [n, hidden] for the wire, with the same size for each row."""
        if self._code:
            return self._coder.pack(states)
        if self._dtype == "bfloat16":
            return to_bfloat16(states).data.cast("B")
        return np.ascontiguousarray(states, dtype=self._dtype).data.cast("B")

    def unpack(self, payload: memoryview, rows: int) -> np.ndarray:
        """Deserialise a payload to float32 [rows, hidden]. Raises ProtocolError if its size does not match."""
        if self._code_in:
            return decode(np.frombuffer(payload, np.uint8), rows, self._hidden)
        size = 4 if self._dtype == "float32" else 2
        if payload.nbytes != rows * self._hidden * size:
            raise ProtocolError(f"{payload.nbytes} bytes of activations arrived for {rows} positions of {self._hidden}")
        if self._dtype == "bfloat16":
            return from_bfloat16(np.frombuffer(payload, np.uint16)).reshape(rows, -1)
        return np.frombuffer(payload, self._dtype).astype(np.float32, copy=False).reshape(rows, -1)


class BatchRows(NamedTuple):
    """Per-row index arrays of a batch: the row's part (`owners`), its offset in that part, and whether its output is
    needed. Batches of one shape share these arrays, so they are read-only.
    """

    owners: np.ndarray
    within: np.ndarray
    wanted: np.ndarray
    num_wanted: int
    #: Whether the last stage gives final hidden states in place of logits.
    pooled: bool = False


class WholeStage:
    """The base class of backends without tensor parallelism. Subclasses compute the needed output rows in float32."""

    can_rewind = True
    prefix_ttl_rows = math.inf

    def __init__(self, a: Assignment, hidden: int, vocab: int, *, boundary: int = 0) -> None:
        """`boundary` is the width of a row between two stages, if that is not `hidden`."""
        self._a = a
        self._boundary = boundary or hidden
        self._states = BoundaryStates(a, self._boundary)
        self.row_layout = RowLayout(self._boundary)
        self.hidden, self.vocab = hidden, vocab
        self.quantisation_error = (0.0, 0.0)
        self.layers_computed = 0

    def narrow(self, a: Assignment) -> None:
        """Return None: this backend keeps all layers' KV caches together, so dropping layers needs a reload."""

    def share_weights(self) -> None:
        """Return None: this backend keeps all layers' weights together, so a second backend cannot share them."""

    def forfeit(self) -> None:
        """Do nothing: this stage has a single shard, so no collective waits for it after a failed step."""

    def skip(self, parts: Sequence[BatchSlice], *, group: Any, timeout_s: float | None = None) -> None:
        """Do nothing: this stage has a single shard, so no collective waits for a failed request's rows."""

    def _rows(self, parts: Sequence[BatchSlice]) -> BatchRows:
        """Index a batch's rows. The last stage outputs only the rows that need logits; other stages output all rows."""
        is_last, pooled = self._a.last, parts[0].pooled
        shape = [(part.num_tokens, part.num_logits if is_last and not pooled else part.num_tokens) for part in parts]
        return _rows_of(tuple(shape), pooled=is_last and pooled)

    def _given(self, tokens: Sequence[int] | None, states: memoryview | None, rows: int) -> np.ndarray:
        """Return the step's input: token ids, int64 [rows], on the first stage; else hidden states, float32 [rows,
        hidden].
        """
        if not self._a.first:
            if states is None:
                raise ValueError("a later stage computes from the states of the one before")
            return self._states.unpack(states, rows)
        if tokens is None:
            raise ValueError("the first stage computes from tokens")
        if len(tokens) != rows:
            raise RequestError(f"{len(tokens)} tokens were given for {rows} positions")
        for token in tokens:
            if not 0 <= token < self.vocab:
                raise RequestError(f"token {token} is none of the model's {self.vocab}")
        return np.array(tokens, np.int64)

    def _empty(self, rows: BatchRows) -> np.ndarray:
        """Allocate the output buffer for the needed rows."""
        width = self.hidden if rows.pooled else self.vocab if self._a.last else self._boundary
        return np.empty((rows.num_wanted, width), np.float32)

    def _output(self, out: np.ndarray, rows: BatchRows) -> BatchOutput:
        """Wrap the computed rows in a `BatchOutput`, marking the parts with non-finite values."""
        damaged = damaged_rows(out)
        non_finite = tuple(sorted(set(rows.owners[rows.wanted][damaged].tolist()))) if damaged else ()
        if rows.pooled:
            return BatchOutput(non_finite=non_finite, final_states=np.split(out, np.flatnonzero(rows.within == 0)[1:]))
        if self._a.last:
            return BatchOutput(logits=out if len(out) else None, non_finite=non_finite)
        packed = self._states.pack(out)
        self.quantisation_error = self._states.quantisation_error
        return BatchOutput(states=packed, non_finite=non_finite)


@lru_cache(maxsize=64)  # a model's step empties the CPU's caches, and each call of numpy then takes 10 to 20 us
def _rows_of(shape: tuple[tuple[int, int], ...], *, pooled: bool) -> BatchRows:
    """Index a batch whose `shape` gives each part's rows, and how many of the last ones are wanted."""
    counts, outputs = np.array(shape).T
    owners = np.repeat(np.arange(len(shape)), counts)
    within = np.arange(len(owners)) - (counts.cumsum() - counts)[owners]
    wanted = within >= (counts - outputs)[owners]
    for each in (owners, within, wanted):
        each.setflags(write=False)
    return BatchRows(owners, within, wanted, int(wanted.sum()), pooled)


def damaged_rows(values: np.ndarray) -> list[int]:
    """Return the indices of a matrix's rows with a non-finite value. Checks the row sums, which is fast."""
    if math.isfinite(np.vdot(values, values)):  # one call of BLAS settles the usual case
        return []
    return [row for row, total in enumerate(np.einsum("ij->i", values).tolist()) if not math.isfinite(total)]
