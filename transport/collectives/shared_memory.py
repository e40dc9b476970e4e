"""Collectives over shared memory between ranks of one host. Each rank writes one segment and reads all others.

In a turn (a round of the barrier) every rank writes one side of its double-buffered segment, waits until all others
have done the same, and reads theirs: see `transport.collectives.barrier`.

    short   one turn: every rank writes its tensor, and adds those of all
    long    pieces: in turn t every rank writes piece t, and the sum of its slice of piece t-1 over all ranks

Both add in rank order, like all algorithms of `transport.collectives.ranks`. With `seal`, each writer encrypts its
segment for each reader, with keys exchanged over the encrypted channels. Other processes that can read this host's
memory files then learn nothing.
"""

from __future__ import annotations

import os
import struct
import warnings
import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec
import numpy as np
from cryptography.exceptions import InvalidTag

from transport.collectives.barrier import Barrier, Pause
from transport.collectives.segment import DATA_AT, RemoteSegment, Segment, SegmentOffer, available
from transport.collectives.tensors import (
    Dtype,
    Tensor,
    add_in_order,
    as_bytes,
    dtype_name,
    host,
    library_of,
    split,
    wide,
    write_back,
)
from transport.errors import ChannelBroken
from transport.wire.seal import KEY_BYTES, TAG_BYTES, Seal

#: The size of a long tensor's pieces. Measured for 2 to 4 ranks on two cores: with a quarter of it an operation takes
#: twice as long, because each piece costs some 50 us of Python and of waiting. With four times as much the segments do
#: not fit into the cache.
PIECE_BYTES = 1 << 20
#: Up to this size one round is cheaper than two, although every rank then adds everything. Measured as above.
SHORT_BYTES = 128 << 10
#: One byte of a nonce identifies the receiving rank; one of its values means all ranks.
MAX_RANKS = 200
_EVERYBODY = 255

_CODE = struct.Struct("<Q")


class SharedMemoryUnavailable(Exception):
    """The ranks cannot share memory, and fall back to messages. The error's text gives the reason."""


@dataclass(slots=True)
class _Side:
    """Views of a short tensor on one side of the double buffer: `own` to write this rank's, `parts` to read all."""

    own: Tensor
    parts: list[Tensor]
    sealed: tuple[memoryview, memoryview] | None
    opened: list[tuple[Seal, memoryview, memoryview]]


@dataclass(slots=True)
class _Short:
    """The views and codes for all-reduces of a short tensor, cached by shape and dtype."""

    code: int
    header: bytes
    #: The library's `add`; None if the dtype is added in a wider one.
    add: Callable[..., object] | None
    sides: list[_Side]


