"""Tracks whether this site's workers are running steps, and how fast compared with their usual times. Pure."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import partial

from mesh.daemon.host.hosted import HostedJob
from mesh.daemon.host.probation import Probation
from mesh.daemon.host.slowdown import MIN_PUBLISHED, DeviceSpeed, calibrated_limit_s, part_of
from mesh.protocol.work import TimedSteps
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
        self._decoding = decoding
        self._speeds: defaultdict[str, DeviceSpeed] = defaultdict(DeviceSpeed)
        self._probations: dict[str, Probation] = {}
        #: When a test last cleared each device.
        self._cleared_s: dict[str, float] = {}
        self._steps: dict[tuple[str, str], int] = {}
        #: When each device last computed a step.
        self._stepped_s: dict[str, float] = {}
        #: The moving share of the last seconds in which each device has computed, and the devices where that is high.
        self._utilisation: dict[str, float] = {}
        self.busy: frozenset[str] = frozenset()
        #: Measured over usual time, for each device where the ratio is worth publishing.
        self.slowdowns: dict[str, float] = {}

    def calibrated(self, decoding: Mapping[str, Mapping[str, Decoding]]) -> None:
        """Use a new calibration, and drop the slowdowns that only the former one has shown."""
        for device, speed in self._speeds.items():
            if decoding.get(device) != self._decoding.get(device) and not speed.has_slowed:
                speed.reset()
                self._probations.pop(device, None)
        self._decoding = decoding

    def is_stepping(self, now: float) -> bool:
        """Whether any worker has computed a step within the last `BUSY_S` seconds."""
        return now - max(self._stepped_s.values(), default=-math.inf) < BUSY_S

    def note(self, job: HostedJob, slot: str, steps: int, timed: Sequence[TimedSteps], now: float) -> None:
        """Record a worker's report of its total step count, and the times of its latest steps."""
        worker = (job.name, slot)
        if steps != self._steps.get(worker, 0):
            self._steps[worker] = steps
            self._stepped_s[device_of(slot)] = now
        shard = job.shards.get(slot)
        if not timed or shard is None:
            return
        device = device_of(slot)
        together = sum(other.stage == shard.stage for other in job.shards.values()) > 1
        limit_s = partial(calibrated_limit_s, shard=shard, decoding=self._decoding.get(device, {}), together=together)
        self._speeds[device].observe(part_of(shard), timed, limit_s)
        if self._speeds[device].slowdown == 1.0:
            self._probations.pop(device, None)
        elif device in self._probations:
            self._probations[device].stepped_s = now
        else:
            self._probations[device] = Probation(now, now, self._cleared_s.get(device, -math.inf))

    def to_test(self, now: float) -> list[str]:
        """The slow devices without work whose test is due."""
        return [device for device, probation in self._probations.items() if probation.is_due(now)]

    def note_test(self, device: str, slowdown: float | None, now: float) -> None:
        """Record the slowdown that a test found, or None if none could run. A test that met work does not count."""
        passed = None if slowdown is None else slowdown < MIN_PUBLISHED
        if device in self.to_test(now) and self._probations[device].ends_with(passed, now):
            del self._probations[device]
            self._speeds[device].reset()
            self._cleared_s[device] = now

    def forget(self, job: str, slot: str) -> None:
        """Drop the counters of a worker that has exited."""
        self._steps.pop((job, slot), None)

    def update(self, now: float) -> bool:
        """Recompute `slowdowns` and `busy`. Call it each second. Returns whether they changed."""
        before = self.slowdowns, self.busy
        self.slowdowns = {device: speed.slowdown for device, speed in self._speeds.items() if speed.slowdown > 1.0}
        for device, at in self._stepped_s.items():
            share = self._utilisation.get(device, 0.0)
            self._utilisation[device] = share + SMOOTHING * ((now - at <= 1.0) - share)
        self.busy = frozenset(
            device
            for device, share in self._utilisation.items()
            if share > (IDLE_SHARE if device in self.busy else BUSY_SHARE)
        )
        return (self.slowdowns, self.busy) != before
