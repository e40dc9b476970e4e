"""Frames: what a channel puts into one message of a pipe, encrypted or not. Pure: bytes in, bytes out.

A frame is a header of 32 bytes and a body. Unencrypted, the body is `meta` followed by `payload`, sent without a copy.
Encrypted, the header is the associated data, and the keys are those of this connection and direction (see `handshake`).
A short body is encrypted as a whole. Of a long one `meta` comes first, then `payload` in chunks of at most
`CHUNK_BYTES`, because a call holds the interpreter lock, then the tags of all chunks. So the payload is contiguous, and
its plain text replaces it in the buffer in which it arrived.

There is no resynchronisation: after a FrameError the channel is finished.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand

from transport.base import MAX_MESSAGE_BYTES, Buffer, Ticket
from transport.buffers import Buffers
from transport.errors import FrameError
from transport.tickets import flat, fresh
from transport.wire.seal import KEY_BYTES, TAG_BYTES, Seal

CHUNK_BYTES = 1 << 20
#: Bodies up to this size are joined and encrypted by one call: copying 16 KiB costs as much as a second call, 1 us.
JOINED_BYTES = 16 << 10
#: Metadata describes a payload; it does not carry one.
MAX_META_BYTES = 1 << 20

#: Kinds from here on belong to the channel. Those below 128 are free to use; 128 to 199 are lanes, polled by kind.
FIRST_INTERNAL_KIND = 200
FIRST_LANE_KIND = 128
HEARTBEAT = 200
GOODBYE = 201
FRAGMENT = 202
PART = 203

#: A channel's two ordered sequences of frames. Other frames overtake bulk, so it has its own counter and cipher.
ORDINARY_LANE, BULK_LANE = 0, 1
_BULK_INFO = b"isthmus bulk v1"

_HEADER = struct.Struct("<HBBIQQQ")
HEADER_BYTES = _HEADER.size
#: A header without its stamp: what a reader can know in advance.
_pack_expected = struct.Struct(_HEADER.format[:-1]).pack
_KIND_AT = 3
_MAGIC = 0x4953  # "IS"
_VERSION = 2
_pack_header = _HEADER.pack
_UNDECRYPTABLE = "frame {} cannot be decrypted: tampered with, or another key"

#: A callback that maps a payload's metadata and size to its destination buffer. May raise FrameError.
Place = Callable[[bytes, int], memoryview]


class Frame(NamedTuple):
    """A decrypted frame. `stamp_ns`: the sender's CLOCK_MONOTONIC at sending, meaningful on the same machine only."""

    kind: int
    meta: bytes
    payload: memoryview
    stamp_ns: int


def check_size(meta: bytes, payload: Buffer) -> int:
    """The size of `payload`. Raises ValueError if the frame would be longer than a neighbour accepts."""
    size = payload.nbytes if isinstance(payload, memoryview) else len(payload)
    if len(meta) > MAX_META_BYTES or size > MAX_MESSAGE_BYTES - (2 << 20):
        raise ValueError(f"a frame of {len(meta)} + {size} bytes is too long; send it in pieces")
    return size


def kind_of(message: memoryview) -> int:
    """Read the message kind from a frame's header, without authenticating it; -1 if the frame is too short."""
    return message[_KIND_AT] if message.nbytes >= HEADER_BYTES else -1


def _seal(key: bytes | None, lane: int) -> Seal | None:
    if key is None:
        return None
    if lane == ORDINARY_LANE:
        return Seal(key)
    return Seal(HKDFExpand(algorithm=SHA256(), length=KEY_BYTES, info=_BULK_INFO).derive(key))


class FrameWriter:
    """The sender's end of one direction of a channel. `key`: 32 bytes for this direction only, or None for no
    encryption.
    """

    def __init__(self, key: bytes | None, lane: int = ORDINARY_LANE) -> None:
        self._seal = _seal(key, lane)
        self._sequence = 0
        self._buffers = Buffers()
        self._lends = False

    def write(self, kind: int, meta: bytes, payload: Buffer, stamp_ns: int) -> list[Buffer]:
        """The parts of the next frame, to be sent as one message. Unencrypted, `payload` is one of them.

        Give the message's ticket to `sent`. Raises ValueError when the frame would be longer than a neighbour accepts.
        """
        size = check_size(meta, payload)
        header = _pack_header(_MAGIC, _VERSION, kind, len(meta), size, self._sequence, stamp_ns)
        self._sequence += 1
        seal = self._seal
        if seal is None:
            return [header + meta, payload] if size else [header + meta]
        if self._lends:
            self._buffers.forget()
            self._lends = False
        if len(meta) + size <= JOINED_BYTES:
            return [header, seal.seal(b"".join((meta, payload)) if size else meta, header)]
        first = seal.seal(meta, header)
        if not size:
            return [header, first]
        self._lends = True
        return [header + first, self._seal_long(header, flat(payload))]

    def sent(self, ticket: Ticket) -> None:
        """Reuse the buffer of the last frame once its `ticket` is done. Without this call the buffer is not reused."""
        if self._lends:
            self._buffers.lend(ticket)

    def _seal_long(self, header: bytes, payload: memoryview) -> memoryview:
        """Encrypt the payload in chunks, and return the contiguous ciphertext followed by a trailer of all GCM tags.

        AES-GCM writes each tag at the start of the next chunk's space, so the tag is saved before it is overwritten.
        """
        assert self._seal is not None
        size = payload.nbytes
        chunks = _chunks(size)
        sealed = self._buffers.take(size + TAG_BYTES * len(chunks))
        tags = []
        for start, end in chunks:
            self._seal.seal_into(payload[start:end], header, sealed[start : end + TAG_BYTES])
            tags.append(bytes(sealed[end : end + TAG_BYTES]))
        sealed[size:] = b"".join(tags)
        return sealed


