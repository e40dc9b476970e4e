"""Connects gRPC's threads to a user's asyncio loop, as `client_bridge` connects them to trio.

Cancelling an asyncio task cancels its RPC, so the peer notices. Nothing here blocks the loop.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

import grpc

from mesh.rpc.errors import Unanswered
from mesh.rpc.loop_channel import forward

if TYPE_CHECKING:
    from mesh.errors import MeshError
    from mesh.rpc.channel import Connection


async def unary(connection: Connection, method: Any, request: Any, what: str, deadline_s: float) -> Any:
    """Make a unary call, as `Connection.ask` does. Cancelling the task cancels the call."""
    call = connection.begin(method.future, request, timeout=connection.timeout_s(request, deadline_s))
    try:
        await wait_for(call)
    except asyncio.CancelledError:
        call.cancel()
        raise
    return connection.reply_of(call, what, deadline_s)


async def wait_for(future: Any) -> None:
    """Wait until another thread has completed a call or a future. Cancelling the task leaves that as it is."""
    loop = asyncio.get_running_loop()
    done = asyncio.Event()
    future.add_done_callback(lambda _: _schedule(loop, done.set))
    await done.wait()


async def meet(connection: Connection) -> None:
    """Run `Connection.meet` in a thread, to identify the peer and open the channel."""
    if not connection.met:
        await asyncio.to_thread(connection.meet)


async def explained(connection: Connection, error: MeshError) -> MeshError:
    """Run `Connection.explained` in a thread, to diagnose an unanswered call."""
    if not isinstance(error, Unanswered):
        return error
    return await asyncio.to_thread(connection.explained, error)


class ReplyStream:
    """Receives the messages of a server-streaming call in asyncio."""

    def __init__(self, call: Any) -> None:
        self._call = call
        #: The messages, and after them the call's error or None.
        self._queue = asyncio.Queue[Any]()
        self.is_closed = False
        # Nothing must keep `self` alive: dropping the last reference is what cancels a forgotten stream.
        deliver = partial(_deliver, call, asyncio.get_running_loop(), self._queue)
        forward(call, deliver, deliver)

    async def receive(self, idle_s: float = math.inf) -> Any:
        """Wait for the next message. Returns None at the end of the stream, or after `close`.

        Raises TimeoutError after `idle_s` seconds of silence, `grpc.RpcError` if the call failed.
        """
        if self.is_closed:
            return None
        try:
            async with asyncio.timeout(idle_s if idle_s < math.inf else None):
                item = await self._queue.get()
        except asyncio.CancelledError:
            self.close()
            raise
        if self.is_closed:  # another task has closed it meanwhile
            return None
        if item is None or isinstance(item, grpc.RpcError):
            self._queue.put_nowait(item)  # a further read meets the same end
        if isinstance(item, grpc.RpcError):
            raise item
        return item

    def close(self) -> None:
        """Cancel the call if it still runs, which also wakes a waiting reader. May be called twice."""
        self.is_closed = True
        self._call.cancel()

    def __del__(self) -> None:
        self._call.cancel()


def _deliver(call: Any, loop: asyncio.AbstractEventLoop, queue: asyncio.Queue[Any], item: object) -> None:
    """Put a call's message or end into the queue, from any thread. If the loop has ended, cancel the call."""
    if not _schedule(loop, queue.put_nowait, item):
        call.cancel()


def _schedule(loop: asyncio.AbstractEventLoop, function: Callable[..., object], *arguments: object) -> bool:
    """Have the loop call a function, from another thread. Returns False if the loop is closed."""
    try:
        loop.call_soon_threadsafe(function, *arguments)
    except RuntimeError:
        return False
    return True
