"""The site's store for users' data and task results: files named by their SHA-256, in one folder per user.

An object expires a day after its last use. When the store is full, it evicts the least recently used objects of the
user who stores the most. An evicted result is recomputed if needed; data from `mesh.put` has to be put again.
"""

from __future__ import annotations

import errno
import hashlib
import stat
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from mesh.errors import NotAllowed, RequestError
from mesh.tasks.messages import PIECE_BYTES
from topology.units import format_bytes

KEPT_S: Final = 86400.0
#: An upload that makes no progress for this long is discarded.
STALE_S: Final = 600.0


@dataclass(slots=True)
class Object:
    """The metadata of a task input or result that is completely stored at this site."""

    size: int
    #: Whether the object must not leave this site.
    stays: bool
    used_s: float
    #: The reference count: one for each time these bytes were uploaded or returned by a task.
    uses: int = 1


@dataclass(slots=True)
class Upload:
    """The state of a client's unfinished upload to the object store, which arrives in consecutive chunks."""

    size: int
    stays: bool
    hash: hashlib._Hash
    at: int
    moved_s: float
    #: The number of clients that upload it at the same time.
    uses: int = 0


class Objects:
    """A content-addressed store of users' objects in `folder`. `clock` returns seconds of any monotonic clock."""

    def __init__(self, folder: Path, limit_bytes: int, clock: Callable[[], float]) -> None:
        self.folder = folder
        self.limit_bytes = limit_bytes
        self._clock = clock
        self._known: OrderedDict[tuple[str, bytes], Object] = OrderedDict()
        self._uploads: dict[tuple[str, bytes], Upload] = {}
        self._held_bytes: Counter[str] = Counter()

    def of(self, user: str) -> Path:
        """Return the folder of a user's objects, creating it if needed.

        Other accounts cannot reach it by path: a task process opens it before it switches accounts.
        """
        path = self._path(user)
        if not path.exists():
            path.parent.mkdir(mode=0o700, exist_ok=True)
            path.mkdir()
            path.chmod(0o755)
        return path

    def _path(self, user: str) -> Path:
        return self.folder / "objects" / f"user-{hashlib.sha256(user.encode()).hexdigest()[:16]}"

    def has(self, user: str, digest: bytes) -> bool:
        """Whether the object is stored here. A hit refreshes its time of last use."""
        known = self._known.get((user, digest))
        if known is not None and not (self._path(user) / digest.hex()).exists():  # a cleaner of temporary files
            self._drop(user, digest)
            return False
        if known is not None:
            known.used_s = self._clock()
            self._known.move_to_end((user, digest))
        return known is not None

    def find(self, user: str, digest: bytes) -> Object:
        """Return the metadata of a user's object. Raises RequestError if it is not stored here."""
        if not self.has(user, digest):
            raise RequestError(f"no object {digest.hex()[:12]} of {user} is here: put it again")
        return self._known[user, digest]

    def adopt(self, user: str, digest: bytes, path: Path, *, stays: bool) -> None:
        """Move a result that a task process wrote to `path` into the store. Raises OSError.

        The file is checked only after the move, when the process can no longer swap it. A link would otherwise make the
        peer read a file that the process may not read.
        """
        if self.has(user, digest):
            known = self._known[user, digest]
            known.uses += 1
            known.stays = known.stays or stays
            path.unlink()
            return
        kept = self.of(user) / digest.hex()
        path.replace(kept)
        found = kept.lstat()
        if not stat.S_ISREG(found.st_mode) or found.st_nlink > 1:
            kept.unlink()
            raise OSError(errno.EINVAL, "a result must be a file of its own")
        self._keep(user, digest, found.st_size, stays=stays)

    def write(self, user: str, digest: bytes, size: int, offset: int, data: bytes, *, stays: bool) -> None:
        """Append the next chunk of an upload. The first chunk adds a reference, which `free` releases.

        Raises RequestError if the object is too large, cannot be written, or arrives out of order or damaged.
        """
        key = user, digest
        if self.has(user, digest):
            _count(self._known[key], offset, stays=stays)
            return
        now = self._clock()
        upload = self._uploads.get(key)
        if offset == 0 and (upload is None or upload.size != size):
            self._check(size + sum(each.size for (owner, _), each in self._uploads.items() if owner == user))
            upload = self._uploads[key] = Upload(size, stays, hashlib.sha256(), 0, now)
        if upload is None or upload.size != size or offset > upload.at or not 0 < len(data) <= size - offset:
            raise RequestError("a piece of an object came out of order: send it again from the start")
        _count(upload, offset, stays=stays)
        data, offset = data[upload.at - offset :], upload.at  # another writer of the same may be ahead
        part = self.of(user) / f"{digest.hex()}.part"
        try:
            with part.open("ab" if offset else "wb") as file:
                file.write(data)
        except OSError as error:
            del self._uploads[key]
            raise RequestError(f"the site cannot keep this object: {error.strerror}") from None
        upload.hash.update(data)
        upload.at, upload.moved_s = offset + len(data), now
        if upload.at < size:
            return
        del self._uploads[key]
        if upload.hash.digest() != digest:
            part.unlink()
            raise RequestError("an object arrived damaged: send it again")
        part.replace(part.with_suffix(""))
        self._keep(user, digest, size, stays=upload.stays, uses=upload.uses)

    @contextmanager
    def arriving(self, user: str, digest: bytes, size: int) -> Iterator[Path]:
        """Yield a temporary path to download an object to. The object is stored if the block raises nothing.

        Raises RequestError if it is too large.
        """
        self._check(size)
        path = self.of(user) / f"{digest.hex()}.arriving"
        try:
            yield path
            if (user, digest) not in self._known:
                path.replace(path.with_suffix(""))
                self._keep(user, digest, size, stays=False)
        finally:
            path.unlink(missing_ok=True)

    def pieces(self, user: str, digest: bytes) -> Iterator[tuple[int, bytes]]:
        """Yield (offset, bytes) for each chunk of a stored object, for sending it.

        Raises RequestError if the object is not stored here, and NotAllowed if it is pinned to this site.
        """
        path, _ = self.may_leave(user, digest)
        offset = 0
        with path.open("rb") as file:
            while data := file.read(PIECE_BYTES):
                yield offset, data
                offset += len(data)

    def may_leave(self, user: str, digest: bytes) -> tuple[Path, int]:
        """Check that a stored object may be sent out of this site, and return its path and size.

        Raises RequestError if the object is not stored here, and NotAllowed if it is pinned to this site.
        """
        found = self.find(user, digest)
        if found.stays:
            raise NotAllowed("this data may not leave its site: send a function there")
        return self.of(user) / digest.hex(), found.size

    def free(self, user: str, digests: Iterable[bytes]) -> None:
        """Release one reference to each of these objects, and delete those that have none left."""
        for digest in digests:
            known = self._known.get((user, digest))
            if known is not None:
                known.uses -= 1
                if known.uses <= 0:
                    self._drop(user, digest)

    def sweep(self) -> None:
        """Delete expired objects and stalled uploads."""
        now = self._clock()
        for user, digest in [key for key, known in self._known.items() if now - known.used_s > KEPT_S]:
            self._drop(user, digest)
        for user, digest in [key for key, upload in self._uploads.items() if now - upload.moved_s > STALE_S]:
            del self._uploads[user, digest]
            (self.of(user) / f"{digest.hex()}.part").unlink(missing_ok=True)

    def _check(self, size: int) -> None:
        if size > self.limit_bytes:
            raise RequestError(f"{format_bytes(size)} do not fit: this site keeps {format_bytes(self.limit_bytes)}")

    def _keep(self, user: str, digest: bytes, size: int, *, stays: bool, uses: int = 1) -> None:
        (self.of(user) / digest.hex()).chmod(0o644)
        self._known[user, digest] = Object(size, stays, self._clock(), uses)
        self._held_bytes[user] += size
        while self._held_bytes.total() > self.limit_bytes and len(self._known) > 1:
            maximum = max(self._held_bytes, key=self._held_bytes.__getitem__)
            *older, _ = self._known
            self._drop(*next((key for key in older if key[0] == maximum), older[0]))

    def _drop(self, user: str, digest: bytes) -> None:
        self._held_bytes[user] -= self._known.pop((user, digest)).size
        (self._path(user) / digest.hex()).unlink(missing_ok=True)


def _count(written: Object | Upload, offset: int, *, stays: bool) -> None:
    written.uses += offset == 0
    written.stays = written.stays or stays
