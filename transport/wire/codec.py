"""Both directions of a channel as frames, with the pieces of long messages joined. Pure: bytes in, frames out."""

from __future__ import annotations

from transport.buffers import ReceiveBuffers
from transport.wire.fragments import Reassembler
from transport.wire.frames import BULK_LANE, FRAGMENT, PART, Frame, FrameReader, FrameWriter, kind_of

#: The keys to encrypt and to decrypt with: 32 bytes each, or None in an unencrypted channel.
Keys = tuple[bytes | None, bytes | None]

#: Memory kept for the next long message that arrives in pieces.
_RECEIVE_BUFFER_BYTES = 65 << 20


class FrameCodec:
    """The frame encoder and decoder of one channel. `writer` and `bulk_writer` encode; `read` decodes."""

    def __init__(self, keys: Keys) -> None:
        ours, theirs = keys
        self.writer, self.reader = FrameWriter(ours), FrameReader(theirs)
        self.bulk_writer, self._bulk_reader = FrameWriter(ours, BULK_LANE), FrameReader(theirs, BULK_LANE)
        self._bulk, self._parts = Reassembler(), Reassembler(ReceiveBuffers(_RECEIVE_BUFFER_BYTES).take)
        #: The number of messages reassembled so far.
        self.joined = 0

    @property
    def joining_bytes(self) -> int:
        """Bytes outstanding of the messages being reassembled."""
        return self._bulk.waiting_bytes + self._parts.waiting_bytes

    def read(self, data: memoryview, device_bytes: int | None = None) -> Frame | None:
        """Decode one message of the pipe. Return its frame, or None for a piece of a message that is still incomplete.

        device_bytes: size of a payload that was received into a device and is not part of `data`. Raises FrameError.
        """
        claimed = kind_of(data)
        if claimed == FRAGMENT:
            frame = self._bulk.add(self._bulk_reader.read(data, place=self._bulk.place))
        elif claimed == PART:
            frame = self._parts.add(self.reader.read(data, place=self._parts.place))
        elif device_bytes is not None:
            return self.reader.read(data, device_bytes)
        else:
            return self.reader.read(data)
        self.joined += frame is not None
        return frame

    def drop(self) -> None:
        """Discard partly reassembled messages."""
        self._bulk, self._parts = Reassembler(), Reassembler()
