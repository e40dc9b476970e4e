"""A gRPC channel for any thread, whose calls wait in the loop of `mesh.rpc.loop` and so take no thread each.

It offers what stubs and the bridges use of `grpc.Channel`. A caller that blocks has a thread to wait in already, and
gets gRPC's threaded channel. Each of the two connects at its first call, so most processes use only one.
Where gRPC's asyncio API does not work, all calls take the threaded channel.
"""

from __future__ import annotations

import asyncio
import queue
import threading
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any, Final, NamedTuple, Self, cast

import grpc
from google.protobuf.message import DecodeError

from mesh.rpc.errors import RpcFailure
from mesh.rpc.loop import has_grpc_aio, is_under_gevent, shared_loop

type OnMessage = Callable[[Any], object]
type OnEnd = Callable[[grpc.RpcError | None], object]
type Metadata = Sequence[tuple[str, str]]

_END: Final = object()


def open_channel(
    target: str, options: Sequence[tuple[str, Any]], credentials: grpc.ChannelCredentials | None = None
) -> grpc.Channel:
    """Return a `LoopChannel` for use as a `grpc.Channel`. Without `credentials` it is unencrypted."""
    return cast(grpc.Channel, LoopChannel(target, options, credentials))


def forward(call: Any, on_message: OnMessage, on_end: OnEnd) -> None:
    """Have another thread pass a stream's messages to `on_message`, and then its error or None to `on_end`."""
    if hasattr(call, "forward"):
        call.forward(on_message, on_end)
    else:  # a call of gRPC's threaded channel
        threading.Thread(target=_pump, args=(call, on_message, on_end), name="mesh-stream", daemon=True).start()


def _pump(call: Any, on_message: OnMessage, on_end: OnEnd) -> None:
    try:
        for message in call:
            on_message(message)
    except grpc.RpcError as error:
        on_end(error)
    else:
        on_end(None)


@cache
def _keep_polling() -> None:
    """Keep gRPC's poller for good. Otherwise it is stopped with the last channel, by whichever thread collects that."""
    grpc.aio.init_grpc_aio()


@cache
def _cooperate_with_gevent() -> None:
    """Have gRPC wait in gevent's pool of real threads. Otherwise its polling greenlet would starve all others."""
    from grpc.experimental.gevent import init_gevent

    init_gevent()


class LoopChannel:
    """The channel to one target. A call on a closed channel raises ValueError, as in gRPC."""

    def __init__(
        self, target: str, options: Sequence[tuple[str, Any]], credentials: grpc.ChannelCredentials | None
    ) -> None:
        self._target = target
        self._options = options
        self._credentials = credentials
        self._lock = threading.RLock()  # Ctrl-C can leave it held: see `Connection`
        self._is_closed = False
        self._threaded: grpc.Channel | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        #: Only the loop uses these two.
        self._aio: grpc.aio.Channel | None = None
        self._tasks: set[asyncio.Task[Any]] = set()

    def unary_unary(
        self,
        method: str,
        request_serializer: Any = None,
        response_deserializer: Any = None,
        _registered_method: bool = False,
    ) -> _Method:
        """Return the callable of a unary method, as `grpc.Channel` does for a stub."""
        return _Method(self, method, request_serializer, response_deserializer, is_stream=False)

    def unary_stream(
        self,
        method: str,
        request_serializer: Any = None,
        response_deserializer: Any = None,
        _registered_method: bool = False,
    ) -> _Method:
        """Return the callable of a server-streaming method, as `grpc.Channel` does for a stub."""
        return _Method(self, method, request_serializer, response_deserializer, is_stream=True)

    def threaded(self) -> grpc.Channel:
        """Return gRPC's threaded channel to the same target."""
        with self._lock:
            if self._threaded is None:
                self._check_open()
                if is_under_gevent():
                    _cooperate_with_gevent()
                self._threaded = self._open(grpc)
            return self._threaded

    def close(self) -> None:
        """Cancel all calls, and close the connections. May be called twice."""
        with self._lock:
            self._is_closed = True
            loop, self._loop = self._loop, None
        if loop is not None:
            loop.call_soon_threadsafe(self._close_in_loop)
        if self._threaded is not None:
            self._threaded.close()

    def begin(self, method: _Method, request: bytes, timeout_s: float | None, metadata: Metadata | None) -> LoopCall:
        """Start a call in the loop, and return at once."""
        with self._lock:
            self._check_open()
            self._loop = shared_loop()
            call = LoopCall(self._loop)
            self._loop.call_soon_threadsafe(self._start, call, method, request, timeout_s, metadata)
        return call

    def _check_open(self) -> None:
        if self._is_closed:
            raise ValueError("the channel is closed")

    def _open(self, api: Any) -> Any:
        if self._credentials is None:
            return api.insecure_channel(self._target, self._options)
        return api.secure_channel(self._target, self._credentials, self._options)

    def _start(self, call: LoopCall, *arguments: Any) -> None:
        call.follow(self._keep(self._make(call, *arguments)))

    def _keep(self, work: Any) -> asyncio.Task[Any]:
        self._tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(self._tasks.discard)
        return task

    async def _make(
        self, call: LoopCall, method: _Method, request: bytes, timeout_s: float | None, metadata: Any
    ) -> RpcFailure | None:
        """Make a call, and hand its replies to `call`. Returns its failure."""
        if self._aio is None:
            _keep_polling()
            self._aio = self._open(grpc.aio)
        start: Any = self._aio.unary_stream(method.name) if method.is_stream else self._aio.unary_unary(method.name)
        made, parse = start(request, timeout=timeout_s, metadata=metadata), method.parse or bytes
        try:
            if method.is_stream:
                async for reply in made:
                    call.arrive(parse(reply))
            else:
                call.arrive(parse(await made))
        except grpc.aio.AioRpcError as error:
            trailers: Any = error.trailing_metadata() or ()
            return RpcFailure(error.code(), error.details() or "", trailers)
        except DecodeError:
            return RpcFailure(grpc.StatusCode.INTERNAL, "its reply cannot be parsed")
        finally:
            made.cancel()
        return None

    def _close_in_loop(self) -> None:
        for task in self._tasks:
            task.cancel()
        if self._aio is not None:
            self._keep(self._aio.close())


