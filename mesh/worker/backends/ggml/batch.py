"""The arrays behind llama.cpp's batches."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import numpy as np

from mesh.worker.backends.ggml.abi import LlamaBatch

#: The positions of a row without a token, in a model with M-RoPE.
AXES: Final = 4


class BatchArrays:
    """The reusable arrays behind a `llama_batch` of at most `max_rows` tokens, of which `outputs` may get logits."""

    def __init__(self, max_rows: int, outputs: int) -> None:
        self._max_rows, self._outputs = max_rows, outputs
        self._tokens = np.zeros(max_rows, np.int32)
        self._positions = np.zeros(AXES * max_rows, np.int32)
        self._sequences = np.zeros(max_rows, np.int32)
        self._wanted = np.zeros(max_rows, np.int8)
        self._one = np.ones(max_rows, np.int32)  # each row is of one sequence
        self._lists = self._sequences.ctypes.data + self._sequences.itemsize * np.arange(max_rows)
        self._states = np.empty(0, np.float32)
        self.batch = LlamaBatch(
            0,
            self._tokens.ctypes.data,
            None,
            self._positions.ctypes.data,
            self._one.ctypes.data,
            self._lists.ctypes.data,
            self._wanted.ctypes.data,
        )

    @property
    def sequences(self) -> np.ndarray:
        """The sequence id of each row of the filled batch."""
        return self._sequences[: self.batch.n_tokens]

    def spans(self, wanted: np.ndarray, max_rows: int = 0) -> Iterator[slice]:
        """Split a step's rows into slices that fit one call's limits on rows and outputs, or a lower `max_rows`."""
        if 0 < len(wanted) <= min(max_rows or self._max_rows, self._outputs):
            yield slice(0, len(wanted))
            return
        before = wanted.cumsum() - wanted
        first = 0
        while first < len(wanted):
            full = int(np.searchsorted(before, before[first] + self._outputs))
            last = min(first + (max_rows or self._max_rows), full, len(wanted))
            yield slice(first, last)
            first = last

    def fill(
        self, tokens: np.ndarray | None, positions: np.ndarray, sequences: np.ndarray, wanted: np.ndarray | None
    ) -> None:
        """Write the token ids, positions, sequence ids and output flags of llama.cpp's next batch.

        A caller that always passes None for `tokens` or for `wanted` gets zeros there.
        """
        count = self.batch.n_tokens = len(positions)
        self._positions[:count] = positions
        self._sequences[:count] = sequences
        if tokens is not None:
            self._tokens[:count] = tokens
        if wanted is not None:
            self._wanted[:count] = wanted

    def with_states(self, states: np.ndarray, *, tokens: bool = True) -> LlamaBatch:
        """The filled batch with a state for each row, [rows, elements], beside its `tokens` or in their place."""
        self._states = np.ascontiguousarray(states, np.float32)  # llama.cpp reads them after this has returned
        batch, count = LlamaBatch.from_buffer_copy(self.batch), len(states)
        batch.embd = self._states.ctypes.data
        if not tokens:
            batch.token = None
            axes = self._positions[: AXES * count].reshape(AXES, count)
            axes[1:-1], axes[-1] = axes[0], 0
        return batch