class FrameReader:
    """The receiver's end of one direction of a channel."""

    def __init__(self, key: bytes | None, lane: int = ORDINARY_LANE) -> None:
        self._seal = _seal(key, lane)
        self._sequence = 0
        self._failed: str | None = None
        #: Scratch space for one decrypted chunk before it is copied back; allocated for the first long frame.
        self._scratch: memoryview | None = None

    def read(self, message: memoryview, elsewhere: int = 0, place: Place | None = None) -> Frame:
        """Decode and decrypt the next message, in place if it is writable. The frame then owns the message's memory.

        elsewhere: the size of an unencrypted payload that was received into a separate buffer. place: supplies the
        buffer into which a long encrypted payload is decrypted; it is not called for other payloads.

        Raises FrameError for anything but the writer's next frame, unmodified.
        """
        if self._failed is not None:
            raise FrameError(self._failed)
        try:
            return self._read(message, elsewhere, place)
        except FrameError as error:
            self._failed = str(error)
            raise

    def _read(self, message: memoryview, elsewhere: int, place: Place | None) -> Frame:
        size = message.nbytes + elsewhere
        if message.nbytes < HEADER_BYTES:
            raise FrameError(f"frame of {size} bytes is shorter than a header")
        magic, version, kind, meta_bytes, payload_bytes, sequence, stamp_ns = _HEADER.unpack_from(message)
        if magic != _MAGIC or version != _VERSION:
            raise FrameError(f"not a frame of version {_VERSION} (magic {magic:#06x}, version {version})")
        if sequence != self._sequence:
            raise FrameError(f"frame {sequence} arrived where {self._sequence} was due")
        if meta_bytes > MAX_META_BYTES or payload_bytes > MAX_MESSAGE_BYTES:
            raise FrameError(f"frame claims {meta_bytes} + {payload_bytes} bytes")
        body = meta_bytes + payload_bytes
        if self._seal is None:
            if size != HEADER_BYTES + body:
                raise FrameError(f"frame of {size} bytes claims {HEADER_BYTES + body}")
            split = HEADER_BYTES + meta_bytes
            meta = bytes(message[HEADER_BYTES:split]) if meta_bytes else b""
            frame = Frame(kind, meta, message[split:], stamp_ns)
        else:
            header = bytes(message[:HEADER_BYTES])
            try:
                if body <= JOINED_BYTES:
                    if size != HEADER_BYTES + body + TAG_BYTES:
                        raise FrameError(f"sealed frame of {size} bytes claims a body of {body}")
                    plain = self._seal.open(message[HEADER_BYTES:], header)
                    frame = Frame(kind, plain[:meta_bytes], memoryview(plain)[meta_bytes:], stamp_ns)
                else:
                    meta, sealed = self._open_meta(message, header, meta_bytes, payload_bytes)
                    target = None if place is None else place(meta, payload_bytes)
                    frame = Frame(kind, meta, self._open_long(sealed, header, payload_bytes, target), stamp_ns)
            except InvalidTag:
                raise FrameError(_UNDECRYPTABLE.format(sequence)) from None
        self._sequence += 1
        return frame

    def _open_meta(
        self, message: memoryview, header: bytes, meta_bytes: int, payload_bytes: int
    ) -> tuple[bytes, memoryview]:
        """Decrypt the metadata of a long frame. Return it and the still encrypted rest of the frame."""
        assert self._seal is not None
        at = HEADER_BYTES + meta_bytes + TAG_BYTES
        if message.nbytes != at + payload_bytes + TAG_BYTES * len(_chunks(payload_bytes)):
            raise FrameError(f"sealed frame of {message.nbytes} bytes claims {meta_bytes} + {payload_bytes}")
        return self._seal.open(message[HEADER_BYTES:at], header), message[at:]

    def _open_long(
        self, sealed: memoryview, header: bytes, payload_bytes: int, target: memoryview | None
    ) -> memoryview:
        """Decrypt a chunked payload into `target`, or in place if `target` is None, and return the plain text."""
        assert self._seal is not None
        chunks = _chunks(payload_bytes)
        if target is not None and len(chunks) == 1:
            self._seal.open_into(sealed, header, target)
            return target
        if sealed.readonly:
            sealed = memoryview(bytearray(sealed))
        tags = bytes(sealed[payload_bytes:])
        for index, (start, end) in enumerate(chunks):
            # AES-GCM expects the tag right after its chunk, where the next chunk begins. Those bytes are restored
            # afterwards.
            behind = sealed[end : end + TAG_BYTES]
            kept = bytes(behind)
            behind[:] = tags[index * TAG_BYTES : (index + 1) * TAG_BYTES]
            if target is None:
                sealed[start:end] = self._open_chunk(sealed[start : end + TAG_BYTES], header)
            else:
                self._seal.open_into(sealed[start : end + TAG_BYTES], header, target[start:end])
            behind[:] = kept
        return sealed[:payload_bytes] if target is None else target

    def _open_chunk(self, sealed: memoryview, header: bytes) -> memoryview:
        """Decrypt one chunk into scratch space, valid until the next call: `cryptography` cannot decrypt in place."""
        assert self._seal is not None
        if self._scratch is None:
            self._scratch = fresh(CHUNK_BYTES)
        plain = self._scratch[: sealed.nbytes - TAG_BYTES]
        self._seal.open_into(sealed, header, plain)
        return plain


