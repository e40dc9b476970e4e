"""Reads and writes the disk tier's files. Every failure of the disk is a miss.

A file is a nonce, and then its layers' records under AES-256-GCM with the segment's key and the file's name. So a file
that is damaged, cut short by a power loss or renamed does not open, and no write needs an fsync.
"""

from __future__ import annotations

import os
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from mesh.common.codec import decode, encode
from mesh.common.prefix_folder import PrefixFolder
from mesh.protocol.disk_keys import Entry, Segment
from mesh.worker.log import tell

_NONCE_BYTES: Final = 12
#: With more than this waiting for a slow disk, further segments are left to the next request with that prefix.
_BACKLOG_BYTES: Final = 256 << 20


class EntryStore:
    """One worker's access to a site's disk tier. `now` returns seconds since 1970."""

    def __init__(self, folder: PrefixFolder, now: Callable[[], float] = time.time) -> None:
        self._folder, self._now = folder, now
        self._writer = ThreadPoolExecutor(1, "prefix-cache")
        self._backlog: deque[tuple[Future[None], int]] = deque()
        self._writing = threading.Lock()
        #: The bytes that may be written before the folder is pruned again.
        self._allowance = 0
        self._has_logged = False

    def close(self) -> None:
        """Let the writer's thread end after its backlog."""
        self._writer.shutdown(wait=False)

    @property
    def is_behind(self) -> bool:
        """Whether the backlog is too large for another segment."""
        while self._backlog and self._backlog[0][0].done():
            self._backlog.popleft()
        return sum(size for _, size in self._backlog) > _BACKLOG_BYTES

    def entries(self, folder: str) -> dict[Entry, int]:
        """Return the entries in a `Segment.folder` that have not expired, with their sizes in bytes."""
        found, oldest_s = {}, self._now() - self._folder.ttl_s
        with suppress(OSError), os.scandir(Path(self._folder.path, folder)) as files:
            for file in files:
                with suppress(OSError):
                    if (entry := Entry.parse(file.name)) and file.stat().st_size and file.stat().st_mtime >= oldest_s:
                        found[entry] = file.stat().st_size
        return found

    def touch(self, segment: Segment, entry: Entry) -> bool:
        """Mark an entry as just used. Returns whether it exists. A power loss may have left it empty."""
        path, now_s = self._path(segment, entry), self._now()
        try:
            os.utime(path, (now_s, now_s))
            return bool(path.stat().st_size)
        except OSError:
            return False

    def read(self, segment: Segment, wanted: Entry) -> list[bytes]:
        """Return the records of an entry's layers, from whichever files have them; none if any is missing.

        A file that does not open is deleted.
        """
        records: list[bytes] = []
        for entry in wanted.cover(self.entries(segment.folder)) or ():
            try:
                sealed = memoryview(self._path(segment, entry).read_bytes())
                plain = AESGCM(segment.key).decrypt(sealed[:_NONCE_BYTES], sealed[_NONCE_BYTES:], entry.name.encode())
                records += decode(plain, list[bytes])[
                    wanted.first + len(records) - entry.first : wanted.stop - entry.first
                ]
            except OSError, ValueError, InvalidTag:
                self.delete(segment, entry)
                return []
            self.touch(segment, entry)
        return records

    def delete(self, segment: Segment, entry: Entry) -> None:
        """Delete an entry, if it exists."""
        with suppress(OSError):
            self._path(segment, entry).unlink()

    def write_soon(self, segment: Segment, entry: Entry, records: Sequence[bytes]) -> None:
        """Have another thread `write` an entry, so that no step waits for the disk."""
        self._backlog.append((self._writer.submit(self.write, segment, entry, records), sum(map(len, records))))

    def write(self, segment: Segment, entry: Entry, records: Sequence[bytes]) -> None:
        """Write an entry with a record for each of its layers, unless the cap or the disk has no room for it."""
        path, nonce = self._path(segment, entry), os.urandom(_NONCE_BYTES)
        unfinished = path.with_name(nonce.hex())
        try:
            sealed = AESGCM(segment.key).encrypt(nonce, encode(records), entry.name.encode())
            Path(self._folder.path).mkdir(mode=0o700, exist_ok=True)
            if self._reserve(len(nonce) + len(sealed)):
                path.parent.mkdir(parents=True, exist_ok=True)
                with unfinished.open("wb") as file:
                    file.writelines((nonce, sealed))
                unfinished.replace(path)
        except (OSError, OverflowError) as error:
            with suppress(OSError):
                unfinished.unlink()
            if not self._has_logged:
                self._has_logged = True
                tell(f"the prefix cache is not written to {self._folder.path}: {getattr(error, 'strerror', error)}")

    def _reserve(self, size_bytes: int) -> bool:
        with self._writing:
            if size_bytes > self._allowance:
                self._allowance = self._folder.prune(self._now(), size_bytes)
            self._allowance -= size_bytes
            return self._allowance >= 0

    def _path(self, segment: Segment, entry: Entry) -> Path:
        return Path(self._folder.path, segment.folder, entry.name)


#: Opens a site's disk tier. The simulator's has no files.
OpenStore = Callable[[PrefixFolder], EntryStore]
