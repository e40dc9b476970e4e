"""Lets a simulated first stage take slices from a prefiller. See `mesh.worker.backends.contract.Intake`."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from mesh.worker.backends.contract import BatchOutput, BatchSlice, Prefilled


class HashIntake:
    """Keeps the slice on offer for `simulations.peers.workers.backend.HashBackend`."""

    layout = "simulated"

    def __init__(self) -> None:
        self.taken_rows = 0
        self._offered: tuple[BatchSlice, Prefilled] | None = None

    def offer(self, part: BatchSlice, prefilled: Prefilled) -> None:
        """See `Intake.offer`."""
        self._offered = part, prefilled

    def take(self, parts: Sequence[BatchSlice]) -> Prefilled | None:
        """Return what is on offer for a batch, if anything. The offer lapses in any case."""
        offered, self._offered = self._offered, None
        if offered is None or [part[:3] for part in parts] != [offered[0][:3]]:
            return None
        self.taken_rows += offered[0].num_tokens
        return offered[1]

    def values(self, output: BatchOutput, rows: int) -> np.ndarray:
        """The next tokens, or the bytes of the hashes."""
        found = output.logits if output.states is None else np.frombuffer(output.states, np.uint8)
        return np.array(found, np.float32).reshape(rows, -1)
