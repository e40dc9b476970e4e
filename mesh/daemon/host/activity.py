"""Tracks whether this site's workers are running steps, and how fast compared with their usual times. Pure."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from mesh.daemon.host.hosted import HostedJob
from mesh.daemon.host.probation import MILD, REMEMBERED_S, Probation
from mesh.daemon.host.slowdown import CLEAR, NOISE, DeviceSpeed, UsualTimes, part_of
from mesh.daemon.host.step_forecast import ESTIMATE_DOUBT, forecast
from mesh.devices.device import LocalDevice
from mesh.protocol.assignment import Assignment
from mesh.protocol.work import TimedSteps

#: A site counts as computing for this long after its workers' last step.
BUSY_S = 3.0
#: The weight of the last second in a device's utilisation.
SMOOTHING = 0.2
#: A device is busy above the first utilisation, until that falls below the second. Each change is gossiped.
BUSY_SHARE, IDLE_SHARE = 0.85, 0.7
#: A worker that computes reports within so many seconds, or so many times the length of its last steps.
_REPORT_S, _STEP_GROWTH = 1.5, 5


class _Report(NamedTuple):
    """A worker's last steps: when it reported them, the seconds that they took, and those that they usually take."""

    at_s: float
    seconds: float
    usual_s: float

    def is_current(self, now: float) -> bool:
        """Whether the worker may still be computing. A step is reported at its end, and may be longer than the last."""
        return now - self.at_s < max(_REPORT_S, _STEP_GROWTH * self.seconds)


class KeptTimes(NamedTuple):
    """A device's usual times, as they are kept over a restart."""

    #: They hold only for the same processor and threads, and until that is calibrated anew, as for another llama.cpp.
    processor: str
    threads: int
    #: 0 before the first calibration.
    calibrated_bandwidth: float
    usual_times: UsualTimes

    def hold_for(self, local: LocalDevice) -> bool:
        """Whether `local` is still the device on which these times were measured."""
        is_same = (self.processor, self.threads) == (local.model, local.threads)
        return is_same and self.calibrated_bandwidth in (0.0, _calibrated_bandwidth(local))


