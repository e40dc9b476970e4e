"""Huge pages for weights, which every step reads from end to end, and for KV caches, which a load clears.

With pages of 4 KiB a processor looks up an address for each 4 KiB that it reads, in a virtual machine twice. With pages
of 2 MiB llama.cpp decodes SmolLM2-135M in Q4_1 in 12.2 ms a token instead of 13.8 (two cores of an EPYC with AVX2).
"""

from __future__ import annotations

import ctypes
import mmap
from pathlib import Path
from typing import Any, Final

_MAPS: Final = Path("/proc/self/maps")
#: Smaller mappings are not weights, but thread stacks or buffers that may never be filled.
_LEAST_BYTES: Final = 32 << 20


def use_huge_pages() -> None:
    """Request huge pages for all of this process's large anonymous mappings. Linux only.

    Call it before the memory is filled: pages that are already written stay as they are.
    """
    advice = getattr(mmap, "MADV_HUGEPAGE", None)
    if advice is None or not _MAPS.exists():
        return
    libc: Any = ctypes.CDLL(None)
    libc.madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
    for line in _MAPS.read_text().splitlines():
        span, access, _, _, *file = line.split()
        first, end = (int(address, 16) for address in span.split("-"))
        if access == "rw-p" and file == ["0"] and end - first >= _LEAST_BYTES:
            libc.madvise(first, end - first, advice)  # a kernel without them refuses, which changes nothing
