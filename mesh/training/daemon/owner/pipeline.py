"""Supervises a training through a pipeline: deploys its stages, and plans again whenever one is lost.

    place ──> prepare (each stage loads its layers) ──> connect ──(a site, a worker or a channel is lost)──> place ...

The owner takes no part in a step. The stages find their newest checkpoint themselves when an epoch begins
(`mesh.training.pipeline.copies`), and the owner only makes sure that one of them has it.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping
from copy import copy
from dataclasses import replace
from functools import partial
from typing import Any, Final

import trio

from mesh.common.backoff import Backoff, Setbacks
from mesh.common.codec import decode
from mesh.daemon.jobs.peers import ClusterView, renewed_deadline
from mesh.daemon.jobs.progress import JobProgress, LoadProgress, LoadStep
from mesh.daemon.owner.deployment.deploy import on_all
from mesh.daemon.owner.deployment.outcomes import ShardFailed
from mesh.daemon.owner.ring_state import wire_epoch
from mesh.daemon.owner.timing import GOSSIP_S
from mesh.daemon.owner.workload_job import WorkloadJob
from mesh.errors import JobFailed, MeshError, ModelError, NotAllowed, PeerUnreachable, PlanError, RequestError
from mesh.protocol.job_states import JobState
from mesh.training.daemon.owner.calls import TrainingMember, connect, find_silent, has_no_data, release, request_for
from mesh.training.daemon.owner.constraints import leaving
from mesh.training.daemon.owner.placement import ONE_SITE, StagePlacer, Stages, described
from mesh.training.daemon.owner.report import TrainingReport
from mesh.training.daemon.owner.spec import TrainingSpec
from mesh.training.daemon.owner.waking import TrainingWaker
from mesh.training.pipeline.position import StagePosition
from mesh.wire.v1 import peer_pb2
from topology import Snapshot
from topology.learners import why_not
from topology.training_stages import TrainingStage

logger = logging.getLogger(__name__)

#: How often the mesh is looked at, and how often the planner is asked again while nothing fits and nothing changes.
POLL_S, RETRY_S = 1.0, 30.0
#: How long a training waits for a plan after a loss, unless the constraint `recovery_timeout` says otherwise.
RECOVERY_S: Final = 600.0
#: The first and the longest time for which plans avoid a site that was lost.
FIRST_PAUSE_S, LONGEST_PAUSE_S = 10.0, 300.0
#: How long a site may take to end a worker, and to pass on an event.
RELEASE_S, REPORT_S = 15.0, 15.0


class PipelineSupervisor:
    """The owner's control loop for a training through a pipeline. `transition` changes the job's state."""

    def __init__(
        self,
        job: WorkloadJob,
        spec: TrainingSpec,
        view: ClusterView,
        placer: StagePlacer,
        *,
        report: TrainingReport,
        transition: Callable[[JobState], None],
    ) -> None:
        self._job, self._spec, self._view, self._placer = job, spec, view, placer
        self._report, self._transition = report, transition
        self._constraints = job.wanted
        self._waker = TrainingWaker(job, view, lambda: transition(job.state))
        self._last_step = spec.options.rounds * spec.options.steps
        #: Whether the stages have ever been connected, here or at a former owner.
        self._began = bool(job.workers)
        self._stages: Stages = ()
        #: The stages of the next epoch, if they are known.
        self._planned: Stages = ()
        self._subscriptions: dict[str, trio.CancelScope] = {}
        #: The sites whose subscription is known to be open.
        self._heard: set[str] = set()
        #: Why sites get no stage, and until when.
        self._avoided: dict[str, tuple[str, float]] = {}
        self._pauses: dict[str, Backoff] = {}
        self._setbacks = Setbacks()
        #: The step of the checkpoint that every stage of some epoch has had, and the sites that have it or a newer one.
        self._safe_step, self._holders = 0, frozenset(job.sites)
        # Of the present epoch: the step of each worker's checkpoint, who could not write it, and how the epoch ended.
        self._copied: dict[str, int] = {}
        self._unsaved: set[str] = set()
        #: By site, the digest of its data; empty for a stream.
        self._digests: dict[str, str] = {}
        self._has_learnt_all = False
        self._loss = ""
        self._error: MeshError | None = None
        self._epoch_scope = trio.CancelScope()
        self._woken = trio.Event()

    async def plan_first(self) -> None:
        """Find the stages of the first epoch. Raises PlanError if none fit."""
        self._planned = await self._place()

    async def run(self) -> None:
        """Run the training until its last step. Raises the error that fails the job."""
        async with trio.open_nursery() as nursery:
            try:
                await self._run(nursery)
            except MeshError as error:  # raised below, outside of an exception group
                self._error = error
            nursery.cancel_scope.cancel()
        if self._error is not None:
            raise self._error

    def site_left(self, site: str, *, announced: bool) -> None:
        """End the epoch if a site of it has `announced` that it leaves. One that gossip doubts is pinged."""
        if announced:
            self._lose(site, "it has left")

    async def _run(self, nursery: trio.Nursery) -> None:
        nursery.start_soon(self._watch_sites)
        for site in sorted(self._job.sites):  # a former owner's workers must stay while this one plans
            self._subscribe(nursery, site)
        while True:
            stages, self._planned = self._planned or await self._place(), ()
            began, absent = trio.current_time(), set(self._left_out())
            with trio.CancelScope() as self._epoch_scope:
                try:
                    await self._deploy(nursery, stages)
                    await self._watch()
                    return
                except ShardFailed as failure:
                    self._on_failure(failure)
            if self._error is not None:
                return
            logger.warning("job %s plans its pipeline again: %s", self._job.id, self._loss)
            has_trained = self._job.is_ready
            if self._began:
                self._job.note_loss(self._loss)
                self._transition(JobState.RECOVERING)  # which also tells the mesh
            await find_silent(self._view, sorted(self._job.sites), self._lose)
            self._publish()
            if not has_trained or absent >= self._left_out().keys():  # the same may happen again and again
                pause_s = self._setbacks.note(served_s=trio.current_time() - began if has_trained else 0.0)
                if self._setbacks.exhausted:
                    raise JobFailed(f"its pipeline broke {self._setbacks.count} times in a row: {self._loss}")
                await trio.sleep(pause_s)

    # -- plans

    @property
    def _compared(self) -> frozenset[str]:
        """The sites whose data has yet to be shown equal. Only the first stage reads, so nothing else is learnt."""
        sites = self._spec.sites - self._report.empty
        return sites if len(sites) > 1 and not self._report.is_compared else frozenset()

    def _left_out(self) -> dict[str, str]:
        """Why sites get no stage: those that were lost or cannot run one, and named ones that may not."""
        now, snapshot = trio.current_time(), self._view.recent()
        usable = {site.name for site in self._placer.usable(snapshot).sites if site.devices}
        found = {site: why_not(snapshot, self._constraints, 0, site) for site in self._spec.sites - usable}
        return found | {site: why for site, (why, until) in self._avoided.items() if now < until or site not in usable}

    async def _place(self) -> Stages:
        """Plan the stages, and wait for sites or memory if that may help. Raises PlanError or JobFailed."""
        patience_s = (self._constraints.recovery_timeout or RECOVERY_S) if self._began else GOSSIP_S
        until, why = trio.current_time() + patience_s, ""
        tried: object = None
        if not self._began and self._left_out().keys() - self._avoided.keys():
            await trio.sleep(GOSSIP_S)  # a named site may have just come up
        while True:
            left_out = dict.fromkeys(self._report.empty, "it has no data") | self._left_out()
            snapshot = self._placer.usable(self._view.snapshot().without_workers([self._job.id]), left_out)
            if tried != (tried := (_capacity(snapshot), trio.current_time() // RETRY_S)):
                try:
                    stages = await self._placer.place(snapshot, self._holders, self._compared)
                except PlanError as error:
                    if await self._waker.wake(self._has_pipeline):
                        until, tried = trio.current_time() + patience_s, None
                        continue
                    why = "; ".join([str(error), *(f"{site}: {each}" for site, each in sorted(left_out.items()))])
                else:
                    self._job.set_waiting("")
                    return stages
            if trio.current_time() >= until:
                raise JobFailed(f"the training cannot go on: {why}") if self._began else PlanError(why)
            self._job.set_waiting(f"a site or memory: {why}")
            await trio.sleep(POLL_S)

    async def _has_pipeline(self, snapshot: Snapshot) -> bool:
        """Whether stages could be placed in a mesh. It changes nothing."""
        avoided = [site for site, (_, until) in self._avoided.items() if trio.current_time() < until]
        try:
            await copy(self._placer).place(self._placer.usable(snapshot, avoided), self._holders, self._compared)
        except PlanError:
            return False
        return True

    # -- an epoch

    async def _deploy(self, nursery: trio.Nursery, stages: Stages) -> None:
        """Load and connect the stages in a new epoch. Raises ShardFailed, and RequestError if none can resume."""
        job, before, former_sites = self._job, self._stages, self._job.sites
        self._stages, self._copied, self._unsaved, self._has_learnt_all, self._loss = stages, {}, set(), False, ""
        job.begin_workload_epoch({each.key: each.memory_bytes for each in stages})
        self._transition(JobState.RECOVERING if self._began else JobState.LOADING)
        self._explain()
        for site in sorted(job.sites):
            self._subscribe(nursery, site)
        with trio.move_on_after(REPORT_S):  # a later call may overtake a subscription, and its report would be lost
            while not job.sites <= self._heard:
                await self._wait()
        for site in sorted(job.sites - self._heard):
            raise ShardFailed(site, PeerUnreachable("its peer reports nothing"))
        async with trio.open_nursery() as releases:
            for site in sorted(self._heard & former_sites):
                releases.start_soon(self._release, site, before)
        for site in self._subscriptions.keys() - job.sites:
            self._unsubscribe(site)
        members = await self._prepare()
        with trio.move_on_after(REPORT_S):  # each worker reports its checkpoint before it answers
            while len(self._copied) < len(stages):
                await self._wait()
        for stage in (each for each in stages if each.key not in self._copied):
            raise ShardFailed(stage.site, PeerUnreachable("its peer reports nothing"))
        self._compare_data()
        if self._spec.resume and not self._safe_step and not any(self._copied.values()):
            sites = ", ".join(sorted(job.sites))
            raise RequestError(f"resume: no checkpoint of job {self._spec.resume} that is yours is at {sites}")
        if max(self._copied.values()) < self._safe_step:
            self._holders = self._holders - job.sites
            if not self._holders:
                raise JobFailed(f"the checkpoint of step {self._safe_step} is at no site any more")
            raise ShardFailed("", PlanError("no stage has the newest checkpoint"))
        self._copied = {}
        ring = {(at, (at + 1) % len(stages)) for at in range(len(stages))}
        pairs = sorted({(min(pair), max(pair)) for pair in ring if pair[0] != pair[1]})
        await connect(job, self._view, members, job.dials, pairs)
        self._began = True
        self._transition(JobState.READY)

    def _compare_data(self) -> None:
        """Raise RequestError unless all sites with data have the same, so that any of them may read it."""
        sites, digests = ", ".join(sorted(self._compared)), {self._digests.get(site, "") for site in self._compared}
        if "" in digests:
            raise RequestError(f"the texts at {sites} are streams, which may differ: {ONE_SITE}")
        if len(digests) > 1:
            raise RequestError(f"the data at {sites} differs, and only part of it would be learnt: {ONE_SITE}")
        self._report.compared()
        self._publish()

    async def _release(self, site: str, before: Stages) -> None:
        """End a site's workers that have no stage any more, or that might not fit beside their successors."""
        mine = [each for each in self._stages if each.site == site]
        is_shared = max(len(mine), sum(each.site == site for each in before)) > 1
        kept = [each.device for each in mine if not is_shared or each[:-1] in [one[:-1] for one in before]]
        with trio.move_on_after(RELEASE_S):
            await release(self._job, self._view, site, kept)

    async def _prepare(self) -> dict[str, TrainingMember]:
        """Have every stage load its layers. Returns the workers in the order of the stages. Raises ShardFailed."""
        job, stages = self._job, {each.key: each for each in self._stages}
        progress, members = LoadProgress(job.owner, dict(job.workers)), {}

        def note(key: str, done: int, total: int, step: LoadStep = LoadStep.LOADING) -> None:
            progress.report(key, done, total, step)
            job.set_progress(progress.snapshot())

        async def prepare(key: str) -> None:
            stage = stages[key]
            spec = replace(self._spec, memory_bytes=stage.memory_bytes)
            compares = stage.site in self._compared
            request = request_for(job, spec, stage.site, stage.device, self._position(stage), compares_data=compares)
            with renewed_deadline(key, partial(note, key)) as report:
                loaded = await self._view.peer(stage.site).prepare(request, report)
            members[key] = TrainingMember(stage.site, stage.device, loaded.addresses)

        await on_all(stages, prepare, math.inf, "loading its layers")
        job.set_progress(JobProgress(progress.total_bytes, progress.total_bytes))
        return {key: members[key] for key in stages}

    def _position(self, stage: TrainingStage) -> StagePosition:
        index, count = self._stages.index(stage), len(self._stages)
        return StagePosition(index, count, stage.start, stage.end, stage.dtype, self._placer.code)

    async def _watch(self) -> None:
        """Wait until every stage has the adapters of the last step. A loss cancels this."""
        while not (self._has_learnt_all and self._copied_by_all() >= self._last_step):
            await self._wait()

    async def _wait(self) -> None:
        await self._woken.wait()
        self._woken = trio.Event()

    def _copied_by_all(self) -> int:
        return min(self._copied.get(each.key, 0) for each in self._stages)

    # -- losses

    def _end_epoch(self, reason: str, error: MeshError | None = None) -> None:
        """End the present epoch for a `reason`. With an `error` the job fails."""
        self._loss, self._error = self._loss or reason, self._error or error
        self._epoch_scope.cancel()

    def _lose(self, site: str, why: str, *, for_good: bool = False) -> None:
        """Plan without a site of the present epoch, for a while or `for_good`."""
        if site not in self._job.sites or trio.current_time() < self._avoided.get(site, ("", 0.0))[1]:
            return
        pause = self._pauses.setdefault(site, Backoff(FIRST_PAUSE_S, LONGEST_PAUSE_S))
        self._avoided[site] = (why, math.inf if for_good else trio.current_time() + pause.next_s())
        self._end_epoch(f"{site}: {why}")

    def _on_failure(self, failure: ShardFailed) -> None:
        """Decide what follows from a stage that could not be loaded or connected."""
        site, error = failure.site, failure.error
        takes_no_part = has_no_data(error) or (self._spec.is_data_common and isinstance(error, NotAllowed))
        if site and takes_no_part and len(self._spec.sites) != 1:
            self._report.has_no_data(site, str(error))
            self._lose(site, str(error), for_good=True)
        elif isinstance(error, NotAllowed | RequestError):
            reads = site == self._stages[0].site and isinstance(error, RequestError)
            if not self._began and (reads or site in self._spec.sites):
                self._end_epoch(str(error), error.within(site))
            self._lose(site, str(error), for_good=True)
        elif isinstance(error, ModelError) and not self._began:
            self._end_epoch(str(error), error.within(site))
        elif site and isinstance(error, ModelError | PeerUnreachable):
            self._lose(site, str(error))
        else:
            self._end_epoch(f"{site}: {error}" if site else str(error))

    async def _watch_sites(self) -> None:
        """End the epoch when one of its sites is drained or dead, also while the stages load."""
        while True:
            await trio.sleep(POLL_S)
            for site, why in leaving(self._view, self._constraints).items():
                self._lose(site, why)
            if not all(map(self._view.alive, self._job.sites)):  # gossip also doubts sites that are only slow
                await find_silent(self._view, sorted(self._job.sites), self._lose)

    # -- events

    def _subscribe(self, nursery: trio.Nursery, site: str) -> None:
        if site not in self._subscriptions:
            self._subscriptions[site] = scope = trio.CancelScope()
            nursery.start_soon(self._listen, site, scope)

    def _unsubscribe(self, site: str) -> None:
        self._subscriptions.pop(site).cancel()
        self._heard.discard(site)

    async def _listen(self, site: str, scope: trio.CancelScope) -> None:
        """Read the events of a site's workers, which keeps them alive, until the site is lost or has no stage."""
        why = "its peer stopped reporting"
        with scope:
            try:
                request = peer_pb2.EventsRequest(job=self._job.id, epoch=wire_epoch(self._job))
                async with self._view.peer(site).events(request) as events:
                    async for event in events:
                        if site not in self._heard:
                            self._heard.add(site)
                            self._woken.set()
                        if (event.epoch.counter, event.epoch.owner) == self._job.epoch:
                            self._on_event(site, event)
            except MeshError as error:
                why = str(error)
            if self._subscriptions.get(site) is scope:
                self._unsubscribe(site)
                self._lose(site, why)

    def _on_event(self, site: str, event: peer_pb2.WorkerEvent) -> None:
        key = f"{site}/{event.device}"
        if key not in self._job.workers or not self._stages:
            return
        match event.WhichOneof("event"):
            case "failure":
                reason = f"{site}: {event.failure.reason}"
                would_repeat = not (event.failure.neighbour or event.failure.fatal)  # the data or the model failed
                self._end_epoch(reason, JobFailed(reason) if would_repeat else None)
            case "report":
                try:
                    self._on_report(key, decode(event.report.data, dict[str, Any]))
                except (ValueError, TypeError, KeyError, AttributeError) as error:
                    logger.warning("job %s: %s sent a malformed report: %r", self._job.id, site, error)
                self._woken.set()

    def _on_report(self, key: str, report: Mapping[str, Any]) -> None:
        site = key.partition("/")[0]
        if "loaded" in report:
            self._copied[key] = int(report["loaded"]["step"])
            self._digests[site] = str(report["loaded"].get("digest", ""))
            for warning in report["loaded"].get("warnings", ()):
                self._report.warn(str(warning))
            return
        if "copied" in report:
            self._on_copy(key, int(report["copied"]), str(report.get("unsaved", "")))
        elif key != self._stages[0].key:
            return  # the first stage leads
        elif "warnings" in report:
            for warning in report["warnings"]:
                self._report.warn(str(warning))
        elif "begun" in report:
            self._report.rewind(int(report["begun"]))
        elif "finished" in report:
            self._has_learnt_all = True
        elif "held_out" in report:
            found = report["held_out"]
            self._report.evaluated(site, int(found["round"]), int(found["tokens"]), float(found["loss"]))
        else:
            work = {"steps": self._spec.options.steps, "tokens": int(report["tokens"])}
            self._report.add({**report, "sites": {each.site: work for each in self._stages}}, 1)
        self._publish()

    def _on_copy(self, key: str, step: int, unsaved: str) -> None:
        self._copied[key] = step
        self._unsaved.discard(key)
        if unsaved:
            self._unsaved.add(key)
            self._report.warn(f"{key.partition('/')[0]} could not write a checkpoint: {unsaved}")
        holders = frozenset(each.site for each in self._stages if each.key not in self._unsaved)
        if holders and (step := self._copied_by_all()):
            self._safe_step, self._holders = step, holders

    # -- the report

    def _explain(self) -> None:
        """Record the stages with their reason and predictions."""
        stages, spec, costs, code = self._stages, self._spec, self._placer.costs, self._placer.code
        step_s, sent_bytes = costs.step(stages, self._view.recent().links, code)
        why = f"pipeline: {spec.why_pipeline or 'as asked'}; {described(stages, costs, code)}"
        self._report.plan("pipeline", step_s * spec.options.steps, sent_bytes * spec.options.steps, why)
        self._publish()

    def _publish(self) -> None:
        left_out = self._left_out()
        stages = [each for each in self._stages if each.site not in left_out]
        devices = {each.site: each.device for each in reversed(stages)}
        keys = ("site", "device", "start", "end", "dtype", "memory_bytes")
        layout = [{key: getattr(each, key) for key in keys} for each in self._stages]
        document = self._report.document(devices, left_out)
        self._job.set_report({**document, "stages": layout, "copied_step": self._safe_step})


def _capacity(snapshot: Snapshot) -> object:
    """A key that changes when a plan that did not fit might: with the free memory by 16 MiB, or the links."""
    free = {(site.name, each.name): each.free_bytes >> 24 for site in snapshot.sites for each in site.devices}
    return free, {(link.source, link.target, link.reachable, link.via) for link in snapshot.links}