class _Method(NamedTuple):
    """One method of a stub. Without `write` and `parse`, its messages are bytes."""

    channel: LoopChannel
    name: str
    write: Callable[[Any], bytes] | None
    parse: Callable[[bytes], Any] | None
    is_stream: bool

    def future(self, request: Any, timeout: float | None = None, metadata: Metadata | None = None) -> Any:
        """Start a call, and return it at once."""
        if has_grpc_aio():
            return self.channel.begin(self, request if self.write is None else self.write(request), timeout, metadata)
        start = self._threaded() if self.is_stream else self._threaded().future
        return start(request, timeout=timeout, metadata=metadata)

    def __call__(self, request: Any, timeout: float | None = None, metadata: Metadata | None = None) -> Any:
        """Start a stream and return it, or wait for the reply of a unary method."""
        start = self.future if self.is_stream else self._threaded()
        return start(request, timeout=timeout, metadata=metadata)

    def _threaded(self) -> Any:
        channel = self.channel.threaded()
        return (channel.unary_stream if self.is_stream else channel.unary_unary)(self.name, self.write, self.parse)


class LoopCall:
    """A call in progress: the future of a unary reply, or the source of a stream's messages."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._task: asyncio.Task[RpcFailure | None] | None = None
        self._lock = threading.Lock()
        #: The messages that nobody has taken, and then `_END`.
        self._arrived = queue.SimpleQueue[Any]()
        self._on_message: OnMessage = self._arrived.put
        #: None once the call has ended.
        self._callbacks: list[Callable[[Any], object]] | None = []
        self._failure: RpcFailure | None = None

    def forward(self, on_message: OnMessage, on_end: OnEnd) -> None:
        """See the function `forward`. What has arrived already is passed on in this thread."""
        with self._lock:
            while not self._arrived.empty() and (message := self._arrived.get()) is not _END:
                on_message(message)
            self._on_message = on_message
        self.add_done_callback(lambda call: on_end(call._failure))

    def add_done_callback(self, callback: Callable[[Any], object]) -> None:
        """Call `callback` with this call when it has ended, which may be now."""
        with self._lock:
            if self._callbacks is not None:
                self._callbacks.append(callback)
                return
        callback(self)

    def cancel(self) -> None:
        """End the call if it still runs. This takes no lock, so a finaliser may call it."""
        if self._callbacks is not None and not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._cancel_in_loop)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        if (message := self._arrived.get()) is not _END:
            return message
        self._arrived.put(_END)
        raise self._failure or StopIteration

    def result(self) -> Any:
        """Wait for the reply of a unary call. Raises `grpc.RpcError` if the call has failed."""
        return next(self)

    def follow(self, task: asyncio.Task[RpcFailure | None]) -> None:
        """In the loop, take the task that makes the call, and end with it."""
        self._task = task
        task.add_done_callback(self._end)

    def arrive(self, message: Any) -> None:
        """In the loop, take a reply."""
        with self._lock:
            self._on_message(message)

    def _cancel_in_loop(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def _end(self, task: asyncio.Task[RpcFailure | None]) -> None:
        self._task = None
        if task.cancelled():
            self._failure = RpcFailure(grpc.StatusCode.CANCELLED, "cancelled here")
        elif (error := task.exception()) is not None:
            self._failure = RpcFailure(grpc.StatusCode.INTERNAL, f"{type(error).__name__}: {error}")
        else:
            self._failure = task.result()
        with self._lock:
            callbacks, self._callbacks = self._callbacks or [], None
            self._arrived.put(_END)
        for callback in callbacks:
            callback(self)
