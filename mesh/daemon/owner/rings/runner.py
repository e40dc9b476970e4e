"""Runs the epochs of one ring, on the candidates that `mesh.daemon.owner.decision.decide` chooses.

A *ring* is a pipeline of workers that together hold one copy of a model. An *epoch* is one deployment of a ring:

    down ──Switch──> loading ──> serving ──Switch──> loading ──> ...
      ^                 │           │
      └─── diagnosis ───┴───────────┘

1. `observe` tells `decide` how the ring is, and `perform` carries out one of its steps.
2. `_begin_epoch` evicts other jobs if the plan says so, raises the epoch's number, and releases unneeded workers.
3. `_deploy_and_serve` starts the workers (`deployment.deploy`, the module to read next). It then waits until
   `deployment.live_epoch` reports the epoch's end.
4. After a failure, `diagnosis` records the suspicions and proposes the candidates at hand.

Workers refuse messages of older epochs, so a late message can do no harm. Requests wait between two epochs, and resume
with the tokens that they have.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import trio

from mesh.daemon.jobs.memory import Purpose
from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.jobs.progress import LoadProgress
from mesh.daemon.owner.context import Admit, JobContext
from mesh.daemon.owner.decision.candidates import Candidate, Kind
from mesh.daemon.owner.decision.facts import Phase, RingView, Searching
from mesh.daemon.owner.decision.ranking import Patience
from mesh.daemon.owner.decision.steps import Drop, Fail, Load, Lose, Prepare, Release, RingStep, Search, Switch, Wait
from mesh.daemon.owner.deployment.deploy import Deployment, EpochSpec, deploy
from mesh.daemon.owner.deployment.detours import Detours
from mesh.daemon.owner.deployment.eviction import Eviction, evict_for, evict_when_idle
from mesh.daemon.owner.deployment.live_epoch import LiveEpoch
from mesh.daemon.owner.deployment.outcomes import PlannedEnd, RingLoss, ShardFailed
from mesh.daemon.owner.deployment.prefetch import prefetch_first
from mesh.daemon.owner.deployment.readiness import loading_target, with_reported_standbys
from mesh.daemon.owner.deployment.release import RingWorkers
from mesh.daemon.owner.deployment.routes import Routes
from mesh.daemon.owner.planning.capacity import Shortage
from mesh.daemon.owner.planning.drafting import assigned, with_drafts_of
from mesh.daemon.owner.planning.holders import held_up
from mesh.daemon.owner.planning.losses import RingLosses
from mesh.daemon.owner.planning.planning import RingPlanner
from mesh.daemon.owner.planning.time_to_serve import TimeToServe
from mesh.daemon.owner.planning.waking import Waking
from mesh.daemon.owner.proposals.at_hand import after_deployment, given
from mesh.daemon.owner.proposals.moves import Moves
from mesh.daemon.owner.proposals.renewals import propose_sizes
from mesh.daemon.owner.proposals.replacements import Replacements
from mesh.daemon.owner.proposals.ring_context import RingContext
from mesh.daemon.owner.proposals.table import CandidateTable
from mesh.daemon.owner.proposals.woken import WokenPlans
from mesh.daemon.owner.recovery import Detection, Recovery
from mesh.daemon.owner.requests.ring_traffic import RingTraffic
from mesh.daemon.owner.ring_state import RingState
from mesh.daemon.owner.rings.diagnosis import Diagnosis
from mesh.daemon.owner.rings.serving_epoch import ServingEpoch
from mesh.daemon.owner.rings.spares import MirrorHistory, Spares
from mesh.daemon.owner.timing import GLANCE_S
from mesh.daemon.owner.workload import user_error
from mesh.errors import UNLOADED, JobFailed, MeshError, PlanError, QuotaExceeded
from mesh.protocol.job_states import RELOAD, JobState
from topology import Plan, TopologyError
from topology.placement import is_confined, to_leave
from topology.snapshot import Snapshot
from topology.survival.losses import site_of

logger = logging.getLogger(__name__)


class _Choice(NamedTuple):
    """The candidate of a `Switch`, and what its epoch reuses. Without a candidate the ring is to be down."""

    candidate: Candidate | None
    spec: EpochSpec


class RingRunner:
    """The epochs of one ring. `job_rings` calls `run`."""

    def __init__(self, ring: RingState, context: JobContext, admit: Admit, taken: frozenset[str] = frozenset()) -> None:
        """Set up a ring that has no workers yet.

        Args:
            ring: The ring's state, which the runner changes and the job's status shows.
            context: What all rings of the job share.
            admit: Checks the first plan before anything is done for it, and raises a MeshError to refuse it.
            taken: Devices (`site/device`) that its plans avoid, beside those of the job's other rings.
        """
        view, control = context.view, context.control
        self.ring = ring
        #: The model; None until it has been opened.
        self.info: ModelInfo | None = None
        #: The figures of the ring's requests, which outlast its epochs.
        self.serving = RingTraffic(ring, control.requests, context.helpers, context.served)
        self.candidates = CandidateTable(control.reconcile)
        self._context = context
        self._view = view
        self._changed = control.on_change
        self._admit = admit
        self._losses = losses = RingLosses(ring.id, ring.job.suspicions)
        self._shortage = Shortage(context.job, ring, view, losses, self._changed)
        self._time_to_serve = TimeToServe(ring, view, losses)
        #: Chooses better network paths between the ring's sites, and remembers those that have failed.
        self._detours = Detours()
        self._mirrors = MirrorHistory()
        #: How late each site's reports have been. Every epoch's failure detector starts from these.
        self._report_delays_s: dict[str, float] = {}
        self.planning = RingPlanner(
            ring, view, context.helpers, losses=losses, serving=self.serving, aids=context.aids, taken=taken
        )
        self._own = own = RingContext(
            ring=ring,
            shared=context,
            serving=self.serving,
            planning=self.planning,
            losses=losses,
            shortage=self._shortage,
            time_to_serve=self._time_to_serve,
            candidates=self.candidates,
            model=lambda: self.model,
        )
        self.woken = WokenPlans(own, admit)
        self._replacements = Replacements(own, self.woken)
        self._moves = Moves(own, self.woken)
        self._diagnosis = Diagnosis(own, self._replacements, self._detours, self._drop_draft)
        self.serving.may_hold = self.woken.may_hold
        self.serving.lost_sites = lambda: losses.sites(trio.current_time())
        self.serving.on_long_request = self.planning.sizing.note_long_request
        self._workers = RingWorkers(ring, view, self.serving.lost_sites, context.spawn)
        #: When the last epoch began to serve.
        self.ready_at_s = 0.0
        #: The longest time that any epoch took to load.
        self.loaded_in_s = 0.0
        #: Set once the ring has ended and its workers are gone.
        self.released = trio.Event()
        #: Set unless `unload` is still ending its workers.
        self.unloaded = trio.Event()
        self.unloaded.set()
        #: The epoch that is deployed or serves, and what runs beside it once it serves. Both are None between two.
        self._live: LiveEpoch | None = None
        self._serving_epoch: ServingEpoch | None = None
        #: Whether the epoch may give way to another plan while it loads, and whether it only fetches as yet.
        self._may_yield = self._fetches_first = False
        self._has_drowsy_site = False
        #: Where searches run. None while the ring takes no step.
        self._nursery: trio.Nursery | None = None
        self._searching: Searching | None = None
        #: What the next epoch reuses, unless its candidate has a spec of its own.
        self._spec = EpochSpec()
        #: The result of a `Switch` or a `Fail`, and the event that tells a ring which is down of either.
        self._choice: _Choice | None = None
        self._failure: Exception | None = None
        self._is_decided = trio.Event()
        self._scope = trio.CancelScope()
        #: Interrupts `run` when another job takes this one's memory. Each eviction uses up one instance.
        self._eviction = Eviction()

    @property
    def waking(self) -> Waking:
        """Wakes the sleeping sites that the ring needs."""
        return self.woken.waking

    @property
    def spares(self) -> Spares | None:
        """The standbys and mirrors of the epoch that serves now, if one does."""
        return self._serving_epoch.spares if self._serving_epoch and self._nursery else None

    @property
    def model(self) -> ModelInfo:
        """The model as the ring runs it, even if its files have changed since."""
        assert self.info is not None, "epochs come after `open_model`"
        return self.info

    def _drop_draft(self) -> None:
        self.info = replace(self.model, draft=None)

    def serving_epoch(self) -> tuple[LiveEpoch, ModelInfo] | None:
        """Return the epoch that serves now and its model, or None if the ring is not ready."""
        return (self._live, self.model) if self._live is not None and self.ring.is_ready else None

    def site_left(self, site: str, *, announced: bool = True) -> None:
        """React to gossip's news that a site has left the mesh (`announced`) or is dead, if the ring uses that site.

        A departure ends the epoch at once. A death is first checked with a ping, because gossip may be wrong.
        """
        if self._live is None or site not in self._live.plan.sites:
            return
        if announced:
            self._losses.departed.add(site)
            self._live.declare_lost(site, f"{site} left the mesh")
        else:
            self._live.suspect_by_gossip(site)

    def site_sleeps(self, site: str) -> None:
        """Have the epoch end without counting a loss, if the ring uses a site that goes to sleep."""
        if self._live is not None and site in self._live.plan.sites:
            self.ring.has_to_move = self._has_drowsy_site = True
            self._context.control.reconcile()

    def user_error(self, error: Exception) -> MeshError:
        """Convert an exception that ends the ring into the error that users see."""
        if isinstance(error, ShardFailed):
            return error.error
        if not isinstance(error, TopologyError):
            return user_error(self.ring.id, error)
        why = held_up(error, self._view, self.ring.id)
        if self.ring.plan is None or (self.planning.outraced and not self.ring.has_served):
            return PlanError(why)
        return self._losses.no_way or JobFailed(f"no plan is left after a loss: {why}")

    # ---------------------------------------------------------------- for `decide`

    @property
    def _phase(self) -> Phase:
        if self._nursery is None or self._choice is not None or self._failure is not None:
            return Phase.BETWEEN
        if self._live is None:
            return Phase.DOWN
        return Phase.SERVING if self._serving_epoch else Phase.LOADING

    @property
    def _yielding(self) -> LiveEpoch | None:
        """The epoch that loads, if another plan may still take its place."""
        return self._live if self._live is not None and self._may_yield and self._live.is_loading else None

    def look(self) -> None:
        """Let the proposers watch the mesh. Call it each second."""
        if self._phase is Phase.SERVING and self._live is not None:
            self._moves.look(self._live, is_searching=self._searching is not None)
        elif self._yielding is not None or (self._phase is Phase.DOWN and self._shortage.setback is not None):
            self._replacements.look(self._yielding)

    def observe(self, snapshot: Snapshot) -> RingView:
        """Describe the ring to `decide`."""
        ring, replacements, shortage, yielding = self.ring, self._replacements, self._shortage, self._yielding
        preparation = self._serving_epoch.preparation if self._serving_epoch else None
        left_s = 0.0
        if yielding is not None and self.candidates:
            left_s = self._time_to_serve.left_s(snapshot, yielding.plan, self.serving.positions)
        shortage.review()
        return RingView(
            facts=ring.facts,
            phase=self._phase,
            plan=ring.plan,
            devices=ring.devices,
            workers=preparation.workers if preparation else self._workers.of(ring.plan),
            needed_context=min(ring.plan.context, self.serving.need.present) if ring.plan and self.candidates else 0,
            is_idle=not self.serving.load,
            is_asleep=ring.is_asleep,
            has_drowsy_site=self._has_drowsy_site,
            patience=ring.patience,
            released_s=self._workers.released_s,
            searching=self._searching,
            searched_s=replacements.searched_s,
            has_news=replacements.has_news,
            setback=shortage.setback,
            waits_since_s=shortage.since_s,
            needed_since_s=math.inf if ring.is_covered else shortage.needed_since_s,
            left_s=left_s,
            transfer_s=replacements.transfer_s if yielding else 0.0,
            has_site_back=replacements.has_site_back and yielding is not None,
            fetches_first=self._fetches_first,
            is_reclaimed=self._fetches_first and self.planning.sizing.is_reclaimed,
            wish=self._moves.wish,
            target=preparation.target if preparation else None,
        )

    def perform(self, step: RingStep) -> None:
        """Carry out a step, or begin to."""
        match step:
            case Search(_, kind):
                assert self._nursery is not None, "a ring that is between two phases takes no step"
                self._searching = Searching.PLANNING
                self._nursery.start_soon(self._search, kind, self._live)
            case Prepare(_, candidate) if self._serving_epoch:
                self._serving_epoch.preparation.begin(candidate)
            case Load() if self._serving_epoch:
                self._serving_epoch.preparation.load()
            case Switch(_, candidate):
                self._switch(candidate)
            case Drop(_, candidate, why):
                logger.debug("job %s drops its candidate at %s: %s", step.ring, ", ".join(candidate.plan.sites), why)
                self.candidates.remove(candidate)
                self._moves.note_drop(step)
                if self._serving_epoch:
                    self._serving_epoch.preparation.drop(candidate)
                elif self._live is None:
                    if candidate.kind is Kind.REPLACEMENT:  # the next search might find the same plan
                        self._losses.pause(trio.current_time(), GLANCE_S)
                    self._unplace()
            case Lose(_, site, why) if self._live:
                self._live.declare_lost(site, why)
            case Release():
                self._workers.start(step)
            case Wait(_, is_overdue):
                self._shortage.show(is_overdue=is_overdue)
            case Fail(_, error):
                self._failure = error
                self._is_decided.set()

    def _switch(self, candidate: Candidate | None) -> None:
        """End the ring's epoch, or its time without one, for a candidate. Any other end of an epoch is a loss."""
        spec = None
        if candidate is not None:
            spec = self.candidates.spec(candidate)
            if self._serving_epoch:
                self._moves.note_switch(candidate)
                candidate = self._serving_epoch.preparation.prepared(candidate)
            elif self._live:
                sites, kind = ", ".join(candidate.plan.sites), candidate.kind.name.lower()
                logger.info("job %s gives up its load for a %s at %s", self.ring.id, kind, sites)
            self.ring.place(candidate.plan)
        self._choice = _Choice(candidate, spec or self._spec)
        self._shortage.setback = None
        self._is_decided.set()
        if self._live is not None:
            self._live.end(PlannedEnd())

    async def _search(self, kind: Kind, live: LiveEpoch | None) -> None:
        def on_waking() -> None:
            self._searching = Searching.WAKING
            self._context.control.reconcile()

        try:
            if live is None:
                await self._search_while_down(on_waking)
            elif kind is Kind.REPLACEMENT:
                await self._replacements.search_beside(live)
            else:
                await self._moves.search(live, kind, on_waking)
        finally:
            self._searching = None
            self._context.control.reconcile()

    async def _search_while_down(self, on_waking: Callable[[], None]) -> None:
        try:
            await self._open_once()
            await self._replacements.search(on_waking)
        except Exception as error:
            self._note_error(error)

    @contextmanager
    def _taking_steps(self, nursery: trio.Nursery) -> Iterator[None]:
        self._nursery = nursery
        self._context.control.reconcile()
        try:
            yield
        finally:
            self._nursery = None

    # ---------------------------------------------------------------- beginning and ending

    async def open_model(self, *, has_served: bool = False) -> ModelInfo:
        """Open the job's model unless the ring has it, and load its tokenizer. See `ModelOpener.open`."""
        has_served = has_served or self.ring.job.has_served
        self.info = self.info or await self._context.opener.open(self.ring, self.waking, has_served=has_served)
        await self.serving.open(self.info)
        return self.info

    async def _open_once(self) -> None:
        if not self.serving.is_open:
            await self.open_model()

    async def _open_with_planner(self) -> None:
        """Open a new job's model while a helper imports the planner. At a new peer each takes a second."""
        loaded = trio.Event()

        async def load_planner() -> None:
            with suppress(MeshError):  # the first plan gets the error too
                await self._context.helpers.load_planner(has_links=bool(self._view.recent().links))
            loaded.set()

        self._context.spawn(load_planner)
        await self.open_model()
        await loaded.wait()  # or the plan would start a second helper

    def begin_with(self, plan: Plan) -> None:
        """Propose the plan of the ring's first epoch. If that lists replicas, the job gains a ring for each."""
        self.candidates.add(given(plan))
        self.ring.place(plan)

    def take_over(self, owner: str, quiet_s: float) -> None:
        """Prepare to continue a ring of the lost site `owner`, which was last heard `quiet_s` ago.

        Its candidate is its plan, with standbys in place of the workers at lost sites, or else the target of a move.
        """
        ring, plan = self.ring, self.ring.plan
        assert plan is not None, "a ring without a plan has nothing to go on with"
        ring.has_served = True
        if self._context.job.is_unloaded:
            self._note_unloaded()
            return
        ring.crashes.note_answer(ring.id, plan)
        home = ring.home = ring.home or plan
        self._losses.missed |= set(home.sites) - set(plan.sites)  # perhaps only the former owner had lost them
        # A provisional owner has reached no other site, so it counts them all as lost. An epoch with them would fail,
        # and would leave the workers here at an epoch that is too new for the owner to which this site may yield.
        others = ring.sites - {ring.owner}
        gone = others if ring.job.ownership.provisional else (site for site in others if not self._view.alive(site))
        loss = RingLoss(f"{owner}, which owned it, was lost", frozenset({owner, *gone}))
        self._losses.note(loss, trio.current_time(), excused=True)
        detection = Detection("its record stopped", ring.owner, quiet_s)
        recovery = Recovery(epoch=ring.counter + 1, failed=loss.reason, lost=(owner,), noticed=detection)
        ring.recovery_log.begin(plan, recovery, trio.current_time())
        kept = with_reported_standbys(self._view, ring.id, plan).promoted(loss.sites) if ring.is_placed else None
        self._spec, ring.is_failing_over = EpochSpec(reuse_channels=True), kept is not None
        target, ring.next_plan = loading_target(self._view, ring.id, ring.next_plan), None
        if kept is not None:
            self.candidates.add(given(kept, Kind.TAKEOVER))
        elif target is not None and loss.sites.isdisjoint(target.sites):
            self._spec = EpochSpec()
            self.begin_with(target.promoted(loss.sites) or target)
        else:
            ring.has_to_move = True
            ring.unplace(loss.sites)
        ring.notify()

    async def evict(self, reason: str) -> None:
        """Release the ring's workers for another job, and let it wait for capacity. The caller sets the timeout."""
        await self._eviction.request(reason)

    def unload(self) -> None:
        """Admit no further request, and end the ring's workers. It then waits until its job loads again."""
        self._note_unloaded()
        self.unloaded = self._eviction.done
        self._eviction.interrupt(UNLOADED)

    def _note_unloaded(self) -> None:
        """Take the ring off its devices, and show it as asleep."""
        ring = self.ring
        self._shortage.over()
        ring.set_waking(RELOAD, ())
        ring.transition(JobState.RECOVERING if ring.plan is not None else ring.state)
        ring.unplace(ring.sites)

    async def while_unloaded(self) -> None:
        """Wait until a request or a submission loads the job again. Returns at once unless it is unloaded."""
        job = self._context.job
        if not (job.is_unloaded or self.ring.waiting == RELOAD):
            return
        self._note_unloaded()
        self._changed()
        while job.is_unloaded and not self._context.control.requests.users:
            await job.changed()
        job.reload()
        self.candidates.clear()
        self._choice, self._spec = None, EpochSpec()
        self.ring.set_waiting("")
        self._changed()

    def cancel(self) -> None:
        """Let `run` return."""
        self._scope.cancel()

    async def release(self) -> None:
        """End the ring's workers, after `run` has ended."""
        job, has_handed_over = self.ring.job, self.serving.handed_over
        if has_handed_over:  # the workers at other sites go on under the next owner
            await self.give_up_workers(at=[job.owner])
        elif not job.ownership.yielded:  # after a yield the other owner adopts the workers, or their leases expire
            await self.give_up_workers(ends=job.ended or self.ring.error is not None)
        job.suspicions.forget(self.ring.id)
        self._eviction.done.set()
        self.released.set()

    async def give_up_workers(self, *, ends: bool = False, at: list[str] | None = None) -> None:
        """Release all workers of the ring, and wait until their memory is free: see `RingWorkers.keep_only`."""
        job, plan = self._context.job, self.ring.plan
        if plan is not None:
            all_rings = ends and (job.ended or job.is_unloaded)
            with trio.CancelScope(shield=True):  # the release has a deadline
                former = self._workers.of(plan)
                await self._workers.keep_only(frozenset(), former, ends=ends, all_rings=all_rings, at=at)

    # ---------------------------------------------------------------- the loop

    async def run(self) -> None:
        """Open the model, and run epochs until `cancel` is called. Raises MeshError and TopologyError."""
        with self._scope:
            if self.info is None and self.ring.job.plan is None:
                await self._open_with_planner()
            while True:
                with self._eviction.scope:  # an eviction cancels this block
                    while self._failure is None:
                        await self._advance()
                    raise self._failure
                await self._after_eviction()

    async def _advance(self) -> None:
        """Run the epoch that was chosen, or else be down until there is a decision."""
        try:
            if self._shortage.setback is None:
                await self._open_once()
            await self.while_unloaded()
            choice, self._choice = self._choice, None
            if choice is None or choice.candidate is None:
                await self._be_down()
            else:
                await self._run_epoch(choice.candidate.plan, choice.spec)
        except Exception as error:
            self._choice = None
            self._note_error(error)

    def _note_error(self, error: Exception) -> None:
        """Record an error as the ring's setback. An internal error ends the job, unless the ring is covered."""
        self.candidates.clear()
        if isinstance(error, MeshError) or self.ring.is_covered:
            self._replacements.note_error(self.user_error(error))
        else:
            self._replacements.note_error(error, Patience.ENDLESS)

    async def _be_down(self) -> None:
        self._is_decided = trio.Event()
        self._replacements.note_end()
        self._unplace()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._replacements.returns.watch, None)
            with self._taking_steps(nursery):
                await self._is_decided.wait()
            nursery.cancel_scope.cancel()
        self.candidates.clear()

    def _unplace(self) -> None:
        """Leave the ring's devices to its siblings, unless it has a candidate."""
        if not self.candidates:
            self.ring.is_failing_over = False
            self.ring.unplace(self._shortage.away())

    async def _after_eviction(self) -> None:
        """Release all workers, and leave the other job the time to take their memory."""
        ring, reason = self.ring, self._eviction.reason
        self.candidates.clear()
        self._choice, self._spec = None, EpochSpec()
        self.serving.note_loss(reason, blameless=True)
        self._transition(JobState.RECOVERING if ring.plan is not None else ring.state)
        ring.unplace(ring.sites)
        await self.give_up_workers(ends=reason == UNLOADED)
        self._eviction.done.set()
        self._eviction = Eviction()
        if reason != UNLOADED:
            self._replacements.note_eviction(reason)

    async def _run_epoch(self, plan: Plan, spec: EpochSpec) -> None:
        """Deploy and serve one epoch. Raises MeshError and TopologyError."""
        ring, downloaded = self.ring, None
        self._spec = spec
        if await self.woken.wake_for_weights(plan):
            self._spec = replace(spec, holdings=None)
            return
        self._replacements.returns.note_epoch(plan)
        if ring.plan is None:
            plan, downloaded = await self._admit_first(plan)
        else:
            plan = self.planning.compromised(plan, "", has_served=True)
        self.info = self.planning.drafts.for_plan(self.model, plan)
        plan = with_drafts_of(self.model, plan, ring.wanted)
        if ring.plan is None:
            plan = self._context.control.deal(plan)
        rival = await self._begin_epoch(plan, spec, downloaded)
        live = LiveEpoch(ring, plan, self._view, serving=self.serving, delays_s=self._report_delays_s)
        self._live, self._spec, findings = live, after_deployment(spec), None
        try:
            async with trio.open_nursery() as nursery:
                with self._taking_steps(nursery):
                    end = await self._deploy_and_serve(live, spec, downloaded, rival, nursery)
                if live.has_answered:
                    ring.crashes.note_answer(ring.id, live.plan)
                if not isinstance(end, PlannedEnd):
                    self._choice, ring.next_plan = None, None  # the failure came before the switch
                    findings = await self._diagnosis.examine(live, spec, end)
                self._live = self._serving_epoch = None
                nursery.cancel_scope.cancel()
        finally:
            self._live = self._serving_epoch = None
            self._has_drowsy_site = False
            ring.end_move()
            self.candidates.clear()
        if findings is None:
            self._note_switch(live)
        else:
            self._spec = await self._diagnosis.conclude(live, spec, findings)

    def _note_switch(self, live: LiveEpoch) -> None:
        """Record the planned end of an epoch."""
        ring, candidate = self.ring, self._choice and self._choice.candidate
        self._losses.note_planned_end(live.served_s)
        self._spec = EpochSpec()
        if candidate and candidate.why:
            move = Recovery(ring.counter + 1, candidate.why, (), Detection(candidate.how, ring.owner), is_move=True)
            ring.recovery_log.begin(live.plan, move, trio.current_time())
        self._transition(JobState.RECOVERING if ring.has_served else ring.state)

    # ---------------------------------------------------------------- deploying and serving

    async def _admit_first(self, plan: Plan) -> tuple[Plan, LoadProgress | None]:
        """Check the ring's first plan. If it is also the job's, add a draft model, and download the weights.

        Returns the plan, and the progress of the download if there was one. Raises MeshError.
        """
        plan = await self.planning.on_measured_links(self.model, plan)
        if len(self.ring.job.rings) > 1:
            self._admit(plan)
            return plan, None
        info_with_draft, plan_with_draft = await self.planning.drafted(self.model, plan)
        try:
            self._admit(plan_with_draft)
        except QuotaExceeded:  # the model alone may fit
            plan = await self.planning.without_head(self.model, plan, "its user's memory quota has no room for it")
            self._admit(plan)
        else:
            self.info = info_with_draft
            plan = plan_with_draft
        return plan, await self._context.opener.download(self.ring, self.model, plan)

    async def _begin_epoch(self, plan: Plan, spec: EpochSpec, downloaded: LoadProgress | None) -> Plan | None:
        """Evict the jobs that `plan` displaces, publish the new epoch, and release the workers that it does not use.

        Returns the former plan if its workers stay while `plan` fetches: rule 3 of `topology.weights.rules`.
        """
        ring, former = self.ring, self.ring.plan
        has_fetched_weights = 0 < ring.fetched_in == ring.counter
        if has_fetched_weights and not ring.wanted.recovery_timeout:
            self._shortage.over()  # progress renews the deadline of the wait for capacity
        ring.recovery_log.planned(plan, trio.current_time())
        await self._context.control.vacate(ring, plan)
        claimant = ring.claimant(Purpose.RECOVERY if ring.has_served else Purpose.START)
        still_answering = await evict_for(self._view, claimant, plan.displaces)
        # Workers must not wait for a fetch if one of their sites is excluded, since they would go on sending to it.
        may_stay = not (spec.holdings or spec.restart_worker or still_answering or self._has_excluded_site(former))
        rival = former if former and may_stay and self._time_to_serve.loads_later(plan) else None
        ring.begin_epoch(plan)
        self._changed()
        if downloaded is not None:
            ring.set_progress(downloaded.snapshot())
        if ring.state in (JobState.PLANNING, JobState.FETCHING):
            self._transition(JobState.LOADING)
        await self._workers.make_way(former, plan, spec)
        ring.recovery_log.step("released", trio.current_time())
        if still_answering and claimant.purpose is Purpose.START:
            await evict_when_idle(self._view, ring, still_answering, self._changed)
        return rival

    def _has_excluded_site(self, plan: Plan | None) -> bool:
        sites, wanted = set(map(site_of, self._workers.of(plan))), self.ring.wanted
        return is_confined(wanted) and bool(to_leave(sites, self._view.recent(), wanted, self._view.trusts))

    async def _deploy_and_serve(
        self,
        live: LiveEpoch,
        spec: EpochSpec,
        downloaded: LoadProgress | None,
        rival: Plan | None,
        nursery: trio.Nursery,
    ) -> ShardFailed | RingLoss | PlannedEnd:
        """Bring the epoch's ring up, and serve until the epoch ends. Its tasks run in `nursery`."""
        ring, began_at, returns = self.ring, trio.current_time(), self._replacements.returns
        routes = Routes(self._view, self._detours.kept(began_at), ring.dials)
        nursery.start_soon(live.listen, nursery)
        if live.plan.elastic is not None:
            nursery.start_soon(propose_sizes, self._own, live)
        home = ring.home = ring.home or live.plan
        # Nothing is quicker than a fast failover, and a job's first plan stands.
        self._may_yield = not spec.holdings and bool(ring.has_served or ring.recovery_log.losses)
        if self._may_yield:
            self._replacements.begin(self._view.recent())
            nursery.start_soon(returns.watch, live)
            nursery.start_soon(returns.wake_home, live, home)
        deployment = await live.unless_ended(partial(self._deploy, live, spec, routes, downloaded, rival))
        if isinstance(deployment, ShardFailed | PlannedEnd):
            return deployment
        live.holdings.addresses |= deployment.addresses
        live.mark_ready()
        self._detours.begin(routes.paths)
        self._losses.note_served()
        self._shortage.over()
        self.waking.served()
        self.planning.note_deployment(None)
        returns.note_served()
        ring.home, ring.has_served, ring.is_failing_over = live.plan, True, False
        self._spec = EpochSpec(reuse_channels=True)
        self._context.job.is_reloading = False
        self.ready_at_s = trio.current_time()
        self.loaded_in_s = max(self.loaded_in_s, self.ready_at_s - began_at)
        self._transition(JobState.READY)
        ring.recovery_log.served()
        self._moves.note_served()
        self._serving_epoch = ServingEpoch(
            self._own,
            live,
            deployment,
            nursery,
            moves=self._moves,
            workers=self._workers,
            detours=self._detours,
            mirrors=self._mirrors,
        )
        return await live.wait_outcome()

    async def _deploy(
        self, live: LiveEpoch, spec: EpochSpec, routes: Routes, progress: LoadProgress | None, rival: Plan | None
    ) -> Deployment:
        """Deploy an epoch's plan. Raises ShardFailed.

        Beside a `rival`, the new weights are fetched to disk before any of that plan's workers has to make room.
        """
        ring, plan = self.ring, live.plan
        if rival is not None:
            found = self._time_to_serve.of(self._view.recent(), plan)
            patient_until = trio.current_time() + self._time_to_serve.patience_s(plan, found)
            self._fetches_first = True
            try:
                progress = await prefetch_first(self._view, ring, plan, found.transfer.lacking_bytes)
                await trio.sleep_until(patient_until)
            except BaseException:
                ring.amend_plan(rival)  # nothing of `plan` was loaded, so the ring still waits for the former sites
                raise
            finally:
                self._fetches_first = False
            await self._workers.settle()
        return await deploy(live, spec, routes, draft=assigned(self.model, plan, ring), downloaded=progress)

    def _transition(self, state: JobState) -> None:
        self.ring.transition(state)
        self._changed()
