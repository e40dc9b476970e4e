"""What the Hugging Face cache does not record of a repository: whether it is gated, and who downloaded it. Blocking.

A download leaves both answers as files in the repository's folder. Other programs' downloads leave none.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

from mesh.errors import ModelError
from mesh.models.hub import repository_folders
from mesh.models.remote.client import HubClient

_MARKS: Final = {True: ".gated", False: ".public"}
_DOWNLOADED: Final = ".downloaded"


def recorded_gating(repository: str) -> bool | None:
    """Whether a cached repository is marked as gated; None if it has no mark."""
    homes = repository_folders(repository)
    return next((gated for gated, mark in _MARKS.items() if any((home / mark).exists() for home in homes)), None)


def record_gating(repository: str, *, is_gated: bool) -> None:
    """Mark a cached repository, unless its folder is missing or read-only."""
    for home in repository_folders(repository):
        with suppress(OSError), (home / _MARKS[is_gated]).open("x") as mark:
            mark.write("\n")  # see `is_downloaded`


def record_download(repository: str) -> None:
    """Mark a cached repository as one that Isthmus has downloaded, unless its folder is read-only."""
    for home in repository_folders(repository):
        with suppress(OSError):
            (home / _DOWNLOADED).touch()


def is_downloaded(home: Path) -> bool:
    """Whether Isthmus has downloaded the repository in this folder.

    Release 0.6 left only an empty mark of gating, and also on other programs' downloads that it ran. So of its
    repositories only the public ones count, which anybody can get from the hub.
    """
    with suppress(OSError):
        return (home / _DOWNLOADED).exists() or not (home / _MARKS[False]).stat().st_size
    return False


def may_be_gated(repository: str, commit: str) -> bool:
    """Whether a cached repository is gated, or may be because the hub does not say.

    The hub is asked once, and only by an account with a token: no other can have downloaded a gated model.
    Raises OSError.
    """
    if (recorded := recorded_gating(repository)) is not None:
        return recorded
    from huggingface_hub import get_token

    if not get_token():
        return False
    try:
        document = HubClient(repository).describe(commit)
    except ModelError:
        return True
    is_gated = says_gated(document)
    record_gating(repository, is_gated=is_gated)
    return is_gated


def says_gated(document: object) -> bool:
    """Whether the hub's description of a repository restricts access to it."""
    return not isinstance(document, dict) or bool(document.get("gated") or document.get("private"))
