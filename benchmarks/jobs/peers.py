"""Measures peers without jobs: the time until three new ones see each other, and the resources of an idle one."""

from __future__ import annotations

import time
from dataclasses import asdict, dataclass

import psutil

from simulations.processes import Fleet, SiteSpec, wait_calibrated, wait_converged

SITES = ("a", "b", "c")
CONVERGE_TIMEOUT_S, CALIBRATE_TIMEOUT_S = 120.0, 600.0
#: How long a daemon gets to settle, and how long it is then measured while idle.
SETTLE_S, WATCH_S = 3.0, 15.0


@dataclass(frozen=True, slots=True)
class PeerFigures:
    """The seconds from `mesh up` to a converged view, and the first peer's idle share of a core and resident bytes."""

    converged_s: float
    idle_core_share: float
    memory_bytes: int

    def to_dict(self) -> dict[str, float]:
        """A JSON document."""
        return asdict(self)


def measure() -> PeerFigures:
    """Start three peers, and watch one of them idle as soon as their devices are calibrated."""
    started = time.perf_counter()
    with Fleet([SiteSpec(name) for name in SITES], settings={"preload": True}) as fleet:
        wait_converged(fleet, SITES[0], CONVERGE_TIMEOUT_S)
        converged_s = time.perf_counter() - started
        wait_calibrated(fleet, SITES[0], CALIBRATE_TIMEOUT_S)
        time.sleep(SETTLE_S)
        process = psutil.Process(fleet.pid(SITES[0]))
        before = process.cpu_times()
        time.sleep(WATCH_S)
        after = process.cpu_times()
        busy_s = after.user + after.system - before.user - before.system
        return PeerFigures(converged_s, busy_s / WATCH_S, process.memory_info().rss)
