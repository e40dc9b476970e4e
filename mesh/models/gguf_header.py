"""Parses the header of a GGUF file: its settings, and the position of its tensors. Imports neither torch nor
transformers.

The layout is that of llama.cpp's docs/gguf.md, versions 2 and 3. All sizes in a header are checked against the file's
size.
"""

from __future__ import annotations

import math
import struct
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

from mesh.errors import ModelError

MAGIC = b"GGUF"
VERSIONS = (2, 3)
#: The alignment of tensor data, unless `general.alignment` overrides it.
_ALIGNMENT = 32
#: The most dimensions of a ggml tensor (GGML_MAX_DIMS).
_MAX_DIMENSIONS = 4
_MAX_NESTING = 4
#: The size limit of a header. A vocabulary of 260,000 tokens takes some 15 MiB, and up to ten times that in Python.
MAX_HEADER_BYTES = 64 << 20
_SCALARS = {0: "B", 1: "b", 2: "H", 3: "h", 4: "I", 5: "i", 6: "f", 7: "?", 10: "Q", 11: "q", 12: "d"}
_STRING, _ARRAY, _UINT64 = 8, 9, 10
#: The type of the experts in ollama's first files of gpt-oss, whose bits are in another order than ggml's.
_OLLAMAS_MXFP4 = 4


class Uint64List(list[int]):
    """A setting that is an array of 64-bit unsigned integers. llama.cpp takes no other type in its place."""


@dataclass(frozen=True, slots=True)
class GgufTensorInfo:
    """The location, ggml type name and shape (rows first) of a tensor in a GGUF file."""

    path: Path
    offset: int
    nbytes: int
    kind: str
    shape: tuple[int, ...]

    @property
    def row_bytes(self) -> int:
        """Bytes of one row, or of the whole tensor if it has one dimension."""
        return self.nbytes // max(1, math.prod(self.shape[:-1]))


@dataclass(frozen=True, slots=True)
class Header:
    """A parsed GGUF header: the metadata fields, and the tensors by their llama.cpp names."""

    path: Path
    fields: dict[str, Any]
    tensors: dict[str, GgufTensorInfo]
    #: The file offset of the first tensor.
    data: int


def read_header(path: Path, stream: BinaryIO | None = None) -> Header:
    """Parse and validate a GGUF file's header. Raises ModelError, with one line that names the file and what is wrong.

    `stream` supplies the file's bytes if they are not on disk yet.
    """
    try:
        with nullcontext(stream) if stream else path.open("rb") as file:
            return _Reader(path, file).header()
    except OSError as error:
        raise ModelError(f"{path} cannot be read: {error.strerror}") from error


def read_vector(stored: GgufTensorInfo) -> list[float]:
    """Read the values of a small F32 tensor from a GGUF file. Raises ModelError."""
    count = math.prod(stored.shape)
    if stored.kind != "F32" or stored.nbytes != 4 * count:
        raise ModelError(f"{stored.path}: a tensor of {stored.kind} stands where F32 is read")
    with stored.path.open("rb") as file:
        file.seek(stored.offset)
        return list(struct.unpack(f"<{count}f", file.read(stored.nbytes)))


