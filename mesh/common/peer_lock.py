"""Finds out which process holds the lock of a data directory. `mesh.app.datadir` takes that lock."""

from __future__ import annotations

from pathlib import Path

LOCK_FILE = "peer.lock"


def lock_holder(data_dir: Path) -> int | None:
    """The process id of the peer that runs on a data directory, or None if none does."""
    import fcntl  # imported here because clients also run on systems without it

    try:
        with (data_dir / LOCK_FILE).open("rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return int(file.read(32))
    except OSError, ValueError:
        pass  # no peer ever ran there, or one is just writing its id
    return None
