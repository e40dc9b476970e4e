"""Checks that the needed parts of a cached model are present, because missing parts would read as zeros.

A cached model is a folder of full-length sparse files. A reader checks here first, and holds a lock that keeps the
cache from deleting the model. The lock is an `flock`, so it ends with the process. Blocks arrive and layers are evicted
meanwhile, so each check reads the bitmap.
"""

from __future__ import annotations

import fcntl
import os
import weakref
from pathlib import Path

from mesh.errors import ModelMissing
from mesh.models.blocks.have import has_all
from mesh.models.blocks.manifest import BLOCK_BYTES, Manifest

MANIFEST_FILE, NAME_FILE, HAVE_FILE, LOCK_FILE = "manifest", "name", "have", "lock"


class Presence:
    """A reader's view of which blocks of a cached model are present. Locks out eviction. Create it with `of`."""

    def __init__(self, home: Path, manifest: Manifest) -> None:
        self._manifest = manifest
        self._numbers = {file.name: number for number, file in enumerate(manifest.files)}
        self._have = os.open(home / HAVE_FILE, os.O_RDONLY | os.O_CLOEXEC)
        weakref.finalize(self, os.close, self._have)  # embeddings are still looked up after `close`
        self._lock = os.open(home / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        fcntl.flock(self._lock, fcntl.LOCK_SH)

    @classmethod
    def of(cls, folder: Path) -> Presence | None:
        """Open the cached model in `folder`; None if the folder is not in a weight cache. Raises ModelMissing."""
        home = folder.parent
        if not (home / HAVE_FILE).is_file() or not (home / MANIFEST_FILE).is_file():
            return None
        try:
            root = bytes.fromhex(home.name)
        except ValueError:
            return None
        try:
            return cls(home, Manifest.decode((home / MANIFEST_FILE).read_bytes(), root, folder.name))
        except OSError as error:
            raise ModelMissing(f"the cached model {folder} cannot be read: {error.strerror}") from error

    def check(self, path: Path, offset: int, length: int) -> None:
        """Raise ModelMissing unless the bytes `[offset, offset + length)` of the file are there."""
        number = self._numbers.get(path.name)
        if number is None:
            raise ModelMissing(f"{path} is not a file of its model")
        if not has_all(self._have, self._manifest.covering(number, offset, offset + length)):
            start = offset // BLOCK_BYTES
            raise ModelMissing(f"{path} is not here from MiB {start} on: the slice has to be fetched")

    def close(self) -> None:
        """Release the lock that protects the cached model from eviction. Idempotent."""
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1