class FixedFrames:
    """Encrypted frames of one kind and size, in buffers that are laid out once. Other frames may come between them.

    `write` encrypts `sent_body` into `sent`, and `read` decrypts `received` into `received_body`. A body is the
    metadata, then a payload of 1 to `CHUNK_BYTES` bytes. A frame begins after `headroom` bytes, which are the pipe's.
    """

    def __init__(
        self, writer: FrameWriter, reader: FrameReader, kind: int, *, meta_bytes: int, payload_bytes: int, headroom: int
    ) -> None:
        assert writer._seal is not None and reader._seal is not None and 0 < payload_bytes <= CHUNK_BYTES
        self._writer, self._reader, self._ours, self._theirs = writer, reader, writer._seal, reader._seal
        self.kind, self._meta_bytes, self._payload_bytes, self.headroom = kind, meta_bytes, payload_bytes, headroom
        body = meta_bytes + payload_bytes
        sizes = [body] if body <= JOINED_BYTES else [meta_bytes, payload_bytes]
        start = headroom + HEADER_BYTES
        self.sent_body, self.received_body = bytearray(body), bytearray(body)
        self.sent, self.received = (bytearray(start + body + TAG_BYTES * len(sizes)) for _ in range(2))
        self._sent_header = memoryview(self.sent)[headroom:start]
        self._received_header = memoryview(self.received)[headroom:start]
        self._sent_parts = _parts(memoryview(self.sent_body), memoryview(self.sent)[start:], sizes)
        self._received_parts = _parts(memoryview(self.received_body), memoryview(self.received)[start:], sizes)

    def write(self, stamp_ns: int) -> None:
        """Make `sent` the writer's next frame."""
        seal, header, number = self._ours, self._sent_header, self._writer._sequence
        self._writer._sequence = number + 1
        _HEADER.pack_into(
            header, 0, _MAGIC, _VERSION, self.kind, self._meta_bytes, self._payload_bytes, number, stamp_ns
        )
        for size, plain, sealed in self._sent_parts:
            nonce = seal.next_nonce(size)
            seal.aead.encrypt_into(nonce, plain, header, sealed)

    def read(self) -> bool:
        """Take `received` as the reader's next frame; False, without effect, for another header. Raises FrameError."""
        seal, reader, number = self._theirs, self._reader, self._reader._sequence
        expected = _pack_expected(_MAGIC, _VERSION, self.kind, self._meta_bytes, self._payload_bytes, number)
        if reader._failed or not self.received.startswith(expected, self.headroom):
            return False
        try:
            for size, plain, sealed in self._received_parts:
                nonce = seal.next_nonce(size)
                seal.aead.decrypt_into(nonce, sealed, self._received_header, plain)
        except InvalidTag:
            reader._failed = _UNDECRYPTABLE.format(number)
            raise FrameError(reader._failed) from None
        reader._sequence = number + 1
        return True


def _parts(plain: memoryview, sealed: memoryview, sizes: list[int]) -> list[tuple[int, memoryview, memoryview]]:
    """The size, the plain text and the ciphertext with its tag of each part of a body that is encrypted by itself."""
    parts = []
    for size in sizes:
        parts.append((size, plain[:size], sealed[: size + TAG_BYTES]))
        plain, sealed = plain[size:], sealed[size + TAG_BYTES :]
    return parts


def _chunks(size: int) -> list[tuple[int, int]]:
    return [(start, min(start + CHUNK_BYTES, size)) for start in range(0, size, CHUNK_BYTES)]
