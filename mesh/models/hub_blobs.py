"""Finds and deletes the blobs of the Hugging Face cache.

A file of a snapshot links to its repository's `blobs/ETAG`. After a download by the hub's library that may be a link
too, into a store that all repositories share. There the content is named by a hash of Xet's, which is not its etag.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path


def etag_of(file: Path) -> str:
    """The etag under which a link of a snapshot was downloaded. Raises OSError."""
    return file.readlink().name


def blobs_of(home: Path, files: Iterable[Path]) -> set[Path]:
    """The blobs of the repository's folder `home` to which these files of its snapshots link. Raises OSError."""
    named = ((file, home / "blobs" / etag_of(file)) for file in files if file.is_symlink())
    return {blob for file, blob in named if blob.resolve() == file.resolve()}


def release_shared(home: Path, blobs: Iterable[Path]) -> int:
    """Delete those blobs of `home` that are links, and the shared content that no other repository uses.

    Returns the bytes freed. Raises OSError.
    """
    links = frozenset(blob for blob in blobs if blob.is_symlink())
    if not links:
        return 0
    from huggingface_hub import DeleteCacheStrategy  # a slow import

    sizes = {link.resolve(): link.stat().st_size for link in links if link.is_file()}
    none = frozenset[Path]()
    DeleteCacheStrategy(0, blobs=links, refs=none, repos=none, snapshots=none, cache_dir=home.parent).execute()
    for link in links:
        link.unlink(missing_ok=True)  # the library only logs what it may not delete
    return sum(size for content, size in sizes.items() if not content.exists())
