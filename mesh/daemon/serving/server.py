"""Serves a job's requests at the first site of its rings, so that no request passes through the job's owner.

    entry peer ──request──> server at the first stage's site ──> workers ──results──> server ──text──> entry peer
                                   ^    │
                            config │    │ reports
                                   │    v
                                   owner

The owner configures a `JobServer` wherever a ring begins or may soon begin, and at its own site for the rings that have
no place (`mesh.daemon.owner.requests`). The server checks each user's rights itself. `router` then takes the request to
a ring, whose `manager` queues and starts it. A server goes on without its owner for as long as one of its rings works.
"""

from __future__ import annotations

import logging
import math
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Final

import trio
from google.protobuf.message import DecodeError
from msgspec.structs import replace as changed

from mesh.common.codec import encode
from mesh.daemon.jobs.helpers import Helpers
from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.jobs.model_document import read_info
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.jobs.quotas import Meter
from mesh.daemon.jobs.rights import Rights, User
from mesh.daemon.serving import samples
from mesh.daemon.serving.asks import Asks
from mesh.daemon.serving.cache_keys import CacheKeys
from mesh.daemon.serving.manager import Host, RequestManager
from mesh.daemon.serving.messages import (
    Acquit,
    Command,
    Configure,
    CountLoss,
    Failure,
    JobConfig,
    JobDescription,
    Refresh,
    Refuse,
    Remeasure,
    Reply,
    Report,
    Resume,
    Resumption,
    RingLoad,
    RingReport,
    Sample,
)
from mesh.daemon.serving.preparing import Preparer
from mesh.daemon.serving.request import EventSink
from mesh.daemon.serving.resumption import prefixes, resume
from mesh.daemon.serving.router import RequestRouter
from mesh.daemon.serving.state import ServedJob, ServedRing
from mesh.errors import MeshError, ModelMissing, NotAllowed, RequestError, WorkerError
from mesh.wire.v1 import mesh_pb2, peer_pb2
from topology import Constraints, Plan

logger = logging.getLogger(__name__)

#: The least time between two reports, unless one is urgent.
REPORT_S: Final = 0.05
#: How long a server without an owner and without a ring that works keeps its requests for a successor.
OWNERLESS_S: Final = 20.0
_LOOK_S: Final = 1.0

#: Finds a job's model at this site, as `SiteWeights.adopt`. It takes the job's id first.
FindModel = Callable[[str, str, ModelInfo, bytes], Awaitable[ModelInfo]]


