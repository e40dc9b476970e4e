"""How the async client waits: with trio in a trio task, and with asyncio in any other.

Calls run in the thread of `mesh.rpc.loop`, and each library has a bridge to that. anyio would not save the second
bridge: it calls into a loop from a thread only by blocking that thread, in which all other calls wait.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterable, Awaitable, Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any

import trio
from trio.lowlevel import in_trio_task

from mesh.rpc import asyncio_bridge
from mesh.rpc import client_bridge as trio_bridge
from mesh.rpc.patience import STEADY, Pings

if TYPE_CHECKING:
    from concurrent.futures import Future

    from mesh.errors import MeshError
    from mesh.rpc.channel import Connection

type ReplyStream = trio_bridge.ReplyStream[Any] | asyncio_bridge.ReplyStream
type Many[T] = Iterable[T] | AsyncIterable[T]


def now() -> float:
    """Return the seconds of a monotonic clock. Under trio it is trio's, which a simulation makes virtual."""
    return trio.current_time() if in_trio_task() else time.monotonic()


async def sleep(seconds: float) -> None:
    """Let other tasks run for so long."""
    if in_trio_task():
        await trio.sleep(seconds)
    else:
        await asyncio.sleep(seconds)


async def wait_for(future: Future[None]) -> None:
    """Wait until another thread has completed the future."""
    bridged = trio_bridge.wait_for if in_trio_task() else asyncio_bridge.wait_for
    await bridged(future)


def reader(items: Many[Any], end: object) -> Callable[[], Awaitable[Any]]:
    """Return a function that gives the next item at each call, and then `end`."""
    if isinstance(items, AsyncIterable):
        return partial(anext, aiter(items), end)
    iterator = iter(items)

    async def read() -> Any:
        return next(iterator, end)

    return read


async def meet(connection: Connection) -> None:
    """Identify the peer and measure the round trip, unless that is done. Raises MeshError."""
    bridged = trio_bridge.meet if in_trio_task() else asyncio_bridge.meet
    await bridged(connection)


async def unary(
    connection: Connection, method: str, request: Any, what: str, deadline_s: float, *, pings: Pings = STEADY
) -> Any:
    """Call the gRPC method of this name and return its reply. Raises MeshError, which names the call `what`."""
    await meet(connection)
    bridged = trio_bridge.unary if in_trio_task() else asyncio_bridge.unary
    return await bridged(connection, getattr(connection.stub_with(pings), method), request, what, deadline_s)


async def open_stream(
    connection: Connection, method: str, request: Any, deadline_s: float | None = None, *, pings: Pings = STEADY
) -> ReplyStream:
    """Start a call of the streaming gRPC method of this name, and return its replies. Raises MeshError."""
    await meet(connection)
    call = connection.begin(getattr(connection.stub_with(pings), method), request, timeout=deadline_s)
    return trio_bridge.ReplyStream(call) if in_trio_task() else asyncio_bridge.ReplyStream(call)


async def explained(connection: Connection, error: MeshError) -> MeshError:
    """Return `error`, or for an unanswered call an error that gives the cause."""
    bridged = trio_bridge.explained if in_trio_task() else asyncio_bridge.explained
    return await bridged(connection, error)
