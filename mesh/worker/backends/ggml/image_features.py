"""The embeddings of the images that the first stage is computing."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path

import numpy as np

from mesh.errors import ModelError, RequestError
from mesh.models.blocks.presence import Presence
from mesh.models.gguf_names import PROJECTOR
from mesh.models.vision.projector import OUTLINES
from mesh.protocol.assignment import Assignment
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.backends.ggml.passes import TileRows
from mesh.worker.backends.ggml.projector import Projector


class ImageFeatures:
    """Encodes images with the projector in a model's folder. Raises ModelError and WorkerError.

    An image's tiles are kept until its last row is computed: a standby gets its file only once.
    """

    def __init__(self, a: Assignment, on_layer: Callable[[], None]) -> None:
        """`on_layer` is called after each layer of the encoder."""
        folder = Path(a.model)
        if not all((folder / name).is_file() for name in (PROJECTOR, *OUTLINES)):
            raise ModelError(f"{folder} lacks its mmproj: fetch it again")
        self.weight_bytes = (file := folder / PROJECTOR).stat().st_size
        if (presence := Presence.of(folder)) is not None:
            with closing(presence):
                presence.check(file, 0, self.weight_bytes)
        self.projector = Projector(folder, file, device=a.ggml_device, threads=a.threads, on_layer=on_layer)
        #: By sequence id and the image's end.
        self._tiles: dict[tuple[int, int], list[np.ndarray]] = {}

    def prepare(self, parts: Sequence[BatchSlice]) -> None:
        """Encode the images that a step has rows of, and free those behind it. Raises RequestError."""
        done = {part.seq_id: part.position for part in parts} if self._tiles else {}
        self._tiles = {key: each for key, each in self._tiles.items() if key[1] > done.get(key[0], 0)}
        for part in parts:
            for image in part.images:
                if image.overlaps(part.position, part.num_tokens) and (part.seq_id, image.end) not in self._tiles:
                    try:
                        tiles = self.projector.encode(image.data)
                    except RequestError as error:
                        raise RequestError(f"an image of the prompt: {error}") from None
                    rows = [end - start for start, end in zip(image.tiles, image.tile_ends, strict=False)]
                    if list(map(len, tiles)) != rows:
                        raise RequestError("this site's llama.cpp cuts an image otherwise than the request's server")
                    self._tiles[part.seq_id, image.end] = tiles

    def of(self, tile: TileRows) -> np.ndarray:
        """The embeddings of prepared rows, float32 [rows, the decoder's input width]."""
        return self._tiles[tile.seq_id, tile.image.end][tile.number][tile.first : tile.stop]

    def drop(self, seq_id: int | None = None) -> None:
        """Free the images of a sequence, or of all."""
        self._tiles = {key: each for key, each in self._tiles.items() if seq_id not in (None, key[0])}
