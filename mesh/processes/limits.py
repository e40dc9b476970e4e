"""Resource limits for processes that handle untrusted files or requests.

The memory limit is on writable memory (Linux: RLIMIT_DATA), not on address space, because torch maps gigabytes of
libraries that cost nothing.
"""

from __future__ import annotations

import os
import resource
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

#: The limit of open files for a peer or a cluster node, and their children: twice the control port's connections, which
#: leaves more than that again for other uses.
OPEN_FILES = 10_000


def limit_memory(more_bytes: int) -> None:
    """Limit this process to its present memory plus `more_bytes`. Beyond that Python raises MemoryError; most libraries
    end the process.
    """
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    try:
        data_pages = int(Path("/proc/self/statm").read_text("ascii").split()[5])
        _set_soft(data_pages * resource.getpagesize() + more_bytes)
    except OSError, ValueError, IndexError:
        pass  # not Linux, or a lower limit holds already


@contextmanager
def limited_memory(more_bytes: int) -> Iterator[None]:
    """Within the block, limit this process to its current memory use plus `more_bytes`."""
    before, _ = resource.getrlimit(resource.RLIMIT_DATA)
    limit_memory(more_bytes)
    try:
        yield
    finally:
        _set_soft(before)


def allow_open_files(maximum: int) -> None:
    """Raise the soft limit on open files to `maximum`, or to the hard limit if that is lower. Children inherit it.

    Shells and services often start with 1,024, which many connections use up.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY:
        maximum = min(maximum, hard)
    if soft != resource.RLIM_INFINITY and soft < maximum:
        resource.setrlimit(resource.RLIMIT_NOFILE, (maximum, hard))


def limit_processes(maximum: int) -> None:
    """Limit the number of processes and threads of this process's account. Has no effect on root."""
    _, hard = resource.getrlimit(resource.RLIMIT_NPROC)
    if hard != resource.RLIM_INFINITY:
        maximum = min(maximum, hard)
    resource.setrlimit(resource.RLIMIT_NPROC, (maximum, maximum))


def give_way(nice: int) -> None:
    """Lower this process's CPU priority by `nice`, as nice(2) does.

    Linux may share the CPU equally between sessions regardless of that value, so the session's own nice value is set
    too (sched(7), "The autogroup feature").
    """
    os.nice(nice)
    for _ in range(10):
        try:
            Path("/proc/self/autogroup").write_text(str(nice), "ascii")
        except BlockingIOError:
            time.sleep(0.1)  # the kernel allows ten such writes a second
        except OSError:
            return  # no autogroups on this system
        else:
            return


def limit_time(seconds: float) -> None:
    """Have SIGALRM end this process after `seconds`, whatever it is doing; 0 removes the limit."""
    signal.setitimer(signal.ITIMER_REAL, seconds)


def _set_soft(limit_bytes: int) -> None:
    """Set the soft RLIMIT_DATA, capped at the hard limit, which stays unchanged."""
    _, hard = resource.getrlimit(resource.RLIMIT_DATA)
    if hard != resource.RLIM_INFINITY and not 0 <= limit_bytes <= hard:
        limit_bytes = hard
    resource.setrlimit(resource.RLIMIT_DATA, (limit_bytes, hard))
