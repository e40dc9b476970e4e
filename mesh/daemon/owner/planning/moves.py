"""Decides when and where a serving ring migrates: off a drained site, or to a clearly better placement.

`move_rules` has the rules for speed, and `mesh.daemon.owner.deployment.migration` carries the migration out.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

import trio

from mesh.common.backoff import Backoff
from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.owner.deployment.migration import by_device, in_place
from mesh.daemon.owner.deployment.prefetch import prefetch_beside
from mesh.daemon.owner.planning.changes import Changes
from mesh.daemon.owner.planning.drafting import assigned
from mesh.daemon.owner.planning.dropped import dropped
from mesh.daemon.owner.planning.estimates import estimate
from mesh.daemon.owner.planning.former import fits, still_fits
from mesh.daemon.owner.planning.losses import RingLosses
from mesh.daemon.owner.planning.move_rules import STEADY_S, margin, pays
from mesh.daemon.owner.planning.planning import RingPlanner
from mesh.daemon.owner.planning.trials import Trials
from mesh.daemon.owner.ring_state import RingState
from mesh.daemon.owner.state.speed import move_in_words
from mesh.errors import MeshError
from topology import Constraints, Plan, TopologyError
from topology.search.draft_stages import is_shaped_by_drafts
from topology.snapshot import Snapshot

logger = logging.getLogger(__name__)

#: How often to look for a reason to move.
LOOK_S: Final = 1.0
#: The delay before the next attempt if no other sites have capacity.
AGAIN_S: Final = 5.0
#: A move is planned again after this long in its transfer. A failed transfer is repeated within the same time.
RECONSIDER_S: Final = 600.0
#: The values of `Cause.how`.
DRAIN, CALIBRATION, REBALANCING, DRAFT = "drain", "calibration", "rebalancing", "draft model"


class Cause(NamedTuple):
    """The cause of a migration, for the job's recovery log: what happened, and how it was noticed."""

    why: str
    how: str


_UNDO: Final = Cause("its last move has made it slower", REBALANCING)


