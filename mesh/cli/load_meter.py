"""Formats a loading job's progress: the total, and each site's step, rate and time left. No I/O."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

from mesh.errors import one_line
from mesh.protocol.job_states import JobState

if TYPE_CHECKING:
    from mesh.protocol.values import JobStatus

#: Rates are averages over this time, and are shown once they cover `MIN_WINDOW_S`.
WINDOW_S, MIN_WINDOW_S = 15.0, 1.0
#: The max number of running steps that are listed.
MAX_STEPS: Final = 8

#: A site and the name of its step.
_Step = tuple[str, str]


class LoadMeter:
    """A tracker of one job's loading progress. Times are seconds of any monotonic clock."""

    def __init__(self, status: JobStatus, now_s: float) -> None:
        self._status = status
        self._now_s = self._advanced_s = now_s
        self._samples: dict[_Step, deque[tuple[float, int]]] = {}

    def update(self, status: JobStatus, now_s: float) -> None:
        """Record the job's latest status, which may be unchanged."""
        if status.position != self._status.position:
            self._advanced_s = now_s
        self._status, self._now_s = status, now_s
        steps = _steps(status)
        self._samples = {step: self._samples.get(step, deque()) for step in steps}
        for step, samples in self._samples.items():
            done, _ = steps[step]
            if samples and done < samples[-1][1]:  # the step began again
                samples.clear()
            samples.append((now_s, done))
            while len(samples) > 2 and samples[1][0] < now_s - WINDOW_S:
                samples.popleft()

    @property
    def stalled_s(self) -> float:
        """The seconds since the job's loading last made progress."""
        return self._now_s - self._advanced_s

    @property
    def done_bytes(self) -> int:
        """The bytes of weights loaded so far, out of `total_bytes`."""
        return self._status.loaded_bytes

    @property
    def total_bytes(self) -> int:
        """The size of the weights; 0 while that is unknown."""
        return self._status.total_bytes

    @property
    def title(self) -> str:
        """The heading of the progress display: the model's name and the job's state."""
        return one_line(f"{self._status.model}: {self._status.condition}")

    def details(self) -> list[str]:
        """A line for each step under way, such as `fra: receiving 36%, 35.0 MiB/s, 20 s left`."""
        steps = list(_steps(self._status).items())
        lines = [self._detail(step, done, total) for step, (done, total) in steps[:MAX_STEPS]]
        if len(steps) > MAX_STEPS:
            lines.append(f"and {len(steps) - MAX_STEPS} more")
        if self._status.waiting_for:
            lines.append(one_line(f"waiting for {self._status.waiting_for}"))
        elif self._status.state == JobState.READY:
            lines += (one_line(f"waiting for {each['pending']}") for each in self._status.revisions if each["pending"])
        return lines

    def __str__(self) -> str:
        share = (
            f" {100 * self.done_bytes // self.total_bytes}% of {_size(self.total_bytes)}" if self.total_bytes else ""
        )
        details = self.details()
        return self.title + share + (f" ({'; '.join(details)})" if details else "")

    def _detail(self, step: _Step, done: int, total: int) -> str:
        line = one_line(f"{step[0]}: {step[1].replace('_', ' ')} {100 * done // total}%")
        # The owner times transfers, so that all views agree. Other steps are timed here.
        for reported in self._status.progress:
            if (reported["site"], reported["step"]) == step and (left_s := reported.get("left_s")):
                return f"{line}, {_size(round((total - done) / left_s))}/s, {duration(left_s)} left"
        samples = self._samples.get(step)
        if not samples or done >= total or (span_s := self._now_s - samples[0][0]) < MIN_WINDOW_S:
            return line
        rate = (done - samples[0][1]) / span_s
        return f"{line}, {_size(round(rate))}/s, {duration((total - done) / rate)} left" if rate else line


def activity(status: JobStatus) -> str:
    """Summarise the sites' loading steps, such as `receiving at fra, loading at ams`; empty if there are none."""
    sites: dict[str, list[str]] = {}
    for each in status.progress:
        sites.setdefault(each["step"], []).append(each["site"])
    doing = ", ".join(f"{step} at {' '.join(names)}" for step, names in sites.items())
    return doing if not doing or status.condition == JobState.LOADING else f"{status.condition}: {doing}"


def duration(seconds: float) -> str:
    """Format a duration: `45 s`, `12 min`, `2.5 h`."""
    if seconds < 120:
        return f"{max(seconds, 1):.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 7200 else f"{seconds / 3600:.1f} h"


def _steps(status: JobStatus) -> dict[_Step, tuple[int, int]]:
    """Return (done, total) bytes for each loading step under way, such as a download, keyed by site and step."""
    steps = {(each["site"], each["step"]): (each["done_bytes"], each["total_bytes"]) for each in status.progress}
    if not steps and status.state == JobState.FETCHING:
        steps = {(status.owner, "downloading"): (status.loaded_bytes, status.total_bytes)}
    return {step: counts for step, counts in steps.items() if counts[1]}


def _size(count: int) -> str:
    from topology.units import format_bytes  # the planner's package takes a while to import

    return format_bytes(count)
