"""A model on disk: its settings and its tensors, whatever the format. Folders of safetensors, and GGUF files.

A model is named by a folder, by a .gguf file, or by a Hugging Face id that the local hub cache holds or a hub serves.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch

from mesh.errors import ModelError
from mesh.models.families import PLAIN
from mesh.models.files import read_config
from mesh.models.gguf_parts import gguf_of, parts
from mesh.models.resolve import resolve
from mesh.models.tensor_names import by_module, check_layers, missing
from mesh.worker.loader.boxes import boxes_of, read, whole
from mesh.worker.loader.header_spec import default_dtype
from mesh.worker.loader.packed import PackedBlock, stacked
from mesh.worker.loader.quantised import DequantisedTensors, dequantised
from mesh.worker.loader.tensors import Tensors

#: Rows looked at together where a block has to be read again.
_ROWS = 1024


class ModelSource:
    """An opened model: its config and tensors. `config` is its config.json, or is derived from a GGUF header.

    Tensors are named as in transformers' modules (`tensor_names`), and other tensors in the files are ignored. `tied`
    is whether the LM head and the embedding are one tensor.
    """

    def __init__(self, path: Path, config: dict[str, Any], tensors: Tensors, *, gguf: bool) -> None:
        self.path = path
        self.config = config
        self.gguf = gguf
        self._tensors = tensors
        names, self.tied = by_module(tensors.names(), config)
        self._boxed = {name: whole(stored, tensors.shape(stored)) for name, stored in names.items()}

    def adapt(self, model: Any) -> None:
        """Map the module tensors of `model` (a `skeleton`) to the checkpoint's, even where those are stored
        differently.
        """
        if self.config["model_type"] in PLAIN:
            return
        shapes = {name: self._tensors.shape(name) for name in self._tensors.names()}
        self._boxed = boxes_of(model, shapes)
        for name, other in getattr(model, "all_tied_weights_keys", {}).items():
            either = self._boxed.get(other) or self._boxed.get(name)
            if either is not None:
                self._boxed.setdefault(name, either)
                self._boxed.setdefault(other, either)
        ends = (model.get_input_embeddings(), model.get_output_embeddings())
        names = [f"{path}.weight" for end in ends for path, module in model.named_modules() if module is end]
        self.tied = len(names) == 2 and self._boxed.get(names[0]) == self._boxed.get(names[1])

    def part(self, module: Any, conversions: Sequence[Any], prefix: str) -> ModelSource:
        """A source for another `module`, whose tensors transformers makes by `conversions` from the checkpoint's that
        begin with `prefix`. It shares this one's files.
        """
        shapes = {name: self._tensors.shape(name) for name in self._tensors.names() if name.startswith(prefix)}
        other = copy.copy(self)
        other._boxed = boxes_of(module, shapes, conversions)
        return other

    def stored_names(self) -> frozenset[str]:
        """Every tensor's name in the files, also of those that the model's modules do not use."""
        return frozenset(self._tensors.names())

    def __contains__(self, name: str) -> bool:
        return name in self._boxed

    def names(self) -> frozenset[str]:
        """Every tensor's name, as the model's own modules call it."""
        return frozenset(self._boxed)

    def shape(self, name: str) -> tuple[int, ...]:
        """The whole tensor's shape. Raises ModelError where the model has no such tensor."""
        if name not in self._boxed:
            raise missing(name, self.path)
        return self._boxed[name].shape

    def check(self, expected: Mapping[str, tuple[int, ...]]) -> None:
        """Raise ModelError, naming it, if a required tensor is missing or has a wrong shape or unknown dtype."""
        for name, shape in expected.items():
            found = self.shape(name)
            if found != tuple(shape):
                raise ModelError(
                    f"{self.path}: tensor {name} has shape {list(found)}, its config.json says {list(shape)}"
                )
            self._dtype(name)

    def read_into(self, out: torch.Tensor, name: str, start: tuple[int, ...]) -> None:
        """Fill `out` with the block of tensor `name` that begins at `start`, cast and copied as `out` needs it.

        Raises ModelError where the file is damaged: too short, of another shape, or with numbers that are not finite;
        and where its numbers are too large for the dtype of `out`.
        """
        shape = self.shape(name)
        if len(start) != len(shape) or any(
            begin + size > whole for begin, size, whole in zip(start, out.shape, shape, strict=True)
        ):
            raise ModelError(f"{self.path}: tensor {name} has shape {list(shape)}, which does not fit its config.json")
        read(out, start, self._boxed[name], self._tensors.read_into)
        if _finite(out):
            return
        stored = self._dtype(name)
        if stored != out.dtype and self._finite_as(stored, out, name, start):
            kind = str(out.dtype).removeprefix("torch.")
            raise ModelError(f"{self.path}: tensor {name} holds numbers too large for {kind}: ask for another dtype")
        raise ModelError(f"{self.path}: tensor {name} holds numbers that are not finite; fetch the model again")

    def packed_bytes(self, name: str) -> int | None:
        """Return an upper bound on a tensor's bytes if it stays quantised in memory, or None if it cannot."""
        tensors, boxed = self._tensors, self._boxed.get(name)
        if not isinstance(tensors, DequantisedTensors) or boxed is None or boxed.turned:
            return None
        sizes = [tensors.packed_bytes(box.name) for box in boxed.boxes]
        if None in sizes or any(box.shape[-1] != boxed.shape[-1] for box in boxed.boxes):
            return None
        shares = (math.prod(box.shape) / math.prod(tensors.shape(box.name)) for box in boxed.boxes)
        return math.ceil(sum((size or 0) * share for size, share in zip(sizes, shares, strict=True)))

    def is_int4(self, name: str) -> bool:
        """Whether the tensor is a single matrix that PyTorch's int4 matrix product supports."""
        tensors, boxed = self._tensors, self._boxed[name]
        if not isinstance(tensors, DequantisedTensors) or len(boxed.shape) != 2:
            return False
        return all(tensors.is_int4(box.name) for box in boxed.boxes)

    def read_packed(self, name: str, start: tuple[int, ...], shape: tuple[int, ...]) -> list[PackedBlock]:
        """Read a slice of a tensor that has `packed_bytes`, as quantised host blocks in row order.

        A slice of experts includes all experts. Raises ModelError if the files are damaged.
        """
        tensors, boxed = self._tensors, self._boxed[name]
        assert isinstance(tensors, DequantisedTensors)
        if any(begin + size > whole for begin, size, whole in zip(start, shape, boxed.shape, strict=True)):
            what = f"tensor {name} has shape {list(boxed.shape)}, which does not fit its config.json"
            raise ModelError(f"{self.path}: {what}")
        by_row: dict[int, list[PackedBlock]] = {}
        for box in boxed.boxes:
            low, high = max(start[-2], box.at[-2]), min(start[-2] + shape[-2], box.at[-2] + box.shape[-2])
            if low < high:
                begin = (box.start[-2] + low - box.at[-2], box.start[-1] + start[-1])
                by_row.setdefault(low, []).append(tensors.read_packed(box.name, begin, (high - low, shape[-1])))
        blocks = [stacked(each) if boxed.boxes[0].stacked else each[0] for _, each in sorted(by_row.items())]
        if any(block is None for block in blocks):
            raise ModelError(f"{self.path}: the experts of {name} are quantised in different ways: ask for a dtype")
        return [block for block in blocks if block is not None]

    def _dtype(self, name: str) -> torch.dtype:
        """Return the dtype that a tensor is stored in. Raises ModelError if it is unsupported."""
        first, *_ = (self._tensors.dtype(box.name) for box in self._boxed[name].boxes)
        return first

    def _finite_as(self, stored: torch.dtype, out: torch.Tensor, name: str, start: tuple[int, ...]) -> bool:
        """Whether a tensor's slice has only finite values in its stored dtype. Rereads it a few rows at a time."""
        rows = out.shape[0] if out.dim() else 1
        for first in range(0, rows, _ROWS):
            shape = (min(_ROWS, rows - first), *out.shape[1:]) if out.dim() else ()
            part = torch.empty(shape, dtype=stored)
            begin = (start[0] + first, *start[1:]) if start else ()
            read(part, begin, self._boxed[name], self._tensors.read_into)
            if not _finite(part):
                return False
        return True

    def look_up(self, name: str, rows: list[int], dtype: torch.dtype) -> torch.Tensor:
        """Read the given rows of a matrix from the file, as [len(rows), columns]. Microseconds from the page cache."""
        out = torch.empty((len(rows), self.shape(name)[1]), dtype=dtype)
        for place, row in enumerate(rows):
            read(out[place : place + 1], (row, 0), self._boxed[name], self._tensors.read_into)
        return out

    def default_dtype(self) -> str:
        """Return the dtype to run in. GGUF gets float32."""
        if self.gguf:
            return "float32"
        return default_dtype(self.config, (str(self._tensors.dtype(name)) for name in sorted(self._tensors.names())))

    def close(self) -> None:
        """Close the model's files. A later read reopens them."""
        self._tensors.close()


