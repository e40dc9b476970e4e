"""Buffers the peer's recent log messages and events, for clients that read or follow them."""

from __future__ import annotations

import heapq
import logging
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager, suppress
from itertools import islice, takewhile
from threading import Lock
from typing import Any, Final

import trio

from mesh.common.logs import REQUEST_LOG, document

#: The capacity of a buffer, in messages of some hundred bytes each.
KEPT: Final = 2000

#: A message with its number.
_Entry = tuple[int, dict[str, Any]]


class MessageLog:
    """Ring buffers of recent messages that readers can follow. Create it in trio; any thread may add.

    The lines of requests have a buffer of their own, so that those of a busy peer push no other message out.
    """

    def __init__(self) -> None:
        self._messages: deque[_Entry] = deque(maxlen=KEPT)
        self._requests: deque[_Entry] = deque(maxlen=KEPT)
        self._count = 0
        self._adding = Lock()
        self._more = trio.Event()
        self._token = trio.lowlevel.current_trio_token()

    def add(self, message: dict[str, Any]) -> None:
        """Append a JSON-serialisable message, and wake the followers."""
        with self._adding:
            buffer = self._requests if message.get("from") == REQUEST_LOG else self._messages
            buffer.append((self._count, message))
            self._count += 1
        with suppress(trio.RunFinishedError):
            self._token.run_sync_soon(self._wake, idempotent=True)

    def _wake(self) -> None:
        more, self._more = self._more, trio.Event()
        more.set()

    async def read(self, last: int, *, follow: bool) -> AsyncGenerator[dict[str, Any]]:
        """Yield `last` recent messages, oldest first. With `follow`, then yield every new one, without end.

        The lines of requests take the place of at most half of the `last` other messages.
        """
        more = self._more
        with self._adding:
            seen, found = self._count, self._latest(max(0, last))
        while True:
            for _, each in found:
                yield each
            if not follow:
                return
            if self._count == seen:
                await more.wait()
            more = self._more
            with self._adding:
                seen, found = self._count, self._since(seen)

    def _latest(self, count: int) -> list[_Entry]:
        reserved = min(len(self._messages), (count + 1) // 2)
        requests = islice(reversed(self._requests), count - reserved)
        return list(islice(heapq.merge(reversed(self._messages), requests, reverse=True), count))[::-1]

    def _since(self, number: int) -> list[_Entry]:
        newest_first = heapq.merge(reversed(self._messages), reversed(self._requests), reverse=True)
        return list(takewhile(lambda entry: entry[0] >= number, newest_first))[::-1]


class _Handler(logging.Handler):
    def __init__(self, messages: MessageLog) -> None:
        super().__init__()
        self._messages = messages

    def emit(self, record: logging.LogRecord) -> None:
        self._messages.add(document(record))


@asynccontextmanager
async def open_log() -> AsyncIterator[MessageLog]:
    """Yield a MessageLog that collects the log records of the block, in the form of `mesh.common.logs.document`."""
    messages, root = MessageLog(), logging.getLogger()
    handler = _Handler(messages)
    root.addHandler(handler)
    try:
        yield messages
    finally:
        root.removeHandler(handler)
