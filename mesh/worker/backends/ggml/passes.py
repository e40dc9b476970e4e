"""Splits a step into the passes that llama.cpp computes one after the other. Pure.

The rows of one pass are either tokens, or the embeddings of one tile of an image. All have the same adapters.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import accumulate, groupby
from typing import NamedTuple

import numpy as np

from mesh.protocol.images import PromptImage
from mesh.sampling import AdapterScales
from mesh.worker.backends.contract import BatchSlice


class TileRows(NamedTuple):
    """The rows from `first` to `stop` of tile `number` of a sequence's image."""

    seq_id: int
    image: PromptImage
    number: int
    first: int
    stop: int

    @property
    def is_whole(self) -> bool:
        """Whether these are all rows of the tile."""
        return self.stop - self.first == self.image.tile_ends[self.number] - self.image.tiles[self.number]


class Pass(NamedTuple):
    """Some of a step's `rows`, by their indices. `tile` is None for tokens."""

    rows: np.ndarray
    tile: TileRows | None
    adapters: AdapterScales


def passes(parts: Sequence[BatchSlice], active: AdapterScales = ()) -> list[Pass]:
    """Return a step's passes, in which each sequence's rows keep their order.

    A change of adapters makes llama.cpp lay out its graph anew, so the `active` ones come first, and each set once.
    """
    firsts = accumulate((part.num_tokens for part in parts), initial=0)
    runs = (run for part, first in zip(parts, firsts, strict=False) for run in _runs(part, first))
    ordered = sorted(runs, key=lambda run: (run.adapters != active, run.adapters))
    grouped = groupby(ordered, key=lambda run: (run.tile, run.adapters))
    return [Pass(np.concatenate([run.rows for run in group]), *kind) for kind, group in grouped]


def _runs(part: BatchSlice, first_row: int) -> Iterator[Pass]:
    shift, done, end = first_row - part.position, part.position, part.position + part.num_tokens
    for image in part.images:
        for index, (tile_start, tile_end) in enumerate(zip(image.tiles, image.tile_ends, strict=False)):
            start, stop = max(tile_start, done), min(tile_end, end)
            if start < stop:
                if done < start:
                    yield Pass(np.arange(done, start) + shift, None, part.adapters)
                tile = TileRows(part.seq_id, image, index, start - tile_start, stop - tile_start)
                yield Pass(np.arange(start, stop) + shift, tile, part.adapters)
                done = stop
    if done < end:
        yield Pass(np.arange(done, end) + shift, None, part.adapters)
