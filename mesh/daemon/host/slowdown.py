"""Estimates how much slower than usual a device computes. Plans, routing and views all use this one figure. Pure.

A step's *kind* is its worker's part of a model, and its shape, which includes the pause before it. Each kind has a
*usual time* on a device. A *sample* is the time of a report's steps over their usual time. The *slowdown* is the level
of the samples.

1. Every step counts whose shape tells its work, with the time that its own rank computed. So a shard that waits for
   another is not blamed, unless it waits within a GPU's queue, as for NCCL.
2. A level has *shifted* if three in four of the last values are beyond it: by half over a few seconds, or by more than
   a fifth over a longer time. Less is noise, and so is a single pause.
3. A usual time is the median of a kind's first healthy steps. After those it only shifts down, so slow never becomes
   normal. It outlasts workers, jobs and restarts.
4. A new kind's first times are divided by the slowdown that known kinds show, also if they show it a little later.
5. A new kind takes no longer than its forecast allows (`mesh.daemon.host.step_forecast`), or than a known kind would if
   time grew with rows and context. That finds a device that was slow from the start, or slowed when its load changed.
6. Usual times from rules 4 and 5 are *inferred* until healthy steps confirm them. A recovery drops them.
7. Workers that share a device wait for each other. So only the busiest gives samples, and its steps may take as long as
   the usual times of all their steps together.

Example: lone steps usually take 10 ms, and now take 50. Batches of three appear, and take 60 ms. Their usual time is
then 12 ms, and the slowdown stays 5 although no lone step follows.

A device that has been slow since it first ran a model is found only if it takes twice as long as calibrated, or six
times as long as its first estimate. That check does not cover experts, recurrent layers or texts over 512 tokens. A
PyTorch stage that hands its output from GPU to GPU is not timed.
"""

from __future__ import annotations

import hashlib
import math
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median, quantiles
from typing import Final

from mesh.daemon.host.step_forecast import Forecast
from mesh.protocol.assignment import Assignment
from mesh.protocol.work import StepShape, TimedSteps

#: On a shared host identical runs differed by a fifth, and another process on the same cores doubles a step's time.
NOISE, CLEAR = 1.25, 1.5
#: How many values show a shift by `CLEAR`, and one by `NOISE`. A busy worker gives two a second.
SHORT_WINDOW, LONG_WINDOW = 9, 41
#: The cap on a slowdown: a larger value comes from a faulty clock or worker.
MAX_SLOWDOWN = 20.0
#: What a device may take to wake after a pause. An M4 Pro took 6.6 ms (ggml-org/llama.cpp, pull request 10119).
_WAKING_S: Final = 0.01
#: How many reports give a new kind a usual time. The first steps fault in pages and load kernels.
FIRST_REPORTS: Final = 3
#: A slowdown ends once three in four of the last few samples are below this.
_RECOVERED: Final = 1.2
#: The doubt about a time that is derived from other kernels: those for a single row, or those of another model.
_KERNEL_DOUBT: Final = 2.0
#: For so many reports a new kind can be corrected: half a minute of steps.
_YOUNG_REPORTS: Final = 60
#: How many parts of models a device remembers, and how many shapes of each.
_MAX_PARTS, _MAX_SHAPES = 64, 1024

#: The seconds of a step of each shape, by `part_of`.
UsualTimes = dict[str, list[tuple[StepShape, float]]]
Forecaster = Callable[[StepShape], Forecast | None]


@dataclass(slots=True)
class _Kind:
    #: 0 until it is known.
    usual_s: float = 0.0
    is_inferred: bool = False
    #: Whether the usual time can no longer rise.
    is_settled: bool = False
    #: The numbers of the reports in which it was learnt, and in which it last took about its usual time.
    learnt_in: int = 0
    usual_in: int = 0
    #: The usual time by each of the first reports, and the mean step in each of the last ones.
    first_s: list[float] = field(default_factory=list)
    recent_s: deque[float] = field(default_factory=lambda: deque(maxlen=LONG_WINDOW))

    def learn(self, guess_s: float) -> None:
        self.first_s.append(guess_s)
        if len(self.first_s) >= FIRST_REPORTS:
            self.usual_s = median(self.first_s)
        self.is_settled = len(self.first_s) == LONG_WINDOW

    def refine(self, *, is_healthy: bool) -> None:
        """Apply rule 3 to the last report."""
        last_s = self.recent_s[-1]
        if last_s * NOISE < self.usual_s and (level_s := _shifted(self.recent_s, self.usual_s)) < self.usual_s:
            self.usual_s = level_s
            self.first_s = [level_s] * FIRST_REPORTS
        elif is_healthy and not self.is_settled and last_s < NOISE * self.usual_s:
            self.learn(last_s)
            self.is_inferred = self.is_inferred and len(self.first_s) < SHORT_WINDOW


