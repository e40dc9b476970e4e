"""Detects whether other work shares this process's cores, and switches OpenMP between spinning and passive waiting.

torch's OpenMP threads wait for each other by spinning, which is fastest on dedicated cores. On a shared core, a thread
spins through its time slice while the thread it waits for cannot run. Measured with SmolLM2 in float32 on two threads
and two cores: 26 tokens/s alone; next to one busy loop, 2 to 7 spinning and 17 passive; passive on free cores, 21. So
neither mode is always right.

The kernel reports how long each thread ran and how long it waited for a core (`schedstat`; Linux,
Documentation/scheduler/sched-stats.rst), and `CoreContention` decides from that. libgomp spins for 3 ms, but hardly at
all while it manages more threads than there are processors (its manual, GOMP_SPINCOUNT). So a second, sleeping team of
threads works as a run-time switch. Nothing changes if torch uses another OpenMP runtime or the kernel lacks these
statistics.
"""

from __future__ import annotations

import contextlib
import ctypes
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Final

#: The cores count as shared if threads spend this fraction of their runnable time waiting for one. Next to a loop that
#: is busy 40 % of the time it is 0.13, and spinning is still faster; next to an always busy loop it is 0.37.
SHARED: Final = 0.2
#: Passive threads beside that loop see 0.19 to 0.3, alone 0.03: below this the cores count as free again.
ALONE: Final = 0.1
#: How long, in seconds of computing, the cores must look free.
CALM_S: Final = 5.0
#: Samples with less computing than this are ignored.
MIN_SAMPLE_S: Final = 0.1
_TASKS = Path("/proc/self/task")
_MAPS = Path("/proc/self/maps")


class CoreContention:
    """Decides from scheduler statistics whether the cores are shared, with hysteresis. Pure."""

    def __init__(self) -> None:
        self.shared = False
        self._calm_s = 0.0

    def observe(self, ran_s: float, waited_s: float) -> bool:
        """Add the seconds that all threads ran and waited for a core since the last call. Returns whether the cores are
        shared.
        """
        wanted_s = ran_s + waited_s
        if wanted_s < MIN_SAMPLE_S:
            return self.shared
        share = waited_s / wanted_s
        self._calm_s = self._calm_s + wanted_s if share < ALONE else 0.0
        if share >= SHARED:
            self.shared = True
        elif self._calm_s >= CALM_S:
            self.shared = False
        return self.shared


class IdleTeam:
    """A team of sleeping OpenMP threads, one more than there are processors. While it exists, libgomp hardly spins."""

    def __init__(self, library: Path) -> None:
        """Bind to `library`, this process's libgomp. Raises OSError or AttributeError if it is not a libgomp."""
        self._gomp = ctypes.CDLL(str(library))
        self._parallel = self._gomp.GOMP_parallel  # a public entry of its ABI: (function, data, threads, flags)
        self._parallel.argtypes = [ctypes.c_void_p, ctypes.c_void_p, ctypes.c_uint, ctypes.c_uint]
        self._over: threading.Event | None = None
        self._thread: threading.Thread | None = None

    @property
    def exists(self) -> bool:
        return self._thread is not None

    def open(self) -> None:
        """Start the team and wait until its threads exist."""
        ready, self._over = threading.Event(), threading.Event()
        self._thread = threading.Thread(target=self._hold, args=(ready, self._over), name="idle-team", daemon=True)
        self._thread.start()
        ready.wait()

    def close(self) -> None:
        """End the team, by ending the thread that started it."""
        if self._thread is None or self._over is None:
            return
        self._over.set()
        self._thread.join()
        self._thread = None

    def _hold(self, ready: threading.Event, over: threading.Event) -> None:
        # What the team runs once must be a C function that takes a pointer and does nothing: free(NULL).
        nothing = ctypes.cast(ctypes.CDLL(None).free, ctypes.c_void_p)
        self._parallel(nothing, None, self._gomp.omp_get_num_procs() + 1, 0)
        ready.set()
        over.wait()


class CoreWatch:
    """Samples scheduler statistics and turns OpenMP spinning off or on. Not thread-safe; the backend must be loaded.

    `noticed` is whether the cores were ever found shared.
    """

    def __init__(
        self,
        *,
        read: Callable[[], Mapping[str, tuple[float, float]]] | None = None,
        team: IdleTeam | None = None,
        say: Callable[[str], None] = lambda line: print(line, file=sys.stderr),
    ) -> None:
        self._read = read or scheduled
        self._team = team or _team()
        self._say = say
        self._contention = CoreContention()
        self._before: Mapping[str, tuple[float, float]] = {}
        self.noticed = False

    def look(self) -> None:
        """Sample core contention since the last call, and switch OpenMP's waiting mode if needed."""
        if self._team is None:
            return
        now = self._read()
        known = [(now[thread], self._before[thread]) for thread in now.keys() & self._before.keys()]
        self._before = now
        ran_s = sum(after[0] - before[0] for after, before in known)
        waited_s = sum(after[1] - before[1] for after, before in known)
        shared = self._contention.observe(ran_s, waited_s)
        if shared and not self._team.exists:
            self.noticed = True
            self._team.open()
            self._say("other work shares the cores of this device: its threads wait for each other without spinning")
        elif not shared and self._team.exists:
            self._team.close()
            self._say("the cores of this device are free again: its threads wait for each other by spinning")

    def close(self) -> None:
        """Restore OpenMP's normal spinning."""
        if self._team is not None:
            self._team.close()


@contextlib.contextmanager
def watched(every_s: float = 0.25) -> Iterator[CoreWatch]:
    """Run a `CoreWatch` in a background thread for the duration of the block, for callers without a loop of
    their own.
    """
    watch, over = CoreWatch(say=lambda line: None), threading.Event()

    def run() -> None:
        while not over.wait(every_s):
            watch.look()

    thread = threading.Thread(target=run, name="core-watch", daemon=True)
    thread.start()
    try:
        yield watch
    finally:
        over.set()
        thread.join()
        watch.close()


def scheduled(tasks: Path = _TASKS) -> dict[str, tuple[float, float]]:
    """Return the seconds that each thread of this process ran and waited for a core; empty without `schedstat`."""
    found = {}
    try:
        for task in tasks.iterdir():
            try:
                ran_ns, waited_ns, _ = (task / "schedstat").read_text().split()
            except OSError, ValueError:
                continue  # a thread that has just ended, or a kernel without it
            found[task.name] = (int(ran_ns) * 1e-9, int(waited_ns) * 1e-9)
    except OSError:
        return {}
    return found


def _team() -> IdleTeam | None:
    """Return an `IdleTeam` for the loaded libgomp, or None unless exactly one is loaded."""
    try:
        lines = _MAPS.read_text().splitlines()
        paths = {line.split(maxsplit=5)[5] for line in lines if "/libgomp" in line}
        return IdleTeam(Path(min(paths))) if len(paths) == 1 else None
    except OSError, AttributeError:
        return None
