"""Tensors in ggml's layout, read directly from a file or converted a few rows at a time."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final, NamedTuple

import numpy as np
from gguf import GGML_QUANT_SIZES, GGMLQuantizationType, dequantize, quantize

from mesh.errors import ModelError

_PLAIN: Final = {"F32": np.float32, "F16": np.float16}
#: Elements converted at a time: bounds what loading takes beside the weights.
_ELEMENTS: Final = 1 << 21

#: Gives rows as float32 [count, columns], from the first one and how many.
Rows = Callable[[int, int], np.ndarray]


class Tensor(NamedTuple):
    """A lazily read ggml tensor. `kind` is ggml's type name, `shape` has rows first, and `read` fills a buffer from an
    offset.
    """

    name: str
    shape: tuple[int, ...]
    kind: str
    read: Callable[[int, memoryview], None]
    #: For a shard's part of a tensor, the whole shape, which its file declares (`mesh.worker.backends.ggml.narrowing`).
    declared: tuple[int, ...] = ()

    @property
    def nbytes(self) -> int:
        """The tensor's size in bytes."""
        return math.prod(self.shape[:-1]) * row_bytes(self.kind, self.shape[-1])


def row_bytes(kind: str, columns: int) -> int:
    """Bytes of a row in ggml's type `kind`. Raises ModelError where a row is no whole number of blocks."""
    block, size = GGML_QUANT_SIZES[GGMLQuantizationType[kind]]
    if columns % block:
        raise ModelError(f"rows of {columns} elements cannot be stored as {kind.lower()}: ask for another format")
    return int(columns // block * size)


def converted(name: str, shape: tuple[int, ...], kind: str, rows: Rows) -> Tensor:
    """Return a lazy tensor that converts the float32 output of `rows` to the ggml type `kind` as it is read."""
    return from_rows(name, shape, kind, lambda first, count: from_float32(rows(first, count), kind))


def from_rows(name: str, shape: tuple[int, ...], kind: str, rows: Rows) -> Tensor:
    """Return a lazy tensor read through `rows(first, count)`, which gives contiguous arrays in the ggml type `kind`."""
    columns = shape[-1]
    each = row_bytes(kind, columns)
    most = max(1, _ELEMENTS // columns)

    def read(offset: int, into: memoryview) -> None:
        first, last = offset // each, -(-(offset + len(into)) // each)
        done = 0
        for start in range(first, last, most):
            block = rows(start, min(most, last - start)).data.cast("B")
            part = block[offset + done - start * each :][: len(into) - done]
            into[done : done + len(part)] = part
            done += len(part)

    return Tensor(name, shape, kind, read)


def from_float32(rows: np.ndarray, kind: str) -> np.ndarray:
    """Convert or quantise float32 rows to the ggml type `kind`, and return a contiguous array."""
    if kind in _PLAIN:
        return np.ascontiguousarray(rows, dtype=_PLAIN[kind])
    return np.ascontiguousarray(quantize(rows, GGMLQuantizationType[kind]))


def to_float32(raw: np.ndarray, kind: str) -> np.ndarray:
    """Decode raw rows of the ggml type `kind`, uint8 [n, row_bytes], to float32 [n, columns]."""
    if kind in _PLAIN:
        return raw.view(_PLAIN[kind]).astype(np.float32)
    rows: np.ndarray = dequantize(raw, GGMLQuantizationType[kind])
    return rows
