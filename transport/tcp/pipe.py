"""The pipe of the TCP backend: records over one non-blocking connection, and bulk beside it.

See `transport.tcp.fabric` for the whole, `transport.tcp.bulk_streams` for bulk, and `transport.tcp.subflows` for
stripes.
"""

from __future__ import annotations

import math
import selectors
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from typing import Protocol

from transport.base import MAX_MESSAGE_BYTES, Buffer, BulkSource, Ticket
from transport.errors import AddressError, ChannelBroken, ChannelClosed, FrameError, TransportError
from transport.tcp.adapt import MOST_STREAMS
from transport.tcp.bulk_stream import BULK, WAKE_BYTES
from transport.tcp.bulk_streams import Bundle, number_of
from transport.tcp.congestion import limit_rate
from transport.tcp.connection import CONNECT_S, TcpConnection
from transport.tcp.info import TcpInfo, silence_s
from transport.tcp.line_pacing import LinePacer
from transport.tcp.preface import FIRST_SUBFLOW
from transport.tcp.receive import Receiver
from transport.tcp.records import (
    CREDIT,
    DATA,
    FIGURE_BYTES,
    GOODBYE,
    HEAD_BYTES,
    LOSSES,
    OFFER_NEAR,
    OFFER_WIDE,
    POSITION,
    STREAMS,
    figure_record,
    head,
    read_figure,
)
from transport.tcp.stripes import Resequencer
from transport.tcp.subflows import SubflowGroup
from transport.tickets import DONE, PendingTicket, again, flat, size_bytes

#: Messages up to this size are joined and sent by one call; longer ones use scatter-gather I/O without a copy. Copying
#: 64 KiB costs 5 us.
_JOIN_BYTES = 64 * 1024
#: A message that takes longer than this on a spared line is paced, and not striped: stripes leave all at once.
_BURST_S = 0.03
_data_head = lru_cache(partial(head, DATA))


class TcpDriver(Protocol):
    """The interface that a TCP pipe needs of the fabric that drives it."""

    #: Seconds of silence after which the neighbour's kernel counts as gone.
    link_s: float
    #: How long a closed pipe may take to say goodbye.
    linger_s: float
    #: A buffer that all pipes read through, `STAGING_BYTES` long.
    staging: memoryview

    @property
    def selector(self) -> selectors.BaseSelector:
        """The selector with which the pipe registers. The fabric calls the pipe's `advance` when it is ready."""
        ...

    def sends_bulk(self, pipe: TcpPipe) -> None:
        """Register a pipe that has bulk streams, which need regular calls of `Bundle.tick`."""
        ...

    def has_subflows(self, pipe: TcpPipe) -> None:
        """Register a pipe that has subflows."""
        ...

    def released(self, pipe: TcpPipe) -> None:
        """Called when the pipe has ended and releases its resources."""
        ...


