"""Blocks of bytes in an unnamed temporary file, which disappears however the process ends.

Its blocks stay on the disk after that, and hidden states reveal their text. So they are encrypted, with a key that only
this process has.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterable
from typing import IO, Final

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

#: Four positions of a 70B model in 16 bits. Less than one block of a spilled sequence stays in memory.
BLOCK_BYTES: Final = 64 << 10


class Spill:
    """A temporary file of up to `max_bytes`, in blocks of `block_bytes`. The file exists only while it holds a
    block.
    """

    def __init__(self, max_bytes: int, block_bytes: int = BLOCK_BYTES) -> None:
        self.block_bytes = block_bytes
        self._max_blocks = max_bytes // block_bytes
        self._file: IO[bytes] | None = None
        self._aes = algorithms.AES(os.urandom(64))  # XTS takes two keys
        self._made = 0
        self._free: list[int] = []

    def write(self, data: bytes | bytearray) -> int | None:
        """Write one block and return its index, or None if the size limit is reached or the disk is full."""
        block = self._free[-1] if self._free else self._made
        if block >= self._max_blocks:
            return None
        try:
            if self._file is None:
                self._file = tempfile.TemporaryFile(prefix="isthmus-states-", buffering=0)  # noqa: SIM115 - see `free`
            written = os.pwrite(
                self._file.fileno(), self._cipher(block).encryptor().update(data), block * self.block_bytes
            )
        except OSError:
            written = 0
        if written < self.block_bytes:
            self.free(())
            return None
        if self._free:
            return self._free.pop()
        self._made += 1
        return block

    def read(self, block: int) -> bytes:
        """Read a block by index. Raises OSError."""
        assert self._file is not None
        stored = os.pread(self._file.fileno(), self.block_bytes, block * self.block_bytes)
        return self._cipher(block).decryptor().update(stored)

    def free(self, blocks: Iterable[int]) -> None:
        """Mark blocks as reusable, and close the file once all are free."""
        self._free += blocks
        if self._file is not None and len(self._free) == self._made:
            self._file.close()
            self._file, self._made, self._free = None, 0, []

    def _cipher(self, block: int) -> Cipher[modes.XTS]:
        """AES-XTS, the mode of disk encryption, in which a block keeps its size and may be written again."""
        return Cipher(self._aes, modes.XTS(block.to_bytes(16, "little")))
