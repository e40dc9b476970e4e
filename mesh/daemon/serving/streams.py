"""Resumable request streams at a server.

A request runs in its own task and buffers its events. A client that presents the request's id continues reading after
the tokens that it has, also through another peer.

A request ends when its client goes away, which only the client's peer can detect. If the client closes its connection
or its process ends, that peer reports it (`RequestStreams.abandon`). The request then ends at once for an HTTP client.
A gRPC client gets a second, because it may only be switching away from a slow peer. If that peer is lost or leaves,
nothing is reported, and the request waits `RETURN_S` for its client. In both cases it ends earlier if its user sends
another request, or another request needs its KV cache.

If the id is unknown, a new request starts after the tokens that the client has: but for rounding, a token depends only
on the preceding text, the seed and its index.
"""

from __future__ import annotations

import logging
import math
import re
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import contextmanager, suppress
from copy import copy
from typing import Final, Protocol

import trio

from mesh.daemon.jobs.rights import LOCAL, User
from mesh.daemon.serving.request import EventSink
from mesh.errors import JobCancelled, MeshError, NotAllowed, PeerUnreachable, RequestError
from mesh.wire.v1 import mesh_pb2

logger = logging.getLogger(__name__)

#: How long a request waits for its client to come back. A connection that breaks is noticed at once, and another peer
#: is called within a second.
RETURN_S: Final = 5.0
#: How long a client may take to switch away from a slow peer: a connection opens within a second, or not at all.
CHANGE_S: Final = 1.0
#: The most events in a batch. One may be a vector of 64 KiB.
_MAX_BATCH: Final = 32
#: The format of the request ids that clients generate.
REQUEST_ID: Final = re.compile(r"[A-Za-z0-9_-]{8,48}")

Events = AsyncGenerator[mesh_pb2.GenerateEvent]


class Server(Protocol):
    """Serves the requests of one job: see `mesh.daemon.serving.server.JobServer`."""

    @property
    def is_ready(self) -> bool: ...
    async def serve(self, message: mesh_pb2.GenerateRequest, emit: EventSink, user: User) -> None: ...


class Redirected(PeerUnreachable):
    """Ends a request here, because it is to go on at the `ring` that `site` serves.

    `site` is empty if this site does not know where. For `history` see `mesh.daemon.serving.history`.
    """

    def __init__(self, ring: str, site: str, history: bytes = b"") -> None:
        super().__init__(ring, site, history)
        self.site = site

    def __str__(self) -> str:
        return f"the job's requests are served at {self.site or 'another site'} now"

    def event(self) -> mesh_pb2.GenerateEvent:
        """The event that tells the entry peer."""
        ring, site, history = self.args
        return mesh_pb2.GenerateEvent(redirect=mesh_pb2.RingAddress(ring=ring, site=site), history=history)


class _Diverged(Exception):
    """The tokens generated here differ from those that the client has already received."""


class RequestStream:
    """The buffered events of one request of `user`, for any number of readers."""

    def __init__(self, message: mesh_pb2.GenerateRequest, user: str) -> None:
        self.message = message
        self.user = user
        #: Whether the request has ended everywhere.
        self.over = False
        #: Whether its client was here and has left.
        self.abandoned = False
        self.events: list[mesh_pb2.GenerateEvent] = []
        self.error: MeshError | None = None
        #: The request runs in this scope.
        self.scope = trio.CancelScope()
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
    def reader(self) -> Iterator[None]:
        """Register a reader for the duration of the block."""
        self._readers += 1
        self.abandoned = False
        self._return_s = RETURN_S
        self.wait_for_client(0)
        try:
            yield
        finally:
            self._readers -= 1
            self.abandoned = not self._readers
            self.wait_for_client(self._return_s)


