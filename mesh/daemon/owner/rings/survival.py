"""Says what a job survives, and restores its goal: the owner's part of `topology.survival.rules`.

`coordinator` runs this loop beside the rings. Every look has four steps:

1. It lists the losses: of each site that the job depends on, and of each domain of its goal.
2. For those that would stop all rings, it keeps `planning.fallback_plans`, and has `spare_copies` made.
3. It asks `topology.survival.predict` what each loss would do, and publishes the worst.
4. If the goal stays unmet, it asks the planner for other means. The reconciler and the rings then start them.
"""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

import trio

from mesh.common.memo import LastResult
from mesh.daemon.owner.context import JobContext
from mesh.daemon.owner.listing import joined, ring_index
from mesh.daemon.owner.planning.capacity import free_units
from mesh.daemon.owner.planning.estimates import with_stores
from mesh.daemon.owner.planning.fallback_plans import FallbackNeed, FallbackPlans
from mesh.daemon.owner.ring_state import RingState
from mesh.daemon.owner.rings.job_rings import JobRings
from mesh.daemon.owner.rings.runner import RingRunner
from mesh.daemon.owner.rings.spare_copies import SpareCopies
from mesh.daemon.owner.timing import RETRY_S, TICK_S
from mesh.errors import MeshError
from mesh.protocol.job_states import JobState
from mesh.protocol.survival import GoalState, SiteLoss, Survival
from topology.constraints import SITE
from topology.plan import FallbackMemory, Plan
from topology.snapshot import Snapshot
from topology.survival.fallbacks import loads_after, memory_of, neighbours, takers_of
from topology.survival.losses import Loss, losses_of, used_places, vital_places
from topology.survival.predict import Fate, PlacedJob, by_fallback, predict, stops, with_cut_off
from topology.survival.reasons import NO_PLAN
from topology.survival.rings import rings_of, with_loaded
from topology.survival.rules import goal_tokens, missed
from topology.weights.rules import SpareFacts, spare_scope

logger = logging.getLogger(__name__)

LOOK_S: Final = 2 * TICK_S
#: A goal has to be unmet for this long before the planner is asked for other means, and so long between two questions.
#: Until then the present means may come back by themselves.
RESTORE_S: Final = RETRY_S
#: The weight of the newest sample in a job's `recent_positions`.
_SMOOTHING: Final = 0.1
_LOADING: Final = "a ring or a standby is still loading"
_NO_SUCCESSOR: Final = "no other site may take the job over"
_NEXT_DOOR: Final = "; its spare copies stay in the region, which -c survive=region prevents"


class _Remedy(NamedTuple):
    """What a job has for a loss that stops all its rings: a `fallback` plan, or `why` it has no copies of one."""

    fallback: Plan | None = None
    why: str = ""
    #: See `FallbackPlans.uncopied`.
    uncopied: Plan | None = None


