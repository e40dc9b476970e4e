"""Estimates how much slower than usual a device computes. Plans, routing and views all use this one figure. Pure.

A step's *kind* is its worker's part of a model, and its shape. Each kind has a *usual time* on a device. A *sample* is
the time of some steps over their usual time. The *slowdown* is the median of the last samples.

1. Every step counts, with the time that its own rank computed. So a shard that waits for another is not blamed.
2. A usual time falls when the device gets faster, and never rises. It outlasts workers, epochs and jobs.
3. A new kind's first times are divided by the slowdown that known kinds show, so slow never becomes normal. That is
   made up for if known kinds show the slowdown only a little later.
4. A new kind takes no longer than calibration allows, or than a known kind would if time grew with rows and context.
   That finds a device that was slow from the start, or that slowed just when its load changed.
5. Usual times from rules 3 and 4 are *inferred*. They are learnt again once the device has recovered.
6. A slowdown is published once three samples in four reach `MIN_PUBLISHED`, because noise should not change a plan.

Example: lone steps usually take 10 ms, and now take 50. Batches of three appear, and take 60 ms. Their usual time is
then 12 ms, and the slowdown stays 5 although no lone step follows.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median, quantiles
from typing import Final

from mesh.protocol.assignment import Assignment
from mesh.protocol.work import StepShape, TimedSteps
from topology.model import GGML
from topology.snapshot import Decoding

#: A slowdown is published from the first figure on, until it falls below the second. On a shared host identical runs
#: differed by a fifth, and another process on the same cores doubles the time of a step.
MIN_PUBLISHED, RECOVERED = 1.5, 1.4
#: The cap on a slowdown: a larger value comes from a faulty clock or worker.
MAX_SLOWDOWN = 20.0
#: The least compute time of a sample.
SAMPLE_S: Final = 0.2
#: How many samples give the median, at least and at most.
MIN_SAMPLES, SAMPLES = 5, 11
#: How many reports give a new kind its usual time. The first steps fault in pages and load kernels.
FIRST_REPORTS: Final = 3
#: A published slowdown stays until it is off by this factor, because each change is gossiped.
_DRIFT: Final = 1.15
#: Calibration can be off twofold for a model in llama.cpp. It counts only for steps that take this many times as long.
_GGML_DOUBT: Final = 3.0
#: The same for a time that is scaled from another kind, and so has the noise of both.
_SCALING_DOUBT: Final = 2.0
#: What a step of llama.cpp may take beside its layers, and the longest context whose KV cache adds little.
_GGML_STEP_S, _SHORT_CONTEXT = 0.001, 1024
#: For so many reports a new kind can be corrected: half a minute of steps.
_YOUNG_REPORTS: Final = 60
#: How many parts of models a device remembers, and how many shapes of each.
_MAX_PARTS, _MAX_SHAPES = 64, 1024


@dataclass(slots=True)
class _Kind:
    #: 0 until it is known.
    usual_s: float = 0.0
    is_inferred: bool = False
    #: The numbers of the reports in which it was learnt, and in which it last took about its usual time.
    learnt_in: int = 0
    usual_in: int = 0
    #: The usual time by each of the first reports, and the mean step in each of the last ones.
    first_s: list[float] = field(default_factory=list)
    recent_s: deque[float] = field(default_factory=lambda: deque(maxlen=SAMPLES))


class DeviceSpeed:
    """The usual times of one device, and its `slowdown`: 1.8 means 1.8 times as long."""

    def __init__(self) -> None:
        self.slowdown = 1.0
        self._reports = 0
        self._parts: dict[Hashable, dict[StepShape, _Kind]] = {}
        self._samples: deque[float] = deque(maxlen=SAMPLES)
        #: The sums of the sample that is being taken.
        self._measured_s = self._usual_s = 0.0

    def observe(
        self, part: Hashable, report: Sequence[TimedSteps], limit_s: Callable[[TimedSteps], float] = lambda _: math.inf
    ) -> None:
        """Record a worker's report. `part` is as from `part_of`, and `limit_s` as `calibrated_limit_s`."""
        kinds = self._parts[part] = self._parts.pop(part, {})
        if len(self._parts) > _MAX_PARTS:
            del self._parts[next(iter(self._parts))]
        sound = [
            (timed, kinds.setdefault(timed.shape, _Kind()))
            for timed in report
            if timed.is_plausible and (timed.shape in kinds or len(kinds) < _MAX_SHAPES)
        ]
        measured_s = sum(timed.seconds for timed, kind in sound if kind.usual_s)
        usual_s = sum(timed.steps * kind.usual_s for timed, kind in sound)
        shown = measured_s / usual_s if usual_s else min(self.slowdown, median(self._samples or [1.0]))
        self._reports += 1
        for timed, kind in sound:
            kind.recent_s.append(timed.mean_s)
            if not kind.usual_s:
                guess_s = timed.mean_s / shown if shown >= MIN_PUBLISHED else min(timed.mean_s, limit_s(timed))
                _learn(kind, guess_s if usual_s else min(guess_s, _scaled_limit_s(timed, kinds)))
                kind.learnt_in = kind.usual_in = self._reports
            elif timed.mean_s < MIN_PUBLISHED * kind.usual_s:
                kind.usual_in = self._reports
                if len(kind.recent_s) == SAMPLES:
                    kind.usual_s = min(kind.usual_s, quantiles(kind.recent_s)[-1])  # not by a lucky spell
            elif not kind.is_inferred:
                self._correct_younger(kind, kinds.values())
        self._sample(measured_s, usual_s)

    @property
    def has_slowed(self) -> bool:
        """Whether some steps take longer than the device was seen to take for them, whatever its calibration."""
        seen = (kind for kinds in self._parts.values() for kind in kinds.values() if not kind.is_inferred)
        return any(0 < MIN_PUBLISHED * kind.usual_s <= median(kind.recent_s) for kind in seen)

    def reset(self) -> None:
        """Count the device as healthy again, and forget the usual times that were inferred."""
        self.slowdown = 1.0
        self._samples.clear()
        self._measured_s = self._usual_s = 0.0
        for part, kinds in self._parts.items():
            self._parts[part] = {shape: kind for shape, kind in kinds.items() if not kind.is_inferred}

    def _correct_younger(self, slow: _Kind, kinds: Iterable[_Kind]) -> None:
        """Apply a kind's slowdown to the kinds that were learnt lately, and since it last took its usual time."""
        factor = min(slow.recent_s[-1], slow.recent_s[-2]) / slow.usual_s
        since = max(slow.usual_in, self._reports - _YOUNG_REPORTS)
        for kind in kinds if factor >= MIN_PUBLISHED else ():
            if kind.learnt_in > since and (usual_s := max(kind.recent_s) / factor) * _DRIFT < kind.usual_s:
                kind.usual_s = usual_s
                kind.is_inferred = True

    def _sample(self, measured_s: float, usual_s: float) -> None:
        self._measured_s += measured_s
        self._usual_s += usual_s
        if self._measured_s < SAMPLE_S:
            return
        self._samples.append(min(self._measured_s / self._usual_s, MAX_SLOWDOWN))
        self._measured_s = self._usual_s = 0.0
        if len(self._samples) < MIN_SAMPLES:
            return
        level = round(median(self._samples), 1)
        is_slow = self.slowdown > 1.0 or round(quantiles(self._samples)[0], 1) >= MIN_PUBLISHED
        if level < RECOVERED < self.slowdown:
            self.reset()
        elif is_slow and not self.slowdown / _DRIFT < level < self.slowdown * _DRIFT:
            self.slowdown = max(level, MIN_PUBLISHED)


