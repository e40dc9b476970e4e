"""Opens a job's model for its rings, and downloads a model that is still at the hub."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import trio

from mesh.daemon.jobs.drafts import Drafters
from mesh.daemon.jobs.fetch import HubDownloads
from mesh.daemon.jobs.helpers import Helpers
from mesh.daemon.jobs.model import Inspector, ModelInfo
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.jobs.progress import JobProgress, LoadProgress
from mesh.daemon.owner.deployment.download import download_for
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.planning.adapters import open_with_adapters, with_roots
from mesh.daemon.owner.planning.drafting import with_draft
from mesh.daemon.owner.planning.waking import ModelSources, Waking
from mesh.daemon.owner.ring_state import RingState
from mesh.daemon.owner.timing import AGAIN_S
from mesh.errors import MeshError, ModelError, PlanError, is_without_source
from mesh.protocol.job_states import JobState
from topology import Plan

logger = logging.getLogger(__name__)


class ModelOpener:
    """Opens one job's model, once for all rings. The ring that asks first shows the progress.

    `Coordinator` explains the arguments.
    """

    def __init__(
        self,
        job: OwnedJob,
        view: ClusterView,
        helpers: Helpers,
        inspector: Inspector,
        on_change: Callable[[], None],
        *,
        drafters: Drafters | None,
        hub: HubDownloads | None,
        sources: ModelSources | None,
    ) -> None:
        self._job = job
        self._view = view
        self._helpers = helpers
        self._inspector = inspector
        self._changed = on_change
        self._drafters = drafters
        self._hub = hub
        self._sources = sources
        self._lock = trio.Lock()
        self._info: ModelInfo | None = None

    async def open(self, ring: RingState, waking: Waking, *, has_served: bool) -> ModelInfo:
        """Fetch the model's headers and inspect it, unless that was done. Raises MeshError.

        A job that `has_served` before a restart, or at a former owner, goes on without a draft that cannot be opened.
        """
        async with self._lock:
            self._info = self._info or await self._open(ring, waking, has_served=has_served)
            return self._info

    async def _open(self, ring: RingState, waking: Waking, *, has_served: bool) -> ModelInfo:
        job = self._job
        if job.plan is None:
            await self._wake_source(ring, waking, has_served=has_served)
            if self._hub is not None and not job.offer:  # a job from another site gets none of this site's token
                await self._hub.fetch(job.model, partial(self._report_fetch, ring))
            if ring.state == JobState.FETCHING:
                ring.set_progress(JobProgress())
                ring.transition(JobState.PLANNING)
                self._changed()
        info = await open_with_adapters(job.model, job.wanted.adapters, self._inspector, self._drafters)
        info = await with_roots(info, self._view)
        try:
            info = await with_draft(info, job.wanted.draft_model, self._inspector, self._helpers)
        except MeshError as error:
            if not has_served:
                raise
            logger.warning("job %s goes on without its draft model: %s", job.id, error)
        job.content = info.content
        if info.spec.default_adapter is None:
            job.fingerprint = info.fingerprint
        return info

    async def _wake_source(self, ring: RingState, waking: Waking, *, has_served: bool) -> None:
        """Wake a site with the job's model if only sleeping sites have it. Raises MeshError if none comes."""
        if self._sources is None:
            return
        holders = await self._sources.only_asleep(ring.model)
        if has_served and holders:
            with suppress(MeshError):  # this site may still have the tokenizer and the headers
                await self._inspector(ring.model)
                return
        while await waking.for_weights(self._sources):
            await self._sources.wait_listed(ring.model, holders)
            await self._sources.find_root(ring.model)
        if holders := await self._sources.only_asleep(ring.model):
            error = PlanError(f"only {', '.join(sorted(holders))} has {self._job.model_name}")
            waking.explained(error)
            raise error

    async def download(self, ring: RingState, info: ModelInfo, plan: Plan) -> LoadProgress | None:
        """Have the sites of a job's first plan download the weights. Returns None unless they come from the hub.

        Once bytes have arrived, a desired job outlasts an outage of the hub. Raises ModelError.
        """
        if not info.outline or self._hub is None:
            return None
        self._job.download_plan = plan  # so that a download of days outlasts a restart
        self._changed()
        has_begun = False
        while True:
            try:
                return await download_for(self._job, plan, self._hub, partial(self._report_download, ring))
            except ModelError as error:
                has_begun = has_begun or ring.progress.loaded_bytes > 0
                if not (has_begun and is_without_source(error) and self._job.is_desired):
                    raise
                ring.set_waiting(f"the hub: {error}")
                self._changed()
            await trio.sleep(AGAIN_S)

    def _report_fetch(self, ring: RingState, done_bytes: int, total_bytes: int, waiting: str = "") -> None:
        """Show the progress of a download in the job's status. `waiting` says what holds it up, if anything."""
        if ring.state != JobState.FETCHING:
            ring.transition(JobState.FETCHING)
            self._changed()
        ring.set_progress(JobProgress(done_bytes, total_bytes))
        ring.set_waiting(waiting)

    def _report_download(self, ring: RingState, progress: LoadProgress, waiting: str) -> None:
        self._report_fetch(ring, progress.loaded_bytes, progress.total_bytes, waiting)
        ring.set_progress(progress.snapshot())
