"""Shared code for backends that compute an encoder, as one whole stage.

Every position attends to all others, so there is no KV cache. The chunks of an input are collected, and the input is
computed with its last one. See `mesh.worker.backends.contract.Backend`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any

import numpy as np

from mesh.errors import RequestError
from mesh.protocol.assignment import Assignment
from mesh.worker.backends.contract import BatchOutput, BatchSlice
from mesh.worker.backends.whole_stage import WholeStage, damaged_rows


class WholeInputStage(WholeStage, ABC):
    """The base class of encoders, whose subclasses compute whole inputs."""

    can_rewind = False
    kv_bytes = 0

    def __init__(self, a: Assignment, hidden: int, vocab: int) -> None:
        super().__init__(a, hidden, vocab)
        #: The tokens so far of each sequence.
        self._inputs: dict[int, list[int]] = {}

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
        """Collect the chunks, and compute the inputs that are complete. Raises RequestError."""
        if any(part.num_logits for part in parts):
            raise RequestError("this model is an encoder, and generates no text")
        counts = [part.num_tokens for part in parts]
        chunks = np.split(self._given(tokens, states, sum(counts)), np.cumsum(counts)[:-1])
        for part, chunk in zip(parts, chunks, strict=True):
            self._inputs.setdefault(part.seq_id, [])[part.position :] = chunk.tolist()
        complete = [part.seq_id for part in parts if part.pooled and len(self._inputs[part.seq_id]) >= part.prompt_len]
        results = dict(zip(complete, self._encode([self._inputs[seq_id] for seq_id in complete]), strict=True))
        found = [results.get(part.seq_id, np.empty((0, self.hidden), np.float32)) for part in parts]
        non_finite = tuple(index for index, rows in enumerate(found) if damaged_rows(rows))
        return BatchOutput(non_finite=non_finite, final_states=found)

    def fork(self, seq_id: int, source: int, position: int, *, max_len: int, move: bool) -> None:
        """Raise RequestError: an encoder has no prefix cache."""
        raise RequestError("an encoder has no prefix cache")

    def drop(self, seq_id: int) -> None:
        """Forget a sequence's tokens."""
        self._inputs.pop(seq_id, None)

    def drop_all(self) -> None:
        """Forget all tokens."""
        self._inputs.clear()

    @abstractmethod
    def _encode(self, inputs: Sequence[list[int]]) -> list[np.ndarray]:
        """Return each input's hidden states, float32 [tokens, hidden], or one row if the model itself pools them."""
