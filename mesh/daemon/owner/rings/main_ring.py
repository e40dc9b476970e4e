"""The main ring of a job: the one ring that every job has, and that does not give up easily.

`coordinator` calls `MainRing.run`, which opens the model and then runs the loop of epochs in `runner`. Read that module
next. A plain `RingRunner` fails as soon as it finds no plan. `MainRing` overrides its hooks to do more:

- It gets a model from the hub: the headers before the first plan, and the weights once that plan is admitted.
- It wakes sleeping sites whose memory or files the job needs.
- If the job has served, it *waits for capacity* when no plan fits, since a lost site may come back. A new job that does
  not fit fails instead, so that its user hears of it.
- If the job has served and is *desired*, it also outlasts evictions and repeated errors. A job is desired while a
  submission holds it, unless it has a `recovery_timeout`.

For example, a model needs both ams and fra, and fra loses power. No plan fits, so the job waits, and the workers at ams
are not released. When fra is back, the next epoch tries the former plan, whose weights are in place.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TypeVar

import trio

from mesh.daemon.jobs.deadlines import DISPLACE_DEADLINE_S
from mesh.daemon.jobs.fetch import HubDownloads
from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.jobs.progress import JobProgress, LoadProgress
from mesh.daemon.jobs.sleepers import Sleeper, refusal
from mesh.daemon.owner.deployment.deploy import EpochSpec
from mesh.daemon.owner.deployment.download import download_for
from mesh.daemon.owner.deployment.eviction import Eviction
from mesh.daemon.owner.deployment.nearby_prefixes import NearbyPrefixes
from mesh.daemon.owner.deployment.outcomes import (
    RingLoss,
    SiteAsleep,
)
from mesh.daemon.owner.next_action import (
    NextAction,
    RetryLater,
    WaitForCapacity,
)
from mesh.daemon.owner.planning.adapters import open_with_adapters, with_roots
from mesh.daemon.owner.planning.capacity import AGAIN_S, Shortage, missing, restored
from mesh.daemon.owner.planning.drafting import with_draft
from mesh.daemon.owner.planning.growth import ContextGrowth
from mesh.daemon.owner.planning.planning import PlanningAids
from mesh.daemon.owner.planning.waking import ModelSources, Waking, shortfall
from mesh.daemon.owner.recovery import Detection, Recovery
from mesh.daemon.owner.requests.replicas import Replicas
from mesh.daemon.owner.requests.router import RequestRouter
from mesh.daemon.owner.rings.context import Admit, JobContext
from mesh.daemon.owner.rings.runner import RingRunner
from mesh.errors import REPLACED, MeshError, ModelError, PlanError, is_without_source
from mesh.protocol.job_states import JobState
from topology import Plan, TopologyError
from topology.weights.disks import Disks
from topology.weights.estimate import time_to_serve
from topology.weights.rules import keeps_last_replica, main_ring_may_wait

logger = logging.getLogger(__name__)

T = TypeVar("T")


class MainRing(RingRunner):
    """The control loop of a job's main ring. It also takes the `requests` for all rings of the job.

    `Coordinator` explains the arguments.
    """

    def __init__(
        self,
        context: JobContext,
        admit: Admit,
        aids: PlanningAids,
        *,
        hub: HubDownloads | None,
        sources: ModelSources | None,
    ) -> None:
        job = context.job
        view = context.view
        self.job = job
        self.replicas = Replicas(job)
        super().__init__(job, context, self.replicas, admit, aids)
        self._helpers = context.helpers
        self._reconcile = context.control.reconcile
        self._inspector = aids.inspector
        self._drafters = aids.drafters
        self._hub = hub
        self._sources = sources
        self.serving.gather_prefixes = NearbyPrefixes(job, view).gather
        self.serving.may_hold = self._may_hold
        self.planning.spared = self._spared_replica
        #: Wakes the sleeping sites that the job needs.
        self.waking = Waking(
            job, view, self._losses, lambda: self.requests, release=self._release_rings, on_change=self._changed
        )
        #: Lengthens the job's context when a request or a submission needs more.
        self.growth = ContextGrowth(
            job,
            view,
            self.planning,
            self.serving_epoch,
            self.waking,
            can_reload=context.control.can_reload,
            spawn=context.spawn,
        )
        self.requests: RequestRouter = RequestRouter(job, self.serving, self.replicas, self.growth.for_request)
        #: The job's first plan at this owner. Once it is set, the reconciler starts the replicas that it lists.
        self.first_plan: Plan | None = None
        #: How the first epoch at this owner begins.
        self._first_spec = EpochSpec()
        #: Waits for capacity, and keeps the deadline of that wait.
        self._shortage = Shortage(job, view, self._losses, self._changed)
        #: The sites that were away when the last plan was asked for. They may be back by the time that it is refused.
        self._away_when_planned: frozenset[str] = frozenset()
        #: Interrupts `run` when another job takes this one's memory. Each eviction uses up one instance.
        self._eviction = Eviction()

    async def run(self) -> None:
        """Open the model unless it is open, and run epochs until cancelled. Raises MeshError and TopologyError."""
        if self.job.plan is not None:  # inherited from a former owner, whose replicas were lost with it
            await self._with_retries(self.open_model)
            self._allow_replicas(self.job.plan)
        elif self.info is None:
            await self._open_with_planner()
        spec = self._first_spec
        while True:
            with self._eviction.scope:  # an eviction cancels this block
                while True:
                    spec = await self._with_retries(
                        partial(self._advance, spec), retry=partial(self._advance, EpochSpec())
                    )
            await self._wait_evicted()
            spec = EpochSpec()

    # ---------------------------------------------------------------- opening the model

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

    async def open_model(self, *, has_served: bool = False) -> ModelInfo:
        """Fetch and inspect the job's model, and load its tokenizer. Raises MeshError.

        A job that `has_served` before a restart, or at a former owner, goes on without a draft that cannot be opened.
        """
        if self.job.plan is None:
            await self._wake_source(has_served=has_served)
            if self._hub is not None:
                await self._hub.fetch(self.job.model, self._report_fetch)
            if self.job.state == JobState.FETCHING:
                self.job.set_progress(JobProgress())
                self._transition(JobState.PLANNING)
        info = await open_with_adapters(self.job.model, self.job.wanted.adapters, self._inspector, self._drafters)
        info = await with_roots(info, self._view)
        try:
            self.info = await with_draft(info, self.job.wanted.draft_model, self._inspector, self._helpers)
        except MeshError as error:
            if not (has_served or self.serving.inherited):  # a new job
                raise
            logger.warning("job %s goes on without its draft model: %s", self.job.id, error)
            self.info = info
        self.job.content = self.info.content
        if info.spec.default_adapter is None:
            self.job.fingerprint = info.fingerprint
        await self.serving.open(self.info)
        return self.info

    async def _wake_source(self, *, has_served: bool) -> None:
        """Wake a site with the job's model if only sleeping sites have it. Raises MeshError if none comes."""
        if self._sources is None:
            return
        holders = await self._sources.only_asleep(self.job.model)
        if has_served and holders:
            with suppress(MeshError):  # this site may still have the tokenizer and the headers
                await self._inspector(self.job.model)
                return
        while await self.waking.for_weights(self._sources):
            await self._sources.wait_listed(self.job.model, holders)
            await self._sources.find_root(self.job.model)
        if holders := await self._sources.only_asleep(self.job.model):
            error = PlanError(f"only {', '.join(sorted(holders))} has {self.job.model_name}")
            self.waking.explained(error)
            raise error

    def _report_fetch(self, done_bytes: int, total_bytes: int, waiting: str = "") -> None:
        """Show the progress of a download in the job's status. `waiting` says what holds it up, if anything."""
        if self.job.state != JobState.FETCHING:
            self._transition(JobState.FETCHING)
        self.job.set_progress(JobProgress(done_bytes, total_bytes))
        self.job.set_waiting(waiting)

    def _report_download(self, progress: LoadProgress, waiting: str) -> None:
        self._report_fetch(progress.loaded_bytes, progress.total_bytes, waiting)
        self.job.set_progress(progress.snapshot())

    # ---------------------------------------------------------------- restarts, takeovers and evictions

    def begin_with(self, plan: Plan, *, has_served: bool) -> None:
        """Activate a job that was restored from disk, and give it the plan of its first epoch.

        `has_served` says whether it served before the restart, and so may wait for capacity.
        """
        self._first_spec = EpochSpec(plan)
        self.job.has_served = has_served
        self.job.activate()
        self._transition(JobState.PLANNING)

    def take_over(self, owner: str, quiet_s: float) -> None:
        """Prepare to continue the job of the lost site `owner`, which was last heard `quiet_s` ago.

        The job keeps its plan and its workers if possible. Standbys replace the workers at the lost site.
        """
        assert self.job.plan is not None, "a job without a plan has nothing to go on with"
        self.job.has_served = True
        self.serving.inherited = True
        self.job.crashes.note_answer(self.job.id, self.job.plan)
        self._race.note_served(self.job.plan)
        # A provisional owner has reached no other site, so it counts them all as lost. An epoch with them would fail,
        # and would leave the workers here at an epoch that is too new for the owner to which this site may yield.
        unreached = self.job.sites - {self.job.owner} if self.job.ownership.provisional else ()
        lost = frozenset({owner, *unreached})
        loss = RingLoss(f"{owner}, which owned it, was lost", lost)
        self._losses.note(loss, trio.current_time(), excused=True)
        detection = Detection("its record stopped", self.job.owner, quiet_s)
        recovery = Recovery(epoch=self.job.counter + 1, failed=loss.reason, lost=(owner,), noticed=detection)
        self.job.recovery_log.begin(self.job.plan, recovery, trio.current_time())
        self._first_spec = EpochSpec(self.job.plan.promoted(lost), reuse_channels=True)

    async def evict(self, reason: str) -> bool:
        """Free the memory of all rings, after which the job waits for capacity.

        Returns False, and does nothing, for a job that does not outlast an eviction. The caller has to end that job.
        """
        if not self._outlasts_errors:
            return False
        if not self.job.lacking and self.job.wakes is None:
            await self._eviction.request(reason)
        return True

    async def _wait_evicted(self) -> None:
        """End all workers after an eviction, and leave the other job the time to take their memory."""
        reason = self._eviction.reason
        self._live = None
        self.serving.lost(reason, blameless=True)
        self._transition(JobState.RECOVERING)
        await self._release_rings()
        self._eviction.done.set()
        self._eviction = Eviction()
        await self._wait_for_capacity(PlanError(reason), DISPLACE_DEADLINE_S)

    async def _release_rings(self) -> None:
        """End the workers of the replicas and of the main ring, while the job itself goes on."""
        while await self.replicas.evict_one() is not None:
            pass
        await self.release_workers(self.job.plan)

    async def release(self) -> None:
        """End the workers of all rings, after `run` has ended."""
        self.replicas.cancel()
        # After a yield the other owner adopts the workers, or their leases expire.
        if self.serving.handed_over or not self.job.ownership.yielded:
            await self.release_workers(self.job.plan)
        self._eviction.done.set()

    def site_sleeps(self, site: str) -> None:
        """End the epoch without counting a loss, if it has no requests and a site of it goes to sleep."""
        if self._live is not None and site in self._live.plan.sites and not self.requests.is_busy:
            self._live.end(SiteAsleep(site))

    # ---------------------------------------------------------------- waiting instead of failing

    async def _with_retries(
        self, step: Callable[[], Awaitable[T]], retry: Callable[[], Awaitable[T]] | None = None
    ) -> T:
        """Run `step`, and return its result.

        After a MeshError, a job that outlasts errors pauses and tries again, with `retry` if that is given. Any other
        job gets the error.
        """
        while True:
            try:
                return await step()
            except MeshError as error:
                if not self._outlasts_errors:
                    raise
                self._first_spec = await self._perform(RetryLater(error))
                step = retry or step

    @property
    def _may_wait(self) -> bool:
        """Whether the job has served, or an outage has interrupted a first load that had fetched weights."""
        return self.job.has_served or self._is_interrupted

    @property
    def _outlasts_errors(self) -> bool:
        """Whether the job has served and is desired."""
        return self.job.has_served and self.job.is_desired

    async def _perform(self, action: NextAction) -> EpochSpec:
        """Carry out the two actions that wait, and leave the others to `RingRunner`."""
        if not isinstance(action, WaitForCapacity | RetryLater):
            return await super()._perform(action)
        # If the model's files were replaced, only an absent site can still have the old ones. Without such a site,
        # every further attempt would fail, and would take other jobs' spare memory for nothing.
        if isinstance(action.error, ModelError) and action.error.reason == REPLACED and not self._shortage.away():
            raise action.error
        if isinstance(action, WaitForCapacity):
            self._losses.note_wait()
        self.job.is_failing_over = False
        self._transition(JobState.RECOVERING)
        is_outage = is_without_source(action.error) and bool(self._shortage.away())
        pause_s = AGAIN_S if isinstance(action, RetryLater) else 0.0
        return await self._wait_and_choose_spec(action.error, pause_s, is_outage=is_outage)

    async def _wait_for_plan(self, error: PlanError | TopologyError) -> EpochSpec | None:
        """Try the remedies for a missing plan in turn. Returns None if the job has none.

        The job first wakes sleeping sites, and a new job waits for paths between sites. A job that may wait then takes
        back what it has avoided since its crashes, and at last waits for capacity.
        """
        away = self._away_when_planned
        if await self.wake_for_plan() or (self.job.plan is None and await self._shortage.wait_for_paths(error)):
            return EpochSpec()
        if self.job.plan is None and (lack := await shortfall(self._view.sleepers.known(), self._plan_with_woken)):
            raise lack
        self.waking.explained(error)
        if self.job.plan is None or not self._may_wait:
            return None
        if self.job.crashes.pardon(self.job.id):
            logger.info("job %s tries the suspects of its crashes again: %s", self.job.id, error)
            return EpochSpec()
        return await self._wait_and_choose_spec(error, is_outage=bool(away))

    async def _wait_and_choose_spec(
        self, error: MeshError | TopologyError, pause_s: float = 0.0, *, is_outage: bool
    ) -> EpochSpec:
        """Wait for capacity, and return the spec of the next epoch.

        `is_outage` means that sites of the ring are away. If they all come back, the former plan is tried first.
        """
        # In an outage the surviving workers stay, parked by their hosts. Otherwise other jobs may need the memory more.
        if not is_outage:
            await self.release_workers(self.job.plan)
        await self._wait_for_capacity(error, pause_s)
        if self.job.plan is None or not is_outage or self._shortage.away():
            return EpochSpec()
        return EpochSpec(await restored(self.job, self._view, self.job.plan))

    async def _new_plan(self) -> Plan:
        self._away_when_planned = self._shortage.away()
        return await super()._new_plan()

    def _spared_replica(self) -> str:
        """The id of the replica that keeps its devices by rule 8 of `topology.weights.rules`; empty if none does."""
        ring = self.job.serving_replica
        if ring is None or ring.plan is None:
            return ""
        if not main_ring_may_wait(
            has_served=self.job.has_served,
            is_held=self.job.held,
            recovery_timeout_s=self.job.wanted.recovery_timeout,
            needs_longer_context=self.growth.is_awaited or self.planning.sizing.need.present > ring.plan.context,
        ):
            return ""
        reload_s = time_to_serve(Disks(self._view.recent(), ring.plan.model), ring.plan.stages, fetching=()).load_s
        return ring.id if keeps_last_replica(reload_s) else ""

    async def _wait_for_capacity(self, error: MeshError | TopologyError, pause_s: float = 0.0) -> None:
        """Wait until the mesh may have room for the job again (`Shortage.wait`).

        At the deadline, the requests that need more than the minimum context fail first, because a plan may fit without
        them. Then the other requests fail, and so does the job unless it is desired.
        """
        if self._spared_replica():  # no request waits, so no deadline runs
            self._shortage.renew()
        try:
            await self._shortage.wait(error, pause_s)
        except (MeshError, TopologyError):
            has_no_plan = isinstance(error, PlanError | TopologyError)
            if has_no_plan and self.planning.sizing.fail_long_requests():
                return
            if not self.job.is_desired:
                raise
            self.job.overdue = PlanError(f"job {self.job.id} waits for {missing(error, {})}: try again later")
            self._changed()
            await self._shortage.wait(error, pause_s)

    # ---------------------------------------------------------------- waking sites

    async def wake_for_plan(self) -> bool:
        """Wait for sleeping sites with which the job has a plan. Returns whether to plan again."""
        admit = self._admit if self.job.plan is None else lambda plan: None
        is_woken = await self.waking.for_plan(self._plan_with_woken, admit)
        if self.job.is_asleep:
            self._shortage.over()
        return is_woken

    async def _plan_with_woken(self, woken: frozenset[str]) -> Plan:
        """Plan as if the sleeping sites `woken` were awake."""
        plan = await self.planning.with_woken(self.model, woken)
        self.expect(plan)
        return plan

    def expect(self, plan: Plan) -> None:
        """Use a plan that is not deployed yet to check and tokenise requests, until the job has a real one."""
        if not self.serving.can_check:
            self.serving.expected_plan = plan
            self.job.notify()
            self.requests.wake()

    async def _may_hold(self, context: int) -> bool:
        """Whether a request of `context` tokens is worth keeping.

        It is not if the job waits for sleeping sites, and would lack the room even with all of them awake.
        """
        plan_with = partial(self.planning.with_woken, self.model, context=context, replicas=1)
        return self.job.wakes is None or await shortfall(self._view.sleepers.known(), plan_with) is None

    async def _wake_for_weights(self, plan: Plan) -> bool:
        former = self.job.plan
        if self._sources is None or not self._view.sleepers.known() or (former and former.stages == plan.stages):
            return False
        self.expect(plan)
        layers_at_awake_sites = frozenset().union(*Disks(self._view.snapshot(), plan.model).layers.values())
        return len(layers_at_awake_sites) < plan.model.layers and await self.waking.for_weights(self._sources)

    async def _wake_for_move(self) -> None:
        with suppress(MeshError):  # if the ring is lost later, its recovery reports the error to the requests
            await self.waking.beside(partial(self.planning.with_woken, self.model), self.requests.users)

    async def _wake_for_race(self, sleepers: Sequence[Sleeper]) -> None:
        if (users := list(self.requests.users)) and refusal(sleepers, users) is None:
            await self._view.sleepers.wake(sleepers, users)

    # ---------------------------------------------------------------- additions to the steps of an epoch

    async def _admit_first(self, plan: Plan) -> tuple[Plan, LoadProgress | None]:
        """Admit the first plan, and then download the weights if the model comes from the hub.

        Once bytes have arrived, a desired job outlasts an outage of the hub.
        """
        plan, _ = await super()._admit_first(plan)
        if not self.model.outline or self._hub is None:
            return plan, None
        self.job.download_plan = plan  # so that a download of days outlasts a restart
        self._changed()
        has_begun = False
        while True:
            try:
                return plan, await download_for(self.job, plan, self._hub, self._report_download)
            except ModelError as error:
                has_begun = has_begun or self.job.progress.loaded_bytes > 0
                if not (has_begun and is_without_source(error) and self.job.is_desired):
                    raise
                self.job.set_waiting(f"the hub: {error}")
                self._changed()
            await trio.sleep(AGAIN_S)

    async def _begin_epoch(self, plan: Plan, spec: EpochSpec, downloaded: LoadProgress | None) -> None:
        last_epoch_fetched_weights = 0 < self.job.fetched_in == self.job.counter
        if last_epoch_fetched_weights and not self.job.wanted.recovery_timeout:
            self._shortage.over()  # progress renews the deadline of the wait for capacity
        await super()._begin_epoch(plan, spec, downloaded)
        self._allow_replicas(plan)

    def _allow_replicas(self, plan: Plan | None) -> None:
        """Record the job's first plan, and have the reconciler start the replicas that it lists."""
        if self.first_plan is None and plan is not None:
            self.first_plan = plan
            self._reconcile()

    def _note_served(self, loaded_in_s: float) -> None:
        super()._note_served(loaded_in_s)
        self._shortage.over()
        self.waking.served()
