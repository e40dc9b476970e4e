"""The files in which a peer keeps its served jobs: `JOB.json` while a job is served, `JOB.ended` after that.

Ending a job renames its file, which needs no free space. The renamed file is a tombstone: a former owner that was down
meanwhile still has a record of the job, and has to learn that it is over.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple, Protocol
from urllib.parse import quote

import trio

from mesh.common.atomic_file import sync_folder, write_atomically
from mesh.daemon.owner.restart.stored import StoredJob

logger = logging.getLogger(__name__)

#: Tombstones that are kept: the latest.
MAX_TOMBSTONES: Final = 256
_SERVED, _ENDED = ".json", ".ended"


class StoredJobs(NamedTuple):
    """The contents of a `JobStore`: the jobs to serve, and the tombstones of ended jobs, the oldest first."""

    served: list[StoredJob]
    ended: list[StoredJob]


class JobStore(Protocol):
    """Persistent storage of job records. Changes are atomic, and raise OSError.

    Injected, so that the simulator needs neither files nor threads.
    """

    def load(self) -> StoredJobs:
        """Read all job records and tombstones. Unreadable ones are logged and left in place."""
        ...

    async def save(self, stored: StoredJob) -> None:
        """Write a job's record, in place of an earlier one or of its tombstone."""
        ...

    async def bury(self, job: str) -> None:
        """Turn a job's record into a tombstone, which marks the job as ended."""
        ...

    async def delete(self, job: str) -> None:
        """Remove a job's record or tombstone."""
        ...


class JobFolder:
    """Stores job records as files in a folder, which is created with the first record.

    Writes run in a thread, because syncing to disk can take long.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def load(self) -> StoredJobs:
        """Read all records and tombstones, and delete leftover temporary files. Blocks: call it while the peer
        starts.
        """
        try:
            files = sorted(self._folder.iterdir(), key=lambda path: (path.lstat().st_mtime_ns, path.name))
        except FileNotFoundError:
            files = []
        except OSError as error:
            logger.error("%s cannot be read, so its models are not served again: %s", self._folder, error.strerror)
            files = []
        for path in files:
            if path.suffix == ".tmp":  # of a peer that was killed while it wrote
                with suppress(OSError):
                    path.unlink()
        return StoredJobs(list(_records(files, _SERVED)), list(_records(files, _ENDED)))

    async def save(self, stored: StoredJob) -> None:
        """Write a job's record atomically, and remove any tombstone of the job."""

        def write() -> None:
            self._folder.mkdir(mode=0o700, exist_ok=True)
            self._path(stored.id, _ENDED).unlink(missing_ok=True)
            write_atomically(self._path(stored.id, _SERVED), stored.encode())

        await trio.to_thread.run_sync(write)

    async def bury(self, job: str) -> None:
        """Rename a job's record file to its tombstone, which marks the job as ended."""

        def rename() -> None:
            with suppress(FileNotFoundError):
                self._path(job, _SERVED).replace(self._path(job, _ENDED))
                self._path(job, _ENDED).touch()  # the oldest are removed first
                sync_folder(self._folder)

        await trio.to_thread.run_sync(rename)

    async def delete(self, job: str) -> None:
        """Remove a job's record or tombstone."""
        for suffix in (_SERVED, _ENDED):
            await trio.Path(self._path(job, suffix)).unlink(missing_ok=True)

    def _path(self, job: str, suffix: str) -> Path:
        # Another site chose the id of a job that this one took over.
        return self._folder / (quote(job, safe="") + suffix)


def _records(files: list[Path], suffix: str) -> Iterator[StoredJob]:
    for path in (path for path in files if path.suffix == suffix):
        try:
            stored = StoredJob.decode(path.read_bytes(), path.stat().st_mtime)
            if quote(stored.id, safe="") != path.stem:
                raise ValueError(f"it is the record of job {stored.id!r:.40}")
        except (OSError, ValueError) as error:
            why = getattr(error, "strerror", None) or error
            lost = "its model is not served again" if suffix == _SERVED else "another site may serve its job again"
            logger.error("%s cannot be read, and is left as it is: %s; %s", path, why, lost)
        else:
            yield stored
