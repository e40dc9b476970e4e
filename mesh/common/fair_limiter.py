"""Shares scarce resources, such as the processes that inspect models, fairly between callers.

A context variable identifies the caller that a task works for. It is set when a call is authenticated, and every task
that the call starts inherits it. So a job's work counts for its submitter for the job's lifetime.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from contextvars import ContextVar

import trio

#: The caller that this task works for, by kind and name. Empty for the peer itself.
working_for: ContextVar[str] = ContextVar("working_for", default="")


class FairLimiter:
    """A semaphore with `places` slots that is fair between callers.

    One caller may hold all slots but one, so that its slow work does not block the others. A free slot goes to the
    caller that holds the fewest, and among those to the one that has waited longest.
    """

    def __init__(self, places: int) -> None:
        self._free = places
        self._maximum = max(1, places - 1)
        self._held: Counter[str] = Counter()
        self._waiting: dict[trio.Event, str] = {}

    async def acquire(self) -> str:
        """Wait for a slot. Returns the current caller, to pass to `release`."""
        caller, turn = working_for.get(), trio.Event()
        self._waiting[turn] = caller
        self._fill()
        try:
            await turn.wait()
        except trio.Cancelled:
            if self._waiting.pop(turn, None) is None:
                self.release(caller)
            raise
        return caller

    def try_acquire(self) -> str | None:
        """As `acquire`, but return None instead of waiting. Whoever waits beside a free slot may not have it."""
        caller = working_for.get()
        if not self._free or self._held[caller] >= self._maximum:
            return None
        self._held[caller] += 1
        self._free -= 1
        return caller

    def release(self, caller: str) -> None:
        """Release one of `caller`'s slots."""
        self._free += 1
        self._held[caller] -= 1
        if not self._held[caller]:
            del self._held[caller]
        self._fill()

    @asynccontextmanager
    async def place(self) -> AsyncIterator[None]:
        """Hold a slot for the duration of the block."""
        caller = await self.acquire()
        try:
            yield
        finally:
            self.release(caller)

    def _fill(self) -> None:
        """Give free slots to waiting callers."""
        while self._free:
            may = [turn for turn, caller in self._waiting.items() if self._held[caller] < self._maximum]
            if not may:
                return
            turn = min(may, key=lambda turn: self._held[self._waiting[turn]])
            self._held[self._waiting.pop(turn)] += 1
            self._free -= 1
            turn.set()
