"""Lets fetches that a ring needs go before those of spare copies."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import trio

from mesh.errors import ModelError


@dataclass(eq=False)
class _Spare:
    root: bytes
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    is_running: bool = False
    is_removed: bool = False


class FetchPriority:
    """Interrupts spare fetches while other work needs the line or the cache. They begin again with what they have."""

    def __init__(self) -> None:
        self._spares: list[_Spare] = []
        self._needed = 0
        self._changed = trio.Event()

    @asynccontextmanager
    async def needed(self) -> AsyncIterator[None]:
        """Keep spare fetches from running during the block. It begins once their last blocks are written."""
        self._needed += 1
        try:
            for spare in self._spares:
                spare.scope.cancel()
            while any(spare.is_running for spare in self._spares):
                await self._changed.wait()
            yield
        finally:
            self._needed -= 1
            self._change()

    async def spare[R](self, root: bytes, fetch: Callable[[], Awaitable[R]]) -> R:
        """Call `fetch` until one call ends uninterrupted. Raises its errors, or ModelError after `remove`."""
        self._spares.append(spare := _Spare(root))
        try:
            while not spare.is_removed:
                if self._needed:
                    await self._changed.wait()
                    continue
                spare.scope, spare.is_running = trio.CancelScope(), True
                with spare.scope:
                    return await fetch()
                spare.is_running = False
                self._change()
        finally:
            self._spares.remove(spare)
            self._change()
        raise ModelError("the spare copy was removed")

    def remove(self, roots: Collection[bytes]) -> None:
        """End the spare fetches of these models for good. Call it inside `needed`."""
        for spare in self._spares:
            spare.is_removed |= spare.root in roots

    def _change(self) -> None:
        self._changed.set()
        self._changed = trio.Event()
