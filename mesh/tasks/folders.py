"""Creates, reads and removes the tasks' folder.

Its contents are untrusted: tasks may leave special files, symbolic links and arbitrarily deep folders.
"""

from __future__ import annotations

import hashlib
import os
import secrets
import shutil
import stat
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final

from mesh.common.temporary import make_traversable
from mesh.errors import ConfigError

#: The fraction of the disk's free space at start-up that all objects together, or any one file of a task, may take.
SHARE: Final = 0.25
#: `remove` gives up on deeper folders, because a process that still runs could create new ones for ever.
_MAX_DEPTH: Final = 100_000
_FOLDER: Final = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW


def folder_of(data_dir: Path) -> Path:
    """Return the temporary folder for the task objects and processes of the peer with this data directory."""
    name = hashlib.sha256(os.fsencode(data_dir)).hexdigest()[:16]
    return Path(tempfile.gettempdir()).resolve() / f"isthmus-tasks-{name}"


def open_folder(folder: Path) -> None:
    """Create an empty folder for task data, removing what a crashed peer left there. Raises ConfigError.

    Other OS accounts, such as those of task processes, may traverse the folder but not list it.
    """
    remove(folder)
    try:
        make_traversable(folder.parent)
        folder.mkdir(mode=0o711)
        folder.chmod(0o711)
    except OSError as error:
        raise ConfigError(f"tasks: {folder} cannot be made ({error.strerror}): is it another account's?") from None


def limit_of(folder: Path) -> int:
    """Return the max total size in bytes of the task inputs and results stored in this folder."""
    return int(free_bytes(folder) * SHARE)


def free_bytes(folder: Path) -> int:
    """Return the free space on the folder's disk."""
    return shutil.disk_usage(folder).free


def end_of(path: Path, max_bytes: int) -> bytes:
    """Read the last `max_bytes` of a file. Returns b"" if a task has replaced it by a link, a FIFO or the like."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError:
        return b""
    try:
        found = os.fstat(descriptor)
        if not stat.S_ISREG(found.st_mode):
            return b""
        return os.pread(descriptor, max_bytes, max(0, found.st_size - max_bytes))
    finally:
        os.close(descriptor)


def remove(folder: Path) -> None:
    """Remove a folder recursively, as far as the system allows, without following links.

    `shutil.rmtree` fails on folders nested a thousand deep. Here each pass moves nested folders up by one level.
    """
    try:
        top = os.open(folder, _FOLDER)
    except OSError:
        return
    try:
        rounds = 0
        while _clear(top) and rounds < _MAX_DEPTH:
            rounds += 1
    finally:
        os.close(top)
    with suppress(OSError):
        folder.rmdir()


def _clear(top: int) -> bool:
    """Delete the entries of the open folder `top`, moving non-empty folders from two levels down up into it.

    Returns whether any entry was deleted.
    """
    went = False
    for name in os.listdir(top):
        with suppress(OSError):  # the entry may be a file
            folder = os.open(name, _FOLDER, dir_fd=top)
            try:
                for inner in os.listdir(folder):  # noqa: PTH208
                    if not _remove(inner, folder):
                        os.rename(inner, secrets.token_hex(8), src_dir_fd=folder, dst_dir_fd=top)
            finally:
                os.close(folder)
        went = _remove(name, top) or went
    return went


def _remove(name: str, folder: int) -> bool:
    """Remove a file or an empty folder from the open `folder`. Returns whether that succeeded."""
    for way in (os.unlink, os.rmdir):
        with suppress(OSError):
            way(name, dir_fd=folder)
            return True
    return False
