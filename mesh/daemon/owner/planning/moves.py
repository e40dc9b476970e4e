"""Decides when and where a serving ring migrates: off a drained site, or to a clearly better placement.

`move_rules` has the rules for speed, and `mesh.daemon.owner.deployment.migration` carries the migration out.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

import trio

from mesh.common.backoff import Backoff
from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.owner.deployment.migration import by_device, in_place
from mesh.daemon.owner.deployment.prefetch import prefetch_beside
from mesh.daemon.owner.dropped import dropped
from mesh.daemon.owner.planning.capacity import answering, free_units, priced_devices
from mesh.daemon.owner.planning.changes import Changes
from mesh.daemon.owner.planning.drafting import assigned
from mesh.daemon.owner.planning.encodings import slow_lossless_hop
from mesh.daemon.owner.planning.estimates import estimate
from mesh.daemon.owner.planning.former import fits, still_fits
from mesh.daemon.owner.planning.losses import RingLosses
from mesh.daemon.owner.planning.move_rules import (
    STEADY_S,
    compares_with_one_device,
    gain_alone,
    has_changed,
    margin,
    pays,
    planned_streams,
    replan_in_s,
)
from mesh.daemon.owner.planning.planning import MoveTerms, RingPlanner
from mesh.daemon.owner.planning.trials import Trials, devices_of
from mesh.daemon.owner.ranking import Change, may_move_for_speed
from mesh.daemon.owner.ring_state import RingState
from mesh.daemon.owner.state.speed import move_in_words
from mesh.daemon.serving.pass_log import MIN_S
from mesh.errors import MeshError
from topology import Constraints, Plan, TopologyError
from topology.plan import device_of
from topology.replan.keep import TOLERANCE
from topology.search.draft_stages import is_shaped_by_drafts
from topology.search.rings.objective import DEFAULT, goal_of
from topology.snapshot import Snapshot
from topology.survival.losses import shared_domains
from topology.weights.rules import crawls
from topology.workers import WorkerState

logger = logging.getLogger(__name__)

#: How often to look for a reason to move.
LOOK_S: Final = 1.0
#: The delay before the next attempt if no other sites have capacity.
AGAIN_S: Final = 5.0
#: A move is planned again after this long in its transfer. A failed transfer is repeated within the same time.
RECONSIDER_S: Final = 600.0
#: The values of `Cause.how`.
DRAIN, CALIBRATION, REBALANCING, DRAFT = "drain", "calibration", "rebalancing", "draft model"
CONTEXT: Final = "context"


class Cause(NamedTuple):
    """The cause of a migration, for the job's recovery log: what happened, and how it was noticed."""

    why: str
    how: str

    @property
    def change(self) -> Change:
        """Its rank among the changes of the job's rings."""
        return Change.FORCED_MOVE if self.how in (DRAIN, CONTEXT) else Change.SPEED