class RequestStreams:
    """The request streams of all jobs at a site. `spawn` runs an async function in the daemon's nursery."""

    def __init__(self, spawn: Callable[..., None]) -> None:
        self._spawn = spawn
        #: By the client's id.
        self._streams: dict[str, RequestStream] = {}
        #: Those that may be running without a client.
        self._left: dict[RequestStream, None] = {}

    async def generate(
        self, server: Server, user: User, message: mesh_pb2.GenerateRequest, *, batches: bool = False
    ) -> Events:
        """Yield a request's events after the tokens in `message.received`. Starts the request unless it is running.

        With `batches`, the events that are there together come as one. Raises NotAllowed for another user's id, and as
        `Server.serve`.
        """
        if not REQUEST_ID.fullmatch(message.request):
            raise RequestError("request: an id has 8 to 48 letters, digits, '-' or '_'")
        received = tuple(message.received)
        while True:
            stream = self._own(user, message.request, message)
            if stream is not None and stream.scope.cancel_called and not stream.over:
                await stream.wait_closed()  # workers know it by the same name
                continue
            if stream is None or stream.scope.cancel_called or (stream.over and not stream.complete):
                stream = self._begin(server, user, message)
            try:
                with stream.reader(), suppress(_Diverged):
                    num_read, known, heartbeat = 0, list(reversed(received)), stream.heartbeat
                    while True:
                        if num_read < len(stream.events):
                            unread = stream.events[num_read : num_read + (_MAX_BATCH if batches else 1)]
                            num_read += len(unread)
                            if new := [
                                event for each in unread if (event := _unless_received(each, known)) is not None
                            ]:
                                yield new[0] if len(new) == 1 else mesh_pb2.GenerateEvent(batch=new)
                        elif stream.error is not None:
                            raise copy(stream.error)
                        elif stream.over:
                            return
                        elif heartbeat is not stream.heartbeat:
                            yield (heartbeat := stream.heartbeat)
                        else:
                            await stream.changed.wait()
            finally:
                if stream.abandoned and not stream.over:
                    self._left[stream] = None
            # Another plan may have changed the last bits, and so a token. Restart from the client's tokens.
            stream.end()

    def _begin(self, server: Server, user: User, message: mesh_pb2.GenerateRequest) -> RequestStream:
        """Start a request after the tokens in `message.received`."""
        # A request that goes on is not its user's next one: the clients of others may be on their way too.
        is_new = not (message.received or message.attempt.ring or message.attempt.target)
        ending = self.end_abandoned(lambda other: is_new and other.user == user.name)
        stream = self._streams[message.request] = RequestStream(message, user.name)

        async def run() -> None:
            for other in ending:
                await other.wait_closed()  # it counts for the user's quota until then
            await self._serve(stream, user, server)
            self._left.pop(stream, None)
            if stream.complete:
                await trio.sleep(stream.retention_s)  # its client may have lost the last tokens, or the error
            if self._streams.get(message.request) is stream:
                del self._streams[message.request]

        self._spawn(run)
        return stream

    async def _serve(self, stream: RequestStream, user: User, server: Server) -> None:
        message = stream.message

        def emit(event: mesh_pb2.GenerateEvent) -> None:
            stream.add(event)
            if not stream.events and server.is_ready:  # it waits for KV cache that others hold
                self.end_abandoned(lambda other: other.message.job == message.job)

        try:
            with stream.scope:
                await server.serve(message, emit, user)
        except MeshError as error:
            stream.error = error
        except Exception as error:
            # An internal error must end this request only, not the daemon.
            logger.exception("request %s failed", message.request)
            stream.error = MeshError(f"the peer failed: {type(error).__name__}: {error}")
        finally:
            stream.close()

    def get(self, request_id: str) -> RequestStream | None:
        """The stream of the request with this id; None if there is none."""
        return self._streams.get(request_id)

    def _own(
        self, user: User, request_id: str, message: mesh_pb2.GenerateRequest | None = None
    ) -> RequestStream | None:
        """Look up the stream of the user's request with this id. Raises NotAllowed if it is another user's.

        A client without a key is another site's account at each peer. It proves with its `message` that it is the same.
        """
        stream = self.get(request_id)
        if stream is None or user.acts_for(stream.user):
            return stream
        are_accounts = user.name.startswith(LOCAL) and stream.user.startswith(LOCAL)
        if not (are_accounts and message is not None and _asks_the_same(message, stream.message)):
            raise NotAllowed(f"request {request_id} is another user's")
        stream.user = user.name
        return stream

    def abandon(self, user: User, request_id: str, *, at_once: bool) -> None:
        """End a request whose client has gone for good. Raises NotAllowed if the request is another user's."""
        if (stream := self._own(user, request_id)) is not None:
            stream.abandon(at_once=at_once)

    def redirect(self, request_id: str) -> None:
        """Send a request back to its entry peer, which knows of another server."""
        if (stream := self.get(request_id)) is not None and not stream.over:
            stream.end(Redirected("", ""))

    def end_abandoned(self, selects: Callable[[RequestStream], bool] = lambda stream: True) -> list[RequestStream]:
        """End the selected requests whose clients have left, and return them."""
        found = [each for each in self._left if each.abandoned and not each.over and selects(each)]
        for stream in found:
            stream.end()
        return found


def _asks_the_same(one: mesh_pb2.GenerateRequest, other: mesh_pb2.GenerateRequest) -> bool:
    """Whether two messages have the same job, prompt and options, so that neither's sender learns a text from them."""
    names = ("job", "text", "chat", "tokens", "inputs", "sampling", "text_options", "user")
    return all(getattr(one, name) == getattr(other, name) for name in names)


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
