"""Parallel TCP streams for bulk, on links where the round-trip time makes one connection too slow.

One connection carries at most one window per round trip: over 100 ms, Linux's default of 4 to 6 MiB is half a gigabit a
second, and a loss halts all of it. So bulk uses its own streams, eight at first and up to 32, depending on the
bandwidth-delay product and on losses. A stream with free capacity pulls the next piece. Pieces are numbered, and the
receiver reorders them. Unsent bytes in the kernel are limited (TCP_NOTSENT_LOWAT), so a slow stream holds little, and
the first connection stays free for small messages. Within a site there is one connection, which bulk shares with
everything else.

Flow control is credit-based. The sender may send `limit` bytes in total, and the receiver raises the limit as messages
are consumed. The window is what is consumed in four round trips. The usual rule is two (dynamic right-sizing, Fisk and
Feng 2001); the other two cover the pieces that queue behind a briefly stalled stream.
"""

from __future__ import annotations

import selectors
import socket
import time
from collections import deque
from typing import Protocol

from transport.base import BulkSource
from transport.bulk import PIECE_BYTES
from transport.tcp.adapt import FIRST_STREAMS, MOST_STREAMS, BulkController
from transport.tcp.bulk_stream import BULK, MAX_RECORD_BYTES, NUMBER, RECORD, BulkStream
from transport.tcp.info import TcpInfo
from transport.tickets import PendingTicket, flat, size_bytes

#: The min round-trip time at which extra streams are worth their sockets: a link between sites.
WIDE_RTT_S = 2e-3
_FIRST_WINDOW_BYTES, _MOST_WINDOW_BYTES = 64 << 20, 256 << 20
_TRIPS = 4
_AGAIN_S = 10.0
#: How long bulk waits for its own streams before it falls back to the first connection.
_APART_S = 1.0
_PRIMARY_PIECES = 4


class FirstConnection(Protocol):
    """The interface that a `Bundle` of bulk streams needs of its pipe's first (main) TCP connection."""

    @property
    def unsent(self) -> bool:
        """Whether the pipe's main TCP connection has queued bytes that the kernel has not accepted yet."""
        ...

    @property
    def small_messages(self) -> int:
        """The number of non-bulk messages sent and received so far."""
        ...

    def info(self) -> TcpInfo | None:
        """The kernel's statistics of the first connection; None until it is established."""
        ...

    def limit_first(self, bytes_per_s: int) -> None:
        """Cap the send rate of the pipe's first connection."""
        ...

    def queue(self, view: memoryview, ticket: PendingTicket | None) -> None:
        """Queue bytes for sending on the pipe's main TCP connection."""
        ...

    def flush(self) -> bool:
        """Send as many queued bytes as the kernel accepts. Return True if it accepted any."""
        ...

    def watch(self) -> None:
        """Update the events for which the pipe is registered with the selector."""
        ...

    def send_credit(self, limit_bytes: int) -> None:
        """Send a flow-control credit that lets the other end send up to `limit_bytes` of bulk data in total."""
        ...

    def open_streams(self, count: int) -> bool:
        """Open bulk streams until there are `count`. Return False if that is not possible now."""
        ...

    def bulk_arrived(self) -> None:
        """Called when bulk arrived or a stream ended, so that the pipe can check whether it has finished."""
        ...

    def broken(self, error: OSError | None) -> None:
        """Called when a stream failed, or ended in the middle of a piece."""
        ...

    def dishonest(self, what: str) -> None:
        """Called when the other end violated the protocol."""
        ...


