"""Lets a serving ring's measured passes replace its plan's predictions, and correct the model's next plans."""

from __future__ import annotations

import math
from collections import deque
from dataclasses import replace
from typing import Final

import trio

from mesh.daemon.owner.decision.move_rules import FACTOR
from mesh.daemon.owner.planning.links import MetLinks
from mesh.daemon.owner.requests.ring_traffic import RingTraffic
from mesh.daemon.owner.ring_state import RingState
from mesh.daemon.owner.state.speed import slow_devices
from mesh.daemon.owner.timing import FRESH_S, OUTAGE_S, STEADY_S
from mesh.daemon.serving.pace import Pace
from topology.cache_size import smallest
from topology.plan import Plan
from topology.replan.measured import MeasuredRing
from topology.snapshot import Snapshot

#: How often at most the plan's figures are replaced: each change goes to the job's watchers and successors.
AMEND_S: Final = FRESH_S
#: Passes correct plans only once they are this old. By then a device or a link that has slowed them is known.
CONFIRM_S: Final = STEADY_S / 3


class Learning:
    """What one ring has learnt from its own steps, over all of its epochs."""

    def __init__(self, ring: RingState, serving: RingTraffic) -> None:
        self._ring = ring
        self._serving = serving
        self._amended_s = -math.inf
        #: The measurements that are younger than `CONFIRM_S`, with their times.
        self._unconfirmed: deque[tuple[float, MeasuredRing]] = deque()
        self.links = MetLinks()
        self._has_compared = False

    @property
    def measured(self) -> MeasuredRing | None:
        """The last measured ring of the job's model at this owner, unless that was long ago."""
        totals = self._serving.totals
        return totals.measured if trio.current_time() < totals.measured_s + OUTAGE_S else None

    @property
    def pace(self) -> Pace | None:
        """The ring's pace on its present devices and speeds, unless it has had too few tokens, or none for long."""
        return self._serving.pace

    @property
    def last_pace(self) -> Pace | None:
        """The latest pace that the ring has had anywhere, which tells its noise and its load."""
        return self._serving.last_pace

    @property
    def is_idle(self) -> bool:
        """Whether the ring has no request."""
        return not self._serving.load

    @property
    def positions(self) -> int:
        """How many tokens of running requests a move would compute again."""
        return self._serving.positions

    def watch(self, plan: Plan, snapshot: Snapshot) -> None:
        """Note which of the serving ring's devices and links are slow. Call it before `update`."""
        speed, devices = self._ring.speed, slow_devices(plan, snapshot)
        before = speed.devices, bool(speed.links_s)
        speed.devices = devices
        self.links.observe(plan, snapshot, self._serving.last_pass, trio.current_time())
        if devices:
            self.links.excuse()
        speed.links_s = self.links.latencies_s(trio.current_time())
        speed.links_slowdown = self.links.slowdown(trio.current_time())
        if (speed.devices, bool(speed.links_s)) != before:
            self.forget_pace()
        if speed.line:
            self._unconfirmed.clear()
            return
        speed.remedy = ""
        if any(before):
            self._serving.forget_passes()

    def forget_pace(self) -> None:
        """Measure the pace anew, because a speed has changed. A move must not be judged by a pace from before that."""
        self._serving.forget_pace()

    def update(self) -> bool:
        """Put the latest measurements into the job's plan. Call it often while the ring serves.

        Returns True at most once: if the first measurements are so far off that another placement may be better.
        """
        plan, passes, totals, now = self._ring.plan, self._serving.passes, self._serving.totals, trio.current_time()
        while self._unconfirmed and now >= self._unconfirmed[0][0] + CONFIRM_S:
            totals.measured_s, totals.measured = self._unconfirmed.popleft()
        is_due = now >= self._amended_s + AMEND_S and self._serving.last_token_s > self._amended_s
        if plan is None or not is_due or not (steps := passes.steps):
            return False
        self._amended_s = now
        learnt = passes.applied(plan)
        self._ring.amend_plan(learnt)
        if self._ring.speed.line:
            return False  # these passes show a fault, and not what the model costs
        bare = replace(smallest(plan), why=(), pareto=(), alternatives=())
        self._unconfirmed.append((now, MeasuredRing(bare, steps)))
        is_first, self._has_compared = not self._has_compared, True
        before, after = plan.predicted, learnt.predicted
        pairs = (before.compute_ms, after.compute_ms), (before.drafted_tokens_per_s, after.drafted_tokens_per_s)
        return is_first and any(max(pair) > FACTOR * min(pair) for pair in pairs)
