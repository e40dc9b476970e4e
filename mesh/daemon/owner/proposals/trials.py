"""Remembers a ring's last move for speed, and the moves that lost: rules 8 to 10 of `move_rules`. Pure."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import NamedTuple

from mesh.daemon.owner.decision.move_rules import TRIAL_S, has_lost, is_slower, shunned_s
from mesh.daemon.owner.state.speed import slow_devices
from mesh.daemon.serving.pace import WINDOWS, Pace
from topology.plan import Plan
from topology.slots import device_of
from topology.snapshot import Snapshot


class _Trial(NamedTuple):
    former: Plan
    former_pace: Pace
    following: Plan
    former_slowdowns: Mapping[str, float]


class _Defeat(NamedTuple):
    """The pace with which some devices have lost, how many trials in a row, and until when they get no other."""

    pace: Pace
    trials: int
    until_s: float


class Trials:
    """The trials of one ring, over all of its epochs."""

    def __init__(self) -> None:
        self._open: _Trial | None = None
        self._ends_s = math.inf
        self._defeats: dict[frozenset[str], _Defeat] = {}

    def begin(
        self, former: Plan, pace: Pace | None, following: Plan, slowdowns: Mapping[str, float] | None = None
    ) -> None:
        """Record that the ring leaves `former`, where it had this pace and these slow devices, for `following`."""
        has_moved = _layout(former) != _layout(following)
        self._open = _Trial(former, pace, following, slowdowns or {}) if pace and has_moved else None
        self._ends_s = math.inf

    def watch(self, snapshot: Snapshot) -> None:
        """Let the last move stand if a device of the former plan has slowed since, so that its pace is out of date."""
        if (trial := self._open) is not None:
            slowdowns = slow_devices(trial.former, snapshot)
            if any(slowdown > trial.former_slowdowns.get(key, 1.0) for key, slowdown in slowdowns.items()):
                self._open = None

    def way_back(self, plan: Plan, pace: Pace | None, now: float) -> Plan | None:
        """The former plan, once, if the serving `plan` has lost its trial. Call it often."""
        trial = self._open
        self._ends_s = min(self._ends_s, now + TRIAL_S)
        if trial is None or (now < self._ends_s and (pace is None or pace.windows < WINDOWS)):
            return None
        self._open = None
        if pace is None or _layout(plan) != _layout(trial.following):  # a loss or a drain has come between
            return None
        slowest_s = max(trial.former.predicted.token_ms / 1e3, trial.former_pace.token_s)
        planned_slowdown = trial.following.predicted.token_ms / 1e3 / slowest_s
        if not has_lost(plan, pace, trial.former, trial.former_pace, planned_slowdown):
            self._defeats.pop(plan.devices, None)
            return None
        self.defeat(plan, pace, now)
        return trial.former

    def defeat(self, plan: Plan, pace: Pace, now: float) -> None:
        """Record that a plan's devices have lost a trial with this pace."""
        earlier = self._defeats.get(plan.devices)
        trials = earlier.trials + 1 if earlier else 1
        self._defeats[plan.devices] = _Defeat(pace, trials, until_s=now + shunned_s(trials))

    def shunned(self, pace: Pace | None, now: float) -> list[frozenset[str]]:
        """The sets of devices that a ring with this pace may not try now."""
        return [
            devices
            for devices, defeat in self._defeats.items()
            if now < defeat.until_s and not (pace and is_slower(pace, defeat.pace))
        ]


def _layout(plan: Plan) -> list[object]:
    """What a new path or another size of the KV caches leaves as it is."""
    return [
        (stage.end, device_of(shard.key), shard.kv_heads, shard.columns)
        for stage in plan.stages
        for shard in stage.shards
    ]
