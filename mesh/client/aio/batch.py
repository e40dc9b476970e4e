"""Runs many requests side by side for either client, as tasks in the loop of `mesh.rpc.loop`.

The caller's thread reads the prompts and takes the results, because an iterable may be bound to its thread, as a
database's cursor is. The requests go on while the caller is busy with a result.
"""

from __future__ import annotations

import asyncio
import heapq
import math
import time
from collections import deque
from concurrent.futures import Future
from contextlib import closing
from dataclasses import dataclass, field
from itertools import count
from typing import TYPE_CHECKING, Final

from mesh.client.aio.stream import Stream
from mesh.client.backoff import Window
from mesh.errors import MeshError, PeerBusy, QuotaExceeded
from mesh.protocol.values import Collected
from mesh.rpc import in_task
from mesh.rpc.loop import shared_loop

if TYPE_CHECKING:
    from mesh.client.base import ClientBase
    from mesh.wire.v1 import mesh_pb2 as pb

#: The most requests that a batch has at its peer, of the 512 that a peer takes from one user.
WIDEST: Final = 384
#: The same inside a task, whose process may have 256 calls.
WIDEST_IN_TASK: Final = 128
#: How far a batch reads beyond the result that its caller waits for, so that one long answer leaves no ring idle.
AHEAD: Final = 4096
#: The most bytes in the requests that have not ended. A peer holds twice as many for one user.
AHEAD_BYTES: Final = 32 << 20


@dataclass(order=True, slots=True)
class _Item:
    """One request of a batch. Its `outcome` is None until it has ended."""

    number: int
    request: pb.GenerateRequest | None = field(default=None, compare=False)
    size_bytes: int = field(default=0, compare=False)
    outcome: Collected | Exception | None = field(default=None, compare=False)


class Batch:
    """Requests that are sent as a `Window` allows, and whose outcomes are taken in order. One caller uses it."""

    def __init__(self, client: ClientBase, idle_timeout_s: float, widest: int = WIDEST) -> None:
        self._widest = widest if in_task.credentials is None else min(widest, WIDEST_IN_TASK)
        self._loop = shared_loop()
        self._numbers = count()
        self._items: deque[_Item] = deque()
        self._added = self._added_bytes = 0
        self._sender = _Sender(client, idle_timeout_s, self._widest)

    def __len__(self) -> int:
        return len(self._items)

    @property
    def ended(self) -> int:
        """How many requests have ended."""
        return self._sender.ended

    @property
    def has_room(self) -> bool:
        """Whether the batch wants another request. It keeps some ready beyond the window."""
        return (
            len(self._items) < AHEAD
            and self._added - self._sender.ended < 2 * self._widest
            and self._added_bytes - self._sender.ended_bytes < AHEAD_BYTES
        )

    @property
    def has_outcome(self) -> bool:
        """Whether the oldest request has ended, so that `take` may be called."""
        return bool(self._items) and self._items[0].outcome is not None

    def add(self, request: pb.GenerateRequest | MeshError) -> None:
        """Append a request, or the error that stands in its place."""
        item = _Item(next(self._numbers))
        self._items.append(item)
        self._added += 1
        if isinstance(request, MeshError):
            self._loop.call_soon_threadsafe(self._sender.end, item, request)
        else:
            item.request, item.size_bytes = request, request.ByteSize()
            self._added_bytes += item.size_bytes
            self._loop.call_soon_threadsafe(self._sender.queue, item)

    def take(self) -> Collected | MeshError:
        """Remove the oldest request, and return its outcome. Raises what is no fault of the request or the mesh."""
        outcome = self._items.popleft().outcome
        if isinstance(outcome, Collected | MeshError):
            return outcome
        assert outcome is not None
        raise outcome

    def next_end(self, ended: int) -> Future[None]:
        """Return a future that is done once more than `ended` requests have ended."""
        waiter = Future[None]()
        waiter.set_running_or_notify_cancel()  # so that a cancelled caller leaves it to the loop
        self._sender.waiter = waiter  # only now, because the loop may finish it at once
        if self._sender.ended > ended:
            self._loop.call_soon_threadsafe(self._sender.wake)
        return waiter

    def close(self) -> None:
        """Cancel the requests that have not ended."""
        self._loop.call_soon_threadsafe(self._sender.close)


class _Sender:
    """The half of a `Batch` that runs in the loop. The caller's thread only reads the counts, and sets `waiter`."""

    def __init__(self, client: ClientBase, idle_timeout_s: float, widest: int) -> None:
        self.client = client
        self.idle_timeout_s = idle_timeout_s
        self.ended = self.ended_bytes = 0
        self.waiter: Future[None] | None = None
        #: When any request last got on.
        self.progress_at = -math.inf
        self._window = Window(widest, idle_timeout_s, client._chance_of_pauses)
        #: A heap, so that a request which was refused keeps its place.
        self._unsent: list[_Item] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._timer: asyncio.TimerHandle | None = None

    def queue(self, item: _Item) -> None:
        heapq.heappush(self._unsent, item)
        self._send()

    def end(self, item: _Item, outcome: Collected | Exception) -> None:
        item.request, item.outcome = None, outcome
        self.ended_bytes += item.size_bytes
        self.ended += 1
        self.wake()

    def wake(self) -> None:
        if (waiter := self.waiter) is not None and not waiter.done():
            waiter.set_result(None)

    def close(self) -> None:
        self._unsent.clear()
        for task in self._tasks:
            task.cancel()
        self._send()

    def _send(self) -> None:
        """Start the requests for which the window has room, and come back when it opens."""
        now = time.monotonic()
        while self._unsent and self._window.take(now):
            self._tasks.add(task := asyncio.create_task(self._run(heapq.heappop(self._unsent))))
            task.add_done_callback(self._tasks.discard)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._unsent and now < self._window.opens_at:
            self._timer = asyncio.get_running_loop().call_later(self._window.opens_at - now, self._send)

    async def _run(self, item: _Item) -> None:
        assert item.request is not None
        item.request.ClearField("request")  # after a refusal it is a new request, and resumes nothing
        item.request.ClearField("received")
        try:
            with closing(_BatchStream(self, item.request)) as stream:
                async for _ in stream:
                    pass
        except (PeerBusy, QuotaExceeded) as error:
            if self._window.note_refusal(error, time.monotonic()):
                heapq.heappush(self._unsent, item)
            else:
                self.end(item, error.with_traceback(None))
        except Exception as error:
            self._window.note_end(time.monotonic())
            self.end(item, error.with_traceback(None) if isinstance(error, MeshError) else error)
        else:
            self._window.note_end(time.monotonic())
            self.end(item, stream._collected)
        self._send()


class _BatchStream(Stream):
    """A stream that may wait behind the others of its batch for as long as they get on, and leaves refusals to it."""

    def __init__(self, sender: _Sender, request: pb.GenerateRequest) -> None:
        super().__init__(sender.client, request, sender.idle_timeout_s)
        self._sender = sender

    def _note_progress(self) -> None:
        super()._note_progress()
        self._sender.progress_at = time.monotonic()

    def _deadline(self) -> float:
        return max(super()._deadline(), self._sender.progress_at + self._idle_timeout_s)

    def _pause_if_busy_s(self, error: MeshError) -> float | None:
        return None
