"""A site's part of the prefix cache's disk tier: the folder that its workers use, and the secret of its own users."""

from __future__ import annotations

import secrets
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from mesh.common.atomic_file import write_atomically
from mesh.common.prefix_folder import PrefixFolder
from mesh.daemon.jobs.deadlines import COPY_PREFIXES_DEADLINE_S, LIST_PREFIXES_DEADLINE_S
from mesh.errors import MeshError, RequestError
from mesh.protocol.disk_keys import FOLDER, Entry
from mesh.protocol.disk_tier import KEY_BYTES, MODEL_BYTES, derive
from mesh.wire.v1.peer_pb2 import PrefixPiece

#: The time between two searches for expired entries.
PRUNE_S: Final = 3600.0
#: The most paths in a call between sites, the largest entry that is copied, and the pieces in which it travels.
MAX_PATHS, MAX_ENTRY_BYTES, PIECE_BYTES = 8192, 1 << 30, 1 << 20
#: Entries that are copied at once, so that round trips overlap.
COPIES: Final = 4
_SECRET_FILE: Final = "secret"


class SitePrefixes:
    """Looks after a site's disk tier. Unless it `is_on`, workers get no folder, and earlier entries are deleted."""

    def __init__(self, folder: PrefixFolder, *, is_on: bool) -> None:
        #: The value of `CacheSettings.prefix_folder`.
        self.for_workers = tuple(folder) if is_on else ()
        self._folder = folder if is_on else folder._replace(ttl_s=0.0)
        self._secret = self._read_secret()
        #: The bytes that may be copied here before the folder is pruned again.
        self._allowance = 0

    def salt(self, user: str) -> bytes:
        """Return the `cache_salt` for a user who asks at this site. The other sites never store it."""
        return derive(self._secret, user)

    async def run(self) -> None:
        """Delete expired entries now and then, until cancelled."""
        while True:
            await trio.to_thread.run_sync(self._folder.prune, time.time(), abandon_on_cancel=True)
            await trio.sleep(PRUNE_S)

    async def entries(self, folders: Sequence[str]) -> dict[str, int]:
        """Return the size in bytes of each unexpired entry in some `Segment.folder`s, by its path."""

        def scan() -> dict[str, int]:
            sizes, oldest_s = {}, time.time() - self._folder.ttl_s
            for folder in filter(FOLDER.match, folders):
                with suppress(OSError):
                    for path in Path(self._folder.path, folder).iterdir():
                        if Entry.parse(path.name) and (status := path.stat()).st_size and status.st_mtime >= oldest_s:
                            sizes[f"{folder}/{path.name}"] = status.st_size
            return sizes

        with trio.move_on_after(LIST_PREFIXES_DEADLINE_S):
            return await trio.to_thread.run_sync(scan, abandon_on_cancel=True)
        return {}

    async def read(self, path: str, offset: int) -> bytes:
        """Return `PIECE_BYTES` of an entry's file, or fewer at its end. Raises RequestError if there is none."""
        try:
            async with await trio.open_file(self._file(path), "rb") as file:
                await file.seek(offset)
                return await file.read(PIECE_BYTES)
        except OSError:
            raise RequestError("the prefix cache has lost an entry") from None

    async def copy(self, paths: Sequence[str], read: Callable[[PrefixPiece], Awaitable[bytes]]) -> None:
        """Copy entries from the site that `read` calls, as far as that works. Raises RequestError for another path."""
        left = iter([(path, self._file(path)) for path in paths])

        async def copy_some() -> None:
            with suppress(MeshError, OSError):
                for path, file in left:
                    if not await trio.Path(file).exists():
                        await self._copy(path, file, read)

        with trio.move_on_after(COPY_PREFIXES_DEADLINE_S):
            async with trio.open_nursery() as nursery:
                for _ in range(COPIES):
                    nursery.start_soon(copy_some)

    async def _copy(self, path: str, target: Path, read: Callable[[PrefixPiece], Awaitable[bytes]]) -> None:
        unfinished = trio.Path(target.with_name(secrets.token_hex(12)))
        piece = await read(PrefixPiece(path=path))  # first, so that a missing entry leaves no folder
        await unfinished.parent.mkdir(parents=True, exist_ok=True)
        try:
            async with await unfinished.open("wb") as file:
                for offset in range(0, MAX_ENTRY_BYTES, PIECE_BYTES):
                    piece = await read(PrefixPiece(path=path, offset=offset)) if offset else piece
                    if len(piece) > self._allowance:
                        self._allowance = await trio.to_thread.run_sync(self._folder.prune, time.time(), len(piece))
                    if len(piece) > self._allowance:
                        raise RequestError("the prefix cache has no room")
                    self._allowance -= len(piece)
                    if await file.write(piece) < PIECE_BYTES:
                        break
            await unfinished.replace(target)
        except BaseException:
            with trio.CancelScope(shield=True), suppress(OSError):
                await unfinished.unlink(missing_ok=True)
            raise

    def _file(self, path: str) -> Path:
        folder, _, name = path.rpartition("/")
        if not (FOLDER.match(folder) and Entry.parse(name)):
            raise RequestError(f"{path!r:.80} names no entry of the prefix cache")
        return Path(self._folder.path, path)

    def clear(self) -> int:
        """Delete all entries, and return their bytes. A new secret makes its users' entries elsewhere unreadable."""
        freed = self._folder.clear()
        self._secret = self._read_secret()
        return freed

    def keep_only(self, roots: Collection[bytes]) -> int:
        """Delete the entries of all models but those with these root hashes, and return their bytes."""
        kept = {_SECRET_FILE, *(root[:MODEL_BYTES].hex() for root in roots)}
        with suppress(OSError):
            return sum(
                self._folder.clear(each.name) for each in Path(self._folder.path).iterdir() if each.name not in kept
            )
        return 0

    def _read_secret(self) -> bytes:
        """Return the stored secret, or else a new one, which on a full disk lasts only as long as this process."""
        path = Path(self._folder.path, _SECRET_FILE)
        with suppress(OSError):
            if len(secret := path.read_bytes()) == KEY_BYTES:
                return secret
        secret = secrets.token_bytes(KEY_BYTES)
        with suppress(OSError):
            path.parent.mkdir(mode=0o700, exist_ok=True)
            write_atomically(path, secret)
        return secret