class _Reader:
    def __init__(self, path: Path, file: BinaryIO) -> None:
        self._path = path
        self._file = file
        self._size = path.stat().st_size
        self._most = min(self._size, MAX_HEADER_BYTES)

    def header(self) -> Header:
        from mesh.models import gguf_ollama

        if self._size < 4 or self._file.read(4) != MAGIC:
            raise ModelError(f"{self._path} is not a GGUF file")
        version = self._number("I")
        if version not in VERSIONS:
            kind = "of big-endian numbers" if version & 0xFFFF == 0 and version else f"of version {version}"
            raise ModelError(f"{self._path} is a GGUF file {kind}; read are versions 2 and 3, little-endian")
        tensors, settings = self._number("Q"), self._number("Q")
        fields: dict[str, Any] = {}
        for _ in range(self._count(settings, 12)):
            key = self._string()
            if key in fields:
                raise self._damaged(f"{key} is there twice")
            fields[key] = self._value(self._number("I"))
        found = [self._tensor() for _ in range(self._count(tensors, 24))]
        alignment = fields.get("general.alignment", _ALIGNMENT)
        if not isinstance(alignment, int) or alignment < 1 or alignment & (alignment - 1):
            raise self._damaged(f"general.alignment is {alignment!r:.40}")
        data = -(-self._file.tell() // alignment) * alignment
        placed: dict[str, GgufTensorInfo] = {}
        for name, number, shape, offset in found:
            if name in placed:
                raise self._damaged(f"tensor {name} is there twice")
            if number == _OLLAMAS_MXFP4 and gguf_ollama.is_ollamas(fields, ()):
                raise ModelError(f"{self._path} {gguf_ollama.REFUSAL}")
            placed[name] = self._place(name, number, shape, data + offset)
        first = min((each.offset for each in placed.values()), default=self._size)
        if translated := gguf_ollama.translate(fields, {name: each.shape for name, each in placed.items()}):
            fields, names = translated
            placed = {name: placed[stored] for name, stored in names.items()}
        return Header(self._path, fields, placed, first)

    def _tensor(self) -> tuple[str, int, tuple[int, ...], int]:
        name = self._string()
        dimensions = self._number("I")
        if not 0 < dimensions <= _MAX_DIMENSIONS:
            raise self._damaged(f"tensor {name!r:.80} has {dimensions} dimensions")
        shape = tuple(reversed(struct.unpack(f"<{dimensions}Q", self._take(8 * dimensions))))
        return name, self._number("I"), shape, self._number("Q")

    def _place(self, name: str, kind: int, shape: tuple[int, ...], offset: int) -> GgufTensorInfo:
        from gguf import GGML_QUANT_SIZES, GGMLQuantizationType

        try:
            known = GGMLQuantizationType(kind)
            block, block_bytes = GGML_QUANT_SIZES[known]
        except ValueError, KeyError:
            raise ModelError(
                f"{self._path}: tensor {name} is stored in ggml's type {kind}, which is not read"
            ) from None
        if shape[-1] % block:
            raise self._damaged(f"tensor {name} of {known.name} has rows of {shape[-1]}, not a multiple of {block}")
        nbytes = math.prod(shape) // block * block_bytes
        if offset + nbytes > self._size:
            raise ModelError(f"{self._path} is truncated: {name} lies beyond its end; fetch it again")
        return GgufTensorInfo(self._path, offset, nbytes, known.name, shape)

    def _value(self, kind: int, depth: int = 0) -> Any:
        if kind in _SCALARS:
            return self._number(_SCALARS[kind])
        if kind == _STRING:
            return self._string()
        if kind != _ARRAY or depth == _MAX_NESTING:
            raise self._damaged(f"a setting has the unknown type {kind}")
        inner, count = self._number("I"), self._number("Q")
        if inner in _SCALARS:
            letter = _SCALARS[inner]
            count = self._count(count, struct.calcsize(letter))
            values = [each for (each,) in struct.iter_unpack(f"<{letter}", self._take(count * struct.calcsize(letter)))]
            return Uint64List(values) if inner == _UINT64 else values
        if inner == _STRING:
            return self._strings(self._count(count, 8))
        return [self._value(inner, depth + 1) for _ in range(self._count(count, 8))]

    def _strings(self, count: int) -> list[str]:
        """Read an array of strings, without `_take`'s system call for each: a vocabulary has up to half a million."""
        read, left, found = self._file.read, self._most - self._file.tell(), []
        for _ in range(count):
            prefix = read(8)
            length = int.from_bytes(prefix, "little")
            left -= 8 + length
            if left < 0:
                self._count(length + 8 - len(prefix), 1)  # raises which limit was passed
            found.append(read(length).decode("utf-8", "replace"))
        return found

    def _string(self) -> str:
        return self._take(self._number("Q")).decode("utf-8", "replace")

    def _number(self, letter: str) -> Any:
        return struct.unpack(f"<{letter}", self._take(struct.calcsize(letter)))[0]

    def _take(self, count: int) -> bytes:
        found = self._file.read(self._count(count, 1))
        if len(found) != count:
            raise ModelError(f"{self._path} is truncated within its header: fetch it again")
        return found

    def _count(self, count: int, each: int) -> int:
        """Return `count` if that many items of at least `each` bytes fit in the header, else raise ModelError."""
        end = self._file.tell() + count * each
        if end > self._size:
            raise ModelError(f"{self._path} is damaged or truncated within its header: fetch it again")
        if end > self._most:
            raise self._damaged("its header is longer than any model's")
        return count

    def _damaged(self, reason: str) -> ModelError:
        return ModelError(f"{self._path} is damaged ({reason}): fetch it again")
