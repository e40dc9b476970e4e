"""Runs one job that serves a model, at the peer that owns it.

`registry` starts one `Coordinator` for each such job. The coordinator runs these tasks until the job ends:

- `rings.reconciler` asks `decision.decide` what the job does next, and has that done.
- `rings.runner` runs the epochs of one ring, for each ring in `rings.job_rings`. A job starts with one ring, and a
  submission's path continues there.
- `rings.survival` says what a loss would cost, has spare copies made, and restores the job's goal.
- `requests.job_traffic` configures the servers at which the job's requests arrive, and reads their figures.

The job fails when its last hope does: a ring that gives up while no other ring covers it. The base class, `Workload`,
has what a served model shares with a training: cancelling, failing, and releasing the workers at the end.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Protocol

import trio

from mesh.daemon.jobs.drafts import Drafters
from mesh.daemon.jobs.fetch import HubDownloads
from mesh.daemon.jobs.helpers import Helpers
from mesh.daemon.jobs.model import Inspector, ModelInfo
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.jobs.quotas import Meter
from mesh.daemon.owner.context import Admit, JobContext
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.planning.capacity import recovery_timeout_s
from mesh.daemon.owner.planning.opening import ModelOpener
from mesh.daemon.owner.planning.planning import PlanningAids
from mesh.daemon.owner.planning.waking import ModelSources
from mesh.daemon.owner.proposals.growth import ContextGrowth
from mesh.daemon.owner.requests.counters import RequestTotals
from mesh.daemon.owner.requests.job_traffic import JobTraffic
from mesh.daemon.owner.requests.ring_traffic import RingTraffic
from mesh.daemon.owner.ring_state import RingState
from mesh.daemon.owner.rings.job_rings import JobRings
from mesh.daemon.owner.rings.reconciler import Reconciler
from mesh.daemon.owner.rings.runner import RingRunner
from mesh.daemon.owner.rings.survival import SurvivalWatch
from mesh.daemon.owner.workload import Workload
from mesh.daemon.serving.messages import Grow
from mesh.errors import UNLOADED, JobCancelled, MeshError
from topology import Plan

logger = logging.getLogger(__name__)

#: Prepares a job that was restored from disk, before its first ring runs: see `mesh.daemon.owner.restart.revival`.
Revive = Callable[[OwnedJob, RingRunner], Awaitable[None]]


class OtherJobs(Protocol):
    """What a job needs to know about the other jobs of its owner. `Registry` implements it."""

    def quota_left(self, job: OwnedJob) -> float:
        """Return the bytes that the job's submitter may still take, which are negative beyond the quota."""

    def will_free_memory(self) -> bool:
        """Whether a job is about to free memory, for which a first plan may wait."""

    def cached_plan(self, job: OwnedJob, info: ModelInfo) -> Plan | None:
        """Return the plan of an equal job that has ended and left prefixes on disk, or None."""


