"""Decides when and where a serving ring migrates: off a drained site, or to a clearly better placement.

`mesh.daemon.owner.deployment.migration` carries the migration out.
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
from mesh.daemon.owner.planning.changes import STEADY_S, Changes
from mesh.daemon.owner.planning.drafting import assigned
from mesh.daemon.owner.planning.dropped import dropped
from mesh.daemon.owner.planning.former import fits
from mesh.daemon.owner.planning.losses import RingLosses
from mesh.daemon.owner.planning.planning import RingPlanner
from mesh.daemon.owner.ring_state import RingState
from mesh.errors import MeshError
from topology import Constraints, Plan, TopologyError
from topology.replan.keep import STAY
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
            surprise = "its steps take other times than predicted" if self._planning.learning.update() else ""
            surprise = "its drafts are rarely accepted" if self._planning.learning.drafts_fail() else surprise
            plan = ring.plan
            assert plan is not None, "a job that serves has a plan"
            mispredicted = Cause(surprise, REBALANCING) if surprise and requested.rebalance else None
            if (cause := self._cause(plan, requested) or mispredicted) is None:
                drafted = await self._planning.with_fetched_draft(info)
                if drafted is not None and (requested.rebalance or drafted.index == plan.index):
                    return drafted, Cause("its draft model has arrived", DRAFT)
                continue
            own = replace(plan, replicas=())  # replicas migrate independently
            goal = self._on_the_way(plan) if cause.how == DRAIN else None
            try:
                following = goal or await self._planning.elsewhere(info, must=cause.how == DRAIN)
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
            # Only a loss or a drain justifies another shape than was asked for. Predictions may change with any plan.
            if self._lacks(replace(following, predicted=plan.predicted)) > self._lacks(plan):
                continue
            if cause.how == CALIBRATION and (following.index != own.index or _codes(following) != _codes(own)):
                return following, cause
            if cause.how == REBALANCING and self._pays(plan, following):
                return following, cause
            if plan.objective == "latency":
                self._planning.drafts.look_again()
            if cause.how == CALIBRATION:
                renewed = own.judged_as(following)
                ring.amend_plan(self._planning.with_replicas(renewed))

    async def fetch(self, info: ModelInfo, following: Plan, cause: Cause) -> bool:
        """Bring the weights of a move to disk while the ring serves. Returns False if the move has to be planned again.

        The next plan finds the blocks that have arrived, also in a later epoch.
        """
        ring, began, is_drain = self._ring, trio.current_time(), cause.how == DRAIN
        self._pending = None if is_drain else (cause, began)

        def is_wanted() -> bool:
            return bool(self._drained(self._view.recent())) == is_drain and trio.current_time() < began + RECONSIDER_S

        try:
            draft = assigned(self._planning.for_plan(info, following), following, ring)
            if not await prefetch_beside(self._view, ring, following, is_wanted, draft):
                return False
        except MeshError as error:
            logger.warning("job %s stays for now although %s: %s", ring.id, cause.why, error)
            self._pending = None if is_drain else (cause, trio.current_time() + self._backoff.next_s())
            await trio.sleep(AGAIN_S * is_drain)
            return False
        self._backoff.reset()
        if trio.current_time() > began + AGAIN_S and cause.how != DRAFT and not self._is_current(following):
            return False
        self._pending = None
        if cause.how == REBALANCING:
            self._changes.note_move(trio.current_time())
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
        change = requested.rebalance and self._changes.look(snapshot, plan, lost, now, requested.standbys)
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
        return self._lacks(following) < self._lacks(plan) or following.predicted.gain > STAY


def _codes(plan: Plan) -> list[str]:
    return [stage.code for stage in plan.stages]


def _are(names: Sequence[str]) -> str:
    return f"{', '.join(names)} {'is' if len(names) == 1 else 'are'}"
