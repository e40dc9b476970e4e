"""HTTP client connections that batch their writes: all data of one event loop iteration is written right after it.

A write wakes the client up, and if other cores are asleep that costs more than all other work for a token here. So each
connection makes one write for everything that is ready, and the writes of all connections follow each other at once:
only the first one pays for waking a core.
"""

from __future__ import annotations

import os
import ssl
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any

import trio
from starlette.types import Message, Scope

#: The most bytes that a connection buffers in one event loop iteration.
_UNSENT_BYTES = 64 << 10
#: How long a client may read nothing of a response.
_STALLED_S = 20.0
#: How long requests may go on after their client has closed its end.
_GONE_S = 5.0
#: What a stream raises once either end has closed it.
_CLOSED = trio.BrokenResourceError, trio.ClosedResourceError


class HttpConnection(trio.abc.HalfCloseableStream):
    """A client's TCP stream with batched writes. Several tasks may send.

    Serve it inside the cancel scope `life`. That scope is cancelled when a send fails, when the client reads nothing
    for `_STALLED_S`, and when the client has closed its end; open requests then get `_GONE_S` to finish. Otherwise
    hypercorn would keep the connection, and an HTTP/2 connection for ever.
    """

    def __init__(self, stream: trio.SocketStream, outbox: WriteBatcher) -> None:
        self.socket = stream.socket
        self.life = trio.CancelScope()
        self._stream = stream
        self._outbox = outbox
        self._unsent = bytearray()
        self._waits = trio.Lock()
        self._requests = 0
        self.is_gone = False
        self._while_here: set[trio.CancelScope] = set()

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Queue data for sending. Waits only if the client has not read earlier data."""
        if self.behind:
            await self.finish()
        self.send(data)

    def send(self, data: bytes | bytearray | memoryview) -> None:
        """Queue data without yielding to other tasks. Call this only while `behind` is false, as it applies no
        backpressure.
        """
        if not self._unsent:
            self._outbox.add(self)
        self._unsent += data

    @property
    def behind(self) -> bool:
        """Whether earlier data still waits for the client, so that senders must wait (backpressure)."""
        return self._waits.locked() or len(self._unsent) > _UNSENT_BYTES

    def write(self) -> bool:
        """Write as much as the kernel accepts without blocking. Returns whether the buffer is empty, as it nearly
        always is.
        """
        if self._unsent and not self._waits.locked():
            try:
                del self._unsent[: os.write(self.socket.fileno(), self._unsent)]
            except OSError:
                pass  # the client is slow, or has gone: `finish` tells which
        return not self._unsent

    async def finish(self) -> None:
        """Flush the buffer, waiting for the client. Ends the connection if the client stalls or is gone."""
        async with self._waits:
            while self._unsent:
                data, self._unsent = self._unsent, bytearray()
                taken = False
                # Shielded, because a partial message would corrupt the following ones.
                with trio.move_on_after(_STALLED_S, shield=True), suppress(*_CLOSED):
                    await self._stream.send_all(data)
                    taken = True
                if not taken:
                    self.life.cancel()
                    return

    async def wait_send_all_might_not_block(self) -> None:
        """Wait until the send buffer is flushed. Part of trio's stream interface."""
        await self.finish()

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        """Read bytes from the client. At the end of the stream, or on an error, the client is marked as gone."""
        data: bytes | bytearray = b""
        try:
            data = await self._stream.receive_some(max_bytes)
        finally:
            if not data:
                self.note_gone()
        return data

    def note_gone(self) -> None:
        """Record that the client has closed its end."""
        self.is_gone = True
        for scope in self._while_here:
            scope.cancel()
        self._end()

    @contextmanager
    def until_gone(self) -> Iterator[None]:
        """Cancel the block when the client has closed its end."""
        with trio.CancelScope() as scope:
            if self.is_gone:
                scope.cancel()
            self._while_here.add(scope)
            try:
                yield
            finally:
                self._while_here.remove(scope)

    @contextmanager
    def request(self) -> Iterator[None]:
        """Count a request as open during the block, so that a half-closed connection stays up for it."""
        self._requests += 1
        try:
            yield
        finally:
            self._requests -= 1
            self._end()

    def _end(self) -> None:
        if self.is_gone:
            left_s = _GONE_S if self._requests else 0.0
            self.life.deadline = min(self.life.deadline, trio.current_time() + left_s)

    async def send_eof(self) -> None:
        """Flush the send buffer, then close the sending half of the TCP connection."""
        await self._flush()
        await self._stream.send_eof()

    async def hang_up(self) -> None:
        """Send what is buffered, and end the connection whatever the client still sends."""
        with suppress(*_CLOSED):
            await self.send_eof()
        self.life.cancel()

    async def aclose(self) -> None:
        """Flush the send buffer, then close the TCP connection."""
        try:
            await self._flush()
        finally:
            await self._stream.aclose()

    async def _flush(self) -> None:
        if not self.write() or self.behind:
            await self.finish()


