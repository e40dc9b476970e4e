"""Resumable request streams for this peer's jobs, with checks of users' rights and quotas.

A request runs in its own task and buffers its events. A client that presents the request's id continues reading after
the tokens that it has, also through another peer.

A request ends when its client goes away, which only the client's peer can detect. If the client closes its connection
or its process ends, that peer reports it (`RequestStreams.abandon`). The request then ends at once for an HTTP client.
A gRPC client gets a second, because it may only be switching away from a slow peer. If that peer is lost or leaves,
nothing is reported, and the request waits `RETURN_S` for its client. In both cases it ends earlier if its user sends
another request, or another request needs its KV cache. A request without an id ends with its connection.

If the id is unknown, a new request starts after the tokens that the client has: but for rounding, a token depends only
on the preceding text, the seed and its index.
"""

from __future__ import annotations

import logging
import math
import re
from collections.abc import AsyncGenerator, Callable, Container, Iterator, Sequence
from contextlib import contextmanager, suppress
from copy import copy
from itertools import count
from typing import Final, Protocol

import trio

from mesh.daemon.jobs.rights import User
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.quotas import Meter, Spend
from mesh.daemon.owner.requests.request import EventSink, request_name
from mesh.errors import JobCancelled, MeshError, NotAllowed, PeerUnreachable, RequestError
from mesh.protocol.job_states import JobState
from mesh.wire.v1 import mesh_pb2

logger = logging.getLogger(__name__)

#: How long a request waits for its client to come back. A connection that breaks is noticed at once, and another peer
#: is called within a second.
RETURN_S: Final = 5.0
#: How long a client may take to switch away from a slow peer: a connection opens within a second, or not at all.
CHANGE_S: Final = 1.0
#: The format of the request ids that clients generate.
REQUEST_ID: Final = re.compile(r"[A-Za-z0-9_-]{8,48}")

Events = AsyncGenerator[mesh_pb2.GenerateEvent]


class Router(Protocol):
    """Serves the requests of `job`: see `mesh.daemon.owner.requests.router.RequestRouter`."""

    job: OwnedJob

    async def serve(self, message: mesh_pb2.GenerateRequest, emit: EventSink, *, spend: Spend, user: User) -> None: ...


class JobMoved(PeerUnreachable):
    """Ends a request's stream because another site now owns the job. The stream continues at that site."""


class _Diverged(Exception):
    """The tokens generated here differ from those that the client has already received."""


class RequestStream:
    """The buffered events of one request of `user`, for any number of readers.

    `on_event` is called for each event, and at the end.
    """

    def __init__(self, message: mesh_pb2.GenerateRequest, user: str, on_event: Callable[[], None]) -> None:
        self.message = message
        self.user = user
        #: All tokens of the answer so far, with those that the client had when the request began here.
        self.tokens: list[int] = []
        #: Whether the request has ended everywhere.
        self.over = False
        #: Whether its client was here and has left.
        self.abandoned = False
        self.events: list[mesh_pb2.GenerateEvent] = []
        self.error: MeshError | None = None
        #: The request runs in this scope.
        self.scope = trio.CancelScope()
        self._on_event = on_event
        #: The last event without a result. Readers skip earlier ones.
        self.heartbeat = mesh_pb2.GenerateEvent()
        self._readers = 0
        #: How long to wait for the client once nobody reads.
        self._return_s = RETURN_S
        #: Set, and replaced, at each event and at the end.
        self.changed = trio.Event()

    def add(self, event: mesh_pb2.GenerateEvent) -> None:
        """Append an event to the stream's buffer, and wake the readers."""
        if event.token_ids or event.finish_reason or event.prompt_tokens or event.HasField("output"):
            self.events.append(event)
            self.tokens += event.token_ids
        else:
            self.heartbeat = event
        self._notify()

    def close(self) -> None:
        """Mark the request as ended, here and at the workers, and wake the readers."""
        if self.scope.cancelled_caught and self.error is None:
            self.error = JobCancelled("the request has ended, because its client did not come back")
        self.over = True
        self._notify()

    def _notify(self) -> None:
        self.changed.set()
        self.changed = trio.Event()
        self._on_event()

    @property
    def claimed(self) -> bool:
        """Whether a client is reading the stream, or has read it at this peer."""
        return bool(self._readers) or self.abandoned

    @property
    def complete(self) -> bool:
        """Whether the answer is complete, or has failed with an error that concerns only this request."""
        return isinstance(self.error, RequestError) or bool(self.events and self.events[-1].finish_reason)

    @property
    def retention_s(self) -> float:
        """How long to keep the finished stream, so that its client can reconnect for the last events."""
        left_s = self.scope.deadline - trio.current_time()
        return max(RETURN_S, left_s) if left_s < math.inf else RETURN_S

    def wait_for_client(self, for_s: float) -> None:
        """End the request in `for_s` seconds, unless a client is reading its stream or connects by then."""
        self.scope.deadline = math.inf if self._readers else trio.current_time() + for_s

    def abandon(self, *, at_once: bool = False) -> None:
        """The client has gone: end the request, `at_once` or in a moment, unless another connection reads it."""
        self._return_s = 0.0 if at_once else CHANGE_S
        self.wait_for_client(self._return_s)

    def end(self, error: MeshError | None = None) -> None:
        """End the request now. Its readers, if any, get the error."""
        self.error = self.error or error
        self.scope.cancel()

    async def wait_closed(self) -> None:
        """Wait until the request has ended, both here and at the workers."""
        while not self.over:
            await self.changed.wait()

    @contextmanager
    def reader(self, received: Sequence[int]) -> Iterator[None]:
        """Register a reader that has already `received` these tokens, for the duration of the block."""
        if not self.events and len(received) > len(self.message.received):
            self.message.received[:] = received  # not started yet: a successor's record lags behind the client
        self._readers += 1
        self.abandoned = False
        self._return_s = RETURN_S if self.message.request else 0.0
        self.wait_for_client(0)
        try:
            yield
        finally:
            self._readers -= 1
            self.abandoned = not self._readers
            self.wait_for_client(self._return_s)


