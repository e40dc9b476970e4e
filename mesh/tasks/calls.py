"""RPCs from a task to the mesh. The task's process has no network, so the daemon proxies them as the task's user.

{"call": [number, method, request, timeout]}   to the daemon (`mesh.tasks.daemon.calls`); "cancel": number
{"reply": [number, message]}                   back, and at last "end": [number, status, details, code]
"""

from __future__ import annotations

import itertools
import queue
import threading
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import grpc

from mesh.rpc.credentials import Credentials
from mesh.rpc.errors import RpcFailure
from mesh.rpc.loop_channel import OnEnd, OnMessage
from mesh.tasks.pipe import TaskPipe
from mesh.wire.errors import METADATA_KEY
from mesh.wire.release import RELEASE_HEADER


class PipeCall(RpcFailure):
    """An RPC that a task process sends over its pipe to the daemon: a future if unary, an iterator if streaming.

    As in gRPC, the call object is also the exception that is raised when the call fails.
    """

    def __init__(self, parse: Callable[[bytes], Any], cancel: Callable[[], None]) -> None:
        self._parse = parse
        self._cancel = cancel
        self._arrived: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        self._ending = threading.RLock()  # a callback may cancel the call
        self._callbacks: list[Callable[[Any], object]] | None = []
        self._on_reply: Callable[[bytes], object] = self._arrived.put

    def __iter__(self) -> PipeCall:
        return self

    def __next__(self) -> Any:
        if (reply := self._arrived.get()) is not None:
            return self._parse(reply)
        self._arrived.put(None)
        if self.code() is grpc.StatusCode.OK:
            raise StopIteration
        raise self

    def result(self) -> Any:
        """Wait for the reply of a unary RPC and return it. On failure, this call object is raised as the exception."""
        return next(self)

    def cancel(self) -> bool:
        """Cancel the RPC if it is still running. Always returns True."""
        if self._callbacks is not None:
            self._cancel()
            self.end("CANCELLED", "cancelled here", "")
        return True

    def add_done_callback(self, callback: Callable[[Any], object]) -> None:
        """Run `callback` when the RPC ends, or now if it has already ended."""
        with self._ending:
            if self._callbacks is not None:
                self._callbacks.append(callback)
                return
        callback(self)

    def forward(self, on_message: OnMessage, on_end: OnEnd) -> None:
        """Pass a stream's messages and its end on without a reader thread: see `mesh.rpc.loop_channel.forward`."""
        with self._ending:
            self._on_reply = lambda reply: on_message(self._parse(reply))
            while not self._arrived.empty() and (reply := self._arrived.get()) is not None:
                self._on_reply(reply)
        self.add_done_callback(lambda _: on_end(None if self.code() is grpc.StatusCode.OK else self))

    def arrive(self, reply: bytes) -> None:
        """Take a serialised reply from the daemon."""
        with self._ending:
            self._on_reply(reply)

    def end(self, status: str, details: str, code: str) -> None:
        """Finish the call with this gRPC status and run its callbacks. Does nothing if it has already ended."""
        with self._ending:
            callbacks, self._callbacks = self._callbacks, None
            if callbacks is None:
                return
            super().__init__(grpc.StatusCode[status], details, ((METADATA_KEY, code), RELEASE_HEADER) if code else ())
        self._arrived.put(None)
        for callback in callbacks:
            callback(self)


class PipeChannel:
    """A replacement for `grpc.Channel` that sends RPCs over the pipe to the daemon.

    All connections of a task process share one, whatever their address.
    """

    def __init__(self, pipe: TaskPipe) -> None:
        """Start receiving RPC replies from the daemon's `pipe`. Raises MeshError unless a task is running."""
        self._pipe = pipe
        self._numbers = itertools.count(1)
        self._calls: dict[int, PipeCall] = {}
        pipe.share(self._take)

    def unary_unary(
        self, method: str, request_serializer: Any, response_deserializer: Any, _registered_method: bool = False
    ) -> _Method:
        """Return the callable for a unary method, as `grpc.Channel` does for a stub."""
        return _Method(partial(self._begin, method, request_serializer, response_deserializer), is_stream=False)

    def unary_stream(
        self, method: str, request_serializer: Any, response_deserializer: Any, _registered_method: bool = False
    ) -> _Method:
        """Return the callable for a server-streaming method, as `grpc.Channel` does for a stub."""
        return _Method(partial(self._begin, method, request_serializer, response_deserializer), is_stream=True)

    def close(self) -> None:
        """Do nothing, because the channel is shared. Each client cancels the calls that it abandons."""

    def _begin(self, method: str, write: Any, parse: Any, request: Any, timeout: float | None) -> PipeCall:
        number = next(self._numbers)
        call = self._calls[number] = PipeCall(parse, lambda: self._pipe.send({"cancel": number}))
        call.add_done_callback(lambda _: self._calls.pop(number))
        self._pipe.send({"call": [number, method, write(request), timeout]})
        return call

    def _take(self, message: dict[str, Any]) -> None:
        for kind, (number, *fields) in message.items():
            if (call := self._calls.get(number)) is not None:
                (call.arrive if kind == "reply" else call.end)(*fields)


class _Method:
    """The callable for one RPC method of a gRPC stub, which sends its requests over the pipe to the daemon."""

    def __init__(self, begin: Callable[[Any, float | None], PipeCall], *, is_stream: bool) -> None:
        self._begin = begin
        self._is_stream = is_stream

    def future(self, request: Any, timeout: float | None = None, metadata: Any = None) -> PipeCall:
        """Send the RPC's request without waiting, and return a `PipeCall` as the future of its reply."""
        return self._begin(request, timeout)

    def __call__(self, request: Any, timeout: float | None = None, metadata: Any = None) -> Any:
        """Send the RPC's request. Returns the reply of a unary method, or an iterator over a stream's replies."""
        call = self._begin(request, timeout)
        return call if self._is_stream else call.result()


@dataclass(frozen=True)
class TaskCredentials(Credentials):
    """The credentials of clients inside a task process: see `mesh.rpc.in_task`. The daemon authenticates the calls."""

    way: PipeChannel | None = None

    def channel(self, address: str, options: object) -> Any:
        """Return the pipe channel, whatever the address: the site's peer reaches all other peers."""
        return self.way


def credentials(pipe: TaskPipe) -> Credentials:
    """Create the credentials that route RPCs over this pipe. Raises MeshError unless a task is running."""
    return TaskCredentials(None, str, way=PipeChannel(pipe))
