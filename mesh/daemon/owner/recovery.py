"""The report of each recovery: what failed, who noticed, what was kept and moved, and how long each step took.

    noticed ─> planned ─> released ─> loaded ─> connected ─> first_token

The coordinator calls `begin` when it knows of a loss, and `step` after each step. Pure: plans and times in, a document
out.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from mesh.daemon.serving.numeric_class import difference, numerics
from mesh.protocol.job_states import MOVING, WAITING, JobState
from topology.plan import Plan

#: Recoveries of a job that are kept.
MAX_RECOVERIES: Final = 8


@dataclass(frozen=True, slots=True)
class Detection:
    """How a ring's failure was detected, and by which site or worker.

    `quiet_s` is the time since the last token or report.
    """

    how: str
    by: str
    quiet_s: float = 0.0


@dataclass(slots=True)
class Recovery:
    """The report of one recovery of a ring: what was lost, which layers moved, and how long each step took."""

    #: The counter of the epoch that the recovery begins.
    epoch: int
    failed: str
    lost: tuple[str, ...]
    noticed: Detection
    #: By `site/device`, the layers `[start, end)` whose weights were already there.
    kept: dict[str, tuple[int, int]] = field(default_factory=dict)
    #: By `site/device`, the other layers.
    moved: dict[str, tuple[int, int]] = field(default_factory=dict)
    requests: int = 0
    #: The positions of requests that were recomputed, summed over stages.
    replayed: int = 0
    #: The positions whose KV caches were kept, summed over stages.
    cached: int = 0
    #: The duration of each step, in order.
    steps_ms: dict[str, float] = field(default_factory=dict)
    #: The model's compute time within the last step, summed over stages.
    computed_ms: float = 0.0
    #: Why results after the recovery may differ from the former plan's in their last bits; empty if they cannot.
    inexact: str = ""
    #: Whether nothing was lost: the job chose to move to another plan.
    is_move: bool = False
    #: The strategies of the plans before and after, if they differ.
    strategies: tuple[str, ...] = ()
    #: Whether the ring serves again, or a later recovery has taken this one's place.
    is_over: bool = False

    @property
    def exact(self) -> bool:
        """Whether the plan after the recovery computes bit-identically to the one before, and so gives the same
        tokens.
        """
        return not self.inexact

    def to_dict(self) -> dict[str, Any]:
        """The recovery's report as a JSON-serialisable dict."""
        return {
            "epoch": self.epoch,
            "failed": self.failed,
            "lost": list(self.lost),
            "noticed": {"how": self.noticed.how, "by": self.noticed.by},
            "kept": {key: list(layers) for key, layers in self.kept.items()},
            "moved": {key: list(layers) for key, layers in self.moved.items()},
            "requests": self.requests,
            "replayed": self.replayed,
            "cached": self.cached,
            "ms": {step: round(ms) for step, ms in self.steps_ms.items()},
            "computed_ms": round(self.computed_ms),
            "exact": self.exact,
            **({"inexact": self.inexact} if self.inexact else {}),
            **({"move": True} if self.is_move else {}),
            **({"strategies": list(self.strategies)} if self.strategies else {}),
        }

    def __str__(self) -> str:
        steps = ", ".join(f"{step.replace('_', ' ')} {ms:.0f} ms" for step, ms in self.steps_ms.items())
        return f"{self.failed}; noticed by {self.noticed.by} ({self.noticed.how}); {steps}"


