"""Buffers the peer's recent log messages and events, for clients that read or follow them."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager, suppress
from threading import Lock
from typing import Any, Final

import trio

from mesh.common.logs import document

#: The capacity of a buffer, in messages of some hundred bytes each.
KEPT: Final = 2000


class MessageLog:
    """A ring buffer of recent messages that readers can follow. Create it in trio; any thread may add."""

    def __init__(self) -> None:
        self._messages: deque[dict[str, Any]] = deque(maxlen=KEPT)
        self._count = 0
        self._adding = Lock()
        self._more = trio.Event()
        self._token = trio.lowlevel.current_trio_token()

    def add(self, message: dict[str, Any]) -> None:
        """Append a JSON-serialisable message, and wake the followers."""
        with self._adding:
            self._messages.append(message)
            self._count += 1
        with suppress(trio.RunFinishedError):
            self._token.run_sync_soon(self._wake, idempotent=True)

    def _wake(self) -> None:
        more, self._more = self._more, trio.Event()
        more.set()

    async def read(self, last: int, *, follow: bool) -> AsyncGenerator[dict[str, Any]]:
        """Yield the `last` most recent messages, oldest first. With `follow`, then yield every new one, without end."""
        wanted = last
        while True:
            more = self._more
            with self._adding:
                seen, found = self._count, list(self._messages)[-wanted:] if wanted > 0 else []
            for each in found:
                yield each
            if not follow:
                return
            if self._count == seen:
                await more.wait()
            wanted = self._count - seen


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
