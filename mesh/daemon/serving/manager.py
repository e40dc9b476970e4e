"""The requests of one ring at its server: admits them, starts them at the workers, and relays their results.

Requests outlast the ring's epochs, each of which lasts from `begin_epoch` to `end_epoch`.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import chain
from typing import Final, Protocol

import trio

from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.serving.affinity import CacheId
from mesh.daemon.serving.cache_keys import CacheKeys
from mesh.daemon.serving.context_need import ContextNeed
from mesh.daemon.serving.fair_queue import FairQueue
from mesh.daemon.serving.history import history_of
from mesh.daemon.serving.measuring import RingMeasurer
from mesh.daemon.serving.messages import MAX_ADMITTED, CountLoss, LiveRequest, RingLoad, RingReport, Suspicion
from mesh.daemon.serving.nearby_prefixes import NearbyPrefixes
from mesh.daemon.serving.quarantine import count_break, startable, unproven
from mesh.daemon.serving.request import EventSink, Request, TextRequest
from mesh.daemon.serving.state import ServedJob, ServedRing
from mesh.errors import DeadlineExceeded, MeshError, PeerBusy, RequestError
from mesh.protocol.admission import expected_positions
from mesh.protocol.disk_tier import MIN_DISK_TOKENS
from mesh.wire.v1 import mesh_pb2, peer_pb2
from topology import Plan

logger = logging.getLogger(__name__)

#: A client gets an event at least this often while its request waits for capacity, a prefill, or a recovery.
HEARTBEAT_S: Final = 10.0
#: The bounds of the time for which a new server's first epoch waits for the former server's requests.
MIN_WAIT_S, MAX_WAIT_S = 0.25, 2.0
#: How long a worker may take to free a request.
STOP_DEADLINE_S: Final = 2.0
#: A start without an answer is repeated after this time: it may only wait behind a long chunk of another prompt.
START_AGAIN_S: Final = 0.5
#: A ring failure that a request caused is detected within this time. Until then no other suspect starts.
BREAKS_S: Final = 1.0
#: The owner hears of most failures itself, and knows more about them. A server tells it of one after this time.
TELL_S: Final = 1.0


class Reporter(Protocol):
    """Has a report sent to the job's owner: soon, or `at_once`."""

    def __call__(self, *, at_once: bool = False) -> None: ...


class Host(Protocol):
    """The methods of `mesh.daemon.host.service.PeerService` by which requests start and stop at this site."""

    async def start_request(self, request: peer_pb2.StartRequest) -> None: ...
    async def stop_request(self, request: peer_pb2.StopRequest) -> None: ...


