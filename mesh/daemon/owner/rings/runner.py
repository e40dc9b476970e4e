"""The control loop of one ring: it plans, deploys and serves, and plans again around whatever was lost.

A *ring* is a pipeline of workers that together hold one copy of a model. An *epoch* is one deployment of a ring, and
one pass of this loop:

    EpochSpec ──> plan ──> deploy ──> serve ──> EpochOutcome ──> next_action ──> EpochSpec ──> ...

1. `_choose_plan` takes the plan that the `EpochSpec` gives, or asks the planner for one.
2. `_begin_epoch` evicts other jobs if the plan says so, raises the epoch's number, and ends unneeded workers.
3. `_deploy_and_serve` starts the workers (`deployment.deploy`, the module to read next). It then waits until
   `deployment.live_epoch` reports one of the `deployment.outcomes`.
4. `next_action`, a pure function, decides what follows that outcome, and `_perform` carries it out.

Every ring of a job runs this loop. `waits` says what a ring does when no plan fits.

Workers refuse messages of older epochs, so a late message can do no harm. Requests wait between two epochs, and resume
with the tokens that they have.

Two kinds of failure are told apart. After a *loss* of a site, a worker or a channel, the ring recovers on what is left.
A *crash* is a worker's death before it has ever answered, which suggests that the plan itself cannot run. If it
repeats, the ring does without the option or the device that `crashes` suspects.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import replace
from functools import partial

import trio

from mesh.daemon.jobs.deadlines import DISPLACE_DEADLINE_S
from mesh.daemon.jobs.memory import Purpose
from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.jobs.progress import LoadProgress, weight_sizes
from mesh.daemon.owner.crashes import DEVICE, GROUP, Crash
from mesh.daemon.owner.deployment.deploy import Deployment, EpochSpec, deploy, release
from mesh.daemon.owner.deployment.detours import Detours
from mesh.daemon.owner.deployment.eviction import FINISH_S, Eviction, evict_for, evict_when_idle
from mesh.daemon.owner.deployment.live_epoch import PING_DEADLINE_S, LiveEpoch
from mesh.daemon.owner.deployment.outcomes import (
    DeployFailure,
    EpochOutcome,
    Loss,
    PlanChange,
    PlannedEnd,
    RingLoss,
    ShardFailed,
    SiteAsleep,
    StaleHoldings,
)
from mesh.daemon.owner.deployment.readiness import loading_target, with_reported_standbys
from mesh.daemon.owner.deployment.routes import Routes
from mesh.daemon.owner.deployment.unused import release_strays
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
from mesh.daemon.owner.planning.planning import RingPlanner
from mesh.daemon.owner.planning.waking import Waking
from mesh.daemon.owner.recovery import Detection, Recovery
from mesh.daemon.owner.requests.ring_traffic import RingTraffic
from mesh.daemon.owner.ring_state import RingState, wire_epoch
from mesh.daemon.owner.rings.context import Admit, JobContext
from mesh.daemon.owner.rings.maintenance import Maintenance, wait_recovered
from mesh.daemon.owner.rings.race import Race
from mesh.daemon.owner.rings.spares import Spares
from mesh.daemon.owner.rings.waits import RingWaits
from mesh.daemon.owner.workload import FREED_S, user_error
from mesh.errors import (
    UNLOADED,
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
    """The control loop of one ring. `job_rings` calls `run`."""

    def __init__(self, ring: RingState, context: JobContext, admit: Admit, taken: frozenset[str] = frozenset()) -> None:
        """Set up a ring that has no workers yet.

        Args:
            ring: The ring's state, which this loop changes and the job's status shows.
            context: What all rings of the job share.
            admit: Checks the first plan before anything is done for it, and raises a MeshError to refuse it.
            taken: Devices (`site/device`) that its plans avoid, beside those of the job's other rings.
        """
        view = context.view
        self.ring = ring
        #: The model; None until it has been opened.
        self.info: ModelInfo | None = None
        #: The figures of the ring's requests, which outlast its epochs.
        self.serving = RingTraffic(ring, context.control.requests, context.helpers, context.served)
        self._context = context
        self._view = view
        self._spawn = context.spawn
        self._changed = context.control.on_change
        self._admit = admit
        #: Counts the recent losses, and knows the sites that plans must avoid for now.
        self._losses = RingLosses()
        #: Chooses better network paths between the ring's sites, and remembers those that have failed.
        self._detours = Detours()
        #: How late each site's reports have been. Every epoch's failure detector starts from these.
        self._report_delays_s: dict[str, float] = {}
        self.planning = RingPlanner(
            ring, view, context.helpers, losses=self._losses, serving=self.serving, aids=context.aids, taken=taken
        )
        self.waits = RingWaits(
            context,
            self.serving,
            self.planning,
            self._losses,
            admit=admit,
            model=lambda: self.model,
            release=lambda ends: self.release_workers(ring.plan, ends=ends),
        )
        self.serving.may_hold = self.waits.may_hold
        self.serving.lost_sites = lambda: self._losses.sites(trio.current_time())
        self.serving.on_long_request = self.planning.sizing.note_long_request
        moves = Moves(ring, view, self.planning, self._losses, self.waits.wake_for_move)
        #: Looks for better paths, placements and cache sizes while the ring serves.
        self._maintenance = Maintenance(context, self.planning, moves, self._detours)
        #: Ends an epoch that is still fetching weights if another plan would serve sooner.
        self._race = Race(ring, view, self.planning, self._losses, self.waits.wake_for_race)
        #: When the last epoch began to serve.
        self.ready_at_s = 0.0
        #: The longest time that any epoch took to load.
        self.loaded_in_s = 0.0
        #: Set once the ring has ended and its workers are gone.
        self.released = trio.Event()
        #: Set unless `unload` is still ending its workers.
        self.unloaded = trio.Event()
        self.unloaded.set()
        #: The epoch that is deployed or serves; None between two.
        self._live: LiveEpoch | None = None
        #: How the first epoch at this owner begins.
        self._first_spec = EpochSpec()
        self._scope = trio.CancelScope()
        #: Interrupts `run` when another job takes this one's memory. Each eviction uses up one instance.
        self._eviction = Eviction()

    @property
    def waking(self) -> Waking:
        """Wakes the sleeping sites that the ring needs."""
        return self.waits.waking

    @property
    def spares(self) -> Spares | None:
        """The standbys and mirrors of the epoch that serves now, if one does."""
        return self._maintenance.spares if self._live is not None else None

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
        """End the epoch without counting a loss, if the ring uses a site that goes to sleep."""
        if self._live is not None and site in self._live.plan.sites:
            self.ring.has_to_move = True
            self._live.end(SiteAsleep(site))

    @property
    def model(self) -> ModelInfo:
        """The model as the ring runs it, even if its files have changed since."""
        assert self.info is not None, "epochs come after `open_model`"
        return self.info

    def serving_epoch(self) -> tuple[LiveEpoch, ModelInfo] | None:
        """Return the epoch that serves now and its model, or None if the ring is not ready."""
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

    # ---------------------------------------------------------------- beginning and ending

    async def open_model(self, *, has_served: bool = False) -> ModelInfo:
        """Open the job's model unless the ring has it, and load its tokenizer. See `ModelOpener.open`."""
        has_served = has_served or self.ring.job.has_served
        self.info = self.info or await self._context.opener.open(self.ring, self.waking, has_served=has_served)
        await self.serving.open(self.info)
        return self.info

    async def _open_with_planner(self) -> None:
        """Open a new job's model while a helper imports the planner. At a new peer each takes a second."""
        loaded = trio.Event()

        async def load_planner() -> None:
            with suppress(MeshError):  # the first plan gets the error too
                await self._context.helpers.load_planner(has_links=bool(self._view.recent().links))
            loaded.set()

        self._spawn(load_planner)
        await self.open_model()
        await loaded.wait()  # or the plan would start a second helper

    def begin_with(self, plan: Plan) -> None:
        """Give the ring the plan of its first epoch. If that lists replicas, the job gains a ring for each."""
        self._first_spec = EpochSpec(plan)
        self.ring.place(plan)

    def take_over(self, owner: str, quiet_s: float) -> None:
        """Prepare to continue a ring of the lost site `owner`, which was last heard `quiet_s` ago.

        The ring keeps its plan and its workers if possible. Standbys replace the workers at lost sites, or else the
        ring completes a move that was under way.
        """
        ring, plan = self.ring, self.ring.plan
        assert plan is not None, "a ring without a plan has nothing to go on with"
        ring.has_served = True
        if self._context.job.is_unloaded:
            self.waits.note_unloaded()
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
        self._first_spec = EpochSpec(kept, reuse_channels=True)
        ring.is_failing_over = kept is not None
        target, ring.next_plan = loading_target(self._view, ring.id, ring.next_plan), None
        if kept is None and target is not None and loss.sites.isdisjoint(target.sites):
            self.begin_with(target)
        elif kept is None:
            ring.has_to_move = True
            ring.unplace(loss.sites)
        ring.notify()

    async def evict(self, reason: str) -> None:
        """End the ring's workers for another job, after which it waits for capacity. The caller sets the timeout."""
        await self._eviction.request(reason)

    def unload(self) -> None:
        """Admit no further request, and end the ring's workers. It then waits until its job loads again."""
        self.waits.note_unloaded()
        self.unloaded = self._eviction.done
        self._eviction.interrupt(UNLOADED)

    def cancel(self) -> None:
        """Let `run` return."""
        self._scope.cancel()

    async def release(self) -> None:
        """End the ring's workers, after `run` has ended."""
        has_ended = self.ring.job.ended or self.ring.error is not None
        # After a yield the other owner adopts the workers, or their leases expire.
        if self.serving.handed_over or not self.ring.job.ownership.yielded:
            await self.release_workers(self.ring.plan, ends=not self.serving.handed_over and has_ended)
        self._eviction.done.set()
        self.released.set()

    # ---------------------------------------------------------------- the loop

    async def run(self) -> None:
        """Open the model, and run epochs until `cancel` is called. Raises MeshError and TopologyError."""
        with self._scope:
            if self.info is None and self.ring.job.plan is None:
                await self._open_with_planner()
            spec = self._first_spec
            while True:
                with self._eviction.scope:  # an eviction cancels this block
                    while True:
                        spec = await self._advance(spec)
                await self._wait_evicted()
                spec = EpochSpec()

    async def _advance(self, spec: EpochSpec) -> EpochSpec:
        """Run one epoch and the action that follows it, and return the spec of the next epoch.

        After an error, a ring that outlasts errors pauses and begins anew. Any other ring gets the error.
        """
        try:
            if not self.serving.is_open:
                await self.open_model()
            if await self.waits.while_unloaded():
                spec = EpochSpec()
            return await self._perform(await self._run_epoch(spec))
        except Exception as error:
            self._live = None
            if not (self.waits.outlasts_errors and (isinstance(error, MeshError) or self.ring.is_covered)):
                raise
            return await self.waits.after(RetryLater(error if isinstance(error, MeshError) else self.user_error(error)))

    async def _wait_evicted(self) -> None:
        """Release all workers after an eviction, and leave the other job the time to take their memory."""
        ring, reason = self.ring, self._eviction.reason
        self._live = None
        self.serving.note_loss(reason, blameless=True)
        self._transition(JobState.RECOVERING if ring.plan is not None else ring.state)
        ring.unplace(ring.sites)
        await self.release_workers(ring.plan, ends=reason == UNLOADED)
        self._eviction.done.set()
        self._eviction = Eviction()
        if reason != UNLOADED:
            await self.waits.for_capacity(PlanError(reason), DISPLACE_DEADLINE_S)

    async def _run_epoch(self, spec: EpochSpec) -> NextAction:
        """Plan, deploy and serve one epoch, and decide what follows it. Raises MeshError and TopologyError."""
        plan, spec = await self._choose_plan(spec)
        downloaded = None
        if self.ring.plan is None:
            plan, downloaded = await self._admit_first(plan)
        self.info = self.planning.for_plan(self.model, plan)
        plan = with_drafts_of(self.model, plan, self.ring.wanted)
        if self.ring.plan is None:
            plan = self._context.control.deal(plan)
        rival = await self._begin_epoch(plan, spec, downloaded)
        live = LiveEpoch(self.ring, plan, self._view, serving=self.serving, delays_s=self._report_delays_s)
        self._live = live
        async with trio.open_nursery() as nursery:
            outcome = await self._deploy_and_serve(live, spec, downloaded, rival, nursery)
            crash = await self._crash_of(live, outcome)
            if isinstance(outcome, Loss) and crash is None:
                recovery = Recovery(
                    epoch=self.ring.counter + 1,
                    failed=outcome.reason,
                    lost=tuple(sorted(outcome.sites)),
                    noticed=live.detection(),
                )
                self.ring.recovery_log.begin(plan, recovery, trio.current_time())
                outcome = replace(outcome, is_external=await self._is_external(live, outcome))
            # The mirrors count as ready, and a move has its target, only until the cancellation below.
            final_plan = self.ring.standbys.with_mirrors(self.ring.plan or plan, ready=True)
            final_plan = with_reported_standbys(self._view, self.ring.id, final_plan)
            target = loading_target(self._view, self.ring.id, self.ring.target)
            self._live = None
            nursery.cancel_scope.cancel()
        if isinstance(outcome, PlannedEnd):
            self._losses.note_planned_end(live.served_s)
        verdict = LossVerdict()
        fallback = None
        if isinstance(outcome, Loss) and crash is not None:
            verdict, fallback = await self._count_crash(crash, outcome, live, spec)
        elif isinstance(outcome, Loss):
            verdict = await self._count_loss(outcome, spec)
        ended = EndedEpoch(
            job=self.ring.id,
            counter=self.ring.counter,
            spec=spec,
            plan=plan,
            final_plan=self.ring.standbys.without_failed(final_plan),
            holdings=live.holdings,
            computed=self.serving.computed(),
            was_ready=live.was_ready,
            was_failover=self.ring.is_failing_over or spec.holdings is not None,
            may_wait=self.waits.may_wait,
            is_desired=self.waits.outlasts_errors,
            lost_sites=self._losses.sites(trio.current_time()),
            verdict=verdict,
            crashed=crash is not None,
            fallback=fallback,
            target=target,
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
                self.ring.has_to_move |= spec.plan is None
                self.ring.note_loss(reason)
                self._changed()
                await trio.sleep(pause_s)
                return replace(spec, plan=spec.plan and self.ring.standbys.without_mirrors(spec.plan))
            case Restart(plan, pause_s):
                await trio.sleep(pause_s)
                return EpochSpec(plan)
            case WaitForCapacity() | RetryLater():
                return await self.waits.after(action)
            case FailJob(error):
                raise error

    # ---------------------------------------------------------------- choosing a plan

    async def _choose_plan(self, spec: EpochSpec) -> tuple[Plan, EpochSpec]:
        """Choose the next epoch's plan, and wait for one if the ring may. Raises PlanError and TopologyError.

        Returns the plan and the spec to deploy it with. That is `spec`, but without its plan and its holdings if that
        plan could not be used.
        """
        # Two requests may start two models that race for the same memory. The loser keeps trying for a while, because
        # it can evict the winner once that has answered.
        ring = self.ring
        retry_until = trio.current_time() + (FINISH_S if ring.job.is_requested else 0.0)
        while True:
            former = ring.plan
            plan_to_try = None
            if spec.plan is not None and self._excluded_sites(spec.plan):
                spec = EpochSpec()  # the plan was made before one of its sites was excluded
            ring.is_failing_over &= spec.plan is not None
            away = self.waits.shortage.away()  # they may be back by the time that a plan is refused
            if spec.plan is None:
                ring.unplace(away)
            try:
                plan = spec.plan or await self.planning.following(self.model)
                ring.place(plan)
                is_too_short = self.planning.sizing.is_outgrown(plan) and (spec.plan or not self.planning.is_shortened)
                if not is_too_short and not await self.waits.wake_for_weights(plan):
                    if former is not None:
                        recovers = ring.has_served or self.waits.may_wait
                        plan = self.planning.compromised(plan, ring.recovery_log.last_loss, has_served=recovers)
                    return plan, spec
            except (PlanError, TopologyError) as error:
                ring.unplace(away)
                if (next_attempt := await self.waits.for_plan(error, is_outage=bool(away))) is not None:
                    plan_to_try = next_attempt.plan
                elif former is None:
                    raise
                elif self.planning.outraced and (not self.ring.waiting or trio.current_time() < retry_until):
                    await self._back_out_of_race(former)
                elif self._may_retry_first_plan():
                    await trio.sleep(self._losses.note_no_plan())
                    return former, replace(spec, plan=None, holdings=None)
                else:
                    raise
            spec = replace(spec, plan=plan_to_try, holdings=None)

    def _excluded_sites(self, plan: Plan) -> dict[str, str]:
        """Return the sites of a plan and its standbys that the constraints now forbid, each with the reason."""
        if not is_confined(self.ring.wanted):
            return {}
        sites = {*plan.sites, *(standby.site for standby in plan.standbys)}
        return to_leave(sites, self._view.recent(), self.ring.wanted, self._view.trusts)

    async def _watch_excluded_sites(self, live: LiveEpoch) -> None:
        """Declare a site lost as soon as the constraints forbid it, because a migration would go on using it."""
        while is_confined(self.ring.wanted):
            await trio.sleep(LOOK_S)
            for site, reason in self._excluded_sites(self.ring.standbys.with_mirrors(live.plan)).items():
                live.declare_lost(site, f"{site} is {reason}")

    async def _back_out_of_race(self, former: Plan) -> None:
        """Release the workers after another job has taken their memory first, and let gossip catch up.

        This is for jobs that may not wait for capacity. Two jobs may each hold a part of what the other needs. They
        pause for different times, so that one of them gets it all.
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
        has_attempts_left = not self.ring.has_served and not self._losses.last_attempt
        return has_attempts_left and bool(lost) and all(self._view.alive(site) for site in lost)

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

    # ---------------------------------------------------------------- deploying and serving

    async def _begin_epoch(self, plan: Plan, spec: EpochSpec, downloaded: LoadProgress | None) -> Plan | None:
        """Evict the jobs that `plan` displaces, publish the new epoch, and release the workers that it does not use.

        Returns the former plan if that is a rival, to which the ring may go back while `plan` fetches (see `race`).
        """
        ring = self.ring
        former = self.ring.plan
        has_fetched_weights = 0 < ring.fetched_in == ring.counter
        if has_fetched_weights and not ring.wanted.recovery_timeout:
            self.waits.shortage.over()  # progress renews the deadline of the wait for capacity
        ring.recovery_log.planned(plan, trio.current_time())
        await self._context.control.vacate(ring, plan)
        claimant = ring.claimant(Purpose.RECOVERY if self.ring.has_served else Purpose.START)
        still_answering = await evict_for(self._view, claimant, plan.displaces)
        # Workers must not wait for a fetch if one of their sites is excluded, since they would go on sending to it.
        may_stay = former is not None and not (
            spec.holdings or spec.restart_worker or still_answering or self._excluded_sites(former)
        )
        rival = former if may_stay and self._race.loads_later(plan) else None
        ring.begin_epoch(plan)
        self._changed()
        if downloaded is not None:
            ring.set_progress(downloaded.snapshot())
        if ring.state in (JobState.PLANNING, JobState.FETCHING):
            self._transition(JobState.LOADING)
        await self.release_workers(former, plan, restart=spec.restart_worker)
        await release_strays(self._view, ring, plan)
        ring.recovery_log.step("released", trio.current_time())
        if still_answering and claimant.purpose is Purpose.START:
            await evict_when_idle(self._view, ring, still_answering, self._changed)
        return rival

    async def _deploy_and_serve(
        self,
        live: LiveEpoch,
        spec: EpochSpec,
        downloaded: LoadProgress | None,
        rival: Plan | None,
        nursery: trio.Nursery,
    ) -> EpochOutcome:
        """Bring the epoch's ring up, and serve until the epoch ends. Its tasks run in `nursery`."""
        began_at = trio.current_time()
        routes = Routes(self._view, self._detours.kept(began_at), self.ring.dials)
        nursery.start_soon(live.listen, nursery)
        nursery.start_soon(self._watch_excluded_sites, live)
        if live.plan.elastic is not None:
            nursery.start_soon(self._maintenance.resize_caches, live)
        if not spec.holdings:
            is_first = not (self.ring.has_served or self.ring.recovery_log.losses)
            nursery.start_soon(partial(self._race.run, live, self.model, is_first=is_first))
        deployment = await live.unless_ended(partial(self._deploy, live, spec, routes, downloaded, rival))
        if isinstance(deployment, ShardFailed):
            return await self._diagnose(deployment, live, spec)
        if isinstance(deployment, PlannedEnd):
            return deployment
        live.holdings.addresses |= deployment.addresses
        live.mark_ready()
        self._detours.begin(routes.paths)
        self._losses.note_served()
        self.ring.home = live.plan
        self.planning.note_deployment(None)
        self.waits.note_served()
        self.ring.has_served, self.ring.is_failing_over = True, False
        self._context.job.is_reloading = False
        self.ready_at_s = trio.current_time()
        self.loaded_in_s = max(self.loaded_in_s, self.ready_at_s - began_at)
        self._transition(JobState.READY)
        self.ring.recovery_log.served()
        nursery.start_soon(self._publish_when_recovered)
        nursery.start_soon(self._maintenance.run, live, deployment, self.model)
        nursery.start_soon(self.planning.drafts.fetch, self.model, live.plan)
        return await live.wait_outcome()

    async def _deploy(
        self, live: LiveEpoch, spec: EpochSpec, routes: Routes, progress: LoadProgress | None, rival: Plan | None
    ) -> Deployment:
        """Deploy an epoch's plan. Raises ShardFailed.

        Beside a `rival`, the new weights are fetched to disk before any of that plan's workers has to make room.
        """
        ring = self.ring
        plan = live.plan
        if rival is not None:
            progress = LoadProgress(ring.owner, weight_sizes(plan), trio.current_time)
            try:
                await self._race.fetch(plan, progress, partial(self.release_workers, rival))
            except BaseException:
                ring.amend_plan(rival)  # nothing of `plan` was loaded, so the ring still waits for the former sites
                raise
        return await deploy(live, spec, routes, draft=assigned(self.model, plan, ring), downloaded=progress)

    # ---------------------------------------------------------------- after a failure

    async def _diagnose(self, failure: ShardFailed, live: LiveEpoch, spec: EpochSpec) -> EpochOutcome:
        """Decide why a shard failed to start, and return that as the epoch's outcome.

        The outcome is a `PlanChange` if smaller KV caches or dropping the draft model may help. It is `StaleHoldings`
        if a fast failover was refused although the shard's site answers. Otherwise it is a `DeployFailure`.
        """
        if is_device_fault(failure.error):
            if failure.worker not in live.groups:  # else its GPUs may be sound one by one
                self.ring.feedback.note_refusal(failure.worker, failure.error)
            return DeployFailure(failure)
        if isinstance(failure.error, PlanError) and (smaller := self.planning.sizing.shrunk(live.plan)) is not None:
            return PlanChange(smaller)  # it may have lacked only the memory that it took by default
        unreachable = await live.unreachable_sites({failure.site} - {""})
        if spec.holdings and not unreachable:
            logger.info("job %s asks its workers what they hold: %s", self.ring.id, failure)
            return StaleHoldings(failure)
        if not unreachable and (undrafted := await self.planning.without_failed_draft(self.model, live.plan, failure)):
            self.info = replace(self.model, draft=None)
            return PlanChange(undrafted)
        return DeployFailure(failure, unreachable, suspects_requests=live.broke_under_requests and not unreachable)

    async def _crash_of(self, live: LiveEpoch, outcome: EpochOutcome) -> Crash | None:
        """Return the crash that ended an epoch, or None if it ended in another way. See `crashes`."""
        crashes = self.ring.crashes
        if live.has_answered:
            crashes.note_answer(self.ring.id, live.plan)
        if isinstance(outcome, Loss) and (failure := await live.group_failure(outcome)):
            return failure
        is_early = live.is_loading or (self.serving.live and not crashes.is_proven(live.plan))
        if not (is_early and isinstance(outcome, Loss)) or outcome.sites:
            return None
        death = await live.first_death()
        return death if death and crashes.counts(death, live.plan, is_loading=live.is_loading) else None

    async def _is_external(self, live: LiveEpoch, loss: Loss) -> bool:
        """Whether a loss had an outside cause, and so does not count against requests that may be breaking the ring.

        Finding that out can take a second, so the answer is simply False unless some request is under suspicion.
        """
        if not self.serving.has_suspect or loss.sites or self._losses.is_nearly_exhausted:
            return False
        return await live.broke_from_outside(loss)

    async def _count_crash(
        self, crash: Crash, loss: Loss, live: LiveEpoch, spec: EpochSpec
    ) -> tuple[LossVerdict, Plan | None]:
        """Count a crash, and return the verdict and a fallback plan.

        There is a fallback only if the crash has repeated, and a plan exists without its suspected cause.
        """
        ring = self.ring
        crashes = self.ring.crashes
        self.waits.is_interrupted = False
        self._transition(JobState.RECOVERING if self.ring.has_served else ring.state)
        if not crashes.repeats(ring.id, crash):
            return await self._count_loss(loss, spec), None
        if fallback := await self.planning.without_suspect(self.model, live.plan, crash, has_served=ring.has_served):
            # A group is given up at its first failure, which clears no request: a poison request may have caused it.
            # Nor does a device, or a poison request would be followed from device to device, with two loads on each.
            suspect, _ = crashes.fallbacks.taken[-1]
            is_explained = suspect.kind not in (GROUP, DEVICE) or live.is_loading
            if is_explained:
                self.serving.acquit()
            await self.serving.lost(loss.reason, blameless=is_explained)
            self._losses.note_fallback()
            if crash.ending == GROUP:
                await self.release_workers(ring.plan, fallback, restart=crash.worker, failed_group=crash)
            else:  # the survivors were loaded with the suspect
                await self.release_workers(ring.plan, ends=True)
            return LossVerdict(), fallback
        if crash.is_external:  # the memory may come free
            return await self._count_loss(loss, spec), None
        explanation = crashes.dead_end(crash, live.plan, ring.wanted)
        if live.is_loading:
            crashes.pardon(ring.id)
            return LossVerdict(fatal=ShardFailed("", WorkerError(explanation))), None
        # One request may be the cause after all, so the requests get the error, and the job stays.
        verdict = await self._count_loss(RingLoss(explanation), spec)
        if all(request.is_finished for request in self.serving.live):
            crashes.pardon(ring.id)
        return verdict, None

    async def _count_loss(self, loss: Loss, spec: EpochSpec) -> LossVerdict:
        """Count a ring's failure against the sites, requests or network paths that may have caused it.

        The verdict says how long to pause, or that this was one loss too many. A loss is *excused* if its likely
        cause has just been removed.
        """
        without = f" without {', '.join(sorted(loss.sites))}" if loss.sites else ""
        logger.warning("job %s continues%s: %s", self.ring.id, without, loss.reason)
        now = trio.current_time()
        if isinstance(loss, DeployFailure):
            return await self._count_deploy_failure(loss, spec, now)
        if not loss.blameless and self.ring.plan is not None:
            self.planning.drafts.note_break(self.model, self.ring.plan)
        ended_requests = await self.serving.lost(loss.reason, blameless=loss.blameless, is_external=loss.is_external)
        return self._losses.note(loss, now, excused=ended_requests > 0)

    async def _count_deploy_failure(self, loss: DeployFailure, spec: EpochSpec, now: float) -> LossVerdict:
        """Do the work of `_count_loss` for an epoch that never came to serve."""
        error = loss.shard.error
        has_progressed = self.ring.fetched_in == self.ring.counter
        is_dropout = has_progressed and isinstance(error, PeerUnreachable | DeadlineExceeded)
        self.waits.is_interrupted = is_dropout or bool(
            self.ring.fetched_in and (loss.sites or is_without_source(error))
        )
        if self.waits.is_interrupted and has_progressed:
            self._losses.note_wait()  # an attempt that has fetched weights does not count as a failure
        self.planning.note_deployment(loss.shard)
        self.ring.dials.clear()  # a site that could open connections before may not be able to any more
        if spec.move is not None and not loss.sites:
            self._detours.failed(spec.move, now)
        ended_requests = 0
        if loss.suspects_requests:
            ended_requests = await self.serving.lost(loss.reason, blameless=False, is_external=loss.is_external)
        excused = ended_requests > 0 or is_device_fault(error)  # the next plan leaves a faulty device out
        verdict = self._losses.note(loss, now, excused=excused, persists=self.waits.outlasts_errors)
        left_out = {*self.ring.feedback.faulty, *self._losses.refusing_devices}
        if device_of(loss.shard.worker) in left_out:
            self.ring.crashes.note_bad_device(loss.shard.worker)
        return verdict

    async def _publish_when_recovered(self) -> None:
        await wait_recovered(self.ring)
        self._changed()

    async def release_workers(
        self,
        former: Plan | None,
        following: Plan | None = None,
        *,
        restart: str = "",
        failed_group: Crash | None = None,
        ends: bool = False,
    ) -> None:
        """Release the workers of the plan `former` that the plan `following` does not use: see `deploy.release`.

        This waits up to `PING_DEADLINE_S` for the sites of `following`, which need the memory. The sites that it drops
        are told in the background, since they may be slow. Without `following`, it waits for all sites. Lost sites are
        never called.
        """
        if former is None:
            return
        skipped = self._losses.sites(trio.current_time())
        if (standbys := self.ring.standbys).mirrors:
            former = standbys.with_mirrors(former)
            following = following and standbys.with_mirrors(following)
            kept = (mirror for mirror in standbys.mirrors if following and mirror.standby_in(following))
            self.ring.set_standbys(standbys.mirrored(kept))
        if self.serving.handed_over:  # the workers at other sites go on under the next owner
            all_sites = {shard.site for shard in former.shards} | {standby.site for standby in former.standbys}
            skipped |= all_sites - {self.ring.owner}
        release_at_sites = partial(
            release,
            self._view,
            former,
            following,
            job=self.ring.id,
            epoch=wire_epoch(self.ring),
            restart=restart,
            failed_group=failed_group,
            ends=ends,
            all_rings=ends and (self.ring.job.ended or self._context.job.is_unloaded),
        )
        if following is not None:
            self._spawn(partial(release_at_sites, lost=skipped.union(following.sites)))
            skipped |= set(former.sites) - set(following.sites)
        with trio.move_on_after(PING_DEADLINE_S, shield=True):
            await release_at_sites(lost=skipped)

    def _transition(self, state: JobState) -> None:
        self.ring.transition(state)
        self._changed()
