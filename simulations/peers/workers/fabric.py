"""A `transport` backend over the virtual network. Simulated workers run the real channels on it: hello, keys, frames.

A pipe behaves as TCP does: it delivers once and in order, reports a closed or crashed neighbour, and breaks when the
other machine is silent for too long. Bulk is sent a little later than other messages, which can therefore overtake it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol

from simulations.peers.tokens import BYTE_WEIGHT
from simulations.peers.virtual.network import PeerNetwork, VirtualStream
from transport.base import Buffer, BulkSource
from transport.errors import ChannelBroken, ChannelClosed, TransportError
from transport.place import LOOPBACK, BindAddress
from transport.tickets import DONE, CompletedTicket, again

#: How long a pipe may make no progress: `transport.tcp` fails when the other kernel is silent for this long.
SILENCE_S: Final = 20.0
#: The delay of bulk data relative to other messages, and the size of its pieces.
BULK_DELAY_S, BULK_PIECE_BYTES = 0.005, 1 << 16


class FabricOwner(Protocol):
    """The interface that a `VirtualFabric` (a simulated transport backend) needs of the process that uses it."""

    site: str
    pid: int

    def after_step(self, effect: Callable[..., object], *arguments: Any) -> None:
        """Call `effect` once the process's current step has ended, in order, unless it has died by then."""

    def later(self, seconds: float, work: Callable[..., object], *arguments: Any) -> None:
        """Call `work` after `seconds`, unless the process has died by then."""

    def wake(self) -> None:
        """Wake the process, because something has arrived."""


def _call(function: Callable[..., object], *arguments: Any) -> None:
    function(*arguments)


class VirtualPipe:
    """One end of a connection to a process at the site `there`. Implements `transport.base.Pipe`."""

    # The kernel takes every message at once, and nothing is measured.
    pending_bytes = bulk_pending_bytes = left_bytes = missing_bytes = grain_bytes = 0
    bytes_per_s = received_bytes = least_rtt_s = None

    def __init__(self, fabric: VirtualFabric, there: str) -> None:
        self.other: VirtualPipe | None = None
        self._fabric = fabric
        self.owner = fabric.owner
        self._ends = (fabric.owner.site, there)
        self._stream = VirtualStream(fabric.network, self._ends, _call, self._time_out, SILENCE_S)
        self._inbox: deque[memoryview] = deque()
        self._ended: TransportError | None = None
        #: Whether the other end may not know that this one has ended.
        self._timed_out = False
        fabric.pipes[self] = None

    def send(self, parts: Sequence[Buffer]) -> CompletedTicket:
        """Send `parts` as one message once the process's current step has ended. Returns a completed ticket."""
        if self._ended is not None:
            raise again(self._ended)
        self.owner.after_step(self._transmit, b"".join(parts))
        return DONE

    def send_bulk(self, source: BulkSource) -> None:
        """Send all pieces of a low-priority message, `BULK_DELAY_S` after the process's current step has ended."""
        if self._ended is not None:
            raise again(self._ended)
        while (parts := source.pull(BULK_PIECE_BYTES)) is not None:
            self.owner.after_step(self.owner.later, BULK_DELAY_S, self._transmit, b"".join(parts))
            source.sent(DONE)

    def take(self, bulk: bool = True) -> memoryview | None:
        """Return the next received message, or None. Once the pipe has ended and is empty, raises its error."""
        if self._inbox:
            return self._inbox.popleft()
        if self._ended is not None:
            raise again(self._ended)
        return None

    def trust(self) -> None:
        """Does nothing: a virtual pipe has no limits to lift after the handshake."""

    def close(self) -> None:
        """Close the pipe cleanly: the other end raises ChannelClosed."""
        self._finish(ChannelClosed, "the other end closed")

    def abort(self) -> None:
        """Abort the pipe: the other end raises ChannelBroken."""
        self._finish(ChannelBroken, "the other end is gone")

    def _finish(self, kind: type[TransportError], why: str) -> None:
        self._inbox.clear()
        self._ended = self._ended or kind("ended at this end")
        self.owner.after_step(self.hang_up, kind(why))

    # -- the kernel's part

    @property
    def is_open(self) -> bool:
        """Whether this end knows of no end of the connection."""
        return self._ended is None

    def keep_alive(self) -> None:
        """Send an empty packet, so that the pipe breaks if the other machine stays silent."""
        self._stream.send(lambda: None)

    def dial(self, listener: Callable[[], VirtualFabric | None]) -> None:
        """Connect this pipe to a listening fabric.

        `listener()` looks that fabric up when the first packet arrives. If it returns None, the connection is refused.
        """

        def arrive() -> None:
            if (fabric := listener()) is None:
                refusal = ChannelBroken("connection refused")
                VirtualStream(self._fabric.network, self._ends[::-1], self._end, give_up_s=SILENCE_S).send(refusal)
                return
            self.other = VirtualPipe(fabric, self.owner.site)
            self.other.other = self
            fabric.backlog.append(self.other)

        self.owner.after_step(self._stream.send, arrive)

    def hang_up(self, error: TransportError) -> None:
        """Close the connection. The other end raises `error` after it has received what was sent before."""
        if self in self._fabric.pipes:
            del self._fabric.pipes[self]
            self._ended = self._ended or error
            self._stream.send(self._end_other, error)

    def _transmit(self, message: bytes) -> None:
        if self in self._fabric.pipes:
            self._stream.send(self._deliver, message, size_bytes=BYTE_WEIGHT * len(message))

    def _deliver(self, message: bytes) -> None:
        other = self.other
        if other is None:
            return
        if other._ended is None:
            other._inbox.append(memoryview(message))
            other.owner.wake()
        elif other._timed_out:
            other._reset_other()

    def _time_out(self) -> None:
        self._timed_out = True
        self._end(ChannelBroken("the other machine does not answer"))
        self._reset_other()

    def _reset_other(self) -> None:
        stream = VirtualStream(self._fabric.network, self._ends, self._end_other, give_up_s=SILENCE_S)
        stream.send(ChannelBroken("connection reset"))

    def _end_other(self, error: TransportError) -> None:
        if self.other is not None:
            self.other._end(error)

    def _end(self, error: TransportError) -> None:
        self._fabric.pipes.pop(self, None)
        self._stream.close()
        if self._ended is None:
            self._ended = error
            self.owner.wake()


