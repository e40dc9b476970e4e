"""Cuts a message into stripes, and puts messages back together and in order. Pure: bytes in, bytes out.

A stripe is a record on a subflow (`transport.tcp.subflows`): the message's number and length, the stripe's index, the
count `k` of data stripes, and one row of `transport.wire.erasure`. A pipe's messages are numbered from 0 in each
direction, whichever connection they take.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Final

from transport.errors import FrameError
from transport.tcp.records import HEAD_BYTES, STRIPE, head
from transport.wire.erasure import MAX_PARITY, parity_row, recover

_HEADER: Final = struct.Struct("<QIBB")
#: What a stripe takes on the wire beside its row.
STRIPE_OVERHEAD_BYTES: Final = HEAD_BYTES + _HEADER.size
MAX_DATA_STRIPES: Final = 32
#: While so many bytes wait for an earlier message, connections that are ahead of it are not read.
_HELD_BYTES: Final = 64 << 20
#: What holding a stripe or a message costs beside its bytes, so that empty ones count too.
_ENTRY_BYTES: Final = 256


def cut(number: int, message: bytes, k: int, parities: int) -> Iterator[bytes]:
    """Yield the records of `k` data stripes, then those of parity, which is computed while the data is on its way."""
    width = _width(len(message), k)
    rows = [message[at : at + width].ljust(width, b"\0") for at in range(0, k * width, width)]
    start = head(STRIPE, _HEADER.size + width)
    for index in range(k + parities):
        row = rows[index] if index < k else parity_row(rows, index - k)
        yield b"".join((start, _HEADER.pack(number, len(message), index, k), row))


def _width(length: int, k: int) -> int:
    return max(1, -(-length // k))


class Resequencer:
    """The messages of one direction that are incomplete, or ahead of their turn.

    due: the number of messages that were delivered before.
    """

    def __init__(self, due: int) -> None:
        #: The number of the next message to deliver.
        self.due = due
        #: The number of the next message on the pipe's first connection.
        self.position = due
        self._whole: dict[int, memoryview] = {}
        #: By number: a message's length and `k`, and the rows so far by their indices.
        self._partial: dict[int, tuple[tuple[int, int], dict[int, bytes]]] = {}
        self._held_bytes = 0

    @property
    def full(self) -> bool:
        """Whether connections that are ahead of the message that is due must wait."""
        return self._held_bytes >= _HELD_BYTES

    @property
    def behind(self) -> bool:
        """Whether the first connection has announced or passed a striped message that is still missing."""
        return self.due < self.position

    def skip_to(self, position: int) -> None:
        """Note that the messages before `position` went as stripes. Raises FrameError for a step back."""
        if position < self.position:
            raise FrameError(f"message {position} was announced after message {self.position}")
        self.position = position

    def add_message(self, message: memoryview) -> None:
        """Accept the first connection's next message. Raises FrameError if it came as stripes too."""
        number = self.position
        if number < self.due or number in self._whole or number in self._partial:
            raise FrameError(f"message {number} came twice")
        self.position += 1
        self._hold(number, message)

    def add_stripe(self, body: memoryview) -> int:
        """Accept a stripe, and return its message's number. Spare stripes are dropped. Raises FrameError."""
        if body.nbytes < _HEADER.size:
            raise FrameError("a stripe cut short")
        header: tuple[int, ...] = _HEADER.unpack_from(body)
        number, length, index, k = header
        row = bytes(body[_HEADER.size :])
        if not 1 <= k <= MAX_DATA_STRIPES or index >= k + MAX_PARITY or len(row) != _width(length, k):
            raise FrameError(f"stripe {index} of {k} with {len(row)} of {length} bytes")
        if number < self.due or number in self._whole:
            return number
        shape, rows = self._partial.setdefault(number, ((length, k), {}))
        if shape != (length, k) or index in rows:
            raise FrameError(f"the stripes of message {number} do not fit together")
        rows[index] = row
        self._held_bytes += len(row) + _ENTRY_BYTES
        if len(rows) == k:
            del self._partial[number]
            self._held_bytes -= k * (len(row) + _ENTRY_BYTES)
            self._hold(number, memoryview(bytearray().join(recover(rows, k)))[:length])
        return number

    def _hold(self, number: int, message: memoryview) -> None:
        self._whole[number] = message
        self._held_bytes += message.nbytes + _ENTRY_BYTES

    def take(self) -> memoryview | None:
        """Remove and return the message that is due; None if it is not complete."""
        message = self._whole.pop(self.due, None)
        if message is not None:
            self.due += 1
            self._held_bytes -= message.nbytes + _ENTRY_BYTES
        return message
