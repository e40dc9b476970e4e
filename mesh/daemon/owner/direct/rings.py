"""The side of a site with a whole ring of another site's job: answers the requests that enter here from that ring.

This is only a shortcut. A request that the ring cannot answer at once, or cannot finish, goes on at the job's owner
after the tokens that it has. So errors, quotas and recoveries remain the owner's.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import aclosing, suppress
from functools import partial
from typing import Final, Protocol

import trio

from mesh.daemon.jobs.ids import job_of_ring
from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.jobs.rights import User
from mesh.daemon.owner.deployment.failure_detector import STALL_S
from mesh.daemon.owner.helpers import Helpers
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.quotas import Spend
from mesh.daemon.owner.requests.affinity import ELSEWHERE, HERE, PrefixIndex
from mesh.daemon.owner.requests.cache_keys import CacheKeys
from mesh.daemon.owner.requests.manager import RequestManager
from mesh.daemon.owner.requests.request import EventSink, Request, check_options
from mesh.daemon.owner.requests.router import serve_all
from mesh.daemon.owner.requests.streams import Events, JobMoved, RequestStreams
from mesh.daemon.owner.state.ownership import Ownership
from mesh.daemon.owner.state.speed import slow_devices
from mesh.daemon.owner.succession.record import RecordedJob
from mesh.daemon.owner.succession.successor import Adopt
from mesh.errors import JobFailed, MeshError, RequestError, WorkerError
from mesh.protocol.job_states import JobState
from mesh.wire.v1 import mesh_pb2, peer_pb2

logger = logging.getLogger(__name__)

#: A request goes to the owner if another ring has this many more of its tokens cached. Fewer are prefilled in about a
#: round trip, and chat templates begin every prompt alike.
PREFIX_TOKENS: Final = 64
#: How often the load is reported to the owner while it changes.
REPORT_S: Final = 0.1

WorkerEvents = trio.MemoryReceiveChannel[peer_pb2.WorkerEvent]


class Host(Protocol):
    """The methods of `mesh.daemon.host.service.PeerService` by which a ring is watched."""

    def observe(self, request: peer_pb2.DelegateRequest) -> WorkerEvents: ...
    def report(self, request: peer_pb2.DelegateRequest, load: peer_pb2.DirectEvent) -> None: ...


class _DirectRing:
    """One delegated epoch of a ring. `job` is a copy of the owner's, and ready once the tokenizer is loaded here."""

    def __init__(self, job: OwnedJob, serving: RequestManager) -> None:
        self.job, self.serving = job, serving
        self.prefixes = PrefixIndex()
        self._unreported: list[peer_pb2.FinishedRequest] = []

    async def serve(self, message: mesh_pb2.GenerateRequest, emit: EventSink, *, spend: Spend, user: User) -> None:
        """Serve a message, as `RequestRouter.serve`. Raises JobMoved if another ring may answer sooner."""
        check_options(message)
        if message.context > self.serving.context:
            raise JobMoved("only the job's owner grows its context")
        requests = await self.serving.prepare(message, user.name)
        if any(len(request.prompt) == request.context for request in requests):
            raise JobMoved("an input may be truncated, and only the job's owner grows its context")
        here, elsewhere = (
            sum(self.prefixes.cached(cache, each.user, each.prefixes) for each in requests)
            for cache in (HERE, ELSEWHERE)
        )
        if elsewhere - here >= PREFIX_TOKENS:
            raise JobMoved("another ring has its prefix")
        if here < PREFIX_TOKENS and self.serving.starting:
            raise JobMoved("it would wait behind another prompt")
        await serve_all(requests, self._serve, emit)

    async def _serve(self, request: Request, emit: EventSink) -> None:
        self.prefixes.add(HERE, request.user, request.prefixes)
        await self.serving.serve(request, emit, lambda: False)
        self._unreported.append(peer_pb2.FinishedRequest(**request.lengths))

    async def report_load(self, report: Callable[[peer_pb2.DirectEvent], None]) -> None:
        """Report the ring's load and new prefixes whenever they change. Runs until cancelled."""
        serving = self.serving
        version, tokens, unchanged = 0, 0, peer_pb2.DirectEvent()
        try:
            while True:
                event = peer_pb2.DirectEvent(
                    running=serving.load,
                    queued=serving.queued,
                    tokens=serving.tokens_total - tokens,
                    prefixes=[each for each in self.prefixes.since(version, here=HERE) if each.here],
                    finished=self._unreported,
                )
                self._unreported.clear()
                if event != unchanged:
                    report(event)
                version, tokens = self.prefixes.version, serving.tokens_total
                unchanged = peer_pb2.DirectEvent(running=event.running, queued=event.queued)
                if serving.accepted:
                    await trio.sleep(REPORT_S)
                else:
                    await serving.changed()
        finally:
            report(peer_pb2.DirectEvent())


