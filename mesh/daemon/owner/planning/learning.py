"""Lets a serving ring's measured passes replace its plan's predictions, and correct the model's next plans."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Final

import trio

from mesh.daemon.owner.planning.changes import FACTOR
from mesh.daemon.owner.planning.move_rules import is_link_slow
from mesh.daemon.owner.requests.manager import RequestManager
from mesh.daemon.owner.requests.pace import Pace
from mesh.daemon.owner.requests.pass_log import PassLog
from mesh.daemon.owner.ring_state import RingState
from mesh.daemon.owner.state.speed import slow_devices
from topology.cache_size import smallest
from topology.network.encodings import coded_bytes
from topology.plan import Plan
from topology.replan.measured import MeasuredRing
from topology.search.draft_stages import is_shaped_by_drafts
from topology.snapshot import Link, Snapshot

#: How often at most the plan's figures are replaced: each change goes to the job's watchers and successors.
AMEND_S: Final = 5.0
#: After this long without new passes, plans go by the calibration again.
FORGET_S: Final = 600.0
#: Drafts are rarely accepted if they give less than this share of the tokens. Each further fall by `_STEP` counts anew.
_RARE, _STEP = 0.35, 0.05


class Learning:
    """What one ring has learnt from its own steps, over all of its epochs."""

    def __init__(self, ring: RingState, serving: RequestManager) -> None:
        self._ring = ring
        self._serving = serving
        self._amended_s = -math.inf
        #: For each pair of sites with a slow link: the round trip that frames met, and when they last did.
        self._met_rtts_s: dict[frozenset[str], tuple[float, float]] = {}
        #: The least time that each link of the ring was expected to take in the epoch `_expected_in`.
        self._expected_s: dict[tuple[str, str], float] = {}
        self._expected_in = 0
        self._has_compared = self._lacks_drafter = False
        #: The highest acceptance rate to plan with. Counted rates flatter a drafter, whose doubtful drafts stay unsent.
        self.max_chance = 1.0

    @property
    def measured(self) -> MeasuredRing | None:
        """The last measured ring of the job's model at this owner, unless that was long ago."""
        totals = self._serving.totals
        return totals.measured if trio.current_time() < totals.measured_s + FORGET_S else None

    @property
    def pace(self) -> Pace | None:
        """The ring's pace in this epoch, unless it has had too few tokens, or none for long."""
        return self._serving.paces.pace if trio.current_time() < self._serving.last_token_s + FORGET_S else None

    @property
    def positions(self) -> int:
        """How many tokens of running requests a move would compute again."""
        return self._serving.positions

    def watch(self, plan: Plan, snapshot: Snapshot) -> None:
        """Note which of the serving ring's devices and links are slow. Call it before `update`."""
        speed, devices = self._ring.speed, slow_devices(plan, snapshot)
        if speed.devices and not devices:
            self._serving.passes = PassLog(len(plan.stages))
        speed.devices = devices
        # A slow machine is also late to read its frames.
        speed.links_s = {} if devices else self._watch_links(plan, snapshot)
        if not speed.line:
            speed.remedy = ""

    def _watch_links(self, plan: Plan, snapshot: Snapshot) -> dict[tuple[str, str], float]:
        """Remember the links that are slower than their probes. Returns those that have slowed in this epoch."""
        if (pace := self.pace) is None:
            return {}
        if self._expected_in != self._ring.counter:
            self._expected_in, self._expected_s = self._ring.counter, {}
        sites = [stage.rank0.site for stage in plan.stages]
        hops = list(zip(sites, (*sites[1:], sites[0]), strict=True))
        known = {pair: met for pair, met in self._met_rtts_s.items() if pair not in map(frozenset, hops)}
        slow_s = {}
        for hop, stage, frame_s in zip(hops, plan.stages, pace.links_s, strict=False):
            link = snapshot.link(*hop)
            if link is None or not link.reachable or link.bandwidth <= 0:
                continue
            expected_s = link.rtt_s / 2 + pace.streams * coded_bytes(plan.model, stage.code) / link.bandwidth
            self._expected_s[hop] = min(expected_s, self._expected_s.get(hop, math.inf))
            if is_link_slow(frame_s, self._expected_s[hop]):
                slow_s[hop] = frame_s
            if is_link_slow(frame_s, expected_s):
                rtt_s, _ = known.get(frozenset(hop), (link.rtt_s, 0.0))
                # Plans count half a round trip for each hop, and a ring of two crosses its link twice.
                added_s = (frame_s - expected_s) * (1 if hop[::-1] in hops else 2)
                known[frozenset(hop)] = rtt_s + added_s, self._serving.last_token_s
        self._met_rtts_s = known
        return slow_s

    def with_met_links(self, snapshot: Snapshot) -> Snapshot:
        """The snapshot with each link as slow as the ring's frames have lately found it."""
        now = trio.current_time()
        rtts_s = {pair: rtt_s for pair, (rtt_s, at) in self._met_rtts_s.items() if now < at + FORGET_S}

        def met(link: Link) -> Link:
            rtt_s = rtts_s.get(frozenset((link.source, link.target)), 0.0)
            return replace(link, rtt_s=rtt_s) if rtt_s > link.rtt_s else link

        return replace(snapshot, links=tuple(map(met, snapshot.links))) if rtts_s else snapshot

    def drafts_fail(self) -> bool:
        """Update `max_chance` from a ring that may have stages only for its drafts. Returns whether to plan again."""
        plan, share = self._ring.plan, self._serving.passes.accepted_share
        if plan is None or share is None or len(plan.stages) == 1 or not is_shaped_by_drafts(plan):
            return False
        if not plan.model.has_drafter:  # its draft model may yet come back, and is not to blame
            was_told, self._lacks_drafter = self._lacks_drafter, True
            return not was_told
        if share < min(_RARE, self.max_chance - _STEP):
            self.max_chance = share
            return True
        if share > _RARE + _STEP:
            self.max_chance = 1.0
        return False

    def update(self) -> bool:
        """Put the latest measurements into the job's plan. Call it often while the ring serves.

        Returns True at most once: if the first measurements are so far off that another placement may be better.
        """
        plan, passes, totals, now = self._ring.plan, self._serving.passes, self._serving.totals, trio.current_time()
        is_due = now >= self._amended_s + AMEND_S and self._serving.last_token_s > self._amended_s
        if plan is None or not is_due or not (steps := passes.steps):
            return False
        self._amended_s = now
        learnt = passes.applied(plan)
        self._ring.amend_plan(learnt)
        if self._ring.speed.line:
            return False  # these passes show a fault, and not what the model costs
        totals.measured_s = now
        totals.measured = MeasuredRing(replace(smallest(plan), why=(), pareto=(), alternatives=(), replicas=()), steps)
        is_first, self._has_compared = not self._has_compared, True
        before, after = plan.predicted, learnt.predicted
        pairs = (before.compute_ms, after.compute_ms), (before.drafted_tokens_per_s, after.drafted_tokens_per_s)
        return is_first and any(max(pair) > FACTOR * min(pair) for pair in pairs)
