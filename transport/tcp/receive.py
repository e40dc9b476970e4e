"""The receiving half of a pipe: reads its first connection, and queues messages in order until they are taken."""

from __future__ import annotations

import os
import socket
import time
from collections import deque
from collections.abc import Callable
from typing import Final

from transport.tcp.records import DATA, STAGING_BYTES, RecordReader
from transport.tcp.stripes import Resequencer
from transport.waiting import SPIN_S

#: Reading stops while this many bytes are queued. The kernels' buffers then fill, and the neighbour's `pending_bytes`
#: grows.
_INBOX_BYTES: Final = 64 << 20
#: Reads in one `progress`, so that a fast neighbour does not starve the others.
_READS: Final = 16


class Receiver:
    """The reader and message queue of a pipe's first connection.

    staging: a read buffer that all pipes share. control: the callback for records other than data messages. trusted:
    whether the other end has authenticated itself. Until then nothing after its first message is read.
    """

    def __init__(self, staging: memoryview, control: Callable[[int, memoryview], None], *, trusted: bool) -> None:
        self.messages: deque[memoryview] = deque()
        #: How many messages have arrived so far.
        self.count = 0
        #: Whether this connection has reached EOF. Bulk may still be in transit on other connections.
        self.silent = False
        #: Merges striped messages with those of this connection; None in a pipe without subflows.
        self.order: Resequencer | None = None
        self._staging = staging
        self._control = control
        self._records = RecordReader(trusted=trusted)
        self._bytes = 0
        self._discards = False
        self._ended = False

    @property
    def full(self) -> bool:
        """Whether the queue of received messages is full, so that reading from the socket pauses."""
        return self._bytes >= _INBOX_BYTES

    @property
    def reads(self) -> bool:
        """Whether the socket should be read now."""
        if self._ended or self.silent:
            return False
        if self.order is not None and self.order.full and self.order.behind:
            return False
        return self._discards or (self._bytes < _INBOX_BYTES and (self._records.trusted or not self.count))

    @property
    def holds_back(self) -> bool:
        """Whether a buffer is full, so that some subflows may have to wait."""
        return self.full or (self.order is not None and self.order.full)

    def reads_stripes(self, number: int) -> bool:
        """Whether to read a subflow whose last stripe was of the message `number`."""
        order = self.order
        return order is not None and not self.full and not (order.full and number > order.due)

    @property
    def awaits_stripes(self) -> bool:
        """Whether a striped message is missing that was sent before the first connection's last record."""
        return self.order is not None and self.order.behind and not self._discards

    def add_stripe(self, body: memoryview) -> int:
        """Accept a stripe from a subflow, and return its message's number. Raises FrameError."""
        assert self.order is not None
        number = self.order.add_stripe(body)
        self._deliver(self.order)
        return number

    @property
    def trusted(self) -> bool:
        """Whether the other end has authenticated itself."""
        return self._records.trusted

    def trust(self) -> None:
        """Lift the limits of an unauthenticated pipe: accept any number of messages of any legal size."""
        self._records.trusted = True

    @property
    def missing_bytes(self) -> int:
        """Bytes still to come of the record that is arriving."""
        return self._records.missing_bytes

    def take(self) -> memoryview:
        """Remove and return the oldest message. `messages` must not be empty."""
        message = self.messages.popleft()
        self._bytes -= message.nbytes
        return message

    def discard(self) -> None:
        """Discard all queued and future messages, but keep reading so that the other end can finish."""
        self._discards = True
        self.messages.clear()
        self._bytes = 0

    def end(self) -> None:
        """Stop reading from the socket. Messages that have arrived may still be taken."""
        self._ended = True
        self._records.clear()

    def read(self, sock: socket.socket) -> bool:
        """Read the available bytes; True on any progress. Raises OSError, and FrameError for a forbidden record."""
        moved = False
        records, staging = self._records, self._staging
        for _ in range(_READS):
            target = records.target
            try:
                count = sock.recv_into(staging[: records.room_bytes] if target is None else target)
            except BlockingIOError:
                return moved
            moved = True
            if count == 0:
                self.silent = True
            elif target is None:
                self._parse(staging[:count])
            elif (record := records.filled(count)) is not None:
                self._sort(*record)
            if not self.reads:
                return True
            if target is None and count < STAGING_BYTES and records.trusted:
                return True  # the kernel's buffer is empty; asking again would cost a system call
        return moved

    def busy_poll(self, sock: socket.socket, spin_s: float) -> memoryview | None:
        """Read until there is a message, and take it; None after `spin_s`, or where `read` must decide.

        Raises what `read` raises.
        """
        if self.order is not None or not self._records.trusted:
            return None
        began = time.perf_counter()
        while not self.messages:
            try:
                data = self._staging[: sock.recv_into(self._staging)]
            except BlockingIOError:
                if time.perf_counter() > began + SPIN_S:
                    os.sched_yield()  # the awaited process may need this very core
            else:
                if (message := self._records.lone_message(data)) is not None:
                    self.count += 1
                    return message
                self._parse(data)
                if self._ended or not data:
                    return None
            if time.perf_counter() >= began + spin_s:
                return None
        return None if self.full else self.take()

    def busy_poll_into(self, sock: socket.socket, record: bytearray, head: bytes, spin_s: float) -> bool:
        """Spin for a message that begins with `head` and fills `record`, in a pipe without subflows.

        After False, whatever has arrived is treated as by `read`. Raises what that raises.
        """
        if self.messages or not self._records.is_between_records():
            return False
        filled, began = 0, 0.0
        while True:
            try:
                count = sock.recv_into(memoryview(record)[filled:] if filled else record)
            except BlockingIOError:
                now = time.perf_counter()
                began = began or now
                if now >= began + spin_s:
                    break
                if now > began + SPIN_S:
                    os.sched_yield()  # the awaited process may need this very core
                continue
            filled += count
            if not count or not record.startswith(head):
                break
            if filled == len(record):
                self.count += 1
                return True
        self._parse(memoryview(record)[:filled])
        return False

    def _parse(self, data: memoryview) -> None:
        for kind, body in self._records.parse(data):
            self._sort(kind, body)
            if self._ended:
                return

    def _sort(self, kind: int, body: memoryview) -> None:
        if kind != DATA:
            self._control(kind, body)
        elif self.order is None:
            self._append(body)
        else:
            self.order.add_message(body)
            self._deliver(self.order)

    def _deliver(self, order: Resequencer) -> None:
        while (message := order.take()) is not None:
            self._append(message)

    def _append(self, message: memoryview) -> None:
        if not self._discards:
            self.count += 1
            self._bytes += message.nbytes
            self.messages.append(message)