_UNDO: Final = Cause("its last move has made it slower", REBALANCING)
_STILL_SLOW: Final = Cause("another placement is faster", REBALANCING)
_ALONE: Final = Cause("it is slower than one of its devices alone", REBALANCING)
_LONGER: Final = Cause("there may be room for its context", CONTEXT)
_FREE: Final = Cause("free devices are as good", REBALANCING)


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
        #: How often each device has lost a move's new worker since the last move, and the time of the next attempt.
        self._lost_on = Counter[str]()
        self._retry, self._retry_at = Backoff(LOOK_S, RECONSIDER_S), 0.0
        self._losses_seen = 0
        self._epoch_seen = 0
        #: When gossip or the ring's frames last showed a lasting change.
        self._changed_s = 0.0
        #: The last epoch that was planned again for the encoding of a link.
        self._encoded_in: int | None = None
        #: From when on the ring looks for free devices, if it has rented ones.
        self._seeks_free_at = math.inf
        #: When the ring next compares its pace with one device, and since when it has been slower than that.
        self._compares_at = 0.0
        self._slower_since = math.inf
        #: When the present epoch began to serve.
        self._began_s = 0.0
        #: The free memory in which a ring with too short a context has last looked for room.
        self._searched: dict[str, int] = {}
        #: The doubted GPUs that a plan has done without.
        self._left_out: frozenset[str] = frozenset()
        #: The cause of the move whose workers load. If the epoch ends for another reason, the next one plans it again.
        self.unfinished: Cause | None = None

    async def wait(self, info: ModelInfo) -> tuple[Plan, Cause]:
        """Wait until the ring should migrate. Returns the next plan, and the cause of the migration."""
        ring, requested, logged = self._ring, self._ring.wanted, ""
        if ring.counter != self._epoch_seen:
            self._epoch_seen = ring.counter
            ring.speed.remedy = ""  # any move is over
            self._began_s = trio.current_time()
            self._seeks_free_at = self._began_s + STEADY_S
            self._compares_at = 0.0
            if self.unfinished is None:
                self._lost_on.clear()
                self._retry.reset()
            elif self.unfinished.how != DRAIN:
                self._pending = self.unfinished, max(self._began_s, self._retry_at)
            self.unfinished = None
        if requested.rebalance and ring.recovery_log.losses > self._losses_seen:
            self._losses_seen = ring.recovery_log.losses
            self._changed_s = trio.current_time()
            self._plan_in(STEADY_S, Cause("it has recovered with the weights at hand", REBALANCING))
        while True:
            await trio.sleep(LOOK_S)
            assert ring.plan is not None, "a job that serves has a plan"
            self._planning.learning.watch(ring.plan, self._view.recent())
            self._follow_passes()
            self._follow_requests(ring.plan)
            plan = ring.plan
            is_free = may_move_for_speed(ring.id, ring.job.ring_facts)
            if is_free and (former := self._way_back(plan)) is not None:
                return former, _UNDO
            cause = self._cause(plan, requested)
            if not is_free and (cause is None or cause.change is Change.SPEED):
                self._pending = self._pending if cause is None else (cause, 0.0)
                continue
            if cause is not None and cause.how == DRAIN and trio.current_time() < self._retry_at:
                continue
            if cause is None:
                if requested.rebalance and (alone := await self._faster_alone(info, plan)) is not None:
                    return alone, _ALONE
                drafted = await self._planning.with_fetched_draft(info)
                if drafted is not None and (requested.rebalance or drafted.index == plan.index):
                    return drafted, Cause("its draft model has arrived", DRAFT)
                continue
            goal = self._on_the_way(plan) if cause.how == DRAIN else None
            try:
                following = goal or await self._plan_for(cause, info, plan)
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
            if cause == _LONGER:
                is_too_slow = crawls(following.predicted.request_ms, plan.predicted.request_ms)
                if not (following.displaces or is_too_slow) and self._lacks(following) <= self._lacks(plan):
                    return following, cause
                continue
            if cause == _ALONE:  # its transfer has failed
                self._compares_at = 0.0
                continue
            if cause == _FREE:
                if not self._is_rented(following) and self._is_possible(plan, following):
                    return following, cause
                continue
            ring.speed.remedy = "no other placement is clearly faster" if requested.rebalance else ""
            shunned = self._shunned()
            if ring.speed.line or shunned or following.predicted.gain > TOLERANCE:
                self._plan_in(replan_in_s(self._stayed_s), cause if cause.how == REBALANCING else _STILL_SLOW)
            # Only a loss or a drain justifies another shape than was asked for. Predictions may change with any plan.
            if self._lacks(replace(following, predicted=plan.predicted)) > self._lacks(plan):
                continue
            if cause.how == CALIBRATION and (following.index != plan.index or _codes(following) != _codes(plan)):
                if requested.rebalance:
                    return following, cause
                continue
            if cause.how == REBALANCING and self._pays(plan, following):
                return following, cause
            if plan.objective == "latency":
                self._planning.drafts.look_again()
            if cause.how == CALIBRATION:
                ring.amend_plan(plan.judged_as(following))

    def note_lost(self, cause: Cause, workers: Collection[str]) -> None:
        """Have a move tried again whose new `workers` were lost, and without a device on which that has repeated."""
        self._lost_on.update(set(map(device_of, workers)))
        self._retry_at = trio.current_time() + self._retry.next_s()
        if cause.how != DRAIN:
            self._pending = cause, self._retry_at

    def _failing(self, plan: Plan) -> frozenset[str]:
        """The devices outside a ring that have lost a move's new worker more than once, until `RECONSIDER_S` later."""
        if trio.current_time() > self._retry_at + RECONSIDER_S:
            return frozenset()
        return frozenset(device for device, losses in self._lost_on.items() if losses > 1) - devices_of(plan)

    def _follow_passes(self) -> None:
        """Have the ring planned again if its passes differ much from the plan's predictions."""
        learning = self._planning.learning
        now = trio.current_time()
        # The first measurement covers a part of the time that a change has to last.
        wait_s = STEADY_S - MIN_S
        if learning.update() and (self._pending is None or self._pending[1] > now + wait_s):
            self._changed_s = now
            self._plan_in(wait_s, Cause("its steps take other times than predicted", REBALANCING))
        if learning.drafts_fail():
            self._changed_s = now
            self._plan_in(0.0, Cause("its drafts are rarely accepted", REBALANCING))

    async def _faster_alone(self, info: ModelInfo, plan: Plan) -> Plan | None:
        """The plan on one of the ring's devices, if it is time to compare, and the ring's pace is clearly worse."""
        now = trio.current_time()
        pace = self._planning.learning.pace
        if pace is None or now < self._compares_at:
            return None
        stayed_s = now - max(self._changed_s, self._began_s)
        self._compares_at = now + replan_in_s(0.0 if self._ring.speed.line else stayed_s)
        alone = await self._planning.alone(info, self._shunned()) if compares_with_one_device(plan, pace) else None
        if alone is None or not self._is_possible(plan, alone):
            self._slower_since = math.inf
            return None
        gain = gain_alone(plan, pace, alone, counts_request=goal_of(self._ring.wanted) == DEFAULT)
        if not pays(gain, pace, pause_s=self._pause_s(plan, alone), stayed_s=stayed_s):
            self._slower_since = math.inf
            return None
        self._slower_since = min(self._slower_since, now)
        if now < self._slower_since + STEADY_S:
            self._compares_at = self._slower_since + STEADY_S
            return None
        self._slower_since = math.inf
        if not self._ring.speed.devices:  # plans know of a slowdown, and of its end
            self._trials.defeat(plan, pace, now)
        return alone

    def _follow_requests(self, plan: Plan) -> None:
        """Have the ring planned again if its typical request has changed. The plan passes that on to successors."""
        typical = self._planning.typical
        if typical is not None and has_changed(typical, plan.typical, self._ring.owner):
            self._ring.amend_plan(replace(plan, typical=typical))
            if self._pending is None:
                self._changed_s = trio.current_time()
                self._plan_in(self._changes.wait_s(self._changed_s), Cause("its requests have changed", REBALANCING))

    def _plan_in(self, seconds: float, cause: Cause) -> None:
        """Have the ring planned again after so many seconds, if it may move."""
        if self._ring.wanted.rebalance:
            self._pending = cause, trio.current_time() + seconds

    @property
    def _stayed_s(self) -> float:
        return trio.current_time() - self._changed_s

    def _shunned(self) -> list[frozenset[str]]:
        return self._trials.shunned(self._planning.learning.pace, trio.current_time())

    async def _plan_for(self, cause: Cause, info: ModelInfo, plan: Plan) -> Plan:
        if cause.how == DRAIN:
            return await self._off_drained_sites(info, plan)
        if cause == _LONGER and (quarantined := self._losses.sites(trio.current_time())):
            self._losses.pardon(await answering(self._view, filter(self._view.alive, quarantined)))
        terms = MoveTerms()
        if cause.how == REBALANCING:
            pace = self._planning.learning.last_pace
            streams = planned_streams(plan.objective, pace, is_slow=bool(self._ring.speed.line))
            terms = MoveTerms(margin(pace), streams, idle=cause == _FREE)
        shunned = frozenset[str]().union(*self._shunned()).difference(plan.needed_bytes)
        shunned |= (set(map(device_of, self._ring.standbys.failed)) - devices_of(plan)) | self._failing(plan)
        if cause.change is Change.SPEED:
            shunned |= self._held_for_siblings(cause) - devices_of(plan)
        elsewhere = partial(self._planning.elsewhere, info, must=False)
        following = await elsewhere(terms=terms, shunned=shunned)
        if not (doubted := self._doubted_members(plan, following)):
            return following
        self._left_out = doubted
        plans = [await elsewhere(terms=terms, shunned=shunned | doubted)]
        if not any(stage.is_group for stage in plan.stages):  # else the gain would not be over the present plan
            plans.append(await elsewhere(terms=terms._replace(without_groups=True), shunned=shunned))
        return max(plans, key=lambda each: each.predicted.gain)

    def _doubted_members(self, plan: Plan, following: Plan) -> frozenset[str]:
        """All doubted GPUs (rule 10), if one of them would join a group at a site of the ring; else none."""
        doubted = self._losses.doubted_devices(trio.current_time()) - devices_of(plan)
        groups = (stage for stage in following.stages if stage.is_group and stage.rank0.site in plan.sites)
        members = (device_of(shard.key) for stage in groups for shard in stage.shards)
        return frozenset() if doubted.isdisjoint(members) else doubted

    def _held_for_siblings(self, cause: Cause) -> frozenset[str]:
        """The devices on which other rings have idle workers (rule 8). If there are any, the ring plans again later."""
        siblings = {other.id for other in self._ring.job.rings if other is not self._ring}
        held = frozenset(
            f"{site.name}/{device}"
            for site in self._view.recent().sites
            for worker in self._view.workers(site.name)
            if worker.ring in siblings and worker.state is WorkerState.IDLE
            for device in (device_of(worker.device), *worker.members)
        )
        if held:
            self._plan_in(STEADY_S, cause)
        return held

    async def _off_drained_sites(self, info: ModelInfo, plan: Plan) -> Plan:
        """The plan that follows `plan` in a drain. Raises TopologyError and MeshError.

        If no other plan fits, or keeps the job's constraints, the quarantine of lost sites that answer again ends. In a
        rolling restart the previous site is such a site, whenever it has stopped before the ring had left it.
        """
        elsewhere = partial(self._planning.elsewhere, info, must=True)
        if failing := self._failing(plan):
            with suppress(TopologyError):
                return await elsewhere(shunned=failing)
        if quarantined := self._losses.sites(trio.current_time()):
            with suppress(TopologyError):
                following = await elsewhere()
                if self._lacks(following) <= self._lacks(plan):
                    return following
            self._losses.pardon(await answering(self._view, quarantined))
        return await elsewhere()

    def _way_back(self, plan: Plan) -> Plan | None:
        """The plan before the last move, if that move has lost its trial and the ring can still go back."""
        ring, now = self._ring, trio.current_time()
        self._trials.watch(self._view.recent())
        former = self._trials.way_back(plan, self._planning.learning.pace, now)
        if former is None or self._planning.sizing.is_outgrown(former):
            return None
        former = replace(former, displaces=())
        snapshot = self._view.snapshot().without(self._losses.sites(now)).without_workers({ring.id})
        if not still_fits(former, snapshot, ring.wanted) or devices_of(former) & ring.job.devices_beside(ring):
            return None
        return in_place(by_device(former), plan)

    async def fetch(self, info: ModelInfo, following: Plan, cause: Cause) -> bool:
        """Bring the weights of a move to disk while the ring serves. Returns False if the move has to be planned again.

        The next plan finds the blocks that have arrived, also in a later epoch.
        """
        ring, began, is_drain = self._ring, trio.current_time(), cause.how == DRAIN
        self._pending = None if is_drain else (cause, began)
        plan = ring.plan
        assert plan is not None, "a job that serves has a plan"
        ring.speed.remedy = move_in_words(plan, following)
        was_slow = cause.how == REBALANCING and bool(ring.speed.line)

        def is_wanted() -> bool:
            self._planning.learning.watch(plan, self._view.recent())
            if (was_slow and not ring.speed.line) or (cause == _LONGER and self._has_more_room()):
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
        while cause == _FREE and not self._planning.learning.is_idle:
            if not is_wanted():
                return False
            await trio.sleep(LOOK_S)
        if trio.current_time() > began + AGAIN_S and cause.how != DRAFT and not self._is_current(following):
            return False
        self._pending = None
        if cause.how == REBALANCING:
            self._changes.note_move(trio.current_time())
            leaves_slow_group = was_slow and any(stage.is_group for stage in plan.stages)
            is_on_trial = cause != _UNDO and not leaves_slow_group and self._lacks(following) == self._lacks(plan)
            self._trials.begin(
                plan, self._planning.learning.pace if is_on_trial else None, following, ring.speed.devices
            )
            if was_slow or cause == _UNDO:  # a remedy that takes longer, or other devices, may still be better
                self._plan_in(self._changes.wait_s(trio.current_time()), _STILL_SLOW)
        return True

    def _has_more_room(self) -> bool:
        """Whether a device has gained free memory since the ring last looked for room, as when a lost site is back."""
        return any(units > self._searched.get(key, 0) for key, units in free_units(self._view.recent()).items())

    def _is_current(self, following: Plan) -> bool:
        """Whether a plan still has its memory and holds the running requests, after a long transfer."""
        snapshot = self._view.snapshot().without_workers({self._ring.id})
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
        learning = self._planning.learning
        met = learning.links.change(now, self._changes.wait_s(now))
        change = requested.rebalance and (self._changes.look(snapshot, plan, lost, now, requested.standbys) or met)
        if self._changes.has_changed_at(now):
            learning.forget_pace()
        # The cached snapshot may be from before a site woke.
        if self._drained(snapshot) and (drained := self._drained(self._view.snapshot())):
            return Cause(f"{_are(drained)} drained", DRAIN)
        if plan.context < (self._ring.wanted.context or 0) and self._searched != (free := free_units(snapshot)):
            self._searched = free
            return _LONGER
        if change:
            self._changed_s = self._seeks_free_at = now
            return Cause(change, REBALANCING)
        if self._changes.may_pass(now):
            return None
        if self._pending is not None and now >= self._pending[1]:
            (cause, _), self._pending = self._pending, None
            return cause
        if requested.rebalance and (cleared := self._left_out - self._losses.doubted_devices(now)):
            self._left_out -= cleared
            return Cause(f"{', '.join(sorted(cleared))} may work again", REBALANCING)
        if calibrated := self._planning.calibrated():
            self._changed_s = now
            return Cause(f"{_are(calibrated)} calibrated now", CALIBRATION)
        if requested.rebalance and now >= self._seeks_free_at and learning.is_idle:
            self._seeks_free_at = math.inf
            if self._is_rented(plan):
                return _FREE
        may_encode = requested.rebalance and not requested.codes and self._encoded_in != self._ring.counter
        if may_encode and learning.is_idle and (link := slow_lossless_hop(plan, learning.links.applied(snapshot))):
            self._encoded_in = self._ring.counter
            return Cause(f"{link} is slow", CALIBRATION)
        return None

    def _is_rented(self, plan: Plan) -> bool:
        """Whether a device of a plan's ring has a price, or its site has."""
        return bool(devices_of(plan) & priced_devices(self._view.recent()))

    def _is_possible(self, plan: Plan, following: Plan) -> bool:
        """Whether a move evicts no job, keeps the context that requests use and all constraints, and is not shunned."""
        is_too_short = following.context < plan.context and self._planning.sizing.keeps_context
        if following.displaces or is_too_short or self._lacks(following) > self._lacks(plan):
            return False
        return self._lacks(following) < self._lacks(plan) or devices_of(following) not in self._shunned()

    def _drained(self, snapshot: Snapshot) -> list[str]:
        return [site.name for site in snapshot.sites if site.drained and site.name in self._ring.sites]

    def _lacks(self, plan: Plan) -> tuple[int, int]:
        """A sort key for how far a plan is from what was requested: unmet constraints, then missing standbys.

        A device that is shared with another ring counts as an unmet constraint: the two rings would be lost together.
        With a goal, so does a domain that all rings share.
        """
        ring = self._ring
        working = ring.standbys.without_failed(plan)
        is_shared = bool(devices_of(plan) & ring.job.devices_beside(ring, only_placed=True))
        level, siblings = ring.wanted.survive, self._planning.siblings
        if level and siblings:
            is_shared = is_shared or bool(shared_domains(self._view.recent(), level, [plan, *siblings], ring.owner))
        return len(dropped(ring.wanted, working, rings=1)) + is_shared, -len(working.standbys)

    def _pays(self, plan: Plan, following: Plan) -> bool:
        """Whether migrating from `plan` to `following` is worthwhile.

        It is if the new plan restores lost standbys or unmet constraints, or else is clearly better.
        """
        if not self._is_possible(plan, following):
            return False
        if self._lacks(following) < self._lacks(plan):
            return True
        old, new = ({shard.key for shard in each.shards} for each in (plan, following))
        if (new < old and is_shaped_by_drafts(plan)) or (new > old and is_shaped_by_drafts(following)):
            return True  # the planner has its own margins for that
        pace = self._planning.learning.last_pace
        return pays(following.predicted.gain, pace, pause_s=self._pause_s(plan, following), stayed_s=self._stayed_s)

    def _pause_s(self, plan: Plan, following: Plan) -> float:
        """The longest that a move would stop answers: to load weights, and to compute their texts again.

        Devices that are new to the ring load while it serves.
        """
        snapshot = self._view.recent()
        positions = self._planning.learning.positions
        beside = [
            stage
            for stage in following.stages
            if devices_of(plan).isdisjoint(device_of(shard.key) for shard in stage.shards)
        ]
        load_s = estimate(snapshot, self._ring, following, loaded=[*plan.stages, *beside]).load_s
        return load_s + estimate(snapshot, self._ring, following, loaded=plan.stages, positions=positions).prefill_s


def _codes(plan: Plan) -> list[str]:
    return [stage.code for stage in plan.stages]


def _are(names: Sequence[str]) -> str:
    return f"{', '.join(names)} {'is' if len(names) == 1 else 'are'}"
