"""The C library, for the system calls that Python's `os` lacks."""

from __future__ import annotations

import ctypes
import os
from typing import Final

LIBC: Final = ctypes.CDLL(None, use_errno=True)


def checked(result: int, failure: str = "") -> int:
    """Return the result of a call of `LIBC`. Raises OSError if it is negative, with `failure` before the reason."""
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, f"{failure}: {os.strerror(code)}" if failure else os.strerror(code))
    return result