class DeviceSpeed:
    """The usual times of one device, and its `slowdown`: 1.8 means 1.8 times as long."""

    def __init__(self, usual_times: UsualTimes | None = None) -> None:
        self.slowdown = 1.0
        #: The usual time of the last forecast kind over its forecast; None until one was seen in health.
        self.forecast_error: float | None = None
        self._reports = 0
        self._parts = {
            part: {
                shape: _Kind(usual_s, is_settled=True)
                for shape, usual_s in times
                if TimedSteps(shape, 1, usual_s).is_plausible
            }
            for part, times in (usual_times or {}).items()
        }
        #: The parts whose forecasts a test has refuted, or that have other kernels than calibration.
        self._refuted: set[str] = set()
        self._samples: deque[float] = deque(maxlen=LONG_WINDOW)

    def usual_s(self, part: str, report: Sequence[TimedSteps]) -> float:
        """The seconds that a report's steps usually take. A new kind counts with its measured time."""
        kinds = self._parts.get(part, {})
        plausible = ((timed, kinds.get(timed.shape)) for timed in report if timed.is_plausible)
        return sum(timed.steps * kind.usual_s if kind and kind.usual_s else timed.seconds for timed, kind in plausible)

    def observe(
        self, part: str, report: Sequence[TimedSteps], forecast: Forecaster = lambda _: None, *, beside_s: float = 0.0
    ) -> None:
        """Record a worker's report. `part` is as from `part_of`.

        `beside_s` is the usual time of the steps that other workers have computed on the device meanwhile.
        """
        sharing = 1 + beside_s / (self.usual_s(part, report) or math.inf)
        kinds = self._parts[part] = self._parts.pop(part, {})
        if len(self._parts) > _MAX_PARTS:
            del self._parts[next(iter(self._parts))]
        if len(kinds) >= _MAX_SHAPES:
            _make_room(kinds)
        sound = [
            (timed, kinds.get(timed.shape) or kinds.setdefault(timed.shape, _Kind()))
            for timed in report
            if timed.is_plausible and (timed.shape in kinds or len(kinds) < _MAX_SHAPES)
        ]
        sound = [(_without_waits(timed, kind, sharing), kind) for timed, kind in sound]
        measured_s = sum(timed.seconds for timed, kind in sound if kind.usual_s)
        usual_s = sum(timed.steps * kind.usual_s for timed, kind in sound)
        self._reports += 1
        for timed, kind in sound:
            kind.recent_s.append(timed.mean_s)
            expected = None if part in self._refuted else forecast(timed.shape)
            if not kind.usual_s:
                alone = timed._replace(seconds=timed.seconds / sharing)
                shown = measured_s / usual_s if usual_s else None
                kind.learn(sharing * self._guess_s(alone, kinds, expected, shown=shown))
                kind.is_inferred = median(kind.first_s) < median(kind.recent_s)
                kind.learnt_in = kind.usual_in = self._reports
            elif timed.mean_s < CLEAR * kind.usual_s:
                kind.usual_in = self._reports
                kind.refine(is_healthy=self.slowdown == 1.0)
            elif not kind.is_inferred:
                self._correct_younger(kind, kinds.values())
            if expected and kind.usual_s and not kind.is_inferred:
                self.forecast_error = kind.usual_s / expected.seconds
        if usual_s:
            self._sample(measured_s / usual_s)

    @property
    def usual_times(self) -> UsualTimes:
        """The usual times that were seen often enough to keep them over a restart."""
        return {
            part: [
                (shape, kind.usual_s)
                for shape, kind in kinds.items()
                if not kind.is_inferred and (kind.is_settled or len(kind.first_s) >= SHORT_WINDOW)
            ]
            for part, kinds in self._parts.items()
        }

    @property
    def has_slowed(self) -> bool:
        """Whether some steps take longer than the device was seen to take for them, whatever its calibration."""
        seen = (kind for kinds in self._parts.values() for kind in kinds.values() if not kind.is_inferred)
        return any(0 < NOISE * kind.usual_s <= _lately(kind.recent_s) for kind in seen if kind.recent_s)

    @property
    def is_seen_healthy(self) -> bool:
        """Whether the latest steps show the usual speed. A slowdown of 1 may only mean that few steps have run."""
        return len(self._samples) >= SHORT_WINDOW and _lately(self._samples) < _RECOVERED

    def refute_forecasts(self) -> None:
        """Record that a test found the device healthy all along. If only forecasts said otherwise, they were wrong."""
        if not self.has_slowed:
            blamed = {part for part, kinds in self._parts.items() if any(kind.is_inferred for kind in kinds.values())}
            self._refuted = blamed | (self._refuted & self._parts.keys())

    def drop_forecasts(self, parts: Iterable[str]) -> None:
        """Judge these parts by their usual times alone."""
        self._refuted.update(parts)

    def reset(self) -> None:
        """Count the device as healthy again, and forget the usual times that were inferred."""
        self.slowdown = 1.0
        self._samples.clear()
        for part, kinds in self._parts.items():
            self._parts[part] = {shape: kind for shape, kind in kinds.items() if kind.usual_s and not kind.is_inferred}
            for kind in kinds.values():
                kind.recent_s.clear()

    def _guess_s(
        self, timed: TimedSteps, kinds: Mapping[StepShape, _Kind], expected: Forecast | None, *, shown: float | None
    ) -> float:
        """The usual time of a new kind by rules 4 and 5. `shown` is the slowdown of the report's known kinds."""
        limit_s = math.inf
        if shown is None:
            limit_s = _scaled_limit_s(timed, kinds)
            shown = min(self.slowdown, _lately(self._samples or [1.0]))
            # The device may have recovered since its last step. The nearer of the two explanations counts.
            error = self.forecast_error
            if expected and error and shown >= _KERNEL_DOUBT and timed.mean_s < expected.seconds * error * shown**0.5:
                shown = 1.0
        if shown >= (CLEAR if self.slowdown == 1.0 else _RECOVERED):
            return min(timed.mean_s / shown, limit_s)
        if expected and timed.mean_s >= expected.doubt * expected.seconds + _WAKING_S * bool(timed.shape.pause_ms):
            limit_s = min(limit_s, expected.seconds)
        return min(timed.mean_s, limit_s)

    def _correct_younger(self, slow: _Kind, kinds: Iterable[_Kind]) -> None:
        """Apply a kind's slowdown to the kinds that were learnt lately, and since it last took its usual time."""
        factor = min(slow.recent_s[-1], slow.recent_s[-2]) / slow.usual_s if len(slow.recent_s) > 1 else 1.0
        since = max(slow.usual_in, self._reports - _YOUNG_REPORTS)
        for kind in kinds if factor >= CLEAR else ():
            if kind.learnt_in > since and kind.recent_s and max(kind.recent_s) / factor * NOISE < kind.usual_s:
                kind.usual_s = max(kind.recent_s) / factor
                kind.first_s = [kind.usual_s] * FIRST_REPORTS
                kind.is_inferred = True

    def _sample(self, ratio: float) -> None:
        self._samples.append(min(ratio, MAX_SLOWDOWN))
        level = _shifted(self._samples, self.slowdown)
        latest = list(self._samples)[-SHORT_WINDOW:]
        if self.slowdown > 1.0 and (level < NOISE or quantiles(latest)[-1] < _RECOVERED):
            self.reset()
        elif level > NOISE and level != self.slowdown:
            self.slowdown = round(level, 1)
            self._samples = deque(latest, maxlen=LONG_WINDOW)


