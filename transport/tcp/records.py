"""Records: what a pipe sends over its first connection. Pure: received bytes in, records out.

A record is eight bytes, of which the top one is the kind and the rest the length, and then that many bytes.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping
from typing import Final

from transport.base import FIRST_MESSAGE_BYTES, MAX_MESSAGE_BYTES, Buffer
from transport.errors import FrameError
from transport.tcp.bulk_stream import BULK, MAX_RECORD_BYTES
from transport.tickets import fresh

#: Record kinds other than `BULK`. DATA: a message. GOODBYE: the number of bulk pieces sent. CREDIT: how much bulk the
#: other end may send in total. STREAMS: how many streams it should open. The last three have one integer as their body.
DATA, GOODBYE, CREDIT, STREAMS = 1, 2, 4, 5
#: On the first connection of a pipe with subflows, each with one integer. POSITION: the number of the next message,
#: where those before it went as stripes. LOSSES: stripes have arrived with gaps.
POSITION, LOSSES = 6, 7
#: On a subflow. READY: the accepting end has taken it. STRIPE: see `transport.tcp.stripes`.
READY, STRIPE = 8, 9
#: The accepting end offers subflows by a CREDIT of one of these figures, for a short and a long round trip.
#: The other end ignores a credit below the one it has.
OFFER_NEAR, OFFER_WIDE = 1, 2
MAX_STRIPE_BYTES: Final = 128 * 1024
#: Bytes are read into a staging buffer of this size. The rest of a longer record is read in place.
STAGING_BYTES: Final = 256 * 1024

_HEAD = struct.Struct("<Q")
_FIGURE = struct.Struct("<Q")
FIGURE_BYTES: Final = _FIGURE.size
HEAD_BYTES: Final = _HEAD.size
_LENGTH_MASK = (1 << 56) - 1

#: The kinds of record that a connection allows, each with its max length.
FIRST_CONNECTION_RECORDS: Final = {
    DATA: MAX_MESSAGE_BYTES,
    BULK: MAX_RECORD_BYTES,
    **dict.fromkeys((GOODBYE, CREDIT, STREAMS, POSITION, LOSSES), FIGURE_BYTES),
}
SUBFLOW_RECORDS: Final = {READY: 0, STRIPE: MAX_STRIPE_BYTES}
_UNTRUSTED_RECORDS: Final = {DATA: FIRST_MESSAGE_BYTES, GOODBYE: FIGURE_BYTES}


def head(kind: int, length: int) -> bytes:
    """Encode a record's eight-byte header."""
    return _HEAD.pack(kind << 56 | length)


def figure_record(kind: int, figure: int) -> bytes:
    """Encode a record whose body is one 64-bit integer."""
    return head(kind, _FIGURE.size) + _FIGURE.pack(figure)


def read_figure(body: Buffer) -> int:
    """Decode the integer in a record's body. Raises struct.error if the body is too short."""
    return int(_FIGURE.unpack_from(body)[0])


class RecordReader:
    """An incremental parser that splits the bytes of one connection into records.

    trusted: whether the other end has authenticated itself. Until then only a short first message is allowed, and the
    caller must not read beyond it: see `target` and `room_bytes`. longest: the records that are allowed afterwards.
    """

    def __init__(self, *, trusted: bool, longest: Mapping[int, int] = FIRST_CONNECTION_RECORDS) -> None:
        self.trusted = trusted
        self._allowed = longest
        self._head = bytearray()
        self._kind = DATA
        self._body: memoryview | None = None
        self._filled = 0

    @property
    def missing_bytes(self) -> int:
        """Bytes still to come of the record that is arriving."""
        return -len(self._head) % _HEAD.size if self._body is None else self._body.nbytes - self._filled

    @property
    def target(self) -> memoryview | None:
        """The buffer to read the next bytes into directly; call `filled` afterwards.

        If None, read up to `room_bytes` into another buffer and call `parse`.
        """
        body = self._body
        if body is None or (self.trusted and body.nbytes - self._filled < STAGING_BYTES):
            return None
        return body[self._filled :]

    @property
    def room_bytes(self) -> int:
        """The max number of bytes to read from the socket for the next call of `parse`."""
        return STAGING_BYTES if self.trusted else _HEAD.size - len(self._head)

    def filled(self, count: int) -> tuple[int, memoryview] | None:
        """Record that `count` bytes were read into `target`. Return the record's kind and body if it is complete."""
        self._filled += count
        return self._complete()

    def parse(self, data: memoryview) -> Iterator[tuple[int, memoryview]]:
        """Parse received bytes into the (kind, body) of each record that they complete.

        Raises FrameError for a forbidden record.
        """
        at, end = 0, data.nbytes
        while at < end:
            if self._body is None:
                if not self._head and end - at >= _HEAD.size:
                    (word,) = _HEAD.unpack_from(data, at)
                    at += _HEAD.size
                else:
                    need = min(_HEAD.size - len(self._head), end - at)
                    self._head += data[at : at + need]
                    at += need
                    if len(self._head) < _HEAD.size:
                        return
                    (word,) = _HEAD.unpack(self._head)
                    self._head.clear()
                self._kind, length = word >> 56, word & _LENGTH_MASK
                if length > self._longest(self._kind):
                    raise FrameError(f"a record of kind {self._kind} and {length} bytes")
                if length <= end - at:
                    at += length
                    yield self._kind, memoryview(bytearray(data[at - length : at]))
                    continue
                self._body, self._filled = fresh(length), 0
            count = min(self._body.nbytes - self._filled, end - at)
            self._body[self._filled : self._filled + count] = data[at : at + count]
            self._filled += count
            at += count
            if (record := self._complete()) is not None:
                yield record

    def is_between_records(self) -> bool:
        """Whether the next byte begins a record, and any message is allowed there."""
        return self._body is None and not self._head and self.trusted

    def lone_message(self, data: memoryview) -> memoryview | None:
        """A copy of the message if the received bytes are exactly one DATA record. Otherwise call `parse`."""
        length = len(data) - HEAD_BYTES
        if self._body is None and not self._head and length >= 0 and _HEAD.unpack_from(data)[0] == DATA << 56 | length:
            return memoryview(bytearray(data[HEAD_BYTES:]))
        return None

    def clear(self) -> None:
        """Release the memory of the record that is arriving."""
        self._body = None

    def _complete(self) -> tuple[int, memoryview] | None:
        if self._body is None or self._filled < self._body.nbytes:
            return None
        body, self._body = self._body, None
        return self._kind, body

    def _longest(self, kind: int) -> int:
        """The most bytes that a record of this kind may have; -1 if the kind is not allowed."""
        return (self._allowed if self.trusted else _UNTRUSTED_RECORDS).get(kind, -1)
