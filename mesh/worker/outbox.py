"""Writes a worker's events to its daemon, and batches tokens that come faster than anybody reads.

Each write wakes the daemon, its helper and the client, and that costs more than what they do for a token.
A request's first token and its last one never wait.
"""

from __future__ import annotations

import math
import os
import select
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

from mesh.protocol.serialization import encode
from mesh.protocol.worker import Event, TokenEvent

#: The longest that a token waits for later ones: in a step of one request, more for each further one, and at the most.
#: Tokens that come further apart do not wait.
HOLD_S, HOLD_EACH_S, LONGEST_HOLD_S = 0.025, 0.002, 0.1
#: The first token of an answer that may wait, since a short answer may end at a stop string, which only the daemon
#: sees. The requests of a step share this number.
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
        self._token_at, self._hold_s = -math.inf, HOLD_S

    def put(self, *events: Event) -> None:
        """Write events, in order for each request. Blocks while the pipe is full, since the daemon does not read."""
        with self._lock:
            now, tokens = self._clock(), [each for each in events if isinstance(each, TokenEvent)]
            waiting = self._may_wait(tokens, now) if len(tokens) == len(events) else set()
            urgent = {each.request for each in tokens} - waiting
            due = [(each, at) for each, at in self._held if each.request in urgent or not waiting]
            self._held = [(each, at) for each, at in self._held if waiting and each.request not in urgent]
            self._held += [(each, now) for each in tokens if each.request in waiting]
            if self._held:
                self._is_holding.set()
            else:
                self._is_holding.clear()
            held = [replace(each, timings=each.timings | {"held_s": now - at}) for each, at in due]
            new = [each for each in tokens if each.request in urgent] if waiting else events
            self._write(b"".join(map(encode, (*held, *new))))

    def _may_wait(self, tokens: Sequence[TokenEvent], now: float) -> set[str]:
        """The requests whose tokens of one step may wait."""
        if not (requests := {each.request for each in tokens}):
            return requests
        self._hold_s = min(HOLD_S + HOLD_EACH_S * (len(requests) - 1), LONGEST_HOLD_S)
        is_fast, self._token_at = now - self._token_at < self._hold_s, now
        first_held = max(1, FIRST_HELD // len(requests))
        urgent = {each.request for each in tokens if each.index < first_held or each.finish_reason}
        return requests - urgent if is_fast else set()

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
            time.sleep(self._hold_s)
            self.put()

    def _write(self, data: bytes) -> None:
        view = memoryview(data)
        try:
            while view:
                view = view[os.write(self._descriptor, view) :]
        except OSError:
            self._on_closed()
