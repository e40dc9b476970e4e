"""Measures and frees the disk space of the weight cache."""

from __future__ import annotations

import ctypes
import errno
import fcntl
import functools
import os
import shutil
import struct
import sys
import tempfile
import time
from pathlib import Path

from mesh.common.libc import LIBC, checked

#: macOS's command of `fcntl`, and Linux's FALLOC_FL_KEEP_SIZE | FALLOC_FL_PUNCH_HOLE.
_F_PUNCHHOLE, _PUNCH_HOLE = 99, 3
_CORE_FOUNDATION = "/System/Library/Frameworks/CoreFoundation.framework/CoreFoundation"
#: kCFNumberSInt64Type, and how long a Mac's purgeable space is taken to stay the same.
_CF_INT64, _PURGEABLE_S = 4, 60.0
_TRIAL_BYTES = 2 << 20


def free_bytes(path: Path) -> int:
    """The free space of the disk on which a folder is, or would be created. Raises OSError."""
    existing = _existing(path)
    free = shutil.disk_usage(existing).free
    return free + _purgeable_bytes(existing, int(time.monotonic() / _PURGEABLE_S)) if sys.platform == "darwin" else free


def _existing(path: Path) -> Path:
    return next(each for each in (path, *path.parents) if each.exists())


@functools.lru_cache(maxsize=4)
def _purgeable_bytes(folder: Path, period: int) -> int:
    """The bytes of caches and snapshots that macOS deletes when a file needs them; 0 if it does not say.

    The answer is slow, so it is kept for its `period`.
    """
    try:
        library = ctypes.CDLL(_CORE_FOUNDATION)
        key = ctypes.c_void_p.in_dll(library, "kCFURLVolumeAvailableCapacityForImportantUsageKey")
    except OSError, ValueError:
        return 0
    name, number, available = os.fsencode(folder), ctypes.c_void_p(), ctypes.c_int64()
    create = library.CFURLCreateFromFileSystemRepresentation
    create.restype = ctypes.c_void_p
    if not (url := ctypes.c_void_p(create(None, name, ctypes.c_long(len(name)), True))):
        return 0
    library.CFURLCopyResourcePropertyForKey(url, key, ctypes.byref(number), None)
    library.CFRelease(url)
    if number:
        library.CFNumberGetValue(number, ctypes.c_long(_CF_INT64), ctypes.byref(available))
        library.CFRelease(number)
    return max(available.value - shutil.disk_usage(folder).free, 0)


def punch_hole(descriptor: int, offset: int, length: int) -> None:
    """Free a range of a file, which keeps its length. Raises OSError, also if the file system has no holes."""
    if sys.platform == "darwin":
        # APFS refuses a range that is not made of its own blocks, as the end of a file may be.
        if length := length - length % os.fstatvfs(descriptor).f_frsize:
            fcntl.fcntl(descriptor, _F_PUNCHHOLE, struct.pack("IIqq", 0, 0, offset, length))
    else:
        checked(LIBC.fallocate(descriptor, _PUNCH_HOLE, ctypes.c_int64(offset), ctypes.c_int64(length)))


def has_holes(folder: Path) -> bool:
    """Whether `punch_hole` works in a folder. It does not on exFAT, HFS+ or NFS before 4.2."""
    try:
        with tempfile.TemporaryFile(dir=folder) as file:
            file.truncate(_TRIAL_BYTES)
            punch_hole(file.fileno(), 0, _TRIAL_BYTES // 2)
    except OSError as error:
        return disk_full(error)
    return True


def has_sparse_files(folder: Path) -> bool:
    """Whether the unwritten parts of a file take no space in a folder. On exFAT and HFS+ they take space."""
    try:
        with tempfile.TemporaryFile(dir=_existing(folder)) as file:
            file.truncate(_TRIAL_BYTES)
            return os.fstat(file.fileno()).st_blocks * 512 < _TRIAL_BYTES
    except OSError:
        return True


def disk_full(error: OSError) -> bool:
    """Whether a write failed because the disk is full."""
    return error.errno in (errno.ENOSPC, errno.EDQUOT)