def _without_waits(timed: TimedSteps, kind: _Kind, sharing: float) -> TimedSteps:
    """Apply rule 7 to a known kind. Not all steps need have waited, so none becomes quicker than usual by it."""
    if not kind.usual_s:
        return timed
    return timed._replace(seconds=max(timed.seconds / sharing, min(timed.seconds, timed.steps * kind.usual_s)))


def _make_room(kinds: dict[StepShape, _Kind]) -> None:
    """Forget a quarter of the kinds: first those without a usual time, then those that have not taken it for longest.

    Batches that mix prefill and decoding have many shapes, of which most never return.
    """
    by_value = sorted(kinds, key=lambda shape: (kinds[shape].usual_s > 0, kinds[shape].usual_in))
    for shape in by_value[: len(kinds) // 4]:
        del kinds[shape]


def _lately(values: Iterable[float]) -> float:
    return median(list(values)[-SHORT_WINDOW:])


def _shifted(values: Sequence[float], level: float) -> float:
    """The new level of the last values by rule 2, or else `level`."""
    for count, factor in (SHORT_WINDOW, CLEAR), (LONG_WINDOW, NOISE):
        if len(values) >= count:
            low, middle, high = quantiles(list(values)[-count:])
            if low >= level * factor or high <= level / factor:
                return middle
    return level


def _scaled_limit_s(timed: TimedSteps, kinds: Mapping[StepShape, _Kind]) -> float:
    """The most that the known kinds allow for a step, if it took clearly longer. Otherwise infinite."""
    new = timed.shape
    least_s = math.inf
    for old, kind in kinds.items():
        # Several rows of one sequence take other kernels, and logits take further weights.
        if kind.usual_s and old.is_decode == new.is_decode and (old.logit_rows or not new.logit_rows):
            rows = max(1.0, new.sequences / old.sequences, new.rows / old.rows, new.logit_rows / max(old.logit_rows, 1))
            limit_s = kind.usual_s * rows * max(1.0, new.positions / old.positions)
            doubt = CLEAR if new.is_decode and (old.rows > 1) == (new.rows > 1) else _KERNEL_DOUBT
            if timed.mean_s >= doubt * limit_s + _WAKING_S * (new.pause_ms > old.pause_ms):
                least_s = min(least_s, limit_s)
    return least_s


def part_of(shard: Assignment) -> str:
    """A digest of what decides the time of a worker's steps beside their shape, in any job and epoch."""
    weights = shard.model, shard.content, shard.backend, shard.format, shard.dtype, shard.cache.cache_format
    part = weights, shard.start, shard.end, shard.shard, shard.host_experts, shard.adapters, shard.context
    # Without members the digest is that of the usual times which release 0.5 stored.
    return hashlib.sha256(repr((*part, *shard.members)).encode()).hexdigest()[:16]
