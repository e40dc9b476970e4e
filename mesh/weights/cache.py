"""The size-limited disk cache for models fetched from other sites.

    ROOT/manifest     the model's manifest, whose hash is ROOT
    ROOT/name         the model's name
    ROOT/have         a bitmap of the present blocks (`mesh.models.blocks.have`); its mtime is the last use
    ROOT/spare        a bare bitmap of the blocks that were fetched as spare copies, and that no ring has needed since
    ROOT/lock         held by workers that have the model open (`mesh.models.blocks.presence`)
    ROOT/origin       the file listing at the Hugging Face hub, if it came from there (`mesh.models.remote.listing`)
    ROOT/NAME/        the model's folder: sparse files of full length

`mesh.weights.eviction` decides what leaves. Layers are evicted by punching holes, or whole models where the file system
has none. Without sparse files, a model counts with its whole length. A fetch reserves its space when it starts, so
concurrent fetches together stay within the limit. Reservations are in memory only: after a kill the space is free
again, and only the blocks that arrived count.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import logging
import os
import shutil
import time
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

from mesh.common.atomic_file import write_atomically
from mesh.errors import ModelError
from mesh.models.blocks.have import BlockMap, HaveFile
from mesh.models.blocks.manifest import Manifest, safe_name
from mesh.models.blocks.presence import HAVE_FILE, LOCK_FILE, MANIFEST_FILE, NAME_FILE
from mesh.models.remote.listing import Listing
from mesh.weights.changes import ChangeWatch
from mesh.weights.disk import free_bytes, has_holes, has_sparse_files, punch_hole
from mesh.weights.eviction import FORMER_S, REST, Disk, Piece, ring_limit, room, spare_room, surplus, victims
from mesh.weights.pieces import Layout, bytes_of, mask_of, run_mask, runs_of

logger = logging.getLogger("mesh.weights")

ORIGIN_FILE, SPARE_FILE = "origin", "spare"
#: The name prefix of files whose blocks have no hashes yet: see `mesh.weights.hub.staging`.
STAGED = "staged-"
#: How many of the models that fill the cache are named in the error.
NAMED = 4


class _Claim(NamedTuple):
    """The blocks that one fetch needs, as a mask. Space is reserved for those that are missing."""

    manifest: Manifest
    mask: int
    is_spare: bool = False


class CachedModel:
    """One model in the on-disk weight cache, possibly incomplete, whose blocks can be read and written."""

    def __init__(self, home: Path, manifest: Manifest) -> None:
        """Open or create the model's files in `home`. Raises OSError."""
        self.home = home
        self.manifest = manifest
        self.folder = home / manifest.folder
        if (former := home / safe_name(manifest.name)) != self.folder and former.is_dir():
            former.rename(self.folder)  # an earlier release may have given it the name of one of the cache's files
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
        #: The blocks that this process has hashed since anybody else changed one of the files.
        self._verified: set[int] = set()
        self._changes = ChangeWatch(self._descriptors)
        #: Whether somebody else has changed a file, and some blocks have not been hashed since.
        self.is_suspect = False
        #: The blocks that `read` has found damaged, until they are discarded.
        self.spoilt: set[int] = set()
        #: The mask of the spare blocks, present or not.
        self.spare = 0
        with contextlib.suppress(FileNotFoundError):
            self.spare = BlockMap(manifest.blocks, (home / SPARE_FILE).read_bytes()).mask

    @cached_property
    def layout(self) -> Layout:
        """The blocks of the model's layers."""
        return Layout(self.manifest)

    def set_spare(self, mask: int) -> None:
        """Record which blocks are spare."""
        if mask != self.spare:
            self.spare = mask
            with contextlib.suppress(OSError):  # it only orders evictions, so a full disk must not fail a load
                (self.home / SPARE_FILE).write_bytes(BlockMap.of_mask(self.manifest.blocks, mask).bits)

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
        self.notice_changes()
        return [block for block in blocks if block in self.have and block not in self._verified]

    def notice_changes(self) -> None:
        """If somebody else has changed a file, doubt all blocks, and count those beyond a file's end as `spoilt`."""
        if not self._changes.has_seen_others():
            return
        self.is_suspect = True
        self.doubt()
        for number, (file, descriptor) in enumerate(zip(self.manifest.files, self._descriptors, strict=False)):
            if (size := os.fstat(descriptor).st_size) < file.size:
                self.spoilt.update(
                    each for each in self.manifest.covering(number, size, file.size) if each in self.have
                )

    def doubt(self) -> None:
        """Have every block hashed again before it is used."""
        self._verified.clear()

    def damaged(self, blocks: Iterable[int]) -> list[int]:
        """Hash those of the `blocks` that are unverified, and return the wrong ones. Safe in any thread."""
        return [block for block in self.unverified(blocks) if self.read(block) is None]

    def evict(self, mask: int) -> None:
        """Remove blocks, and free their space. Raises OSError."""
        used_at = _used_at(self)
        self.discard(block for run in runs_of(mask) for block in run)
        os.utime(self.home / HAVE_FILE, (used_at, used_at))
        for number, file in enumerate(self.manifest.files):
            for run in runs_of(mask & run_mask(self.manifest.covering(number, 0, file.size))):
                with self._changes.own(number) as descriptor:
                    punch_hole(descriptor, self.manifest.place(run.start)[1], bytes_of(self.manifest, run_mask(run)))

    def discard(self, blocks: Iterable[int]) -> None:
        """Mark blocks as absent, and give files that were cut short their length back. Raises OSError."""
        for block in blocks:
            self.have.discard(block)
            self._verified.discard(block)
            self.spoilt.discard(block)
        self._have.save()
        for number, file in enumerate(self.manifest.files):
            if os.fstat(self._descriptors[number]).st_size != file.size:
                with self._changes.own(number) as descriptor:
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

    def write(self, block: int, data: bytes | memoryview) -> bool:
        """Store a block if its hash is right, else return False. Raises OSError (a full disk)."""
        good = self.put(block, data)
        if good:
            self.mark(block)
        return good

    def mark(self, block: int) -> None:
        """Mark a block as present and verified, after `put` has written it. Raises OSError."""
        self._verified.add(block)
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
        with self._changes.own(file) as descriptor:
            while done < length:
                done += os.pwrite(descriptor, view[done:], offset + done)

    def take_file(self, number: int, other: CachedModel) -> None:
        """Move weight file `number` from the cached model `other` into this model, by renaming it.

        This model must have no blocks of that file yet. The caller marks the blocks as present. Raises OSError.
        """
        other._forget_file(number)
        (other.folder / other.manifest.files[number].name).replace(self.folder / self.manifest.files[number].name)
        with self._changes.own(number) as descriptor:
            os.dup2(other._descriptors[number], descriptor, inheritable=False)

    def discard_file(self, number: int) -> None:
        """Remove all blocks of a file, and free their space. Raises OSError."""
        self._forget_file(number)
        with self._changes.own(number) as descriptor:
            os.ftruncate(descriptor, 0)
            os.ftruncate(descriptor, self.manifest.files[number].size)

    def _forget_file(self, number: int) -> None:
        for block in self.manifest.covering(number, 0, self.manifest.files[number].size):
            self.have.discard(block)
        self._have.save()

    def read(self, block: int) -> bytes | None:
        """Read a block, and verify it the first time. None if it is absent, damaged or evicted. Safe in any thread."""
        if block not in self.have or not (descriptors := self._descriptors[:]):  # another thread may close them
            return None
        file, offset, length = self.manifest.place(block)
        data = os.pread(descriptors[file], length, offset)
        is_good = len(data) == length and (self.is_staged or block in self._verified or self.manifest.fits(block, data))
        if block not in self.have:  # it was evicted during the read
            return None
        (self._verified if is_good else self.spoilt).add(block)
        return data if is_good else None

    @property
    def bytes(self) -> int:
        """The size of the present blocks."""
        return bytes_of(self.manifest, self.have.mask)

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
    """The disk cache of models in `path`. `limit_bytes` is `weights_cache`, or 0 for the default."""

    def __init__(self, path: Path, limit_bytes: int = 0, *, keeps_spares: bool = True) -> None:
        """Open the existing models and delete damaged ones."""
        self.path = path
        self._limit_bytes = limit_bytes
        self._keeps_spares = keeps_spares
        self.models: dict[bytes, CachedModel] = {}
        #: By root hash: the mask of the blocks that workers have loaded, and the runs of layers that other sites hold.
        self.loaded: Mapping[bytes, int] = {}
        self.elsewhere: Mapping[bytes, Sequence[tuple[int, int]]] = {}
        #: What `loaded` was before each recent change, with the monotonic time of that change.
        self._formerly_loaded: list[tuple[float, Mapping[bytes, int]]] = []
        self._claims: dict[Hashable, _Claim] = {}
        self._pins: list[bytes] = []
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

    @property
    def used_bytes(self) -> int:
        """The space that all models take on the disk."""
        return sum(map(self.taken_bytes, self.models.values()))

    def taken_bytes(self, model: CachedModel) -> int:
        """The space that a model takes on the disk."""
        return model.bytes if self._has_sparse_files else model.manifest.total_bytes

    def disk(self, *, spare: bool = False) -> Disk:
        """The disk as it will be after the needed fetches under way, and with `spare` after all. Raises OSError."""
        manifests = {claim.manifest.root: claim.manifest for claim in self._claims.values()}
        coming = sum(self._needed_bytes(each, self._claimed(root, spare)) for root, each in manifests.items())
        return Disk(self.used_bytes + coming, free_bytes(self.path) - coming, self._limit_bytes)

    def _claimed(self, root: bytes, spare: bool = False) -> int:
        mask = 0
        for claim in self._claims.values():
            if claim.manifest.root == root and (spare or not claim.is_spare):
                mask |= claim.mask
        return mask

    def _missing_bytes(self, manifest: Manifest, mask: int) -> int:
        model = self.models.get(manifest.root)
        return bytes_of(manifest, mask if model is None else mask & ~model.have.mask)

    def _needed_bytes(self, manifest: Manifest, mask: int) -> int:
        """The space that the blocks of a mask take beyond what their model takes already."""
        if self._has_sparse_files:
            return self._missing_bytes(manifest, mask)
        return manifest.total_bytes if mask and manifest.root not in self.models else 0

    @cached_property
    def _has_holes(self) -> bool:
        return self._has_sparse_files and has_holes(self.path)

    @cached_property
    def _has_sparse_files(self) -> bool:
        return has_sparse_files(self.path)

    def note_loaded(self, loaded: Mapping[bytes, int]) -> None:
        """Replace `loaded`. The blocks that drop out of it become former layers."""
        now = time.monotonic()
        recent = [(at_s, masks) for at_s, masks in self._formerly_loaded if now < at_s + FORMER_S]
        self._formerly_loaded = [*recent, (now, self.loaded)]
        self.loaded = loaded

    def _former(self, root: bytes) -> int:
        mask = 0
        for at_s, masks in self._formerly_loaded:
            if time.monotonic() < at_s + FORMER_S:
                mask |= masks.get(root, 0)
        return mask

    def pieces(self, wanted: _Claim | None = None) -> dict[Piece, int]:
        """All present blocks as the rules of eviction see them, each piece with its mask."""
        found: dict[Piece, int] = {}
        for root, model in self.models.items():
            found |= self._pieces_of(model, wanted.mask if wanted and wanted.manifest.root == root else 0)
        return found

    def _pieces_of(self, model: CachedModel, wanted: int) -> dict[Piece, int]:
        root = model.manifest.root
        kept = self._claimed(root) | self.loaded.get(root, 0) | wanted
        if root in self._pins or (root not in self.loaded and self._in_use(root)):  # nobody has said what it reads
            kept = model.layout.all
        runs = None if (model.home / ORIGIN_FILE).exists() else self.elsewhere.get(root)
        pieces = model.layout.pieces(
            model.have.mask,
            spare=model.spare,
            kept=kept,
            former=self._former(root),
            used_at=_used_at(model),
            is_elsewhere=lambda layer: runs is None or any(start <= layer < end for start, end in runs),
        )
        if self._has_holes:
            return pieces
        is_spare, is_last = all(each.is_spare for each in pieces), any(each.is_last_copy for each in pieces)
        whole = Piece(root, REST, self.taken_bytes(model), _used_at(model), is_spare, is_last, bool(kept))
        return {whole._replace(is_former=bool(self._former(root))): model.have.mask}

    def keep(self, model: CachedModel, blocks: Iterable[int], key: Hashable) -> None:
        """Protect those of `blocks` that are present until `settle(key)`. A ring needs them, so none stays spare."""
        mask = mask_of(model.manifest, blocks)
        self._claims[key] = _Claim(model.manifest, mask & model.have.mask)
        model.set_spare(model.spare & ~mask)

    def reserve(
        self, manifest: Manifest, blocks: Iterable[int], key: Hashable = None, *, spare: bool = False
    ) -> list[bytes]:
        """Make room for a model's `blocks`, and protect them until `settle(key)`. The default key is the root hash.

        `spare` blocks get room only among other spare copies, and no protection. Returns the roots of the models that
        lost blocks. Raises ModelError if there is no room, or OSError.
        """
        claim = _Claim(manifest, mask_of(manifest, blocks), spare)
        key, shrunk = manifest.root if key is None else key, dict[bytes, int]()
        while True:
            chosen = self._victims(claim)
            self._claims[key] = claim
            self._evict_masks(chosen)
            shrunk |= chosen
            # Snapshots, as of ZFS and btrfs, keep evicted bytes, so only the disk can say what has become free.
            if not chosen or (disk := self.disk()).used <= ring_limit(disk):
                break
            del self._claims[key]
        if (model := self.open(manifest) if spare else self.models.get(manifest.root)) is not None:
            model.set_spare(model.spare | claim.mask & ~model.have.mask if spare else model.spare & ~claim.mask)
        return list(shrunk)

    def surplus(self) -> dict[bytes, int]:
        """The masks of the spare blocks that have to leave, by root hash. Raises OSError."""
        disk = self.disk()
        has_room = self._keeps_spares and spare_room(disk)
        if has_room or not any(model.spare & model.have.mask for model in self.models.values()):
            return {}
        pieces = self.pieces()
        return _masks(surplus(disk, pieces, keeps_spares=self._keeps_spares), pieces)

    def evict_surplus(self) -> None:
        """Evict the `surplus`. Raises OSError."""
        why = "the cache has no room for them" if self._keeps_spares else "this site keeps none"
        for root in (chosen := self.surplus()):
            logger.info("spare copies of %s leave: %s", self.models[root].manifest.name, why)
        self._evict_masks(chosen)

    def _evict_masks(self, masks: Mapping[bytes, int]) -> None:
        for root, mask in masks.items():
            if mask == self.models[root].have.mask and not self.in_use(root):
                self.evict(root)
            else:
                self.models[root].evict(mask)

    def make_space(self, manifest: Manifest, blocks: Iterable[int]) -> None:
        """Make room for a few blocks that are written at once. Raises as `reserve`."""
        key = object()
        try:
            self.reserve(manifest, blocks, key)
        finally:
            self.settle(key)

    def check_capacity(self, manifest: Manifest, blocks: Iterable[int]) -> None:
        """Raise ModelError unless a model's blocks would fit into the cache. Evicts nothing."""
        self._victims(_Claim(manifest, mask_of(manifest, blocks)))

    def _victims(self, claim: _Claim) -> dict[bytes, int]:
        """The masks to evict for a claim, by root hash. Raises ModelError."""
        claimed = self._claimed(claim.manifest.root, claim.is_spare)
        need = self._needed_bytes(claim.manifest, claim.mask | claimed) - self._needed_bytes(claim.manifest, claimed)
        disk, pieces = self.disk(spare=claim.is_spare), self.pieces(claim)
        chosen = victims(disk, pieces, need, spare=claim.is_spare)
        if chosen is None:
            raise ModelError(self._full_error(claim, need, disk, pieces))
        return _masks(chosen, pieces)

    @contextlib.contextmanager
    def pinned(self, root: bytes) -> Iterator[None]:
        """Protect a whole model from eviction during the `with` block."""
        self._pins.append(root)
        try:
            yield
        finally:
            self._pins.remove(root)

    def settle(self, key: Hashable) -> bool:
        """End the reservation and the protection of a fetch. Returns whether it had any."""
        return self._claims.pop(key, None) is not None

    def is_claimed(self, root: bytes, *, spare: bool = False) -> bool:
        """Whether a needed fetch, or with `spare` any fetch, works on a model."""
        claims = (claim for claim in self._claims.values() if spare or not claim.is_spare)
        return root in self._pins or any(claim.manifest.root == root for claim in claims)

    def is_filling(self, manifest: Manifest) -> bool:
        """Whether a fetch may be writing blocks of a model."""
        return bool(self._missing_bytes(manifest, self._claimed(manifest.root, spare=True)))

    def _full_error(self, claim: _Claim, need: int, disk: Disk, pieces: Collection[Piece]) -> str:
        """The error for a full cache: what is needed, what is free, and which models use the rest."""
        from topology.units import format_bytes  # a slow import, which this process rarely needs

        lack = f"the weights of {claim.manifest.name} need {format_bytes(need)} more and"
        if claim.is_spare:
            return f"{lack} the cache has room for {format_bytes(spare_room(disk))} of spare copies"
        if disk.stated > ring_limit(disk):
            return f"{lack} the disk of {self.path} has {format_bytes(max(0, disk.free))} free: make room there"
        manifests = {root: model.manifest for root, model in self.models.items()}
        manifests |= {each.manifest.root: each.manifest for each in self._claims.values()}
        holders = []
        for root, manifest in manifests.items():
            coming = self._missing_bytes(manifest, self._claimed(root))
            size = coming + sum(piece.bytes for piece in pieces if piece.root == root and piece.is_kept)
            text = f"{manifest.name}, {'which is being fetched' if coming else 'in use'}, holds {format_bytes(size)}"
            holders.append((size, f"{format_bytes(size)} are there of it" if root == claim.manifest.root else text))
        held = "".join(f", {text}" for size, text in sorted(holders, reverse=True)[:NAMED] if size)
        return (
            f"{lack} the cache has room for {format_bytes(room(disk, pieces))} of its {format_bytes(ring_limit(disk))}"
            f"{held}: raise weights_cache, free disk space in {self.path} or end what uses it"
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
        """Whether a worker has the model open, or it is being fetched for a ring."""
        return self.is_claimed(root) or self._in_use(root)

    def close(self) -> None:
        """Close the files of every cached model."""
        for model in self.models.values():
            model.close()


def _masks(chosen: Iterable[Piece], pieces: Mapping[Piece, int]) -> dict[bytes, int]:
    """The blocks of the `chosen` pieces, by root hash."""
    masks: dict[bytes, int] = {}
    for piece in chosen:
        masks[piece.root] = masks.get(piece.root, 0) | pieces[piece]
    return masks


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
