"""Halves the speed of a core, by a real-time process that holds it for half of each short period. Linux, as root.

An ordinary competitor or a cgroup's quota would alternate in milliseconds, in which a shard computes a whole layer.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import sys
import time
from collections.abc import Iterator
from typing import Final

#: In a virtual machine each period also costs a timer's interrupt, which a shorter one would make count.
PERIOD_S: Final = 500e-6


@contextlib.contextmanager
def half_speed(core: int) -> Iterator[None]:
    """Within the block other processes get half of the core's time. Raises PermissionError."""
    holder = multiprocessing.get_context("spawn").Process(target=_hold, args=(os.getpid(),), daemon=True)
    holder.start()
    try:
        if sys.platform == "linux" and holder.pid:
            os.sched_setaffinity(holder.pid, [core])
            os.sched_setscheduler(holder.pid, os.SCHED_FIFO, os.sched_param(1))
        yield
    finally:
        holder.kill()
        holder.join()


def _hold(parent: int) -> None:
    while os.getppid() == parent:
        time.sleep(PERIOD_S - time.monotonic() % PERIOD_S)
        while time.monotonic() % PERIOD_S < PERIOD_S / 2:
            pass