class RecoveryLog:
    """The last recoveries of a ring or a job, oldest first, and how many seconds all of them spent in each step."""

    def __init__(self) -> None:
        #: For a ring: its job's log, which gets the recoveries, losses and seconds of all rings.
        self.totals: RecoveryLog | None = None
        self.last: deque[Recovery] = deque(maxlen=MAX_RECOVERIES)
        self.step_s: dict[str, float] = {}
        self._former: Plan | None = None
        self._stepped = 0.0
        #: How many losses the ring has had, and the reason of the last one.
        self.losses, self.last_loss = 0, ""
        #: Whether the ring has served at this owner, and whether it has had a loss since it last did.
        self.has_served = self._is_lost = False

    def note_loss(self, reason: str) -> None:
        """Count the loss of a site, a worker or a connection."""
        self.losses, self.last_loss = self.losses + 1, reason
        self._is_lost = True
        if self.totals is not None:
            self.totals.note_loss(reason)

    @property
    def cause(self) -> str:
        """What the ring is recovering from, in words for users; empty if it serves."""
        if (recovery := self.ongoing) is None:
            return ""
        return f"the loss of {', '.join(recovery.lost)}" if recovery.lost else recovery.failed

    def condition(self, waiting_for: str) -> str:
        """What people are told of a job in the state `recovering`.

        It only loads if it has lost nothing that served: after a restart, a failed first load, or for a larger cache.
        """
        if waiting_for:
            return WAITING
        if (recovery := self.ongoing) is None:
            return str(JobState.RECOVERING if self.has_served and self._is_lost else JobState.LOADING)
        if recovery.is_move:
            return MOVING
        return str(JobState.RECOVERING if self.has_served or recovery.lost else JobState.LOADING)

    @property
    def ongoing(self) -> Recovery | None:
        """The latest recovery under way; None if there is none."""
        return next((recovery for recovery in reversed(self.last) if not recovery.is_over), None)

    @property
    def finished(self) -> Recovery | None:
        """The most recent recovery that has completed."""
        finished = self._finished()
        return finished[-1] if finished else None

    def _finished(self) -> list[Recovery]:
        return [recovery for recovery in self.last if recovery.is_over]

    def begin(self, former: Plan, recovery: Recovery, now: float) -> None:
        """Start timing a recovery from the loss of the ring that ran the plan `former`."""
        self.end()
        for log in filter(None, (self, self.totals)):
            log.last.append(recovery)
        self._former, self._stepped = former, now - recovery.noticed.quiet_s
        self.step("noticed", now)

    def end(self) -> None:
        """End the ongoing recovery, if there is one."""
        if (recovery := self.ongoing) is not None:
            recovery.is_over = True

    def planned(self, plan: Plan, now: float) -> None:
        """Record the new plan of the ongoing recovery, and which layers it keeps and moves."""
        if (recovery := self.ongoing) is not None and self._former is not None:
            recovery.kept, recovery.moved = _compared(self._former, plan, recovery.lost)
            recovery.inexact = difference(numerics(self._former), numerics(plan))
            strategies = self._former.strategy, plan.strategy
            recovery.strategies = strategies if len(set(strategies)) > 1 else ()
            self.step("planned", now)

    def replays(self, positions: Sequence[int], cached: int) -> None:
        """Record how many token positions the ongoing recovery recomputes.

        `positions` has each resumed request's count, summed over stages. `cached` of the total are still in KV caches.
        """
        if (recovery := self.ongoing) is None:
            return
        recovery.requests, recovery.replayed, recovery.cached = len(positions), sum(positions) - cached, cached

    def served(self) -> None:
        """Record that the ring serves again. That ends the recovery unless requests are resuming."""
        self.has_served, self._is_lost = True, False
        if (recovery := self.ongoing) is not None and not recovery.requests:
            self.end()

    def to_json(self) -> str:
        """The completed recoveries, as a JSON list."""
        finished = self._finished()
        return json.dumps([recovery.to_dict() for recovery in finished]) if finished else ""

    def step(self, name: str, now: float) -> None:
        """Record the end of a step of the ongoing recovery. Ignored if there is none."""
        if (recovery := self.ongoing) is None:
            return
        took_s, self._stepped = now - self._stepped, now
        recovery.steps_ms[name] = recovery.steps_ms.get(name, 0.0) + took_s * 1e3
        for log in filter(None, (self, self.totals)):
            add_steps(log.step_s, {name: took_s})

    def first_token(self, now: float, computed_s: float) -> None:
        """End the ongoing recovery, because a request got its next token, for which the model took `computed_s`.

        Ignored until there is a new plan: during a migration, such a token still comes from the former ring.
        """
        if (recovery := self.ongoing) is not None and "planned" in recovery.steps_ms:
            recovery.computed_ms = computed_s * 1e3
            self.step("first_token", now)
            self.end()


def add_steps(total_s: dict[str, float], more_s: Mapping[str, float]) -> None:
    """Add the seconds spent in each step of a recovery to the running totals by step."""
    for step, seconds in more_s.items():
        total_s[step] = total_s.get(step, 0.0) + seconds


_Layers = dict[str, tuple[int, int]]


def _compared(former: Plan, plan: Plan, lost: tuple[str, ...]) -> tuple[_Layers, _Layers]:
    """Split the layers of `plan` into those that a device already held in the plan `former`, and those that moved.

    Returns both as layer ranges by `site/device`.
    """
    had = {shard.key: (stage.start, stage.end) for stage in former.stages for shard in stage.shards}
    kept, moved = {}, {}
    for stage in plan.stages:
        for shard in stage.shards:
            start, end = had.get(shard.key, (0, 0)) if shard.site not in lost else (0, 0)
            start, end = max(start, stage.start), min(end, stage.end)
            if start >= end:
                moved[shard.key] = (stage.start, stage.end)
                continue
            kept[shard.key] = (start, end)
            if (stage.start, stage.end) != (start, end):
                # The new layers lie before or after the kept ones, or on both sides.
                moved[shard.key] = (
                    stage.start if stage.start < start else end,
                    stage.end if stage.end > end else start,
                )
    return kept, moved
