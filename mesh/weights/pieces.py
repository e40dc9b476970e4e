"""Divides a cached model's blocks into the pieces that `mesh.weights.eviction` chooses from. Pure.

A set of blocks is a *mask* here: an integer with one bit for each. A model of 200 GB has 200,000 blocks, and the store
counts them every few seconds.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterable
from itertools import product

from mesh.models.blocks.have import BlockMap
from mesh.models.blocks.manifest import BLOCK_BYTES, Manifest
from mesh.weights.eviction import REST, Piece
from mesh.weights.ranges import layer_of


def mask_of(manifest: Manifest, blocks: Iterable[int]) -> int:
    """Convert block numbers into a mask."""
    found = BlockMap(manifest.blocks)
    for block in blocks:
        found.add(block)
    return found.mask


def run_mask(run: range) -> int:
    """The mask of consecutive blocks."""
    return (1 << len(run)) - 1 << run.start


def runs_of(mask: int) -> list[range]:
    """The runs of consecutive blocks in a mask."""
    return [range(*found.span()) for found in re.finditer("1+", f"{mask:b}"[::-1])]


class Layout:
    """The blocks of each layer of a model. Neighbouring layers share the block at their border."""

    def __init__(self, manifest: Manifest) -> None:
        self._manifest = manifest
        self.all = run_mask(range(manifest.blocks))
        self._layers: dict[int, int] = defaultdict(int, {REST: mask_of(manifest, manifest.headers())})
        unassigned = self.all
        for tensor in manifest.tensors:
            layer = layer_of(tensor.name)
            mask = run_mask(manifest.covering(tensor.file, tensor.offset, tensor.offset + tensor.size))
            self._layers[REST if layer is None else layer] |= mask
            unassigned &= ~mask
        self._layers[REST] |= unassigned

    def pieces(
        self, have: int, *, spare: int, kept: int, former: int, used_at: float, is_elsewhere: Callable[[int], bool]
    ) -> dict[Piece, int]:
        """Divide the present blocks by their layer and their standing. Returns each piece with its mask."""
        last = 0
        for layer, mask in self._layers.items():
            if layer != REST and have & mask == mask and not is_elsewhere(layer):
                last |= mask | self._layers[REST]
        found = {}
        for layer, whole in sorted(self._layers.items()):
            own, have = have & whole, have & ~whole
            for flags in product((False, True), repeat=4) if own else ():
                mask = own
                for flag, marked in zip(flags, (spare, last, kept, former), strict=True):
                    mask &= marked if flag else ~marked
                if mask:
                    found[Piece(self._manifest.root, layer, bytes_of(self._manifest, mask), used_at, *flags)] = mask
        return found


def bytes_of(manifest: Manifest, mask: int) -> int:
    """The size of the blocks in a mask. Only the last block of a file may be short."""
    blocks = BlockMap.of_mask(manifest.blocks, mask)
    ends = zip(manifest.firsts, manifest.files, strict=False)
    short = sum(-file.size % BLOCK_BYTES for first, file in ends if first + file.size // BLOCK_BYTES in blocks)
    return mask.bit_count() * BLOCK_BYTES - short
