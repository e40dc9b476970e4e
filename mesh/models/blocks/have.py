"""A bitmap file that records which blocks of a cached model are present, and stays valid if the process is killed.

A block is written before its bit, and both writes are unbuffered, so a killed process loses neither. After a power
failure the bit may be set without the block. So the store hashes a block before it is first loaded or sent.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from pathlib import Path

logger = logging.getLogger(__name__)

_MAGIC = b"ISTHAVE1"
#: The bytes between the magic and the bitmap mean nothing.
_HEADER_BYTES = 48


class BlockMap:
    """A bitmap that records which of a model's `blocks` blocks are present. Does no I/O."""

    def __init__(self, blocks: int, bits: bytes = b"") -> None:
        self.blocks = blocks
        size = -(-blocks // 8)
        self._bits = bytearray(bits[:size].ljust(size, b"\0"))
        if blocks & 7 and size:
            self._bits[-1] &= (1 << (blocks & 7)) - 1  # bits beyond the last block mean nothing

    @classmethod
    def of_mask(cls, blocks: int, mask: int) -> BlockMap:
        """Create the bitmap that has this `mask`."""
        return cls(blocks, mask.to_bytes(-(-blocks // 8), "little"))

    @property
    def mask(self) -> int:
        """The bitmap as an integer, whose lowest bit is block 0."""
        return int.from_bytes(self._bits, "little")

    def __contains__(self, block: int) -> bool:
        return 0 <= block < self.blocks and bool(self._bits[block >> 3] & 1 << (block & 7))

    def __len__(self) -> int:
        return self.mask.bit_count()

    def add(self, block: int) -> None:
        """Mark a block as present. Raises IndexError if its index is past the last block."""
        if not 0 <= block < self.blocks:
            raise IndexError(block)
        self._bits[block >> 3] |= 1 << (block & 7)

    def discard(self, block: int) -> None:
        """Mark a block as absent."""
        if block in self:
            self._bits[block >> 3] &= ~(1 << (block & 7))

    def __iter__(self) -> Iterator[int]:
        return (block for block in range(self.blocks) if block in self)

    def byte(self, block: int) -> tuple[int, bytes]:
        """The offset and the value of the byte that holds a block's bit."""
        return block >> 3, bytes(self._bits[block >> 3 : (block >> 3) + 1])

    @property
    def bits(self) -> bytes:
        """The bitmap as bytes. Block 0 is the lowest bit of the first byte."""
        return bytes(self._bits)


class HaveFile:
    """A file with the bitmap of a cached model's present blocks."""

    def __init__(self, path: Path, blocks: int) -> None:
        """Open or create the bitmap file. If it is damaged, the model's blocks are fetched again. Raises OSError."""
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        size = _HEADER_BYTES + -(-blocks // 8)
        data = os.pread(self._descriptor, size, 0)
        if data and (len(data) < size or not data.startswith(_MAGIC)):
            logger.warning("%s is damaged or of another format; what it listed is fetched again", path)
        self.map = BlockMap(blocks, parse(data))
        self.save()

    def add(self, block: int) -> None:
        """Record a block as present, after its data has been written."""
        self.map.add(block)
        place, byte = self.map.byte(block)
        os.pwrite(self._descriptor, byte, _HEADER_BYTES + place)

    def save(self) -> None:
        """Write the whole block bitmap to disk."""
        os.pwrite(self._descriptor, _MAGIC.ljust(_HEADER_BYTES, b"\0") + self.map.bits, 0)

    def close(self) -> None:
        """Close the file. Idempotent."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


def has_all(descriptor: int, blocks: range) -> bool:
    """Whether an open bitmap file now lists all of these consecutive blocks."""
    bits = os.pread(descriptor, len(blocks) // 8 + 2, _HEADER_BYTES + blocks.start // 8)
    wanted = (1 << len(blocks)) - 1 << blocks.start % 8
    return int.from_bytes(bits, "little") & wanted == wanted


def parse(data: bytes) -> bytes:
    """The bitmap in the content of a block bitmap file; empty if it is invalid."""
    return data[_HEADER_BYTES:] if data.startswith(_MAGIC) else b""
