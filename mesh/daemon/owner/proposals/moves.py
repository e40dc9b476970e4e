"""Proposes other devices for a serving ring: off a drained site, for its specification, or to be faster.

`look` watches for a lasting reason to plan again, and `search` asks the planner. The rules for speed are in
`mesh.daemon.owner.decision.move_rules`.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, NamedTuple

import trio

from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.owner.decision.candidates import Candidate, Gain, Kind
from mesh.daemon.owner.decision.move_rules import (
    compares_with_one_device,
    gain_alone,
    has_changed,
    margin,
    pays,
    planned_streams,
    replan_in_s,
)
from mesh.daemon.owner.decision.steps import Drop
from mesh.daemon.owner.decision.suspicions import Charge
from mesh.daemon.owner.deployment.live_epoch import LiveEpoch
from mesh.daemon.owner.deployment.migration import by_device, displaced_standbys, in_place, taken_over_by_mirrors
from mesh.daemon.owner.deployment.readiness import is_urgent
from mesh.daemon.owner.dropped import dropped
from mesh.daemon.owner.planning.capacity import answering, free_units, priced_devices
from mesh.daemon.owner.planning.encodings import slow_lossless_hop
from mesh.daemon.owner.planning.estimates import estimate
from mesh.daemon.owner.planning.planning import MoveTerms
from mesh.daemon.owner.proposals.changes import Changes
from mesh.daemon.owner.proposals.ring_context import RingContext
from mesh.daemon.owner.proposals.trials import Trials
from mesh.daemon.owner.proposals.woken import WokenPlans
from mesh.daemon.owner.state.speed import move_in_words
from mesh.daemon.owner.timing import FRESH_S, RETRY_S, STEADY_S, TICK_S
from mesh.daemon.serving.pass_log import MIN_S
from mesh.errors import MeshError
from topology import Constraints, Plan, TopologyError
from topology.replan.fit import keeps_trust, still_fits
from topology.replan.keep import TOLERANCE
from topology.search.rings.objective import DEFAULT, goal_of
from topology.slots import device_of
from topology.survival.losses import shared_domains
from topology.weights.rules import crawls
from topology.workers import WorkerState

logger = logging.getLogger(__name__)

#: A site that is leaving stays for a load of up to this time.
_LEAVING_LOAD_S: Final = RETRY_S
#: The values of `Cause.how`.
DRAIN, CALIBRATION, REBALANCING, DRAFT = "drain", "calibration", "rebalancing", "draft model"
CONTEXT, SPECIFICATION = "context", "specification"


class Cause(NamedTuple):
    """The cause of a migration, for the job's recovery log: what happened, and how it was noticed."""

    why: str
    how: str

    @property
    def kind(self) -> Kind:
        """The kind of its candidates."""
        return (
            Kind.DRAIN if self.how == DRAIN else Kind.SPECIFIED if self.how in (CONTEXT, SPECIFICATION) else Kind.SPEED
        )


_UNDO: Final = Cause("its last move has made it slower", REBALANCING)
_STILL_SLOW: Final = Cause("another placement is faster", REBALANCING)
_ALONE: Final = Cause("it is slower than one of its devices alone", REBALANCING)
_LONGER: Final = Cause("there may be room for its context", CONTEXT)
_FREE: Final = Cause("free devices are as good", REBALANCING)
_DRAFT: Final = Cause("its draft model has arrived", DRAFT)
_SPECIFIED: Final = Cause("its constraints have changed", SPECIFICATION)


@dataclass
class _Proposal:
    """The candidate that a ring has from `Moves`, and whether the ring was slow when the candidate began to fetch."""

    candidate: Candidate
    cause: Cause
    was_slow: bool = False
    is_fetching: bool = False
    is_loading: bool = False


