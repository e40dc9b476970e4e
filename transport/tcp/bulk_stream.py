"""One connection that carries only bulk: see `transport.tcp.bulk_streams`."""

from __future__ import annotations

import selectors
import socket
import struct
import sys
from typing import Protocol

from transport import linux
from transport.tcp.congestion import limit_rate
from transport.tcp.connection import TcpConnection
from transport.tcp.info import TcpInfo
from transport.tickets import PendingTicket, fresh

_UNSENT_BYTES = 128 * 1024
MIN_PIECE_BYTES = 16 * 1024
#: The max size of a piece with its frame. Anything longer comes from a broken neighbour.
MAX_RECORD_BYTES = 4 << 20
_READS = 8
#: Bytes that the kernel accumulates before it wakes a reader in the middle of a piece.
WAKE_BYTES = 128 << 10

#: A record's header: its kind and length, then the piece's number, which counts towards the length.
RECORD = struct.Struct("<QQ")
NUMBER = struct.Struct("<Q")
_LENGTH_MASK = (1 << 56) - 1
BULK = 3


class StreamOwner(Protocol):
    """The callbacks that a `BulkStream` needs of its `Bundle`, the set of a pipe's TCP connections for bulk data."""

    selector: selectors.BaseSelector

    @property
    def ready(self) -> bool:
        """Whether a piece of a bulk message is waiting, and the receiver's flow-control credit allows sending it."""
        ...

    def uses(self, stream: BulkStream) -> bool:
        """Whether `stream` may take further pieces."""
        ...

    def next(self, most_bytes: int) -> list[tuple[memoryview, PendingTicket | None]] | None:
        """Return the next piece of bulk data as a wire record; None if there is none, or no flow-control credit."""
        ...

    def arrived(self, number: int, data: memoryview) -> None:
        """Called with each piece of bulk data that a stream receives, and the piece's sequence number."""
        ...

    def refused(self, stream: BulkStream) -> None:
        """Called when `stream` failed to connect."""
        ...

    def stream_ended(self) -> None:
        """Called when a stream reaches EOF."""
        ...

    def broken(self, error: OSError | None) -> None:
        """Called when a stream failed, or ended in the middle of a piece."""
        ...

    def dishonest(self, what: str) -> None:
        """Called when the other end violated the protocol."""
        ...


