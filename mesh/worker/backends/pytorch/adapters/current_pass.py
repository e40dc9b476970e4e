"""What adapted modules know of the forward pass that is under way."""

from __future__ import annotations

import weakref

import numpy as np

from mesh.worker.backends.pytorch.transformers_cache import BatchCache


class CurrentPass:
    """The cache and the positions of a shard's current forward pass. The cache is padded on the left."""

    batch: BatchCache
    #: The position of each new row in its sequence, [sequences, count].
    places: np.ndarray

    def begin(self, batch: BatchCache, places: np.ndarray) -> None:
        """Begin a forward pass."""
        self.batch, self.places = weakref.proxy(batch), places  # the cache's states end with the pass

    @property
    def padding(self) -> np.ndarray:
        """The columns of the cache before each sequence's first position, [sequences, 1]."""
        return self.batch.past - self.places[:, :1]

    @property
    def columns(self) -> int:
        """The columns of the cache, with the new rows."""
        return self.batch.past + self.batch.count
