"""Writes a worker's events to its daemon, and batches tokens that come faster than anybody reads.

Each write wakes the daemon, its helper and the client, and that costs more than what they do for a token.
A request's first tokens and its last one never wait.
"""

from __future__ import annotations

import math
import os
import select
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from mesh.protocol.serialization import encode
from mesh.protocol.worker import Event, TokenEvent

#: The longest that a token waits for later ones. Tokens that come further apart do not wait.
HOLD_S: Final = 0.025
#: The first token of an answer that may wait. A short answer may end at a stop string, which only the daemon sees.
FIRST_HELD: Final = 32


class EventQueue:
    """Writes events to the daemon's pipe, from any thread. Calls `on_closed` if the daemon is gone."""

    def __init__(
        self, descriptor: int, on_closed: Callable[[], object], clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._descriptor, self._on_closed, self._clock = descriptor, on_closed, clock
        self._lock = threading.Lock()
        #: The tokens that wait, each with the time at which it came.
        self._held: list[tuple[TokenEvent, float]] = []
        self._is_holding = threading.Event()
        self._token_at = -math.inf

    def put(self, *events: Event) -> None:
        """Write events together, in order. Blocks while the pipe is full, which means that the daemon does not read."""
        with self._lock:
            now, tokens = self._clock(), [each for each in events if isinstance(each, TokenEvent)]
            is_fast = now - self._token_at < HOLD_S
            self._token_at = now if tokens else self._token_at
            if is_fast and 0 < sum(map(_may_wait, tokens)) == len(events):
                self._held += [(each, now) for each in tokens]
                self._is_holding.set()
                return
            held = [replace(each, timings=each.timings | {"held_s": now - at}) for each, at in self._held]
            self._held.clear()
            self._is_holding.clear()
            self._write(b"".join(map(encode, (*held, *events))))

    def offer(self, event: Event) -> None:
        """Write an event, but drop it if another thread is writing or the pipe is full. Used by the control thread."""
        if not self._lock.acquire(timeout=0.05):
            return
        try:
            if select.select((), (self._descriptor,), (), 0)[1]:
                self._write(encode(event))
        finally:
            self._lock.release()

    def run(self) -> None:
        """Write the tokens that have waited, for ever. This needs its own thread, since a step may take long."""
        while self._is_holding.wait():
            time.sleep(HOLD_S)
            self.put()

    def _write(self, data: bytes) -> None:
        view = memoryview(data)
        try:
            while view:
                view = view[os.write(self._descriptor, view) :]
        except OSError:
            self._on_closed()


def _may_wait(token: TokenEvent) -> bool:
    return token.index >= FIRST_HELD and not token.finish_reason
