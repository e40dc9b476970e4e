"""Point-to-point messages between the ranks of a group, one operation at a time: the basis of all collectives.

Sends never block before a receive, so two ranks that both send a long tensor do not deadlock. A rank that fails
notifies all others, so that each raises at once instead of timing out.
"""

from __future__ import annotations

import functools
import struct
import time
from collections.abc import Callable, Iterable, Mapping

import numpy as np

from transport.base import Buffer, Fabric, Ticket
from transport.channels.channel import Channel
from transport.channels.messages import Message
from transport.collectives.tensors import (
    Dtype,
    Tensor,
    as_bytes,
    as_tensor,
    dtype_code,
    wrong_size,
)
from transport.errors import ChannelBroken, TransportError, TransportTimeout
from transport.waiting import Waitable, wait_any
from transport.wire.frames import FIRST_LANE_KIND, FixedFrames

#: An all-reduce of flat float32 arrays of one length. Takes this rank's term, the array for the sum, which may be the
#: same one, and the timeout in seconds, or None to derive it from the links.
RowSum = Callable[[np.ndarray, np.ndarray, float | None], None]

#: The lanes of collectives, and of failure reports: see `transport.channels.channel`.
COLLECTIVE = FIRST_LANE_KIND
FAILED = FIRST_LANE_KIND + 1

#: A flag in the `part` field of a message that carries a finished sum.
SUM = 1 << 31

#: Number of the operation, its kind, the dtype, and which part of it this message is. Padded to 16 bytes, so that the
#: payload is aligned.
_META = struct.Struct("<IBBxxIxxxx")
_FLOAT32 = dtype_code(np.dtype(np.float32))
_add = np.add
#: Up to these sizes an all-reduce costs its calls, and beyond them its copies: in general, and with fixed frames.
_ROWS_BYTES, _PAIR_BYTES = 48 << 10, 256 << 10


