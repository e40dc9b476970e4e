"""Measures and frees the disk space of the weight cache."""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import shutil
import struct
import sys
import tempfile
from pathlib import Path

#: macOS's command of `fcntl`, and Linux's FALLOC_FL_KEEP_SIZE | FALLOC_FL_PUNCH_HOLE.
_F_PUNCHHOLE, _PUNCH_HOLE = 99, 3


def free_bytes(path: Path) -> int:
    """The free space of the disk on which a folder is, or would be created. Raises OSError."""
    return shutil.disk_usage(next(each for each in (path, *path.parents) if each.exists())).free


def punch_hole(descriptor: int, offset: int, length: int) -> None:
    """Free a range of a file, which keeps its length. Raises OSError, also if the file system has no holes."""
    if sys.platform == "darwin":
        # APFS refuses a range that is not made of its own blocks, as the end of a file may be.
        if length := length - length % os.fstatvfs(descriptor).f_frsize:
            fcntl.fcntl(descriptor, _F_PUNCHHOLE, struct.pack("IIqq", 0, 0, offset, length))
    else:
        fallocate = ctypes.CDLL(None, use_errno=True).fallocate
        if fallocate(descriptor, _PUNCH_HOLE, ctypes.c_int64(offset), ctypes.c_int64(length)):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def has_holes(folder: Path) -> bool:
    """Whether `punch_hole` works in a folder. It does not on exFAT, HFS+ or NFS before 4.2."""
    try:
        with tempfile.TemporaryFile(dir=folder) as file:
            file.truncate(2 << 20)
            punch_hole(file.fileno(), 0, 1 << 20)
    except OSError as error:
        return disk_full(error)
    return True


def disk_full(error: OSError) -> bool:
    """Whether a write failed because the disk is full."""
    return error.errno in (errno.ENOSPC, errno.EDQUOT)
