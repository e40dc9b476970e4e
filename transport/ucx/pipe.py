"""The pipe of the UCX backend: endpoints, and two tags or more a direction. `transport.ucx.fabric` explains the
protocol.

A message costs mostly Python time here (UCX itself takes 0.1 us over shared memory). So nothing is called twice, and
work that can wait is done when nothing arrives.
"""

from __future__ import annotations

import os
import selectors
import struct
import time
from collections import deque
from collections.abc import Sequence
from typing import Any, Protocol

from transport.base import FIRST_MESSAGE_BYTES, MAX_MESSAGE_BYTES, Buffer, BulkSource, Ticket
from transport.buffers import ReceiveBuffers
from transport.bulk import BulkQueue
from transport.deadlines import STALL_TIMEOUT_S
from transport.device_buffers import DeviceBuffer, DeviceMessage
from transport.errors import ChannelBroken, ChannelClosed, TransportError
from transport.tickets import again, size_bytes
from transport.ucx.direct import Transfer
from transport.ucx.endpoints import UcxEndpoints
from transport.ucx.receive import Arrivals, ReceiveSlot
from transport.ucx.send import WINDOW_BYTES, UcxSender
from transport.ucx.stranded import StrandedTransfers
from transport.ucx.wire import CONTROL, CREDIT, DATA, FIN, FIN_ACK, LONG, RST, SMALL_BYTES
from transport.waiting import SPIN_S

#: How long the connecting end waits for the listener's answer, and how long an end keeps its endpoint open after
#: answering a FIN.
CONNECT_S = 10.0
ANSWER_S = 0.2
#: Bytes of receives posted at once for a local process: two messages of 1 MiB, so that the next is announced while one
#: arrives. With four, the copies overflow the CPU cache (1 MiB: 10 GB/s with two, 8 with four).
AHEAD_BYTES = 2 << 20

_unpack_control = CONTROL.unpack_from
_CONTROL_BYTES = CONTROL.size


class UcxDriver(Protocol):
    """The interface that a UCX pipe needs of the fabric that drives it."""

    #: The UCX worker of the process.
    worker: Any
    #: How long a goodbye may take.
    linger_s: float
    #: The number of endpoints used round-robin for long messages to another machine.
    streams: int
    #: UCX's request parameters for device memory; None if this UCX has no CUDA.
    device_memory: int | None
    receive_buffers: ReceiveBuffers
    pipes: dict[UcxPipe, None]
    #: Pipes with bulk to send.
    bulky: dict[UcxPipe, None]
    #: Pipes to check again before anybody sleeps.
    look_again: dict[UcxPipe, None]
    #: Tags that pipes of this fabric receive on.
    tags: set[int]
    #: Outstanding UCX requests of pipes that have ended, with their buffers.
    unfinished: list[Transfer]
    stranded: list[StrandedTransfers]
    #: Whether work was submitted to UCX since its progress was last called.
    dirty: bool

    @property
    def selector(self) -> selectors.BaseSelector:
        """The selector that watches the descriptor (pidfd) that signals the exit of a neighbour's process."""
        ...


