"""The KV cache of a sequence, for the layers and KV heads of one shard.

On a CPU a sequence is one contiguous buffer of its full capacity. The OS commits a page when it is first written, so
only filled positions use memory, and attention reads them in place (vAttention, arXiv:2405.04437). An accelerator's
allocator commits everything at once, so there sequences use blocks of a common pool (`mesh.worker.backends.kv.blocks`).
"""

from __future__ import annotations

import math
import mmap
import sys
from typing import NamedTuple

import torch

from mesh.protocol.assignment import Assignment
from mesh.worker.backends.kv.blocks import BLOCK, BlockAllocator
from mesh.worker.loader.shard import TORCH_DTYPES


class CacheLayout(NamedTuple):
    """The shape, dtype and device of one position in a shard's KV cache."""

    layers: int
    kv_heads: int
    head_dim: int
    dtype: torch.dtype
    device: torch.device

    @classmethod
    def of(cls, a: Assignment, head_dim: int) -> CacheLayout:
        """Return the KV cache layout for an assignment."""
        low, high = a.shard.kv_heads
        return cls(a.end - a.start, high - low, head_dim, TORCH_DTYPES[a.dtype], torch.device(a.device))

    @property
    def position_bytes(self) -> int:
        """Bytes of one position's keys and values."""
        return 2 * self.layers * self.kv_heads * self.head_dim * self.dtype.itemsize


class Buffer:
    """A sequence's contiguous KV cache: `whole` is [layers, 2, kv_heads, max_len, head_dim]."""

    __slots__ = ("_layout", "_most", "filled", "max_len", "prompt", "whole")

    def __init__(self, layout: CacheLayout, max_len: int) -> None:
        self.whole = _memory((layout.layers, 2, layout.kv_heads, max_len, layout.head_dim), layout)
        self.max_len = max_len
        self.filled = 0
        self.prompt = 0
        self._layout = layout
        self._most = 0  # positions once filled: their pages stay

    @property
    def nbytes(self) -> int:
        """Bytes of memory that this KV cache occupies. On a CPU only positions that were ever filled count."""
        if self._layout.device.type != "cpu":
            return self.whole.nbytes
        return max(self._most, self.filled) * self._layout.position_bytes

    def cut(self, position: int) -> None:
        """Truncate the sequence to `position` positions."""
        self._most = max(self._most, self.filled)
        self.filled = position

    def fork(self, position: int, max_len: int, *, move: bool) -> Buffer:
        """Return a sequence with the first `position` positions of this one: this buffer itself if moved and large
        enough.
        """
        if move and max_len <= self.whole.shape[3]:
            self.cut(position)
            self.max_len = max_len
            return self
        other = Buffer(self._layout, max_len)
        other.whole[:, :, :, :position] = self.whole[:, :, :, :position]
        other.filled = position
        return other

    def without_first(self, layers: int) -> Buffer:
        """Return a copy of the cache without its first `layers` layers."""
        other = Buffer(self._layout._replace(layers=self._layout.layers - layers), self.max_len)
        other.whole[:, :, :, : self.filled] = self.whole[layers:, :, :, : self.filled]
        other.filled, other.prompt = self.filled, self.prompt
        return other

    def close(self) -> None:
        """Do nothing: the KV cache's memory is freed with this object."""


def _memory(size: tuple[int, ...], layout: CacheLayout) -> torch.Tensor:
    """Allocate a tensor that, on a CPU, is committed page by page and returned to the OS when freed. Raises
    MemoryError.
    """
    length = math.prod(size) * layout.dtype.itemsize
    if layout.device.type != "cpu" or not length or not hasattr(mmap, "MAP_ANONYMOUS"):
        return torch.empty(size, dtype=layout.dtype, device=layout.device)
    try:
        pages = mmap.mmap(-1, length, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    except OSError as error:
        raise MemoryError(f"no memory for a KV cache of {length} bytes") from error
    if sys.platform == "linux":
        try:
            pages.madvise(mmap.MADV_NOHUGEPAGE)  # 2 MiB pages would soon commit the whole buffer
        except OSError:
            pass  # a system without huge pages
    return torch.frombuffer(pages, dtype=layout.dtype).view(size)


class BlockPool(BlockAllocator):
    """The pool of a paged KV cache in an accelerator's memory.

    Each of `layers` is [positions, 2 * kv_heads, head_dim], with a position's keys before its values.
    """

    def __init__(self, layout: CacheLayout, positions: int) -> None:
        super().__init__(positions, layout.position_bytes)
        self.layers: tuple[torch.Tensor, ...] = ()
        self.layout = layout
        #: How often the memory was allocated; its address may change each time.
        self.allocations = 0

    def allocate(self) -> None:
        """Allocate a zeroed KV tensor on the device for each layer, unless they already exist."""
        if self.layers:
            return
        self.allocations += 1
        layout = self.layout
        size = (len(self.users) * BLOCK, 2 * layout.kv_heads, layout.head_dim)
        # One by one, so that a stage can give layers away with their memory.
        self.layers = tuple(torch.zeros(size, dtype=layout.dtype, device=layout.device) for _ in range(layout.layers))

    def release(self) -> None:
        """Keep the pool's memory although no block is in use: freeing it would invalidate the captured CUDA graphs."""

    def free(self) -> None:
        """Free the pool's memory. No block may be in use."""
        self.layers = ()

    def take_over(self, other: BlockPool) -> None:
        """Take over the blocks of `other`, a pool with additional earlier layers, which is unusable afterwards."""
        self.users, self._free = other.users, other._free
        self.layers, other.layers = other.layers[-self.layout.layers :], ()
        self.allocations += 1

    def copy_block(self, block: int, into: int) -> None:
        """Copy the keys and values of `block` to the block `into`, in every layer."""
        for layer in self.layers:
            layer[into * BLOCK : (into + 1) * BLOCK] = layer[block * BLOCK : (block + 1) * BLOCK]
