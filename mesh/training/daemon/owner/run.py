"""Supervises a training job: invites sites, connects them, and starts a new epoch whenever one is lost or joins.

    invite ──> prepare (each site loads the program) ──> connect ──(a site is lost, comes or accuses another)──> ...

The owner is not on the critical path of a round: the sites coordinate themselves (`mesh.training.rounds`), and keep
training while an owner is replaced. The training state is in their workers, so a new epoch costs new channels but no
training step.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Final

import trio

from mesh.common.backoff import SOUND_S, Backoff, Setbacks
from mesh.common.codec import decode
from mesh.daemon.jobs.model import Inspector
from mesh.daemon.jobs.peers import ClusterView, unheard
from mesh.daemon.jobs.rights import User
from mesh.daemon.owner.deployment.outcomes import ShardFailed
from mesh.daemon.owner.deployment.routes import Pair
from mesh.daemon.owner.requests.no_requests import NoRequests
from mesh.daemon.owner.ring_state import wire_epoch
from mesh.daemon.owner.timing import GOSSIP_S
from mesh.daemon.owner.workload import Workload
from mesh.daemon.owner.workload_job import WorkloadJob
from mesh.errors import JobFailed, MeshError, NotAllowed, PeerUnreachable, PlanError, RequestError
from mesh.processes.libraries import has_pytorch, needs_pytorch
from mesh.protocol.job_states import JobState
from mesh.training.daemon.owner.calls import (
    TrainingMember,
    connect,
    find_silent,
    has_no_data,
    publish,
    release,
    request_for,
)
from mesh.training.daemon.owner.constraints import check, leaving
from mesh.training.daemon.owner.pipeline import PipelineSupervisor
from mesh.training.daemon.owner.placement import Planner
from mesh.training.daemon.owner.report import TrainingReport
from mesh.training.daemon.owner.site_groups import SiteGroups
from mesh.training.daemon.owner.spec import TrainingSpec
from mesh.training.daemon.owner.strategy import pipeline_for
from mesh.training.daemon.owner.waking import TrainingWaker
from mesh.training.options import PIPELINE
from mesh.wire.v1 import peer_pb2
from topology import Snapshot
from topology.training import TrainingStep, choose, forecast

logger = logging.getLogger(__name__)

#: How often to check whether more sites can take part.
POLL_S: Final = 1.0
#: How long the first epoch waits for sites that are still loading and that `data` does not name, once others are ready;
#: and the same for a new owner's first epoch, whose sites are already loaded. Later epochs do not wait.
GATHER_S, REGATHER_S = 60.0, 3.0
#: The first and the maximum back-off before a failed site is invited again.
FIRST_PAUSE_S, LONGEST_PAUSE_S = 2.0, 300.0
#: How long a training waits without any site, unless the constraint `recovery_timeout` says otherwise.
EMPTY_S: Final = 600.0
#: How long the others may take to write their checkpoints once the first has.
FINISH_S: Final = 60.0
#: Ending workers: best effort, since leases end them anyway.
RELEASE_S: Final = 5.0


class TrainingRun(Workload):
    """The owner's control loop for one training job: invites sites, connects their workers, and tracks progress."""

    job: WorkloadJob

    def __init__(
        self,
        job: WorkloadJob,
        view: ClusterView,
        on_change: Callable[[], None],
        inspect: Inspector,
        planner: Planner,
    ) -> None:
        """`inspect` reads the model that is fine-tuned, and `planner` places the stages if it needs a pipeline."""
        super().__init__(job, on_change)
        self._inspect, self._planner = inspect, planner
        #: Set if the training runs through a pipeline, which then takes the place of the loop below.
        self._pipeline: PipelineSupervisor | None = None
        self.requests = NoRequests()
        self._spec = TrainingSpec.read(job.work)
        if self._spec.sites and self._spec.program:  # successors may be at other sites, which it is not meant for
            job.program, self._spec = self._spec.program, replace(self._spec, program="")
            job.work = self._spec.packed()
        self._constraints = job.wanted
        self._view = view
        self._report = TrainingReport(self._spec.options.rounds, self._spec.options.strategy, job.report)
        self._groups = SiteGroups(job, self._spec, view, self._report.warn)
        self._waker = TrainingWaker(job, view, self._changed)
        self._members: dict[str, TrainingMember] = {}
        #: The invited sites, each with the cancel scope of its task.
        self._invited: dict[str, trio.CancelScope] = {}
        self._connected: frozenset[str] = frozenset()
        self._broken = self._suspected = False
        self._began = False
        self._gather_by = math.inf
        self._ready_at = math.inf
        #: When the search for sites began. Memory that another job has just freed is visible everywhere `GOSSIP_S`
        #: later.
        self._since = math.inf
        self._setbacks = Setbacks()
        #: Why sites do not take part: for good, or until a time.
        self._refused: dict[str, str] = {}
        self._failed: dict[str, str] = {}
        self._pauses: dict[str, tuple[Backoff, float]] = {}
        #: Why sites that the user named are not asked.
        self._unfit: dict[str, str] = {}
        self._error: MeshError | None = None
        self._finished: set[str] = set()
        #: Each site's measured step time, and the size of the parameters that a round synchronises.
        self._paces: dict[str, TrainingStep] = {}
        self._parameters = 0
        #: The sites that began with a checkpoint.
        self._resumed: set[str] = set()
        self._finish_by = math.inf
        self._dials: dict[Pair, str] = {}
        self._woken = trio.Event()

    def take_over(self, owner: str, quiet_s: float) -> None:
        """Prepare to continue a lost owner's training, under a higher epoch counter."""
        self._began = True
        self.job.counter += 1
        self._failed[owner] = "it was lost"

    def site_left(self, site: str, *, announced: bool = True) -> None:
        """Drop a site that `announced` its departure. If gossip only declares it dead, have the members pinged
        first.
        """
        if self._pipeline is not None:
            self._pipeline.site_left(site, announced=announced)
        elif announced and site in self._invited:
            self._invited[site].cancel()
        elif site in self._invited:
            self._suspected = True  # gossip also doubts sites that are only slow
        self._woken.set()

    # -- the loop

    async def _run(self) -> None:
        spec, model = self._spec, None
        if not self._began:
            may_pipe = bool(spec.model and spec.options.lora) and spec.options.strategy in ("auto", PIPELINE)
            for warning in await check(self._constraints, self._view, pipeline=may_pipe):
                self._report.warn(warning)
            await self._waker.wake_named(spec.sites)
            await self._check_pytorch()
        if spec.model and not spec.weights:
            self._transition(JobState.FETCHING)
            info = await self._inspect(spec.model)
            model, offer = info.spec, await self._view.offer(spec.model, info.content, unheard, self.job.id)
            self.job.set_work(replace(spec, weights=offer).packed())
        self._transition(self._connecting_state)
        self._pipeline = await pipeline_for(
            self.job, self._view, self._planner, model, report=self._report, transition=self._transition
        )
        self._spec = TrainingSpec.read(self.job.work)
        await (self._run_rounds() if self._pipeline is None else self._pipeline.run())
        self.job.finish()
        self._changed()

    async def _run_rounds(self) -> None:
        """Keep the sites together that each train the whole model, until the last round."""
        if self._report.has_warnings:
            self._publish_report()
        empty_by, self._since = math.inf, trio.current_time()
        async with trio.open_nursery() as nursery:
            while not self._is_over():
                self._woken = trio.Event()
                self._invite(nursery)
                if self._members:
                    empty_by = math.inf
                    await self._reconnect()
                elif not self._invited and await self._wake():
                    self._since = trio.current_time()
                elif not self._invited:
                    self._check_hopeless()
                    empty_by = min(empty_by, trio.current_time() + (self._constraints.recovery_timeout or EMPTY_S))
                    if trio.current_time() >= empty_by:
                        self._error = self._error or JobFailed(f"no site is left to train: {self._why()}")
                with trio.move_on_after(POLL_S):
                    await self._woken.wait()
            nursery.cancel_scope.cancel()
        if self._error is not None:
            raise self._error
        self._check_all_learnt()

    def _check_all_learnt(self) -> None:
        """Raise JobFailed if all rounds went by without a site that `data` names."""
        missed = self._spec.sites - self._report.learnt_from - self._report.empty
        if missed and self._report.learnt_from:
            late = "it was late in every round, so raise straggler_timeout_s"
            why = "; ".join(f"{site}: {self._absent.get(site, late)}" for site in sorted(missed))
            raise JobFailed(f"the training learnt nothing from some of its data ({why}): resume it for more rounds")

    async def _wake(self) -> bool:
        """Wake a site for a training that has none. Returns whether one has come."""

        async def has_a_site(snapshot: Snapshot) -> bool:
            groups = SiteGroups(self.job, self._spec, self._view, lambda warning: None)
            return bool(groups.choose(snapshot.without(self._refused), ()))

        try:
            return await self._waker.wake(has_a_site)
        except MeshError as refused:
            self._error = refused
            return True

    @property
    def _connecting_state(self) -> JobState:
        """The job's state while its sites are not connected: loading at first, and recovering once training has
        begun.
        """
        return JobState.RECOVERING if self._began else JobState.LOADING

    def _is_over(self) -> bool:
        done = bool(self._finished) and self._finished >= self._members.keys()
        return self._error is not None or done or trio.current_time() >= self._finish_by

    async def _check_pytorch(self) -> None:
        """Raise PlanError in a mesh of slim installations, whose devices have no speed in PyTorch."""

        def is_offered() -> bool:
            sites = (*self._view.recent().sites, *(each.site for each in self._view.sleepers.known()))
            return any(each.flops for site in sites for each in site.devices)

        if not (has_pytorch() or is_offered()):
            await trio.sleep(GOSSIP_S)  # a site that has it may be joining
            if not is_offered():
                raise PlanError(needs_pytorch(f"training at {self.job.owner}"))

    def _check_hopeless(self) -> None:
        """Fail the training if every site has refused it, or if no site has joined in time for it to begin.

        Called when the job has no members and no pending invitations.
        """
        if self._refused and not self._failed.keys() - self._refused.keys():
            is_empty = self._refused.keys() <= self._report.empty
            self._error = (
                RequestError(self._why()) if is_empty else JobFailed(f"no site is left to train: {self._why()}")
            )
        elif not self._began and trio.current_time() > self._since + GOSSIP_S:
            self._error = PlanError(f"no site can take part in the training: {self._why()}")

    @property
    def _absent(self) -> dict[str, str]:
        """Map each site that does not take part in the training to the reason."""
        return {**self._unfit, **self._failed, **self._refused}

    def _why(self) -> str:
        reasons = [f"{site}: {why}" for site, why in sorted(self._absent.items())]
        return "; ".join(reasons) or "none that the constraints allow is there with enough memory"

    # -- sites that take part

    def _invite(self, nursery: trio.Nursery) -> None:
        """Start a training worker at each eligible site that has none yet, up to `max_sites`, and drop drained
        sites.
        """
        now = trio.current_time()
        snapshot = self._view.recent().without_workers([self.job.id])
        for site, reason in leaving(self._view, self._constraints).items():
            if site in self._invited:
                self._failed[site] = reason
                self._invited[site].cancel()
        snapshot = snapshot.without(self._refused)  # `needs` compares with the best site that would take part
        found = self._groups.choose(snapshot, self._invited)
        room = (self._constraints.max_sites or math.inf) - len(self._invited)
        for site, device in found.items():
            paused = now < self._pauses.get(site, (None, -math.inf))[1]
            if room > 0 and site not in self._invited and not paused:
                room -= 1
                self._invited[site] = trio.CancelScope()
                nursery.start_soon(self._run_member, site, device)
        why = partial(self._groups.why_not, snapshot)
        others = self._spec.sites.difference(self._invited)
        self._unfit = {site: "max_sites take part already" if site in found else why(site) for site in others}

    async def _run_member(self, site: str, device: str) -> None:
        """Load the training program at a site, and read its worker's events until the site or the worker is lost."""
        why, began = f"the peer at {site} stopped reporting", trio.current_time()
        try:
            with self._invited[site]:
                request = peer_pb2.EventsRequest(job=self.job.id, epoch=wire_epoch(self.job))
                async with self._view.peer(site).events(request) as events:
                    # The call to prepare may overtake this one, and the first plan needs what the worker reports then.
                    if not self._began and (first := await anext(events, None)) is not None:
                        self._on_event(site, first)
                    spec = None
                    while spec is not self._spec:  # the strategy may be chosen meanwhile
                        spec = self._spec
                        member = await self._prepared(site, device)
                    self._members[site] = member
                    self._failed.pop(site, None)
                    self._woken.set()
                    async for event in events:
                        self._on_event(site, event)
        except MeshError as error:
            why = str(error)
            if isinstance(error, NotAllowed | RequestError):
                self._refused[site] = why
                if has_no_data(error):
                    self._report.has_no_data(site, why)
                elif not self._began and (site in self._spec.sites or isinstance(error, RequestError)):
                    self._error = error.within(site)
        del self._invited[site]
        self._members.pop(site, None)
        self._failed.setdefault(site, why)
        pause, _ = self._pauses.setdefault(site, (Backoff(FIRST_PAUSE_S, LONGEST_PAUSE_S), 0.0))
        now = trio.current_time()
        if now > began + SOUND_S:
            pause.reset()
        self._pauses[site] = (pause, now + pause.next_s())
        if site in self._connected:
            logger.warning("job %s continues without %s: %s", self.job.id, site, self._failed[site])
            if self._connected.isdisjoint(self._members) and not self._finished:
                self._connected = frozenset()  # the same sites need a new epoch, too, when they are back
                self._transition(JobState.RECOVERING)
                self._publish_report()
        self._woken.set()

    async def _prepared(self, site: str, device: str) -> TrainingMember:
        request = request_for(self.job, self._spec, site, device)
        prepared = await self._groups.prepare(site, request, lambda each: self._view.peer(site).prepare(each, unheard))
        return TrainingMember(site, device, prepared.addresses)

    async def publish(self, name: str, user: User) -> dict[str, Any]:
        """Have one of the training's sites turn its checkpoint into a model called `name`.

        Returns the model's name, its root hash, the site that holds it, and the checkpoint's round.
        """
        return await publish(self.job, self._spec, self._view, name, user)

    # -- epochs

    async def _reconnect(self) -> None:
        """Start a new epoch if the set of members has changed, or if a member has reported a broken channel."""
        now = trio.current_time()
        if not self._began and not self._has_all_data():
            return
        if not self._connected and len(self._members) < len(self._invited):
            self._gather_by = min(self._gather_by, now + (REGATHER_S if self._began else GATHER_S))
            if now < self._gather_by:
                return
        self._gather_by = math.inf
        if not self._began and not await self._plan():
            return
        if self._broken or self._suspected:
            self._suspected = False
            await find_silent(self._view, self._members, self._drop)
            if self._broken and self._members.keys() == self._connected:  # nobody is lost
                await self._pause("a channel between them broke")
        members = dict(self._members)
        if not members or (not self._broken and members.keys() == self._connected):
            return
        self._broken = False
        self.job.begin_workload_epoch(self._groups.workers(members))
        self._transition(self._connecting_state)
        try:
            await connect(self.job, self._view, {member.key: member for member in members.values()}, self._dials)
        except ShardFailed as failure:
            logger.warning("job %s: its sites are not connected yet: %s", self.job.id, failure)
            self._broken, self._connected = True, frozenset()
            if not isinstance(failure.error, PeerUnreachable):
                await self._pause(str(failure))
            return
        self._connected, self._began, self._ready_at = frozenset(members), True, trio.current_time()
        self._transition(JobState.READY)
        self._publish_report()

    def _has_all_data(self) -> bool:
        """Whether all sites that `data` names have loaded theirs. Fails the training if one cannot."""
        missing = self._spec.sites - self._members.keys() - self._report.empty
        unfit = sorted(missing.difference(self._invited))
        # A named site may have just come up or freed its memory.
        if unfit and trio.current_time() >= self._since + GOSSIP_S and self._error is None:
            why = "; ".join(f"{site}: {self._absent.get(site, 'it is not there')}" for site in unfit)
            self._error = PlanError(f"data names a site that cannot train ({why}): mend that, or leave it out of data")
        return not missing

    async def _plan(self) -> bool:
        """Predict a training round's time and traffic, and choose the strategy if it is "auto", before the first round.

        Returns False until all sites have measured their step times.
        """
        if self._report.is_planned:
            return True
        if not self._paces.keys() >= self._members.keys():
            return False
        if self._spec.resume and self._resumed.isdisjoint(self._members):
            if len(self._members) == len(self._invited):
                sites = ", ".join(sorted(self._members))
                self._error = RequestError(
                    f"resume: no checkpoint of job {self._spec.resume} that is yours is at {sites}"
                )
            return False
        paces, links = {site: self._paces[site] for site in self._members}, self._view.recent().links
        options = self._spec.options
        if options.strategy != "auto":
            size_bytes = options.agreed_bytes(self._parameters)
            found, why = forecast(options.strategy, paces, links, size_bytes, options.steps), "as asked"
        else:
            sizes = {name: options.chosen(name).agreed_bytes(self._parameters) for name in options.candidates}
            found, why = choose(paces, links, sizes, options.steps)
            self._spec = replace(self._spec, options=options.chosen(found.strategy))
            self.job.set_work(self._spec.packed())
            for site, member in list(self._members.items()):
                try:
                    self._members[site] = await self._prepared(site, member.device)
                except MeshError as error:
                    self._failed[site] = str(error)
                    self._invited[site].cancel()
        self._report.plan(found.strategy, found.round_s, found.sent_bytes, why)
        return True

    async def _pause(self, why: str) -> None:
        """Back off before reconnecting the same sites. The delay grows each time, until the job fails."""
        pause_s = self._setbacks.note(served_s=trio.current_time() - self._ready_at)
        if self._setbacks.exhausted:
            self._error = JobFailed(
                f"its sites could not be kept together {self._setbacks.count} times in a row: {why}"
            )
        await trio.sleep(pause_s)

    def _drop(self, site: str, why: str) -> None:
        if site in self._invited:
            self._failed[site] = why
            self._invited[site].cancel()
        self._members.pop(site, None)

    # -- reports

    def _on_event(self, site: str, event: peer_pb2.WorkerEvent) -> None:
        match event.WhichOneof("event"):
            case "failure" if event.failure.neighbour and not event.failure.fatal:
                if (event.epoch.counter, event.epoch.owner) == self.job.epoch:
                    logger.info("job %s: %s: %s", self.job.id, site, event.failure.reason)
                    self._broken = True
                    self._woken.set()
            case "failure":
                self._failed[site] = event.failure.reason
                if not event.failure.fatal and not self._groups.falls_back(site, event.failure.reason):
                    self._refused[site] = event.failure.reason  # the program failed, and would again
                    if site in self._spec.sites:  # the rest of its data would not be learnt
                        self._error = self._error or JobFailed(f"{site}: {event.failure.reason}")
                self._invited[site].cancel()
            case "report":
                try:
                    self._on_report(site, decode(event.report.data, dict[str, Any]))
                except (ValueError, TypeError, KeyError) as error:
                    logger.warning("job %s: %s sent a malformed report: %r", self.job.id, site, error)

    def _on_report(self, site: str, report: Mapping[str, Any]) -> None:
        exchanges = self._spec.options.exchanges
        if "loaded" in report:
            loaded = dict(report["loaded"])
            self._paces[site] = TrainingStep(max(1e-6, float(loaded["step_s"])), max(1, int(loaded["tokens"])))
            self._parameters = int(loaded["parameters"])
            for warning in loaded.get("warnings", ()):
                self._report.warn(str(warning))
            if loaded.get("resumed"):
                self._resumed.add(site)
            self._woken.set()
        elif "finished" in report:
            self._report.reached(int(report["finished"]) // exchanges)
            self._publish_report()  # a training that resumes at its last round reports nothing else
            self._finished.add(site)
            self._finish_by = min(self._finish_by, trio.current_time() + FINISH_S)
            self._woken.set()
        elif "held_out" in report:
            found = dict(report["held_out"])
            self._report.evaluated(site, int(found["round"]), int(found["tokens"]), float(found["loss"]))
            self._publish_report()
        elif "warnings" in report:
            for warning in report["warnings"]:
                self._report.warn(str(warning))
        elif "epsilon" in report:
            self._report.private(site, float(report["epsilon"]))
        elif "unsaved" in report:
            self._failed[site] = f"no checkpoint could be written: {report['unsaved']}"
        elif self._report.add(report, exchanges):
            self._publish_report()

    def _publish_report(self) -> None:
        devices = {site: member.device for site, member in self._members.items()}
        left_out = {site: why for site, why in self._absent.items() if site not in devices}
        self.job.set_report(self._report.document(devices, left_out) | {"site_devices": self._groups.devices(devices)})

    # -- the end

    async def _release(self) -> None:
        """End the job's workers. After a handover, end only the worker at this site."""
        sites = {self.job.owner} & self.job.sites if self.handed_over else self.job.sites
        with trio.move_on_after(RELEASE_S, shield=True):
            async with trio.open_nursery() as nursery:
                for site in sites:
                    nursery.start_soon(release, self.job, self._view, site)