class TcpPipe:
    """A pipe over one TCP connection, plus any bulk streams and subflows.

    States: connecting, open, closing (goodbye sent, still reading), ended.
    """

    headroom = HEAD_BYTES

    def __init__(self, driver: TcpDriver, sock: socket.socket, *, name: str, key: bytes, connecting: bool) -> None:
        self._driver = driver
        self.key = key
        self._name = name
        self._receiver = Receiver(driver.staging, self._control, trusted=connecting)
        self._received_at = 0.0
        self._sent_messages = 0
        #: The number that the other end gives the next message on the first connection, unless it hears otherwise.
        self._position = 0
        #: The accepting end's offer of subflows, from its arrival until it is acted on.
        self._offer: int | None = None
        self._ended: TransportError | None = None
        self._linger_by: float | None = None
        self._farewell = False
        self._last_piece: int | None = None
        #: Opens a further connection to the same target, at the connecting end: (index) -> success.
        self.connect_further: Callable[[int], bool] | None = None
        self.bundle = Bundle(self, driver.selector)
        self.subflows = SubflowGroup(self, sock, self._receiver, driver.selector, driver.staging)
        events = selectors.EVENT_WRITE if connecting else selectors.EVENT_READ
        self._connection = TcpConnection(driver.selector, sock, self, connecting=connecting, events=events)
        self._out = self._connection.out
        self._released = False

    # -- the `Pipe` interface

    def send(self, parts: Sequence[Buffer]) -> Ticket:
        """Queue a message and send as much as the kernel accepts."""
        if self._ended is not None or self._linger_by is not None:
            raise self._ended_error()
        length = size_bytes(parts)
        if length > MAX_MESSAGE_BYTES:
            raise ValueError(f"a message of {length} bytes exceeds {MAX_MESSAGE_BYTES}; send it in pieces")
        number = self._sent_messages
        self._sent_messages += 1
        line = self.bundle.adapting.line
        is_long = line is not None and length > _BURST_S * (line.rate or math.inf)
        if is_long or length > _JOIN_BYTES:
            self.bundle.adapting.watch_line()
        # A backlog on the first connection would hold a striped message up at the other end.
        if self.subflows.members and not (self._out or is_long) and self.subflows.send(number, parts, length):
            return DONE
        if self._receiver.order is not None:
            self.subflows.first.sent(time.monotonic())
        record = head(DATA, length)
        if number != self._position:
            record = figure_record(POSITION, number) + record
        self._position = number + 1
        ticket: Ticket
        if length <= _JOIN_BYTES:
            joined = b"".join((record, *parts))
            ticket = DONE
            try:
                # The common case of a step loop: nothing queued, the kernel takes it whole.
                sent = self._connection.send(joined)
            except OSError as error:
                self.broken(error)
                raise self._ended_error() from None
            if sent == len(joined):
                return ticket
            self.queue(memoryview(joined)[sent:], None)
        else:
            ticket = pending = PendingTicket()
            views = [view for view in map(flat, parts) if view.nbytes]
            self.queue(memoryview(record), None)
            for view in views[:-1]:
                self.queue(view, None)
            self.queue(views[-1], pending)
        if not self._connection.connecting:
            self.flush()
        self.watch()
        return ticket

    def send_bulk(self, source: BulkSource) -> None:
        """Queue a low-priority message. Raises ChannelClosed or ChannelBroken when the pipe has ended."""
        if self._ended is not None or self._linger_by is not None:
            raise self._ended_error()
        self._driver.sends_bulk(self)
        self.bundle.add(source)

    def stripe(self) -> None:
        """Send short messages as stripes from now on, if the link is wide and the other end calls this too."""
        if self._receiver.order is not None or self._ended is not None or self._linger_by is not None:
            return
        self._receiver.order = Resequencer(self._receiver.count)
        if self.connect_further is None:
            self._send_figure(CREDIT, OFFER_WIDE if self._is_wide() else OFFER_NEAR)
        else:
            self._open_subflows()

    def spare_line(self, bytes_per_s: float) -> None:
        """Keep the line's queue short from now on, if the link is wide: see `transport.tcp.line_pacing`."""
        info = None if self._released or self.bundle.adapting.line is not None else self.info()
        if info is not None and self.bundle.wide(info.min_rtt_s):
            self.bundle.adapting.line = LinePacer(bytes_per_s)
            self._driver.sends_bulk(self)

    @property
    def due_s(self) -> float:
        """Seconds until pacing needs the fabric's `progress`; infinite if it does not."""
        return math.inf if self._released else max(0.0, self.bundle.adapting.sample_at - time.monotonic())

    @property
    def is_wide(self) -> bool:
        """Whether the round trip is that of a link between sites."""
        return not self._released and self._is_wide()

    def _is_wide(self) -> bool:
        window = self.subflows.first.read(time.monotonic())
        return window is not None and self.bundle.wide(window.min_rtt_s)

    def _open_subflows(self) -> None:
        """Accept an offer if either end sees a long round trip: behind a relay each sees only its own leg."""
        if self._offer is None or self._receiver.order is None or self.connect_further is None or self.closing:
            return
        offer, self._offer = self._offer, None
        if offer == OFFER_WIDE or self._is_wide():
            self.subflows.open(self.connect_further)

    def join(self, index: int, sock: socket.socket, preface: bytes | None = None) -> bool:
        """Add a further connection: an accepted one, or a connecting one with its `preface`. False if unwanted."""
        if index < FIRST_SUBFLOW:
            return self.bundle.join(sock, preface)
        if self._receiver.order is None:
            return False
        self._driver.has_subflows(self)
        return self.subflows.join(sock, preface)

    def take(self, bulk: bool = True) -> memoryview | None:
        """Return the next complete received message, or None. With `bulk`, bulk pieces follow the urgent messages."""
        receiver = self._receiver
        if receiver.messages:
            full = receiver.full
            message = receiver.take()
            if full:
                self.watch()
            return message
        if bulk and (piece := self.bundle.take()) is not None:
            return piece
        if self._ended is not None or self._linger_by is not None:
            raise self._ended_error()
        return None

    def busy_poll(self, spin_s: float) -> memoryview | None:
        """Spin on the first connection for the next message, unless the pipe has other work."""
        if not (self._ended or self._linger_by or self._out.unsent_bytes or self._connection.connecting):
            try:
                return self._receiver.busy_poll(self._connection.sock, spin_s)
            except FrameError as error:
                self.dishonest(str(error))
            except OSError as error:
                self.broken(error)
        return None

    def exchange(self, sent: bytearray, received: bytearray, spin_s: float) -> bool:
        """See `transport.base.BusyPollingPipe`. Only a pipe without other work spins."""
        connection, receiver, size = self._connection, self._receiver, len(sent)
        is_busy = self._ended or self._linger_by or self._out.unsent_bytes or connection.connecting
        if is_busy or receiver.order is not None or self.bundle.adapting.line is not None:
            with suppress(TransportError):
                self.send([sent[HEAD_BYTES:]])
            return False
        self._position = self._sent_messages = self._sent_messages + 1
        sent[:HEAD_BYTES] = expected = _data_head(size - HEAD_BYTES)
        try:
            try:
                count = connection.sock.send(sent)
            except BlockingIOError:
                count = 0
            if count == size:
                return receiver.busy_poll_into(connection.sock, received, expected, spin_s)
            self.queue(memoryview(sent[count:]), None)
            self.watch()
        except FrameError as error:
            self.dishonest(str(error))
        except OSError as error:
            self.broken(error)
        return False

    def trust(self) -> None:
        """Lift the limits of an unauthenticated pipe: accept any number of messages of any legal size."""
        self._receiver.trust()
        self.watch()

    @property
    def trusted(self) -> bool:
        """Whether the limits on unauthenticated pipes are lifted: `trust` was called, or this is the connecting end."""
        return self._receiver.trusted

    @property
    def pending_bytes(self) -> int:
        """Bytes queued for sending that the kernel has not accepted yet."""
        return self._out.unsent_bytes + (self.subflows.unsent_bytes if self.subflows.members else 0)

    @property
    def bulk_pending_bytes(self) -> int:
        """Bytes of bulk that the kernel has not accepted yet."""
        return self.bundle.pending_bytes

    @property
    def left_bytes(self) -> int:
        """A running total of the queued bytes that the kernel has accepted. Bytes sent without queueing do not
        count.
        """
        return self._out.queued_bytes - self._out.unsent_bytes + self.subflows.left_bytes

    @property
    def missing_bytes(self) -> int:
        """Bytes outstanding of the partly received message and bulk pieces."""
        return self._receiver.missing_bytes + self.bundle.missing_bytes if self._receiver.reads else 0

    @property
    def grain_bytes(self) -> int:
        """Bytes of a bulk piece that the kernel accumulates before it reports them; 0 without bulk streams."""
        return WAKE_BYTES if self.bundle.streams else 0

    @property
    def bytes_per_s(self) -> float | None:
        """The latest rate of delivery by the kernel's figures, or of all streams together; None if unknown."""
        info = None if self._ended is not None else self._connection.info()
        return None if info is None else max(info.bytes_per_s, self.bundle.bytes_per_s)

    @property
    def received_bytes(self) -> int | None:
        """Bytes that the kernel has received over the first connection; None if unknown."""
        info = None if self._ended is not None else self._connection.info()
        return None if info is None else info.received_bytes

    @property
    def least_rtt_s(self) -> float | None:
        """The min round-trip time that the kernel has seen, in seconds; None if unknown."""
        info = None if self._ended is not None else self._connection.info()
        return None if info is None else info.min_rtt_s

    def close(self) -> None:
        """Begin a clean shutdown by queueing a goodbye record. The fabric's `progress` completes the shutdown."""
        self._receiver.discard()
        self.bundle.forget()
        if self._ended is not None:
            self._release()
            return
        if self._linger_by is not None:
            return
        self._linger_by = time.monotonic() + self._driver.linger_s
        self._send_goodbye()
        if not self._connection.connecting:
            self.flush()
        self.watch()

    def abort(self) -> None:
        """Reset the connection."""
        self._receiver.discard()
        self.bundle.forget()
        if self._ended is None:
            self._ended = ChannelBroken(f"{self._name}: aborted at this end")
        self._release(reset=True)

    # -- for the streams of bulk: see `transport.tcp.bulk_streams.FirstConnection`

    @property
    def unsent(self) -> bool:
        """Whether bytes wait for the kernel to accept them."""
        return bool(self._out)

    @property
    def small_messages(self) -> int:
        """The number of non-bulk messages sent and received so far."""
        return self._receiver.count + self._sent_messages

    def info(self) -> TcpInfo | None:
        """The kernel's statistics of the first connection; None until it is established."""
        return None if self._connection.connecting else self._connection.info()

    def limit_first(self, bytes_per_s: int) -> None:
        """Cap the send rate of the pipe's first connection."""
        limit_rate(self._connection.sock, bytes_per_s)

    # -- driven by the fabric

    @property
    def closing(self) -> bool:
        """Whether this end has closed the pipe and only reads until the other end has closed it too."""
        return self._linger_by is not None

    def _send_goodbye(self) -> None:
        """Send the goodbye behind everything else, including bulk. It contains the number of bulk pieces."""
        if not self._farewell and not self.bundle.sending:
            self._farewell = True
            if self._position != self._sent_messages:
                self.queue(memoryview(figure_record(POSITION, self._sent_messages)), None)
            self.queue(memoryview(figure_record(GOODBYE, self.bundle.sent_pieces)), None)

    def _send_figure(self, kind: int, figure: int) -> None:
        if self._ended is None and not self._farewell:
            self.queue(memoryview(figure_record(kind, figure)), None)
            if not self._connection.connecting:
                self.flush()
            self.watch()

    def send_credit(self, limit_bytes: int) -> None:
        self._send_figure(CREDIT, limit_bytes)

    def open_streams(self, count: int) -> bool:
        """Open bulk streams until there are `count`. Return False if the caller should retry later.

        Only the connecting end can open streams, so the accepting end sends it a request.
        """
        if self.connect_further is None:
            self._send_figure(STREAMS, count)
            return True
        if not self._receiver.count or self._linger_by is not None:
            return False  # the other end knows this pipe only once it has answered
        self._driver.sends_bulk(self)
        while len(self.bundle.streams) < min(count, MOST_STREAMS):
            if not self.connect_further(len(self.bundle.streams) + 1):
                return False
        return True

    def bulk_arrived(self) -> None:
        if self._linger_by is not None:
            self.bundle.forget()
        self.settle()

    def settle(self) -> None:
        """End the pipe if all that preceded the other end's goodbye has arrived, or can no longer arrive."""
        if self._ended is not None:
            return
        receiver = self._receiver
        if self._last_piece is None:
            is_lost = True
        else:
            awaits_bulk = self.bundle.due < self._last_piece
            if not (awaits_bulk or receiver.awaits_stripes):
                self._end(ChannelClosed(f"{self._name}: the other end closed"))
                return
            is_lost = (awaits_bulk and self.bundle.exhausted) or (receiver.awaits_stripes and not self.subflows.members)
        if receiver.silent and is_lost:
            self.broken(None)
        elif self.subflows.members:
            self.watch()

    def subflow_failed(self, error: OSError) -> None:
        """Break the pipe, unless the other end has said goodbye: it resets subflows whose stripes it never read."""
        if self._receiver.reads:
            self._read()
        if self._ended is None and self._last_piece is None:
            self.broken(error)

    def dishonest(self, what: str) -> None:
        self._end(ChannelBroken(f"{self._name}: the other end broke the protocol ({what})"))

    def advance(self) -> bool:
        """Do the pipe's pending I/O without blocking: finish connecting, send, receive. Return True if anything
        moved.
        """
        if self._ended is not None:
            return False
        if self._connection.connecting and not self._connected():
            return False
        moved = self.flush() if self._out else False
        if self._ended is None and not self._out:
            if self.bundle.for_first:
                moved = self.bundle.feed_first() or moved
            elif self._linger_by is not None and not self._farewell:
                self._send_goodbye()
                moved = self.flush() or moved
        if self._receiver.reads:
            moved = self._read() or moved
        if self._ended is None:
            self.watch()
        return moved

    def _connected(self) -> bool:
        try:
            return self._connection.finish_connecting()
        except ConnectionRefusedError:
            self._end(AddressError(f"{self._name}: nobody listens there; check that the neighbour still runs"))
        except OSError as error:
            self.broken(error)
        return False

    def expire(self, now: float) -> None:
        if self._connection.is_late(now):
            self._end(ChannelBroken(f"{self._name}: no connection within {CONNECT_S:g} s; is the address reachable?"))
        if self._linger_by is not None and now >= self._linger_by:
            self._release()
        elif self._ended is None:
            self.bundle.expire(now)
            self.subflows.expire(now)
            if not (self._ended or self.closing) and self._last_piece is None:
                self.subflows.retry(now)
            if now >= self._received_at:
                self._received_at = now + self._driver.link_s / 16
                self._listen_for_life()
                if self.subflows.saw_gaps():  # behind a relay the sender's kernel does not see these losses
                    self._send_figure(LOSSES, 0)
            if self._linger_by is not None and not self._farewell:
                self.advance()

    def _listen_for_life(self) -> None:
        """Break the pipe if the neighbour's kernel has been silent for too long.

        A kernel acknowledges however busy its processes are, so silence means that the machine or the path is gone.
        """
        streams = (stream.info() for stream in self.bundle.streams if stream.open)
        silent_s = silence_s((self._connection.info(), *streams, *self.subflows.infos()))
        if not self._connection.connecting and self._ended is None and silent_s > self._driver.link_s:
            self._end(ChannelBroken(f"{self._name}: its machine has not answered for {silent_s:.0f} s; is it cut off?"))

    def queue(self, view: memoryview, ticket: PendingTicket | None) -> None:
        self._out.add(view, ticket)

    def flush(self) -> bool:
        moved, out, sock = False, self._out, self._connection.sock
        while out:
            try:
                if not out.send(sock):
                    break
            except OSError as error:
                self.broken(error)
                return True
            moved = True
        if not out and self._linger_by is not None:
            if self._farewell:
                try:
                    sock.shutdown(socket.SHUT_WR)
                    self.bundle.shut()
                except OSError:
                    self._release()
            else:
                self._send_goodbye()
                if self._farewell:
                    return self.flush() or moved
        return moved

    def _read(self) -> bool:
        try:
            moved = self._receiver.read(self._connection.sock)
        except FrameError as error:
            self.dishonest(str(error))
            return True
        except OSError as error:
            self.broken(error)
            return True
        if self._receiver.silent:
            self.settle()
        return moved

    def _control(self, kind: int, body: memoryview) -> None:
        """Handle a record other than a data message: see `transport.tcp.records`. Raises FrameError."""
        if body.nbytes < FIGURE_BYTES:
            self.dishonest(f"a record of kind {kind} cut short")
        elif kind == BULK:
            self.bundle.arrived(*number_of(body))
        elif kind == CREDIT and read_figure(body) in (OFFER_NEAR, OFFER_WIDE):
            self._offer = read_figure(body)
            self._open_subflows()
        elif kind == POSITION:
            if self._receiver.order is None:
                raise FrameError("stripes that were not agreed on")
            self._receiver.order.skip_to(read_figure(body))
        elif kind == LOSSES:
            self.subflows.policy.saw_loss()
        elif kind == CREDIT:
            self.bundle.credit(read_figure(body))
        elif kind == STREAMS:
            self.open_streams(read_figure(body))
        else:
            self._last_piece = read_figure(body)
            self.bulk_arrived()

    def broken(self, error: OSError | None) -> None:
        if self._linger_by is not None:
            self._release()
            return
        self.subflows.drain()  # what arrived before the break is still delivered
        why = "the connection ended without a goodbye" if error is None else error.strerror or str(error)
        self._end(ChannelBroken(f"{self._name}: {why}; the neighbour is gone"))

    def _end(self, error: TransportError) -> None:
        self._ended = self._ended or error
        self._release()

    def _ended_error(self) -> TransportError:
        return ChannelClosed(f"{self._name}: closed at this end") if self._ended is None else again(self._ended)

    def watch(self) -> None:
        if not self._released:
            self._connection.watch(reads=self._receiver.reads, writes=self.bundle.for_first)
            if self.subflows.members:
                self.subflows.watch()

    def _release(self, *, reset: bool = False) -> None:
        if self._released:
            return
        self._released = True
        self._driver.released(self)
        is_broken = reset or isinstance(self._ended, ChannelBroken)
        self.bundle.release(reset=is_broken)
        self.subflows.release(reset=is_broken)
        if self._ended is None:
            self._ended = ChannelClosed(f"{self._name}: closed at this end")
        self._receiver.end()
        self._connection.close(reset=reset)
