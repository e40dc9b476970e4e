"""What a dormant job does before it is deployed: waits for its sites, finds its model, and chooses its plan.

A job is dormant from the moment a starting peer reads its record. Its claim is the weakest (`claims.claim_of`), so it
yields to any site that went on with the job, and it ends if another site has its tombstone.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection
from dataclasses import replace
from typing import Final

import trio

from mesh.daemon.jobs.ids import job_of_ring
from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.jobs.peers import ClusterView, has_workers
from mesh.daemon.owner.dropped import dropped
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.planning.capacity import free_units, missing
from mesh.daemon.owner.planning.drafting import is_draft_back, is_same_but_chosen_head
from mesh.daemon.owner.planning.estimates import estimate
from mesh.daemon.owner.restart.stored import StoredJob
from mesh.daemon.owner.ring_state import WITHOUT_STANDBYS
from mesh.daemon.owner.rings.runner import RingRunner
from mesh.daemon.owner.timing import AGAIN_S, GOSSIP_S, TICK_S
from mesh.errors import PeerBusy, PlanError
from mesh.protocol.job_states import JobState
from topology import Plan, TopologyError
from topology.replan.fit import fits
from topology.snapshot import Snapshot
from topology.survival.losses import site_of
from topology.weights.rules import keeps_stored_plan
from topology.workers import WorkerState

logger = logging.getLogger(__name__)

#: Within this time a host notices a restart, waits out its lease, and reports the job's workers as idle.
IDLING_S: Final = 12.0

#: Resolves a model name from the configuration: `mesh.daemon.services.model_directory.ModelDirectory.resolve`.
Resolve = Callable[[str], Awaitable[str]]


class Revival:
    """Prepares one stored job for deployment after a restart. It waits up to `wait_s` for the other `sites`.

    For a job whose last attempt failed, `pause_s` is the back-off and `failure` the reason.
    """

    def __init__(
        self,
        stored: StoredJob,
        view: ClusterView,
        on_change: Callable[[], None],
        *,
        resolve: Resolve,
        sites: Collection[str],
        wait_s: float,
        pause_s: float = 0.0,
        failure: str = "",
    ) -> None:
        self._stored = stored
        self._view = view
        self._on_change = on_change
        self._resolve = resolve
        self._sites = sites
        self._wait_s = wait_s
        self._pause_s = pause_s
        self._failure = failure

    async def __call__(self, job: OwnedJob, runner: RingRunner) -> None:
        """Prepare the stored job for deployment: return once it has its model and its first plan. Raises MeshError."""
        if self._failure:
            self._set_waiting(runner, f"another attempt, after: {self._failure}")
            await trio.sleep(self._pause_s)
        await self._wait_for_sites(runner)
        has_served = runner.ring.has_served = job.has_served = self._stored.plan is not None
        if not has_served:
            await self._begin_listed(job)
        plan = await self._wait_for_plan(runner, await runner.open_model(has_served=has_served))
        runner.begin_with(plan)
        job.activate()
        runner.ring.transition(JobState.PLANNING)
        self._on_change()

    async def _begin_listed(self, job: OwnedJob) -> None:
        """Resolve the configured model names, and activate the job, so that no site that starts later ends its
        download.
        """
        job.model = await self._resolve(job.model)
        if draft := job.wanted.draft_model:
            job.constrain(draft=await self._resolve(draft))
        if adapters := job.wanted.adapters:
            job.constrain(adapters=[await self._resolve(each) for each in adapters])
        job.activate()
        self._on_change()

    async def _wait_for_sites(self, runner: RingRunner) -> None:
        """Wait for the job's former sites. They have its layers on disk, and may know that it has moved or ended."""
        with trio.move_on_after(self._wait_s):
            while absent := self._absent():
                more = f" and {len(absent) - 4} more" if len(absent) > 4 else ""
                self._set_waiting(runner, f"{', '.join(absent[:4])}{more} to start again, {self._wait_s:g} s at most")
                await trio.sleep(TICK_S / 2)
        self._set_waiting(runner, "")
        if self._sites or self._stored.listed:
            # Gossip brings claims and tombstones, and the job's successors notice that its owner has restarted.
            await trio.sleep(GOSSIP_S)

    def _absent(self) -> list[str]:
        """The job's former sites that are neither there nor asleep."""
        there = {site.name for site in self._view.recent().sites} | {each.name for each in self._view.sleepers.known()}
        return sorted(set(self._sites) - there)

    async def _wait_for_plan(self, runner: RingRunner, info: ModelInfo) -> Plan:
        """Return the job's stored plan if it still fits, so that no weights are transferred, or else a new plan.

        Rule 8 of `topology.weights.rules` says when a job whose plan fits is planned again. Waits for a possible plan.
        """
        stored, constraints = self._stored, runner.ring.job.wanted
        is_same_model = stored.info is not None and is_same_but_chosen_head(stored.info, info, constraints)
        former = replace(stored.plan, displaces=()) if stored.plan is not None and is_same_model else None
        if former is not None:
            runner.woken.expect(former)
        await runner.while_unloaded()
        if former is not None:
            await self._wait_for_idle_workers(runner.ring.job.id, former)
        while True:
            snapshot = self._view.snapshot()
            fitting = former if former is not None and fits(former, snapshot) else None
            if fitting is not None and not is_draft_back(info, fitting, constraints):
                is_whole = not dropped(constraints, fitting, rings=1 + len(fitting.replicas))
                if is_whole or (constraints.rebalance and self._is_loaded(fitting)):
                    return fitting
            try:
                plan = await runner.planning.plan(info)
            except (TopologyError, PlanError, PeerBusy) as error:
                if fitting is not None:
                    return fitting  # it served without some of its constraints before, too
                if not isinstance(error, PeerBusy) and await runner.woken.wake_for_plan():
                    continue
                if stored.plan is not None and (lesser := await self._lesser_plan(runner, info)) is not None:
                    return lesser
                runner.waking.explained(error)
                self._set_waiting(runner, self._lacking(error, snapshot))
            else:
                if fitting is None:
                    return plan
                stored_s = estimate(snapshot, runner.ring, fitting).transfer.seconds
                new_s = estimate(snapshot, runner.ring, plan).transfer.seconds
                return fitting if keeps_stored_plan(stored_transfer_s=stored_s, new_transfer_s=new_s) else plan
            with trio.move_on_after(AGAIN_S):
                await trio.sleep(TICK_S)
                while free_units(self._view.recent()) == free_units(snapshot):  # noqa: ASYNC110 - the view has no events
                    await trio.sleep(TICK_S)

    def _is_loaded(self, plan: Plan) -> bool:
        """Whether the workers of a plan's first ring have outlived this peer."""
        return all(has_workers(self._view, shard.site, self._stored.id) for shard in plan.shards)

    async def _wait_for_idle_workers(self, job: str, former: Plan) -> None:
        """Wait while workers that have outlived this peer take the memory of their own plan, until they are idle."""

        def is_in_the_way() -> bool:
            workers = (each for site in map(site_of, former.needed_bytes) for each in self._view.workers(site))
            is_in_use = any(job_of_ring(each.ring) == job and each.state is not WorkerState.IDLE for each in workers)
            return is_in_use and not fits(former, self._view.snapshot())

        with trio.move_on_after(IDLING_S):
            while is_in_the_way():  # noqa: ASYNC110 - the view has no events
                await trio.sleep(TICK_S / 2)

    async def _lesser_plan(self, runner: RingRunner, info: ModelInfo) -> Plan | None:
        """A plan that gives up what a recovery would: further rings, standbys, and a part of the context.

        The job gets them back as it does after any loss. None if not even such a plan fits.
        """
        ring, wanted = runner.ring, runner.ring.wanted
        if not (wanted.standbys or wanted.context or wanted.replicas not in (None, 1)):
            return None
        ring.overrides = {**WITHOUT_STANDBYS, "replicas": 1, **({"min_tokens_per_s": None} if wanted.replicas else {})}
        try:
            plan = await runner.planning.following(info)
        except TopologyError, PlanError, PeerBusy:
            return None
        finally:
            ring.overrides = {}
        return runner.planning.compromised(plan, "", has_served=True)

    def _lacking(self, error: TopologyError | PlanError | PeerBusy, snapshot: Snapshot) -> str:
        absent = sorted(set(self._sites) - {site.name for site in snapshot.sites})
        what = missing(error, {}) if getattr(error, "missing_bytes", 0) else f"a plan: {error}"
        return "; ".join([what, *(f"{site} has not started again" for site in absent[:4])])

    def _set_waiting(self, runner: RingRunner, waiting: str) -> None:
        if waiting != runner.ring.waiting or runner.ring.wakes is not None:
            if waiting:
                logger.warning("job %s waits for %s", runner.ring.job.id, waiting)
            runner.ring.set_waiting(waiting)
            self._on_change()
