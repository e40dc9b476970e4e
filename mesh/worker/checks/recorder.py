"""Keeps what a stage computes for the request of `mesh verify`. It keeps nothing of any other request."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

import numpy as np

from mesh.errors import WorkerError
from mesh.protocol.samples import SAMPLE_MARK, SAMPLE_ROWS
from mesh.worker.backends.contract import BatchOutput, BatchSlice

_LOGITS: Final = 4096


class SampleRecorder:
    """The output rows of the latest request whose name has `SAMPLE_MARK`, by position."""

    def __init__(self) -> None:
        self._request = ""
        self._rows: dict[int, bytes] = {}

    def note(self, parts: Sequence[BatchSlice], output: BatchOutput, request_of: Callable[[int], str]) -> None:
        """Record that request's rows, if a step has any. `request_of` gives the request of a sequence id."""
        for index, part in enumerate(parts):
            if part.position >= SAMPLE_ROWS or SAMPLE_MARK not in (request := request_of(part.seq_id)):
                continue
            if request != self._request:
                self._request, self._rows = request, {}
            rows = _rows(parts, index, output)
            first = part.position + part.num_tokens - len(rows)
            self._rows |= {position: row.tobytes() for position, row in enumerate(rows, first)}

    def take(self, request: str, count: int) -> bytes:
        """Hand over the first `count` rows of a request. Raises WorkerError if this stage has not computed them all."""
        if request != self._request or not self._rows.keys() >= set(range(count)):
            raise WorkerError("it has not computed the whole sample")
        rows, self._rows = self._rows, {}
        return b"".join(rows[position] for position in range(count))


def some_logits(logits: np.ndarray) -> np.ndarray:
    """At most `_LOGITS` evenly spread columns of float32 [rows, vocabulary]."""
    return logits[:, :: -(-logits.shape[1] // _LOGITS)]


def at_each_position(results: np.ndarray, count: int) -> np.ndarray:
    """An encoder's results as `count` rows. One that pools by itself gives a single row."""
    return np.broadcast_to(results, (count, results.shape[1]))


def _rows(parts: Sequence[BatchSlice], index: int, output: BatchOutput) -> np.ndarray:
    """One slice's rows of a step's output."""
    if parts[index].pooled and output.final_states:
        rows = output.final_states[index]
        return at_each_position(rows, parts[index].prompt_len) if len(rows) else rows
    if output.states is not None:
        counts = [part.num_tokens for part in parts]
        on_host = output.states.cpu() if hasattr(output.states, "cpu") else memoryview(output.states)
        table = np.asarray(on_host).reshape(sum(counts), -1)
    else:
        counts = [part.num_logits for part in parts]
        table = np.empty((0, 0)) if output.logits is None else some_logits(output.logits)
    return table[sum(counts[:index]) : sum(counts[: index + 1])]