def _learn(kind: _Kind, guess_s: float) -> None:
    kind.first_s.append(guess_s)
    kind.is_inferred = median(kind.first_s) * RECOVERED < median(kind.recent_s)
    if len(kind.first_s) == FIRST_REPORTS:
        kind.usual_s = median(kind.first_s)


def _scaled_limit_s(timed: TimedSteps, kinds: Mapping[StepShape, _Kind]) -> float:
    """The most that the known kinds allow for a step, if it took clearly longer. Otherwise infinite."""
    new = timed.shape
    limits_s = (
        kind.usual_s
        * max(1.0, new.sequences / old.sequences, new.rows / old.rows, new.logit_rows / max(old.logit_rows, 1))
        * max(1.0, new.positions / old.positions)
        for old, kind in kinds.items()
        # Several rows of one sequence take other kernels, and logits take further weights.
        if kind.usual_s and old.is_decode == new.is_decode and (old.logit_rows or not new.logit_rows)
    )
    limit_s = min(limits_s, default=math.inf)
    return limit_s if timed.mean_s >= _SCALING_DOUBT * limit_s else math.inf


def part_of(shard: Assignment) -> Hashable:
    """What decides the time of a worker's steps beside their shape. It is the same in every job and epoch."""
    weights = shard.model, shard.content, shard.backend, shard.format, shard.dtype, shard.cache.cache_format
    return weights, shard.start, shard.end, shard.shard, shard.host_experts, shard.adapters, shard.context


def calibrated_limit_s(
    timed: TimedSteps, *, shard: Assignment, decoding: Mapping[str, Decoding], together: bool
) -> float:
    """The time of a step by a device's calibration, if it took clearly longer. Otherwise infinite.

    `together` means that another shard of the worker's stage runs at this site.
    """
    if timed.work is None:
        return math.inf
    if shard.backend != GGML:
        formats = [decoding[shard.dtype]] if shard.dtype in decoding else []
        doubt, fixed_s = MIN_PUBLISHED, 0.0
    elif timed.shape.positions <= _SHORT_CONTEXT and not shard.host_experts:
        # A file mixes formats, so the slowest one counts.
        formats = [figures for name, figures in decoding.items() if name.startswith(GGML)]
        launch_s = max((figures.launch_s for figures in formats), default=0.0) if shard.size > 1 else 0.0
        doubt, fixed_s = _GGML_DOUBT, _GGML_STEP_S + timed.work.layers * launch_s
    else:
        return math.inf
    times_s = (timed.work.seconds(figures) * (figures.together if together else 1.0) for figures in formats)
    limit_s = fixed_s + max(times_s, default=math.inf)
    return max(limit_s, timed.mean_s / MAX_SLOWDOWN) if timed.mean_s >= doubt * limit_s > 0 else math.inf