class Bundle:
    """The set of a pipe's bulk streams, with the queueing, reordering and flow control for both directions."""

    def __init__(self, pipe: FirstConnection, selector: selectors.BaseSelector) -> None:
        self.selector = selector
        self._pipe = pipe
        self.streams: list[BulkStream] = []
        self._sources: deque[BulkSource] = deque()
        self._number = 0
        self._sent_bytes = 0
        self._limit_bytes = _FIRST_WINDOW_BYTES
        self._due = 0
        self._early: dict[int, memoryview] = {}
        self._arrived: deque[memoryview] = deque()
        self._held_bytes = 0
        self._taken_bytes = 0
        self._window_bytes = _FIRST_WINDOW_BYTES
        self._granted_bytes = _FIRST_WINDOW_BYTES
        self._mark = (time.monotonic(), 0)
        self.adapting = BulkController(self)
        self._apart_by = 0.0

    # -- sending

    @property
    def ready(self) -> bool:
        """Whether a piece of a bulk message is waiting, and the receiver's flow-control credit allows sending it."""
        return bool(self._sources) and self._sent_bytes < self._limit_bytes

    @property
    def sending(self) -> bool:
        """Whether any bulk (low-priority) data is still waiting to be transmitted."""
        return bool(self._sources) or any(stream.unsent for stream in self.streams if stream.open)

    @property
    def pending_bytes(self) -> int:
        """Bytes of bulk that the kernel has not accepted yet."""
        waiting = sum(source.left_bytes for source in self._sources)
        return waiting + sum(stream.out_bytes for stream in self.streams if stream.open)

    @property
    def missing_bytes(self) -> int:
        """Bytes outstanding of partly received pieces."""
        return sum(stream.missing_bytes for stream in self.streams)

    @property
    def bytes_per_s(self) -> float:
        """The combined delivery rate of all streams."""
        return self.adapting.bytes_per_s

    @property
    def sent_pieces(self) -> int:
        """The number of bulk pieces sent so far, which the pipe reports to the other end when it closes."""
        return self._number

    def add(self, source: BulkSource) -> None:
        """Append a bulk message's source to the send queue."""
        if not self.sending:
            self.adapting.begin()
        self._sources.append(source)
        self._begin_apart()
        self.refresh()

    def uses(self, stream: BulkStream) -> bool:
        """Whether `stream` may take further pieces: a slow line needs only a few streams."""
        line = self.adapting.line
        if line is None or line.rate is None:
            return stream.open
        return stream in [each for each in self.streams if each.open][: line.streams]

    def next(self, most_bytes: int) -> list[tuple[memoryview, PendingTicket | None]] | None:
        """Encrypt and return the next piece of bulk data as a wire record; None without one, or without credit
        for it.
        """
        while self._sources and self._sent_bytes < self._limit_bytes:
            source = self._sources[0]
            parts = source.pull(most_bytes)
            if parts is None:
                self._sources.popleft()
                continue
            length, ticket = size_bytes(parts), PendingTicket()
            source.sent(ticket)
            head = RECORD.pack(BULK << 56 | (length + NUMBER.size), self._number)
            self._number += 1
            self._sent_bytes += length
            views = [(memoryview(head), None), *((flat(part), None) for part in parts if len(part))]
            return [*views[:-1], (views[-1][0], ticket)]
        return None

    def feed_first(self) -> bool:
        """Send bulk data over the pipe's main TCP connection if there are no separate bulk streams."""
        pipe = self._pipe
        moved = False
        for _ in range(_PRIMARY_PIECES):
            if pipe.unsent or not self.for_first:
                break
            piece = self.next(PIECE_BYTES)
            if piece is None:
                break
            for view, ticket in piece:
                pipe.queue(view, ticket)
            pipe.flush()
            moved = True
        return moved

    @property
    def for_first(self) -> bool:
        """Whether the pipe's main connection must carry bulk data: some waits, and no bulk stream is open or
        opening.
        """
        if not self.ready or any(stream.open or stream.connecting for stream in self.streams):
            return False
        return time.monotonic() >= self._apart_by

    def _begin_apart(self) -> None:
        """On a wide-area link, open bulk streams and briefly wait for them: bulk on the first connection delays
        tokens.
        """
        now = time.monotonic()
        if self.streams or not self.adapting.may_grow(now) or now < self._apart_by:
            return
        info = self.first_info()
        if info is not None and self.wide(info.min_rtt_s):
            if self.open(FIRST_STREAMS):
                self.adapting.wait(now + 4 * info.min_rtt_s)
            self._apart_by = now + _APART_S + 4 * info.min_rtt_s

    def credit(self, limit_bytes: int) -> None:
        """Apply a flow-control credit from the other end: raise the total of bulk that may be sent to `limit_bytes`."""
        if limit_bytes > self._limit_bytes:
            self._limit_bytes = limit_bytes
            self.refresh()

    def refresh(self) -> None:
        """Update the selector registrations of the streams and the pipe after the amount to send has changed."""
        for stream in self.streams:
            stream.watch()
        self._pipe.watch()

    # -- receiving

    def arrived(self, number: int, data: memoryview) -> None:
        """Accept a piece, which may be out of order. A duplicate, or a piece beyond the credit, breaks the pipe."""
        self._held_bytes += data.nbytes
        if number < self._due or number in self._early or self._overdrawn():
            self.dishonest(f"bulk piece {number} where {self._due} was due")
            return
        self._early[number] = data
        while (ready := self._early.pop(self._due, None)) is not None:
            self._due += 1
            self._arrived.append(ready)
        self._pipe.bulk_arrived()

    def _overdrawn(self) -> bool:
        return self._taken_bytes + self._held_bytes > self._granted_bytes + MAX_RECORD_BYTES

    @property
    def due(self) -> int:
        """The sequence number of the next bulk piece to deliver."""
        return self._due

    def take(self) -> memoryview | None:
        """Return the next received bulk piece in order, or None. Grants the sender more credit as pieces are
        consumed.
        """
        if not self._arrived:
            return None
        data = self._arrived.popleft()
        self._held_bytes -= data.nbytes
        self._taken_bytes += data.nbytes
        if self._taken_bytes + self._window_bytes - self._granted_bytes >= self._window_bytes // 4:
            self._widen()
            self._granted_bytes = self._taken_bytes + self._window_bytes
            self._pipe.send_credit(self._granted_bytes)
        return data

    def _widen(self) -> None:
        now = time.monotonic()
        info = self._pipe.info()
        rtt_s = max(0.01, info.min_rtt_s if info is not None else 0.0)
        since, before = self._mark
        if now - since >= rtt_s:
            in_a_trip = (self._taken_bytes - before) * rtt_s / (now - since)
            self._window_bytes = min(_MOST_WINDOW_BYTES, max(self._window_bytes, int(_TRIPS * in_a_trip) + PIECE_BYTES))
            self._mark = (now, self._taken_bytes)

    # -- streams

    def join(self, sock: socket.socket, preface: bytes | None = None) -> bool:
        """Add a bulk stream: an accepted socket, or a connecting one with a `preface` to send. False at
        `MOST_STREAMS`.
        """
        if len(self.streams) >= MOST_STREAMS:
            return False
        self.streams.append(BulkStream(self, sock, preface))
        return True

    def refused(self, stream: BulkStream) -> None:
        """Drop a stream that failed to connect, continue with the others, and retry later."""
        stream.close(reset=False)
        self.streams.remove(stream)
        self.adapting.wait(time.monotonic() + _AGAIN_S)
        self._apart_by = 0.0
        self.refresh()

    def broken(self, error: OSError | None) -> None:
        """Break the pipe, because a stream failed and its data is lost."""
        self._pipe.broken(error)

    @property
    def exhausted(self) -> bool:
        """Whether none of the bulk streams can deliver any more data."""
        return all(stream.finished for stream in self.streams)

    def stream_ended(self) -> None:
        """Notify the pipe that a stream has reached EOF."""
        self._pipe.bulk_arrived()

    def dishonest(self, what: str) -> None:
        """Break the pipe, because the other end violated the protocol."""
        self._pipe.dishonest(what)

    def shut(self) -> None:
        """Shut down the sending half of every open stream."""
        for stream in self.streams:
            if stream.open:
                stream.shut()

    def forget(self) -> None:
        """Discard the received bulk pieces, because nobody will read them."""
        while self._arrived:
            self._held_bytes -= self._arrived.popleft().nbytes

    def release(self, *, reset: bool) -> None:
        """Close the sockets of all bulk streams, and free their buffers."""
        for stream in self.streams:
            stream.close(reset=reset)
        self.streams.clear()
        while self._sources:
            self._sources.popleft().cancel()
        self._early.clear()

    # -- for `BulkController`

    @property
    def first_unsent(self) -> bool:
        """Whether bytes of the pipe's first connection wait for the kernel to accept them."""
        return self._pipe.unsent

    def first_info(self) -> TcpInfo | None:
        """The kernel's statistics of the pipe's first connection; None until it is established."""
        return self._pipe.info()

    def limit_first(self, bytes_per_s: int) -> None:
        """Cap the send rate of the pipe's first connection."""
        self._pipe.limit_first(bytes_per_s)

    def wide(self, rtt_s: float) -> bool:
        """Whether the round-trip time is long enough to make separate bulk streams worthwhile."""
        return rtt_s >= WIDE_RTT_S

    @property
    def small_messages(self) -> int:
        """The number of non-bulk messages sent and received so far."""
        return self._pipe.small_messages

    def open(self, count: int) -> bool:
        """Open bulk streams until there are `count`. Return False if that is not possible now."""
        return self._pipe.open_streams(count)

    def tick(self, now: float) -> None:
        """Adapt the number of bulk streams, their rate and their piece size to the link. Call it often."""
        self.adapting.tick(now)

    def expire(self, now: float) -> None:
        """Close connections that missed their deadlines."""
        for stream in tuple(self.streams):
            stream.expire(now)


def number_of(body: memoryview) -> tuple[int, memoryview]:
    """Split a bulk record from the pipe's main connection into its sequence number and its data."""
    (number,) = NUMBER.unpack_from(body)
    return number, body[NUMBER.size :]