class Moves:
    """The moves of one ring, over all of its epochs."""

    def __init__(self, context: RingContext, woken: WokenPlans) -> None:
        self._context = context
        self._woken = woken
        self._ring = context.ring
        self._view = context.view
        self._planning = context.planning
        self._losses = context.losses
        self._suspicions = context.ring.job.suspicions
        self._changes = Changes()
        self._trials = Trials()
        self._proposal: _Proposal | None = None
        #: The target plan of the last drain, and the counter of the epoch that takes the next step towards it.
        self._goal: tuple[Plan, int] | None = None
        #: The cause of a move that is to be planned again, and when.
        self._pending: tuple[Cause, float] | None = None
        #: A cause that was noticed once and waits for its search, and the cause of the next search.
        self._due: Cause | None = None
        self._next: Cause | None = None
        self._losses_seen = 0
        #: The job's constraints at the last look, and the last draft model that was planned.
        self._asked = context.ring.job.constraints
        self._planned_draft: ModelInfo | None = None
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
        self._unfinished: Cause | None = None
        self._logged = ""

    # ---------------------------------------------------------------- reasons to plan again

    @property
    def wish(self) -> Kind | None:
        """The kind of move for which the ring has a reason to be planned again. `decide` sees drains by itself."""
        return self._next.kind if self._next else None

    def note_served(self) -> None:
        """Begin to watch a new epoch."""
        ring, now = self._ring, trio.current_time()
        ring.speed.remedy = ""  # any move is over
        self._began_s, self._seeks_free_at, self._compares_at = now, now + STEADY_S, 0.0
        if self._unfinished is None:
            self._suspicions.pardon(ring.id, Charge.LOST_NEW_WORKER)
            self._suspicions.pardon(ring.id, Charge.FAILED_CHANGE)
        elif self._unfinished.how != DRAIN:
            self._pending = self._unfinished, now
        self._unfinished = self._proposal = self._next = None
        if ring.wanted.rebalance and ring.recovery_log.losses > self._losses_seen:
            self._losses_seen, self._changed_s = ring.recovery_log.losses, now
            self._plan_in(STEADY_S, Cause("it has recovered with the weights at hand", REBALANCING))

    def look(self, live: LiveEpoch, *, is_searching: bool) -> None:
        """Watch the serving ring for reasons to move. Call it each second."""
        ring, plan = self._ring, self._ring.plan
        assert plan is not None, "a ring that serves has a plan"
        self._propose_takeover(live)
        if is_searching or trio.current_time() < self._began_s + TICK_S:  # the figures may be from before the epoch
            return
        self._planning.learning.watch(plan, self._view.recent())
        if (proposal := self._proposal) is not None:
            has_passed = (proposal.was_slow and not ring.speed.line) or (
                proposal.cause == _LONGER and self._has_more_room()
            )
            if proposal.is_fetching and has_passed:
                self._context.candidates.remove(proposal.candidate)
            return
        self._follow_passes()
        self._follow_requests(plan)
        plan = ring.plan or plan
        if (former := self._way_back(plan)) is not None:
            self._propose(former, _UNDO)
            return
        self._due = self._noticed(plan, ring.wanted) or self._due
        self._next = self._standing(plan)

    def _standing(self, plan: Plan) -> Cause | None:
        """The most urgent cause for a search."""
        ring, learning = self._ring, self._planning.learning
        if plan.context < (ring.wanted.context or 0) and self._searched != free_units(self._view.recent()):
            return _LONGER
        if self._due is not None:
            return self._due
        if ring.wanted.rebalance and learning.pace is not None and trio.current_time() >= self._compares_at:
            return _ALONE
        # Running requests would wait for the draft model to load.
        draft = self._planning.drafts.fetched
        return (
            _DRAFT
            if draft is not None and draft is not self._planned_draft and not self._context.serving.live
            else None
        )

    def _propose_takeover(self, live: LiveEpoch, standbys: Collection[str] = ()) -> None:
        """Propose that mirrors, or these `standbys`, replace the sites that are leaving, if they are ready for all."""
        candidates = self._context.candidates
        if not is_urgent(self._view, live.plan) or any(each.kind is Kind.TAKEOVER for each in candidates):
            return
        if (plan := taken_over_by_mirrors(live, standbys)) is not None:
            why = self._drain.why
            candidates.add(Candidate(plan, Kind.TAKEOVER, trio.current_time(), why=why, how=DRAIN))

    @property
    def _drain(self) -> Cause:
        return Cause(f"{_are(sorted(filter(self._view.is_drained, self._ring.sites)))} drained", DRAIN)

    # ---------------------------------------------------------------- searching

    async def search(self, live: LiveEpoch, kind: Kind, on_waking: Callable[[], None]) -> None:
        """Propose a move of this kind, if the planner has one. Calls `on_waking` before it wakes sites for a drain."""
        ring, plan = self._ring, self._ring.plan
        cause, self._next = self._drain if kind is Kind.DRAIN else self._next, None
        if plan is None or cause is None:
            return
        self._due = None if cause == self._due else self._due
        try:
            await self._search(live, cause, plan)
        except (TopologyError, MeshError) as error:
            if self._logged != str(error):
                logger.warning("job %s stays for now although %s: %s", ring.id, cause.why, error)
            self._logged = str(error)
            self._suspicions.hold(ring.id, Charge.FAILED_CHANGE, kind.name, trio.current_time(), FRESH_S)
            if kind is Kind.DRAIN:
                on_waking()
                await self._woken.wake_for_move()
        else:
            self._logged = ""

    async def _search(self, live: LiveEpoch, cause: Cause, plan: Plan) -> None:
        ring, info, may_move = self._ring, self._context.model(), self._ring.wanted.rebalance
        if cause.how == DRAIN:
            following = self._on_the_way(plan) or await self._off_drained_sites(info, plan)
            self._goal = following, ring.counter + 1
            self._propose_takeover(live, self._standbys_at_risk(live.plan, following))
            self._propose(following, cause)
        elif cause == _ALONE:
            if (alone := await self._faster_alone(info, plan)) is not None:
                self._propose(alone, cause)
        elif cause == _DRAFT:
            self._planned_draft = draft = self._planning.drafts.fetched
            drafted = draft and await self._planning.with_fetched_draft(draft)
            if drafted and (may_move or drafted.index == plan.index):
                self._propose(drafted, cause)
        elif cause == _LONGER:
            self._searched = free_units(self._view.recent())
            following = await self._plan_for(cause, info, plan)
            if not crawls(following.predicted.request_ms, plan.predicted.request_ms):
                self._propose(following, cause, gives_up=self._lacks(following) > self._lacks(plan))
        elif cause == _SPECIFIED:
            if self._lacks(following := await self._plan_for(cause, info, plan)) < self._lacks(plan):
                self._propose(following, cause)
        elif cause == _FREE:
            following = await self._plan_for(cause, info, plan)
            if not self._is_rented(following) and self._is_possible(plan, following):
                self._propose(following, cause)
        else:
            self._judge(cause, plan, await self._plan_for(cause, info, plan))

    def _judge(self, cause: Cause, plan: Plan, following: Plan) -> None:
        """Propose the planner's plan after a change of speeds, with its gain, or learn from it."""
        ring = self._ring
        ring.speed.remedy = "no other placement is clearly faster" if ring.wanted.rebalance else ""
        if ring.speed.line or self._shunned() or following.predicted.gain > TOLERANCE:
            self._plan_in(replan_in_s(self._stayed_s), cause if cause.how == REBALANCING else _STILL_SLOW)
        # Only a loss or a drain justifies another shape than was asked for. Predictions may change with any plan.
        if self._lacks(replace(following, predicted=plan.predicted)) > self._lacks(plan):
            return
        if cause.how == CALIBRATION and (following.index != plan.index or _codes(following) != _codes(plan)):
            if ring.wanted.rebalance:
                self._propose(following, cause)
        elif cause.how == REBALANCING and self._is_possible(plan, following):
            self._propose(following, cause, gain=self._gain(plan, following))
        elif cause.how == CALIBRATION:
            ring.amend_plan(plan.judged_as(following))

    def _propose(self, plan: Plan, cause: Cause, *, gain: Gain | None = None, gives_up: bool = False) -> None:
        candidate = Candidate(
            plan,
            cause.kind,
            trio.current_time(),
            why=cause.why,
            how=cause.how,
            gives_up=gives_up,
            gain=gain,
            awaits_idle=cause == _FREE,
        )
        self._proposal, self._next = _Proposal(candidate, cause), None
        self._context.candidates.add(candidate)

    def _standbys_at_risk(self, plan: Plan, following: Plan) -> list[str]:
        """The standbys that a move would give up for a load that is too long for a site that leaves."""
        displaced = [each.key for each in displaced_standbys(plan, following)]
        if not (displaced and is_urgent(self._view, plan)):
            return []
        load_s = estimate(self._view.recent(), self._ring, following, loaded=plan.stages).seconds
        return displaced if load_s > _LEAVING_LOAD_S else []

    # ---------------------------------------------------------------- what becomes of a proposal

    def _own(self, candidate: Candidate) -> _Proposal | None:
        return self._proposal if self._proposal and self._proposal.candidate is candidate else None

    def note_fetch(self, candidate: Candidate) -> None:
        """Record that a candidate's weights begin to travel. The ring is planned again if the move is given up."""
        ring, proposal = self._ring, self._own(candidate)
        if proposal is not None and ring.plan is not None:
            proposal.is_fetching, proposal.was_slow = True, proposal.cause.how == REBALANCING and bool(ring.speed.line)
            self._pending = None if proposal.cause.how == DRAIN else (proposal.cause, trio.current_time())
            ring.speed.remedy = move_in_words(ring.plan, candidate.plan)

    def note_load(self, candidate: Candidate) -> None:
        """Record that a candidate's workers begin to load, which puts a move for speed on trial."""
        plan, following, proposal, now = self._ring.plan, candidate.plan, self._own(candidate), trio.current_time()
        if proposal is None or plan is None:
            return
        cause, proposal.is_fetching, proposal.is_loading = proposal.cause, False, True
        self._pending, self._unfinished = None, cause
        if cause.how == REBALANCING:
            self._changes.note_move(now)
            leaves_slow_group = proposal.was_slow and any(stage.is_group for stage in plan.stages)
            is_on_trial = cause != _UNDO and not leaves_slow_group and self._lacks(following) == self._lacks(plan)
            pace = self._planning.learning.pace if is_on_trial else None
            self._trials.begin(plan, pace, following, self._ring.speed.devices)
            if proposal.was_slow or cause == _UNDO:  # a remedy that takes longer, or other devices, may be better
                self._plan_in(self._changes.wait_s(now), _STILL_SLOW)

    def note_switch(self, candidate: Candidate) -> None:
        """Record that the ring takes a candidate."""
        if self._own(candidate):
            self._unfinished = None

    def note_drop(self, step: Drop) -> None:
        """Record that a candidate was given up. The next attempt waits, and longer if new workers were lost."""
        ring, now, proposal = self._ring, trio.current_time(), self._own(step.candidate)
        if proposal is None:
            return
        self._proposal, cause = None, proposal.cause
        if step.missing:
            logger.warning("job %s stays for now although %s: %s", ring.id, cause.why, step.why)
            self._suspicions.add(ring.id, Charge.FAILED_CHANGE, cause.kind.name, now)
            for device in set(map(device_of, step.missing)):
                self._suspicions.add(ring.id, Charge.LOST_NEW_WORKER, device, now)
        self._suspicions.hold(ring.id, Charge.FAILED_CHANGE, cause.kind.name, now, TICK_S)
        if proposal.is_loading and cause.how != DRAIN:
            self._pending = cause, now

    def _failing(self, plan: Plan) -> frozenset[str]:
        """The devices outside a ring that have lately lost a move's new worker more than once."""
        rows = self._suspicions.of(self._ring.id, Charge.LOST_NEW_WORKER, trio.current_time())
        return frozenset(device for device, row in rows.items() if row.times > 1) - plan.devices

    # ---------------------------------------------------------------- the planner's questions

    def _follow_passes(self) -> None:
        """Have the ring planned again if its passes differ much from the plan's predictions."""
        learning = self._planning.learning
        now = trio.current_time()
        # The first measurement covers a part of the time that a change has to last.
        wait_s = STEADY_S - MIN_S
        if learning.update() and (self._pending is None or self._pending[1] > now + wait_s):
            self._changed_s = now
            self._plan_in(wait_s, Cause("its steps take other times than predicted", REBALANCING))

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
        if cause == _LONGER and (quarantined := self._losses.sites(trio.current_time())):
            self._losses.pardon(await answering(self._view, filter(self._view.alive, quarantined)))
        terms = MoveTerms()
        if cause.how == REBALANCING:
            pace = self._planning.learning.last_pace
            streams = planned_streams(plan.objective, pace, is_slow=bool(self._ring.speed.line))
            terms = MoveTerms(margin(pace), streams, idle=cause == _FREE)
        shunned = frozenset[str]().union(*self._shunned()).difference(plan.needed_bytes)
        shunned |= (set(map(device_of, self._ring.standbys.failed)) - plan.devices) | self._failing(plan)
        if cause.kind is Kind.SPEED:
            shunned |= self._held_for_siblings(cause) - plan.devices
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
        doubted = self._losses.doubted_devices(trio.current_time()) - plan.devices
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
        if not keeps_trust(former, ring.wanted, ring.owner):  # an update may have come during the trial
            return None
        former = replace(former, displaces=())
        snapshot = self._view.snapshot().without(self._losses.sites(now)).without_workers({ring.id})
        if not still_fits(former, snapshot, ring.wanted) or former.devices & ring.job.devices_beside(ring):
            return None
        return in_place(by_device(former), plan)

    def _has_more_room(self) -> bool:
        """Whether a device has gained free memory since the ring last looked for room, as when a lost site is back."""
        return any(units > self._searched.get(key, 0) for key, units in free_units(self._view.recent()).items())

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

    def _noticed(self, plan: Plan, requested: Constraints) -> Cause | None:
        """A new cause for a search. Each is returned once."""
        snapshot, now = self._view.recent(), trio.current_time()
        lost = self._losses.sites(now) | self._ring.standbys.failed
        learning = self._planning.learning
        met = learning.links.change(now, self._changes.wait_s(now))
        change = requested.rebalance and (self._changes.look(snapshot, plan, lost, now, requested.standbys) or met)
        if self._changes.has_changed_at(now):
            learning.forget_pace()
        if any(map(self._view.is_drained, self._ring.sites)):
            return None
        if self._asked is not (asked := self._ring.job.constraints):
            before, self._asked = Constraints.parse(self._asked), asked
            # Other rules bring a context, further rings and standbys.
            own = (replace(each, context=None, replicas=None, standbys=0, mirror=False) for each in (before, requested))
            had, has = (set(dropped(each, plan, rings=len(self._ring.job.listed_rings))) for each in own)
            if has - had:
                return _SPECIFIED
        if change:
            self._changed_s = self._seeks_free_at = now
            return Cause(change, REBALANCING)
        if self._due is not None or self._changes.may_pass(now):
            return None
        if self._pending is not None and now >= self._pending[1]:
            (cause, _), self._pending = self._pending, None
            self._compares_at = 0.0 if cause == _ALONE else self._compares_at
            self._planned_draft = None if cause == _DRAFT else self._planned_draft
            return None if cause in (_ALONE, _DRAFT) else cause  # these two stand while they hold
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
        return bool(plan.devices & priced_devices(self._view.recent()))

    def _is_possible(self, plan: Plan, following: Plan) -> bool:
        """Whether a move evicts no job, keeps the context that requests use and all constraints, and is not shunned."""
        is_too_short = following.context < plan.context and self._planning.sizing.keeps_context
        if following.displaces or is_too_short or self._lacks(following) > self._lacks(plan):
            return False
        return self._lacks(following) < self._lacks(plan) or following.devices not in self._shunned()

    def _lacks(self, plan: Plan) -> tuple[int, int]:
        """A sort key for how far a plan is from what was requested: unmet constraints, then missing standbys.

        A device that is shared with another ring counts as an unmet constraint: the two rings would be lost together.
        With a goal, so does a domain that all rings share.
        """
        ring = self._ring
        working = ring.standbys.without_failed(plan)
        is_shared = bool(plan.devices & ring.job.devices_beside(ring, only_placed=True))
        level, siblings = ring.wanted.survive, self._planning.siblings
        if level and siblings:
            is_shared = is_shared or bool(shared_domains(self._view.recent(), level, [plan, *siblings], ring.owner))
        return len(dropped(ring.wanted, working, rings=1)) + is_shared, -len(working.standbys)

    def _gain(self, plan: Plan, following: Plan) -> Gain | None:
        """What a move is worth. None if it needs no gain, since it restores lost standbys or unmet constraints."""
        if self._lacks(following) < self._lacks(plan):
            return None
        pace = self._planning.learning.last_pace
        return Gain(following.predicted.gain, pace, self._pause_s(plan, following), self._stayed_s)

    def _pause_s(self, plan: Plan, following: Plan) -> float:
        """The longest that a move would stop answers: to load weights, and to compute their texts again.

        Devices that are new to the ring load while it serves.
        """
        snapshot = self._view.recent()
        positions = self._planning.learning.positions
        beside = [
            stage
            for stage in following.stages
            if plan.devices.isdisjoint(device_of(shard.key) for shard in stage.shards)
        ]
        load_s = estimate(snapshot, self._ring, following, loaded=[*plan.stages, *beside]).load_s
        return load_s + estimate(snapshot, self._ring, following, loaded=plan.stages, positions=positions).prefill_s


def _codes(plan: Plan) -> list[str]:
    return [stage.code for stage in plan.stages]


def _are(names: Sequence[str]) -> str:
    return f"{', '.join(names)} {'is' if len(names) == 1 else 'are'}"
