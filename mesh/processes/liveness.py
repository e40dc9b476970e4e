"""Decides whether a silent worker process is slow or dead. Only `looked_at` and `family_cpu_s` do I/O.

A worker sends a heartbeat twice a second from a separate thread. A silent one may be starved of CPU, be swapped out, or
hold the GIL in a long native call. Then it still uses CPU time, or waits for a CPU or the disk. A stopped process
(SIGSTOP, a debugger) has a status of its own. A frozen or deadlocked one shows none of these signs.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import psutil

#: How long a stopped worker may be silent. This is eight heartbeats, which allows for a busy machine.
SILENCE_S: Final = 4.0
#: The shorter limit that applies for `DOUBT_S` after `Liveness.doubt`, when a token of the worker's ring is overdue.
DOUBTED_S: Final = 1.0
DOUBT_S: Final = 5.0
#: The max silence of a worker that neither uses a CPU nor waits for one.
STUCK_S: Final = 15.0
#: The max silence even of a worker that uses a CPU, since it no longer responds to commands.
DEAF_S: Final = 120.0
#: The interval between checks. If a check is over `LATE_S` late, we assume that we were suspended ourselves.
LOOK_S: Final = 0.25
LATE_S: Final = 0.5

_STOPPED: Final = frozenset({psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP})
#: psutil's statuses for a process that is runnable or waits for the disk.
_WAITING: Final = frozenset({psutil.STATUS_RUNNING, psutil.STATUS_DISK_SLEEP, psutil.STATUS_WAKING})


@dataclass(frozen=True, slots=True)
class Sight:
    """A sample of a process's state: psutil's status, and the CPU seconds used."""

    status: str
    cpu_s: float


def looked_at(pid: int) -> Sight | None:
    """Sample the state of a process. Returns None if it is gone or cannot be read.

    A remote process has pid 0. It is reported as running, so only its silence counts.
    """
    if not pid:
        return Sight(psutil.STATUS_RUNNING, 0.0)
    try:
        process = psutil.Process(pid)
        times = process.cpu_times()
        return Sight(process.status(), times.user + times.system)
    except psutil.Error:
        return None


def family_cpu_s(pid: int) -> float:
    """The CPU seconds that a process and its descendants have used; 0 if it is gone. This reads the process table."""
    total_s = 0.0
    with suppress(psutil.Error):
        process = psutil.Process(pid)
        for each in (process, *process.children(recursive=True)):
            with suppress(psutil.Error):
                times = each.cpu_times()
                total_s += times.user + times.system + times.children_user + times.children_system
    return total_s


class CpuBudget:
    """Detects that a process has computed for `limit_s`, from the first check on. `cpu_s()` is its total so far."""

    def __init__(self, limit_s: float, cpu_s: Callable[[], float]) -> None:
        self._limit_s = limit_s
        self._cpu_s = cpu_s
        self._before_s: float | None = None
        self._due = -math.inf if limit_s < math.inf else math.inf

    def is_spent(self, now: float) -> bool:
        """Whether the limit is reached. It is not measured again before one core could have reached it."""
        if now < self._due:
            return False
        cpu_s = self._cpu_s()
        if self._before_s is None:
            self._before_s = cpu_s
        left_s = self._limit_s - (cpu_s - self._before_s)
        self._due = now + left_s
        return left_s <= 0


class Halt:
    """Detects that a process with a pending request has been stopped. For processes that send no heartbeats."""

    def __init__(self, now: float) -> None:
        self._looked = self._since = now
        self._cpu_s = -1.0

    def lasts(self, sight: Sight | None, now: float) -> bool:
        """Whether the process has been stopped for longer than `SILENCE_S`. Call it every `LOOK_S`."""
        late_s = now - self._looked - LOOK_S
        self._looked = now
        if late_s > LATE_S:  # we may have been suspended together, and it will continue in a moment
            self._since = min(now, self._since + late_s)
        cpu_s = 0.0 if sight is None else sight.cpu_s
        if sight is None or sight.status not in _STOPPED or cpu_s > self._cpu_s:
            self._since = now
        self._cpu_s = cpu_s
        return now - self._since > SILENCE_S


class Liveness:
    """The failure detector for one worker process, which started at `now`."""

    def __init__(self, now: float) -> None:
        self._received = now
        self._looked = now
        self._sight: Sight | None = None
        self._used = now
        self._doubted = -math.inf

    def doubt(self, now: float) -> None:
        """Shorten the worker's heartbeat timeout for a while, because something is waiting for the worker."""
        self._doubted = now

    def _silence_s(self, now: float) -> float:
        return DOUBTED_S if now - self._doubted < DOUBT_S else SILENCE_S

    def record_message(self, now: float) -> None:
        """Record that a message came from the worker."""
        self._received = now

    def look(self, now: float) -> bool:
        """Whether the worker has been silent for long enough to sample its state. Call it every `LOOK_S`.

        Time during which this process was suspended does not count.
        """
        late_s = now - self._looked - LOOK_S
        self._looked = now
        if late_s > LATE_S:
            self._received, self._used = min(now, self._received + late_s), min(now, self._used + late_s)
        return now - self._received > self._silence_s(now) / 2

    def worked_at(self, now: float) -> bool:
        """Whether the check by `dead` at time `now` found the worker running, or waiting for a CPU or the disk."""
        return self._used == now

    def dead(self, sight: Sight | None, now: float) -> str:
        """Return the reason for killing a silent worker, given its sampled state, or "" if it may still be working."""
        before, self._sight = self._sight, sight
        used = sight is not None and (before is None or sight.cpu_s > before.cpu_s)
        if used or (sight is not None and sight.status in _WAITING):
            self._used = now
        silent_s, idle_s, limit_s = now - self._received, now - self._used, self._silence_s(now)
        # Tools that limit a process's CPU time stop and resume it alternately, so it uses the processor now and then.
        if silent_s > limit_s and idle_s > limit_s / 2 and sight is not None and sight.status in _STOPPED:
            return f"the worker was stopped, and said nothing for {silent_s:.0f} s"
        if silent_s > STUCK_S and idle_s > STUCK_S / 2:
            return f"the worker said nothing and did nothing for {silent_s:.0f} s"
        if silent_s > DEAF_S:
            return f"the worker said nothing for {silent_s:.0f} s"
        return ""
