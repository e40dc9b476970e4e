"""Makes one ring's plans: the first, those after losses or for migrations, and renewals of the present one."""

from __future__ import annotations

import contextlib
import logging
import math
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import product
from types import MappingProxyType
from typing import Any, NamedTuple

import trio

from mesh.daemon.jobs.drafts import Drafters
from mesh.daemon.jobs.helpers import Helpers
from mesh.daemon.jobs.ids import job_of_ring
from mesh.daemon.jobs.memory import Claimant, Purpose, victims
from mesh.daemon.jobs.model import Inspector, ModelInfo
from mesh.daemon.jobs.peers import ClusterView, left_out
from mesh.daemon.owner.crashes import Crash, Fallbacks
from mesh.daemon.owner.decision.ranking import may_rent_to_restore
from mesh.daemon.owner.deployment.migration import by_device, in_place
from mesh.daemon.owner.deployment.outcomes import ShardFailed
from mesh.daemon.owner.dropped import DROPPED, dropped
from mesh.daemon.owner.listing import ring_index
from mesh.daemon.owner.planning.capacity import answering, await_rival_owner, priced_devices, withholds_rent
from mesh.daemon.owner.planning.draft_choice import DraftChoice
from mesh.daemon.owner.planning.drafting import (
    chance_of,
    leaks_draft,
    planned,
    runs_drafter,
    token_bytes,
    with_counted_head,
)
from mesh.daemon.owner.planning.encodings import far_hops, with_former_codes
from mesh.daemon.owner.planning.estimates import estimate, with_served_layers, with_stores
from mesh.daemon.owner.planning.first_links import deciding_links, measure, with_near_links_at_best
from mesh.daemon.owner.planning.former import former_if_alike
from mesh.daemon.owner.planning.head_choice import with_head_beside
from mesh.daemon.owner.planning.inventory import loaded_workers, reusable_workers
from mesh.daemon.owner.planning.learning import Learning
from mesh.daemon.owner.planning.losses import RingLosses
from mesh.daemon.owner.planning.sizing import RECLAIMED_S, CacheSizer
from mesh.daemon.owner.requests.ring_traffic import RingTraffic
from mesh.daemon.owner.ring_state import RingState
from mesh.daemon.owner.timing import GOSSIP_S
from mesh.errors import (
    MeshError,
    ModelError,
    NotAllowed,
    PeerBusy,
    PlanError,
    RequestError,
    WorkerError,
    is_fenced,
    is_without_source,
)
from mesh.frontend.planning import RestoreGoal, SpreadLayers
from mesh.protocol.assignment import assignments
from mesh.weights.locate import shown
from topology import Constraints, Plan, TopologyError, TypicalRequest
from topology.cache_size import CacheSize, enlarged, fits, free_beside, longer_contexts, resized, smallest
from topology.cost.computing import PREFILL_TOKENS
from topology.draft_model import objection
from topology.explain.eviction import RunningJob, held_by
from topology.explain.plan_reasons import FORCED
from topology.model import DEFAULT_CONTEXT
from topology.network.eligible import WARNING, with_members
from topology.placement import placement, withheld_sites
from topology.plan import FallbackMemory
from topology.replan.fit import keeps_trust, still_fits
from topology.replan.inventory import loaded_parts, loaded_stages
from topology.replan.keep import NEARLY_BEST, STAY
from topology.slots import device_of
from topology.snapshot import Device, Site, Snapshot
from topology.survival.fallbacks import beside_fallbacks
from topology.survival.losses import Loss, site_of, without_devices
from topology.survival.rules import OPEN, RESTRICTED, WITHHELD, precedence, rings_asked
from topology.weights.rules import crawls, is_stopgap

logger = logging.getLogger(__name__)

#: How many first plans in a row have their links measured: each may prefer links that are still unknown.
_MEASURED_PLANS = 3
#: How many plans are tried to find the longest context that is left after a loss, and that context's granularity.
_BISECTIONS, _CONTEXT_STEP = 6, 256


@dataclass(frozen=True, slots=True)
class PlanningAids:
    """What a ring's plans depend on beyond the snapshot and the ring itself."""

    inspector: Inspector
    #: Returns the bytes that the job's user may still take.
    quota_left: Callable[[], float]
    #: Finds candidate draft models. Without it, only a draft model named in the constraints is used.
    drafters: Drafters | None = None
    #: Says whether other jobs are about to free memory, which the first plan waits for if necessary.
    freeing: Callable[[], bool] = lambda: False
    #: Returns the plan of an equal job that has ended and left prefixes on disk.
    cached_plan: Callable[[ModelInfo], Plan | None] = lambda info: None
    #: Returns the job's typical request, if its recent requests tell.
    typical: Callable[[], TypicalRequest | None] = lambda: None


class MoveTerms(NamedTuple):
    """What a move knows of its ring: the arguments `margin`, `streams` and `idle` of `topology.partition`."""

    margin: float | None = None
    streams: int = 0
    idle: bool = False
    #: Whether the times of the ring's own steps correct the speeds of the devices.
    is_corrected: bool = True
    #: If set, the plan is for this context, whatever the job's constraint and its requests need.
    context: int = 0
    #: Whether the plan is for a moment at which no other ring is left. No host can report the workers of then.
    is_last: bool = False
    #: Whether a refusal is only followed by another attempt, so that nobody reads what is missing.
    is_trial: bool = False
    #: Whether each GPU gets a worker of its own.
    without_groups: bool = False


_UNMEASURED = MoveTerms()
_TRIAL = MoveTerms(is_trial=True)


