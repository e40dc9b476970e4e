"""Connects gRPC's threads to trio: a unary call as an awaitable, a server's stream as a channel.

Cancelling a trio task cancels its RPC, so the peer notices. Nothing here blocks the trio thread: starting and
cancelling a call only pass work to gRPC's own threads.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, runtime_checkable

import grpc
import trio

from mesh.rpc.errors import Unanswered
from mesh.rpc.loop_channel import forward

if TYPE_CHECKING:
    from mesh.errors import MeshError
    from mesh.rpc.channel import Connection


#: Replaces an infinite timeout: a cancel scope for each message would cost more than the message itself.
_NEVER = nullcontext()


async def unary(connection: Connection, method: Any, request: Any, what: str, deadline_s: float) -> Any:
    """Make a unary call from trio, as `Connection.call` does. Cancelling the task cancels the call."""
    await trio.lowlevel.checkpoint_if_cancelled()
    call = connection.begin(method.future, request, timeout=connection.timeout_s(request, deadline_s))
    try:
        await wait_for(call)
    except trio.Cancelled:
        call.cancel()
        raise
    return connection.reply_of(call, what, deadline_s)


async def wait_for(future: Any) -> None:
    """Wait until another thread has completed a call or a future. Cancelling the task leaves that as it is."""
    done = trio.Event()
    soon = _soon(trio.lowlevel.current_trio_token())
    future.add_done_callback(lambda _: soon(done.set))
    await done.wait()


async def meet(connection: Connection) -> None:
    """Run `Connection.meet` in a thread, to identify the peer and open the channel without blocking trio."""
    if not connection.met:
        await trio.to_thread.run_sync(connection.meet, abandon_on_cancel=True)


async def explained(connection: Connection, error: MeshError) -> MeshError:
    """Run `Connection.explained` in a thread, to diagnose an unanswered call without blocking trio."""
    if not isinstance(error, Unanswered):
        return error
    return await trio.to_thread.run_sync(connection.explained, error, abandon_on_cancel=True)


@runtime_checkable
class HandsOver(Protocol):
    """A streaming call that delivers its messages through callbacks in trio's own thread, as a simulated one does."""

    def hand_over(self, on_message: Callable[[Any], None], on_end: Callable[[grpc.RpcError | None], None]) -> None:
        """Register callbacks: `on_message` for each message, and `on_end` with the call's error or None."""
        ...


class ReplyStream[M]:
    """Receives the messages of a server-streaming call in trio."""

    def __init__(self, call: Any) -> None:
        self._call = call
        send, self._receive = trio.open_memory_channel[M](math.inf)
        self._failures: list[grpc.RpcError] = []
        self.is_closed = False
        # Nothing must keep `self` alive: dropping the last reference is what cancels a forgotten stream.
        on_message, on_end = partial(_deliver, send), partial(_end, send, self._failures)
        if isinstance(call, HandsOver):
            call.hand_over(on_message, on_end)
        else:
            soon = _soon(trio.lowlevel.current_trio_token())
            forward(call, partial(soon, on_message), partial(soon, on_end))

    async def receive(self, idle_s: float = math.inf) -> M | None:
        """Wait for the next message. Returns None at the end of the stream, or after `close`.

        Raises TimeoutError after `idle_s` seconds of silence, `grpc.RpcError` if the call failed.
        """
        try:
            with trio.move_on_after(idle_s) if idle_s < math.inf else _NEVER:
                return await self._receive.receive()
        except trio.Cancelled:
            self.close()
            raise
        except trio.EndOfChannel, trio.ClosedResourceError:
            if self._failures and not self.is_closed:
                raise self._failures[0] from None
            return None
        raise TimeoutError

    def close(self) -> None:
        """Cancel the call if it still runs. May be called twice."""
        self.is_closed = True
        self._receive.close()
        self._call.cancel()

    def __del__(self) -> None:
        self._call.cancel()


def _end(send: trio.MemorySendChannel[Any], failures: list[grpc.RpcError], error: grpc.RpcError | None) -> None:
    if error is not None:
        failures.append(error)
    send.close()


def _deliver(send: trio.MemorySendChannel[Any], message: Any) -> None:
    try:
        send.send_nowait(message)
    except trio.BrokenResourceError:
        pass  # the reader has closed; an exception here would bring trio down


def _soon(token: trio.lowlevel.TrioToken) -> Callable[..., None]:
    """Return a function that schedules a callback in trio from another thread, or does nothing once trio has ended."""

    def soon(function: Callable[..., object], *args: object) -> None:
        try:
            token.run_sync_soon(function, *args)
        except trio.RunFinishedError:
            pass

    return soon
