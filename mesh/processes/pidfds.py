"""Linux's descriptors of processes, by their system calls: conda's Python has no `os.pidfd_open`.

The fork server cannot take them from `transport.linux`, whose package loads NumPy before a task has set its threads.
"""

from __future__ import annotations

import ctypes
import os
import signal
from typing import Final

_SYS_PIDFD_SEND_SIGNAL, _SYS_PIDFD_OPEN = 424, 434  # asm-generic/unistd.h, and the same on x86-64
_libc: Final = ctypes.CDLL(None, use_errno=True)


def pidfd_open(pid: int) -> int:
    """Open a descriptor that becomes readable when the process exits. Raises OSError."""
    return _call(_SYS_PIDFD_OPEN, pid, 0)


def pidfd_kill(pidfd: int) -> None:
    """Kill the process. Raises ProcessLookupError if it is gone."""
    _call(_SYS_PIDFD_SEND_SIGNAL, pidfd, signal.SIGKILL, None, 0)


def _call(*arguments: int | None) -> int:
    result: int = _libc.syscall(*arguments)
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