class Moves:
    """Decides when one ring should migrate to other devices, and to which plan, over all of the ring's epochs.

    `wake()` wakes sites for a ring that has to leave its own and has nowhere to go.
    """

    def __init__(
        self,
        ring: RingState,
        view: ClusterView,
        planning: RingPlanner,
        losses: RingLosses,
        wake: Callable[[], Awaitable[None]],
    ) -> None:
        self._wake = wake
        self._ring = ring
        self._view = view
        self._planning = planning
        self._losses = losses
        self._changes = Changes()
        self._trials = Trials()
        #: The target plan of the last drain, and the counter of the epoch that takes the next step towards it.
        self._goal: tuple[Plan, int] | None = None
        #: The cause of a move that is to be planned again, and when.
        self._pending: tuple[Cause, float] | None = None
        self._backoff = Backoff(AGAIN_S, RECONSIDER_S)
        self._losses_seen = 0

    async def wait(self, info: ModelInfo) -> tuple[Plan, Cause]:
        """Wait until the ring should migrate. Returns the next plan, and the cause of the migration."""
        ring, requested, logged = self._ring, self._ring.wanted, ""
        if requested.rebalance and ring.recovery_log.losses > self._losses_seen:
            self._losses_seen = ring.recovery_log.losses
            self._pending = (
                Cause("it has recovered with the weights at hand", REBALANCING),
                trio.current_time() + STEADY_S,
            )
        while True:
            await trio.sleep(LOOK_S)
            assert ring.plan is not None, "a job that serves has a plan"
            self._planning.learning.watch(ring.plan, self._view.recent())
            surprise = "its steps take other times than predicted" if self._planning.learning.update() else ""
            surprise = "its drafts are rarely accepted" if self._planning.learning.drafts_fail() else surprise
            plan = ring.plan
            if (former := self._way_back(plan)) is not None:
                return former, _UNDO
            mispredicted = Cause(surprise, REBALANCING) if surprise and requested.rebalance else None
            if (cause := self._cause(plan, requested) or mispredicted) is None:
                drafted = await self._planning.with_fetched_draft(info)
                if drafted is not None and (requested.rebalance or drafted.index == plan.index):
                    return drafted, Cause("its draft model has arrived", DRAFT)
                continue
            own = replace(plan, replicas=())  # replicas migrate independently
            goal = self._on_the_way(plan) if cause.how == DRAIN else None
            try:
                following = goal or await self._plan_for(cause, info)
            except (TopologyError, MeshError) as error:
                if logged != str(error):
                    logger.warning("job %s stays for now although %s: %s", ring.id, cause.why, error)
                logged = str(error)
                again_at = trio.current_time() + AGAIN_S
                if cause.how == DRAIN:
                    await self._wake()
                await trio.sleep_until(again_at)
                continue
            if cause.how == DRAIN:
                self._goal = following, ring.counter + 1
                return following, cause
            ring.speed.remedy = "no other placement is clearly faster" if requested.rebalance else ""
            # Only a loss or a drain justifies another shape than was asked for. Predictions may change with any plan.
            if self._lacks(replace(following, predicted=plan.predicted)) > self._lacks(plan):
                continue
            if cause.how == CALIBRATION and (following.index != own.index or _codes(following) != _codes(own)):
                if requested.rebalance:
                    return following, cause
                continue
            if cause.how == REBALANCING and self._pays(plan, following) and not self._defers(following, cause):
                return following, cause
            if plan.objective == "latency":
                self._planning.drafts.look_again()
            if cause.how == CALIBRATION:
                renewed = own.judged_as(following)
                ring.amend_plan(self._planning.with_replicas(renewed))

    async def _plan_for(self, cause: Cause, info: ModelInfo) -> Plan:
        if cause.how == REBALANCING:
            return await self._planning.faster(info, margin(self._planning.learning.pace))
        return await self._planning.elsewhere(info, must=cause.how == DRAIN)

    def _way_back(self, plan: Plan) -> Plan | None:
        """The plan before the last move, if that move has lost its trial and the ring can still go back."""
        ring, now = self._ring, trio.current_time()
        former = self._trials.way_back(plan, self._planning.learning.pace, ring.counter, now)
        if former is None or self._planning.sizing.is_outgrown(former):
            return None
        former = replace(former, replicas=(), displaces=())
        held_bytes = replace(plan, replicas=()).needed_bytes
        snapshot = self._view.snapshot().without(self._losses.sites(now)).with_freed(held_bytes)
        if not still_fits(former, snapshot, ring.wanted):
            return None
        return in_place(by_device(former), plan)

    def _defers(self, following: Plan, cause: Cause) -> bool:
        """Put off a move to devices that have lost a trial. Returns whether it did."""
        until_s = self._trials.shunned_until(following, self._planning.learning.pace, trio.current_time())
        if until_s is not None:
            self._pending = cause, until_s
        return until_s is not None

    async def fetch(self, info: ModelInfo, following: Plan, cause: Cause) -> bool:
        """Bring the weights of a move to disk while the ring serves. Returns False if the move has to be planned again.

        The next plan finds the blocks that have arrived, also in a later epoch.
        """
        ring, began, is_drain = self._ring, trio.current_time(), cause.how == DRAIN
        self._pending = None if is_drain else (cause, began)
        plan = ring.plan
        assert plan is not None, "a job that serves has a plan"
        ring.speed.remedy = move_in_words(plan, following)
        is_for_slow_device = cause.how == REBALANCING and bool(ring.speed.devices)

        def is_wanted() -> bool:
            self._planning.learning.watch(plan, self._view.recent())
            if is_for_slow_device and not ring.speed.devices:
                return False
            return bool(self._drained(self._view.recent())) == is_drain and trio.current_time() < began + RECONSIDER_S

        try:
            draft = assigned(self._planning.for_plan(info, following), following, ring)
            if not await prefetch_beside(self._view, ring, following, is_wanted, draft):
                return False
        except MeshError as error:
            logger.warning("job %s stays for now although %s: %s", ring.id, cause.why, error)
            ring.speed.remedy = "the weights for a move have not arrived"
            self._pending = None if is_drain else (cause, trio.current_time() + self._backoff.next_s())
            await trio.sleep(AGAIN_S * is_drain)
            return False
        self._backoff.reset()
        if trio.current_time() > began + AGAIN_S and cause.how != DRAFT and not self._is_current(following):
            return False
        self._pending = None
        if cause.how == REBALANCING:
            self._changes.note_move(trio.current_time())
            if cause != _UNDO and self._lacks(following) == self._lacks(plan) and following.model == plan.model:
                self._trials.begin(plan, self._planning.learning.pace, ring.counter + 1)
        return True

    def _is_current(self, following: Plan) -> bool:
        """Whether a plan still has its memory and holds the running requests, after a long transfer."""
        assert self._ring.plan is not None, "a job that serves has a plan"
        snapshot = self._view.snapshot().with_freed(self._ring.plan.needed_bytes)
        return fits(following, snapshot) and not self._planning.sizing.is_outgrown(following)

    def _on_the_way(self, plan: Plan) -> Plan | None:
        """The final plan of an unfinished migration off a drained site, if `plan` is an intermediate step towards it.

        All sites of that final plan must still be usable. Planning again might choose another target, and waste the
        step already taken.
        """
        if self._goal is None or self._goal[1] != self._ring.counter:
            return None
        goal = in_place(by_device(self._goal[0]), plan)
        there = {site.name for site in self._view.recent().sites if not site.drained}
        used = {*goal.sites, *(standby.site for standby in goal.standbys)}
        return goal if goal.stages != plan.stages and used <= there - self._losses.sites(trio.current_time()) else None

    def _cause(self, plan: Plan, requested: Constraints) -> Cause | None:
        snapshot, now = self._view.recent(), trio.current_time()
        lost = self._losses.sites(now) | self._ring.standbys.failed
        met = self._planning.learning.with_met_links(snapshot)
        change = requested.rebalance and self._changes.look(met, plan, lost, now, requested.standbys)
        # The cached snapshot may be from before a site woke.
        if self._drained(snapshot) and (drained := self._drained(self._view.snapshot())):
            return Cause(f"{_are(drained)} drained", DRAIN)
        if self._pending is not None and now >= self._pending[1]:
            (cause, _), self._pending = self._pending, None
            return cause
        if calibrated := self._planning.calibrated():
            return Cause(f"{_are(calibrated)} calibrated now", CALIBRATION)
        if requested.rebalance and not change and (link := self._planning.slow_link(plan)):
            return Cause(f"{link} is slow", CALIBRATION)
        return Cause(change, REBALANCING) if change else None

    def _drained(self, snapshot: Snapshot) -> list[str]:
        return [site.name for site in snapshot.sites if site.drained and site.name in self._ring.sites]

    def _lacks(self, plan: Plan) -> tuple[int, int]:
        """A sort key for how far a plan is from what was requested: unmet constraints, then missing standbys."""
        working = self._ring.standbys.without_failed(plan)
        return len(dropped(self._ring.wanted, working, rings=1)), -len(working.standbys)

    def _pays(self, plan: Plan, following: Plan) -> bool:
        """Whether migrating from `plan` to `following` is worthwhile.

        It is if the new plan restores lost standbys or unmet constraints, or else is clearly better. Always False if it
        would evict another job, or give up a context that requests use.
        """
        is_too_short = following.context < plan.context and self._planning.sizing.keeps_context
        if following.displaces or is_too_short or self._lacks(following) > self._lacks(plan):
            return False
        old, new = ({shard.key for shard in each.shards} for each in (plan, following))
        if (new < old and is_shaped_by_drafts(plan)) or (new > old and is_shaped_by_drafts(following)):
            return True  # the planner has its own margins for that
        if self._lacks(following) < self._lacks(plan):
            return True
        return pays(following.predicted.gain, self._planning.learning.pace, self._pause_s(plan, following))

    def _pause_s(self, plan: Plan, following: Plan) -> float:
        """The longest that a move would stop answers: to load its weights, and to compute their texts again."""
        positions = self._planning.learning.positions
        move = estimate(self._view.recent(), self._ring, following, loaded=plan.stages, positions=positions)
        return max(move.seconds - move.transfer.seconds, 0.0)


def _codes(plan: Plan) -> list[str]:
    return [stage.code for stage in plan.stages]


def _are(names: Sequence[str]) -> str:
    return f"{', '.join(names)} {'is' if len(names) == 1 else 'are'}"
