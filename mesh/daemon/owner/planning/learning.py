"""Lets a serving ring's measured passes replace its plan's predictions, and correct the model's next plans."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Final

import trio

from mesh.daemon.owner.planning.changes import FACTOR
from mesh.daemon.owner.requests.manager import RequestManager
from mesh.daemon.owner.ring_state import RingState
from topology.cache_size import smallest
from topology.replan.measured import MeasuredRing

#: How often at most the plan's figures are replaced: each change goes to the job's watchers and successors.
AMEND_S: Final = 5.0
#: After this long without new passes, plans go by the calibration again.
FORGET_S: Final = 600.0


class Learning:
    """What one ring has learnt from its own steps, over all of its epochs."""

    def __init__(self, ring: RingState, serving: RequestManager) -> None:
        self._ring = ring
        self._serving = serving
        self._amended_s = -math.inf
        self._has_compared = False

    @property
    def measured(self) -> MeasuredRing | None:
        """The last measured ring of the job's model at this owner, unless that was long ago."""
        totals = self._serving.totals
        return totals.measured if trio.current_time() < totals.measured_s + FORGET_S else None

    def update(self) -> bool:
        """Put the latest measurements into the job's plan. Call it often while the ring serves.

        Returns True at most once: if the first measurements are so far off that another placement may be better.
        """
        plan, passes, totals, now = self._ring.plan, self._serving.passes, self._serving.totals, trio.current_time()
        is_due = now >= self._amended_s + AMEND_S and self._serving.last_token_s > self._amended_s
        if plan is None or not is_due or not (steps := passes.steps):
            return False
        self._amended_s = totals.measured_s = now
        totals.measured = MeasuredRing(replace(smallest(plan), why=(), pareto=(), alternatives=(), replicas=()), steps)
        learnt = passes.applied(plan)
        self._ring.amend_plan(learnt)
        is_first, self._has_compared = not self._has_compared, True
        before, after = plan.predicted, learnt.predicted
        pairs = (before.compute_ms, after.compute_ms), (before.drafted_tokens_per_s, after.drafted_tokens_per_s)
        return is_first and any(max(pair) > FACTOR * min(pair) for pair in pairs)
