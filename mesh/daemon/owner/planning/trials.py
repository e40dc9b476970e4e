"""Remembers a ring's last move for speed, and the moves that lost: rules 5 and 6 of `move_rules`. Pure."""

from __future__ import annotations

from typing import NamedTuple

from mesh.daemon.owner.planning.move_rules import PACED_OBJECTIVES, SHUNNED_S, TRIAL_S, is_slower
from mesh.daemon.owner.requests.pace import Pace
from topology import Plan


class _Trial(NamedTuple):
    former: Plan
    former_pace: Pace
    #: The counter of the epoch on trial. Any later epoch has other reasons, such as a loss.
    counter: int


class Trials:
    """The trials of one ring, over all of its epochs."""

    def __init__(self) -> None:
        self._open: _Trial | None = None
        self._serves_since_s: float | None = None
        #: The pace on each set of devices that has lost, and when it did.
        self._lost: dict[frozenset[str], tuple[Pace, float]] = {}

    def begin(self, former: Plan, pace: Pace | None, counter: int) -> None:
        """Record that the ring leaves the plan `former`, where it had this pace, for the epoch `counter`."""
        self._open = _Trial(former, pace, counter) if pace and former.objective in PACED_OBJECTIVES else None
        self._serves_since_s = None

    def way_back(self, plan: Plan, pace: Pace | None, counter: int, now: float) -> Plan | None:
        """The former plan, once, if the serving `plan` has lost its trial. Call it often."""
        if self._serves_since_s is None:
            self._serves_since_s = now
        trial = self._open
        if trial is None or pace is None:
            return None
        self._open = None
        if counter != trial.counter or now > self._serves_since_s + TRIAL_S or not is_slower(pace, trial.former_pace):
            return None
        self._lost[_devices(plan)] = pace, now
        return trial.former

    def shunned_until(self, following: Plan, pace: Pace | None, now: float) -> float | None:
        """When a ring with this pace may try the devices of `following` again; None if it may now."""
        self._lost = {devices: lost for devices, lost in self._lost.items() if now < lost[1] + SHUNNED_S}
        if _devices(following) not in self._lost:
            return None
        lost_pace, lost_s = self._lost[_devices(following)]
        return None if pace and is_slower(pace, lost_pace) else lost_s + SHUNNED_S


def _devices(plan: Plan) -> frozenset[str]:
    return frozenset(shard.key for shard in plan.shards)
