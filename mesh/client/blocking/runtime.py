"""How the blocking client waits: in the caller's thread. The functions are those of `mesh.client.aio.runtime`."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any

import grpc

from mesh.client.blocking.watchdog import Watchdog
from mesh.errors import RequestError
from mesh.rpc.patience import STEADY, Pings

if TYPE_CHECKING:
    from concurrent.futures import Future

    from mesh.errors import MeshError
    from mesh.rpc.channel import Connection

type Many[T] = Iterable[T]


def now() -> float:
    """Return the seconds of a monotonic clock."""
    return time.monotonic()


def sleep(seconds: float) -> None:
    """Block the thread for so long."""
    time.sleep(seconds)


def wait_for(future: Future[None]) -> None:
    """Wait until another thread has completed the future."""
    future.result()


def reader(items: Many[Any], end: object) -> Callable[[], Any]:
    """Return a function that gives the next item at each call, and then `end`. Raises RequestError."""
    if not isinstance(items, Iterable):
        raise RequestError("an async iterable needs the async client, `mesh.client.aio`")
    return partial(next, iter(items), end)


def meet(connection: Connection) -> None:
    """Identify the peer and measure the round trip, unless that is done. Raises MeshError."""
    connection.meet()


def unary(
    connection: Connection, method: str, request: Any, what: str, deadline_s: float, *, pings: Pings = STEADY
) -> Any:
    """Call the gRPC method of this name and return its reply. Raises MeshError, which names the call `what`."""
    return connection.ask(getattr(connection.stub_with(pings), method), request, what, deadline_s)


def open_stream(
    connection: Connection, method: str, request: Any, deadline_s: float | None = None, *, pings: Pings = STEADY
) -> ReplyStream:
    """Start a call of the streaming gRPC method of this name, and return its replies. Raises MeshError."""
    start = getattr(connection.threaded_stub_with(pings), method)
    return ReplyStream(connection.begin(start, request, timeout=deadline_s))


def explained(connection: Connection, error: MeshError) -> MeshError:
    """Return `error`, or for an unanswered call an error that gives the cause."""
    return connection.explained(error)


class ReplyStream:
    """Receives the messages of a server-streaming call. Dropping the last reference cancels the call."""

    def __init__(self, call: Any) -> None:
        self._call = call
        self._watchdog = Watchdog(call.cancel)
        self.is_closed = False

    def receive(self, idle_s: float = math.inf) -> Any:
        """Wait for the next message. Returns None at the end of the stream, or after `close`.

        Raises TimeoutError after `idle_s` seconds of silence, `grpc.RpcError` if the call failed.
        """
        try:
            self._watchdog.wait_begins(idle_s)
            return next(self._call, None)
        except grpc.RpcError:
            if self.is_closed:
                return None
            if self._watchdog.fired:
                raise TimeoutError from None
            raise
        finally:
            self._watchdog.wait_ends()

    def close(self) -> None:
        """Cancel the call if it still runs. May be called twice, and from another thread."""
        self.is_closed = True
        self._watchdog.stop()
        self._call.cancel()

    def __del__(self) -> None:
        self.close()