class DirectRings:
    """The delegated rings at this site. `is_open()` is the cluster's policy, and `token_hex` draws requests' ids."""

    def __init__(
        self,
        site: str,
        host: Host,
        view: ClusterView,
        helpers: Helpers,
        nursery: trio.Nursery,
        *,
        adopt: Adopt,
        is_open: Callable[[], bool],
        token_hex: Callable[[int], str],
    ) -> None:
        self._site = site
        self._host = host
        self._view = view
        self._helpers = helpers
        self._nursery = nursery
        self._adopt = adopt
        self._is_open = is_open
        self._token_hex = token_hex
        #: By owner and id of the ring.
        self._rings: dict[tuple[str, str], _DirectRing] = {}

    def delegate(self, request: peer_pb2.DelegateRequest) -> None:
        """Take an owner's delegation of a ring, or its changes. Raises RequestError and WorkerError."""
        ring = self._rings.get((request.epoch.owner, request.job))
        if ring is not None and ring.job.counter != request.epoch.counter:
            ring = None
        if request.record:
            try:
                recorded = RecordedJob.read(request.record, request.job, request.epoch.owner)
            except ValueError as error:
                raise RequestError(f"the delegation is invalid: {error}") from None
            job, plan = recorded.job, recorded.job.plan
            if (
                recorded.record.info is None
                or plan is None
                or (job.counter, *plan.sites) != (request.epoch.counter, self._site)
            ):
                raise RequestError("the delegation is invalid: it is not of a ring at this site, in this epoch")
            if ring is None:
                job.ownership = Ownership(tuple(request.epoch.appointments), request.epoch.term)
                events, keys = self._host.observe(request), CacheKeys(job, self._view, self._nursery.start_soon)
                ring = _DirectRing(job, RequestManager(job.lead, self._view, self._helpers, None, keys))
                self._rings[job.owner, job.id] = ring
                self._nursery.start_soon(
                    self._run, ring, recorded.record.info, events, partial(self._host.report, request)
                )
            ring.job.rights = job.rights
        if ring is None:
            raise WorkerError(f"{self._site} answers no requests in that epoch of job {request.job}")
        ring.prefixes.learn(HERE, (each for each in request.prefixes if each.here))
        ring.prefixes.learn(ELSEWHERE, (each for each in request.prefixes if not each.here))

    async def _run(
        self, ring: _DirectRing, info: ModelInfo, events: WorkerEvents, report: Callable[[peer_pb2.DirectEvent], None]
    ) -> None:
        """Serve a ring until its epoch or one of its workers ends."""
        job, serving = ring.job, ring.serving

        async def serve() -> None:
            try:
                await serving.open(await self._adopt(job.model, info, job.offer))
            except MeshError as error:
                logger.info("job %s is answered only through %s: %s", job.id, job.owner, error)
                return nursery.cancel_scope.cancel()
            job.lead.transition(JobState.READY)
            nursery.start_soon(ring.report_load, report)
            return await serving.serve_epoch(lambda site, reason: nursery.cancel_scope.cancel())

        with events:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(serve)
                await _follow(serving, events, peer_pb2.Epoch(counter=job.counter, owner=job.owner))
                nursery.cancel_scope.cancel()
        if self._rings.get((job.owner, job.id)) is ring:
            del self._rings[job.owner, job.id]
        job.fail(JobFailed(f"the ring of job {job.id} at {self._site} has ended"))
        serving.wake()

    async def generate(self, user: User, message: mesh_pb2.GenerateRequest, owner: str) -> Events:
        """Yield the events of a new request as far as a ring of this site answers it: all, some or none.

        `owner` is the job's owner according to gossip, and `user` has the rights that the owner would see.
        """
        rings = [
            ring
            for (site, name), ring in self._rings.items()
            if (site, job_of_ring(name)) == (owner, message.job) and ring.job.is_ready
            # Only the owner knows whether another ring is faster.
            if ring.job.plan is not None and not slow_devices(ring.job.plan, self._view.recent())
        ]
        is_metered = user.quota.requests or user.quota.tokens_per_minute  # only the owner sees all of a user's requests
        if not rings or is_metered or message.received:
            return
        ring = min(rings, key=lambda each: each.serving.load)
        if not ring.job.rights.may_use(user, is_open=self._is_open()):
            return
        # The workers must not confuse it with the same request at the owner.
        request = mesh_pb2.GenerateRequest()
        request.CopyFrom(message)
        request.request = self._token_hex(12)
        if request.chat.drops_turns:  # only the owner knows whether the context can grow
            request.chat.drops_turns = False
        streams = RequestStreams(lambda user, job: ring, self._nursery.start_soon)
        try:
            with suppress(MeshError):
                async with aclosing(streams.generate(user, request)) as events:
                    async for event in events:
                        if event.full_context:  # another ring may have a longer context
                            return
                        yield event
        finally:
            streams.abandon(user, request.request, at_once=True)


async def _follow(serving: RequestManager, events: WorkerEvents, epoch: peer_pb2.Epoch) -> None:
    """Pass the workers' results to the requests. Returns when the ring has failed or stalls, or its events end."""
    steps: dict[str, int] = {}
    async for event in events:
        now = trio.current_time()
        match event.WhichOneof("event") if event.epoch == epoch else None:
            case "token":
                serving.accept(event.token)
            case "alive" if steps.get(event.device) != (count := event.alive.steps + event.alive.layers):
                steps[event.device], serving.worked_s = count, now
            case "alive" if any(now - max(each.progress_at, serving.worked_s) > STALL_S for each in serving.live):
                return
            case "failure" if event.failure.request:
                serving.fail(event.failure.request, event.failure.reason)
            case "failure":
                return