class SurvivalWatch:
    """Watches what the job with these `rings` would survive."""

    def __init__(self, context: JobContext, rings: JobRings) -> None:
        self._context = context
        self._job = context.job
        self._view = context.view
        self._rings = rings
        #: The fallback plans, and the id, the placement and the use of a head of the ring that they are for.
        self._fallbacks: FallbackPlans | None = None
        self._fallbacks_for: tuple[str, str, bool] | None = None
        self._positions = 0.0
        self._was_down = False
        #: Most looks find the mesh as it was. A loss of the goal is predicted for its text, and for the recent ones.
        self._fates: dict[tuple[Loss, bool], Callable[..., Fate]] = defaultdict(lambda: LastResult(_fate_alone))
        #: When the planner may next be asked for other means, and the facts with which it was last asked.
        self._restores_at = math.inf
        self._restored_with: object = None

    async def run(self) -> None:
        """Watch the job until cancelled."""
        job = self._job
        while job.plan is None:
            await job.changed()
        async with trio.open_nursery() as nursery:
            copies = SpareCopies(self._view, nursery)
            while True:
                if self._was_down and job.is_ready:  # a look may wait for the planner for minutes
                    self._publish(self._unknown())
                self._publish(await self._look(copies))
                await self._restore()
                await trio.sleep(LOOK_S)

    # ---------------------------------------------------------------- what the job survives

    @property
    def _is_steady(self) -> bool:
        job = self._job
        return job.state in (JobState.LOADING, JobState.READY) and job.shown_log.ongoing is None

    def _unknown(self) -> Survival | None:
        """What a job survives that cannot be looked at now: its goal is unmet, and without a goal nothing is said."""
        asked, self._was_down = self._job.wanted, not self._job.is_ready
        why = "none of its rings serves" if self._was_down else "its means have not been checked yet"
        return Survival("").with_goal(GoalState(asked.survive, asked.max_pause_s, why)) if asked.survive else None

    async def _look(self, copies: SpareCopies) -> Survival | None:
        """Keep the fallback plans and their copies, and return what the job survives; None while that is unknown."""
        job, lead, recent = self._job, self._rings.lead, self._view.recent()
        level = job.wanted.survive
        is_known = lead.ring.plan is not None and lead.info is not None and not lead.ring.is_scaled
        has_others = len(self._view.members()) > 1 and bool(with_stores(recent))
        if not (is_known and ((self._is_steady and (level or has_others)) or (level and job.is_ready))):
            copies.pause()  # a recovery needs the lines
            return self._unknown()
        self._note_positions()
        fallbacks = self._fallbacks_of(lead, copies)
        planned, ready = self._placed(lead, only_ready=False), self._placed(lead, only_ready=job.has_served)
        rings = rings_of(planned.plan)
        mirrored = self._with_mirrors(lead, ready)
        snapshot = with_loaded(copies.with_finished(lead.planning.for_fallbacks(recent), rings[0]), rings)
        places = used_places(snapshot, rings, job.owner)
        of_sites = losses_of(snapshot, SITE, places)
        of_goal = losses_of(snapshot, level, places) if level else []

        remedies = await self._remedies(lead, fallbacks, snapshot, planned, of_goal=of_goal, of_sites=of_sites)
        copied = {need: remedy.fallback for need, remedy in remedies.items() if remedy.fallback and not remedy.why}
        left_bytes, share = copies.want(snapshot, rings[0], [(plan, need.takers) for need, plan in copied.items()])
        if self._is_steady and job.is_ready:
            copies.go_on(lead)
        else:
            copies.pause()

        by_loss = {need.loss: remedy for need, remedy in remedies.items()}
        recently: dict[Loss, SiteLoss] = {}
        for loss in dict.fromkeys([*of_sites, *of_goal]):
            remedy = _remedy_for(loss, by_loss)
            recently[loss] = self._in_short(loss, self._fate(snapshot, mirrored, loss, remedy), remedy)
            await trio.lowlevel.checkpoint()
        survival = Survival.of([recently[loss] for loss in of_sites], left_bytes, share)
        if level:
            recent_pause_s = max(recently[loss].pause_s for loss in of_goal)
            goal = self._goal(snapshot, ready, {loss: _remedy_for(loss, by_loss) for loss in of_goal}, share)
            return survival.with_goal(goal._replace(recent_pause_s=recent_pause_s))
        if any(loss.why == _LOADING for loss in recently.values()):
            return None
        is_next_door = any(neighbours(snapshot, rings[0], need.loss) & set(plan.sites) for need, plan in copied.items())
        return survival.with_hint(_NEXT_DOOR) if is_next_door else survival

    def _fate(self, snapshot: Snapshot, job: PlacedJob, loss: Loss, remedy: _Remedy, *, is_goal: bool = False) -> Fate:
        """What a loss would do, while other jobs load their fallback plans too."""
        loads = loads_after(loss, self._rings.lead.planning.rival_fallbacks())
        return self._fates[loss, is_goal](snapshot, job, loss, remedy).beside(loads)

    def _note_positions(self) -> None:
        if positions := max(runner.serving.positions for runner in self._rings):
            self._positions += (positions - self._positions) * (_SMOOTHING if self._positions else 1.0)
            self._job.recent_positions = round(self._positions)

    def _placed(self, lead: RingRunner, *, only_ready: bool) -> PlacedJob:
        """The job with the listed rings that have devices, and their standbys; or only with those that are ready."""
        job, plans = self._job, []
        for ring in sorted(job.listed_rings, key=lambda ring: ring is not lead.ring):
            plan = ring.plan or ring.next_plan
            if plan is not None and (ring is lead.ring or (ring.is_ready if only_ready else ring.is_placed)):
                standbys = ring.standbys.without_failed(plan).standbys
                standbys = tuple(each for each in standbys if not only_ready or each.key in ring.standbys.ready)
                plans.append(replace(plan, standbys=standbys, why=(), pareto=(), alternatives=()))
        is_withheld = lead.model.is_withheld
        # A successor that lacks a withheld model never gets ready, and a goal counts only on what is there.
        is_strict = is_withheld or bool(job.wanted.survive)
        return PlacedJob(
            job.id,
            job.with_redundancy(joined(plans)),
            job.owner,
            constraints=job.wanted,
            successors=job.successors.in_sync(job.counter) if is_strict else job.successors.sites,
            is_withheld=is_withheld,
        )

    def _with_mirrors(self, lead: RingRunner, ready: PlacedJob) -> PlacedJob:
        """The job as its recent texts would meet a loss. No goal counts on automatic mirrors, since they may end."""
        plan = lead.ring.standbys.with_mirrors(ready.plan, ready=True)
        return replace(ready, plan=plan, positions=self._job.recent_positions)

    def _in_short(self, loss: Loss, fate: Fate, remedy: _Remedy) -> SiteLoss:
        """The pause after a loss, and why it is not shorter."""
        job, why = self._job, remedy.why or fate.why
        if fate.plan is None and job.owner in loss.sites and not set(fate.job.successors or ()) - loss.sites:
            is_preparing = bool(set(job.successors.sites) - loss.sites)
            why = "its successors are still preparing" if is_preparing else _NO_SUCCESSOR
            why = "its weights are withheld" if fate.job.is_withheld else why
        elif fate.plan is None and remedy.fallback is not None:
            why = remedy.why  # the copies that it waits for are under way
        return SiteLoss(loss.name, fate.stall_s, fate.transfer_s, why if fate.transfer_s or not fate.plan else "")

    def _goal(self, snapshot: Snapshot, ready: PlacedJob, remedies: Mapping[Loss, _Remedy], share: float) -> GoalState:
        """Whether the job meets its goal with what is `ready` now: rules 1 to 3 of `topology.survival.rules`."""
        asked = self._job.wanted
        assert asked.survive, "only a goal can be met"
        ready = replace(ready, positions=goal_tokens(asked, ready.plan))
        reserved = {loss: remedy._replace(uncopied=None) for loss, remedy in remedies.items()}
        fates = {loss: self._fate(snapshot, ready, loss, remedy, is_goal=True) for loss, remedy in reserved.items()}
        unmet = "" if self._job.is_ready else "it is still loading"
        for loss, fate in sorted(fates.items(), key=lambda item: -item[1].stall_s):
            limit = missed(asked, fate) if fate.plan else None
            # Just after a submission gossip does not say yet where the weights are, so a fetch seems possible.
            awaits_copies = bool(fate.transfer_s) and remedies[loss].fallback is not None and not remedies[loss].why
            if unmet or (fate.plan and limit is None and not awaits_copies):
                continue
            if limit is not None and limit.constraint != "max_pause_s":
                unmet = f"without {loss.name} it would miss {limit.constraint}"
            else:
                short = self._in_short(loss, fate, remedies[loss])
                is_copying = bool(fate.transfer_s) or fate.plan is None
                unmet = short._replace(why=short.why or ("" if is_copying else "beyond max_pause_s")).in_words(share)
        return GoalState(asked.survive, asked.max_pause_s, unmet, max(fate.stall_s for fate in fates.values()))

    def _publish(self, survival: Survival | None) -> None:
        before, self._job.survival = self._job.survival, survival
        if (before and before.line) != (survival and survival.line):
            self._job.notify()
            self._context.control.on_change()

    # ---------------------------------------------------------------- fallback plans

    def _fallbacks_of(self, lead: RingRunner, copies: SpareCopies) -> FallbackPlans:
        """The fallback plans of the lead ring, which begin anew when it moves, or gains or loses a head."""
        assert lead.ring.plan is not None, "only a ring with a plan can fall back"
        index = ring_index(lead.ring.plan)
        ring = lead.ring.id, index, lead.ring.plan.model.head is not None
        if self._fallbacks is None or self._fallbacks_for != ring:
            self._fallbacks, self._fallbacks_for = FallbackPlans(lead.ring, lead.planning), ring
            lead.planning.fallbacks_for = index
            self._fates.clear()
            copies.begin_anew()
        return self._fallbacks

    async def _remedies(
        self,
        lead: RingRunner,
        fallbacks: FallbackPlans,
        snapshot: Snapshot,
        planned: PlacedJob,
        *,
        of_goal: Sequence[Loss],
        of_sites: Sequence[Loss],
    ) -> dict[FallbackNeed, _Remedy]:
        """Keep a fallback plan for each loss that stops the job, and publish the memory that they count on."""
        job, ring = self._job, rings_of(planned.plan)[0]
        remedies: dict[FallbackNeed, _Remedy] = {}
        memory: list[FallbackMemory] = []
        for loss in dict.fromkeys([*of_goal, *of_sites]):
            is_ending = job.owner in loss.sites and not job.successors.sites
            has_plan = _remedy_for(loss, {need.loss: remedy for need, remedy in remedies.items()}).fallback
            if is_ending or has_plan or not stops(snapshot, planned, loss):
                continue
            scope, why_not = spare_scope(self._spare_facts(lead, ring, has_goal=loss in of_goal))
            takers = takers_of(snapshot, job.wanted, ring, job.owner, scope)
            need = FallbackNeed(loss, with_cut_off(snapshot, planned, loss), takers, is_for_goal=loss in of_goal)
            if self._is_steady:
                await fallbacks.renew(need, lead.model, ring, snapshot)
            if (fallback := fallbacks.fitting(need, snapshot)) is None:
                remedies[need] = _Remedy(why=why_not if planned.is_withheld else NO_PLAN)
                continue
            obstacle = fallbacks.obstacle(need, fallback, snapshot)
            remedies[need] = _Remedy(fallback, obstacle and (why_not or obstacle), fallbacks.uncopied(need, snapshot))
            lost = filter(loss.takes, vital_places(snapshot, ring, job.owner))
            memory.append(memory_of(fallback, planned.plan, lost, is_for_goal=need.is_for_goal))
        fallbacks.keep_only(list(remedies))
        if self._is_steady and (counted := tuple(each for each in memory if each.needed_bytes)) != job.fallback_memory:
            job.fallback_memory = counted
            self._context.control.on_change()
        return remedies

    def _spare_facts(self, lead: RingRunner, ring: Plan, *, has_goal: bool) -> SpareFacts:
        job = self._job
        return SpareFacts(
            job.wanted.spare_weights,
            ring.sites,
            is_submitted=not job.keep_alive_s or job.rights.lasting.total() > 0,
            used_s=self._context.control.requests.used_by_members_s,
            is_withheld=lead.model.is_withheld,
            is_restricted=lead.model.is_gated or job.wanted.private or job.names_users,
            has_goal=has_goal,
        )

    # ---------------------------------------------------------------- restoring the goal

    async def _restore(self) -> None:
        """Give the job other means if its goal has been unmet for a while, and the mesh has room for some."""
        job, lead, now = self._job, self._rings.lead, trio.current_time()
        is_settled = self._is_steady and all(ring.is_stuck or _is_loaded(ring) for ring in job.rings)
        if job.survival is None or job.survival.goal_met is not False or not (job.is_ready and is_settled):
            self._restores_at, self._restored_with = math.inf, None
            return
        self._restores_at = min(self._restores_at, now + RESTORE_S)
        if now < self._restores_at or lead.ring.is_scaled:
            return
        self._restores_at = now + RESTORE_S
        plan = self._placed(lead, only_ready=False).plan
        may_rent = all(runner.planning.may_rent for runner in self._rings)
        recent = self._view.recent()
        sharing = {site.name for site in recent.sites if site.disk and site.disk.shares_spares}
        rivals = lead.planning.rival_fallbacks()
        limit_bytes = job.charged_bytes + self._context.quota_left()
        facts = free_units(recent), sharing, rivals, plan.index, plan.standbys, job.asked, may_rent, limit_bytes
        if facts == self._restored_with:
            return
        try:
            restored = await lead.planning.restored(lead.model, plan, may_rent=may_rent)
        except MeshError as error:
            logger.info("job %s has no means for its goal yet: %s", job.id, error)
            return
        self._restored_with = facts
        if restored is not None and sum(restored.needed_bytes.values()) <= limit_bytes:
            job.equip(restored.redundancy)
            self._context.control.on_change()


