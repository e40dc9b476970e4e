"""A site's part of the prefix cache's disk tier: the folder that its workers use, and the secret of its own users."""

from __future__ import annotations

import secrets
import time
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from mesh.common.atomic_file import write_atomically
from mesh.common.prefix_folder import PrefixFolder
from mesh.protocol.disk_tier import KEY_BYTES, MODEL_BYTES, derive

#: The time between two searches for expired entries.
PRUNE_S: Final = 3600.0
_SECRET_FILE: Final = "secret"


class SitePrefixes:
    """Looks after a site's disk tier. Unless it `is_on`, workers get no folder, and earlier entries are deleted."""

    def __init__(self, folder: PrefixFolder, *, is_on: bool) -> None:
        #: The value of `Assignment.prefix_folder`.
        self.for_workers = tuple(folder) if is_on else ()
        self._folder = folder if is_on else folder._replace(ttl_s=0.0)
        self._secret = self._read_secret()

    def salt(self, user: str) -> bytes:
        """Return the `cache_salt` for a user who asks at this site. The other sites never store it."""
        return derive(self._secret, user)

    async def run(self) -> None:
        """Delete expired entries now and then, until cancelled."""
        while True:
            await trio.to_thread.run_sync(self._folder.prune, time.time(), abandon_on_cancel=True)
            await trio.sleep(PRUNE_S)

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