class UcxPipe:
    """A pipe to one neighbour over UCX. It reads one control message ahead, and delivers messages in order."""

    headroom = 0

    def __init__(
        self, fabric: UcxDriver, address: bytes, life: bytes, *, send_tag: int, receive_tag: int, connecting: bool
    ) -> None:
        self._fabric = fabric
        self._name = f"ucx pipe {receive_tag >> 8:014x}"
        self._failed = False
        self._tag = receive_tag
        self._answered_by = time.monotonic() + CONNECT_S if connecting else None
        self._trusted = connecting
        self._given = 0
        self._taken_bytes = self._reported_bytes = 0
        self._inbox: deque[memoryview | DeviceMessage] = deque()
        self._bulk = BulkQueue()
        self._fin_arrived = self._fin_answered = False
        self._ended: TransportError | None = None
        self._release_by: float | None = None
        #: The RST, while it waits for room in a busy neighbour's queue. Closing the endpoint would drop it.
        self._reset: Transfer | None = None
        self._released = False
        worker = fabric.worker.handle
        self._endpoints = UcxEndpoints(fabric.worker, address, life, streams=fabric.streams, lost=self.lost)
        self._out = UcxSender(self._endpoints.first, send_tag, self._endpoints.lanes)
        self._slot = ReceiveSlot(worker, receive_tag)
        ahead = AHEAD_BYTES if self._endpoints.near else MAX_MESSAGE_BYTES
        self._arrivals = Arrivals(worker, receive_tag, 2 * WINDOW_BYTES, fabric.receive_buffers, ahead)
        #: Whether `send` and `receive_on` accept device memory.
        self.takes_device = fabric.device_memory is not None
        if fabric.device_memory is not None:
            self._out.device_memory = self._arrivals.device_memory = fabric.device_memory
        fabric.pipes[self] = None
        fabric.look_again[self] = None
        fabric.tags.add(receive_tag)
        self._endpoints.watch(fabric.selector, self)

    # -- the `Pipe` interface

    def send(self, parts: Sequence[Buffer]) -> Ticket:
        """Pass a message to UCX, or queue it while the flow-control window is full."""
        if self._ended is not None or self._failed:
            raise self._ended_error()
        length = size_bytes(parts)
        if length > MAX_MESSAGE_BYTES:
            raise ValueError(f"a message of {length} bytes exceeds {MAX_MESSAGE_BYTES}; send it in pieces")
        out = self._out
        ticket = out.send(parts, length)
        if out.sending or out.failed:
            self._fabric.dirty = True
        return ticket

    def send_bulk(self, source: BulkSource) -> None:
        """Queue a low-priority message. Its pieces are sent while the send queue is short."""
        if self._ended is not None or self._failed:
            raise self._ended_error()
        self._fabric.bulky[self] = None
        self._bulk.add(source, self)

    def pump(self) -> bool:
        """Send as much bulk as the pipe has capacity for. Return True if any was sent."""
        if not self._bulk or self._ended is not None or self._failed:
            self._bulk.clear()
            self._fabric.bulky.pop(self, None)
            return False
        return self._bulk.pump(self)

    def receive_on(self, target: DeviceBuffer | None) -> None:
        """Receive the payload of the next message into device memory, if it has that size and has not arrived yet.

        `take` then returns a `DeviceMessage`. None: receive into host memory again.
        """
        self._arrivals.device = None if self._inbox else target

    @property
    def receives_on_device(self) -> bool:
        """Whether a message is being received into device memory."""
        return self._arrivals.receives_on_device

    def take(self, bulk: bool = True) -> memoryview | None:
        """The next whole message, or None. After `receive_on` it may be a `DeviceMessage`.

        There is one queue, so `bulk` makes no difference here.
        """
        if self._inbox:
            message: Any = self._inbox.popleft()
            self._taken_bytes += message.nbytes
            if self._taken_bytes - self._reported_bytes >= WINDOW_BYTES // 4 and not self._released:
                self._report()
            given: memoryview = message
            return given
        if self._ended is not None:
            raise again(self._ended)
        return None

    def busy_poll(self, spin_s: float) -> memoryview | None:
        """See `transport.base.BusyPollingPipe`. Only a pipe without other work spins."""
        if not self._spin(spin_s):
            return None
        self._read_slot()
        return self.take() if self._inbox else None

    def exchange(self, sent: bytearray, received: bytearray, spin_s: float) -> bool:
        """See `transport.base.BusyPollingPipe`. The answer to a long message is left to `take`."""
        if self._ended is not None or self._failed:
            return False
        size = len(sent)
        self._out.send((sent[:],), size)  # UCX may read a long message after this has returned
        if not self._spin(spin_s):
            return False
        slot = self._slot.view
        if size > SMALL_BYTES or _unpack_control(slot) != (DATA, 0, 0, 0, size):
            self._read_slot()
            return False
        memoryview(received)[:] = slot[_CONTROL_BYTES : _CONTROL_BYTES + size]
        self._taken_bytes += size
        if self._taken_bytes - self._reported_bytes >= WINDOW_BYTES // 4:
            self._report()
        return True

    def _spin(self, spin_s: float) -> bool:
        """Drive UCX until the slot has a control message. False after `spin_s`, or if the pipe has other work."""
        out = self._out
        self._fabric.dirty = True  # UCX's progress also completes the requests of other pipes
        if out.sending:
            out.reap()
        if self._ended or self._failed or self._inbox or self._arrivals.waiting or out.sending or out.held:
            return False
        progress, has_arrived = self._fabric.worker.progress_once, self._slot.arrived
        try:
            if not self._trusted or has_arrived():
                return self._trusted
            began = time.perf_counter()
            while not (progress() and has_arrived()):
                waited_s = time.perf_counter() - began
                if waited_s >= spin_s:
                    return False
                if waited_s > SPIN_S:
                    os.sched_yield()  # the awaited process may need this very core
        except TransportError as error:
            self._read_failed(error)
            return False
        return True

    def _read_slot(self) -> None:
        try:
            self._read(self._slot.view)
        except (TransportError, struct.error) as error:
            self._read_failed(error)

    def _read_failed(self, error: Exception) -> None:
        if not self._failed:
            self._break(str(error))

    def trust(self) -> None:
        """Lift the limits of an unauthenticated pipe: accept any number of messages of any legal size."""
        self._trusted = True
        self._fabric.dirty = True

    @property
    def pending_bytes(self) -> int:
        """Bytes held back by the flow-control window, or passed to UCX and not yet sent."""
        out = self._out
        if out.sending:
            out.reap()
        return out.pending_bytes

    @property
    def bulk_pending_bytes(self) -> int:
        """Bytes of bulk not yet passed to UCX."""
        return self._bulk.pending_bytes

    @property
    def left_bytes(self) -> int:
        """A running total of the bytes that UCX has sent on this pipe."""
        self._out.reap()
        return self._out.sent_bytes - self._out.sending_bytes

    @property
    def missing_bytes(self) -> int:
        """Bytes of long messages whose parts are in transit."""
        return self._arrivals.waiting_bytes

    @property
    def grain_bytes(self) -> int:
        """The size of the oldest message in transit, because UCX reports progress only for whole messages."""
        sending = self._out.sending
        return max(sending[0].nbytes if sending else 0, self._arrivals.oldest_bytes)

    @property
    def bytes_per_s(self) -> float | None:
        """Always None: UCX does not report the delivery rate."""
        return None

    @property
    def received_bytes(self) -> int | None:
        """Always None: UCX does not report received bytes."""
        return None

    @property
    def least_rtt_s(self) -> float | None:
        """Always None: UCX does not report round-trip times."""
        return None

    def close(self) -> None:
        """Close cleanly: send FIN after the earlier messages. The fabric awaits the answer and releases the
        endpoints.
        """
        self._inbox.clear()
        self._bulk.clear()
        if self._ended is None and not self._failed:
            self._ended = ChannelClosed(f"{self._name}: closed at this end")
            self._release_by = time.monotonic() + self._fabric.linger_s
            self._trusted = True  # read on, so that the answer is seen behind whatever arrives
            if not self._out.held:
                self._out.control(FIN)
        elif self._release_by is None:
            self.release()
        self._fabric.dirty = True

    def abort(self) -> None:
        """Drop the queued messages, send a reset (RST) to the other end if possible, and release the UCX endpoints."""
        self._inbox.clear()
        self._bulk.clear()
        if self._ended is None:
            self._ended = ChannelBroken(f"{self._name}: aborted at this end")
            if not self._failed:
                self._out.drop_held()
                self._reset = self._out.control(RST)
                self._release_by = time.monotonic() + (ANSWER_S if self._reset is None else STALL_TIMEOUT_S)
                self._fabric.dirty = True
                return
        if self._release_by is None:
            self.release()

    # -- driven by the fabric

    @property
    def closing(self) -> bool:
        """Whether this end has closed the pipe and waits for the other end's answer."""
        return self._release_by is not None

    def lost(self) -> None:
        """Mark the pipe as failed, because the neighbour's process has exited or the connection is lost."""
        self._failed = self._fabric.dirty = True

    def introduce(self, hello: bytes, listener: int) -> None:
        """Send a new pipe's connection request (hello) to a listener's UCX tag."""
        self._out.post(hello, listener)

    def answer(self) -> None:
        """Acknowledge the connection request (hello) of the connecting end."""
        self._out.control(CREDIT)

    def _report(self) -> None:
        if not self._failed and (self._ended is None or self._release_by is not None):
            self._reported_bytes = self._taken_bytes
            self._out.control(CREDIT, self._taken_bytes)

    def advance(self) -> bool:
        """Read one control message, if any, and reap completed sends. Return True if anything happened.

        More control messages may be waiting, so after one was read the fabric calls again before it sleeps.
        """
        if self._released:
            return False
        out = self._out
        moved = bool(out.sending) and out.reap()
        ended = self._ended
        try:
            if (self._trusted or not self._given) and self._slot.arrived():
                self._fabric.look_again[self] = None
                moved = self._read(self._slot.view) or moved
            if self._arrivals.waiting or self._fin_arrived:
                moved = self._assemble() or moved
        except (TransportError, struct.error) as error:
            self._read_failed(error)
        if out.held and not self._failed and not self._released:
            out.release_held()
            if not out.held and self._release_by is not None and not self._fin_arrived:
                out.control(FIN)
        if self._failed or out.failed:
            self._fail()
        return moved or self._ended is not ended

    def _read(self, slot: memoryview) -> bool:
        """Handle a control message. True if it was a data message."""
        kind, _, _, _, value = _unpack_control(slot)
        self._answered_by = None
        if kind == DATA:
            if value > (SMALL_BYTES if self._trusted else FIRST_MESSAGE_BYTES):
                raise ChannelBroken(f"a short message of {value} bytes")
            message = memoryview(bytearray(slot[_CONTROL_BYTES : _CONTROL_BYTES + value]))
            self._given += 1
            self._arrivals.device = None
            if self._arrivals.waiting:
                self._arrivals.behind(message)
            elif self._ended is None:
                self._inbox.append(message)
                return True
        elif kind == LONG:
            if not self._trusted:
                raise ChannelBroken("a long message before the hello was verified")
            self._arrivals.begin(slot)
            self._given += 1
        elif kind == CREDIT:
            if not self._out.credit(value):
                raise ChannelBroken("an impossible credit")
        elif kind == FIN:
            self._fin_arrived = True  # answered when all that was sent before it has arrived
        elif kind == FIN_ACK:
            if self._release_by is not None:
                self.release()
        elif kind == RST:
            self._break("the other end aborted")
        else:
            raise ChannelBroken(f"a control message of kind {kind}")
        return False

    def _assemble(self) -> bool:
        moved = False
        while (message := self._arrivals.next()) is not None:
            if self._ended is None:
                self._inbox.append(message)
                moved = True
        if self._fin_arrived and not self._arrivals.waiting:
            if not self._fin_answered:
                self._fin_answered = True
                self._out.control(FIN_ACK)
            if self._ended is None:
                self._ended = ChannelClosed(f"{self._name}: the other end closed")
                self._release_by = time.monotonic() + ANSWER_S
            elif self._release_by is not None:
                self._release_by = min(self._release_by, time.monotonic() + ANSWER_S)
        return moved

    # -- the end

    def _fail(self) -> None:
        if not self._released:
            self._break(self._endpoints.reason())

    def _break(self, why: str) -> None:
        if self._ended is None:
            self._ended = ChannelBroken(f"{self._name}: {why}; the neighbour is gone")
        self.release()

    def _ended_error(self) -> TransportError:
        if self._ended is None:
            return ChannelBroken(f"{self._name}: connection lost; the neighbour is gone")
        return again(self._ended)

    def expire(self, now: float) -> None:
        if self._answered_by is not None and now >= self._answered_by and self._ended is None:
            self._break(f"no answer within {CONNECT_S:g} s")
        elif self._release_by is not None:
            if self._reset is not None and self._reset.completed:
                self._reset, self._release_by = None, now + ANSWER_S
            aborted = isinstance(self._ended, ChannelBroken) and not self._out.sending
            if now >= self._release_by or aborted:
                self.release()

    def release(self) -> None:
        """Close the endpoints. The fabric keeps outstanding UCX requests, with their buffers, until they complete."""
        if self._released:
            return
        self._released = True
        fabric = self._fabric
        if self._ended is None:
            self._ended = ChannelClosed(f"{self._name}: closed at this end")
        fabric.pipes.pop(self, None)
        fabric.bulky.pop(self, None)
        fabric.look_again.pop(self, None)
        self._bulk.clear()
        fabric.tags.discard(self._tag)
        pidfd = self._endpoints.release(fabric.selector)
        left = [*self._out.release(), *self._slot.release(), *self._arrivals.release()]
        fabric.unfinished.extend(left)
        if pidfd is not None and left:
            fabric.stranded.append(StrandedTransfers(pidfd, left))
        elif pidfd is not None:
            os.close(pidfd)
        fabric.dirty = True
