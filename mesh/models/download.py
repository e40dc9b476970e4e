"""Downloads a whole model into the local Hugging Face cache, where transformers also finds it.

A file is written as `blobs/ETAG.partial`, so that an interrupted download can resume, and is renamed once its hash is
verified. The weights come last, so a snapshot that has all of them is complete.
"""

from __future__ import annotations

import fcntl
import logging
import os
import shutil
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import closing, suppress
from pathlib import Path

from mesh.common.atomic_file import write_atomically
from mesh.errors import ModelError
from mesh.models.edits import is_part_of, is_readable_settings, set_aside
from mesh.models.files import POOLING_DEFAULTS
from mesh.models.gguf_names import is_projector
from mesh.models.hub import repository_folders
from mesh.models.hub_blobs import etag_of, release_shared
from mesh.models.remote.client import HubClient
from mesh.models.remote.gating import record_gating
from mesh.models.remote.listing import PARALLEL, Checksum, HubFile, Listing

logger = logging.getLogger(__name__)

#: A progress callback, which receives the bytes present and the total bytes.
OnProgress = Callable[[int, int], None]

#: Small files that a model may lack. The cache records their absence, so that the hub is not asked again.
OPTIONAL = ("generation_config.json", "tokenizer_config.json", "chat_template.jinja", POOLING_DEFAULTS)
_CHUNK_BYTES = 1 << 20


def download(
    client: HubClient, listing: Listing, revision: str, on_progress: OnProgress | None = None, *, verify: bool = False
) -> Path:
    """Download a hub model's missing files into the Hugging Face cache, and return the snapshot's folder.

    With `verify`, the files that are there are hashed, and the damaged ones replaced. No edit is lost
    (`mesh.models.edits`). Raises ModelError.
    """
    try:
        return _Download(client, listing, on_progress or (lambda done, total: None)).run(revision, verify=verify)
    except OSError as error:
        raise ModelError(f"{listing.repository} cannot be written to the hub's cache: {error}") from error


def is_intact(path: Path, file: HubFile) -> bool:
    """Whether the file at `path` has the size and the hash of `file`. Raises OSError."""
    if path.stat().st_size != file.size:
        return False
    checksum = Checksum(file)
    with path.open("rb") as source:
        while checksum.is_binding and (data := source.read(_CHUNK_BYTES)):
            checksum.update(data)
    return checksum.matches


def is_edited(path: Path) -> bool:
    """Whether a file of a snapshot may be the user's: it links to no blob, or lacks its blob's hash. Raises OSError."""
    return not path.is_symlink() or not is_intact(path, HubFile(path.name, path.stat().st_size, etag_of(path)))


