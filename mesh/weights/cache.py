"""The size-limited disk cache for models fetched from other sites.

    ROOT/manifest     the model's manifest, whose hash is ROOT
    ROOT/name         the model's name
    ROOT/have         a bitmap of the present blocks (`mesh.models.blocks.have`); its mtime is the last use
    ROOT/lock         held by workers that have the model open (`mesh.models.blocks.presence`)
    ROOT/origin       the file listing at the Hugging Face hub, if it came from there (`mesh.models.remote.listing`)
    ROOT/NAME/        the model's folder: sparse files of full length

Whole models are evicted, least recently used first, and never while in use or being fetched. A fetch reserves its space
when it starts, so concurrent fetches together stay within the limit. Reservations are in memory only: after a kill the
space is free again, and only the blocks that arrived count.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import json
import logging
import os
import shutil
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

from mesh.common.atomic_file import write_atomically
from mesh.errors import ModelError
from mesh.models.blocks.have import HaveFile
from mesh.models.blocks.manifest import Manifest
from mesh.models.blocks.presence import HAVE_FILE, LOCK_FILE, MANIFEST_FILE, NAME_FILE
from mesh.models.remote.listing import Listing

logger = logging.getLogger("mesh.weights")

ORIGIN_FILE = "origin"
#: The name prefix of files whose blocks have no hashes yet: see `mesh.weights.hub.staging`.
STAGED = "staged-"
#: How many of the models that fill the cache are named in the error.
NAMED = 4


class Occupant(NamedTuple):
    """A cached model as the eviction policy sees it: its root hash, its size in bytes, and its time of last use."""

    root: bytes
    bytes: int
    used_at: float


def victims(occupants: Iterable[Occupant], need: int, limit: int, kept: Collection[bytes]) -> list[bytes] | None:
    """Choose the models to evict, in LRU order and sparing `kept`, so that `need` more bytes fit within `limit`.

    Returns None if evicting all candidates would not be enough. Pure.
    """
    held = sorted(occupants, key=lambda occupant: (occupant.used_at, occupant.root))
    over = sum(occupant.bytes for occupant in held) + need - limit
    chosen = []
    for occupant in held:
        if over <= 0:
            break
        if occupant.root not in kept and occupant.bytes:
            chosen.append(occupant.root)
            over -= occupant.bytes
    return chosen if over <= 0 else None


class CachedModel:
    """One model in the on-disk weight cache, possibly incomplete, whose blocks can be read and written."""

    def __init__(self, home: Path, manifest: Manifest) -> None:
        """Open or create the model's files in `home`. Raises OSError."""
        self.home = home
        self.manifest = manifest
        self.folder = home / manifest.folder
        self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        path = home / MANIFEST_FILE
        if not path.exists():
            part = home / f".{MANIFEST_FILE}"
            part.write_bytes(manifest.encoded)
            (home / NAME_FILE).write_text(manifest.name)
            part.replace(path)
        self._descriptors: list[int] = []
        for file in manifest.files:
            descriptor = os.open(self.folder / file.name, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            self._descriptors.append(descriptor)
            if os.fstat(descriptor).st_size != file.size:
                os.ftruncate(descriptor, file.size)
        self._have = HaveFile(home / HAVE_FILE, manifest.blocks)
        self.have = self._have.map
        #: The blocks that this process has hashed, and the files' sizes and times of change at that point.
        self._verified: set[int] = set()
        self._verified_stamp: list[tuple[int, int]] = []

    @property
    def is_deleted(self) -> bool:
        """Whether somebody has removed or replaced one of the model's files since they were opened."""
        files = zip(self.manifest.files, self._descriptors, strict=False)
        try:
            same = all(os.path.samestat((self.folder / file.name).stat(), os.fstat(held)) for file, held in files)
        except FileNotFoundError:
            return True
        return not (same and (self.home / HAVE_FILE).exists() and (self.home / MANIFEST_FILE).exists())

    def unverified(self, blocks: Iterable[int]) -> list[int]:
        """The present `blocks` that were not hashed since this process started, or since another changed a file."""
        if self._stamp() != self._verified_stamp:
            self._verified.clear()
        return [block for block in blocks if block in self.have and block not in self._verified]

    def note_verified(self, blocks: Iterable[int]) -> None:
        """Record that these blocks have just been hashed, so that a recovery does not wait for that again."""
        self._verified.update(blocks)
        self._verified_stamp = self._stamp()

    def _stamp(self) -> list[tuple[int, int]]:
        return [(found.st_size, found.st_mtime_ns) for found in map(os.fstat, self._descriptors)]

    def damaged(self, blocks: Iterable[int]) -> list[int]:
        """Hash the `blocks`, and return those that are wrong. Safe in any thread."""
        return [block for block in blocks if not self._good(block)]

    def discard(self, blocks: Iterable[int]) -> None:
        """Mark blocks as absent, and give files that were cut short their length back. Raises OSError."""
        for block in blocks:
            self.have.discard(block)
        self._have.save()
        for file, descriptor in zip(self.manifest.files, self._descriptors, strict=True):
            if os.fstat(descriptor).st_size != file.size:
                os.ftruncate(descriptor, file.size)

    @property
    def is_staged(self) -> bool:
        """Whether this entry holds blocks from the hub whose hashes are not known yet, under a provisional manifest."""
        return not self.manifest.tensors and self.manifest.files[0].name.startswith(STAGED)

    @property
    def origin(self) -> Listing | None:
        """The model's file listing at the hub, if the model is known to come from there."""
        try:
            return Listing.from_dict(json.loads((self.home / ORIGIN_FILE).read_bytes()))
        except FileNotFoundError:
            return None
        except (OSError, ValueError, ModelError) as error:
            logger.warning("%s cannot be read, so its blocks come from peers only: %s", self.home / ORIGIN_FILE, error)
            return None

    def set_origin(self, listing: Listing) -> None:
        """Save the model's file listing at the hub. Raises OSError."""
        write_atomically(self.home / ORIGIN_FILE, json.dumps(listing._replace(small=()).to_dict()).encode())

    def check(self) -> int:
        """If the machine has rebooted, rehash the blocks and drop the corrupt ones. Returns how many were dropped."""
        if self._have.trusted:
            return 0
        # Staged blocks are verified when they are adopted.
        lost = [] if self.is_staged else self.damaged(self.have)
        self._have.trusted = True
        self.discard(lost)
        self.note_verified(() if self.is_staged else self.have)
        return len(lost)

    def _good(self, block: int) -> bool:
        data = self.read(block)
        return data is not None and self.manifest.fits(block, data)

    def write(self, block: int, data: bytes | memoryview) -> bool:
        """Store a block if its hash is right, else return False. Raises OSError (a full disk)."""
        good = self.put(block, data)
        if good:
            self.mark(block)
        return good

    def mark(self, block: int) -> None:
        """Mark a block as present after `put` has written it. Raises OSError."""
        self._have.add(block)

    def put(self, block: int, data: bytes | memoryview) -> bool:
        """Verify and write a block; False if its hash is wrong. Safe in any thread. Call `mark` to make it present."""
        if not self.manifest.fits(block, data):
            return False
        self.put_unchecked(block, data)
        return True

    def put_unchecked(self, block: int, data: bytes | memoryview) -> None:
        """Write a block without verifying it, because its hash is not known yet."""
        file, offset, length = self.manifest.place(block)
        done = 0
        view = memoryview(data)
        while done < length:
            done += os.pwrite(self._descriptors[file], view[done:], offset + done)

    def take_file(self, number: int, other: CachedModel) -> None:
        """Move weight file `number` from the cached model `other` into this model, by renaming it.

        This model must have no blocks of that file yet. The caller marks the blocks as present. Raises OSError.
        """
        other._forget_file(number)
        (other.folder / other.manifest.files[number].name).replace(self.folder / self.manifest.files[number].name)
        os.dup2(other._descriptors[number], self._descriptors[number], inheritable=False)

    def discard_file(self, number: int) -> None:
        """Remove all blocks of a file, and free their space. Raises OSError."""
        self._forget_file(number)
        os.ftruncate(self._descriptors[number], 0)
        os.ftruncate(self._descriptors[number], self.manifest.files[number].size)

    def _forget_file(self, number: int) -> None:
        for block in self.manifest.covering(number, 0, self.manifest.files[number].size):
            self.have.discard(block)
        self._have.save()

    def read(self, block: int) -> bytes | None:
        """Read a block. None if it is absent or the model has been evicted, which can happen while a site is
        fetching.
        """
        if block not in self.have or not self._descriptors:
            return None
        file, offset, length = self.manifest.place(block)
        data = os.pread(self._descriptors[file], length, offset)
        return data if len(data) == length else None

    @property
    def bytes(self) -> int:
        """The size on disk."""
        whole = len(self.have) == self.manifest.blocks
        if whole:
            return self.manifest.total_bytes
        return sum(self.manifest.size_of(block) for block in range(self.have.blocks) if block in self.have)

    def touch(self) -> None:
        """Update the model's time of last use, which decides the LRU eviction order."""
        os.utime(self.home / HAVE_FILE)

    def close(self) -> None:
        """Close the files. Idempotent."""
        for descriptor in self._descriptors:
            os.close(descriptor)
        self._descriptors.clear()
        self._have.close()


class WeightsCache:
    """An LRU disk cache of models, stored in `path`.

    `limit` returns the capacity in bytes, and is called before every addition.
    """

    def __init__(self, path: Path, limit: Callable[[int], int]) -> None:
        """Open the existing models and delete damaged ones. `limit(used)` receives the cache's current size."""
        self.path = path
        self._limit = limit
        self.models: dict[bytes, CachedModel] = {}
        self.pins: dict[bytes, int] = {}
        self._reserved: dict[bytes, tuple[str, int]] = {}
        for home in sorted(path.iterdir()) if path.is_dir() else ():
            try:
                root = bytes.fromhex(home.name)
                name = (home / NAME_FILE).read_text()
                manifest = Manifest.decode((home / MANIFEST_FILE).read_bytes(), root, name)
                self.models[root] = CachedModel(home, manifest)
            except (ValueError, OSError, ModelError) as error:
                if _may_be_intact(home, error):
                    logger.warning("%s is not used, and is left as it is: %s", home, error)
                else:
                    logger.warning("%s is damaged, and is fetched again when it is needed: %s", home, error)
                    shutil.rmtree(home, ignore_errors=True)

    def find(self, root: bytes) -> CachedModel | None:
        """Return the cached model with this root hash. One whose files were deleted is forgotten."""
        model = self.models.get(root)
        if model is None or model.is_staged or not model.is_deleted:  # staged files move to their model
            return model
        logger.warning("%s was deleted, and is fetched again", model.folder)
        self.evict(root)
        return None

    def present(self) -> dict[bytes, CachedModel]:
        """The cached models whose files nobody has deleted, by root hash."""
        return {root: model for root, model in self.models.items() if model.is_staged or not model.is_deleted}

    def open(self, manifest: Manifest) -> CachedModel:
        """Return the cached model with this manifest, creating an empty one if needed. Raises OSError."""
        model = self.find(manifest.root)
        if model is None:
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)  # as a model's parent it would be open to others
            model = self.models[manifest.root] = CachedModel(self.path / manifest.root.hex(), manifest)
        model.touch()
        return model

    def used(self) -> list[Occupant]:
        """The size and the time of last use of each cached model."""
        return [Occupant(root, model.bytes, _used_at(model)) for root, model in self.models.items()]

    def reserve(self, manifest: Manifest, blocks: Iterable[int]) -> list[bytes]:
        """Reserve space for a model's missing `blocks` until `settle`, evicting other models. Returns the evicted
        roots.

        Raises ModelError if eviction cannot free enough space.
        """
        chosen, size = self.check_capacity(manifest, blocks)
        for each in chosen:
            self.evict(each)
        self._reserved[manifest.root] = (manifest.name, size)
        return chosen

    def make_space(self, manifest: Manifest, blocks: Iterable[int]) -> None:
        """Evict other models until a few blocks fit. Unlike `reserve`, keeps no reservation: the blocks are written at
        once.
        """
        for each in self.check_capacity(manifest, blocks)[0]:
            self.evict(each)

    def check_capacity(self, manifest: Manifest, blocks: Iterable[int]) -> tuple[list[bytes], int]:
        """Check whether a model's blocks would fit into the cache, without evicting anything. Raises ModelError if not.

        Returns the root hashes of the models to evict, and the model's size with these blocks.
        """
        root, own = manifest.root, self.models.get(manifest.root)
        need = sum(manifest.size_of(block) for block in blocks if own is None or block not in own.have)
        used = self.used()
        limit = self._limit(sum(each.bytes for each in used))
        present = {each.root: each for each in used}
        for other, (_, size) in self._reserved.items():
            if other != root:
                present[other] = Occupant(
                    other, max(size, present[other].bytes if other in present else 0), time.time()
                )
        kept = {each for each in present if each == root or each in self._reserved or self.in_use(each)}
        chosen = victims(present.values(), need, limit, kept)
        if chosen is None:
            raise ModelError(self._full_error(manifest, need, limit, [present[each] for each in kept]))
        free = shutil.disk_usage(next(path for path in (self.path, *self.path.parents) if path.exists())).free
        if need > free + sum(present[each].bytes for each in chosen):  # `weights_cache` may exceed the disk
            from topology.units import format_bytes

            raise ModelError(
                f"the weights of {manifest.name} need {format_bytes(need)} more and the disk of {self.path} has "
                f"{format_bytes(free)} free: make room there"
            )
        return chosen, need + (0 if own is None else own.bytes)

    @contextlib.contextmanager
    def pinned(self, root: bytes) -> Iterator[None]:
        """Protect a model from eviction during the `with` block."""
        self.pins[root] = self.pins.get(root, 0) + 1
        try:
            yield
        finally:
            self.unpin(root)

    def unpin(self, root: bytes) -> None:
        """Decrement a model's pin count. A pinned model cannot be evicted."""
        left = self.pins.pop(root, 0) - 1
        if left > 0:
            self.pins[root] = left

    def settle(self, root: bytes) -> None:
        """Release the cache space that is still reserved for a model after its fetch has ended."""
        self._reserved.pop(root, None)

    def _full_error(self, manifest: Manifest, need: int, limit: int, kept: list[Occupant]) -> str:
        """The error for a full cache: what is needed, what is free, and which models use the rest."""
        from topology.units import format_bytes  # a slow import, which this process rarely needs

        free = max(0, limit - sum(each.bytes for each in kept))
        holders = []
        for each in sorted(kept, key=lambda each: -each.bytes)[:NAMED]:
            if each.bytes and each.root == manifest.root:
                holders.append(f"{format_bytes(each.bytes)} are there of it")
            elif each.bytes and each.root in self._reserved:
                holders.append(
                    f"{self._reserved[each.root][0]}, which is being fetched, holds {format_bytes(each.bytes)}"
                )
            elif each.bytes:
                holders.append(f"{self.models[each.root].manifest.name}, in use, holds {format_bytes(each.bytes)}")
        held = "".join(f", {holder}" for holder in holders)
        return (
            f"the weights of {manifest.name} need {format_bytes(need)} more and the cache has room for "
            f"{format_bytes(free)} of its {format_bytes(limit)}{held}: "
            f"raise weights_cache, free disk space in {self.path} or end what uses it"
        )

    def evict(self, root: bytes) -> None:
        """Remove a model and its files."""
        model = self.models.pop(root)
        model.close()
        # Delete the manifest first, so that after a crash the next start removes the remaining files.
        with contextlib.suppress(OSError):
            (model.home / MANIFEST_FILE).unlink()
        shutil.rmtree(model.home, ignore_errors=True)

    def _in_use(self, root: bytes) -> bool:
        try:
            descriptor = os.open(self.models[root].home / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError:
            return True
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        finally:
            os.close(descriptor)
        return False

    def in_use(self, root: bytes) -> bool:
        """Whether a worker has the model open, or it is being fetched."""
        return bool(self.pins.get(root)) or self._in_use(root)

    def close(self) -> None:
        """Close the files of every cached model."""
        for model in self.models.values():
            model.close()


def _may_be_intact(home: Path, error: Exception) -> bool:
    """Whether a model that failed to open may be undamaged: in a newer format, or temporarily inaccessible."""
    if isinstance(error, OSError):
        return not isinstance(error, FileNotFoundError | NotADirectoryError)
    try:
        return isinstance(error, ModelError) and sha256((home / MANIFEST_FILE).read_bytes()).hexdigest() == home.name
    except OSError:
        return True


def _used_at(model: CachedModel) -> float:
    try:
        return (model.home / HAVE_FILE).stat().st_mtime
    except OSError:
        return time.time()


def disk_full(error: OSError) -> bool:
    """Whether a write failed because the disk is full."""
    return error.errno in (errno.ENOSPC, errno.EDQUOT)
