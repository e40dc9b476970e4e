"""Reading slices of tensors out of safetensors files, without holding more than the slice.

A file's header is checked once; the bytes are then read with `preadv` straight into the tensor that will keep
them. Memory maps are avoided on purpose: mapped pages count as the worker's memory for as long as the file is open, and
a file that shrinks under a map kills the process where a short read is an error with a name.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch

from mesh.models.blocks.presence import Presence
from mesh.models.files import weight_files
from mesh.models.safetensors_header import check_read, read_header
from mesh.models.steady_files import SteadyFiles
from transport.collectives.tensors import flattened

#: Bytes read at a time where the wanted columns or another dtype make a copy necessary; bounds the overhead of loading.
CHUNK_BYTES = 8 << 20
#: torch's dtypes by the names of those that are read, the codes of quantised weights included.
DTYPES = {
    "F64": torch.float64,
    "F32": torch.float32,
    "BF16": torch.bfloat16,
    "F16": torch.float16,
    "F8_E4M3": torch.float8_e4m3fn,
    "F8_E5M2": torch.float8_e5m2,
    "F8_E8M0": torch.uint8,
    "I64": torch.int64,
    "I32": torch.int32,
    "I8": torch.int8,
    "U8": torch.uint8,
}


@dataclass(frozen=True, slots=True)
class TensorLocation:
    """Where a tensor lies: file, first byte, shape, and the name of its dtype."""

    path: Path
    offset: int
    shape: tuple[int, ...]
    kind: str


class Safetensors:
    """A reader for a folder's safetensors checkpoint: one file, or many with an index."""

    def __init__(self, folder: Path) -> None:
        self._tensors: dict[str, TensorLocation] = {}
        self._presence = Presence.of(folder)
        self._files = SteadyFiles(growing=self._presence is not None)
        for path in weight_files(folder):
            for name, entry in read_header(path).items():
                self._tensors[name] = TensorLocation(path, entry.offset, entry.shape, entry.dtype)

    def names(self) -> frozenset[str]:
        """Every tensor's name."""
        return frozenset(self._tensors)

    def shape(self, name: str) -> tuple[int, ...]:
        """Return the full shape of the tensor `name`, which must exist in the checkpoint."""
        return self._tensors[name].shape

    def dtype(self, name: str) -> torch.dtype:
        """Return the dtype that a tensor is stored in. Raises ModelError if it is unsupported."""
        stored = self._tensors[name]
        check_read(stored.kind, name, stored.path)
        return DTYPES[stored.kind]

    def read_into(self, out: torch.Tensor, name: str, start: tuple[int, ...]) -> None:
        """Fill `out` (any strides, dtype, device) with the block of `name` that begins at `start`. Raises
        ModelError.
        """
        self._read(out, self._tensors[name], self.dtype(name), start)

    def codes(self, name: str, start: tuple[int, ...], shape: tuple[int, ...]) -> torch.Tensor:
        """Read a slice of a quantised weight's component: integers as stored, floats as float32. Raises ModelError."""
        stored = self._tensors[name]
        if stored.kind not in DTYPES:
            check_read(stored.kind, name, stored.path)
        dtype = DTYPES[stored.kind]
        out = torch.empty(shape, dtype=torch.float32 if dtype.is_floating_point else dtype)
        self._read(out, stored, dtype, start)
        return out

    def kind(self, name: str) -> str:
        """Return the safetensors name of a tensor's stored dtype."""
        return self._tensors[name].kind

    def raw(self, name: str, start: tuple[int, ...], shape: tuple[int, ...]) -> torch.Tensor:
        """Read a slice of a tensor with one-byte elements as uint8. Raises ModelError."""
        out = torch.empty(shape, dtype=torch.uint8)
        self._read(out, self._tensors[name], torch.uint8, start)
        return out

    def close(self) -> None:
        """Close the files that were opened for reading."""
        self._files.close()

    def _read(self, out: torch.Tensor, stored: TensorLocation, dtype: torch.dtype, start: tuple[int, ...]) -> None:
        if not stored.shape:
            out, start, stored = out.view(1), (0,), replace(stored, shape=(1,))
        row = math.prod(stored.shape[1:])
        width = dtype.itemsize
        direct = out.is_contiguous() and out.device.type == "cpu" and out.dtype == dtype
        if direct and out.shape[1:] == stored.shape[1:]:
            self._pread(stored, _bytes_of(out), start[0] * row * width)
            return
        rows = max(1, CHUNK_BYTES // max(1, row * width))
        columns = tuple(slice(begin, begin + size) for begin, size in zip(start[1:], out.shape[1:], strict=True))
        for first in range(0, out.shape[0], rows):
            count = min(rows, out.shape[0] - first)
            block = torch.empty((count, *stored.shape[1:]), dtype=dtype)
            self._pread(stored, _bytes_of(block), (start[0] + first) * row * width)
            out[first : first + count].copy_(block[(slice(None), *columns)])

    def _pread(self, stored: TensorLocation, into: memoryview, offset: int) -> None:
        path = stored.path
        if self._presence is not None:
            self._presence.check(path, stored.offset + offset, len(into))
        self._files.read_into(path, into, stored.offset + offset)


def _bytes_of(tensor: torch.Tensor) -> memoryview:
    flat: Any = flattened(tensor).view(torch.uint8).numpy()
    return memoryview(flat)