class Activity:
    """Aggregates the step reports of all workers on the site's `devices`."""

    def __init__(self, devices: Iterable[LocalDevice]) -> None:
        self._devices = {local.device.name: local for local in devices}
        self._speeds = {name: DeviceSpeed() for name in self._devices}
        #: The probation of each slow device, and each device's last one that a test has ended.
        self._probations: dict[str, Probation] = {}
        self._served: dict[str, Probation] = {}
        #: The probations that have ended without a test, until the device's steps show whether it has recovered.
        self._suspended: dict[str, Probation] = {}
        self._steps: dict[tuple[str, str], int] = {}
        #: By device, and then by job and slot.
        self._reports: dict[str, dict[tuple[str, str], _Report]] = {}
        #: When each device last computed a step.
        self._stepped_s: dict[str, float] = {}
        #: The moving share of the last seconds in which each device has computed, and the devices where that is high.
        self._utilisation: dict[str, float] = {}
        self.busy: frozenset[str] = frozenset()
        #: Measured over usual time, for each device where the ratio is worth publishing.
        self.slowdowns: dict[str, float] = {}

    def use(self, devices: Iterable[LocalDevice]) -> None:
        """Replace the site's devices. A device that stays keeps its usual times, its slowdown and its probation."""
        following = {local.device.name: local for local in devices}
        for name in self._devices:
            if name not in following or not self._kept(name).hold_for(following[name]):
                for by_device in self._speeds, self._probations, self._served, self._suspended:
                    by_device.pop(name, None)
        self._devices = following
        self._speeds = {name: self._speeds.get(name) or DeviceSpeed() for name in following}

    def calibrated(self, devices: Iterable[LocalDevice]) -> None:
        """Use a new calibration, and drop the slowdowns that only the former one has shown."""
        for local in devices:
            name = local.device.name
            if local.device.decoding != self._devices[name].device.decoding:
                self._speeds[name].forecast_error = None
                if not self._speeds[name].has_slowed:
                    self._clear(name)
            self._devices[name] = local

    def note_new_kernels(self, shards: Iterable[Assignment]) -> None:
        """Record that these shards' workers keep a slower llama.cpp than the next calibration measures."""
        parts = [part_of(shard) for shard in shards]
        for speed in self._speeds.values():
            speed.drop_forecasts(parts)

    def kept_times(self) -> dict[str, KeptTimes]:
        """The usual times of each device that has any."""
        return {name: kept for name in self._devices if any((kept := self._kept(name)).usual_times.values())}

    def _kept(self, device: str) -> KeptTimes:
        local = self._devices[device]
        return KeptTimes(local.model, local.threads, _calibrated_bandwidth(local), self._speeds[device].usual_times)

    def restore(self, kept_times: Mapping[str, KeptTimes]) -> None:
        """Take over the usual times of an earlier run, for the devices that are still the same."""
        for name, kept in kept_times.items():
            if name in self._devices and kept.hold_for(self._devices[name]):
                self._speeds[name] = DeviceSpeed(kept.usual_times)

    def would_spoil_calibration(self, now: float) -> bool:
        """Whether a device has lately become so slow that a calibration would make slow normal."""
        return any(
            now < probation.began_s + REMEMBERED_S
            and self._speeds[name].slowdown >= MILD
            and self._speeds[name].has_slowed
            for name, probation in self._probations.items()
        )

    def is_stepping(self, now: float) -> bool:
        """Whether any worker has computed a step within the last `BUSY_S` seconds."""
        return now - max(self._stepped_s.values(), default=-math.inf) < BUSY_S

    def note(self, job: HostedJob, slot: str, steps: int, timed: Sequence[TimedSteps], now: float) -> None:
        """Record a worker's report of its total step count, and the times of its latest steps."""
        worker = (job.name, slot)
        if steps != self._steps.get(worker, 0):
            self._steps[worker] = steps
            self._stepped_s |= dict.fromkeys(job.devices_of(slot), now)
        if timed and slot in job.shards:
            # A GPU group's steps cannot tell which member is slow. Tests clear the others once they are idle.
            for device in self._devices.keys() & job.devices_of(slot):
                self._observe(job, slot, device, timed, now)

    def _observe(self, job: HostedJob, slot: str, device: str, timed: Sequence[TimedSteps], now: float) -> None:
        """Judge one of a worker's devices by the worker's latest steps."""
        shard = job.shards[slot]
        speed, probation = self._speeds[device], self._probations.get(device)
        if probation is not None and probation.is_in_group and not shard.members:
            self._clear(device)  # its own steps now tell whether it was the slow member
        part = part_of(shard)
        own = _Report(now, sum(shape.seconds for shape in timed if shape.is_plausible), speed.usual_s(part, timed))
        reports = self._reports.setdefault(device, {})
        reports[job.name, slot] = own
        others = [report for report in reports.values() if report is not own and report.is_current(now)]
        if any(report.seconds > NOISE * own.seconds for report in others):
            return  # see rule 7 of `mesh.daemon.host.slowdown`
        together = sum(other.stage == shard.stage for other in job.shards.values()) > 1
        forecaster = partial(forecast, shard=shard, local=self._devices[device], together=together)
        speed.observe(part, timed, forecaster, beside_s=sum(report.usual_s for report in others))
        self._follow_steps(device, now, is_in_group=bool(shard.members))

    def _follow_steps(self, device: str, now: float, *, is_in_group: bool) -> None:
        """Begin, continue or end the probation of a device that has just computed."""
        speed = self._speeds[device]
        if speed.slowdown == 1.0:
            self._probations.pop(device, None)
            if device in self._suspended and speed.is_seen_healthy:
                del self._suspended[device]
            return
        probation = self._probations.get(device) or self._suspended.pop(device, None)
        if probation is None:
            served = self._served.get(device)
            probation = served.following(now) if served else Probation(now, now)
        probation.stepped_s, probation.is_in_group = now, is_in_group
        self._probations[device] = probation

    def to_test(self, now: float) -> list[str]:
        """The slow devices without work whose test is due."""
        return [
            device
            for device, probation in self._probations.items()
            if probation.is_due(now) and probation.needs_test(self._speeds[device].slowdown)
        ]

    def note_test(self, device: str, ratio: float | None, now: float) -> None:
        """Record a result of `mesh.daemon.host.speed_test.timed_ratio`. A test that met work does not count."""
        if device not in self.to_test(now):
            return
        probation = self._probations[device]
        passed = None if ratio is None else self._passes(device, ratio)
        if probation.ends_with(passed, now):
            if passed and not probation.has_failed:
                self._speeds[device].refute_forecasts()
            self._served[device] = probation
            self._clear(device)

    def _passes(self, device: str, ratio: float) -> bool | None:
        """Whether a test's ratio shows a healthy device; None if the device's figures are too rough to tell."""
        # A first estimate is about as wrong for the test as it was for the healthy steps.
        healthy_ratio = self._speeds[device].forecast_error if self._devices[device].device.preliminary else 1.0
        if healthy_ratio is not None:
            return ratio < CLEAR * max(healthy_ratio, 1.0)
        return False if ratio >= CLEAR * ESTIMATE_DOUBT else None

    def _clear(self, device: str) -> None:
        self._speeds[device].reset()
        self._probations.pop(device, None)

    def forget(self, job: str, slot: str) -> None:
        """Drop the counters of a worker that has exited."""
        self._steps.pop((job, slot), None)
        for reports in self._reports.values():
            reports.pop((job, slot), None)

    def update(self, now: float) -> bool:
        """Recompute `slowdowns` and `busy`. Call it each second. Returns whether they changed."""
        before = self.slowdowns, self.busy
        for device, probation in list(self._probations.items()):
            if probation.is_due(now) and not probation.needs_test(self._speeds[device].slowdown):
                self._clear(device)
                self._suspended[device] = probation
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


def _calibrated_bandwidth(local: LocalDevice) -> float:
    return 0.0 if local.device.preliminary else local.device.memory_bandwidth