class RequestManager:
    """Admits, starts and relays the requests of a `ring` of `job`, whose first stage is at this site."""

    def __init__(
        self,
        job: ServedJob,
        ring: ServedRing,
        view: ClusterView,
        *,
        host: Host,
        cache_keys: CacheKeys,
        report: Reporter,
    ) -> None:
        self.ring = ring
        self.measurer = RingMeasurer()
        #: The epoch that has last begun here; None before the first.
        self.epoch: peer_pb2.Epoch | None = None
        #: Whether a worker of that epoch has failed, or its results no longer arrive.
        self.is_broken = False
        #: Whether another site serves the ring now, or the job no longer has it.
        self.is_retired = False
        #: The time of the last progress of the ring: a result, a step, or weights that load.
        self.worked_s = -math.inf
        self._job = job
        self._view = view
        self._host = host
        self._cache_keys = cache_keys
        self._report = report
        self._nearby = NearbyPrefixes(job, view, lambda: self.cache_id)
        #: The admitted requests by name, and the positions of KV cache that are reserved for each and for all.
        self._requests: dict[str, Request] = {}
        self._positions: dict[Request, int] = {}
        self._reserved = 0
        self._queue: FairQueue[Request] = FairQueue()
        #: Covers the requests that have been in the queue since it was last empty.
        self._queue_need = ContextNeed()
        self._cached_since = ring.config.load.cached_since
        #: The scope of `_serve_epoch`, and whether the epoch's first worker takes requests.
        self._scope, self._connected = trio.CancelScope(), trio.Event()
        self._scope.cancel()
        self._suspicion: Suspicion | None = None
        #: Requests whose clients have just left, each with the time until which the ring may still break under it.
        self._left: list[tuple[float, Request]] = []
        #: The requests that `begin_epoch` started.
        self._begun: list[tuple[Request, peer_pb2.StartRequest]] = []
        #: The names of ended requests that the workers may still compute in this epoch.
        self._unstopped: set[str] = set()
        #: Whether the quarantine keeps an admitted request from starting.
        self._held_back = False
        self._admitted, self._start_due = trio.Event(), trio.Event()

    # -- state

    @property
    def ready(self) -> bool:
        """Whether the ring accepts requests now."""
        return self.ring.is_ready and not self._scope.cancel_called

    @property
    def live(self) -> tuple[Request, ...]:
        """The requests that have been admitted to the ring and have not ended."""
        return tuple(self._requests.values())

    @property
    def cache_id(self) -> CacheId:
        """Identifies the ring's prefix cache, which ends when an epoch begins without its prefixes."""
        return self.ring.id, self._cached_since

    @property
    def load(self) -> RingLoad:
        """The ring's present load."""
        waiting, pace = len(self._queue), self.measurer.paces.pace(trio.current_time())
        starting = waiting + len(self.measurer.prefilling)
        return RingLoad(tuple(self._requests), waiting, starting, self._reserved, self._cached_since, pace)

    def starting(self) -> Iterator[Request]:
        """The requests that wait in the queue or for their first result, the newest first."""
        return chain(reversed(self._queue), reversed(self.measurer.prefilling))

    def texts(self) -> dict[str, list[int]]:
        """The tokens of each request that can resume from the workers' KV caches: its prompt and its answer so far."""
        return {each.name: [*each.prompt, *each.tokens] for each in self._requests.values() if _is_resumable(each)}

    def report(self) -> RingReport:
        """Describe the ring's requests, and what has happened to them since the last report."""
        report = self.measurer.take()
        report.load, report.suspicion = self.load, self._suspicion
        report.live = list(map(_described, self._requests.values()))
        report.need = ContextNeed.covering((ContextNeed.of(self._requests.values()), self._queue_need))
        return report

    @property
    def _plan(self) -> Plan:
        assert self.ring.plan is not None, "a ring that admits requests has a plan"
        return self.ring.plan

    def wake(self) -> None:
        """Wake the task of every request, because the job or one of its rings has changed its state."""
        config = self.ring.config
        counter = None if self.epoch is None else self.epoch.counter
        if self.is_retired or config.counter != counter or not config.is_placed:
            self.end_epoch()
        if self.ring.is_ready and not self.is_retired:
            self._connected.set()
            if self._scope.cancel_called:
                self._suspect(config.counter, self._job.site, f"{self._job.site} has lost the ring's requests")
        self._admit()
        for request in chain(self._requests.values(), self._queue):
            request.wake()

    async def wait_admitted(self, count: int, saved_s: float) -> None:
        """Wait for `count` requests, whose KV caches together save `saved_s`, while the missing ones are worth it.

        Some never come, because their entry peer was lost with the former server.
        """
        began_at = trio.current_time()
        while (missing := count - len(self._requests)) > 0:
            self._admitted = trio.Event()
            with trio.move_on_at(began_at + min(max(MIN_WAIT_S, saved_s * missing / count), MAX_WAIT_S)) as scope:
                await self._admitted.wait()
            if scope.cancelled_caught:
                return

    # -- from the client

    async def serve(self, request: Request, emit: EventSink, should_move: Callable[[], bool], entry: str) -> None:
        """Serve a request that has entered at the site `entry`, until it has finished or `should_move`.

        Raises RequestError for a request that cannot be served, and the job's error if the job ends meanwhile.
        Cancelling ends the request at the workers.
        """
        try:
            if await self._wait_for_capacity(request, emit, should_move):
                first = request.first_event()
                first.ring, first.history = self.ring.id, history_of(request)
                emit(first)
                await self._relay(request, emit, should_move)
        finally:
            if request in self._positions:
                await self._remove(request, entry, has_ended=request.finished or not should_move())

    async def _wait_for_capacity(self, request: Request, emit: EventSink, should_move: Callable[[], bool]) -> bool:
        """Queue a request until the ring admits it. Returns False if it should move to another ring instead."""
        if request.ring == self.ring.id and self.epoch is None and len(self._requests) < MAX_ADMITTED:
            self._take(request)  # the ring's former server had admitted it, and the workers may have its KV cache
            return True
        queued_at, told, beat_at = trio.current_time(), None, 0.0
        self._queue.add(request, request.user, request.message.priority)
        self._queue_need = ContextNeed.covering((self._queue_need, ContextNeed.of([request])))
        self._admit()
        try:
            while request in self._queue:
                if should_move():
                    return False
                self._job.raise_if_unavailable()
                if told != (told := self.ring.config.waiting) or trio.current_time() >= beat_at:
                    beat_at = trio.current_time() + HEARTBEAT_S
                    emit(self._heartbeat())
                    self._report()
                with trio.move_on_at(beat_at):
                    await request.woken()
        finally:
            request.timeline.queued_s += trio.current_time() - queued_at
            if request in self._queue:
                self._queue.remove(request)
                self._admit()
                self._report()
        return True

    def _heartbeat(self) -> mesh_pb2.GenerateEvent:
        # Work on other requests counts, since this one may wait for its turn. So do weights that travel for a recovery:
        # a large model's take longer than a client's timeout.
        is_working = self.worked_s > trio.current_time() - HEARTBEAT_S
        return mesh_pb2.GenerateEvent(working=is_working, waiting_for=self.ring.config.waiting)

    def _admit(self) -> None:
        """Admit the requests whose turn it is, as far as they fit the KV caches. Smaller ones never overtake them."""
        while self.ready and (request := self._queue.first()) is not None:
            # One that is too long is about to leave the ring.
            if request.least_context > self._plan.context or not fits(request, self.ring, self._reserved):
                return
            if len(self._requests) >= MAX_ADMITTED:
                return
            self._queue.admit(request, positions(request, self._plan))
            self._take(request)
            request.wake()
        if not self._queue:
            self._queue_need = ContextNeed()

    def _take(self, request: Request) -> None:
        request.ring, request.started_with = self.ring.id, None
        self._requests[request.name] = request
        self._positions[request] = positions(request, self._plan)
        self._reserved += self._positions[request]
        self.measurer.admitted(request)
        self._admitted.set()
        self._start_due.set()
        self._report()

    async def _remove(self, request: Request, entry: str, *, has_ended: bool) -> None:
        del self._requests[request.name]
        reserved = self._positions.pop(request)
        self._reserved -= reserved
        self._queue.charge(request.user, len(request.prompt) + len(request.tokens) - reserved)
        self.measurer.left(request)
        if has_ended:
            self.measurer.ended(request, entry, "job ended" if self._job.config.ended else "client left")
            if unproven(request):
                self._left.append((trio.current_time() + BREAKS_S, request))
        self._admit()
        self._start_due.set()
        self._report(at_once=not self._requests)
        await self._stop(request)

    async def _relay(self, request: Request, emit: EventSink, should_move: Callable[[], bool]) -> None:
        """Send a request's results to `emit` as they arrive, and a heartbeat after each `HEARTBEAT_S` without one."""
        waiting_for, told_start, told_breaks = "", None, request.breaks
        while True:
            if request.pending:
                if await request.outgrow() and not should_move():
                    self._unstopped.add(request.name)  # in the same epoch, workers would take it for a duplicate
                    self._start_due.set()
                events = await request.drain()
                if told_start != (told_start := (request.started_with, request.breaks)) and not request.finished:
                    events[-1].history = history_of(request)
                for event in events:
                    emit(event)
                continue
            if request.error is not None:
                raise request.error
            if request.finished or should_move():
                return
            self._job.raise_if_unavailable()
            if told_breaks < (told_breaks := request.breaks):  # no token may follow, and the next server has to know
                emit(mesh_pb2.GenerateEvent(waiting_for=waiting_for, history=history_of(request)))
            if self.ring.config.waiting != waiting_for:
                waiting_for = self.ring.config.waiting
                emit(mesh_pb2.GenerateEvent(waiting_for=waiting_for))
            with trio.move_on_after(HEARTBEAT_S) as scope:
                await request.woken()
            if scope.cancelled_caught:
                emit(self._heartbeat())

    # -- from the workers

    async def _read_results(self, site: str, epoch: peer_pb2.Epoch) -> None:
        """Read what the ring's workers at a site say about requests, until the epoch ends."""
        asked = peer_pb2.ResultsRequest(job=self.ring.id, counter=epoch.counter, holder=epoch.owner)
        reason = f"the results of {site} have ended"
        try:
            async with self._view.peer(site).results(asked) as events:
                async for event in events:
                    self._on_event(site, event)
        except MeshError as error:
            reason = f"the results of {site} do not reach {self._job.site}: {error}"
        await self._break(epoch.counter, site, reason)

    def _on_event(self, site: str, event: peer_pb2.WorkerEvent) -> None:
        worker = f"{site}/{event.device}"
        if event.HasField("token"):
            for token in (event.token, *event.more_tokens):
                self._accept(token)
        elif event.failure.request:
            self._fail(event.failure.request, f"{worker}: {event.failure.reason}")
        elif any(shard.key == worker for shard in self._plan.workers):
            self.is_broken = True
            self._report(at_once=True)

    def _accept(self, event: peer_pb2.TokenEvent) -> None:
        """Pass a worker's result (a token or a vector) to its request. Ignored unless it is the request's next one."""
        request = self._requests.get(event.request)
        before_s = None if request is None else request.timeline.last
        if request is None or request.started_with is None or not request.accept(event):
            return
        assert self.epoch is not None
        self.worked_s = request.progress_at
        is_early = self.measurer.result(request, event.index, before_s, len(self._requests), self.epoch.counter)
        self._report(at_once=is_early)
        if request.breaks and not unproven(request):
            request.breaks = 0
        if self._held_back:  # the result may prove that others can start
            self._start_due.set()

    def _fail(self, name: str, reason: str) -> None:
        """Fail a request that the workers have ended with an error that concerns only that request."""
        request = self._requests.get(name)
        if request is not None and not request.finished:
            logger.warning("request %s failed in epoch %d: %s", name, self.ring.config.counter, reason)
            request.ended_by_worker = True
            request.fail(RequestError(reason))

    async def _break(self, counter: int, site: str, reason: str) -> None:
        self.is_broken = True
        await trio.sleep(TELL_S)
        self._suspect(counter, site, reason)

    def _suspect(self, counter: int, site: str, reason: str) -> None:
        if self._suspicion is None or self._suspicion.counter != counter:
            self._suspicion = Suspicion(counter, site, reason)
            self._report(at_once=True)

    # -- epochs

    def begin_epoch(self, epoch: peer_pb2.Epoch, *, keeps_prefixes: bool, spawn: Callable[..., None]) -> bool:
        """Serve a new epoch in a task of `spawn`. Returns whether any request starts with it."""
        self.end_epoch()
        self.epoch, self.is_broken, self._suspicion = epoch, False, None
        self._scope, self._connected = trio.CancelScope(), trio.Event()
        if not keeps_prefixes:
            self._cached_since = epoch.counter
        self.measurer.begin_epoch(len(self._plan.stages))
        for request in self._requests.values():
            request.started_with = None
        self._left, self._unstopped = [], set()
        self._begun = [(request, self._begin(request)) for request in startable(self.live, new_epoch=True)]
        spawn(self._serve_epoch, epoch, self._scope)
        return bool(self._begun)

    def connected(self, request: peer_pb2.ConnectRequest) -> None:
        """Start the requests if the worker that has just opened its channels is the first of the present epoch."""
        own, other = self.epoch, request.epoch
        is_of_epoch = own is not None and (own.counter, own.owner) == (other.counter, other.owner)
        if is_of_epoch and request.device == self._plan.stages[0].rank0.device:
            self._connected.set()

    async def _serve_epoch(self, epoch: peer_pb2.Epoch, scope: trio.CancelScope) -> None:
        """Read an epoch's results, and start requests once it is connected, until its `scope` is cancelled."""
        connected, stages = self._connected, self._plan.stages
        with scope:
            async with trio.open_nursery() as nursery:
                for site in dict.fromkeys((stages[0].rank0.site, stages[-1].rank0.site)):
                    nursery.start_soon(self._read_results, site, epoch)
                await connected.wait()
                for request, message in self._begun:
                    nursery.start_soon(self._start, request, message)
                while True:
                    self._start_due = trio.Event()
                    now, live = trio.current_time(), self.live
                    self._left = [(until, request) for until, request in self._left if until > now]
                    for request in startable([*live, *(request for _, request in self._left)], new_epoch=False):
                        nursery.start_soon(self._start_with_key, request, self._begin(request))
                    self._held_back = any(request.started_with is None and not request.finished for request in live)
                    with trio.move_on_at(min((until for until, _ in self._left), default=math.inf)):
                        await self._start_due.wait()

    def end_epoch(self) -> None:
        """Take no further result, and start no request, until the next epoch."""
        self._scope.cancel()

    def lost(self, loss: CountLoss) -> None:
        """Record that the ring has failed, and fail the requests that repeatedly crash it.

        A blameless loss, which a lost site or connection explains, counts against no request. For `is_external` see
        `mesh.daemon.serving.quarantine`.
        """
        self.end_epoch()
        poisoned = [] if loss.is_blameless else count_break(self.live, is_external=loss.is_external)
        for request in self.live:
            if request.started_with is not None:
                request.recoveries += 1
                request.timeline.lost(loss.cause or loss.reason)
                request.wake()
        for request in poisoned:
            broke = f"the ring broke {request.breaks} times in a row under request {request.name}"
            request.fail(RequestError(f"{broke}; last: {loss.reason}"))
        if poisoned and self.epoch is not None:
            self.measurer.poisoned_in = self.epoch.counter

    def acquit(self) -> None:
        """Forget the breaks that count against the requests, because the plan is to blame for them."""
        for request in self.live:
            request.breaks = 0

    def _begin(self, request: Request) -> peer_pb2.StartRequest:
        """Mark a request as started in the current epoch, and return its message for rank 0 of the first stage."""
        assert self.epoch is not None
        request.start_on(self._plan, self.ring.numerics)
        message = request.start_message(self.ring.id, self.epoch, self._plan.stages[0].rank0.device)
        message.cache_key = self._cache_keys.key(request, self._plan)
        return message

    async def _start_with_key(self, request: Request, message: peer_pb2.StartRequest) -> None:
        """Start a request. If the model is still being hashed, repeat that with the cache key during the prefill."""
        if message.cache_key and len(request.prompt) >= MIN_DISK_TOKENS and not request.tokens:
            with suppress(RequestError):  # the start is refused for the same reason
                await self._nearby.gather(message, self._plan)
        await self._start(request, message)
        if not message.cache_key and len(request.prompt) >= MIN_DISK_TOKENS:
            message.cache_key = await self._cache_keys.late_key(request, self._plan)
            if message.cache_key:
                await self._start(request, message)

    async def _start(self, request: Request, message: peer_pb2.StartRequest) -> None:
        """Send a request to rank 0 of the first stage, unless it already has a new result.

        A refusal fails the request. A timeout only repeats the start: workers ignore duplicates, and their liveness is
        checked elsewhere. Any other failure breaks the epoch.
        """
        site = self._job.site
        # A client that has left and come back has another request of the same name.
        while self._requests.get(request.name) is request and not request.finished:
            if len(request.tokens) != request.started_with:
                break
            try:
                if request.name in self._unstopped:
                    await self._send_stop(request.name)
                await self._host.start_request(message)
                break
            except RequestError as error:
                request.fail(error)
            except DeadlineExceeded, PeerBusy:
                await trio.sleep(START_AGAIN_S)
            except MeshError as error:
                await self._break(message.epoch.counter, site, f"{site}/{message.device}: {error}")
                break
        if request.name not in self._requests:
            await self._stop(request)  # its client has gone meanwhile

    async def _stop(self, request: Request) -> None:
        """Free a request's KV cache at the workers, unless the workers have already freed it."""
        if request.started_with is None or request.ended_by_worker:
            return
        self._unstopped.add(request.name)
        if self._connected.is_set() and not self._scope.cancel_called:
            with trio.move_on_after(STOP_DEADLINE_S, shield=True), suppress(MeshError):  # the worker is gone
                await self._send_stop(request.name)

    async def _send_stop(self, name: str) -> None:
        device = self._plan.stages[0].rank0.device
        stop = peer_pb2.StopRequest(job=self.ring.id, epoch=self.epoch, device=device, request=name)
        await self._host.stop_request(stop)
        self._unstopped.discard(name)


def positions(request: Request, plan: Plan) -> int:
    """How many KV cache positions to reserve for a request. Workers allocate more as its answer grows."""
    length = len(request.prompt)
    return expected_positions(length, min(length + request.max_tokens, plan.context))


def fits(request: Request, ring: ServedRing, reserved: int) -> bool:
    """Whether a ring that serves has room for a request beside the `reserved` positions."""
    plan = ring.plan
    assert plan is not None
    has_room = not reserved or reserved + positions(request, plan) <= plan.context * plan.concurrency
    return has_room and not ring.config.is_finishing


def _is_resumable(request: Request) -> bool:
    return isinstance(request, TextRequest) and not request.finished


def _described(request: Request) -> LiveRequest:
    tokens, started_with = len(request.tokens), request.started_with
    is_started = started_with is not None and not request.finished
    return LiveRequest(
        request.name,
        len(request.prompt),
        tokens,
        request.max_tokens,
        is_started,
        is_started and tokens > (started_with or 0),
        _is_resumable(request),
        request.finished,
        request.breaks,
    )
