"""A GGUF file that is put together as it is read: settings, a table of tensors, and the tensors from where they are.

The layout is that of llama.cpp's docs/gguf.md, version 3. `mesh.models.gguf_header` reads such files.
"""

from __future__ import annotations

import struct
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Any, Final

from gguf import GGMLQuantizationType

from mesh.errors import ModelError
from mesh.models.gguf_header import MAGIC, Uint64List
from mesh.worker.backends.ggml.files.tensors import Tensor

_ALIGNMENT: Final = 32
_UINT32, _INT32, _FLOAT32, _BOOL, _STRING, _ARRAY, _UINT64 = 4, 5, 6, 7, 8, 9, 10


class GGUFStream:
    """A virtual GGUF file of `size` bytes, built from settings and tensors. `read` returns any range of it."""

    def __init__(
        self, settings: Mapping[str, Any], tensors: Sequence[Tensor], placeholders: Sequence[Tensor] = ()
    ) -> None:
        """`placeholders` follow the `tensors`, and read as zeros."""
        self.settings, self.tensors, self.placeholders = settings, tuple(tensors), tuple(placeholders)
        tensors = (*tensors, *placeholders)
        self._sizes = [tensor.nbytes for tensor in tensors]
        tensors = [tensor._replace(shape=tensor.declared) if tensor.declared else tensor for tensor in tensors]
        offsets = list(accumulate((_aligned(tensor.nbytes) for tensor in tensors), initial=0))
        table = [
            _string(tensor.name)
            + struct.pack(
                f"<I{len(tensor.shape)}QIQ",
                len(tensor.shape),
                *reversed(tensor.shape),
                GGMLQuantizationType[tensor.kind],
                offset,
            )
            for tensor, offset in zip(tensors, offsets, strict=False)
        ]
        head = MAGIC + struct.pack("<IQQ", 3, len(tensors), len(settings))
        head += b"".join([*(_string(key) + _setting(key, value) for key, value in settings.items()), *table])
        self._head = head.ljust(_aligned(len(head)), b"\0")
        self._starts = [len(self._head) + offset for offset in offsets]
        self.size = self._starts[-1]
        #: The offset at which the placeholders begin.
        self.tensors_end = self._starts[len(self.tensors)]

    def read(self, offset: int, into: memoryview) -> None:
        """Fill `into` with the bytes from `offset` on. Raises what reading a tensor raises."""
        while into:
            count = self._begin(offset, into)
            offset, into = offset + count, into[count:]

    def _begin(self, offset: int, into: memoryview) -> int:
        """Fill the start of `into` from one region of the file (header, tensor or padding). Returns the bytes
        written.
        """
        if offset < len(self._head):
            part = self._head[offset : offset + len(into)]
        elif offset >= self.tensors_end:
            part = bytes(len(into))
        else:
            place = bisect_right(self._starts, offset) - 1
            size, at = self._sizes[place], offset - self._starts[place]
            if at < size:
                count = min(len(into), size - at)
                self.tensors[place].read(at, into[:count])
                return count
            part = bytes(min(len(into), self._starts[place + 1] - offset))  # up to where the next one begins
        into[: len(part)] = part
        return len(part)


def _aligned(size: int) -> int:
    return -(-size // _ALIGNMENT) * _ALIGNMENT


def _string(text: str) -> bytes:
    raw = text.encode()
    return struct.pack("<Q", len(raw)) + raw


def _setting(key: str, value: Any) -> bytes:
    """Encode a GGUF metadata value with its type tag. llama.cpp reads integers as UINT32, but in arrays as INT32."""
    try:
        if isinstance(value, list) and value and all(isinstance(each, str) for each in value):
            return struct.pack("<IIQ", _ARRAY, _STRING, len(value)) + b"".join(map(_string, value))
        if isinstance(value, list):
            kind, letter = (_UINT64, "Q") if isinstance(value, Uint64List) else _kind(value[0] if value else 0, _INT32)
            return struct.pack(f"<IIQ{len(value)}{letter}", _ARRAY, kind, len(value), *value)
        if isinstance(value, str):
            return struct.pack("<I", _STRING) + _string(value)
        kind, letter = _kind(value, _UINT32)
        return struct.pack(f"<I{letter}", kind, value)
    except struct.error:
        raise ModelError(f"{key} is {value!r:.40}, which llama.cpp does not take") from None


def _kind(value: Any, whole: int) -> tuple[int, str]:
    if isinstance(value, bool):
        return _BOOL, "?"
    return (_FLOAT32, "f") if isinstance(value, float) else (whole, "I" if whole == _UINT32 else "i")
