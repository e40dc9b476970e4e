"""The sending half of a UCX pipe: small messages whole, long ones without a copy, within the neighbour's window.

Long parts may alternate between several endpoints ("lanes"), each with its own tag, because UCX keeps the order of a
tag within one endpoint only. Over TCP an endpoint is one connection, which cannot fill a wide-area link.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

from transport.base import Buffer, Ticket
from transport.device_buffers import DeviceBuffer
from transport.tickets import DONE
from transport.ucx.direct import ERRORS, HOST, Transfer, address_of, tag_send
from transport.ucx.wire import CONTROL, DATA, SMALL_BYTES, lay_out

#: The flow-control window: the max bytes in transit or unread at the neighbour. UCX itself would buffer without a
#: limit.
WINDOW_BYTES = 64 << 20


_pack_control = CONTROL.pack


class UcxLane(NamedTuple):
    """One of a pipe's parallel UCX endpoints: its handle, and the offset added to the tag of its messages."""

    endpoint: int
    number: int


class _Long:
    """The completion handle of a long message, which UCX sends from the caller's buffers without a copy."""

    __slots__ = ("transfers",)

    def __init__(self) -> None:
        self.transfers: list[Transfer] | None = None  # None: still held back by the window

    @property
    def done(self) -> bool:
        """True once UCX no longer needs the buffers."""
        transfers = self.transfers
        while transfers and transfers[-1].completed:
            transfers.pop()
        return not transfers and transfers is not None


class UcxSender:
    """The sending half of a UCX pipe. No method blocks; `failed` is set when UCX rejects a send."""

    def __init__(self, endpoint: int, tag: int, lanes: Callable[[], Sequence[UcxLane]]) -> None:
        """lanes: returns the endpoints for long parts; called at the first long message."""
        self.failed = False
        #: UCX's request parameters for device memory.
        self.device_memory = HOST
        #: Messages that the window holds back.
        self.held: deque[tuple[Sequence[Buffer], int, _Long | None]] = deque()
        self.sent_bytes = 0
        self.sending: deque[Transfer] = deque()
        self.sending_bytes = 0
        self.endpoint = endpoint
        self._tag = tag
        self._open_lanes = lanes
        self._lanes: Sequence[UcxLane] = ()
        self._turn = 0
        self._held_bytes = 0
        self._window = WINDOW_BYTES

    @property
    def pending_bytes(self) -> int:
        """Bytes held back by the flow-control window, or passed to UCX and not yet sent."""
        return self._held_bytes + self.sending_bytes

    def send(self, parts: Sequence[Buffer], length: int) -> Ticket:
        """Pass a message to UCX, or queue it while the flow-control window is full."""
        if self.held or self.sent_bytes >= self._window:
            return self._hold(parts, length)
        self.sent_bytes += length
        if length <= SMALL_BYTES and not isinstance(parts[-1], DeviceBuffer):
            data = b"".join((_pack_control(DATA, 0, 0, 0, length), *parts))
            request = tag_send(self.endpoint, data, len(data), self._tag, HOST)
            if request is not None:
                self._keep(Transfer(request, data, len(data)), request)
            return DONE
        ticket = _Long()
        self._send_long(parts, length, ticket)
        return ticket

    def control(self, kind: int, value: int = 0) -> Transfer | None:
        """Send a control message of `kind`, such as FIN or RST, as `post` does."""
        return self.post(CONTROL.pack(kind, 0, 0, 0, value), self._tag)

    def post(self, data: bytes, tag: int) -> Transfer | None:
        """Send raw bytes to `tag`, bypassing flow control. Returns their transfer, unless they have left at once."""
        request = tag_send(self.endpoint, data, len(data), tag, HOST)
        if request is None:
            return None
        self._keep(transfer := Transfer(request, data, len(data)), request)
        return transfer

    def credit(self, taken_bytes: int) -> bool:
        """Advance the window, given that the neighbour has consumed `taken_bytes` in total. False for an
        invalid count.
        """
        if not self._window - WINDOW_BYTES <= taken_bytes <= self.sent_bytes:
            return False
        self._window = taken_bytes + WINDOW_BYTES
        return True

    def release_held(self) -> None:
        """Send the queued messages that now fit into the flow-control window."""
        while self.held and self.sent_bytes < self._window:
            parts, length, ticket = self.held.popleft()
            self._held_bytes -= length
            self.sent_bytes += length
            if ticket is None:
                self.post(b"".join((CONTROL.pack(DATA, 0, 0, 0, length), *parts)), self._tag)
            else:
                self._send_long(parts, length, ticket)

    def reap(self) -> bool:
        """Remove completed sends from the queue. Return True if there were any."""
        sending = self.sending
        moved = False
        while sending and sending[0].completed:
            self.sending_bytes -= sending.popleft().nbytes
            moved = True
        return moved

    def release(self) -> list[Transfer]:
        """Stop sending, and return the requests still outstanding in UCX. Tickets of held-back messages become done."""
        left = [transfer for transfer in self.sending if not transfer.completed]
        self.sending.clear()
        self.sending_bytes = 0
        self._open_lanes, self._lanes = list, ()
        self.drop_held()
        return left

    def drop_held(self) -> None:
        """Discard the messages that wait for space in the flow-control window."""
        self._held_bytes = 0
        while self.held:
            ticket = self.held.popleft()[2]
            if ticket is not None:
                ticket.transfers = []

    def _hold(self, parts: Sequence[Buffer], length: int) -> Ticket:
        self._held_bytes += length
        if length <= SMALL_BYTES and not isinstance(parts[-1], DeviceBuffer):
            self.held.append(((b"".join(parts),), length, None))
            return DONE
        ticket = _Long()
        self.held.append((parts, length, ticket))
        return ticket

    def _send_long(self, parts: Sequence[Buffer], length: int, ticket: _Long) -> None:
        lanes = self._lanes = self._lanes or self._open_lanes()
        self._turn = (self._turn + 1) % len(lanes)
        lane = lanes[self._turn]
        layout = lay_out(parts, length, lane.number)
        self.post(layout.control, self._tag)
        transfers = []
        for view in layout.bulk:
            if isinstance(view, DeviceBuffer):
                address, memory = view.address, self.device_memory
            else:
                address, memory = address_of(view), HOST
            request = tag_send(lane.endpoint, address, view.nbytes, self._tag | lane.number, memory)
            if request is not None:
                transfers.append(Transfer(request, view, view.nbytes))
                self._keep(transfers[-1], request)
        ticket.transfers = transfers

    def _keep(self, transfer: Transfer, request: int) -> None:
        if request >= ERRORS:
            self.failed = True
            return
        self.sending.append(transfer)
        self.sending_bytes += transfer.nbytes