class TlsConnection:
    """The `trio.SSLStream` around a connection. A client may end its TLS first, and then nobody reads TCP's end."""

    def __init__(self, connection: HttpConnection, context: ssl.SSLContext) -> None:
        self.stream = trio.SSLStream(connection, context, server_side=True, https_compatible=True)
        self._connection = connection

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        """Read decrypted bytes. At the end of the stream the client is marked as gone."""
        if not (data := await self.stream.receive_some(max_bytes)):
            self._connection.note_gone()
        return data

    def __getattr__(self, name: str) -> Any:
        return getattr(self.stream, name)  # trio allows no subclass


class WriteBatcher(trio.abc.Instrument):
    """A trio instrument that flushes connections at the end of each event loop iteration, before the loop waits.

    A task would need an iteration of its own, which costs half as much as a token.
    """

    def __init__(self, nursery: trio.Nursery) -> None:
        """Create the batcher. `nursery` runs the tasks that flush connections with slow clients."""
        self._nursery = nursery
        self._token = trio.lowlevel.current_trio_token()
        self._connections: list[HttpConnection] = []

    @classmethod
    @asynccontextmanager
    async def open(cls) -> AsyncIterator[WriteBatcher]:
        """Install a batcher in the running trio loop for the duration of the block, and yield it."""
        async with trio.open_nursery() as nursery:
            outbox = cls(nursery)
            trio.lowlevel.add_instrument(outbox)
            try:
                yield outbox
            finally:
                trio.lowlevel.remove_instrument(outbox)
                nursery.cancel_scope.cancel()

    def add(self, connection: HttpConnection) -> None:
        """Schedule a connection to be flushed at the end of this event loop iteration."""
        self._connections.append(connection)

    def before_io_wait(self, timeout: float) -> None:
        """Flush the scheduled connections. trio calls this hook just before its event loop waits for I/O."""
        if self._connections:
            connections, self._connections = self._connections, []
            for connection in connections:
                # the loop has already chosen its timeout, so it must be woken to start a task
                if not connection.write():
                    self._token.run_sync_soon(self._nursery.start_soon, connection.finish)


class ChunkedWriter:
    """Writes HTTP/1.1 chunks (RFC 9112, 7.1) straight to a connection, bypassing hypercorn. Several tasks may write.

    hypercorn spends 0.1 ms on each chunk, which is most of what a token costs the HTTP port. It still begins and ends
    each response; between the two it writes nothing to an HTTP/1.1 connection.
    """

    def __init__(self, stream: trio.abc.SendStream) -> None:
        """Create a writer for `stream`, which is the client's connection or the TLS stream around it."""
        self._stream = stream
        self._lock = trio.Lock()

    async def write(self, piece: bytes) -> None:
        """Write one chunk. A disconnected client is ignored here; the task that reads the connection notices it."""
        chunk = b"%x\r\n%b\r\n" % (len(piece), piece)
        if isinstance(self._stream, HttpConnection) and not self._stream.behind:
            self._stream.send(chunk)
            return
        try:
            async with self._lock:
                await self._stream.send_all(chunk)
        except _CLOSED:
            pass


def are_chunked(scope: Scope, start: Message) -> bool:
    """Whether the HTTP response that begins with the ASGI message `start` uses chunked transfer encoding."""
    headers: Iterable[tuple[bytes, bytes]] = start.get("headers", ())
    sized = any(name.lower() == b"content-length" for name, _ in headers)
    return scope["http_version"] == "1.1" and scope["method"] != "HEAD" and start["status"] == 200 and not sized
