"""Connects gRPC's asyncio loop with the daemon's trio loop: each call is handled by a trio task.

Each loop has its own thread. The end of a call cancels its task, and a call ends only when its task has. Nothing here
waits in a thread, so an idle stream only costs the memory of its task.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any

import trio
from trio.lowlevel import TrioToken

from mesh.errors import JobCancelled, MeshError, PeerUnreachable

logger = logging.getLogger(__name__)

#: Items of a stream that were produced and not yet sent. Beyond this the producer waits.
STREAM_BUFFER = 64


class Outlet[Reply]:
    """A bounded queue that carries a stream of replies from a trio handler to gRPC's asyncio loop."""

    def __init__(self, token: TrioToken) -> None:
        """Create the queue. Call this in the asyncio loop; `token` identifies the producer's trio loop."""
        self._token = token
        self._loop = asyncio.get_running_loop()
        self._items: deque[Reply] = deque()
        self._idle: asyncio.Future[None] | None = None
        self._produced = 0  # counted by trio alone
        self._sent = 0  # counted by asyncio alone
        self._writable: trio.Event | None = None

    @property
    def full(self) -> bool:
        """Whether the reply queue is full, so that `send` would wait."""
        return self._produced - self._sent >= STREAM_BUFFER

    async def send(self, item: Reply) -> None:
        """Send an item, waiting while the buffer is full."""
        await trio.lowlevel.checkpoint_if_cancelled()
        while self.full:
            self._writable = writable = trio.Event()
            if self.full:  # checked again, because asyncio may have sent items before it could see `_writable`
                await writable.wait()
        self.send_nowait(item)

    def send_nowait(self, item: Reply) -> None:
        """Send an item even if the buffer is full. Check `full` first."""
        self._produced += 1
        _soon(self._loop, self._put, item)

    def _put(self, item: Reply) -> None:
        self._items.append(item)
        self._wake()

    def _wake(self) -> None:
        if self._idle is not None and not self._idle.done():
            self._idle.set_result(None)

    async def drain(self, write: Callable[[Reply], Awaitable[None]], ended: asyncio.Future[None]) -> None:
        """In asyncio, pass each queued reply to `write` until the producer has `ended`. Raises the producer's error."""
        ended.add_done_callback(lambda _: self._wake())
        while True:
            while self._items:
                await write(self._items.popleft())
                self._sent += 1
                if (writable := self._writable) is not None:
                    self._writable = None
                    _soon_in_trio(self._token, writable.set)
            if ended.done():
                return ended.result()
            self._idle = self._loop.create_future()
            await self._idle


class Bridge:
    """Runs async functions in trio for calls in asyncio. Every error is raised as a MeshError."""

    def __init__(self) -> None:
        """Call it inside `trio.run`: it stores the token of the running loop."""
        self._token = trio.lowlevel.current_trio_token()

    async def call[Reply](self, work: Callable[[], Awaitable[Reply]]) -> Reply:
        """Run `work` in trio and return its result."""
        task = _Task(self._token, work)
        try:
            return await task.result
        finally:
            await task.end()

    async def stream[Reply](
        self, produce: Callable[[Outlet[Reply]], Awaitable[None]], write: Callable[[Reply], Awaitable[None]]
    ) -> None:
        """Run a streaming RPC's trio handler `produce`, and pass each of its replies to `write` in asyncio."""
        outlet: Outlet[Reply] = Outlet(self._token)
        task = _Task(self._token, lambda: produce(outlet))
        try:
            await outlet.drain(write, task.result)
        finally:
            await task.end()


class _Task[Reply]:
    """An asyncio handle for a trio task. After awaiting `result`, call `end`, even if the wait was cancelled."""

    def __init__(self, token: TrioToken, work: Callable[[], Awaitable[Reply]]) -> None:
        self._token = token
        self._loop = asyncio.get_running_loop()
        self._work = work
        self._scope = trio.CancelScope()
        self.result: asyncio.Future[Reply] = self._loop.create_future()
        self._over = False
        self._gone: asyncio.Future[None] | None = None
        try:
            token.run_sync_soon(trio.lowlevel.spawn_system_task, self._run)
        except trio.RunFinishedError:
            self._settle(_stopping())

    async def _run(self) -> None:
        # Nothing may escape: an exception in a system task would end the daemon.
        answer: Any = _stopping()
        try:
            with self._scope:
                answer = await _answer(self._work)
            if self._scope.cancelled_caught:
                answer = JobCancelled("the caller disconnected")
        except Exception:
            # Another error from a cancelled nursery. It was raised in one group with the cancellation, which the scope
            # has removed.
            logger.exception("a call failed when its caller disconnected")
            answer = JobCancelled("the caller disconnected")
        finally:
            _soon(self._loop, self._settle, answer)

    def _settle(self, answer: Any) -> None:
        """Record the trio task's end and resolve `result`. Runs in asyncio."""
        self._over = True
        if self._gone is not None and not self._gone.done():
            self._gone.set_result(None)
        if self.result.done():  # nobody waits any more
            return
        if isinstance(answer, MeshError):
            self.result.set_exception(answer)
        else:
            self.result.set_result(answer)

    async def end(self) -> None:
        """Cancel the task if it still runs, and wait for its end."""
        if not self._over:
            self._gone = self._loop.create_future()
            _soon_in_trio(self._token, self._scope.cancel)
            await self._gone
        if not self.result.cancelled():
            self.result.exception()  # asyncio warns about exceptions that nobody has retrieved


def _stopping() -> PeerUnreachable:
    return PeerUnreachable("this peer is stopping")


async def _answer(work: Callable[[], Awaitable[Any]]) -> Any:
    """Await `work` and return its result. An exception is returned as a MeshError instead of being raised."""
    try:
        return await work()
    except MeshError as error:
        return error
    except Exception as error:
        logger.exception("a call failed")
        return MeshError(f"the peer failed: {type(error).__name__}: {error}")


def _soon(loop: asyncio.AbstractEventLoop, function: Callable[..., None], *args: Any) -> None:
    try:
        loop.call_soon_threadsafe(function, *args)
    except RuntimeError:
        pass  # the server has ended, and all calls with it


def _soon_in_trio(token: TrioToken, function: Callable[[], object]) -> None:
    try:
        token.run_sync_soon(function)
    except trio.RunFinishedError:
        pass  # the loop has ended, and all tasks with it
