"""What one shard does for the rows of images: their embeddings, positions and masks, and DeepStack's features.

transformers' decoders get all of that from the multimodal class around them, which has the whole prompt and its pixels.
A stage has a chunk, and only the first one has pixels. So hooks supply it here, from where a slice says that its images
are.

DeepStack (Qwen3-VL) adds further features of an image to the outputs of the first layers. Those for layers that a row
has not passed yet travel with it, as extra columns, which are zero for text. So a ring may be cut between any layers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

from mesh.errors import ModelError, RequestError
from mesh.models.vision.settings import read_vision
from mesh.protocol.assignment import Assignment
from mesh.protocol.images import PromptImage
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.backends.mrope import mrope_positions
from mesh.worker.backends.pytorch.accelerated.paged_attention import to_device
from mesh.worker.backends.pytorch.vision.encoder import VisionEncoder
from mesh.worker.loader.shard import TORCH_DTYPES

#: The first position of each tile of an image, with its features [rows, hidden + DeepStack's columns].
_Tiles = list[tuple[int, torch.Tensor]]


class _ImagePass(NamedTuple):
    """A forward pass of transformers' modules in which some sequence has images."""

    parts: Sequence[BatchSlice]
    #: DeepStack's features [n, hidden * layers], from the stage's first layer on; None if the pass has no image rows.
    deepstack: torch.Tensor | None


