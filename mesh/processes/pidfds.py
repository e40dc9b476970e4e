"""Linux's descriptors of processes, by their system calls: conda's Python has no `os.pidfd_open`.

The fork server cannot take them from `transport.linux`, whose package loads NumPy before a task has set its threads.
"""

from __future__ import annotations

import signal

from mesh.common.libc import LIBC, checked

_SYS_PIDFD_SEND_SIGNAL, _SYS_PIDFD_OPEN = 424, 434  # asm-generic/unistd.h, and the same on x86-64


def pidfd_open(pid: int) -> int:
    """Open a descriptor that becomes readable when the process exits. Raises OSError."""
    return checked(LIBC.syscall(_SYS_PIDFD_OPEN, pid, 0))


def pidfd_kill(pidfd: int) -> None:
    """Kill the process. Raises ProcessLookupError if it is gone."""
    checked(LIBC.syscall(_SYS_PIDFD_SEND_SIGNAL, pidfd, signal.SIGKILL, None, 0))