class RingPlanner:
    """Plans one ring of a job from the current snapshot, given its losses, its requests and the other rings.

    Its plans avoid the devices (`site/device`) that are `taken`. Only a job's first plan may list replicas.
    """

    def __init__(
        self,
        ring: RingState,
        view: ClusterView,
        helpers: Helpers,
        *,
        losses: RingLosses,
        serving: RingTraffic,
        aids: PlanningAids,
        taken: frozenset[str] = frozenset(),
    ) -> None:
        #: The worker of the last plan whose memory another job took first; else empty.
        self.outraced = ""
        #: Whether the last plan of `following` is too short for the job's context, or for some of its requests.
        self.is_shortened = False
        #: The fallbacks that `without_suspect` is trying.
        self._trial: Fallbacks | None = None
        #: The plan for each loss, and the ring that they are for: see `fallback_plans`.
        self.fallback_plans: dict[Loss, Plan] = {}
        self.fallbacks_for = ""
        self.sizing = CacheSizer(ring, view, serving)
        self.learning = Learning(ring, serving)
        self._preliminary: frozenset[str] = frozenset()
        self._ring = ring
        self._view = view
        self._helpers = helpers
        self._losses = losses
        self._serving = serving
        self._never = taken
        self._aids = aids
        self.drafts = DraftChoice(
            ring,
            view,
            aids.drafters,
            inspector=aids.inspector,
            helpers=helpers,
            make=self._with_draft,
            quota_left=aids.quota_left,
        )

    def note_deployment(self, failure: ShardFailed | None) -> None:
        """Record the result of deploying the last plan."""
        is_short = failure is not None and isinstance(failure.error, PlanError) and not is_fenced(failure.error)
        self.outraced = failure.worker if failure and is_short else ""

    def _taken(self, *, only_placed: bool = False) -> frozenset[str]:
        """The devices that the ring leaves alone: those of the other rings, and those that it may not rent now."""
        ring = self._ring
        own = ring.plan.devices if ring.plan else frozenset()
        siblings = ring.job.devices_beside(ring, only_placed=only_placed) - (own if ring.is_placed else frozenset())
        has_goals_standbys = ring.is_ready and ring.wanted.standbys > ring.job.asked.standbys
        if withholds_rent(ring, self._losses) or (has_goals_standbys and not self.may_rent):
            priced = priced_devices(self._view.recent()).difference(ring.plan.needed_bytes if ring.plan else ())
            return siblings | priced | self._never
        return siblings | self._never

    async def plan(
        self,
        info: ModelInfo,
        avoid: frozenset[str] = frozenset(),
        taken: frozenset[str] | None = None,
        freed: Mapping[str, int] = MappingProxyType({}),
        terms: MoveTerms = _UNMEASURED,
    ) -> Plan:
        """Make a plan without lost sites, the sites in `avoid`, and the devices in `taken`: by default other rings'.

        An automatically chosen draft model is dropped if nothing fits with it, or if the job has to move and the draft
        model is no longer worth its memory, or is not at the new first stage. `freed` is memory by `site/device` that
        other jobs would yield. Raises TopologyError, and PeerBusy for a first plan only.
        """
        taken = self._taken() if taken is None else taken
        if self.has_optional_draft(info) and self.drafts.is_refused(info):
            info = replace(info, draft=None)
        spare = self.has_optional_draft(info)
        try:
            found = await self._plan(info, avoid, taken, freed, terms._replace(is_trial=terms.is_trial or spare))
        except TopologyError:
            if not spare:
                raise
            return await self._plan(replace(info, draft=None), avoid, taken, freed, terms)
        former = self._ring.plan
        if not spare or former is None or found.stages == former.stages:
            return found
        alone = await self._plan(replace(info, draft=None), avoid, taken, freed, terms)
        return alone if objection(alone, found) or self.drafts.would_wait(former, found) else found

    def has_optional_draft(self, info: ModelInfo) -> bool:
        """Whether the model has a draft model that the planner chose, and that the job can do without."""
        return info.draft is not None and not self._ring.wanted.draft_model

    async def _with_draft(self, info: ModelInfo) -> Plan:
        """Plan the model with its draft model in any case. Raises TopologyError."""
        return await self._plan(info, frozenset(), self._taken(), {})

    async def _plan(
        self,
        info: ModelInfo,
        avoid: frozenset[str],
        taken: frozenset[str],
        freed: Mapping[str, int],
        terms: MoveTerms = _UNMEASURED,
    ) -> Plan:
        ring = self._ring
        constraints = replace(ring.wanted, context=terms.context) if terms.context else ring.wanted
        present = ring.plan and smallest(ring.standbys.without_failed(ring.plan))
        previous = present and by_device(present)
        self._preliminary = self._view.recent().preliminary
        # A ring without a place may have what its siblings have left behind. The devices that they use are `taken`.
        yielding = [] if ring.is_placed else [other.id for other in ring.job.rings]
        snapshot = self._usable(avoid, taken).without_workers([ring.id, *yielding]).with_freed(freed)
        snapshot = snapshot.without_groups() if terms.without_groups else snapshot
        if present and not (ring.is_ready and len(present.standbys) >= constraints.standbys):
            snapshot = self._beside_rivals(snapshot)
        try:
            found = None if terms.context else self._take_fallback(info, snapshot)
            found = found or await self._partition(info, snapshot, constraints, previous, terms=terms)
            context = terms.context
            if not context:
                if ring.plan is not None and (ring.is_ready or not ring.has_served):  # no answer is interrupted
                    found = await self._keeping_size(found, ring.plan, info, snapshot, terms)
                found, context = await self._holding_requests(found, info, snapshot, previous, terms)
        except PeerBusy:
            if ring.job.plan is None:
                raise  # its user is told, and can submit it again
            # After the loss of a site many jobs plan at once. This one has waited for a minute, and goes on waiting.
            return await self._plan(info, avoid, taken, freed, terms)
        except TopologyError as error:
            error.args = ("; ".join((str(error), *self._left_out())),)
            raise
        found = replace(found, why=(*found.why, *self._left_out()))
        if ring.job.plan is None and (former := self._aids.cached_plan(info)) is not None:
            found = former_if_alike(former, found, snapshot)
        found = self.sizing.sized(found, snapshot, at_least=context, draft_token_bytes=token_bytes(info))
        if ring.plan is None:
            return found
        found = in_place(found, ring.plan)
        found = found if self._serving.ready else await self._spread(found, ring.plan, snapshot)
        return with_former_codes(found, ring.plan, snapshot) if self._serving.live and not constraints.codes else found

    def rival_fallbacks(self, *, ahead_of: bool | None = None) -> list[tuple[FallbackMemory, ...]]:
        """The memory that other jobs' fallback plans count on, by job. See `_rivals`."""
        return [job.fallbacks for job in self._rivals(ahead_of=ahead_of)]

    def _rivals(self, *, ahead_of: bool | None) -> list[RunningJob]:
        """The other jobs with all their fallback plans, or with those ahead of one that is for a goal, or is not."""
        job = self._ring.job
        others = [other for other in self._view.fallbacks() if other.id != job.id]
        if ahead_of is None:
            return others
        own = precedence(job.id, job.claimant(Purpose.START).priority, has_goal=ahead_of)

        def ahead(other: RunningJob) -> tuple[FallbackMemory, ...]:
            ranks = (
                (each, precedence(other.id, other.priority, has_goal=each.is_for_goal)) for each in other.fallbacks
            )
            return tuple(each for each, rank in ranks if rank < own)

        return [replace(other, fallbacks=fallbacks) for other in others if (fallbacks := ahead(other))]

    def _goal_rivals(self) -> tuple[list[RunningJob], list[RunningJob]]:
        """The jobs whose fallback plans the means of this job's goal leave alone, whatever their ids, and the rest."""
        priority, others = self._ring.job.claimant(Purpose.START).priority, self._rivals(ahead_of=None)
        rivals = [
            other
            for other in others
            if other.priority > priority or (other.priority == priority and any(f.is_for_goal for f in other.fallbacks))
        ]
        return rivals, [other for other in others if other not in rivals]

    def _beside_rivals(self, snapshot: Snapshot) -> Snapshot:
        """The mesh after a loss, without the memory that other jobs are about to take by their fallback plans."""
        job, lost = self._ring.job, self._losses.sites(trio.current_time())
        places = {place for other in self.rival_fallbacks() for each in other for place in each.lost}
        loss = Loss.of({place for place in places if site_of(place) in lost or not self._view.alive(site_of(place))})
        has_room = self._ring.is_ready or any(loss.hits(each.lost) for each in job.fallback_memory)
        rivals = self.rival_fallbacks(ahead_of=None if has_room else bool(job.asked.survive))
        return beside_fallbacks(snapshot, loss, rivals)

    def _take_fallback(self, info: ModelInfo, snapshot: Snapshot) -> Plan | None:
        """The fallback plan for the sites that the ring has lost, if it fits and its weights are in place."""
        ring = self._ring
        if ring.plan is None or ring.is_ready or ring_index(ring.plan) != self.fallbacks_for or self._trial:
            return None
        lost = set(ring.plan.sites).difference(site.name for site in snapshot.sites)
        covering = [loss for loss in self.fallback_plans if lost and lost <= loss.sites]
        if not covering:
            return None
        # Each is tried once, in case that it fails for a reason which the planner knows.
        plan = self.fallback_plans.pop(min(covering, key=lambda loss: len(loss.sites)))
        has_barred_head = plan.model.head and self.drafts.no_head
        has_draft = (plan.model.drafting is None) == (info.draft is None) and not has_barred_head
        is_usable = (
            has_draft and not (plan.displaces or self.gives_up(plan)) and still_fits(plan, snapshot, ring.wanted)
        )
        return plan if is_usable and not estimate(snapshot, ring, plan).transfer.lacking_bytes else None

    def gives_up(self, plan: Plan) -> bool:
        """Whether a plan does without a constraint, which a site that has joined since may let it meet."""
        return bool(self._dropped(plan))

    def _dropped(self, plan: Plan) -> tuple[str, ...]:
        """The constraints that a plan of this ring misses. The job itself tells of missing rings, and of its goal."""
        ring = self._ring
        stated = replace(ring.wanted, replicas=None, standbys=min(ring.wanted.standbys, ring.job.asked.standbys))
        return dropped(stated, plan, rings=len(ring.job.listed_rings))

    def _alive(self, snapshot: Snapshot) -> Snapshot:
        """The snapshot without the sites that have died since it was made."""
        return snapshot.without([site.name for site in snapshot.sites if not self._view.alive(site.name)])

    def for_fallbacks(self, snapshot: Snapshot) -> Snapshot:
        """The snapshot as the job would see it once all listed rings have stopped: with their memory free."""
        sound = self._fallbacks.devices(without_devices(snapshot, self._never.union(self._ring.feedback.faulty)))
        sound = sound.with_clients([site.name for site in snapshot.sites], snapshot)  # they may own the job, or relay
        return sound.without_workers([ring.id for ring in self._ring.job.listed_rings])

    async def fallback(self, info: ModelInfo, plan: Plan, snapshot: Snapshot, *, is_copied: bool) -> Plan:
        """The plan that would follow `plan` on this snapshot. It changes nothing. Raises TopologyError, MeshError.

        If it `is_copied` in advance, its transfer matters less than its KV caches. If a stated context does not fit, or
        a stopgap would serve first, the plan has the shortest context that a recovery would accept.
        """
        previous, terms = by_device(smallest(plan)), MoveTerms(is_last=True)
        shorter = replace(self._ring.wanted, context=DEFAULT_CONTEXT)
        if not is_copied:  # its users will wait for the transfer, so it is planned as after the loss
            lost = [each.name for each in snapshot.sites if each.drained and each.name in plan.sites]
            snapshot = snapshot.without(lost)
        try:
            found = await self._partition(info, self._alive(snapshot), self._ring.wanted, previous, terms=terms)
        except TopologyError:
            if self.has_optional_draft(info):
                return await self.fallback(replace(info, draft=None), plan, snapshot, is_copied=is_copied)
            if (self._ring.wanted.context or 0) <= DEFAULT_CONTEXT:
                raise
            return await self._partition(info, self._alive(snapshot), shorter, previous, terms=terms)
        if is_copied:
            return await self._keeping_size(found, plan, info, snapshot, terms)
        if (is_at_hand := self._stopgap_test(found, snapshot)) is not None:
            stopgap = await self._partition(info, self._alive(snapshot), shorter, previous, terms=terms)
            return stopgap if is_at_hand(stopgap) else found
        return found

    @property
    def may_rent(self) -> bool:
        """Whether the ring's losses let its job rent devices for redundancy: rule 4 of `decision.ranking`."""
        silent_s = self._losses.silent_s(trio.current_time())
        return may_rent_to_restore(silent_s=silent_s, is_provisional=self._ring.job.ownership.provisional)

    async def restored(self, info: ModelInfo, plan: Plan, *, may_rent: bool) -> Plan | None:
        """The job's `plan` with the means that meet its goal again; None if there are none. Raises MeshError."""
        job, snapshot = self._ring.job, self.for_fallbacks(self._view.snapshot())
        if not may_rent:
            snapshot = without_devices(snapshot, priced_devices(snapshot) - plan.needed_bytes.keys())
        constraints = dict(self._fallbacks.constraints(job.asked).to_dict())
        strategy, weights = self._fallbacks.strategy(job.strategy), self._weights(info)
        rivals, others = self._goal_rivals()
        request = RestoreGoal(snapshot, plan, constraints, strategy, job.owner, rivals, weights, others)
        return await self._helpers.restore_goal(request)

    def _weights(self, info: ModelInfo) -> str:
        """Where the model's weights may travel: the argument `weights` of `topology.partition`."""
        return WITHHELD if info.is_withheld else RESTRICTED if info.is_gated or self._ring.job.names_users else OPEN

    async def _keeping_size(
        self, quickest: Plan, present: Plan, info: ModelInfo, snapshot: Snapshot, terms: MoveTerms = _UNMEASURED
    ) -> Plan:
        """A plan on no more sites with room for the `present` KV caches, or for their context; else `quickest`.

        To save a transfer, the planner fills the devices that have the weights up to the smallest caches, and takes
        their reserves.
        """
        if present.elastic is None or quickest.displaces or not with_stores(snapshot):
            return quickest
        previous = by_device(smallest(self._ring.standbys.without_failed(present)))
        if [(each.end, each.rank0.key) for each in quickest.stages] == [
            (each.end, each.rank0.key) for each in previous.stages
        ]:
            return quickest
        guarded, longest = _without_reserves(snapshot), CacheSize(present.context, present.elastic.concurrency)
        for size, mesh in ((CacheSize.of(present), guarded), (longest, guarded), (longest, snapshot)):
            room_bytes = free_beside(quickest, mesh, reserve=False)
            if min(room_bytes.values()) >= 0 and fits(
                resized(replace(quickest, elastic=present.elastic), size), room_bytes
            ):
                break
            wanted = replace(self._ring.wanted, context=size.context, concurrency=size.concurrency, replicas=1)
            with contextlib.suppress(TopologyError):
                found = await self._partition(info, self._alive(mesh), wanted, previous, (), terms=terms)
                is_as_fast = found.predicted.token_ms <= (1 + STAY) * max(
                    each.predicted.token_ms for each in (quickest, present)
                )
                if terms.streams:  # spare room in the KV caches must not cost a move its gain
                    is_as_fast = (1 + found.predicted.gain) * (1 + NEARLY_BEST) >= 1 + quickest.predicted.gain
                is_dearer = found.predicted.price_per_hour > quickest.predicted.price_per_hour
                if is_as_fast and not is_dearer and len(found.sites) <= max(len(quickest.sites), len(present.sites)):
                    return smallest(resized(replace(found, elastic=present.elastic), size))
        return quickest

    async def with_woken(self, info: ModelInfo, woken: frozenset[str], **more: Any) -> Plan:
        """The plan that the job would get if these sleeping sites were awake, with `more` constraints.

        It changes nothing. Raises TopologyError and MeshError.
        """
        ring = self._ring
        previous = ring.plan and by_device(smallest(ring.standbys.without_failed(ring.plan)))
        snapshot = self._usable(frozenset(), self._taken(only_placed=True), woken).without_workers([ring.id])
        info = replace(info, draft=None) if self.has_optional_draft(info) else info
        return await self._partition(info, snapshot, replace(ring.wanted, **more), previous)

    async def replica_with_woken(self, info: ModelInfo, taken: frozenset[str], woken: frozenset[str]) -> Plan:
        """As `with_woken`, for a further ring on other devices than those `taken`. It evicts nothing."""
        snapshot = self._usable(frozenset(), taken, woken)
        alone = replace(self._ring.wanted.without_goal, replicas=1, standbys=0, mirror=False)
        return await self._partition(
            replace(info, draft=None), snapshot, alone, None, (), terms=MoveTerms(is_last=True)
        )

    def _usable(self, avoid: frozenset[str], taken: frozenset[str], woken: frozenset[str] = frozenset()) -> Snapshot:
        """The mesh without these sites and devices and those that are lost or faulty, and with the `woken` sites."""
        snapshot = self._view.snapshot().without(avoid | self._losses.sites(trio.current_time()))
        snapshot = self._view.sleepers.added(snapshot, woken) if woken else snapshot
        snapshot = with_served_layers(snapshot, self._ring, self._ring.plan) if self._ring.plan else snapshot
        usable = self._fallbacks.devices(snapshot.without_devices(taken.union(self._ring.feedback.faulty)))
        if self._losses.refusing_devices - taken:  # such a device would fail its whole group at each attempt
            usable = usable.without_groups()
        # The planner has to know the regions of the other rings.
        return usable.with_clients({site for plan in self.siblings for site in plan.sites}, snapshot)

    async def longer(self, info: ModelInfo, context: int, evictable: Sequence[RunningJob], *, exactly: bool) -> Plan:
        """A plan for the serving ring with at least `context` tokens, on its own devices if evictions allow that.

        Raises TopologyError and MeshError.
        """
        ring, requested = self._ring, self._ring.wanted
        assert ring.plan is not None, "a ring that serves has a plan"
        own = ring.standbys.without_failed(ring.plan)
        snapshot = self._usable(frozenset(), self._taken(only_placed=True)).without_workers([ring.id])
        contexts = [context] if exactly else longer_contexts(context, own.model.context)
        neighbours = [each for each in evictable if each.held_bytes.keys() & own.needed_bytes.keys()]
        for count, each in product(range(len(neighbours) + 1), contexts):
            plan, evicted = enlarged(own, requested, {}, at_least=each), neighbours[:count]
            if fits(plan, free_beside(own, snapshot.with_freed(held_by(evicted)), reserve=False)):
                return replace(plan, displaces=tuple(other.id for other in evicted))
        previous, wanted = by_device(smallest(own)), replace(requested, context=contexts[0], replicas=1)
        try:
            plan = await self._partition(info, snapshot, wanted, previous, evictable)
        except TopologyError:
            plan = await self._partition(info, snapshot, replace(wanted, context=contexts[-1]), previous, evictable)
        others = replace(wanted, context=None)
        if len(lines := dropped(others, plan, rings=1)) > len(dropped(others, own, rings=1)):
            raise PlanError("; ".join(lines))
        plan = self.sizing.sized(plan, snapshot, at_least=plan.context, draft_token_bytes=token_bytes(info))
        return in_place(plan, own)

    def _left_out(self) -> list[str]:
        """A line about each site and device that no plan of this job may use."""
        faulty = (f"{WARNING}{device} is left out: {why}" for device, why in sorted(self._ring.feedback.faulty.items()))
        return [*left_out(self._view), *faulty]

    async def on_measured_links(self, info: ModelInfo, plan: Plan) -> Plan:
        """A job's first `plan`, or a new one if its sites or its encodings depend on links that were unmeasured."""
        with contextlib.suppress(TopologyError):
            snapshot = self._usable(frozenset(), self._taken())
            if self._ring.job.plan is None and (hoped := with_near_links_at_best(snapshot)) is not snapshot:
                at_best = await self._partition(info, hoped, self._ring.wanted, None, (), terms=_TRIAL)
                if await measure(deciding_links(plan, at_best, snapshot), self._view):
                    plan = await self.following(info)
        with contextlib.suppress(TopologyError):
            for _ in range(0 if self._ring.wanted.codes else _MEASURED_PLANS):
                if not await measure(far_hops(plan, self._view.snapshot()), self._view):
                    break
                plan = await self.following(info)
        return plan

    async def _spread(self, plain: Plan, former: Plan, snapshot: Snapshot) -> Plan:
        """The plan after a loss that recomputes long texts soonest: `plain`, or one that spreads the lost layers."""
        ring, positions = self._ring, self._serving.positions
        if positions < PREFILL_TOKENS or self._trial is not None:
            return plain
        workers = reusable_workers(snapshot, ring.id)
        if not loaded_stages(former.model, former.stages, workers):
            return plain
        requested = dict(self._fallbacks.constraints(ring.wanted).to_dict())
        request = SpreadLayers(snapshot, former, plain, requested, positions, ring.owner, workers)
        try:
            found = await self._helpers.spread(request)
        except MeshError as error:
            logger.warning("job %s does not spread its lost layers: %s", ring.id, error)
            return plain
        if found is None:
            return plain
        found = replace(found, why=(*found.why, *self._left_out()))
        return self.sizing.kept(found, snapshot) or plain

    async def _partition(
        self,
        info: ModelInfo,
        snapshot: Snapshot,
        constraints: Constraints,
        previous: Plan | None,
        evictable: Sequence[RunningJob] | None = None,
        *,
        terms: MoveTerms = _UNMEASURED,
    ) -> Plan:
        ring, job = self._ring, self._ring.job

        async def plan_on(snapshot: Snapshot, constraints: Constraints) -> Plan:
            search = partial(self._search, previous=previous, evictable=evictable, terms=terms)
            found = await search(info, snapshot, constraints)
            if leaks_draft(info, found, ring):
                return await search(replace(info, draft=None), snapshot, constraints)
            return found

        if info.is_withheld and not constraints.survive:  # other sites come last: they may withhold a copy too
            holders = withheld_sites(snapshot, info.spec.name, [ring.owner, *(previous.sites if previous else ())])
            with contextlib.suppress(TopologyError):
                return await plan_on(snapshot.computing_at(holders), constraints)
        if job.plan is None and job.redundancy is not None:  # it has restarted, and serves even with its goal unmet
            constraints = replace(constraints, standbys=job.asked.standbys, mirror=job.asked.mirror)
            with contextlib.suppress(TopologyError):
                return await plan_on(snapshot, constraints)
            constraints = constraints.without_goal
        return await plan_on(snapshot, constraints)

    async def _search(
        self,
        info: ModelInfo,
        snapshot: Snapshot,
        constraints: Constraints,
        *,
        previous: Plan | None,
        evictable: Sequence[RunningJob] | None,
        terms: MoveTerms,
    ) -> Plan:
        ring, job = self._ring, self._ring.job
        if self.drafts.no_head:
            info = replace(info, spec=replace(info.spec, head=None, no_head=self.drafts.no_head))
        info = replace(info, spec=with_counted_head(info.spec, self._serving.totals.head_counts))
        typical = self.typical
        clients = {ring.owner, *(site for site, _ in (typical.entries if typical else ()))}
        snapshot = snapshot.with_clients(set(filter(self._view.alive, clients)), self._view.recent())
        beside = [] if terms.is_last else self.siblings
        if not (constraints.survive and beside):  # with a goal, the planner divides the job's limits itself
            constraints = self._beside_siblings(constraints, is_last=terms.is_last)
        if constraints.survive and previous is None and job.plan is not None and not beside:
            constraints = constraints.without_goal  # a new ring of a job that is down
        if previous is None:
            snapshot, constraints = with_members(snapshot, constraints, self._view.labels())
        rivals, others = self._goal_rivals() if constraints.survive else ((), ())
        return await self._helpers.plan(
            self.learning.links.applied(snapshot) if ring.is_ready else snapshot,
            planned(info, constraints, chance_of(info, self._serving.draft_counts)),
            self._fallbacks.constraints(constraints),
            strategy=self._fallbacks.strategy(ring.job.strategy),
            previous=previous and job.with_redundancy(self.drafts.admitting(previous, info)),
            origin=ring.owner,
            measured=self.learning.measured if terms.is_corrected else None,
            margin=terms.margin,
            streams=terms.streams,
            typical=typical,
            idle=terms.idle,
            running=self.victims(ring.claimant(Purpose.START)) if evictable is None else evictable,
            beside=beside,
            rivals=rivals,
            others=others,
            weights=self._weights(info),
            explain=not terms.is_trial,
            down=ring.has_served and not ring.is_ready,
            workers=None if terms.is_last else reusable_workers(snapshot, ring.id),
        )

    @property
    def siblings(self) -> list[Plan]:
        """The plans of the job's other listed rings that have devices. A scaled ring keeps apart from none."""
        ring, job = self._ring, self._ring.job
        others = (
            () if ring.is_scaled else (other for other in job.listed_rings if other is not ring and other.is_placed)
        )
        plans = filter(None, (other.next_plan or other.plan for other in others))
        return [job.with_redundancy(replace(plan, why=(), pareto=(), alternatives=())) for plan in plans]

    def _beside_siblings(self, constraints: Constraints, *, is_last: bool) -> Constraints:
        """The constraints for this ring alone, with its part of those that hold for all listed rings together."""
        ring = self._ring
        siblings = [other for other in ring.job.listed_rings if other is not ring]
        if ring.is_scaled or not siblings:
            return constraints
        sharing = rings_asked(ring.wanted) if ring.wanted.survive else 1 + len(siblings)
        per_ring = -(-(ring.wanted.concurrency or 0) // sharing)
        limit = constraints.max_price_per_hour
        spent = sum(other.plan.predicted.price_per_hour for other in siblings if other.is_placed and other.plan)
        return replace(
            constraints,
            replicas=1,
            min_tokens_per_s=None,
            concurrency=constraints.concurrency and min(constraints.concurrency, per_ring or constraints.concurrency),
            max_price_per_hour=limit if is_last else limit and max(limit - spent, 1e-9),
        )

    @property
    def typical(self) -> TypicalRequest | None:
        """The request to plan for: the mean of the job's recent ones, or else that of the ring's plan."""
        plan = self._ring.plan or self._ring.job.plan
        return self._aids.typical() or (plan.typical if plan else None)

    def victims(self, claimant: Claimant) -> list[RunningJob]:
        """The other jobs that a plan may evict, in the order of `mesh.daemon.jobs.memory`."""
        own, running = self._ring.job.id, self._view.running()
        return [running[each.id][1] for each in victims(claimant, self._view.claims()) if job_of_ring(each.id) != own]

    async def _holding_requests(
        self, minimum: Plan, info: ModelInfo, snapshot: Snapshot, previous: Plan | None, terms: MoveTerms
    ) -> tuple[Plan, int]:
        """A plan whose KV caches fit the context that the running requests need, and that context.

        Returns the plan `minimum` if it has the capacity. A ring that is not serving settles for the tokens that the
        requests already have, so their answers may end early. Raises TopologyError.
        """

        async def holding(context: int) -> tuple[Plan, int]:
            longer = resized(minimum, CacheSize(max(context, minimum.context), minimum.concurrency))
            free_bytes = free_beside(minimum, snapshot, reserve=False)
            if context <= minimum.context or (info.draft is None and fits(longer, free_bytes)):
                return minimum, context
            requested = replace(self._ring.wanted, context=context)
            return await self._partition(info, snapshot, requested, previous, terms=terms), context

        need = self.sizing.need
        try:
            return await holding(need.firm)
        except TopologyError:
            if self._serving.ready:
                self._serving.limit_context(
                    minimum.context, RECLAIMED_S
                )  # so that no such long request blocks the retry
            if self._serving.ready or need.present == need.firm:
                raise
        return await holding(need.present)

    async def following(self, info: ModelInfo) -> Plan:
        """Plan the ring's next epoch. Raises TopologyError.

        Rather than give up a constraint, the ring takes sites of earlier losses that answer again, as in a rolling
        restart.
        """
        found = await self._unless_former(await self._following(info))
        if (stopgap := await self.shortened_stopgap(info, found)) is not None:
            found, self.is_shortened = stopgap, True
        earlier = list(filter(self._view.alive, self._losses.sites(trio.current_time()) - self._losses.absent))
        if not (earlier and self.gives_up(found) and (back := await answering(self._view, earlier))):
            return found
        self._losses.pardon(back)
        return await self._following(info)

    async def _unless_former(self, found: Plan) -> Plan:
        """The former plan if it is a stopgap, or if `found` gives up healthy workers for the device of a dead one."""
        ring, former, losses = self._ring, self._ring.plan, self._losses
        if former is None or losses.absent or losses.exclusions() or self.sizing.is_outgrown(former):
            return found
        keeps_workers = _workers(former, but=losses.died_on) <= _workers(found, but=losses.died_on)
        if (keeps_workers or losses.died_on not in found.devices) and not self._is_loaded_stopgap(former, found):
            return found
        await await_rival_owner(ring, self._view)
        former = replace(ring.standbys.without_mirrors(ring.standbys.without_failed(former)), displaces=())
        down = {ring.id, *(other.id for other in ring.job.rings if not other.is_placed)}
        snapshot = self._view.snapshot().without_workers(down)
        allowed = placement(snapshot, ring.wanted).weights
        former = replace(former, standbys=tuple(each for each in former.standbys if each.site in allowed))
        can_serve = still_fits(replace(former, standbys=()), snapshot, ring.wanted)
        is_free = former.devices.isdisjoint(self._taken(only_placed=True))
        return former if can_serve and is_free and keeps_trust(former, ring.wanted, ring.owner) else found

    def _is_loaded_stopgap(self, former: Plan, found: Plan) -> bool:
        """Whether a plan that has dropped a constraint, so that the planner ignores it, could serve on at once.

        `shortened_stopgap` decides on a plan that lacks context.
        """
        ring = self._ring
        if not (ring.wanted.rebalance and self.gives_up(former)) or former.context < (ring.wanted.context or 0):
            return False
        snapshot = self._view.snapshot()
        workers = loaded_workers(reusable_workers(snapshot, ring.id), ring.id)
        is_loaded = tuple(loaded_stages(former.model, former.stages, workers)) == former.stages
        late = estimate(snapshot, ring, found, loaded=loaded_parts(found.model, found.stages, workers))
        return is_loaded and former.devices.isdisjoint(ring.feedback.faulty) and is_stopgap(0.0, late.wait_s)

    async def _following(self, info: ModelInfo) -> Plan:
        """Try ever weaker demands: refusing devices, then those of rings without a place, then a shorter context.

        But a shorter context is better than a refusing device, on which nothing may ever be served.
        """
        ring, nothing = self._ring, frozenset[str]()
        self.is_shortened = False
        has_unplaced_sibling = self._taken() != self._taken(only_placed=True)
        for sites, devices in [*self._losses.exclusions(), *[(nothing, nothing)] * has_unplaced_sibling]:
            with contextlib.suppress(TopologyError):
                return await self.plan(info, avoid=sites, taken=self._taken() | devices, terms=_TRIAL)
        for sites, devices in self._losses.exclusions():
            elsewhere = partial(self.plan, info, avoid=sites, taken=self._taken() | devices)
            if (shortened := await self._shortened(elsewhere)) is not None:
                self.is_shortened = True
                return shortened
        while True:
            plan = partial(self.plan, info, taken=self._taken(only_placed=True))
            try:
                return await plan()
            except TopologyError:
                if ring.job.plan is None and self._aids.freeing():
                    await trio.sleep(GOSSIP_S / 10)
                elif (shortened := await self._shortened(plan)) is not None:
                    self.is_shortened = True
                    return shortened
                else:
                    raise

    async def shortened_stopgap(self, info: ModelInfo, awaited: Plan) -> Plan | None:
        """A plan with a shorter context for while `awaited` lacks its weights, or would crawl; else None."""
        if (is_at_hand := self._stopgap_test(awaited, self._view.recent())) is None:
            return None
        sites, devices = next(iter(self._losses.exclusions()), (frozenset[str](), frozenset[str]()))
        return await self._shortened(partial(self.plan, info, avoid=sites, taken=self._taken() | devices), is_at_hand)

    def _stopgap_test(self, awaited: Plan, snapshot: Snapshot) -> Callable[[Plan], bool] | None:
        """Whether a plan with a shorter context is a stopgap for `awaited`: see rule 2 of `topology.weights.rules`.

        None if no such plan can be.
        """
        ring = self._ring
        if (ring.wanted.context or 0) <= DEFAULT_CONTEXT or not ring.wanted.rebalance:
            return None
        late = estimate(snapshot, ring, awaited)

        def is_far_faster(plan: Plan | None) -> bool:
            return plan is not None and crawls(awaited.predicted.request_ms, plan.predicted.request_ms)

        def is_at_hand(plan: Plan) -> bool:
            own = estimate(snapshot, ring, plan)
            return not own.transfer.lacking_bytes and (is_stopgap(own.wait_s, late.wait_s) or is_far_faster(plan))

        return is_at_hand if is_stopgap(0.0, late.transfer.seconds) or is_far_faster(ring.plan) else None

    async def _shortened(
        self, plan: Callable[..., Awaitable[Plan]], is_useful: Callable[[Plan], bool] = lambda plan: True
    ) -> Plan | None:
        """A plan with which a job that no ring serves answers at least its shorter requests; None if none fits."""
        ring = self._ring
        if ring.is_covered or ring.is_scaled or not ring.job.has_served:
            return None
        if ring.wanted.context is None:  # it grows again for the longer requests, once there is room
            shortest = longest = CacheSize.least(ring.plan).context if ring.plan else DEFAULT_CONTEXT
            is_worth_trying = self.sizing.need.present > shortest
        else:
            shortest, longest = DEFAULT_CONTEXT, ring.wanted.context
            is_worth_trying = shortest < longest
        found, context = None, shortest
        for _ in range(_BISECTIONS * is_worth_trying):
            tried = None
            with contextlib.suppress(TopologyError):
                tried = await plan(terms=MoveTerms(context=context, is_trial=True))
            if tried is not None and is_useful(tried):
                found, shortest = tried, context
            else:
                longest = context
            context = (shortest + longest) // 2 // _CONTEXT_STEP * _CONTEXT_STEP
            if found is None or context <= shortest:
                break
        return found

    async def elsewhere(
        self, info: ModelInfo, *, must: bool, terms: MoveTerms = _UNMEASURED, shunned: frozenset[str] = frozenset()
    ) -> Plan:
        """A plan to migrate to while serving. It shares other rings' devices only if it `must` move and no others fit.

        It leaves out the `shunned` devices. Raises TopologyError, and PlanError for a job that is shutting down.
        """
        ring = self._ring
        if self._serving.closing:
            raise PlanError("it ends with its last requests")
        siblings = ring.job.devices_beside(ring, only_placed=True)
        try:
            return await self.plan(info, taken=self._taken(only_placed=must) | siblings | shunned, terms=terms)
        except TopologyError:
            is_short = ring.plan is not None and ring.plan.context < (ring.wanted.context or 0)
            if not (must and (siblings or is_short)):
                raise
        context = ring.plan.context if ring.plan and is_short else 0
        return await self.plan(info, taken=self._never, terms=MoveTerms(context=context))

    async def alone(self, info: ModelInfo, shunned: Collection[frozenset[str]]) -> Plan | None:
        """The plan of the serving ring on the best of its own devices that is not `shunned`; None if none holds it."""
        ring = self._ring
        assert ring.plan is not None, "a ring that serves has a plan"
        if ring.wanted.forced or ring.wanted.standbys:
            return None
        present = ring.plan
        own = {key for key in present.devices if {key} not in shunned}
        others = (f"{site.name}/{device.name}" for site in self._view.recent().sites for device in site.devices)
        snapshot = self._usable(frozenset(), frozenset(others) - own).without_workers([ring.id])
        snapshot = _without_group_slowdowns(snapshot, present)
        context = max(self.sizing.need.firm, CacheSize.least(present).context)
        wanted = replace(ring.wanted, stages=1, shards=1, replicas=1, context=context)
        # Devices that compute at the same time may slow each other down, so their steps say little about one alone.
        are_concurrent = len(present.shards) > len(present.stages) or present.model.has_drafter
        terms = MoveTerms(is_corrected=not (are_concurrent and own <= snapshot.calibrated))
        try:
            found = await self._partition(info, snapshot, wanted, by_device(smallest(present)), (), terms=terms)
        except TopologyError, MeshError:
            return None
        if len(found.shards) > 1:
            return None
        found = replace(found, why=tuple(line for line in found.why if not line.startswith(FORCED)))
        found = self.sizing.sized(found, snapshot, at_least=context, draft_token_bytes=token_bytes(info))
        return in_place(found, ring.plan)

    def calibrated(self) -> list[str]:
        """The devices (`site/device`) that were calibrated since the last plan was made.

        Empty while requests run, because another plan may change the last bits of their results.
        """
        return [] if self._serving.live else sorted(self._preliminary & self._view.recent().calibrated)

    async def with_fetched_draft(self, fetched: ModelInfo) -> Plan | None:
        """A plan for `DraftChoice.fetched`; None if there is no place for its draft model or head."""
        try:
            plan = await self.elsewhere(fetched, must=False)
        except (MeshError, TopologyError) as error:
            logger.info("job %s has no place for its draft model: %s", self._ring.id, error)
            return None
        return plan if runs_drafter(plan, fetched) else None

    async def drafted(self, info: ModelInfo, plan: Plan) -> tuple[ModelInfo, Plan]:
        """Add a head or a draft model to a job's first plan, if the constraint `draft` is "auto" and one speeds the job
        up enough.

        Returns the model's description and the plan, both unchanged otherwise.
        """
        is_auto = self._ring.wanted.draft == "auto"
        if is_auto and info.spec.head is None and self._aids.drafters is not None:
            found = await with_head_beside(info, self._aids.drafters, self._aids.inspector, self._helpers)
            if found is not info:
                info, plan = found, await self.plan(found)
        return await self.drafts.at_hand(info, plan)

    async def without_head(self, info: ModelInfo, plan: Plan, why: str) -> Plan:
        """Plan again if `plan` has the model's draft head, which is left out from now on. Raises TopologyError."""
        if plan.model.head is None:
            return plan
        self.drafts.no_head = why
        return await self.plan(info)

    async def without_failed_draft(self, info: ModelInfo, plan: Plan, failure: ShardFailed) -> Plan | None:
        """A plan without the draft model or head, if the planner chose that and it may be why `plan` failed to start.

        None otherwise. If the model itself is at fault, the plan that is returned fails as well.
        """
        if is_without_source(failure.error):
            return None
        is_beside = plan.model.drafting is not None and failure.worker == plan.stages[0].rank0.key
        may_be_draft = isinstance(failure.error, ModelError | NotAllowed | RequestError | WorkerError)
        head = plan.model.head
        if head is not None and may_be_draft and (head.taps or failure.worker == plan.stages[-1].rank0.key):
            logger.warning("job %s goes on without its model's draft head: %s", self._ring.id, failure)
            with contextlib.suppress(TopologyError):
                return await self.without_head(info, plan, f"{failure.worker} could not start with it")
        if info.draft is None or not (is_beside and may_be_draft and self.has_optional_draft(info)):
            return None
        try:
            plain = await self.plan(replace(info, draft=None))
        except TopologyError:
            return None
        name = shown(info.draft.named)
        logger.warning("job %s goes on without its draft model %s: %s", self._ring.id, name, failure)
        self.drafts.refuse(info.draft.named)
        return replace(plain, why=(*plain.why, f"{name} does not draft: {failure.worker} could not start with it"))

    @property
    def _fallbacks(self) -> Fallbacks:
        return self._trial or self._ring.crashes.fallbacks

    async def without_suspect(self, info: ModelInfo, plan: Plan, crash: Crash, *, has_served: bool) -> Plan | None:
        """The best plan without a suspect of a repeated crash, which later plans avoid too. None if there is none."""
        ring = self._ring
        self.note_deployment(None)
        limit_bytes = ring.job.charged_bytes + self._aids.quota_left() if ring.job.quota_bytes else math.inf
        for fallbacks in ring.crashes.candidates(crash, plan, ring.wanted):
            self._trial = fallbacks
            try:
                found = await self.plan(info)
                self.compromised(found, crash.cause, has_served=has_served)
            except MeshError, TopologyError:
                continue
            finally:
                self._trial = None
            if sum(found.needed_bytes.values()) <= limit_bytes:
                logger.warning("job %s goes on without %s", ring.id, fallbacks.taken[-1][0])
                ring.crashes.adopt(ring.id, fallbacks)
                return found
        return None

    async def renewed(self, info: ModelInfo, plan: Plan) -> Plan:
        """Refresh a plan's predictions, reasons and standbys. Unchanged if the planner would now choose another
        placement.

        The KV caches shrink if new standbys have no memory for the current size.
        """
        try:
            now = await self.plan(info)
        except TopologyError:
            return plan
        parts = [assignments(smallest(each), job=self._ring.id, epoch=(0, ""), model="") for each in (plan, now)]
        if parts[0] != parts[1]:
            return plan
        if CacheSize.of(now) != CacheSize.of(plan):
            plan = resized(plan, CacheSize.of(now))
        return replace(plan.judged_as(now), standbys=now.standbys)

    def compromised(self, plan: Plan, last: str, *, has_served: bool) -> Plan:
        """Add to the plan's reasons a line for each constraint that it no longer meets after a recovery.

        For a job that has not served yet, raises PlanError instead, which quotes the `last` loss.
        """
        lines = self._dropped(plan)
        if lines and not has_served:
            raise self._losses.no_way or PlanError(f"{last}; no other plan meets the constraints: {'; '.join(lines)}")
        lines = tuple(DROPPED + line for line in lines)
        for line in lines:
            logger.warning("job %s: %s", self._ring.id, line)
        return replace(plan, why=(*(line for line in plan.why if line not in lines), *lines))


def _workers(plan: Plan, *, but: str) -> set[tuple[object, ...]]:
    """The weights of each of a ring's workers that does not use the device `but`."""
    return {
        (device_of(shard.key), stage.start, stage.end, shard.columns, shard.group_size)
        for stage in plan.stages
        for shard in stage.shards
        if all(device_of(each.key) != but for each in (stage.shards if stage.is_group else [shard]))
    }


def _without_reserves(snapshot: Snapshot) -> Snapshot:
    """The snapshot in which no plan can take the devices' reserves, as KV caches beyond their minimum cannot."""

    def guarded(device: Device) -> Device:
        return replace(
            device, free_bytes=max(0, device.free_bytes - int(device.reserve * device.memory_bytes)), reserve=0.0
        )

    return replace(
        snapshot, sites=tuple(replace(each, devices=tuple(map(guarded, each.devices))) for each in snapshot.sites)
    )


def _without_group_slowdowns(snapshot: Snapshot, plan: Plan) -> Snapshot:
    """Count the GPUs of a plan's groups as healthy. One slow GPU makes its whole group seem slow."""
    grouped = {device_of(shard.key) for shard in plan.shards if shard.group_size}

    def judged(site: Site) -> Site:
        devices = (replace(d, slowdown=1.0) if f"{site.name}/{d.name}" in grouped else d for d in site.devices)
        return replace(site, devices=tuple(devices))

    return replace(snapshot, sites=tuple(map(judged, snapshot.sites)))
