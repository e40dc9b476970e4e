"""Stages blocks that are downloaded from the hub before their model has a manifest.

Staged blocks form a cache entry with a provisional manifest that has no hashes. So they count against the cache limit,
are evicted like any model, and are still there when a download resumes. No worker opens them, and they are not
published to other sites.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable

import trio

from mesh.models.blocks.manifest import DIGEST_BYTES, FileEntry, Manifest, blocks_in, check_size
from mesh.models.remote.listing import HubFile, Listing
from mesh.weights.cache import STAGED, CachedModel


def file_key(file: HubFile) -> str:
    """A key for a file's content, the same in every commit that contains the file."""
    return hashlib.blake2b(f"{file.etag}/{file.size}".encode(), digest_size=16).hexdigest()


def no_hashes(file: HubFile) -> bytes:
    """All-zero placeholders for a file's block hashes."""
    return bytes(blocks_in(file.size) * DIGEST_BYTES)


def provisional_manifest(listing: Listing, name: str) -> Manifest:
    """Build a manifest without hashes, under which blocks from the hub are cached until their hashes are known.

    Its block numbers are those of the final manifest. Raises ModelError.
    """
    check_size(name, files=len(listing.weights), total_bytes=sum(file.size for file in listing.weights))
    files = [
        FileEntry(f"{STAGED}{number}-{file_key(file)}", file.size, 0, no_hashes(file))
        for number, file in enumerate(listing.weights)
    ]
    return Manifest(name, tuple(files), ())


async def adopt(
    staged: CachedModel, model: CachedModel, progress: Callable[[int, int], None], *, may_rename: bool
) -> None:
    """Move blocks from a provisional cache entry into the model's final entry, if their hashes match its manifest.

    `progress` counts bytes. `may_rename`: no fetch writes to the model meanwhile. Raises OSError.
    """
    done, total = 0, staged.bytes

    def verified(number: int, take: Callable[[int, bytes], bool]) -> list[int]:
        nonlocal done
        good = []
        for block in model.manifest.covering(number, 0, model.manifest.files[number].size):
            trio.from_thread.check_cancelled()
            if (data := staged.read(block)) is not None:
                good += [block] if take(block, data) else []
                done += len(data)
                if block % 64 == 0:
                    trio.from_thread.run_sync(progress, done, total)
        return good

    for number, file in enumerate(staged.manifest.files):
        # If the model has no block of this file yet, rename the staged file, which needs no extra space.
        untouched = may_rename and not any(
            block in model.have for block in model.manifest.covering(number, 0, file.size)
        )
        good = await trio.to_thread.run_sync(verified, number, model.manifest.fits if untouched else model.put)
        if good and untouched:
            model.take_file(number, staged)
        for block in good:
            model.mark(block)