class Coordinator(Workload):
    """The owner's control loop for a job that serves a model. Runs until the job is cancelled or fails."""

    requests: JobTraffic

    def __init__(
        self,
        job: OwnedJob,
        view: ClusterView,
        inspector: Inspector,
        on_change: Callable[[], None],
        *,
        spawn: Callable[..., None],
        helpers: Helpers,
        other_jobs: OtherJobs,
        served: RequestTotals | None = None,
        admit: Admit = lambda plan: None,
        drafters: Drafters | None = None,
        hub: HubDownloads | None = None,
        sources: ModelSources | None = None,
        meter: Meter | None = None,
    ) -> None:
        """Set up the coordinator. `run` starts it.

        Args:
            job: The job's state, which the coordinator changes from now on.
            view: The mesh's sites, devices and links, and the way to call their peers.
            inspector: Reads a model's shape from its files.
            on_change: Is called after any change of the job.
            spawn: Runs an async function in the daemon's nursery, so that it can outlast the job.
            helpers: The processes that plan and tokenise.
            other_jobs: Tells what the owner's other jobs leave to this one.
            served: Counts the requests for the job's model.
            admit: Checks the first plan, and raises a MeshError to refuse it.
            drafters: Finds draft models.
            hub: Gets models from the hub. Without it, nothing is downloaded.
            sources: Tells whether a model's files were replaced, or lie only at sleeping sites.
            meter: Counts the requests of users with a quota.
        """
        super().__init__(job, on_change)
        job.hosts = view
        self._sources = sources
        quota_left = partial(other_jobs.quota_left, job)
        self._context = JobContext(
            job=job,
            control=self,
            view=view,
            helpers=helpers,
            opener=ModelOpener(
                job, view, helpers, inspector, self._changed, drafters=drafters, hub=hub, sources=sources
            ),
            aids=PlanningAids(
                inspector=inspector,
                quota_left=quota_left,
                drafters=drafters,
                typical=lambda: job.recent_requests.typical,
                freeing=other_jobs.will_free_memory,
                cached_plan=partial(other_jobs.cached_plan, job),
            ),
            sources=sources,
            served=served,
            spawn=spawn,
            quota_left=quota_left,
        )
        #: Says where the job's requests are served, and has their figures.
        self.requests = JobTraffic(
            job,
            view,
            self._traffic,
            meter=meter or Meter(),
            grow=self._grow,
            timeout_s=partial(recovery_timeout_s, job),
            publish=on_change,
        )
        self.rings = JobRings(self._context, admit)
        #: Lengthens the job's context when a request or a submission needs more.
        self.growth = ContextGrowth(job, view, self.rings, can_reload=self.can_reload, spawn=spawn)
        #: The registry sets this for a job that was restored from disk.
        self.revival: Revive | None = None
        #: The plan inherited from a former owner.
        self.inherited_plan = job.plan
        #: It exists only while the rings run.
        self._reconciler: Reconciler | None = None

    def _traffic(self) -> list[RingTraffic]:
        return [runner.serving for runner in self.rings.with_ending]

    async def _grow(self, ask: Grow) -> None:
        await self.growth.for_request(ask)

    async def run(self) -> None:
        """Run the job until it has ended: see `Workload.run`. Its servers hear of that afterwards."""
        self._context.spawn(self.requests.run, lambda: self.handed_over or self.job.ownership.yielded)
        await super().run()

    async def _run(self) -> None:
        """Run the job's tasks, until it fails or is cancelled."""
        if self.revival is not None:
            await self.revival(self.job, self.rings.lead)
        async with trio.open_nursery() as nursery:

            def fail(error: MeshError) -> None:  # raised, the nursery would wrap it in a group
                self._fail_with(error)
                nursery.cancel_scope.cancel()

            self._reconciler = Reconciler(self._context, self.rings, nursery)
            self.rings.run(nursery, fail)
            nursery.start_soon(SurvivalWatch(self._context, self.rings).run)
            try:
                await self._reconciler.run()
            finally:
                self._reconciler = None

    # ---------------------------------------------------------------- for the job's rings (`JobControl`)

    def on_change(self) -> None:
        """Publish a change of the job or of one of its rings."""
        self._changed()

    def deal(self, plan: Plan) -> Plan:
        """See `JobRings.deal`."""
        return self.rings.deal(plan)

    async def vacate(self, ring: RingState, plan: Plan) -> None:
        """See `JobRings.vacate`."""
        await self.rings.vacate(ring, plan)

    def reconcile(self) -> None:
        """Have the reconciler run a pass, if the job is running."""
        if self._reconciler is not None:
            self._reconciler.wake()

    async def can_reload(self) -> bool:
        """Check that the files of the model and its adapters were not replaced, and record the answer in the job."""
        job = self.job
        if self._sources is not None and job.plan is not None:
            contents = (job.content, *(adapter.content for adapter in job.plan.model.adapters))
            job.has_replaced_files = any([await self._sources.is_replaced(content, job.sites) for content in contents])
        return not job.has_replaced_files

    def drain(self) -> bool:
        """Hold new requests back for a moment, and return whether the job is idle and so may try to reload.

        An idle job that nobody holds ends instead, unless it is protected. The waiting requests then start a new job
        from the present files.
        """
        self.requests.hold_back()
        if self.requests.is_busy:
            return False
        if self.job.held or self.job.is_protected:
            return True
        self.unload()
        return False

    # ---------------------------------------------------------------- for the peer (`Workload`)

    async def evict(self, reason: str) -> None:
        """Free the job's memory. A job that has served and `is_desired` then waits for capacity.

        A protected job that nobody holds ends its requests, and is unloaded. Any other job ends.
        """
        job = self.job
        if job.is_protected and not (job.held or job.ended):
            self.requests.refuse(self.requests.users, JobCancelled(f"job {job.id} was {reason}", reason=UNLOADED))
            self.unload()
            await self.rings.wait_unloaded()
        else:
            await (self.rings.evict(reason) if job.outlasts_errors else super().evict(reason))

    def unload(self) -> None:
        """End the job. A protected one only ends its workers, and loads again for its next request."""
        job = self.job
        if job.ended or not job.is_protected:
            super().unload()
        else:
            self.suspend()

    def suspend(self) -> None:
        """End the job's workers. It loads again for its next request."""
        job = self.job
        if not job.is_unloaded:
            logger.info("job %s is unloaded until its next request", job.id)
            job.is_unloaded, job.is_reloading = True, False
            if not job.ownership.dormant:
                self.rings.unload()
            self._changed()

    def restart(self) -> None:
        """End the job's workers, and plan it again, because its constraints no longer allow what they hold."""
        was_unloaded = self.job.is_unloaded
        for runner in self.rings:
            runner.ring.home, runner.planning.fallbacks_for = None, ""
        self.suspend()
        if not was_unloaded:
            self.job.reload()

    def take_over(self, owner: str, quiet_s: float) -> None:
        """Prepare to continue the job of the lost site `owner`, which was last heard `quiet_s` ago."""
        self.rings.take_over(owner, quiet_s)

    @property
    def may_be_shared(self) -> bool:
        """Whether a later submission of the same model may reuse this job instead of starting its own."""
        job = self.job
        return not (job.alone or job.is_outdated or job.is_on_trial or job.is_replaced or job.ended or self.cancelled)

    def hand_over(self) -> None:
        """Stop coordinating the job, and leave its workers and requests to the next owner."""
        for runner in self.rings:
            runner.serving.handed_over = True
        super().hand_over()

    @property
    def info(self) -> ModelInfo | None:
        """The job's model; None until it has been inspected."""
        return self.rings.lead.info

    def site_left(self, site: str, *, announced: bool = True) -> None:
        """Continue each ring without a site that gossip reports as leaving (`announced`) or dead."""
        for runner in self.rings:
            runner.site_left(site, announced=announced)

    def site_drained(self, site: str) -> None:
        """Let the rings leave a site at once."""
        if site in self.job.sites:
            self.reconcile()

    def site_sleeps(self, site: str) -> None:
        """Take an idle job's rings off a site that has announced that it goes to sleep."""
        for runner in () if self.requests.is_busy else self.rings:
            runner.site_sleeps(site)

    def _user_error(self, error: Exception) -> MeshError:
        return self.rings.lead.user_error(error)

    async def _release(self) -> None:
        await self.rings.release()

    def _changed(self) -> None:
        """Tell the job's servers, and publish the job."""
        if not self.job.is_ready:
            self.job.idle = []  # nothing keeps it current until the next epoch serves
        self.requests.wake()
        super()._changed()
