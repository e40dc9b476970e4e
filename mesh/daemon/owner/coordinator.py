"""The owner's side of one job: plan, deploy, serve, and plan again around what was lost.

    EpochSpec ──> plan ──> deploy ──> serve ──> EpochOutcome ──> next_action ──> EpochSpec ──> ...

Every pass of that loop is a new epoch. Workers refuse messages of older ones, so those can do no harm. Live requests
wait between two epochs, and resume with the tokens they have.

`deployment.outcomes` lists the ways in which an epoch ends, and `next_action` decides what follows each. This module
does the waiting and the calls.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import filterfalse
from typing import TypeVar

import trio

from mesh.daemon.jobs.deadlines import DISPLACE_DEADLINE_S
from mesh.daemon.jobs.drafts import Drafters
from mesh.daemon.jobs.fetch import Download, Fetch, nothing_to_fetch
from mesh.daemon.jobs.memory import Purpose
from mesh.daemon.jobs.model import Inspector, ModelInfo
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.jobs.progress import JobProgress, LoadProgress
from mesh.daemon.owner.crashes import Crash
from mesh.daemon.owner.deployment.auto_mirrors import AutoMirrors
from mesh.daemon.owner.deployment.deploy import EpochSpec, deploy, release
from mesh.daemon.owner.deployment.detours import Detours
from mesh.daemon.owner.deployment.download import download_for
from mesh.daemon.owner.deployment.eviction import FINISH_S, Eviction, evict_for, evict_when_idle
from mesh.daemon.owner.deployment.live_epoch import PING_DEADLINE_S, LiveEpoch
from mesh.daemon.owner.deployment.nearby_prefixes import NearbyPrefixes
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
from mesh.daemon.owner.deployment.routes import Routes
from mesh.daemon.owner.helpers import Helpers
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.maintenance import Maintenance, wait_recovered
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
from mesh.daemon.owner.planning.adapters import open_with_adapters, with_roots
from mesh.daemon.owner.planning.autoscaler import Autoscaler
from mesh.daemon.owner.planning.capacity import AGAIN_S, LOOK_S, Shortage, missing, turn_s
from mesh.daemon.owner.planning.drafting import assigned, with_draft, with_drafts_of
from mesh.daemon.owner.planning.growth import ContextGrowth
from mesh.daemon.owner.planning.holders import has_layers, held_up
from mesh.daemon.owner.planning.losses import LossVerdict, RingLosses
from mesh.daemon.owner.planning.moves import Moves
from mesh.daemon.owner.planning.planning import RingPlanner
from mesh.daemon.owner.planning.waking import ModelSources, Waking
from mesh.daemon.owner.recovery import Detection, Recovery
from mesh.daemon.owner.requests.cache_keys import CacheKeys
from mesh.daemon.owner.requests.counters import RequestTotals
from mesh.daemon.owner.requests.manager import RequestManager
from mesh.daemon.owner.requests.replicas import Admit, Replicas
from mesh.daemon.owner.requests.router import RequestRouter
from mesh.daemon.owner.workload import FREED_S, Workload
from mesh.errors import JobFailed, MeshError, ModelError, PlanError, QuotaExceeded, WorkerError, is_device_fault
from mesh.protocol.job_states import JobState
from topology import Plan, TopologyError
from topology.plan import device_of

logger = logging.getLogger(__name__)

T = TypeVar("T")


class Coordinator(Workload):
    """The owner's control loop for a job that serves a model. Runs until the job is cancelled or fails."""

    requests: RequestRouter

    def __init__(
        self,
        job: OwnedJob,
        view: ClusterView,
        inspector: Inspector,
        on_change: Callable[[], None],
        *,
        spawn: Callable[..., None],
        helpers: Helpers,
        first: Plan | None = None,
        taken: Callable[[], frozenset[str]] = frozenset,
        served: RequestTotals | None = None,
        admit: Admit = lambda plan: None,
        freeing: Callable[[], bool] = lambda: False,
        quota_left: Callable[[], float] = lambda: 0.0,
        waits: bool = True,
        drafters: Drafters | None = None,
        fetch: Fetch = nothing_to_fetch,
        download: Download | None = None,
        cache_keys: CacheKeys | None = None,
        cached_plan: Callable[[ModelInfo], Plan | None] = lambda info: None,
        sources: ModelSources | None = None,
    ) -> None:
        """Set up the coordinator; `run` starts it.

        - `spawn` starts background tasks, such as the replicas' rings.
        - `first` is an existing plan for the first epoch.
        - `taken` returns the devices (`site/device`) to leave to other rings if possible.
        - `served` counts the requests for the job's model.
        - `admit` checks the first plan before anything is done for it, and raises a MeshError to refuse it.
        - `freeing` says whether other jobs are about to free memory, which the first plan waits for if necessary.
        - `quota_left` returns the bytes that automatic mirrors, replicas and a fetched draft model may still take.
        - `waits`: wait for capacity if no plan is left after a loss. Replicas fail instead, and restart elsewhere.
        - `drafters` finds candidate draft models. Without it, only a draft model named in the constraints is used.
        - `fetch` and `download` get a model from the hub: its outline before the first plan, and its weights after.
        - `cache_keys` are those of the main ring, for a replica. For `cached_plan` see `RingPlanner`.
        - `sources` tells whether only sleeping sites have the model.
        """
        self.cache_keys = cache_keys = cache_keys or CacheKeys(job, view, spawn)

        def ring(job: OwnedJob, plan: Plan | None, taken: Callable[[], frozenset[str]], admit: Admit) -> Coordinator:
            inspector, changed = self._loaded_model, self._changed
            replica = Coordinator(
                job,
                view,
                inspector,
                changed,
                spawn=spawn,
                helpers=helpers,
                first=plan,
                taken=taken,
                served=served,
                admit=admit,
                waits=False,
                cache_keys=cache_keys,
            )
            replica.serving.on_direct = self.requests.note_direct
            return replica

        super().__init__(job, on_change)
        #: For a job restored from disk, runs in place of `open_model`: see `mesh.daemon.owner.restart.revival`.
        self.revival: Callable[[Coordinator], Awaitable[None]] | None = None
        #: The plan inherited from a former owner.
        self.inherited_plan = job.plan
        self.serving = RequestManager(job, view, helpers, served, cache_keys)
        self.serving.gather_prefixes = NearbyPrefixes(job, view).gather if waits else None
        self.replicas = Replicas(job, ring, spawn)
        self._spawn = spawn
        self._helpers = helpers
        #: How the first epoch at this owner begins.
        self._first = EpochSpec(first)
        self._admit = admit
        self._waits = waits
        self._detours = Detours()
        self._view = view
        self._inspector, self._drafters = inspector, drafters
        self._fetch = fetch
        self._download = download
        self._info: ModelInfo | None = None
        self._losses = RingLosses()
        self._delays_s: dict[str, float] = {}
        self._shortage = Shortage(job, view, self._losses, self._changed)
        self.planning = RingPlanner(
            job,
            view,
            helpers,
            losses=self._losses,
            serving=self.serving,
            replicas=self.replicas,
            taken=taken,
            freeing=freeing,
            inspector=inspector,
            drafters=drafters,
            quota_left=quota_left,
            cached_plan=cached_plan,
        )
        self._sources = sources
        self.waking = Waking(
            job, view, self._losses, lambda: self.requests, release=self._release_for_sleep, on_change=self._changed
        )
        self.growth = ContextGrowth(job, view, self.planning, self._serving_epoch, self.waking)
        self.requests = RequestRouter(job, self.serving, self.replicas, self.growth.for_request)
        self._autoscaler = Autoscaler(
            job,
            view,
            self.requests,
            self.replicas,
            quota_left=quota_left,
            on_change=self._changed,
            waking=self.waking,
            plan_woken=lambda taken, woken: self.planning.replica_with_woken(self._model, taken, woken),
        )
        moves = Moves(job, view, self.planning, self._losses, self._wake_for_move)
        mirrors = AutoMirrors(helpers, quota_left, self._changed)
        self._maintenance = Maintenance(self.planning, moves, self._detours, mirrors, self._changed)
        #: Whether any epoch of the job has served, here or at a former owner.
        self._has_served = False
        #: The epoch that is deployed or serves; None between two.
        self._live: LiveEpoch | None = None
        self._eviction = Eviction()

    async def _run(self) -> None:
        if self.revival is not None:
            await self.revival(self)
        elif self.job.plan is None and self._waits:
            await self._open_with_planner()
        else:
            await self._persist(self.open_model)
        if self.job.plan is not None:  # inherited from a former owner, whose replicas were lost with it
            self.replicas.start_all(self.job.plan)
        spec = self._first
        while True:
            with self._eviction.scope:
                while True:
                    spec = await self._persist(partial(self._advance, spec), partial(self._advance, EpochSpec()))
            await self._give_way()
            spec = EpochSpec()

    async def _open_with_planner(self) -> None:
        """Open a new job's model while a helper imports the planner. At a new peer each takes a second."""
        loaded = trio.Event()

        async def load_planner() -> None:
            with suppress(MeshError):  # the first plan gets the error too
                await self._helpers.load_planner(has_links=bool(self._view.recent().links))
            loaded.set()

        self._spawn(load_planner)
        await self.open_model()
        await loaded.wait()  # or the plan would start a second helper

    async def evict(self, reason: str) -> None:
        """Free the job's memory. A job that `_persists` then waits for capacity, and any other ends."""
        if not self._persists:
            await super().evict(reason)
        elif not self.job.lacking and self.job.wakes is None:
            await self._eviction.request(reason)

    async def _give_way(self) -> None:
        """End all workers after an eviction, and leave the other job the time to take their memory."""
        reason, self._live = self._eviction.reason, None
        self.serving.lost(reason, blameless=True)
        self._transition(JobState.RECOVERING)
        while await self.replicas.evict_one() is not None:
            pass
        await self._release_workers(self.job.plan)
        self._eviction.done.set()
        self._eviction = Eviction()
        await self._wait_for_capacity(PlanError(reason), DISPLACE_DEADLINE_S)

    async def _advance(self, spec: EpochSpec) -> EpochSpec:
        return await self._perform(await self._run_epoch(spec))

    async def _persist(self, step: Callable[[], Awaitable[T]], retry: Callable[[], Awaitable[T]] | None = None) -> T:
        """Run `step`. After a MeshError, a job that `_persists` pauses and runs `retry` (default: `step`)."""
        while True:
            try:
                return await step()
            except MeshError as error:
                if not self._persists:
                    raise
                self._first = await self._perform(RetryLater(error))
                step = retry or step

    @property
    def _persists(self) -> bool:
        """Whether the job outlasts every error: it has served, and is desired."""
        return self._may_wait and self.job.is_desired

    def begin_with(self, plan: Plan, *, has_served: bool) -> None:
        """Activate a job restored from disk with its first plan. If it `has_served`, it waits for capacity after a
        loss.
        """
        self._first, self._has_served = EpochSpec(plan), has_served
        self.job.activate()
        self._transition(JobState.PLANNING)

    async def open_model(self, *, has_served: bool = False) -> ModelInfo:
        """Fetch and inspect the job's model, and load its tokenizer. Raises MeshError.

        A job that `has_served` before a restart, or at a former owner, goes on without a draft that cannot be opened.
        """
        if self.job.plan is None:
            await self._wake_source()
            await self._fetch(self.job.model, self._report_fetch)
            if self.job.state == JobState.FETCHING:
                self.job.set_progress(JobProgress())
                self._transition(JobState.PLANNING)
        info = await open_with_adapters(self.job.model, self.job.constraints, self._inspector, self._drafters)
        info = await with_roots(info, self._view)
        try:
            self._info = await with_draft(info, self.job.constraints, self._inspector, self._helpers)
        except MeshError as error:
            if self._waits and not (has_served or self.serving.inherited):  # a new job's main ring
                raise
            logger.warning("job %s goes on without its draft model: %s", self.job.id, error)
            self._info = info
        self.job.content = self._info.content
        if info.spec.default_adapter is None:
            self.job.fingerprint = info.fingerprint
        await self.serving.open(self._info)
        return self._info

    async def _wake_source(self) -> None:
        """Wake a site with the job's model if only sleeping sites have it. Raises MeshError if none comes."""
        if self._sources is None:
            return
        while await self.waking.for_weights(self._sources):
            await self._sources.find_root(self.job.model)
        if holders := await self._sources.only_asleep(self.job.model):
            error = PlanError(f"only {', '.join(sorted(holders))} has {self.job.model_name}")
            self.waking.explained(error)
            raise error

    async def wake_for_plan(self) -> bool:
        """Wait for sleeping sites with which the job has a plan. See `Waking.for_plan`."""
        admit = self._admit if self.job.plan is None else lambda plan: None
        is_woken = self._waits and await self.waking.for_plan(partial(self.planning.with_woken, self._model), admit)
        if self.job.is_asleep:
            self._shortage.over()
        return is_woken

    async def wake_for_weights(self, plan: Plan) -> bool:
        """As `wake_for_plan`, for a sleeping site with the weights that the sites of `plan` may lack."""
        former = self.job.plan
        if self._sources is None or not self._view.sleepers.known() or (former and former.stages == plan.stages):
            return False
        return not has_layers(self._view.snapshot(), plan.model) and await self.waking.for_weights(self._sources)

    async def _wake_for_move(self) -> None:
        """Wake sites for a ring with requests that has to leave its own."""
        with suppress(MeshError):  # the recovery tells the requests, if it comes to that
            if self._waits:
                await self.waking.beside(partial(self.planning.with_woken, self._model), self.requests.users)

    async def _release_for_sleep(self) -> None:
        while await self.replicas.evict_one() is not None:
            pass
        await self._release_workers(self.job.plan)

    def _user_error(self, error: Exception) -> MeshError:
        if isinstance(error, ShardFailed):
            return error.error
        if not isinstance(error, TopologyError):
            return super()._user_error(error)
        why = held_up(error, self._view, self.job.id)
        if self.job.plan is None or (self.planning.outraced and not self._has_served):
            return PlanError(why)
        return self._losses.no_way or JobFailed(f"no plan is left after a loss: {why}")

    async def _loaded_model(self, model: str) -> ModelInfo:
        """Return the model's description as this ring loaded it, even if its files have changed since.

        Replicas use this method as their `Inspector`. Raises ModelError for any other model.
        """
        if model != self.job.model:
            raise ModelError("the job's main ring has none")
        return self._model

    @property
    def may_be_shared(self) -> bool:
        """Whether a later submission of the same model may reuse this job instead of starting its own."""
        return not (self.job.alone or self.job.ended or self.cancelled)

    def take_over(self, owner: str, quiet_s: float) -> None:
        """Prepare to continue a lost owner's job on its existing plan.

        Workers stay where they are if possible, and standbys replace the workers at the lost owner's site.
        """
        assert self.job.plan is not None, "a job without a plan has nothing to go on with"
        self._has_served = self.serving.inherited = True
        self.job.crashes.note_answer(self.job.id, self.job.plan)
        loss = RingLoss(f"{owner}, which owned it, was lost", frozenset({owner}))
        self._losses.note(loss, trio.current_time(), excused=True)
        detection = Detection("its record stopped", self.job.owner, quiet_s)
        recovery = Recovery(self.job.counter + 1, loss.reason, (owner,), detection)
        self.job.recovery_log.begin(self.job.plan, recovery, trio.current_time())
        self._first = EpochSpec(self.job.plan.promoted({owner}), reuse_channels=True)

    def hand_over(self) -> None:
        """Stop coordinating the job, and leave its workers and requests to the next owner."""
        self.serving.handed_over = True
        super().hand_over()

    @property
    def info(self) -> ModelInfo | None:
        """The job's model; None until it has been inspected."""
        return self._info

    @property
    def breaks(self) -> dict[str, tuple[int, int]]:
        """For each request, how often in a row a ring failed while running it, and its token count at that time.

        Merged over the main ring and its replicas.
        """
        return self.job.breaks | {name: count for ring in self.replicas for name, count in ring.job.breaks.items()}

    def site_left(self, site: str, *, announced: bool = True) -> None:
        """Continue the job without a site that gossip reports as leaving (`announced`) or dead, if the job uses it."""
        for ring in self.replicas:
            ring.site_left(site, announced=announced)
        if self._live is None or site not in self._live.plan.sites:
            return
        if announced:
            self._live.declare_lost(site, f"{site} left the mesh")
        else:
            self._live.suspect_by_gossip(site)

    def site_sleeps(self, site: str) -> None:
        """End the epoch without counting a loss, if it has no requests and a site of it goes to sleep."""
        if self._live is not None and site in self._live.plan.sites and not self.requests.is_busy:
            self._live.end(SiteAsleep(site))

    @property
    def _model(self) -> ModelInfo:
        assert self._info is not None, "epochs and replicas come after `open_model`"
        return self._info

    def _serving_epoch(self) -> tuple[LiveEpoch, ModelInfo] | None:
        return (self._live, self._model) if self._live is not None and self.job.is_ready else None

    @property
    def _may_wait(self) -> bool:
        """Whether the job waits for capacity, instead of failing, when no plan fits the mesh."""
        return self._has_served and self._waits

    async def _run_epoch(self, spec: EpochSpec) -> NextAction:
        """Plan, deploy and serve one epoch, and decide what follows it. Raises MeshError and TopologyError."""
        plan, spec = await self._choose_plan(spec)
        downloaded = None
        if self.job.plan is None:
            plan, downloaded = await self._admit_first(plan)
        self._info = self.planning.for_plan(self._model, plan)
        plan = with_drafts_of(self._model, plan, self.job.wanted)
        await self._begin_epoch(plan, spec, downloaded)
        live = self._live = LiveEpoch(self.job, plan, self._view, self.serving, self._delays_s)
        async with trio.open_nursery() as nursery:
            outcome = await self._deploy_and_serve(live, spec, downloaded, nursery)
            crash = await self._crash_of(live, outcome)
            if isinstance(outcome, Loss) and crash is None:
                recovery = Recovery(
                    self.job.counter + 1, outcome.reason, tuple(sorted(outcome.sites)), live.detection()
                )
                self.job.recovery_log.begin(plan, recovery, trio.current_time())
            # The mirrors count as ready only until the cancellation below.
            final_plan = self.job.standbys.with_mirrors(self.job.plan or plan, ready=True)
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
            job=self.job.id,
            counter=self.job.counter,
            spec=spec,
            plan=plan,
            final_plan=self.job.standbys.without_failed(final_plan),
            holdings=live.holdings,
            computed=self.serving.computed(),
            was_ready=live.was_ready,
            may_wait=self._may_wait,
            is_desired=self.job.is_desired,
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
                    logger.info("job %s continues over other paths: %s", self.job.id, spec.move)
                    spec = replace(spec, plan=await self.planning.renewed(self._model, spec.plan))
                self._transition(JobState.RECOVERING if self._has_served else self.job.state)
                return spec
            case Recover(spec, reason, pause_s):
                self.job.note_loss(reason)
                self._changed()
                await trio.sleep(pause_s)
                return replace(spec, plan=spec.plan and self.job.standbys.without_mirrors(spec.plan))
            case Restart(plan, pause_s):
                await trio.sleep(pause_s)
                return EpochSpec(plan)
            case WaitForCapacity(error):
                self._losses.note_wait()
                self._transition(JobState.RECOVERING)
                await self._release_workers(self.job.plan)
                await self._wait_for_capacity(error)
                return EpochSpec()
            case RetryLater(cause):
                self._transition(JobState.RECOVERING)
                await self._release_workers(self.job.plan)
                await self._wait_for_capacity(cause, AGAIN_S)
                return EpochSpec()
            case FailJob(fatal):
                raise fatal

    async def _choose_plan(self, spec: EpochSpec) -> tuple[Plan, EpochSpec]:
        """Choose the next epoch's plan, and wait for capacity if the job may. Raises PlanError and TopologyError.

        Also returns `spec`, without its plan and holdings if that plan could not be used.
        """
        # Two requests may load models at once. The winner can be evicted when it has answered.
        patient_until = trio.current_time() + (FINISH_S if self.job.is_requested else 0.0)
        is_parked = False
        while True:
            former = self.job.plan
            away = self._shortage.away()
            if is_parked and not away:
                spec, is_parked = replace(spec, plan=await self._shortage.former_plan()), False
            if spec.plan is not None and self._untrusted(spec.plan):  # a stored or parked plan, or its standbys
                spec = EpochSpec()
            try:
                plan = spec.plan or await self.planning.following(self._model)
                if not self.planning.sizing.is_outgrown(plan) and not await self.wake_for_weights(plan):
                    if former is not None:
                        plan = self.planning.compromised(
                            plan, self.job.recovery_log.last_loss, has_served=self._has_served
                        )
                    return plan, spec
            except (PlanError, TopologyError) as error:
                if await self.wake_for_plan():
                    spec, is_parked = replace(spec, plan=None, holdings=None), False
                    continue
                self.waking.explained(error)
                if former is None:
                    raise
                if self._may_wait and self.job.crashes.pardon(self.job.id):
                    logger.info("job %s tries the suspects of its crashes again: %s", self.job.id, error)
                elif self._may_wait:
                    # While a site is away, the hosts park the workers. Else others may need the memory more.
                    if not (is_parked := bool(away)):
                        await self._release_workers(former)
                    await self._wait_for_capacity(error)
                elif self.planning.outraced and (not self.job.waiting or trio.current_time() < patient_until):
                    await self._back_out_of_race(former)
                elif self._may_retry_first_plan():
                    await trio.sleep(self._losses.note_no_plan())
                    return former, replace(spec, plan=None, holdings=None)
                else:
                    raise
            spec = replace(spec, plan=None, holdings=None)

    def _untrusted(self, plan: Plan) -> list[str]:
        """The sites of a plan and of its standbys that `trusted_only` forbids now."""
        if not self.job.wanted.trusted_only:
            return []
        return sorted(filterfalse(self._view.trusts, {*plan.sites, *(each.site for each in plan.standbys)}))

    async def _leave_untrusted(self, live: LiveEpoch) -> None:
        """End the epoch as if a site were lost once it loses its trust mark. A migration would go on using the site."""
        while self.job.wanted.trusted_only:
            await trio.sleep(LOOK_S)
            for site in self._untrusted(self.job.standbys.with_mirrors(live.plan)):
                live.declare_lost(site, f"{site} is no longer trusted")

    async def _back_out_of_race(self, former: Plan) -> None:
        """After losing a race for memory, release the workers and let gossip catch up before planning again.

        For jobs that may not wait. Two jobs may each hold part of what the other needs; backing off lets one get it
        all.
        """
        await self._release_workers(former)
        self.job.set_waiting(f"memory at {device_of(self.planning.outraced)}, which another job took first")
        self._changed()
        await trio.sleep(FREED_S + turn_s(self.job.id, self.job.counter))

    async def _wait_for_capacity(self, error: MeshError | TopologyError, pause_s: float = 0.0) -> None:
        """Wait for capacity (`Shortage.wait`).

        At the deadline, requests that need more than the minimum context fail first: a plan may fit without them. Then
        the others fail, and so does the job unless it `is_desired`.
        """
        try:
            await self._shortage.wait(error, pause_s)
        except (MeshError, TopologyError):
            is_short = isinstance(error, PlanError | TopologyError)
            if is_short and self.planning.sizing.fail_long_requests():
                return
            if not self.job.is_desired:
                raise
            self.job.overdue = PlanError(f"job {self.job.id} waits for {missing(error, {})}: try again later")
            self._changed()
            await self._shortage.wait(error, pause_s)

    def _may_retry_first_plan(self) -> bool:
        """Whether a job that never served may retry its first plan, because gossip still lists its lost sites as alive.

        For example, some peers may still know a site that has just rejoined by its former key.
        """
        lost = self._losses.sites(trio.current_time())
        may = not self._has_served and not self._losses.last_attempt
        return may and bool(lost) and all(self._view.alive(site) for site in lost)

    async def _admit_first(self, plan: Plan) -> tuple[Plan, LoadProgress | None]:
        """Complete the job's first plan with a draft model, check it, and have its sites download what they lack.

        Returns the plan, and the progress of the download if there was one. Raises MeshError.
        """
        plan = await self.planning.on_measured_links(self._model, plan)
        info, drafted = await self.planning.drafted(self._model, plan)
        try:
            self._admit(drafted)
        except QuotaExceeded:  # the model alone may fit
            plan = await self.planning.without_head(self._model, plan, "its user's memory quota has no room for it")
            self._admit(plan)
        else:
            self._info, plan = info, drafted
        if not self._model.outline or self._download is None:
            return plan, None
        return plan, await download_for(self.job, plan, self._download, self._report_download)

    async def _begin_epoch(self, plan: Plan, spec: EpochSpec, downloaded: LoadProgress | None) -> None:
        """Evict the jobs that `plan` displaces, publish the new epoch, and end the workers that it does not use."""
        job, former = self.job, self.job.plan
        job.recovery_log.planned(plan, trio.current_time())
        claimant = job.claimant(Purpose.RECOVERY if self._has_served else Purpose.START)
        answering = await evict_for(self._view, claimant, plan.displaces)
        job.begin_epoch(plan)
        self._changed()
        if downloaded is not None:
            job.set_progress(downloaded.snapshot())
        if job.state in (JobState.PLANNING, JobState.FETCHING):
            self._transition(JobState.LOADING)
        await self._release_workers(former, plan, restart=spec.restart_worker)
        job.recovery_log.step("released", trio.current_time())
        if answering and claimant.purpose is Purpose.START:
            await evict_when_idle(self._view, job, answering, self._changed)
        if former is None:
            self.replicas.start_all(plan)

    async def _deploy_and_serve(
        self, live: LiveEpoch, spec: EpochSpec, downloaded: LoadProgress | None, nursery: trio.Nursery
    ) -> EpochOutcome:
        """Bring the epoch's ring up, and serve until the epoch ends. Its tasks run in `nursery`."""
        began = trio.current_time()
        routes = Routes(self._view, self._detours.kept(began), self.job.dials)
        nursery.start_soon(live.listen, nursery)
        nursery.start_soon(self._leave_untrusted, live)
        if live.plan.elastic is not None:
            nursery.start_soon(self._maintenance.resize_caches, live)
        draft = assigned(self._model, live.plan, self.job)
        deployment = await live.unless_ended(partial(deploy, live, spec, routes, draft=draft, downloaded=downloaded))
        if isinstance(deployment, ShardFailed):
            return await self._diagnose(deployment, live, spec)
        if isinstance(deployment, PlannedEnd):
            return deployment
        live.holdings.addresses |= deployment.addresses
        live.mark_ready()
        self._detours.begin(routes.paths)
        self._losses.note_served()
        self.planning.note_deployment(None)
        self._shortage.over()
        self.waking.served()
        self._has_served = True
        self._transition(JobState.READY)
        self.job.recovery_log.served()
        nursery.start_soon(self.serving.serve_epoch, live.suspect)
        nursery.start_soon(self._publish_when_recovered)
        nursery.start_soon(self._maintenance.run, live, deployment, self._model)
        nursery.start_soon(self._autoscaler.run, trio.current_time() - began)
        nursery.start_soon(self.planning.drafts.fetch, self._model, live.plan)
        return await live.wait_outcome()

    async def _diagnose(self, failure: ShardFailed, live: LiveEpoch, spec: EpochSpec) -> EpochOutcome:
        """Decide why a shard failed to start, and return that as the epoch's outcome.

        The outcome is a plan with smaller KV caches or without its draft model, outdated worker reports, or a failed
        deployment.
        """
        if is_device_fault(failure.error):
            self.job.feedback.note_refusal(failure.worker, failure.error)
            return DeployFailure(failure)
        if isinstance(failure.error, PlanError) and (smaller := self.planning.sizing.shrunk(live.plan)) is not None:
            return PlanChange(smaller)  # it may have lacked only the memory that it took by default
        unreachable = await live.unreachable_sites({failure.site} - {""})
        if spec.holdings and not unreachable:
            logger.info("job %s asks its workers what they hold: %s", self.job.id, failure)
            return StaleHoldings(failure)
        if not unreachable and (plain := await self.planning.without_failed_draft(self._model, live.plan, failure)):
            self._info = replace(self._model, draft=None)
            return PlanChange(plain)
        return DeployFailure(failure, unreachable, suspects_requests=live.broke_under_requests and not unreachable)

    async def _crash_of(self, live: LiveEpoch, outcome: EpochOutcome) -> Crash | None:
        """The crash that ended an epoch, if one did: see `mesh.daemon.owner.crashes`."""
        crashes = self.job.crashes
        if live.has_answered:
            crashes.note_answer(self.job.id, live.plan)
        is_early = live.is_loading or (self.serving.live and not crashes.is_proven(live.plan))
        if not (is_early and isinstance(outcome, Loss)) or outcome.sites:
            return None
        death = await live.first_death()
        return death if death and crashes.counts(death, live.plan, is_loading=live.is_loading) else None

    async def _count_crash(
        self, crash: Crash, loss: Loss, live: LiveEpoch, spec: EpochSpec
    ) -> tuple[LossVerdict, Plan | None]:
        """Count a crash. If it repeats, also returns a plan without its suspect, where there is one."""
        job, crashes = self.job, self.job.crashes
        self._transition(JobState.RECOVERING if self._has_served else job.state)
        if not crashes.repeats(job.id, crash):
            return self._count_loss(loss, spec), None
        if plan := await self.planning.without_suspect(self._model, live.plan, crash, has_served=self._has_served):
            self.serving.acquit()
            self.serving.lost(loss.reason, blameless=True)
            self._losses.note_fallback()
            await self._release_workers(job.plan)  # the survivors were loaded with the suspect
            return LossVerdict(), plan
        if crash.is_external:  # the memory may come free
            return self._count_loss(loss, spec), None
        line = crashes.dead_end(crash, live.plan, job.wanted)
        if live.is_loading:
            crashes.pardon(job.id)
            return LossVerdict(fatal=ShardFailed("", WorkerError(line))), None
        # One request may be the cause after all, so the requests get the error, and the job stays.
        verdict = self._count_loss(RingLoss(line), spec)
        if all(request.finished for request in self.serving.live):
            crashes.pardon(job.id)
        return verdict, None

    def _count_loss(self, loss: Loss, spec: EpochSpec) -> LossVerdict:
        """Count a ring's failure against the sites, requests or network paths that may have caused it."""
        without = f" without {', '.join(sorted(loss.sites))}" if loss.sites else ""
        logger.warning("job %s continues%s: %s", self.job.id, without, loss.reason)
        now = trio.current_time()
        if isinstance(loss, RingLoss):
            if not loss.blameless and self.job.plan is not None:
                self.planning.drafts.note_break(self._model, self.job.plan)
            return self._losses.note(loss, now, excused=self.serving.lost(loss.reason, blameless=loss.blameless) > 0)
        self.planning.note_deployment(loss.shard)
        self.job.dials.clear()  # a site that could connect when this worked may not any more
        if spec.move is not None and not loss.sites:
            self._detours.failed(spec.move, now)
        excused = loss.suspects_requests and self.serving.lost(loss.reason, blameless=False) > 0
        excused = excused or is_device_fault(loss.shard.error)  # the next plan is without that device
        return self._losses.note(loss, now, excused=excused, persists=self._persists)

    def _report_fetch(self, done: int, total: int, waiting: str = "") -> None:
        if self.job.state != JobState.FETCHING:
            self._transition(JobState.FETCHING)
        self.job.set_progress(JobProgress(done, total))
        self.job.set_waiting(waiting)

    def _report_download(self, progress: LoadProgress, waiting: str) -> None:
        self._report_fetch(progress.loaded_bytes, progress.total_bytes, waiting)
        self.job.set_progress(progress.snapshot())

    async def _publish_when_recovered(self) -> None:
        await wait_recovered(self.job)
        self._changed()

    async def _release(self) -> None:
        self.replicas.cancel()
        # After a yield the other owner adopts the workers, or their leases expire.
        if self.handed_over or not self.job.ownership.yielded:
            await self._release_workers(self.job.plan)
        self._eviction.done.set()

    async def _release_workers(self, former: Plan | None, following: Plan | None = None, *, restart: str = "") -> None:
        """End the workers of the plan `former` that the plan `following` does not use.

        Does not wait for the sites that the new plan drops.
        """
        if former is None:
            return
        lost = self._losses.sites(trio.current_time())
        if (standbys := self.job.standbys).mirrors:
            former, following = standbys.with_mirrors(former), following and standbys.with_mirrors(following)
            kept = (each for each in standbys.mirrors if following and each.standby_in(following))
            self.job.set_standbys(standbys.mirrored(kept))
        if self.handed_over:  # workers elsewhere go on
            others = {shard.site for shard in former.shards} | {standby.site for standby in former.standbys}
            lost |= others - {self.job.owner}
        ending = partial(release, self._view, former, following, job=self.job.id, epoch=self.job.epoch, restart=restart)
        if following is not None:
            self._spawn(partial(ending, lost=lost.union(following.sites)))
            lost |= set(former.sites) - set(following.sites)
        with trio.move_on_after(PING_DEADLINE_S, shield=True):
            await ending(lost=lost)

    def _changed(self) -> None:
        plan = self.job.plan
        if plan is not None and not self.job.ended and (listed := self.replicas.listed(plan)) is not plan:
            self.job.amend_plan(listed)
        self.job.set_scaled({ring.job.id: ring.job.plan for ring in self.replicas.scaled() if ring.job.plan})
        self.requests.wake()
        super()._changed()
