"""Turns the final hidden states of a prompt into one vector, chunk by chunk: see `mesh.protocol.pooling`. Pure."""

from __future__ import annotations

import numpy as np

from mesh.errors import RequestError
from mesh.sampling import SamplingParams


class Pooler:
    """Pools the final hidden states of one sequence into a vector."""

    def __init__(self, params: SamplingParams) -> None:
        self._params = params
        #: float64 [hidden]: the sum of the rows that count, of which there are `_count`.
        self._sum: np.ndarray | None = None
        self._count = 0

    def add(self, rows: np.ndarray) -> None:
        """Add the next hidden states, float32 [n, hidden]."""
        pooling = self._params.pooling
        if not len(rows) or (pooling == "cls" and self._count):
            return
        if pooling == "mean":
            total = rows.sum(0, dtype=np.float64)
            self._sum, self._count = total if self._sum is None else self._sum + total, self._count + len(rows)
        else:
            self._sum, self._count = rows[0 if pooling == "cls" else -1].astype(np.float64), 1

    def result(self) -> bytes:
        """Return the pooled embedding or score as little-endian float32 bytes.

        Raises RequestError if the request asks for more `dimensions` than the vector has.
        """
        if self._sum is None:
            raise RequestError("the last stage's backend gives no hidden states")
        params = self._params
        vector: np.ndarray = self._sum / self._count
        if params.dimensions > len(vector):
            raise RequestError(f"dimensions is {params.dimensions}: this model's embeddings have {len(vector)}")
        vector = vector[: params.dimensions or None]
        if params.normalize and params.pooling == "score":
            vector = 0.5 * (1 + np.tanh(vector / 2))  # a sigmoid that does not overflow
        elif params.normalize:
            vector = vector / max(float(np.linalg.norm(vector)), 1e-12)
        return vector.astype("<f4").tobytes()