def _is_loaded(ring: RingState) -> bool:
    """Whether a ring serves, and none of its standbys is still loading. Other means would waste that work."""
    standbys = ring.standbys.without_failed(ring.plan).standbys if ring.plan else ()
    return ring.is_ready and all(each.key in ring.standbys.ready for each in standbys)


def _remedy_for(loss: Loss, remedies: Mapping[Loss, _Remedy]) -> _Remedy:
    """The remedy for a loss, or else that for a larger one. Without any, the job's rings were to cover the loss."""
    if loss in remedies:
        return remedies[loss]
    larger = (remedy for other, remedy in remedies.items() if loss.sites and loss.sites <= other.sites)
    return next((remedy for remedy in larger if remedy.fallback), _Remedy(why=_LOADING))


def _fate_alone(snapshot: Snapshot, job: PlacedJob, loss: Loss, remedy: _Remedy) -> Fate:
    """What a loss would do, with the sooner of the remedy's plans."""
    fate = predict(snapshot, job, loss, by_fallback(remedy.fallback, remedy.why))
    if remedy.uncopied is None or not (fate.transfer_s or fate.plan is None):
        return fate
    return min(fate, predict(snapshot, job, loss, by_fallback(remedy.uncopied, remedy.why)), key=lambda f: f.stall_s)
