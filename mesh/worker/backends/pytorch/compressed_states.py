"""What sparse attention keeps beside keys and values: one compressed state for each group of positions.

transformers stores those states, and the inputs of the open group, for a whole batch. Here the block pool holds every
position's inputs, and a state at its group's last position. So sequences that are at different places within their
groups share a pass, and a sequence can be cut back and forked anywhere.
"""

from __future__ import annotations

from typing import Any, Protocol

import numpy as np
import torch
from transformers.cache_utils import Cache


class PassRows(Protocol):
    """The cached rows of one forward pass. See `mesh.worker.backends.pytorch.transformers_cache.BatchCache`."""

    pool: Any
    past: int
    count: int

    def tensor(self, values: np.ndarray) -> torch.Tensor: ...

    def append(self, layer: int, name: str, rows: torch.Tensor, first: int) -> torch.Tensor: ...

    def read(self, layer: int, name: str, columns: np.ndarray) -> torch.Tensor: ...


class PagedCache(Cache):  # type: ignore[misc]
    """A transformers cache whose compressed states are stored in the block pool."""

    def __init__(self, layers: list[Any], batch: PassRows, positions: np.ndarray) -> None:
        super().__init__(layers=layers)
        self._batch = batch
        #: The position of each sequence's first new row, [sequences, 1].
        self._positions = positions[:, None]

    def get_compression_tail(self, layer_idx: int, name: str = "indexer") -> torch.Tensor | None:
        """Return the inputs [sequences, span, dim] of each sequence's open group, with zeros for those still to come.

        `span` is a multiple of the group's size where earlier groups go into a state too. None before the first rows.
        """
        batch = self._batch
        stored = next((each for each in batch.pool.of_layer(layer_idx) if each.startswith(f"{name} inputs ")), None)
        if stored is None or not batch.past:
            return None
        size, span = map(int, stored.split()[-2:])
        places = self._positions // size * size + np.arange(size - span, size)
        absent = (places < 0) | (places >= self._positions)
        return self._read(layer_idx, stored, places).masked_fill(batch.tensor(absent[..., None]), 0)

    def update_compressed_states(  # noqa: PLR0917 - transformers' signature
        self,
        states: torch.Tensor,
        layer_idx: int,
        attention_mask: torch.Tensor,
        query_length: int,
        group_size: int = 1,
        name: str = "indexer",
        tail: torch.Tensor | None = None,
        groups: torch.Tensor | None = None,
    ) -> torch.Tensor:
        """Store the `states` [sequences, n, dim] of the groups of the new rows, and return those of all groups.

        `groups` [sequences, n, span, dim] are their inputs, and `tail` those of the group that is open afterwards. The
        states of open groups and beyond a sequence's end are finite, and transformers masks them.
        """
        batch = self._batch
        group, within = np.divmod(self._positions % group_size + np.arange(query_length), group_size)
        sequences = batch.tensor(np.arange(len(states))[:, None])
        if tail is not None and groups is not None:
            span = tail.shape[1]
            inputs = torch.cat((groups, tail[:, None]), 1)
            rows = inputs[sequences, batch.tensor(group), batch.tensor(span - group_size + within)]
            # The name tells the sizes also to a stage that gets these rows from another.
            batch.append(layer_idx, f"{name} inputs {group_size} {span}", rows, batch.past)
        rows = states[sequences, batch.tensor(np.minimum(group, states.shape[1] - 1))]
        batch.append(layer_idx, name, rows, batch.past)
        ends = np.arange(0, batch.past + query_length, group_size) + group_size - 1
        return self._read(layer_idx, name, ends)

    def _read(self, layer: int, name: str, places: np.ndarray) -> torch.Tensor:
        """Return a layer's rows [sequences, n, dim] at these positions, or at the nearest that the sequence has."""
        batch = self._batch
        columns = batch.past - self._positions + np.maximum(places, 0)
        return batch.read(layer, name, np.minimum(columns, batch.past + batch.count - 1))