class RequestStreams:
    """The request streams of all jobs of a peer.

    `router(user, job)` returns the job's router, and raises as `Registry.usable`. `spawn` runs an async function in the
    daemon's nursery.
    """

    def __init__(self, router: Callable[[User, str], Router], spawn: Callable[..., None]) -> None:
        self._router = router
        self._spawn = spawn
        self._meter = Meter()
        #: By the client's id; by a number if there is none.
        self._streams: dict[str | int, RequestStream] = {}
        self._numbers = count()
        #: The job of each listener.
        self._listeners: dict[Callable[[], None], str] = {}

    async def generate(self, user: User, message: mesh_pb2.GenerateRequest) -> Events:
        """Yield a request's events after the tokens in `message.received`. Starts the request unless it is running.

        Raises JobNotFound, NotAllowed, QuotaExceeded, RequestError, and the job's error if the job ends.
        """
        rights = self._router(user, message.job).job.rights
        if message.priority > 0 and not rights.owned_by(user):
            raise NotAllowed(f"priority: only {rights.submitter}, whose job it is, may raise it")
        if message.request and not REQUEST_ID.fullmatch(message.request):
            raise RequestError("request: an id has 8 to 48 letters, digits, '-' or '_'")
        received = tuple(message.received)
        while True:
            stream = self._own(user, message.request)
            if stream is not None and stream.scope.cancel_called:
                await stream.wait_closed()  # workers know it by the same name
                stream = None
            stream = stream or self.begin(user, message)
            with stream.reader(received), suppress(_Diverged):
                num_read, known, heartbeat = 0, list(reversed(received)), stream.heartbeat
                while True:
                    if num_read < len(stream.events):
                        num_read += 1
                        if (event := _unless_received(stream.events[num_read - 1], known)) is not None:
                            yield event
                    elif stream.error is not None:
                        raise copy(stream.error)
                    elif stream.over:
                        return
                    elif heartbeat is not stream.heartbeat:
                        yield (heartbeat := stream.heartbeat)
                    else:
                        await stream.changed.wait()
            # Another plan may have changed the last bits, and so a token. Restart from the client's tokens.
            stream.end()

    def begin(self, user: User, message: mesh_pb2.GenerateRequest) -> RequestStream:
        """Start a request after the tokens in `message.received`, whether or not its client is connected."""
        router, key = self._router(user, message.job), message.request or next(self._numbers)
        ending = self.end_abandoned(lambda other: other.user == user.name)
        stream = self._streams[key] = RequestStream(message, user.name, lambda: self._notify(message.job))

        async def run() -> None:
            for other in ending:
                await other.wait_closed()  # it counts for the user's quota until then
            await self._serve(stream, user, router)
            if stream.complete and message.request:
                await trio.sleep(stream.retention_s)  # its client may have lost the last tokens, or the error
            if self._streams.get(key) is stream:
                del self._streams[key]

        self._spawn(run)
        return stream

    async def _serve(self, stream: RequestStream, user: User, router: Router) -> None:
        message = stream.message

        def emit(event: mesh_pb2.GenerateEvent) -> None:
            stream.add(event)
            if not stream.events and router.job.state == JobState.READY:  # it waits for KV cache that others hold
                self.end_abandoned(lambda other: other.message.job == message.job)

        try:
            with stream.scope, self._meter.request(user, trio.current_time) as spend:
                await router.serve(message, emit, spend=spend, user=user)
        except MeshError as error:
            stream.error = error
        except Exception as error:
            # An internal error must end this request only, not the daemon.
            logger.exception("request %s failed", message.request)
            stream.error = MeshError(f"the peer failed: {type(error).__name__}: {error}")
        finally:
            stream.close()

    def check_quota(self, user: User) -> None:
        """Raise QuotaExceeded if the user's quota of requests or of tokens would refuse any further request now."""
        running = (stream for stream in self._streams.values() if stream.user == user.name and not stream.over)
        if not any(stream.abandoned for stream in running):  # `begin` would end those
            with self._meter.request(user, trio.current_time):
                self.check_tokens(user)

    def check_tokens(self, user: User) -> None:
        """Raise QuotaExceeded if the user's quota of tokens would refuse even the shortest request now."""
        if user.quota.tokens_per_minute:
            self._meter.spend(user, 1, trio.current_time())
            self._meter.spend(user, -1, trio.current_time())

    def get(self, request_id: str) -> RequestStream | None:
        """The stream of the request with this id; None if there is none."""
        return self._streams.get(request_id)

    def _own(self, user: User, request_id: str) -> RequestStream | None:
        """Look up the stream of the user's request with this id. Raises NotAllowed if it is another user's."""
        stream = self.get(request_id)
        if stream is not None and not user.acts_for(stream.user):
            raise NotAllowed(f"request {request_id} is another user's")
        return stream

    def resumable(self, job: str) -> list[RequestStream]:
        """The streams of a job's requests that a successor can resume: generations with an id.

        Other requests start again after a takeover.
        """
        own = (each for each in self._streams.values() if each.message.job == job)
        return [each for each in own if each.message.request and not each.message.HasField("inputs")]

    @contextmanager
    def listening(self, job: str, listener: Callable[[], None]) -> Iterator[None]:
        """A context manager that calls `listener()` for every event of the job's requests."""
        self._listeners[listener] = job
        try:
            yield
        finally:
            del self._listeners[listener]

    def _notify(self, job: str) -> None:
        for listener, listened in self._listeners.items():
            if listened == job:
                listener()

    def abandon(self, user: User, request_id: str, *, at_once: bool) -> None:
        """End a request whose client has gone for good. Raises NotAllowed if the request is another user's."""
        if (stream := self._own(user, request_id)) is not None:
            stream.abandon(at_once=at_once)

    def end_abandoned(self, selects: Callable[[RequestStream], bool] = lambda stream: True) -> list[RequestStream]:
        """End the selected requests whose clients have left, and return them."""
        found = [each for each in self._streams.values() if each.abandoned and not each.over and selects(each)]
        for stream in found:
            stream.end()
        return found

    def end_unclaimed(self, job: str, names: Container[str]) -> None:
        """End those of the named requests, suspected of crashing a ring, whose clients never connected to this peer.

        Such requests come from a former owner's record, which may be outdated: that owner may already have ended them.
        """
        for stream in self.resumable(job):
            if not stream.claimed and request_name(job, stream.message.request) in names:
                stream.end()

    def move(self, job: str, site: str) -> None:
        """End a job's streams with JobMoved, because `site` owns the job now."""
        for stream in self._streams.values():
            if stream.message.job == job:
                stream.end(JobMoved(f"job {job} has moved to {site}"))


def _unless_received(event: mesh_pb2.GenerateEvent, known: list[int]) -> mesh_pb2.GenerateEvent | None:
    """Strip from an event the token that the client already has. Returns None if nothing new is left.

    `known` is the client's tokens in reverse order; the matching one is popped. Raises `_Diverged` on a mismatch.
    """
    if not event.token_ids or not known:
        return event
    if event.token_ids[0] != known.pop():
        raise _Diverged
    if not event.finish_reason:
        return None
    return mesh_pb2.GenerateEvent(
        finish_reason=event.finish_reason,
        timings_json=event.timings_json,
        full_context=event.full_context,
        stop_string=event.stop_string,
    )