class SharedMemory:
    """One rank's view of all ranks' shared-memory segments. Every rank creates one, then calls `join` with all offers.

    Every rank must call the same operations in the same order; a mismatch is detected. spin_s: how long a rank spins
    before it sleeps. Raises SharedMemoryUnavailable where this host has no support.
    """

    def __init__(self, rank: int, size: int, *, seal: bool, spin_s: float) -> None:
        if not available() or size > MAX_RANKS:
            raise SharedMemoryUnavailable("no shared memory of this kind on this machine, or too many ranks")
        self.rank, self.size = rank, size
        self._key = os.urandom(KEY_BYTES) if seal else None
        self._spin_s = spin_s
        #: The layout of a side: a piece in slices, each with its tag, then the sum of one slice.
        self._piece = PIECE_BYTES
        self._sums_at = -(-(PIECE_BYTES + size * 2 * TAG_BYTES) // 4096) * 4096
        self._side_bytes = self._sums_at + -(-(PIECE_BYTES // size + TAG_BYTES + 64) // 4096) * 4096
        try:
            self.segment = Segment(2 * self._side_bytes)
        except OSError as error:
            raise SharedMemoryUnavailable(f"no segment of memory: {error}") from None
        self._others: dict[int, RemoteSegment] = {}
        self._barrier = Barrier(self.segment, {}, spin_s)
        self._keys: dict[int, bytes] = {}
        self._to: dict[int, Seal] = {}
        self._from: dict[int, Seal] = {}
        self._from_all: dict[int, Seal] = {}
        self._short: dict[tuple[Dtype, tuple[int, ...]], _Short] = {}
        self._slots: dict[object, list[list[Tensor]]] = {}
        self._memories: list[list[memoryview]] = []

    # -- set-up

    def offer(self) -> bytes:
        """The details that other ranks need for `join`. With `seal` they include the key: use an encrypted channel
        only.
        """
        key = None if self._key is None else self._key.hex()
        return msgspec.json.encode(self.segment.offer(key))

    def join(self, offers: Sequence[bytes]) -> None:
        """Attach to the segments of all ranks, given their offers in order. Raises SharedMemoryUnavailable."""
        attached: dict[int, RemoteSegment] = {}
        try:
            for rank, data in enumerate(offers):
                if rank == self.rank:
                    continue
                offer = msgspec.json.decode(data, type=SegmentOffer)
                if (offer.key is None) != (self._key is None):
                    raise ValueError("one rank seals and another does not")
                if offer.key is not None:
                    self._keys[rank] = bytes.fromhex(offer.key)
                attached[rank] = RemoteSegment(offer, self.segment.size)
        except (OSError, ValueError, msgspec.DecodeError) as error:
            for other in attached.values():
                other.close()
            raise SharedMemoryUnavailable(f"rank {rank}: {error}") from None
        self._others = attached
        self._barrier = Barrier(self.segment, attached, self._spin_s)
        memories = [self.segment.memory if rank == self.rank else attached[rank].memory for rank in range(self.size)]
        self._memories = [
            [memory[DATA_AT + side * self._side_bytes :][: self._side_bytes] for memory in memories]
            for side in range(2)
        ]
        if self._key is not None:
            self._open_seals()

    def _open_seals(self) -> None:
        """Create one cipher for each pair of ranks and direction, and one from each rank to all. Nonces never
        repeat.
        """
        assert self._key is not None
        self._to = {rank: Seal(self._key, lane=rank) for rank in self._others}
        self._to_all = Seal(self._key, lane=_EVERYBODY)
        self._from = {rank: Seal(key, lane=self.rank) for rank, key in self._keys.items()}
        self._from_all = {rank: Seal(key, lane=_EVERYBODY) for rank, key in self._keys.items()}

    def close(self) -> None:
        """Release the descriptors and the memory. Idempotent."""
        self.segment.close()
        for other in self._others.values():
            other.close()
        # A mapping keeps a descriptor of its file for as long as there is a view of it.
        self._barrier.release()
        self._others, self._slots, self._memories = {}, {}, []
        self._short.clear()

    # -- operations

    def all_reduce(self, tensor: Tensor, total: Tensor, pause: Pause) -> None:
        """Write the sum of all ranks' `tensor`, on the CPU, to `total`, which may be the same tensor.

        Raises ChannelBroken, and what `pause` raises.
        """
        kept = self._short.get((tensor.dtype, tensor.shape))
        if kept is None:
            nbytes = tensor.nbytes
            if nbytes > SHORT_BYTES:
                if total is not tensor:
                    total[...] = tensor
                self._long(total, nbytes, pause)
                return
            kept = self._remember(tensor, nbytes)
        side = kept.sides[self._barrier.next & 1]
        side.own[...] = tensor
        if side.sealed is not None:
            self._to_all.seal_into(side.sealed[0], kept.header, side.sealed[1])
        self._barrier.wait(kept.code, pause)
        for seal, slot, plain in side.opened:
            _open(seal, slot, kept.header, plain)
        parts = side.parts
        if kept.add is None:
            add_in_order(parts, total)
            return
        kept.add(parts[0], parts[1], out=total)
        if self.size > 2:
            for part in parts[2:]:
                total += part

    def broadcast_(self, tensor: Tensor, root: int, pause: Pause) -> None:
        """Replace `tensor`, contiguous and on the CPU, by the root's. Raises as `all_reduce`."""
        flat = host(tensor)
        step = self._piece // tensor.itemsize
        for at in range(0, max(1, len(flat)), step):
            piece = flat[at : at + step]
            code = _code(2 + root, tensor, piece.nbytes)
            memory = self._memories[self._barrier.next & 1][root]
            if self.rank == root:
                _put(self._to_all if self._key else None, as_bytes(piece), code, memory)
            self._barrier.wait(code, pause)
            if self.rank != root:
                _get(self._from_all.get(root), memory, code, as_bytes(piece))

    def gather(self, flat: Tensor, root: int, pause: Pause) -> list[Tensor]:
        """Return all ranks' flat tensors, of any lengths, at the root, and none elsewhere. Raises as `all_reduce`."""
        counts = np.zeros(self.size, np.int64)
        counts[self.rank] = len(flat)
        self.all_reduce(counts, counts, pause)
        lengths = counts.tolist()
        senders = self._others if self.rank == root else {}
        received = {rank: library_of(flat.dtype).empty(lengths[rank], dtype=flat.dtype) for rank in senders}
        code = _code(2 + MAX_RANKS + root, flat, 0)
        step = self._piece // flat.itemsize
        for at in range(0, max(lengths), step):
            memories = self._memories[self._barrier.next & 1]
            if self.rank != root:
                _put(self._to.get(root), as_bytes(flat[at : at + step]), code, memories[self.rank])
            self._barrier.wait(code, pause)
            for rank, tensor in received.items():
                _get(self._from.get(rank), memories[rank], code, as_bytes(tensor[at : at + step]))
        return [received.get(rank, flat) for rank in range(self.size)] if senders else []

    # -- short and long tensors

    def _remember(self, tensor: Tensor, nbytes: int) -> _Short:
        """Create and cache the views for tensors of this shape and dtype, which every decode step reuses."""
        if len(self._short) >= 64:
            self._short.clear()
        library, sides = library_of(tensor.dtype), []
        for slots, memories in zip(self._slots_in(library), self._memories, strict=True):

            def seen(slot: Tensor) -> Tensor:
                return slot[:nbytes].view(tensor.dtype).reshape(tensor.shape)

            if self._key is None:
                parts = [seen(slot) for slot in slots]
                sides.append(_Side(parts[self.rank], parts, None, []))
                continue
            plains = [library.empty(nbytes, dtype=library.uint8) for _ in range(self.size)]
            parts = [seen(plain) for plain in plains]
            views = [as_bytes(plain) for plain in plains]
            sealed = [memory[: nbytes + TAG_BYTES] for memory in memories]
            opened = [(self._from_all[rank], sealed[rank], views[rank]) for rank in self._others]
            sides.append(_Side(parts[self.rank], parts, (views[self.rank], sealed[self.rank]), opened))
        code = _code(1, tensor, nbytes)
        kept = _Short(code, _CODE.pack(code), library.add if wide(tensor.dtype) == tensor.dtype else None, sides)
        self._short[tensor.dtype, tensor.shape] = kept
        return kept

    def _long(self, tensor: Tensor, nbytes: int, pause: Pause) -> None:
        flat = host(tensor)
        code = _code(0, tensor, nbytes)
        step = self._piece // tensor.itemsize
        pieces = [flat[at : at + step] for at in range(0, len(flat), step)]
        before: Sequence[Tensor] = ()
        for piece in (*pieces, None):
            side = self._barrier.next & 1
            slices = () if piece is None else split(piece, self.size)
            if piece is not None:
                self._write(side, slices, code)
            if before:
                self._add(side, before, code)
            self._barrier.wait(code, pause)
            if before:
                self._collect(side, before, code)
            before = slices
        write_back(tensor, flat)

    def _write(self, side: int, slices: Sequence[Tensor], code: int) -> None:
        """Write the slices that the other ranks will sum to this rank's shared memory, encrypted if there is a key."""
        at = 0
        for rank, part in enumerate(slices):
            nbytes = part.nbytes
            if rank == self.rank:
                pass  # nobody else reads it
            elif self._key is None:
                self._place(side, self.rank, at, part)[...] = part
            else:
                slot = self._memories[side][self.rank][at : at + nbytes + TAG_BYTES]
                self._to[rank].seal_into(as_bytes(part), _CODE.pack(code), slot)
            at = _after(at, nbytes)

    def _add(self, side: int, slices: Sequence[Tensor], code: int) -> None:
        """Sum this rank's slice of the previous piece over all ranks, in place, and publish the sum in this rank's
        segment.

        The other ranks' contributions are on the opposite side of the double buffer.
        """
        at = 0
        for part in slices[: self.rank]:
            at = _after(at, part.nbytes)
        own = slices[self.rank]
        nbytes = own.nbytes
        parts = []
        for rank in range(self.size):
            if rank == self.rank:
                parts.append(own)
            elif self._key is None:
                parts.append(self._place(side ^ 1, rank, at, own))
            else:
                plain = library_of(own.dtype).empty_like(own)
                slot = self._memories[side ^ 1][rank][at : at + nbytes + TAG_BYTES]
                _open(self._from[rank], slot, _CODE.pack(code), as_bytes(plain))
                parts.append(plain)
        add_in_order(parts, own)
        if self._key is None:
            self._place(side, self.rank, self._sums_at, own)[...] = own
        else:
            slot = self._memories[side][self.rank][self._sums_at : self._sums_at + nbytes + TAG_BYTES]
            self._to_all.seal_into(as_bytes(own), _CODE.pack(code), slot)

    def _collect(self, side: int, slices: Sequence[Tensor], code: int) -> None:
        """Copy the other ranks' summed slices from their segments into `slices`."""
        for rank in self._others:
            part = slices[rank]
            if self._key is None:
                part[...] = self._place(side, rank, self._sums_at, part)
            else:
                nbytes = part.nbytes
                slot = self._memories[side][rank][self._sums_at : self._sums_at + nbytes + TAG_BYTES]
                _open(self._from_all[rank], slot, _CODE.pack(code), as_bytes(part))

    def _slots_in(self, library: Any) -> list[list[Tensor]]:
        """The ranks' segments as uint8 tensors of torch or numpy, by side and rank."""
        if library not in self._slots:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # others cannot write to our segment, by intention
                self._slots[library] = [
                    [library.frombuffer(memory, dtype=library.uint8) for memory in side] for side in self._memories
                ]
        return self._slots[library]

    def _place(self, side: int, rank: int, at: int, like: Tensor) -> Tensor:
        """View a rank's segment from offset `at` as a flat tensor with the size and dtype of `like`."""
        return self._slots_in(library_of(like.dtype))[side][rank][at : at + like.nbytes].view(like.dtype)


def _put(seal: Seal | None, data: memoryview, code: int, memory: memoryview) -> None:
    """Write `data` to the start of `memory`, encrypted if there is a `seal`."""
    if seal is None:
        memory[: len(data)] = data
    else:
        seal.seal_into(data, _CODE.pack(code), memory[: len(data) + TAG_BYTES])


def _get(seal: Seal | None, memory: memoryview, code: int, data: memoryview) -> None:
    """Fill `data` with what `_put` has written to `memory`."""
    if seal is None:
        data[:] = memory[: len(data)]
    else:
        _open(seal, memory[: len(data) + TAG_BYTES], _CODE.pack(code), data)


def _open(seal: Seal, slot: memoryview, header: bytes, plain: memoryview) -> None:
    try:
        seal.open_into(slot, header, plain)
    except InvalidTag:
        raise ChannelBroken("another rank's segment cannot be decrypted: tampered with, or out of step") from None


def _code(operation: int, tensor: Tensor, nbytes: int) -> int:
    """A 64-bit fingerprint of an operation, its dtype and its size, to check that the ranks agree."""
    return (nbytes & 0xFFFFFFFF) << 32 | zlib.crc32(f"{operation} {dtype_name(tensor.dtype)} {nbytes}".encode())


def _after(at: int, nbytes: int) -> int:
    """The offset in shared memory that follows a slice of `nbytes` at `at` and its GCM tag, aligned for any dtype."""
    return at + -(-(nbytes + TAG_BYTES) // 16) * 16
