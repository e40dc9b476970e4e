"""Ends processes whose parent is gone."""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Container, Iterator
from contextlib import suppress
from typing import Final

from mesh.common.libc import LIBC, checked

_PR_SET_PDEATHSIG, _PR_SET_CHILD_SUBREAPER = 1, 36  # linux/prctl.h
#: The max number of passes, 1 ms apart, for killing the further orphans that killed processes leave.
_LOOKS: Final = 100


def end_with_parent(poll_s: float = 0.5, *, group: bool = False) -> None:
    """Exit soon after the process that started this one has ended, however it ended.

    With `group`, the process group that this process leads ends with it.
    """
    parent = os.getppid()

    def watch() -> None:
        while os.getppid() == parent:
            time.sleep(poll_s)
        if group:
            end_session(os.getpid())
        os._exit(1)

    threading.Thread(target=watch, name="end-with-parent", daemon=True).start()


def signal_when_orphaned(number: int) -> None:
    """Have the kernel send this process a signal when its parent ends. Only Linux does that. Raises OSError."""
    _set(_PR_SET_PDEATHSIG, int(number))


def adopt_orphans() -> None:
    """Make this process a subreaper, which becomes the parent of orphaned descendants. Linux only. Raises OSError."""
    _set(_PR_SET_CHILD_SUBREAPER, 1)


def end_adopted(known: Container[int]) -> None:
    """Kill the children of this process, except those that are `known`.

    It imports nothing, not even a codec: a signal handler calls it, and may interrupt itself in the import.
    """
    if sys.platform != "linux":
        return  # only Linux gives a process orphans
    for _ in range(_LOOKS):
        left = [child for child in _children() if child not in known]
        if not left:
            return
        for child in left:
            with suppress(ProcessLookupError, PermissionError):
                os.kill(child, signal.SIGKILL)
            with suppress(ChildProcessError):
                os.waitpid(child, os.WNOHANG)
        time.sleep(0.001)


def _children() -> Iterator[int]:
    """Yield the pids of this process's children. Not every kernel lists them in /proc, but each answers `waitid`."""
    for name in filter(str.isdigit, os.listdir("/proc")):  # noqa: PTH208 - several times as fast
        with suppress(ChildProcessError):
            os.waitid(os.P_PID, int(name), os.WEXITED | os.WNOHANG | os.WNOWAIT)
            yield int(name)


def has_children() -> bool:
    """Whether a child of this process still runs. Reaps those that have ended."""
    try:
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    except ChildProcessError:
        return False
    return True


def end_descendants() -> None:
    """Kill all processes below this one, on any system. For a process that exits with no fork server above it."""
    if has_children():
        import psutil

        for process in psutil.Process().children(recursive=True):
            with suppress(psutil.Error):
                process.kill()


def end_session(leader: int) -> None:
    """Kill what is left of the process group whose leader had the pid `leader`.

    That pid is not reused while the group has members. 0 stands for a remote process, which its own machine cleans up.
    """
    if leader:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(leader, signal.SIGKILL)


def _set(option: int, value: int) -> None:
    if sys.platform == "linux":
        checked(LIBC.prctl(option, value, 0, 0, 0))