class BulkStream:
    """An extra TCP connection of a pipe that carries only bulk records, in both directions."""

    def __init__(self, bundle: StreamOwner, sock: socket.socket, preface: bytes | None) -> None:
        self._bundle = bundle
        events = selectors.EVENT_READ | selectors.EVENT_WRITE
        self._connection = TcpConnection(bundle.selector, sock, self, connecting=preface is not None, events=events)
        self._sock, self._out = sock, self._connection.out
        if preface is not None:
            self._out.add(memoryview(preface))
        self._head = memoryview(bytearray(RECORD.size))
        self._body: memoryview | None = None
        self._number = 0
        self._filled = 0
        self._wakes_at = self._collects = 1
        self.finished = False
        #: Starts small: in TCP's slow start, a long piece would hold up the pieces after it.
        self.piece_bytes = MIN_PIECE_BYTES
        low_water = linux.TCP_NOTSENT_LOWAT if sys.platform == "linux" else getattr(socket, "TCP_NOTSENT_LOWAT", 0)
        if low_water:
            sock.setsockopt(socket.IPPROTO_TCP, low_water, _UNSENT_BYTES)
        self._steady = True
        self.steady(False)

    @property
    def open(self) -> bool:
        """Whether the stream is connected and has not finished."""
        return not self._connection.connecting and not self.finished

    @property
    def connecting(self) -> bool:
        """Whether the connection is still being established."""
        return self._connection.connecting

    @property
    def unsent(self) -> bool:
        """Whether bytes wait for the kernel to accept them."""
        return bool(self._out)

    @property
    def out_bytes(self) -> int:
        """Bytes that the kernel has not accepted yet."""
        return self._out.unsent_bytes

    @property
    def missing_bytes(self) -> int:
        """Bytes still to come of the partly received piece of bulk data."""
        return 0 if self._body is None else self._body.nbytes - self._filled

    def info(self) -> TcpInfo | None:
        """The kernel's statistics of the connection (TCP_INFO), or None."""
        return self._connection.info()

    def limit(self, bytes_per_s: int) -> None:
        """Cap the stream's send rate in the kernel (SO_MAX_PACING_RATE). `transport.tcp.pacing` chooses the rate."""
        limit_rate(self._sock, bytes_per_s)

    def steady(self, steady: bool) -> None:
        """Choose the congestion control: CUBIC or Reno if `steady` (a stable rate and no losses), otherwise BBR.

        BBR suffers little from losses that are not congestion (Cardwell et al., ACM Queue 2016). But every 10 s it
        pauses for 0.2 s to probe the min round-trip time, in all streams at once. Once steady, `transport.tcp.pacing`
        holds the streams to their rate, and any algorithm that keeps its window will do.
        """
        if steady == self._steady or not hasattr(socket, "TCP_CONGESTION"):
            return
        self._steady = steady
        for congestion in (b"cubic", b"reno") if steady else (b"bbr",):
            try:
                self._sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, congestion)
                return
            except OSError:
                pass  # missing, or not allowed for this user: the kernel's default will do

    def watch(self) -> None:
        """Update the events for which this stream is registered with the selector."""
        self._connection.watch(reads=not self.finished, writes=self._bundle.ready and self._bundle.uses(self))

    def shut(self) -> None:
        """Shut down the sending half of the connection."""
        try:
            self._sock.shutdown(socket.SHUT_WR)
        except OSError:
            pass  # disconnected: the first connection detects that

    def close(self, *, reset: bool) -> None:
        """Release the socket."""
        self._body = None
        self.finished = True
        self._connection.close(reset=reset)

    def expire(self, now: float) -> None:
        """Report the stream to its owner as refused if its connection attempt has timed out."""
        if self._connection.is_late(now):
            self._bundle.refused(self)

    def advance(self) -> bool:
        if self._sock.fileno() < 0:
            return False  # closed with its pipe after the selector reported it
        if self._connection.connecting and not self._connected():
            return False
        moved = self._read()
        if self._sock.fileno() >= 0:
            moved = self._write() or moved
        if self._sock.fileno() >= 0:
            self._set_low_water_mark()
            self.watch()
        return moved

    def _connected(self) -> bool:
        try:
            return self._connection.finish_connecting()
        except OSError:
            self._bundle.refused(self)
            return False

    def _write(self) -> bool:
        moved = False
        while True:
            if not self._out:
                if not self._bundle.uses(self):
                    return moved
                piece = self._bundle.next(self.piece_bytes)
                if piece is None:
                    return moved
                for view, ticket in piece:
                    self._out.add(view, ticket)
            try:
                if not self._out.send(self._sock):
                    return moved
            except OSError as error:
                self._bundle.broken(error)
                return True
            moved = True

    def _read(self) -> bool:
        moved = False
        for _ in range(_READS):
            if self.finished:
                return moved
            target = self._head if self._body is None else self._body
            try:
                count = self._sock.recv_into(target[self._filled :])
            except BlockingIOError:
                return moved
            except OSError as error:
                self._bundle.broken(error)
                return True
            moved = True
            if count == 0:
                if self._filled or self._body is not None:
                    self._bundle.broken(None)
                # Between records this is a regular end: a goodbye is in transit on the first connection.
                self.finished = True
                self._bundle.stream_ended()
                return True
            self._filled += count
            if self._filled < target.nbytes:
                continue
            self._filled = 0
            if self._body is None:
                word, self._number = RECORD.unpack(self._head)
                length = (word & _LENGTH_MASK) - NUMBER.size
                if word >> 56 != BULK or not 0 < length <= MAX_RECORD_BYTES:
                    self._bundle.dishonest(f"a bulk record of {length} bytes")
                    return True
                self._body = fresh(length)
                # More than half of the kernel's buffer would fix the buffer's size (tcp_set_rcvlowat, Linux).
                self._collects = min(WAKE_BYTES, self._sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) // 8)
            else:
                body, self._body = self._body, None
                self._bundle.arrived(self._number, body)
        return moved

    def _set_low_water_mark(self) -> None:
        """Set SO_RCVLOWAT, so that the reader wakes only for many bytes, or for the rest of the current record.

        A fast stream delivers a few packets at a time, and each wake-up costs as much as reading 100 KiB. The mark must
        follow every read: above the bytes that are sure to come, it would hide the end of a transfer for ever.
        """
        target = self._head if self._body is None else self._body
        size_bytes = min(target.nbytes - self._filled, self._collects)
        if size_bytes != self._wakes_at and not self.finished:
            self._wakes_at = size_bytes
            self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, size_bytes)