class VirtualFabric:
    """One process' backend, and its only listener. Implements `transport.base.Fabric` and `Listener`.

    It never waits: its owner is woken when something arrives. `listeners` are all fabrics of a simulation, by address.
    """

    name = "tcp"

    def __init__(self, network: PeerNetwork, owner: FabricOwner, listeners: dict[bytes, VirtualFabric]) -> None:
        self.network = network
        self.owner = owner
        self.address = f"{owner.site}/{owner.pid}".encode()
        #: The open pipes, in a fixed order, and those of them that nobody has accepted yet.
        self.pipes: dict[VirtualPipe, None] = {}
        self.backlog: deque[VirtualPipe] = deque()
        self._listeners = listeners

    def listen(self, place: BindAddress | str = LOOPBACK) -> VirtualFabric:
        """Start accepting pipes at this fabric's own address, and return the fabric as the listener."""
        self._listeners[self.address] = self
        return self

    def accept(self) -> VirtualPipe | None:
        """Return the next incoming pipe, or None if none is waiting."""
        return self.backlog.popleft() if self.backlog else None

    def connect(self, address: bytes) -> VirtualPipe:
        """Start connecting to the simulated listener at `address`, and return the pipe at once."""
        pipe = VirtualPipe(self, address.decode().partition("/")[0])
        pipe.dial(lambda: self._listeners.get(address))
        return pipe

    def close(self) -> None:
        """Stop listening and reset all pipes, as a kernel does when their process ends."""
        self._listeners.pop(self.address, None)
        for pipe in tuple(self.pipes):
            pipe.hang_up(ChannelBroken("connection reset"))

    def progress(self) -> bool:
        """Return False: the virtual network delivers messages without polling."""
        return False

    def wake(self) -> None:
        """Wake the simulated process that owns this fabric."""
        self.owner.wake()

    def take_wake(self) -> bool:
        """Return False: no wake-up is ever pending, because `wake` goes straight to the owning process."""
        return False

    def arm(self) -> bool:
        """Return False: the caller must never sleep on a virtual fabric."""
        return False

    def wait(self, timeout_s: float) -> None:
        """Raises AssertionError: a call that blocks would stop the whole simulation."""
        raise AssertionError("a simulated worker cannot block")

    def fileno(self) -> int:
        """Raises AssertionError: a virtual fabric has no descriptor, and blocking on one would stop the simulation."""
        raise AssertionError("a simulated worker cannot block")
