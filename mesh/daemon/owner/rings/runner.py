"""The owner's side of one ring: plan, deploy, serve, and plan again around what was lost.

    EpochSpec ──> plan ──> deploy ──> serve ──> EpochOutcome ──> next_action ──> EpochSpec ──> ...

Every pass of that loop is a new epoch. Workers refuse messages of older ones, so those can do no harm. Live requests
wait between two epochs, and resume with the tokens they have.

`deployment.outcomes` lists the ways in which an epoch ends, and `next_action` decides what follows each. This module
does the waiting and the calls.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import trio

from mesh.daemon.jobs.memory import Purpose
from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.jobs.progress import LoadProgress, weight_sizes
from mesh.daemon.jobs.sleepers import Sleeper
from mesh.daemon.owner.crashes import Crash
from mesh.daemon.owner.deployment.deploy import Deployment, EpochSpec, deploy, release
from mesh.daemon.owner.deployment.detours import Detours
from mesh.daemon.owner.deployment.eviction import FINISH_S, evict_for, evict_when_idle
from mesh.daemon.owner.deployment.live_epoch import PING_DEADLINE_S, LiveEpoch
from mesh.daemon.owner.deployment.outcomes import (
    DeployFailure,
    EpochOutcome,
    Loss,
    PlanChange,
    PlannedEnd,
    RingLoss,
    ShardFailed,
    StaleHoldings,
)
from mesh.daemon.owner.deployment.routes import Routes
from mesh.daemon.owner.next_action import (
    EndedEpoch,
    FailJob,
    NextAction,
    Recover,
    Restart,
    RetryLater,
    StartEpoch,
    WaitForCapacity,
    next_action,
)
from mesh.daemon.owner.planning.capacity import LOOK_S, turn_s
from mesh.daemon.owner.planning.drafting import assigned, with_drafts_of
from mesh.daemon.owner.planning.holders import held_up
from mesh.daemon.owner.planning.losses import LossVerdict, RingLosses
from mesh.daemon.owner.planning.moves import Moves
from mesh.daemon.owner.planning.planning import PlanningAids, RingPlanner
from mesh.daemon.owner.recovery import Recovery
from mesh.daemon.owner.requests.manager import RequestManager
from mesh.daemon.owner.requests.quarantine import SUSPECT_BREAKS
from mesh.daemon.owner.requests.replicas import Replicas
from mesh.daemon.owner.ring_state import RingState
from mesh.daemon.owner.rings.context import Admit, JobContext
from mesh.daemon.owner.rings.maintenance import Maintenance, wait_recovered
from mesh.daemon.owner.rings.race import Race
from mesh.daemon.owner.rings.spares import Spares
from mesh.daemon.owner.workload import FREED_S, user_error
from mesh.errors import (
    DeadlineExceeded,
    JobFailed,
    MeshError,
    PeerUnreachable,
    PlanError,
    QuotaExceeded,
    WorkerError,
    is_device_fault,
    is_without_source,
)
from mesh.protocol.job_states import JobState
from topology import Plan, TopologyError
from topology.placement import is_confined, to_leave
from topology.plan import device_of

logger = logging.getLogger(__name__)


class RingRunner:
    """The control loop of one ring, which fails when no plan is left. `MainRing` and `ReplicaRing` run it.

    `replicas` are the rings that yield their devices to this ring. `admit` checks the first plan before anything is
    done for it.
    """

    def __init__(
        self, ring: RingState, context: JobContext, replicas: Replicas, admit: Admit, aids: PlanningAids
    ) -> None:
        view, helpers = context.view, context.helpers
        self.ring = ring
        #: The model; None until it has been opened.
        self.info: ModelInfo | None = None
        self.serving = RequestManager(ring, view, helpers, context.served, context.cache_keys)
        self._view, self._spawn, self._changed = view, context.spawn, context.on_change
        self._admit = admit
        self._losses = RingLosses()
        self._detours = Detours()
        self._delays_s: dict[str, float] = {}
        self.planning = RingPlanner(
            ring, view, helpers, losses=self._losses, serving=self.serving, replicas=replicas, aids=aids
        )
        moves = Moves(ring, view, self.planning, self._losses, self._wake_for_move)
        self._maintenance = Maintenance(context, self.planning, moves, self._detours)
        self._race = Race(ring, view, self.planning, self._losses, self._wake_for_race)
        #: Whether a first load that has fetched weights was interrupted by an outage, and so waits instead of failing.
        self._is_interrupted = False
        #: When the last epoch began to serve, and the longest time that one took to load.
        self.ready_at_s = self.loaded_in_s = 0.0
        #: The epoch that is deployed or serves; None between two.
        self._live: LiveEpoch | None = None

    @property
    def spares(self) -> Spares | None:
        """The standbys and mirrors of the epoch that serves now, if one does."""
        return self._maintenance.spares if self._live is not None else None

    def site_left(self, site: str, *, announced: bool = True) -> None:
        """Continue the ring without a site that gossip reports as leaving (`announced`) or dead, if it uses that."""
        if self._live is None or site not in self._live.plan.sites:
            return
        if announced:
            self._live.declare_lost(site, f"{site} left the mesh")
        else:
            self._live.suspect_by_gossip(site)

    @property
    def model(self) -> ModelInfo:
        """The model as the ring runs it, even if its files have changed since."""
        assert self.info is not None, "epochs and replicas come after `open_model`"
        return self.info

    def serving_epoch(self) -> tuple[LiveEpoch, ModelInfo] | None:
        """The epoch that serves now, if one does, and its model."""
        return (self._live, self.model) if self._live is not None and self.ring.is_ready else None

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

    # -- what `MainRing` does otherwise

    @property
    def _may_wait(self) -> bool:
        """Whether the ring waits for capacity, instead of failing, when no plan fits the mesh."""
        return False

    @property
    def _persists(self) -> bool:
        """Whether the ring outlasts every error."""
        return False

    async def _new_plan(self) -> Plan:
        return await self.planning.following(self.model)

    async def _wait_for_plan(self, error: PlanError | TopologyError) -> EpochSpec | None:
        """Wait until another attempt may find a plan, and return it if it is known. None if the ring does not wait."""
        return None

    async def _wake_for_weights(self, plan: Plan) -> bool:
        """Wait for a sleeping site with the weights that `plan` may lack. Returns whether to plan again."""
        return False

    async def _wake_for_move(self) -> None:
        """Wake sites for a ring with requests that has to leave its own."""

    async def _wake_for_race(self, sleepers: Sequence[Sleeper]) -> None:
        """Wake these sites if requests wait, whose users may wake them. Raises MeshError."""

    def _note_served(self, loaded_in_s: float) -> None:
        self.ring.has_served, self.ring.is_failing_over = True, False
        self.ready_at_s, self.loaded_in_s = trio.current_time(), max(self.loaded_in_s, loaded_in_s)

    # -- an epoch

    async def _advance(self, spec: EpochSpec) -> EpochSpec:
        return await self._perform(await self._run_epoch(spec))

    async def _run_epoch(self, spec: EpochSpec) -> NextAction:
        """Plan, deploy and serve one epoch, and decide what follows it. Raises MeshError and TopologyError."""
        plan, spec = await self._choose_plan(spec)
        downloaded = None
        if self.ring.plan is None:
            plan, downloaded = await self._admit_first(plan)
        self.info = self.planning.for_plan(self.model, plan)
        plan = with_drafts_of(self.model, plan, self.ring.wanted)
        await self._begin_epoch(plan, spec, downloaded)
        live = self._live = LiveEpoch(self.ring, plan, self._view, self.serving, self._delays_s)
        async with trio.open_nursery() as nursery:
            outcome = await self._deploy_and_serve(live, spec, downloaded, nursery)
            crash = await self._crash_of(live, outcome)
            if isinstance(outcome, Loss) and crash is None:
                recovery = Recovery(
                    self.ring.counter + 1, outcome.reason, tuple(sorted(outcome.sites)), live.detection()
                )
                self.ring.recovery_log.begin(plan, recovery, trio.current_time())
                outcome = replace(outcome, is_external=await self._is_external(live, outcome))
            # The mirrors count as ready only until the cancellation below.
            final_plan = self.ring.standbys.with_mirrors(self.ring.plan or plan, ready=True)
            self._live = None
            nursery.cancel_scope.cancel()
        if isinstance(outcome, PlannedEnd):
            self._losses.note_planned_end(live.served_s)
        verdict, fallback = LossVerdict(), None
        if isinstance(outcome, Loss) and crash is not None:
            verdict, fallback = await self._count_crash(crash, outcome, live, spec)
        elif isinstance(outcome, Loss):
            verdict = self._count_loss(outcome, spec)
        ended = EndedEpoch(
            job=self.ring.id,
            counter=self.ring.counter,
            spec=spec,
            plan=plan,
            final_plan=self.ring.standbys.without_failed(final_plan),
            holdings=live.holdings,
            computed=self.serving.computed(),
            was_ready=live.was_ready,
            may_wait=self._may_wait,
            is_desired=self._persists,
            lost_sites=self._losses.sites(trio.current_time()),
            verdict=verdict,
            crashed=crash is not None,
            fallback=fallback,
        )
        return next_action(outcome, ended)

    async def _perform(self, action: NextAction) -> EpochSpec:
        """Carry out what `next_action` chose after an epoch, such as a recovery, and return the next epoch's spec.

        Raises MeshError if the job fails.
        """
        match action:
            case StartEpoch(spec, renew_plan):
                if renew_plan and spec.plan is not None:
                    logger.info("job %s continues over other paths: %s", self.ring.id, spec.move)
                    spec = replace(spec, plan=await self.planning.renewed(self.model, spec.plan))
                self._transition(JobState.RECOVERING if self.ring.has_served else self.ring.state)
                return spec
            case Recover(spec, reason, pause_s):
                has_mirrors = self.ring.wanted.mirror or bool(self.ring.standbys.mirrors)
                self.ring.is_failing_over = has_mirrors and spec.plan is not None
                self.ring.note_loss(reason)
                self._changed()
                await trio.sleep(pause_s)
                return replace(spec, plan=spec.plan and self.ring.standbys.without_mirrors(spec.plan))
            case Restart(plan, pause_s):
                await trio.sleep(pause_s)
                return EpochSpec(plan)
            case WaitForCapacity(error) | RetryLater(error) | FailJob(error):  # only `MainRing` waits
                raise error

    async def _choose_plan(self, spec: EpochSpec) -> tuple[Plan, EpochSpec]:
        """Choose the next epoch's plan, and wait for one if the ring may. Raises PlanError and TopologyError.

        Also returns `spec`, without its plan and holdings if that plan could not be used.
        """
        # Two requests may load models at once. The winner can be evicted when it has answered.
        patient_until = trio.current_time() + (FINISH_S if self.ring.is_requested else 0.0)
        while True:
            former, parked = self.ring.plan, None
            if spec.plan is not None and self._excluded(spec.plan):  # a stored or parked plan, or its standbys
                spec = EpochSpec()
            self.ring.is_failing_over &= spec.plan is not None
            try:
                plan = spec.plan or await self._new_plan()
                if not self.planning.sizing.is_outgrown(plan) and not await self._wake_for_weights(plan):
                    if former is not None:
                        last_loss = self.ring.recovery_log.last_loss
                        # A first load that outlasts outages recovers as a serving job does. Otherwise it could wait
                        # for ever for its replicas, which start again only once it serves.
                        recovers = self.ring.has_served or self._may_wait
                        plan = self.planning.compromised(plan, last_loss, has_served=recovers)
                    return plan, spec
            except (PlanError, TopologyError) as error:
                if (waited := await self._wait_for_plan(error)) is not None:
                    parked = waited.plan
                elif former is None:
                    raise
                elif self.planning.outraced and (not self.ring.waiting or trio.current_time() < patient_until):
                    await self._back_out_of_race(former)
                elif self._may_retry_first_plan():
                    await trio.sleep(self._losses.note_no_plan())
                    return former, replace(spec, plan=None, holdings=None)
                else:
                    raise
            spec = replace(spec, plan=parked, holdings=None)

    def _excluded(self, plan: Plan) -> dict[str, str]:
        """The sites of a plan and of its standbys that the constraints forbid by now: see `to_leave`."""
        if not is_confined(self.ring.wanted):
            return {}
        sites = {*plan.sites, *(each.site for each in plan.standbys)}
        return to_leave(sites, self._view.recent(), self.ring.wanted, self._view.trusts)

    async def _leave_excluded(self, live: LiveEpoch) -> None:
        """End the epoch as if a site were lost once it is excluded. A migration would go on using the site."""
        while is_confined(self.ring.wanted):
            await trio.sleep(LOOK_S)
            for site, what in self._excluded(self.ring.standbys.with_mirrors(live.plan)).items():
                live.declare_lost(site, f"{site} is {what}")

    async def _back_out_of_race(self, former: Plan) -> None:
        """After losing a race for memory, release the workers and let gossip catch up before planning again.

        For jobs that may not wait. Two jobs may each hold part of what the other needs; backing off lets one get it
        all.
        """
        await self.release_workers(former)
        self.ring.set_waiting(f"memory at {device_of(self.planning.outraced)}, which another job took first")
        self._changed()
        await trio.sleep(FREED_S + turn_s(self.ring.id, self.ring.counter))

    def _may_retry_first_plan(self) -> bool:
        """Whether a job that never served may retry its first plan, because gossip still lists its lost sites as alive.

        For example, some peers may still know a site that has just rejoined by its former key.
        """
        lost = self._losses.sites(trio.current_time())
        may = not self.ring.has_served and not self._losses.last_attempt
        return may and bool(lost) and all(self._view.alive(site) for site in lost)

    async def _admit_first(self, plan: Plan) -> tuple[Plan, LoadProgress | None]:
        """Complete the ring's first plan with a draft model, and check it.

        Returns the plan, and the progress of the download if there was one. Raises MeshError.
        """
        plan = await self.planning.on_measured_links(self.model, plan)
        info, drafted = await self.planning.drafted(self.model, plan)
        try:
            self._admit(drafted)
        except QuotaExceeded:  # the model alone may fit
            plan = await self.planning.without_head(self.model, plan, "its user's memory quota has no room for it")
            self._admit(plan)
        else:
            self.info, plan = info, drafted
        return plan, None

    async def _begin_epoch(self, plan: Plan, spec: EpochSpec, downloaded: LoadProgress | None) -> None:
        """Evict the jobs that `plan` displaces, publish the new epoch, and end the workers that it does not use."""
        ring, former = self.ring, self.ring.plan
        ring.recovery_log.planned(plan, trio.current_time())
        claimant = ring.claimant(Purpose.RECOVERY if self.ring.has_served else Purpose.START)
        answering = await evict_for(self._view, claimant, plan.displaces)
        # Workers that stay would go on sending to a site that the job has to leave.
        may_stay = former is not None and not (
            spec.holdings or spec.restart_worker or answering or self._excluded(former)
        )
        ring.parked_plan = former if may_stay and self._race.keeps_workers(plan) else None
        ring.begin_epoch(plan)
        self._changed()
        if downloaded is not None:
            ring.set_progress(downloaded.snapshot())
        if ring.state in (JobState.PLANNING, JobState.FETCHING):
            self._transition(JobState.LOADING)
        if ring.parked_plan is None:
            await self.release_workers(former, plan, restart=spec.restart_worker)
        ring.recovery_log.step("released", trio.current_time())
        if answering and claimant.purpose is Purpose.START:
            await evict_when_idle(self._view, ring, answering, self._changed)

    async def _deploy_and_serve(
        self, live: LiveEpoch, spec: EpochSpec, downloaded: LoadProgress | None, nursery: trio.Nursery
    ) -> EpochOutcome:
        """Bring the epoch's ring up, and serve until the epoch ends. Its tasks run in `nursery`."""
        began = trio.current_time()
        routes = Routes(self._view, self._detours.kept(began), self.ring.dials)
        nursery.start_soon(live.listen, nursery)
        nursery.start_soon(self._leave_excluded, live)
        if live.plan.elastic is not None:
            nursery.start_soon(self._maintenance.resize_caches, live)
        if not spec.holdings:
            is_first = not (self.ring.has_served or self.ring.recovery_log.losses)
            nursery.start_soon(partial(self._race.run, live, self.model, is_first=is_first))
        deployment = await live.unless_ended(partial(self._deploy, live, spec, routes, downloaded))
        if isinstance(deployment, ShardFailed):
            return await self._diagnose(deployment, live, spec)
        if isinstance(deployment, PlannedEnd):
            return deployment
        live.holdings.addresses |= deployment.addresses
        live.mark_ready()
        self._detours.begin(routes.paths)
        self._losses.note_served()
        self._race.note_served(live.plan)
        self.planning.note_deployment(None)
        self._note_served(trio.current_time() - began)
        self._transition(JobState.READY)
        self.ring.recovery_log.served()
        nursery.start_soon(self.serving.serve_epoch, live.suspect)
        nursery.start_soon(self._publish_when_recovered)
        nursery.start_soon(self._maintenance.run, live, deployment, self.model)
        nursery.start_soon(self.planning.drafts.fetch, self.model, live.plan)
        return await live.wait_outcome()

    async def _deploy(
        self, live: LiveEpoch, spec: EpochSpec, routes: Routes, progress: LoadProgress | None
    ) -> Deployment:
        """Deploy an epoch's plan, after fetching its weights if former workers stay for that. Raises ShardFailed."""
        ring, plan = self.ring, live.plan
        if (former := ring.parked_plan) is not None:
            progress = LoadProgress(ring.owner, weight_sizes(plan), trio.current_time)
            try:
                await self._race.fetch(plan, progress, partial(self.release_workers, former))
            except BaseException:
                ring.amend_plan(former)  # its workers are those that the next epoch finds
                raise
            finally:
                ring.parked_plan = None
            await self.release_workers(former, plan)
        return await deploy(live, spec, routes, draft=assigned(self.model, plan, ring), downloaded=progress)

    async def _diagnose(self, failure: ShardFailed, live: LiveEpoch, spec: EpochSpec) -> EpochOutcome:
        """Decide why a shard failed to start, and return that as the epoch's outcome.

        The outcome is a plan with smaller KV caches or without its draft model, outdated worker reports, or a failed
        deployment.
        """
        if is_device_fault(failure.error):
            self.ring.feedback.note_refusal(failure.worker, failure.error)
            return DeployFailure(failure)
        if isinstance(failure.error, PlanError) and (smaller := self.planning.sizing.shrunk(live.plan)) is not None:
            return PlanChange(smaller)  # it may have lacked only the memory that it took by default
        unreachable = await live.unreachable_sites({failure.site} - {""})
        if spec.holdings and not unreachable:
            logger.info("job %s asks its workers what they hold: %s", self.ring.id, failure)
            return StaleHoldings(failure)
        if not unreachable and (plain := await self.planning.without_failed_draft(self.model, live.plan, failure)):
            self.info = replace(self.model, draft=None)
            return PlanChange(plain)
        return DeployFailure(failure, unreachable, suspects_requests=live.broke_under_requests and not unreachable)

    async def _crash_of(self, live: LiveEpoch, outcome: EpochOutcome) -> Crash | None:
        """The crash that ended an epoch, if one did: see `mesh.daemon.owner.crashes`."""
        crashes = self.ring.crashes
        if live.has_answered:
            crashes.note_answer(self.ring.id, live.plan)
        is_early = live.is_loading or (self.serving.live and not crashes.is_proven(live.plan))
        if not (is_early and isinstance(outcome, Loss)) or outcome.sites:
            return None
        death = await live.first_death()
        return death if death and crashes.counts(death, live.plan, is_loading=live.is_loading) else None

    async def _is_external(self, live: LiveEpoch, loss: Loss) -> bool:
        """Whether a loss spares the suspected requests. Finding that out can take a second, so it needs a suspect."""
        has_suspect = any(request.breaks >= SUSPECT_BREAKS for request in self.serving.live)
        if not has_suspect or loss.sites or self._losses.is_nearly_exhausted:
            return False
        return await live.broke_from_outside(loss)

    async def _count_crash(
        self, crash: Crash, loss: Loss, live: LiveEpoch, spec: EpochSpec
    ) -> tuple[LossVerdict, Plan | None]:
        """Count a crash. If it repeats, also returns a plan without its suspect, where there is one."""
        ring, crashes = self.ring, self.ring.crashes
        self._is_interrupted = False
        self._transition(JobState.RECOVERING if self.ring.has_served else ring.state)
        if not crashes.repeats(ring.id, crash):
            return self._count_loss(loss, spec), None
        if plan := await self.planning.without_suspect(self.model, live.plan, crash, has_served=self.ring.has_served):
            self.serving.acquit()
            self.serving.lost(loss.reason, blameless=True)
            self._losses.note_fallback()
            await self.release_workers(ring.plan)  # the survivors were loaded with the suspect
            return LossVerdict(), plan
        if crash.is_external:  # the memory may come free
            return self._count_loss(loss, spec), None
        line = crashes.dead_end(crash, live.plan, ring.wanted)
        if live.is_loading:
            crashes.pardon(ring.id)
            return LossVerdict(fatal=ShardFailed("", WorkerError(line))), None
        # One request may be the cause after all, so the requests get the error, and the job stays.
        verdict = self._count_loss(RingLoss(line), spec)
        if all(request.finished for request in self.serving.live):
            crashes.pardon(ring.id)
        return verdict, None

    def _count_loss(self, loss: Loss, spec: EpochSpec) -> LossVerdict:
        """Count a ring's failure against the sites, requests or network paths that may have caused it."""
        without = f" without {', '.join(sorted(loss.sites))}" if loss.sites else ""
        logger.warning("job %s continues%s: %s", self.ring.id, without, loss.reason)
        now = trio.current_time()
        if isinstance(loss, RingLoss):
            if not loss.blameless and self.ring.plan is not None:
                self.planning.drafts.note_break(self.model, self.ring.plan)
            ended = self.serving.lost(loss.reason, blameless=loss.blameless, is_external=loss.is_external)
            return self._losses.note(loss, now, excused=ended > 0)
        error, has_progressed = loss.shard.error, self.ring.fetched_in == self.ring.counter
        is_dropout = has_progressed and isinstance(error, PeerUnreachable | DeadlineExceeded)
        self._is_interrupted = is_dropout or bool(self.ring.fetched_in and (loss.sites or is_without_source(error)))
        if self._is_interrupted and has_progressed:
            self._losses.note_wait()  # an attempt that has made progress is no failure
        self.planning.note_deployment(loss.shard)
        self.ring.dials.clear()  # a site that could connect when this worked may not any more
        if spec.move is not None and not loss.sites:
            self._detours.failed(spec.move, now)
        excused = (
            loss.suspects_requests and self.serving.lost(loss.reason, blameless=False, is_external=loss.is_external) > 0
        )
        excused = excused or is_device_fault(loss.shard.error)  # the next plan is without that device
        return self._losses.note(loss, now, excused=excused, persists=self._persists)

    async def _publish_when_recovered(self) -> None:
        await wait_recovered(self.ring)
        self._changed()

    async def release_workers(self, former: Plan | None, following: Plan | None = None, *, restart: str = "") -> None:
        """End the workers of the plan `former` that the plan `following` does not use.

        Does not wait for the sites that the new plan drops.
        """
        if former is None:
            return
        lost = self._losses.sites(trio.current_time())
        if (standbys := self.ring.standbys).mirrors:
            former, following = standbys.with_mirrors(former), following and standbys.with_mirrors(following)
            kept = (each for each in standbys.mirrors if following and each.standby_in(following))
            self.ring.set_standbys(standbys.mirrored(kept))
        if self.serving.handed_over:  # workers elsewhere go on
            others = {shard.site for shard in former.shards} | {standby.site for standby in former.standbys}
            lost |= others - {self.ring.owner}
        ending = partial(
            release, self._view, former, following, job=self.ring.id, epoch=self.ring.epoch, restart=restart
        )
        if following is not None:
            self._spawn(partial(ending, lost=lost.union(following.sites)))
            lost |= set(former.sites) - set(following.sites)
        with trio.move_on_after(PING_DEADLINE_S, shield=True):
            await ending(lost=lost)

    def _transition(self, state: JobState) -> None:
        self.ring.transition(state)
        self._changed()
