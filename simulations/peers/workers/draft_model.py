"""The draft model of simulated workers, which has the toy model's next token among its first few choices."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

import numpy as np

from mesh.protocol.assignment import Assignment
from mesh.worker.backends.contract import BatchOutput, BatchSlice
from simulations.peers.tokens import FIRST_TOKEN, VOCABULARY, next_token
from simulations.peers.workers.backend import HashBackend

#: The logits of its choices. The right token has each place, and none of them, in the given shares of eight.
_LOGITS: Final = (0.0, -1.0, -2.0)
_PLACES: Final = (0, 0, 0, 0, 1, 1, 2, 3)
#: The time of a step.
_STEP_S: Final = 0.001


def draft_assignment(first: Assignment) -> Assignment:
    """Return the assignment of a draft model beside the stage `first`: a ring of its own, without layers."""
    return replace(first, stages=1, end=0, size=1, memory_bytes=0, epoch=(0, ""))


class HashDraftBackend(HashBackend):
    """Computes the toy model like a whole ring, in little time, and hides the result among wrong choices."""

    def forward(self, parts: Sequence[BatchSlice], *, tokens: Sequence[int] | None = None, **_: Any) -> BatchOutput:
        """Return logits [rows with logits, vocabulary]. Poisoned prompts do no harm here."""
        self._worker.spend(_STEP_S)
        rows, first = [], 0
        for part in parts:
            inputs = [(token, None, 0) for token in (tokens or ())[first : first + part.num_tokens]]
            text, hashes = self._append(part, inputs)
            first += part.num_tokens
            for at in range(len(text) - part.num_logits, len(text)):
                offsets = np.arange(len(_LOGITS)) - _PLACES[(hashes[at] >> 40) % len(_PLACES)]
                token = next_token(text, hashes[at], at + 1, repeats=self._worker.world.repeats)
                choices = (token - FIRST_TOKEN + offsets) % (VOCABULARY - FIRST_TOKEN)
                rows.append(np.full(VOCABULARY, -30.0, np.float32))
                rows[-1][FIRST_TOKEN + choices] = _LOGITS
        self._check_capacity()
        return BatchOutput(logits=np.array(rows) if rows else None)
