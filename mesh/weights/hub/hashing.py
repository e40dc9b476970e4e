"""Streams a file from the hub once: checks the hub's hash, hashes each block, and keeps the wanted blocks."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Final

import trio

from mesh.common.atomic_file import write_atomically
from mesh.errors import ModelError
from mesh.models.blocks.have import BlockMap
from mesh.models.blocks.manifest import BLOCK_BYTES, DIGEST_BYTES, blocks_in
from mesh.models.remote.client import HubClient
from mesh.models.remote.listing import Checksum, HubFile, Listing, cached_file
from mesh.weights.cache import CachedModel
from mesh.weights.hub.staging import file_key

#: The magic bytes of a hash file. The last character is the format version.
_MAGIC: Final = b"ISTHASH1"


class HashBook:
    """An on-disk store for the block hashes of hub files. Hashes take 32 KiB per GiB of weights."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def get(self, file: HubFile) -> bytes | None:
        """A file's block hashes, or None if they are unknown or unreadable and the file must be hashed again."""
        try:
            data = (self._folder / file_key(file)).read_bytes()
        except OSError:
            return None
        hashes = data[len(_MAGIC) :]
        return hashes if data.startswith(_MAGIC) and _suit(hashes, file) else None

    def put(self, file: HubFile, hashes: bytes) -> None:
        """Record a file's hashes. Raises OSError, and ModelError if their number is wrong."""
        if not _suit(hashes, file):
            raise ModelError(f"{len(hashes)} bytes are not the hashes of {file.path}")
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomically(self._folder / file_key(file), _MAGIC + hashes)


def _suit(hashes: bytes, file: HubFile) -> bool:
    return len(hashes) == blocks_in(file.size) * DIGEST_BYTES


class FileHasher:
    """A sequential hashing pass over weight file `number` of a model. A cancelled `run` resumes where it stopped.

    SHA-256 state cannot be saved, so after a process restart the pass starts over. Staged blocks are then read from
    disk, and the others from the hub.
    """

    def __init__(self, listing: Listing, number: int) -> None:
        self._listing = listing
        self._number = number
        self._file = listing.weights[number]
        self._checksum = Checksum(self._file)
        self._hashes = bytearray()

    @property
    def done_bytes(self) -> int:
        """How much of the file has been hashed."""
        return min(self._file.size, len(self._hashes) // DIGEST_BYTES * BLOCK_BYTES)

    async def run(
        self,
        client: HubClient | None,
        staged: CachedModel,
        keep: BlockMap,
        progress: Callable[[], None],
        *,
        reads_cache: bool,
    ) -> bytes:
        """Hash the file, stage the blocks in `keep`, and return the block hashes.

        Without a `client`, the file must be in the Hugging Face cache, and `reads_cache` true. Raises ModelError or
        OSError.
        """
        blocks = staged.manifest.covering(self._number, 0, self._file.size)
        resumed = bool(self._hashes) or any(block in staged.have for block in blocks)
        local = await trio.to_thread.run_sync(cached_file, self._listing, self._file) if reads_cache else None
        if local is not None:
            await self._pass(staged, keep, progress, lambda offset, length, until: _pread(local, offset, length))
        elif client is None:
            raise ModelError(f"{self._file.path} is not here, and this site does not contact the hub")
        else:
            with closing(self._listing.reader(client, self._file)) as reader:
                await self._pass(staged, keep, progress, reader.read)
        try:
            self._checksum.check(self._listing.repository)
        except ModelError:
            staged.discard_file(self._number)
            self._checksum, self._hashes = Checksum(self._file), bytearray()
            if local is not None:
                raise ModelError(f"{self._file.path} in the hub's cache is damaged: delete it there") from None
            if not resumed:
                raise
            # The earlier part may be the damaged one.
            return await self.run(client, staged, keep, progress, reads_cache=reads_cache)
        return bytes(self._hashes)

    async def _pass(
        self,
        staged: CachedModel,
        keep: BlockMap,
        progress: Callable[[], None],
        read: Callable[[int, int, int], bytes],
    ) -> None:
        blocks = staged.manifest.covering(self._number, 0, self._file.size)
        gap_end = 0
        for block in blocks[len(self._hashes) // DIGEST_BYTES :]:
            _, offset, length = staged.manifest.place(block)
            data = await trio.to_thread.run_sync(staged.read, block) if block in staged.have else None
            is_new = data is None
            if data is None:
                if block >= gap_end:
                    gap_end = next((each for each in range(block + 1, blocks.stop) if each in staged.have), blocks.stop)
                until = (gap_end - blocks.start) * BLOCK_BYTES
                data = await trio.to_thread.run_sync(read, offset, length, until, abandon_on_cancel=True)
            await trio.to_thread.run_sync(self._take, staged if is_new and block in keep else None, block, data)
            if is_new and block in keep:
                staged.mark(block)
            progress()

    def _take(self, staged: CachedModel | None, block: int, data: bytes) -> None:
        if staged is not None:
            staged.put_unchecked(block, data)
        self._checksum.update(data)
        self._hashes += hashlib.sha256(data).digest()


def _pread(path: Path, offset: int, length: int) -> bytes:
    with path.open("rb", buffering=0) as file:
        return os.pread(file.fileno(), length, offset)
