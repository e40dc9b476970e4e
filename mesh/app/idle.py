"""Runs background work while the site is idle, and cancels it as soon as a job needs the devices."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import trio

#: How often to check whether a job needs the devices.
LOOK_S: Final = 0.5


async def rest(busy: Callable[[], bool], rest_s: float) -> None:
    """Wait until the devices have been idle for `rest_s`. `busy()` returns whether jobs load or compute here."""
    since = trio.current_time()
    while trio.current_time() < since + rest_s:
        await trio.sleep(LOOK_S)
        if busy():
            since = trio.current_time()


async def unless_busy[T](busy: Callable[[], bool], work: Callable[[], Awaitable[T]]) -> T | None:
    """Run `work` and return its result, or cancel it and return None as soon as `busy()` is true."""
    found: T | None = None

    async def watch() -> None:
        while True:
            await trio.sleep(LOOK_S)
            if busy():
                nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch)
        found = await work()
        nursery.cancel_scope.cancel()
    return found