class ImageRows:
    """The images of the shard `a` of the model in `folder`. `keep` has an encoder to reuse. Raises ModelError."""

    def __init__(self, folder: Path, a: Assignment, hidden: int, keep: ImageRows | None = None) -> None:
        family = read_vision(folder)
        if family is None:
            raise ModelError(f"{folder} lacks the settings of its image processor: fetch it again")
        self._family, self._a, self._hidden = family, a, hidden
        self.encoder: VisionEncoder | None = None
        if a.first and a.rank0:
            self.encoder = (keep and keep.encoder) or VisionEncoder(folder, family, TORCH_DTYPES[a.dtype])
        self._is_loaded = keep is not None and keep.encoder is not None
        #: DeepStack's columns in the rows that enter the stage.
        self.extra_columns = hidden * max(0, family.deepstack_layers - a.start)
        #: The tiles of the images that are being computed, by sequence id and the image's end.
        self._features: dict[tuple[int, int], _Tiles] = {}
        self._pass: _ImagePass | None = None

    def load(self) -> None:
        """Read the encoder's weights, if this shard has the encoder. Raises ModelError."""
        if self.encoder is not None and not self._is_loaded:
            self.encoder.load(self._a.device)

    def hook(self, model: Any, decoder: Any, layers: Sequence[nn.Module]) -> None:
        """Hook transformers' `model`, the `decoder` within it, and that one's `layers`."""
        if self.encoder is not None and self._a.size == 1:
            model.get_input_embeddings().register_forward_hook(self._with_features)
        if self._family.bidirectional:
            model.register_forward_pre_hook(self._with_mask, with_kwargs=True)
        if self._family.mrope:
            decoder.rotary_emb.register_forward_pre_hook(self._with_positions)
        for place, layer in enumerate(layers[self._a.start : min(self._a.end, self._family.deepstack_layers)]):
            layer.register_forward_hook(partial(self._with_deepstack, place), prepend=True)

    def embed(self, x: torch.Tensor, parts: Sequence[BatchSlice]) -> torch.Tensor:
        """Complete the first stage's input on its rank 0. Raises RequestError.

        Embeddings [n, hidden] get the features of images and the extra columns. Token ids stay as they are, and get
        both during the pass.
        """
        done = {part.seq_id: part.position for part in parts} if self._features else {}
        self._features = {key: each for key, each in self._features.items() if key[1] > done.get(key[0], 0)}
        if not x.is_floating_point():
            return x
        if self.extra_columns:
            x = nn.functional.pad(x, (0, self.extra_columns))
        for rows, features in self._rows(parts):
            x[rows] = features
        return x

    def run(
        self, run: Callable[..., torch.Tensor], x: torch.Tensor, parts: Sequence[BatchSlice], *more: Any
    ) -> torch.Tensor:
        """Call `GeneralModel.run` with the hooks set for `parts`, and pass DeepStack's remaining columns on."""
        has_rows = any(image.overlaps(part.position, part.num_tokens) for part in parts for image in part.images)
        onward = self._hidden * max(0, self._family.deepstack_layers - self._a.end) * (not self._a.last)
        extra = None
        if self.extra_columns and x.is_floating_point():
            x, extra = x[:, : -self.extra_columns].contiguous(), x[:, -self.extra_columns :]
        elif self.extra_columns and (has_rows or onward):
            extra = x.new_zeros((len(x), self.extra_columns), dtype=TORCH_DTYPES[self._a.dtype])
            for rows, features in self._rows(parts):
                extra[rows] = features[:, self._hidden :]
        self._pass = _ImagePass(parts, extra if has_rows else None) if any(part.images for part in parts) else None
        try:
            output = run(x, parts, *more)
        finally:
            self._pass = None
        return output if extra is None or not onward else torch.cat((output, extra[:, -onward:]), 1)

    def drop(self, seq_id: int | None = None) -> None:
        """Free the features of a sequence, or of all."""
        self._features = {key: each for key, each in self._features.items() if seq_id not in (None, key[0])}

    def _rows(self, parts: Sequence[BatchSlice]) -> Iterator[tuple[slice, torch.Tensor]]:
        """Yield each run of image rows in a batch, with its features."""
        first = 0
        for part in parts:
            for image in (each for each in part.images if each.overlaps(part.position, part.num_tokens)):
                for start, tile in self._encoded(part.seq_id, image):
                    low, high = max(start, part.position), min(start + len(tile), part.position + part.num_tokens)
                    if low < high:
                        at = first - part.position
                        yield slice(at + low, at + high), tile[low - start : high - start]
            first += part.num_tokens

    def _encoded(self, seq_id: int, image: PromptImage) -> _Tiles:
        """Return an image's tiles. They are kept until its last row is computed: a standby gets its file only once."""
        if (seq_id, image.end) not in self._features:
            assert self.encoder is not None
            features = self.encoder.encode(image.data)
            expected = len(image.tiles) * (image.end - image.tiles[-1]) if image.tiles else 0
            if len(features) != expected:
                raise RequestError(f"the vision encoder gives {len(features)} rows for an image of {expected} tokens")
            self._features[seq_id, image.end] = list(zip(image.tiles, features.chunk(len(image.tiles)), strict=True))
        return self._features[seq_id, image.end]

    def _with_features(self, module: nn.Module, inputs: Any, output: torch.Tensor) -> None:
        if self._pass is not None:
            for rows, features in self._rows(self._pass.parts):
                output.view(-1, self._hidden)[rows] = features[:, : self._hidden]

    def _with_positions(self, module: nn.Module, inputs: tuple[Any, ...]) -> tuple[Any, ...] | None:
        if self._pass is None:
            return None
        found = [mrope_positions(part.images, part.position, part.num_tokens) for part in self._pass.parts]
        return inputs[0], to_device(np.stack(found, 1), inputs[0].device), *inputs[2:]

    def _with_mask(self, module: nn.Module, inputs: Any, options: dict[str, Any]) -> tuple[Any, Any] | None:
        """Mark the rows of images among the cache's columns, from which the model makes its masks."""
        parts = () if self._pass is None else self._pass.parts
        if not (found := [(row, image) for row, part in enumerate(parts) for image in _bidirectional(part)]):
            return None
        past = max(part.position for part in parts)  # shorter sequences are padded on the left
        marks = np.zeros((len(parts), past + parts[0].num_tokens), np.int64)
        for row, image in found:
            padding = past - parts[row].position
            marks[row, padding + image.start : padding + image.end] = 1
        return inputs, {**options, self._family.mask_argument: to_device(marks, torch.device(self._a.device))}

    def _with_deepstack(self, place: int, module: nn.Module, inputs: Any, output: torch.Tensor) -> torch.Tensor | None:
        if self._pass is None or self._pass.deepstack is None:
            return None
        return output + self._pass.deepstack[:, place * self._hidden : (place + 1) * self._hidden].reshape(output.shape)


def _bidirectional(part: BatchSlice) -> Iterator[PromptImage]:
    """Yield the images in a slice. Raises RequestError if it cuts one, whose first rows would not see the others."""
    for image in part.images:
        if image.overlaps(part.position, part.num_tokens):
            if image.start < part.position or image.end > part.position + part.num_tokens:
                raise RequestError(f"a step has only a part of the image at position {image.start}")
            yield image