class _Download:
    """The state of one model's download from the Hugging Face hub. Its methods raise ModelError and OSError."""

    def __init__(self, client: HubClient, listing: Listing, on_progress: OnProgress) -> None:
        self._client = client
        self._listing = listing
        self._on_progress = on_progress
        homes = repository_folders(listing.repository)
        self._home = next((home for home in homes if (home / "snapshots" / listing.commit).is_dir()), homes[0])
        self._snapshot = self._home / "snapshots" / listing.commit
        self._done: dict[HubFile, int] = {}
        #: These stay in place until their replacements are verified.
        self._damaged: set[HubFile] = set()
        self._counting = threading.Lock()

    def run(self, revision: str, *, verify: bool) -> Path:
        listing = self._listing
        (self._home / "blobs").mkdir(parents=True, exist_ok=True)
        record_gating(listing.repository, is_gated=listing.is_gated)
        self._damaged = {file for file in (*listing.small, *listing.weights) if verify and self._is_damaged(file)}
        self._done = {file: self._present(file) for file in (*listing.small, *listing.weights)}
        self._check_capacity()
        self._count(listing.small[0] if listing.small else listing.weights[0], None)
        pool = ThreadPoolExecutor(PARALLEL)
        try:
            for files in (
                listing.small,
                [each for each in listing.weights if is_projector(each.path)],
                listing.weights,
            ):
                for future in as_completed([pool.submit(self._fetch, file) for file in files]):
                    future.result()
        except BaseException:
            self._client.stop()
            raise
        finally:
            pool.shutdown(wait=False, cancel_futures=True)
        for name in () if listing.is_gguf else set(OPTIONAL) - {file.path for file in listing.small}:
            absent = self._home / ".no_exist" / listing.commit / name
            with suppress(OSError):  # a complete cache may be read-only
                absent.parent.mkdir(parents=True, exist_ok=True)
                absent.touch()
        if revision != listing.commit:
            reference = self._home / "refs" / revision
            reference.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(reference, listing.commit.encode(), mode=0o666)
        return self._snapshot

    def _is_damaged(self, file: HubFile) -> bool:
        there = [path for path in (self._snapshot / file.path, self._home / "blobs" / file.etag) if path.is_file()]
        if not there or is_intact(there[0], file):
            return False
        if is_readable_settings(link := self._snapshot / file.path):
            logger.warning("%s was edited, and stays: delete it and pull again to get the hub's", link)
            return False
        return True

    def _partial(self, file: HubFile) -> Path:
        return self._home / "blobs" / f"{file.etag}.partial"

    def _present(self, file: HubFile) -> int:
        is_there = (self._snapshot / file.path).is_file() or (self._home / "blobs" / file.etag).is_file()
        if is_there and file not in self._damaged:
            return file.size
        with suppress(FileNotFoundError):
            return min(file.size, self._partial(file).stat().st_size)
        return 0

    def _check_capacity(self) -> None:
        need, free = sum(file.size - done for file, done in self._done.items()), shutil.disk_usage(self._home).free
        if need > free:
            from topology.units import format_bytes  # brings in the planner, which takes a while

            raise ModelError(
                f"{self._listing.repository} needs {format_bytes(need)} more, and the disk of {self._home.parent} has "
                f"{format_bytes(free)} free: make room, or set HF_HOME to a larger disk"
            )

    def _count(self, file: HubFile, done: int | None) -> None:
        with self._counting:
            self._done[file] = max(self._done[file], done or 0)
            self._on_progress(sum(self._done.values()), sum(each.size for each in self._done))

    def _fetch(self, file: HubFile) -> None:
        link, blob = self._snapshot / file.path, self._home / "blobs" / file.etag
        # The lock that the hub's library takes for the same file.
        lock = self._home.parent / ".locks" / self._home.name / f"{file.etag}.lock"
        is_damaged = file in self._damaged
        if link.is_file() and not is_damaged:
            return
        lock.parent.mkdir(parents=True, exist_ok=True)
        with lock.open("a") as held:
            fcntl.flock(held, fcntl.LOCK_EX)
            if is_damaged or not blob.is_file():
                fresh = self._fill(file)
                formers = (blob,) if link.is_symlink() else (link, blob)
                for former in formers if is_damaged else ():
                    if former.is_file() and not is_part_of(former, fresh):
                        set_aside(former, self._home, f"{self._listing.commit}/{file.path}")
                release_shared(self._home, [blob])  # or the hub's library would link the damaged content again
                fresh.replace(blob)
            if is_damaged or not link.is_file():
                link.parent.mkdir(parents=True, exist_ok=True)
                link.unlink(missing_ok=True)  # a damaged copy, or a link whose blob was deleted
                link.symlink_to(os.path.relpath(blob, link.parent))
        self._count(file, file.size)

    def _fill(self, file: HubFile) -> Path:
        """Download the rest of a partial file and verify its hash. The caller holds the file's lock."""
        partial, checksum = self._partial(file), Checksum(file)
        # Resume the longest of the files that killed huggingface_hub downloads left behind.
        left = sorted(partial.parent.glob(f"{file.etag}*.incomplete"), key=lambda path: path.stat().st_size)
        if left and not partial.exists():
            left.pop().replace(partial)
        for orphan in left:
            orphan.unlink()
        with partial.open("a+b") as out, closing(self._listing.reader(self._client, file)) as reader:
            out.truncate(min(out.tell(), file.size))
            out.seek(0)
            while data := out.read(_CHUNK_BYTES):
                checksum.update(data)
            resumed = out.tell()
            for offset in range(resumed, file.size, _CHUNK_BYTES):
                data = reader.read(offset, min(_CHUNK_BYTES, file.size - offset), file.size)
                checksum.update(data)
                out.write(data)
                self._count(file, offset + len(data))
            out.flush()
            os.fsync(out.fileno())
        try:
            checksum.check(self._listing.repository)
        except ModelError:
            partial.unlink()
            if not resumed:
                raise
            return self._fill(file)  # the earlier part may be the damaged one
        return partial
