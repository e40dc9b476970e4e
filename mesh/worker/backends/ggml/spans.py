"""Copies a KV cache's cells from and to its device in whole spans.

llama.cpp makes a transfer for each run of adjacent cells in each tensor, and a GPU synchronises for each transfer.
Streams that decode together have alternating cells, so that would be one for every position, layer, key and value.
"""

from __future__ import annotations

import ctypes
from collections.abc import Iterator, Sequence
from typing import Final

import numpy as np

from mesh.worker.backends.ggml.library import Library
from mesh.worker.backends.ggml.placeholders import Transfer

#: What PCIe carries during the 10 us that a further transfer is assumed to take.
GPU_GAP_BYTES: Final = 128 << 10


def read_spans(lib: Library, reads: Sequence[Transfer], gap_bytes: int) -> None:
    """Carry out `reads`. Those at most `gap_bytes` apart in a tensor become one."""
    for span in _spans(reads, gap_bytes):
        if len(span) == 1:
            lib.call.ggml_backend_tensor_get(*span[0])
            continue
        data = _fetch(lib, span)
        base = data.ctypes.data - span[0].offset
        for _, host, offset, size in span:
            ctypes.memmove(host, base + offset, size)


def write_spans(lib: Library, writes: Sequence[Transfer], gap_bytes: int) -> None:
    """Carry out `writes`. Those at most `gap_bytes` apart become one, after a read of what lies between them."""
    for span in _spans(writes, gap_bytes):
        if len(span) == 1:
            lib.call.ggml_backend_tensor_set(*span[0])
            continue
        data = _fetch(lib, span)
        base = data.ctypes.data - span[0].offset
        for _, host, offset, size in span:
            ctypes.memmove(base + offset, host, size)
        lib.call.ggml_backend_tensor_set(span[0].tensor, data.ctypes.data, span[0].offset, data.nbytes)


def _spans(transfers: Sequence[Transfer], gap_bytes: int) -> Iterator[Sequence[Transfer]]:
    first = current = end = 0
    for index, (tensor, _, offset, size) in enumerate(transfers):
        if index and not (tensor == current and end <= offset <= end + gap_bytes):
            yield transfers[first:index]
            first = index
        current, end = tensor, offset + size
    if transfers:
        yield transfers[first:]


def _fetch(lib: Library, span: Sequence[Transfer]) -> np.ndarray:
    data = np.empty(span[-1].offset + span[-1].size - span[0].offset, np.uint8)
    lib.call.ggml_backend_tensor_get(span[0].tensor, data.ctypes.data, span[0].offset, data.nbytes)
    return data
