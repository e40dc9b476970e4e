"""Tracks whether this site's workers are running steps, and how fast compared with calibration. Pure."""

from __future__ import annotations

import math
from collections.abc import Mapping

from mesh.daemon.host.hosted import HostedJob
from mesh.daemon.host.slowdown import Slowdown
from mesh.protocol.work import DecodeTotals
from topology.plan import device_of
from topology.snapshot import Decoding

#: A site counts as computing for this long after its workers' last step.
BUSY_S = 3.0
#: The weight of the last second in a device's utilisation.
SMOOTHING = 0.2
#: A device is busy above the first utilisation, until that falls below the second. Each change is gossiped.
BUSY_SHARE, IDLE_SHARE = 0.85, 0.7


class Activity:
    """Aggregates the step reports of all workers. `decoding` holds the calibrated decode costs, by device and dtype."""

    def __init__(self, decoding: Mapping[str, Mapping[str, Decoding]]) -> None:
        self._slowdown = Slowdown(decoding)
        self._steps: dict[tuple[str, str], int] = {}
        self._decoded: dict[tuple[str, str], DecodeTotals] = {}
        #: When each device last computed a step.
        self._stepped_s: dict[str, float] = {}
        #: The moving share of the last seconds in which each device has computed, and the devices where that is high.
        self._utilisation: dict[str, float] = {}
        self.busy: frozenset[str] = frozenset()
        #: Measured over calibrated decode time, for each device where the ratio is worth publishing.
        self.slowdowns: dict[str, float] = {}

    def calibrated(self, decoding: Mapping[str, Mapping[str, Decoding]]) -> None:
        """Use a new device calibration as the baseline against which decode slowdowns are measured."""
        self._slowdown = Slowdown(decoding)

    def is_stepping(self, now: float) -> bool:
        """Whether any worker has computed a step within the last `BUSY_S` seconds."""
        return now - max(self._stepped_s.values(), default=-math.inf) < BUSY_S

    def note(self, job: HostedJob, slot: str, steps: int, decoded: DecodeTotals | None, now: float) -> None:
        """Record a worker's report of its total step count and decode times."""
        worker = (job.name, slot)
        if steps != self._steps.get(worker, 0):
            self._steps[worker] = steps
            self._stepped_s[device_of(slot)] = now
        shard = job.shards.get(slot)
        if decoded is None or shard is None:
            return
        before = self._decoded.get(worker, DecodeTotals())
        self._decoded[worker] = decoded
        if decoded.steps > before.steps:
            beside = [each for each in job.shards.values() if each.stage == shard.stage]
            self._slowdown.observe(device_of(slot), shard.dtype, decoded.since(before), now, together=len(beside) > 1)

    def forget(self, job: str, slot: str) -> None:
        """Drop the counters of a worker that has exited."""
        self._steps.pop((job, slot), None)
        self._decoded.pop((job, slot), None)

    def update(self, now: float) -> bool:
        """Recompute `slowdowns` and `busy`. Call it each second. Returns whether they changed."""
        before = self.slowdowns, self.busy
        self.slowdowns = self._slowdown.publish(now)
        for device, at in self._stepped_s.items():
            share = self._utilisation.get(device, 0.0)
            self._utilisation[device] = share + SMOOTHING * ((now - at <= 1.0) - share)
        self.busy = frozenset(
            device
            for device, share in self._utilisation.items()
            if share > (IDLE_SHARE if device in self.busy else BUSY_SHARE)
        )
        return (self.slowdowns, self.busy) != before