def _finite(block: torch.Tensor) -> bool:
    """Whether all values are finite.

    One sum finds any inf or NaN at memory speed. The sum itself may overflow for large values; then the min and max
    decide, which is slower but also needs no extra memory.
    """
    if not block.numel() or torch.isfinite(block.sum(dtype=torch.float32)):
        return True
    least, greatest = block.float().aminmax() if block.dtype.itemsize == 1 else block.aminmax()
    return bool(torch.isfinite(least) and torch.isfinite(greatest))


def open_model(path: str) -> ModelSource:
    """Open a folder (config.json and safetensors, or config.json and one .gguf), a .gguf file or a Hugging Face id.

    Raises ModelError, in one line naming the file, where there is no such model or its files are damaged.
    """
    where = resolve(path)
    if where.is_file():
        return _open_gguf(where, None)
    config = read_config(where)
    file = gguf_of(where)
    if file is not None:
        return _open_gguf(file, config)
    from mesh.worker.loader.checkpoint import Safetensors

    tensors = dequantised(Safetensors(where), config, str(where))
    check_layers(config, len(tensors.names()), where)
    return ModelSource(where, config, tensors, gguf=False)


def _open_gguf(path: Path, config: dict[str, Any] | None) -> ModelSource:
    from mesh.models.gguf_config import config_of
    from mesh.worker.loader.gguf_file import GGUF

    headers = parts(path)
    settings = config_of(headers) if config is None else config
    tensors = GGUF(headers, settings)
    check_layers(settings, len(tensors.names()), path.parent)
    return ModelSource(path, settings, tensors, gguf=True)
