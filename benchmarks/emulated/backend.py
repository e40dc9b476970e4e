"""A backend that computes nothing, and takes the time that a device would take for a step's rows."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from mesh.protocol.assignment import Assignment
from mesh.worker.backends.contract import BatchOutput, BatchSlice, HeadRows
from topology.model import HEAD_DRAFTS

#: Returns the seconds of a step with so many rows.
StepCost = Callable[[int], float]


def linear(step_s: float, row_s: float) -> StepCost:
    """Return the cost of a device that takes `step_s` for one row, and `row_s` for each further row."""
    return lambda rows: step_s + (rows - 1) * row_s


def tabulated(seconds: Sequence[float]) -> StepCost:
    """Return the cost of a device that takes `seconds[i]` for i + 1 rows, and for more rows in proportion."""
    return lambda rows: seconds[rows - 1] if rows <= len(seconds) else seconds[-1] * rows / len(seconds)


class EmulatedModel(NamedTuple):
    """What stands in for a model's weights."""

    vocab: int
    #: Given a sequence's tokens and how many of them are its prompt, returns float32 [vocab], the next token's logits.
    logits: Callable[[Sequence[int], int], np.ndarray]
    #: The bytes of one position's hidden state; a multiple of 4.
    row_bytes: int = 4096


def counting(vocab: int = 50_000, row_bytes: int = 4096) -> EmulatedModel:
    """Return a model whose next token is the last one plus 1, for runs in which the text does not matter."""

    def logits(tokens: Sequence[int], prompt_len: int) -> np.ndarray:
        row = np.zeros(vocab, np.float32)
        row[(tokens[-1] + 1) % vocab] = 1.0
        return row

    return EmulatedModel(vocab, logits, row_bytes)


class TimedHead:
    """Implements `mesh.worker.backends.contract.DraftHead` with a draft model. A state is the length of the prompt."""

    max_drafts, drafts_in_one_pass = HEAD_DRAFTS, False

    def __init__(self, model: EmulatedModel, cost: StepCost, spend: Callable[[float], None]) -> None:
        self._model, self._cost, self._spend = model, cost, spend
        self._texts: dict[int, list[int]] = {}

    def forward(self, rows: Sequence[HeadRows]) -> tuple[np.ndarray, np.ndarray]:
        """Take the time of a pass, and return the logits and the states of the wanted rows."""
        self._spend(self._cost(sum(len(each.tokens) for each in rows)))
        for each in rows:
            self._texts.setdefault(each.seq_id, [])[each.position :] = each.tokens
        wanted = [each for each in rows if each.wanted]
        logits = [self._model.logits(self._texts[each.seq_id], int(each.states[-1, 0])) for each in wanted]
        return np.array(logits), np.array([each.states[-1] for each in wanted])

    def filled(self, seq_id: int) -> int:
        """The length of a sequence."""
        return len(self._texts.get(seq_id, ()))

    def fork(self, seq_id: int, source: int, position: int, *, move: bool) -> None:
        """Start a sequence from the first `position` positions of `source`, which `move` then frees."""
        self._texts[seq_id] = (self._texts.pop if move else self._texts.get)(source, [])[:position]

    def truncate(self, seq_id: int, position: int) -> None:
        """Forget a sequence's tokens from `position` on."""
        del self._texts[seq_id][position:]

    def drop(self, seq_id: int) -> None:
        """Forget a sequence. Unknown ids are ignored."""
        self._texts.pop(seq_id, None)

    def drop_all(self) -> None:
        """Forget all sequences."""
        self._texts.clear()


class TimedBackend:
    """Implements `mesh.worker.backends.contract.Backend` for a whole stage. `spend(seconds)` lets a step's time pass.

    A hidden state is its token, padded to the model's width. So the last stage knows the text in its own KV cache, and
    a wrong cache changes the tokens.
    """

    can_rewind = shares_forks = True
    prefix_ttl_rows = math.inf
    numeric_class = "emulated"
    quantisation_error = (0.0, 0.0)
    weight_bytes = kv_bytes = 0

    def __init__(
        self, assignment: Assignment, model: EmulatedModel, cost: StepCost, spend: Callable[[float], None]
    ) -> None:
        self.hidden, self.vocab = model.row_bytes // 2, model.vocab
        self.layers_computed = 0
        self.head: TimedHead | None = None
        #: The number of rows of each step so far.
        self.step_rows: list[int] = []
        self._a, self._model, self._cost, self._spend = assignment, model, cost, spend
        self._texts: dict[int, list[int]] = {}

    def forward(
        self,
        parts: Sequence[BatchSlice],
        *,
        tokens: Sequence[int] | None = None,
        states: memoryview | None = None,
        **_: Any,
    ) -> BatchOutput:
        """Take the time of a step. Raises ValueError if a slice leaves a gap in its sequence."""
        width = self._model.row_bytes // 4
        given = list(tokens or ()) if states is None else np.frombuffer(states, np.int32)[::width].tolist()
        self.step_rows.append(len(given))
        self._spend(self._cost(len(given)))
        self.layers_computed += self._a.end - self._a.start
        logits: list[np.ndarray] = []
        first = 0
        for part in parts:
            text = self._texts.setdefault(part.seq_id, [])
            if part.position > len(text):
                raise ValueError(f"position {part.position} follows {len(text)} cached ones")
            text[part.position :] = given[first : first + part.num_tokens]
            first += part.num_tokens
            if self._a.last:
                ends = range(len(text) - part.num_logits + 1, len(text) + 1)
                logits += (self._model.logits(text[:end], part.prompt_len) for end in ends)
        if self._a.last:
            for_head = {part.seq_id: np.full((part.num_tokens, 1), part.prompt_len) for part in parts}
            return BatchOutput(logits=np.array(logits) if logits else None, head_states=for_head)
        rows = np.zeros((len(given), width), np.int32)
        rows[:, 0] = given
        return BatchOutput(memoryview(rows.tobytes()))

    def fork(self, seq_id: int, source: int, position: int, *, max_len: int, move: bool) -> None:
        """Start sequence `seq_id` from the first `position` positions of `source`, which `move` then frees."""
        self._texts[seq_id] = (self._texts.pop(source) if move else self._texts[source])[:position]

    def drop(self, seq_id: int) -> None:
        """Forget a sequence. Unknown ids are ignored."""
        self._texts.pop(seq_id, None)
        if self.head is not None:
            self.head.drop(seq_id)

    def drop_all(self) -> None:
        """Forget all sequences."""
        self._texts.clear()

    close = drop_all

    def narrow(self, a: Assignment) -> None:
        """Return None: other layers need another backend."""

    def share_weights(self) -> None:
        """Return None: there are no weights."""

    def forfeit(self) -> None:
        """Do nothing: there are no collectives."""

    def skip(self, parts: Sequence[BatchSlice], *, group: Any, timeout_s: float | None = None) -> None:
        """Do nothing: there are no collectives."""