class JobServer:
    """The server of one job at this site. Start `run` in a nursery."""

    def __init__(
        self,
        job: ServedJob,
        view: ClusterView,
        host: Host,
        helpers: Helpers,
        *,
        spawn: Callable[..., None],
        find_model: FindModel,
    ) -> None:
        self.job = job
        #: The term and the appointments in the owner's last call.
        self.caller = peer_pb2.Epoch()
        self.managers: dict[str, RequestManager] = {}
        self._view = view
        self._host = host
        self._helpers = helpers
        self._spawn = spawn
        self._find_model = find_model
        self._meter = Meter()
        self._cache_keys = CacheKeys(job, view, spawn)
        self._asks = Asks(job, lambda: self._report_soon(at_once=True))
        self._preparer = Preparer(job, helpers, self._cache_keys)
        self.router = RequestRouter(
            job, view, self.managers, preparer=self._preparer, asks=self._asks, report=self._report_soon
        )
        #: The managers whose last news are still to be reported.
        self._retired: list[RequestManager] = []
        # What this session has had: its last message and command, its plans, and the prefixes that were reported.
        self._number = self._command = self._prefix_version = 0
        self._plans: dict[str, Plan] = {}
        self._description: JobDescription | None = None
        #: Whether the model is being opened, and why that has last failed.
        self._is_opening = False
        self._failure: MeshError | None = None
        self._reports = 0
        self._is_due, self._is_urgent = trio.Event(), trio.Event()
        #: Stands for the owner's subscription to the reports, while it has one.
        self._subscription: object | None = None
        self._heard_at = trio.current_time()

    # ---------------------------------------------------------------- for entry peers

    async def check_use(self, user: User, message: mesh_pb2.GenerateRequest, *, is_open: bool) -> None:
        """Raise NotAllowed unless the user may send this message. `is_open` is the cluster's policy."""
        job = self.job
        if not job.rights.may_use(user, is_open=is_open):
            await self._asks.ask(Refresh(), is_quick=True)  # a grant may be on its way
            job.rights.check_use(job.id, user, is_open=is_open)
        if message.priority > 0 and not job.rights.owned_by(user):
            raise NotAllowed(f"priority: only {job.rights.submitter}, whose job it is, may raise it")

    async def serve(self, message: mesh_pb2.GenerateRequest, emit: EventSink, user: User) -> None:
        """Serve one message of a user who may send it. Raises as `RequestRouter.serve`."""
        with self._meter.request(user, trio.current_time) as spend:
            await self.router.serve(message, emit, spend=spend, user=user)

    @property
    def is_ready(self) -> bool:
        """Whether a ring of the job serves."""
        return self.job.lead.is_ready

    # ---------------------------------------------------------------- for the owner

    async def configure(self, title: peer_pb2.Epoch, call: Configure) -> Reply:
        """Take a configuration from the owner, which calls with this `title`, and do its task. Raises MeshError."""
        config = call.config
        if config.session != self.job.config.session or not self._number:
            self._begin_session(config)
        self.caller, self.job.owner, self._heard_at = title, title.owner, trio.current_time()
        if call.number > self._number:
            try:
                self._apply(config)
            except (ValueError, KeyError, TypeError, AttributeError, IndexError, OverflowError) as error:
                raise RequestError(f"the configuration of job {self.job.id} is invalid: {error!r}") from None
            self._number = call.number
        match call.task:
            case Resume() as task:
                epoch = peer_pb2.Epoch(counter=task.counter)
                epoch.MergeFrom(title)
                resumption = await self._resume(epoch, task)
                return Reply(self._take_report(), resumption=resumption)
            case Sample(ring, user, is_trial):
                sample = await samples.run(self._manager(ring), self._preparer, user, self.job.site, is_trial=is_trial)
                return Reply(self._take_report(), sample=sample)
        return Reply(self._take_report())

    def _begin_session(self, config: JobConfig) -> None:
        if config.description is None:
            raise WorkerError(f"{self.job.site} does not know that session of job {self.job.id}")
        self._number = self._command = self._prefix_version = 0
        self._plans = {}
        self._report_soon(at_once=True)

    def _apply(self, config: JobConfig) -> None:
        job = self.job
        plans = self._plans | {
            key: Plan.from_dict(each) for key, each in config.plans.items() if key not in self._plans
        }
        self._plans = {ring.plan: plans[ring.plan] for ring in config.rings if ring.plan}
        if config.description is not None:
            self._describe(config.description)
        for number, command in config.commands:
            if number > self._command:
                self._command = number
                self._carry_out(command)
        self.router.balancer.prefixes.learn(config.prefixes)
        before, job.config = job.config, config
        was_ownerless, job.is_ownerless = job.is_ownerless, False
        sizes = _sizes(job)
        self._apply_rings()
        if config.is_last and config.ended is None:
            self.leave()
        elif was_ownerless or not self._number or (_state(before), sizes) != (_state(config), _sizes(job)):
            self._wake()
        self._asks.wake()
        self.router.balancer.rebalance()

    def _apply_rings(self) -> None:
        job, former = self.job, self.job.rings
        job.rings = {each.id: former.pop(each.id, ServedRing(each)) for each in job.config.rings}
        for ring in former.values():
            ring.is_removed = True
        for each in job.config.rings:
            ring = job.rings[each.id]
            if each.progress != ring.config.progress and each.id in self.managers:
                self.managers[each.id].worked_s = trio.current_time()
            ring.configure(each, self._plans.get(each.plan))
            if each.site == job.site and each.id not in self.managers and not job.is_left:
                self.managers[each.id] = RequestManager(
                    job, ring, self._view, host=self._host, cache_keys=self._cache_keys, report=self._report_soon
                )
        for manager in list(self.managers.values()):
            if manager.ring.is_removed or manager.ring.config.site != job.site:
                self._retire(manager)

    def _retire(self, manager: RequestManager) -> None:
        del self.managers[manager.ring.id]
        manager.is_retired = True
        manager.wake()
        self._retired.append(manager)

    def _wake(self) -> None:
        self.job.notify()
        for manager in self.managers.values():
            manager.wake()

    def _describe(self, description: JobDescription) -> None:
        job = self.job
        job.wanted = Constraints.parse(description.constraints)
        job.rights = Rights(description.submitter, set(description.granted), is_inherited=description.is_inherited)
        job.model, job.offer = description.model, description.offer or job.offer
        self._description = description
        if description.info is not None and job.info is None and not self._is_opening:
            self._is_opening, self._failure = True, None
            self._spawn(self._open, read_info(description.info))

    async def _open(self, described: ModelInfo) -> None:
        """Find the model's files at this site, or fetch those of its tokenizer, and load that."""
        job, offer = self.job, None
        while job.info is None and offer != (offer := job.offer):
            try:
                info = await self._find_model(job.id, job.model, described, job.offer)
                await self._helpers.open(info.tokenizer)
                job.info, self._failure = info, None
            except MeshError as error:
                self._failure = error
        self._is_opening = False
        self._wake()
        self._report_soon(at_once=True)

    def _carry_out(self, command: Command) -> None:
        if isinstance(command, Refuse):
            self.router.refuse(command.users, command.failure.error())
        elif (manager := self.managers.get(command.ring)) is not None:
            match command:
                case CountLoss():
                    manager.lost(command)
                case Acquit():
                    manager.acquit()
                case Remeasure():
                    manager.measurer.remeasure(passes=command.passes)

    def _manager(self, ring: str) -> RequestManager:
        manager = self.managers.get(ring)
        if manager is None or self.job.info is None or not manager.ring.planned_context:
            raise WorkerError(f"{self.job.site} does not serve the requests of {ring}")
        return manager

    async def _resume(self, epoch: peer_pb2.Epoch, task: Resume) -> Resumption:
        """Begin an epoch of a ring, and say from which positions its workers resume the requests."""
        if (manager := self._manager(task.ring)).epoch is None:
            await manager.wait_admitted(max(task.awaited, self.router.resuming(task.ring)), task.saved_s)
        plan = self._manager(task.ring).ring.plan
        assert plan is not None
        if manager.is_retired or (manager.ring.config.counter, self.job.owner) != (epoch.counter, epoch.owner):
            raise WorkerError(f"epoch {epoch.counter} of {task.ring} is over")
        try:
            held = {each.key: list(map(peer_pb2.Held.FromString, task.holdings[each.key])) for each in plan.workers}
        except KeyError, DecodeError:
            raise RequestError("the workers' holdings are malformed") from None
        texts, answered_in = manager.texts(), max(task.answered_in, manager.measurer.answered_in)
        resumed = resume(plan, held, texts, task.refused_counter, answered_in)
        kept = prefixes(plan, held, texts, task.refused_counter)
        has_starts = manager.begin_epoch(epoch, keeps_prefixes=bool(kept), spawn=self._spawn)
        requests, cached = ([each.SerializeToString() for each in entries] for entries in (resumed, kept))
        return Resumption(requests, cached, list(map(len, texts.values())), has_starts)

    def _report_soon(self, *, at_once: bool = False) -> None:
        self._is_due.set()
        if at_once:
            self._is_urgent.set()

    def _take_report(self) -> Report:
        self._reports += 1
        is_missing = isinstance(self._failure, ModelMissing) and not self.job.offer
        report = Report(
            number=self._reports,
            command=self._command,
            is_open=self.job.info is not None,
            failure=Failure.of(self._failure) if self._failure and not (is_missing or self._is_opening) else None,
            needs_offer=is_missing,
            asks=dict(self._asks.open),
            used=self._asks.used,
            uses_disk=self._cache_keys.are_used,
        )
        self._asks.used = {}
        report.rings = {each.ring.id: _news(each.report()) for each in self._retired}
        report.rings |= {ring: manager.report() for ring, manager in self.managers.items()}
        self._retired = []
        self.router.describe(report)
        if len(self.job.rings) > 1:
            index = self.router.balancer.prefixes
            report.prefixes = [each for each in index.since(self._prefix_version) if each.cache[0] in self.managers]
            self._prefix_version = index.version
        return report

    async def reports(self, session: str) -> AsyncGenerator[bytes]:
        """Yield a packed report whenever there is news, until the owner's `session` or the server ends."""
        self._subscription = subscription = object()
        self._report_soon(at_once=True)  # a former subscription ends
        try:
            while self._subscription is subscription and session == self.job.config.session and not self.job.is_left:
                self._is_due, self._is_urgent = due, urgent = trio.Event(), trio.Event()
                yield encode(self._take_report())
                self.router.balancer.rebalance()
                with trio.move_on_after(REPORT_S):
                    await urgent.wait()
                await due.wait()
        finally:
            if self._subscription is subscription:
                self._subscription = None

    # ---------------------------------------------------------------- without the owner

    @property
    def _works(self) -> bool:
        return any(each.ready and not each.is_broken for each in self.managers.values())

    def disown(self) -> None:
        """Leave unless a ring works here, because this site has given the job up to another owner."""
        if self.job.owner == self.job.site and not self._works:
            self.leave()

    async def run(self) -> None:
        """Return once the owner needs the server no more, or is gone and has left it no ring that works."""
        job, useless_since = self.job, math.inf
        while not job.is_left:
            await trio.sleep(_LOOK_S)
            now = trio.current_time()
            is_heard = self._subscription is not None or now < self._heard_at + _LOOK_S
            is_ownerless = not (is_heard and (job.owner == job.site or self._view.alive(job.owner)))
            works = self._works
            if is_ownerless != job.is_ownerless or (is_ownerless and not works):
                job.is_ownerless = is_ownerless
                self._asks.wake()
                self._wake()
            useless_since = min(useless_since, now) if is_ownerless and not works else math.inf
            if now > useless_since + OWNERLESS_S:
                self.leave()

    def leave(self) -> None:
        """End the server. Its requests go back to their entry peers."""
        self.job.is_left = True
        for manager in list(self.managers.values()):
            self._retire(manager)
        self._asks.wake()
        self.job.notify()
        self._report_soon(at_once=True)


def _state(config: JobConfig) -> JobConfig:
    """A configuration without what changes often, and makes no request leave its wait."""
    rings = tuple(changed(ring, plan="", load=RingLoad(), progress=0, slowdown=1.0) for ring in config.rings)
    return changed(
        config, rings=rings, answer_tokens=1, answers={}, description=None, plans={}, commands=[], prefixes=[]
    )


def _sizes(job: ServedJob) -> list[tuple[int, int] | None]:
    """What a waiting request depends on in the rings' plans, which are replaced whenever the owner has measured."""
    return [(ring.plan.context, ring.plan.concurrency) if ring.plan else None for ring in job.rings.values()]


def _news(report: RingReport) -> RingReport:
    """Only what has happened, of a ring that another site serves now."""
    return RingReport(
        answered_in=report.answered_in, tokens=report.tokens, ended=report.ended, poisoned_in=report.poisoned_in
    )
