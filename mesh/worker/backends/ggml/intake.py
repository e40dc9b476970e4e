"""Lets a first stage of llama.cpp take slices whose first layers a prefiller has computed.

The stage computes its later layers from the prefiller's rows, in the same context and from the same weights as ever.
That gives the slice its cells in all layers, and the prefiller's keys, values and states are then written into those of
the first layers. So the stage needs neither a reload nor more memory, and decodes as it does without a prefiller.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress

import numpy as np

from mesh.errors import RequestError
from mesh.protocol.assignment import Assignment
from mesh.protocol.worker import ProtocolError
from mesh.worker.activation_quantisation import from_bfloat16
from mesh.worker.backends.contract import LOST_PREFIX, BatchOutput, BatchSlice, Prefilled
from mesh.worker.backends.ggml.cache import SequenceCache
from mesh.worker.backends.ggml.context import Context, Shortcut
from mesh.worker.backends.ggml.files.slices import GgufSlice
from mesh.worker.backends.ggml.taps import CarriedTaps
from mesh.worker.backends.whole_stage import BoundaryStates, damaged_rows


class GgmlIntake:
    """The `mesh.worker.backends.contract.Intake` of the stage `a`, whose records have the `cache_layout`."""

    def __init__(
        self, a: Assignment, held: GgufSlice, context: Context, cache: SequenceCache, cache_layout: str
    ) -> None:
        self.layout = f"{cache_layout} {a.cache.cache_format or 'float16'}{' transposed' * context.transposes_values}"
        self.taken_rows = 0
        self._a, self._context, self._cache = a, context, cache
        self._hidden, self._outline = held.hidden, held.outline
        self.offered: tuple[BatchSlice, Prefilled] | None = None

    def offer(self, part: BatchSlice, prefilled: Prefilled) -> None:
        """See `Intake.offer`."""
        self.offered = part, prefilled

    def values(self, output: BatchOutput, rows: int) -> np.ndarray:
        """See `Intake.values`."""
        if output.logits is not None:
            return np.array(output.logits)
        return self._unpacked(output.states, rows, self._a.changed(start=self._a.end, code_in=self._a.link.code))[0]

    def forward(self, parts: Sequence[BatchSlice], run: Callable[[], BatchOutput]) -> BatchOutput:
        """Have `run` compute a batch, behind the prefilled layers if the batch is the slice on offer."""
        offered, self.offered = self.offered, None
        if offered is None or [part[:3] for part in parts] != [offered[0][:3]]:
            return run()
        part, prefilled = offered
        if (given := self._given(part, prefilled)) is None:
            return run()
        shortcut, taps = given
        with self._context.taking(shortcut):
            output = run()
        self._context.head_states[:, : taps.shape[1]] = from_bfloat16(taps)[:, : self._context.head_states.shape[1]]
        with suppress(RequestError, ValueError, TypeError):
            if not output.non_finite and self._cache.overwrite(part, prefilled):
                self.taken_rows += part.num_tokens
                return output
        try:
            return run()
        except RequestError:  # the slice cannot be undone, so the ring starts its request anew
            raise RequestError(LOST_PREFIX) from None

    def _given(self, part: BatchSlice, prefilled: Prefilled) -> tuple[Shortcut, np.ndarray] | None:
        """The states and the taps in a prefiller's rows; None if this stage cannot go on from them."""
        layer = len(prefilled.records)
        if layer >= self._a.end or layer not in self._outline.cuts:
            return None
        try:
            states, taps = self._unpacked(memoryview(prefilled.rows), part.num_tokens, self._a.changed(start=layer))
        except ProtocolError:
            return None
        return None if damaged_rows(states) else (Shortcut(layer, part.position, states), taps)

    def _unpacked(self, payload: memoryview, rows: int, receiver: Assignment) -> tuple[np.ndarray, np.ndarray]:
        """The states and the taps in the rows that a stage receives. Raises ProtocolError."""
        states, taps = CarriedTaps(receiver, self._hidden).split(payload, rows)
        assert states is not None
        return BoundaryStates(receiver, self._outline.width).unpack(states, rows), taps