class Exchange:
    """One rank's channels to the other ranks, and the messages in flight. Raises the same errors as `Group`."""

    def __init__(self, rank: int, size: int, channels: Mapping[int, Channel], message_spin_s: float = 0.0) -> None:
        self.rank = rank
        self.size = size
        self.channels = dict(channels)
        self.others = sorted(channels)
        self.fabrics: list[Fabric] = list({id(c.fabric): c.fabric for c in channels.values()}.values())
        #: How long this rank polls for another one before it sleeps.
        self.spin_s: float = max([message_spin_s, *(getattr(fabric, "spin_s", 0.0) for fabric in self.fabrics)])
        self._sequence = 0
        self._operation = 0
        self._dtype = 0
        self._deadline = 0.0
        self._tickets: list[Ticket] = []
        self._allowed: dict[int, float] = {}
        self._allowed_in = 0

    def run[Result](
        self, operation: int, tensor: Tensor, timeout_s: float | None, work: Callable[[], Result]
    ) -> Result:
        """Run `work` as one collective operation. Afterwards no send is pending, or all ranks have been notified of a
        failure.

        operation: a code from 1 to 255, by which ranks detect that they run different operations. tensor: gives the
        dtype, and the size for the default timeout.
        """
        self._begin(operation, tensor, timeout_s)
        try:
            result = work()
            if self._tickets:
                self.sent()
        except TransportError as error:
            self.tell(error)
            raise
        finally:
            self._tickets.clear()
        self._sequence = (self._sequence + 1) & 0xFFFFFFFF
        return result

    def _begin(self, operation: int, tensor: Tensor, timeout_s: float | None) -> None:
        self._operation = operation
        self._dtype = dtype_code(tensor.dtype)
        self._deadline = time.monotonic() + (self.allowed_s(tensor.nbytes) if timeout_s is None else timeout_s)

    def row_sum(self, operation: int, nbytes: int) -> RowSum | None:
        """Prepare `algorithms.one_shot` for `nbytes` of float32, with the same messages and the same result.

        A decode step does this twice a layer, after the weights have emptied the CPU's caches. Each call of a Python
        function then costs a microsecond, so the result makes few. None for a size at which that gains nothing.
        """
        if self.size == 2 and 0 < nbytes <= _PAIR_BYTES:
            frames = self.channels[1 - self.rank].fixed_frames(COLLECTIVE, _META.size, nbytes)
            if frames is not None:
                return self._pair_sum(operation, frames)
        return functools.partial(self._sum_rows, operation) if nbytes <= _ROWS_BYTES else None

    def _pair_sum(self, operation: int, frames: FixedFrames) -> RowSum:
        other, sent, received = 1 - self.rank, frames.sent_body, frames.received_body
        channel, meta = self.channels[other], memoryview(sent)[: _META.size]
        ours, theirs = (np.frombuffer(body, np.float32, offset=_META.size) for body in (sent, received))
        exchange, pack_meta, spin_s = channel.exchange, _META.pack_into, self.spin_s

        def add(term: np.ndarray, total: np.ndarray, timeout_s: float | None) -> None:
            pack_meta(sent, 0, self._sequence, operation, _FLOAT32, 0)
            ours[...] = term
            try:
                has_arrived = exchange(frames, spin_s)
                if has_arrived and received.startswith(meta):
                    _add(ours, theirs, total)
                else:
                    self._begin(operation, term, timeout_s)
                    message = Message(COLLECTIVE, bytes(received[: _META.size]), theirs.data) if has_arrived else None
                    _add(ours, as_tensor(self.take(other, (0,), message)[1], term.dtype, len(term)), total)
                    self._flush(channel)
            except TransportError as error:
                self.tell(error)
                raise
            self._sequence = (self._sequence + 1) & 0xFFFFFFFF

        return add

    def _flush(self, channel: Channel) -> None:
        """Wait until the kernel has what is queued for a rank: nothing sends it while this rank computes."""
        while channel.pending_bytes:
            channel.check()
            self._wait(channel)

    def _sum_rows(self, operation: int, own: np.ndarray, total: np.ndarray, timeout_s: float | None) -> None:
        meta, data = _META.pack(self._sequence, operation, _FLOAT32, 0), own.tobytes()
        self._begin(operation, own, timeout_s)
        try:
            for channel in self.channels.values():
                if not (ticket := channel.send(meta, data, kind=COLLECTIVE)).done:
                    self._tickets.append(ticket)
            # The first two terms may change places, so ranks 0 and 1 add to what they hold.
            so_far = own
            for rank in range(self.size) if self.rank > 1 else self.others:
                term: Buffer = data
                if rank != self.rank:
                    message = self.channels[rank].busy_poll(COLLECTIVE, self.spin_s)
                    term = message.payload if message and message.meta == meta else self.take(rank, (0,), message)[1]
                    if len(term) != len(data):
                        raise wrong_size(len(term), len(data))
                values = np.frombuffer(term, np.float32)
                so_far = values if rank == 0 and self.rank > 1 else _add(so_far, values, total)
            if self._tickets:
                self.sent()
        except TransportError as error:
            self._tickets.clear()
            self.tell(error)
            raise
        self._sequence = (self._sequence + 1) & 0xFFFFFFFF

    def allowed_s(self, nbytes: int) -> float:
        """The timeout, in seconds, of an operation on tensors of `nbytes`. Each channel carries at most one tensor from
        every rank.
        """
        if self._allowed_in != (period := self._sequence // 4096):
            self._allowed_in = period
            self._allowed.clear()  # links change, but each query to the kernel costs microseconds
        found = self._allowed.get(nbytes)
        if found is None:
            found = max((channel.allowance_s(self.size * nbytes) for channel in self.channels.values()), default=0.0)
            self._allowed[nbytes] = found
        return found

    # -- within an operation

    def meta(self, part: int) -> bytes:
        """Encode the metadata of a collective's message: its sequence number, operation, dtype and `part`."""
        return _META.pack(self._sequence, self._operation, self._dtype, part)

    def send(self, rank: int, tensor: Tensor, part: int = 0) -> None:
        """Send a flat tensor to another rank. The tensor must not change until `sent` returns."""
        self.send_bytes(rank, self.meta(part), as_bytes(tensor))

    def send_bytes(self, rank: int, meta: bytes, view: memoryview) -> None:
        """Send `view` with metadata from `meta(part)`. The bytes must not change until `sent` returns."""
        ticket = self.channels[rank].send(meta, view, kind=COLLECTIVE)
        if not ticket.done:
            self._tickets.append(ticket)

    def receive(self, rank: int, dtype: Dtype, count: int | None, part: int = 0) -> Tensor:
        """Receive the next message from `rank` as a flat tensor of `count` elements (None: any number)."""
        return as_tensor(self.take(rank, (part,))[1], dtype, count)

    def take(self, rank: int, parts: Iterable[int], message: Message | None = None) -> tuple[int, memoryview]:
        """Wait for the next message from `rank`, unless it is given, and return its part code and its payload.

        The message must belong to the current collective operation, and its part code must be one of `parts`.
        """
        channel = self.channels[rank]
        while True:
            message = message or channel.poll(COLLECTIVE)
            if message is None and self.size > 2:
                self._look(channel)
                message = channel.poll(COLLECTIVE)  # polling the other channels may have received it
            if message is None:
                self._wait(channel)
                continue
            try:
                sequence, operation, dtype, part = _META.unpack(message.meta)
            except struct.error:
                sequence = operation = dtype = part = -1
            if (sequence, operation, dtype) != (self._sequence, self._operation, self._dtype) or part not in parts:
                channel.abort()
                raise ChannelBroken(
                    f"{channel.name}: called another collective than this rank; the shards run different code"
                )
            return part, message.payload

    def sent(self) -> None:
        """Wait until all pending sends have completed, so that their buffers may be reused."""
        while self._tickets:
            self._tickets = [ticket for ticket in self._tickets if not ticket.done]
            if self._tickets:
                self._wait(None)

    # -- waiting

    def rest(self, rank: int, deadline: float, bell: Waitable) -> None:
        """Sleep until `bell` rings or a channel has activity. Used while waiting for `rank` over shared memory.

        deadline: a `time.monotonic` value. Raises TransportTimeout, or the error that ended a channel.
        """
        left_s = deadline - time.monotonic()
        if left_s <= 0:
            name = self.channels[rank].name
            raise TransportTimeout(f"collective: still waiting for {name}", neighbour=name)
        self._look(None)
        due = [channel.due_s for channel in self.channels.values()]
        left_s = min([left_s, *(due_s for due_s in due if due_s is not None)])
        wait_any((*self.fabrics, bell), left_s, spin_s=0.0)

    def watch(self, deadline: float) -> None:
        """Check the deadline and poll the channels for failures while waiting for a GPU. Raises the same as `rest`."""
        if time.monotonic() >= deadline:
            raise TransportTimeout("collective: a rank's GPU did not answer")
        self._look(None)

    def _wait(self, channel: Channel | None) -> None:
        """Sleep until a fabric makes progress.

        The caller has polled `channel`. It is not polled again here, or this could wait for a message that has already
        arrived.
        """
        left_s = self._deadline - time.monotonic()
        if left_s <= 0:
            name = "" if channel is None else channel.name
            raise TransportTimeout(
                f"collective {self._sequence}: still waiting for {name or 'the send'}", neighbour=name
            )
        if channel is None:
            self._look(None)
        else:
            self._failed(channel, channel.stashed(FAILED))
        due_s = None if channel is None else channel.due_s
        wait_any(self.fabrics, left_s if due_s is None else min(left_s, due_s), spin_s=self.spin_s)

    def _look(self, but: Channel | None) -> None:
        """Raise if any rank reported a failure, skipping the channel `but`. The awaited rank may be waiting for a lost
        one.
        """
        for other in self.channels.values():
            if other is not but:
                self._failed(other, other.poll(FAILED))

    def _failed(self, channel: Channel, message: Message | None) -> None:
        if message is not None:
            reason = bytes(message.payload[:200]).decode(errors="replace")
            raise ChannelBroken(f"{channel.name}: failed: {reason}", neighbour=channel.name)

    def tell(self, error: TransportError) -> None:
        """Notify the other ranks that this rank failed."""
        for channel in self.channels.values():
            try:
                channel.send(b"", str(error)[:200].encode(), kind=FAILED)
            except TransportError:
                pass  # that rank knows already, or is gone
