"""The owner's side of a job that serves a model: its main ring, and the loop that keeps its other rings."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable

import trio

from mesh.daemon.jobs.drafts import Drafters
from mesh.daemon.jobs.fetch import Download, Fetch, nothing_to_fetch
from mesh.daemon.jobs.model import Inspector, ModelInfo
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.owner.helpers import Helpers
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.planning.dropped import without_restored
from mesh.daemon.owner.planning.planning import PlanningAids
from mesh.daemon.owner.planning.waking import ModelSources
from mesh.daemon.owner.requests.cache_keys import CacheKeys
from mesh.daemon.owner.requests.counters import RequestTotals
from mesh.daemon.owner.requests.router import RequestRouter
from mesh.daemon.owner.rings.context import Admit, JobContext
from mesh.daemon.owner.rings.main_ring import MainRing
from mesh.daemon.owner.rings.reconciler import Reconciler
from mesh.daemon.owner.rings.spare_copies import SpareCopies
from mesh.daemon.owner.workload import Workload
from mesh.errors import MeshError
from topology import Plan

#: Prepares a job that was restored from disk, before its main ring runs: see `mesh.daemon.owner.restart.revival`.
Revive = Callable[[MainRing], Awaitable[None]]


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
        served: RequestTotals | None = None,
        admit: Admit = lambda plan: None,
        freeing: Callable[[], bool] = lambda: False,
        quota_left: Callable[[], float] = lambda: math.inf,
        drafters: Drafters | None = None,
        fetch: Fetch = nothing_to_fetch,
        download: Download | None = None,
        cached_plan: Callable[[ModelInfo], Plan | None] = lambda info: None,
        sources: ModelSources | None = None,
    ) -> None:
        """Set up the coordinator; `run` starts it. Arguments: see `JobContext`, `PlanningAids` and `MainRing`."""
        super().__init__(job, on_change)
        self._sources = sources
        self.cache_keys = CacheKeys(job, view, spawn)
        self._context = JobContext(
            job,
            view,
            helpers,
            inspector,
            self.cache_keys,
            served,
            spawn,
            quota_left,
            self._changed,
            self._reconcile,
            self._can_reload,
            self._drain,
        )
        aids = PlanningAids(inspector, quota_left, drafters, freeing=freeing, cached_plan=cached_plan)
        self.main = main = MainRing(self._context, admit, aids, fetch=fetch, download=download, sources=sources)
        self.requests, self.replicas, self.serving, self.planning = (
            main.requests,
            main.replicas,
            main.serving,
            main.planning,
        )
        self.revival: Revive | None = None
        #: The plan inherited from a former owner.
        self.inherited_plan = job.plan
        self._reconciler: Reconciler | None = None

    async def _run(self) -> None:
        if self.revival is not None:
            await self.revival(self.main)
        async with trio.open_nursery() as nursery:
            self._reconciler = Reconciler(self._context, self.main, nursery)
            nursery.start_soon(self._reconciler.run)
            nursery.start_soon(SpareCopies(self._context, self.main).run)
            try:
                await self.main.run()
            except Exception as error:  # the nursery would wrap it in a group
                self._fail_with(error)
            finally:
                self._reconciler = None
                nursery.cancel_scope.cancel()

    def _reconcile(self) -> None:
        if self._reconciler is not None:
            self._reconciler.reconcile()

    async def _can_reload(self) -> bool:
        job = self.job
        if self._sources is not None and job.plan is not None:
            contents = (job.content, *(each.content for each in job.plan.model.adapters))
            job.has_replaced_files = any([await self._sources.is_replaced(each, job.sites) for each in contents])
        return not job.has_replaced_files

    def _drain(self) -> bool:
        """Hold new requests back for a moment, and return whether the job may try to reload: it has no requests.

        A job that nobody holds ends instead, so that the waiting requests load the present files of its name.
        """
        self.requests.hold_back()
        if self.requests.is_busy:
            return False
        if not self.job.held:
            self.cancel()
        return self.job.held

    async def evict(self, reason: str) -> None:
        """Free the job's memory. A desired job that has served then waits for capacity, and any other ends."""
        if not await self.main.evict(reason):
            await super().evict(reason)

    def take_over(self, owner: str, quiet_s: float) -> None:
        """See `MainRing.take_over`."""
        self.main.take_over(owner, quiet_s)

    @property
    def may_be_shared(self) -> bool:
        """Whether a later submission of the same model may reuse this job instead of starting its own."""
        return not (self.job.alone or self.job.is_outdated or self.job.ended or self.cancelled)

    def hand_over(self) -> None:
        """Stop coordinating the job, and leave its workers and requests to the next owner."""
        self.serving.handed_over = True
        super().hand_over()

    @property
    def info(self) -> ModelInfo | None:
        """The job's model; None until it has been inspected."""
        return self.main.info

    @property
    def breaks(self) -> dict[str, tuple[int, int]]:
        """For each request, how often in a row a ring failed while running it, and its token count at that time.

        Merged over the main ring and its replicas.
        """
        return self.job.breaks | {name: count for each in self.replicas for name, count in each.ring.breaks.items()}

    def site_left(self, site: str, *, announced: bool = True) -> None:
        """Continue each ring without a site that gossip reports as leaving (`announced`) or dead."""
        for each in self.replicas:
            each.site_left(site, announced=announced)
        self.main.site_left(site, announced=announced)

    def site_sleeps(self, site: str) -> None:
        """See `MainRing.site_sleeps`."""
        self.main.site_sleeps(site)

    def _user_error(self, error: Exception) -> MeshError:
        return self.main.user_error(error)

    async def _release(self) -> None:
        await self.main.release()

    def _changed(self) -> None:
        job = self.job
        if job.plan is not None and not job.ended and (listed := self.replicas.listed(job.plan)) is not job.plan:
            job.amend_plan(without_restored(job.wanted, listed))
        job.set_replicas(tuple(each.ring for each in self.replicas if not each.ring.ended))
        if not job.is_ready:
            job.scaled.idle = []  # nothing keeps it current until the next epoch serves
        self.requests.wake()
        super()._changed()
