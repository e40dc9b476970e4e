"""Linux's calls and constants that conda's Python lacks, because it is compiled against the headers of an old kernel.

The numbers are those of the kernel's headers, and the same on x86-64 and Arm.
"""

from __future__ import annotations

import ctypes
import os
from typing import Final

F_ADD_SEALS: Final = 1033
F_GET_SEALS: Final = 1034
F_SEAL_SHRINK: Final = 2
F_SEAL_GROW: Final = 4
TCP_NOTSENT_LOWAT: Final = 25
_MFD_CLOEXEC, _MFD_ALLOW_SEALING = 1, 2
_SYS_PIDFD_OPEN: Final = 434
_libc: Final = ctypes.CDLL(None, use_errno=True)


def memfd_create(name: bytes) -> int:
    """Create an anonymous file that can be sealed, and that no executed program inherits. Raises OSError."""
    return _checked(_libc.memfd_create(name, _MFD_CLOEXEC | _MFD_ALLOW_SEALING))


def pidfd_open(pid: int) -> int:
    """Open a descriptor that becomes readable when the process exits. Raises OSError."""
    return _checked(_libc.syscall(_SYS_PIDFD_OPEN, pid, 0))


def _checked(result: int) -> int:
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
