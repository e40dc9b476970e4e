"""Pipes inside one process, also between two threads: for tests and simulations.

Each end has one inbox, a deque that only the other end appends to. A close or an abort is an entry of the inbox too, so
it stays ordered after the messages. Each counter has one writer, so no lock is needed.
"""

from __future__ import annotations

import itertools
import threading
from collections import deque
from collections.abc import Sequence

from transport.base import FIRST_MESSAGE_BYTES, MAX_MESSAGE_BYTES, Buffer, BulkSource
from transport.bulk import BulkQueue
from transport.errors import AddressError, ChannelBroken, ChannelClosed, TransportError
from transport.place import LOOPBACK, BindAddress
from transport.tickets import DONE, CompletedTicket, again
from transport.waiting import SPIN_S, Gate, wait_any

_PREFIX = b"mem1"
_registry: dict[bytes, MemoryListener] = {}
_registry_lock = threading.Lock()
_numbers = itertools.count(1)


class MemoryPipe:
    """One end of an in-process pipe, which is a pair of inboxes."""

    def __init__(self, fabric: MemoryFabric, *, trusted: bool) -> None:
        self._fabric = fabric
        self._other: MemoryPipe | None = None
        self._inbox: deque[memoryview | type[TransportError]] = deque()
        self._limit_bytes = MAX_MESSAGE_BYTES if trusted else FIRST_MESSAGE_BYTES
        self._trusted = trusted
        self._given = 0
        self._sent_bytes = 0
        self._taken_bytes = 0
        self._ended: TransportError | None = None
        self._bulk = BulkQueue()
        fabric.pipes.add(self)

    def send(self, parts: Sequence[Buffer]) -> CompletedTicket:
        """Copy the message into the other end's inbox; the buffers may be reused at once."""
        if self._ended is not None:
            raise again(self._ended)
        if self._inbox and isinstance(farewell := self._inbox[-1], type):
            raise farewell("memory pipe: the other end has left")
        assert self._other is not None
        message = memoryview(b"".join(parts))
        self._sent_bytes += message.nbytes
        self._other._deliver(message)
        return DONE

    def send_bulk(self, source: BulkSource) -> None:
        """Queue a low-priority message. Its pieces are sent when the other end has taken enough of the earlier ones."""
        if self._ended is not None:
            raise again(self._ended)
        self._bulk.add(source, self)

    def take(self, bulk: bool = True) -> memoryview | None:
        """The next message, or None. There is one queue, so bulk makes no difference here."""
        if self._inbox and self._ended is None and (self._trusted or not self._given):
            message = self._inbox.popleft()
            if isinstance(message, type):
                self._end(message)
            elif message.nbytes > self._limit_bytes:
                self.abort()
                self._ended = ChannelBroken(f"memory pipe: a message of {message.nbytes} bytes exceeds the limit")
            else:
                self._given += 1
                self._taken_bytes += message.nbytes
                if self._other is not None and self._other._bulk:
                    self._other._fabric._notify()
                return message
        if self._ended is not None:
            raise again(self._ended)
        return None

    def trust(self) -> None:
        """Lift the limits of an unauthenticated pipe: accept any number of messages of any legal size."""
        self._trusted = True
        self._limit_bytes = MAX_MESSAGE_BYTES
        self._fabric._notify()

    @property
    def pending_bytes(self) -> int:
        """Bytes sent that the other end has not taken."""
        return 0 if self._other is None or self._ended is not None else self._sent_bytes - self._other._taken_bytes

    @property
    def bulk_pending_bytes(self) -> int:
        """Bytes of bulk held back until the other end has taken earlier messages."""
        return self._bulk.pending_bytes

    @property
    def left_bytes(self) -> int:
        """Bytes that the other end has taken."""
        return 0 if self._other is None else self._other._taken_bytes

    @property
    def missing_bytes(self) -> int:
        """Always 0: a message arrives whole."""
        return 0

    @property
    def grain_bytes(self) -> int:
        """Always 0: a message is delivered whole and instantly."""
        return 0

    @property
    def bytes_per_s(self) -> float | None:
        """Always None: this backend does not measure its rate."""
        return None

    @property
    def received_bytes(self) -> int | None:
        """Always None: this backend does not count received bytes."""
        return None

    @property
    def least_rtt_s(self) -> float | None:
        """Always 0: this backend does not measure round trips."""
        return 0.0

    def close(self) -> None:
        """Close cleanly: the other end raises ChannelClosed after the messages sent so far."""
        self._finish(ChannelClosed, ChannelClosed("memory pipe: closed at this end"))

    def abort(self) -> None:
        """Abort the pipe: the other end raises ChannelBroken."""
        self._finish(ChannelBroken, ChannelBroken("memory pipe: aborted at this end"))

    def _finish(self, farewell: type[TransportError], ended: TransportError) -> None:
        self._fabric.pipes.discard(self)
        self._bulk.clear()
        other, self._other = self._other, None
        if self._ended is None:
            self._ended = ended
            if other is not None:
                other._deliver(farewell)
        self._inbox.clear()

    def _end(self, kind: type[TransportError]) -> None:
        reason = "the other end closed" if kind is ChannelClosed else "the other end is gone"
        self._ended = kind(f"memory pipe: {reason}")
        self._bulk.clear()
        self._fabric.pipes.discard(self)
        self._other = None

    def _deliver(self, message: memoryview | type[TransportError]) -> None:
        self._inbox.append(message)
        self._fabric._notify()


class MemoryListener:
    """A listener that accepts pipes from any memory fabric of this process."""

    def __init__(self, fabric: MemoryFabric, address: bytes) -> None:
        self._fabric = fabric
        self.address = address
        self._waiting: deque[MemoryPipe] = deque()

    def accept(self) -> MemoryPipe | None:
        """Return the next incoming pipe, or None if none is waiting."""
        return self._waiting.popleft() if self._waiting else None

    def close(self) -> None:
        """Stop listening, and abort the pipes that were not accepted yet."""
        with _registry_lock:
            _registry.pop(self.address, None)
        self._fabric._listeners.discard(self)
        while self._waiting:
            self._waiting.popleft().abort()


class MemoryFabric:
    """The in-memory backend. Different fabrics may run in different threads, but each is used by only one."""

    name = "memory"

    def __init__(self, *, spin_s: float = SPIN_S) -> None:
        self.spin_s = spin_s
        self._gate = Gate()
        self.pipes: set[MemoryPipe] = set()
        self._listeners: set[MemoryListener] = set()
        self._moved = False

    def listen(self, place: BindAddress | str = LOOPBACK) -> MemoryListener:
        """Return a listener for pipes from within this process. The bind address `place` is ignored."""
        # All addresses are equally long, so a truncated one never names another listener.
        listener = MemoryListener(self, b"%s%012d" % (_PREFIX, next(_numbers)))
        self._listeners.add(listener)
        with _registry_lock:
            _registry[listener.address] = listener
        return listener

    def connect(self, address: bytes) -> MemoryPipe:
        """Return a new pipe to a listener of this process. Raises AddressError if none has the address."""
        if not address.startswith(_PREFIX):
            raise AddressError(f"not a memory address: {address[:16]!r}; give one from MemoryFabric.listen")
        with _registry_lock:
            listener = _registry.get(address)
            if listener is None:
                raise AddressError(f"nobody listens at {address!r} in this process")
            near = MemoryPipe(self, trusted=True)
            far = MemoryPipe(listener._fabric, trusted=False)
            near._other, far._other = far, near
            listener._waiting.append(far)
        listener._fabric._notify()
        return near

    def progress(self) -> bool:
        """Return True if something arrived for this fabric since the last call."""
        moved, self._moved = self._moved, False
        for pipe in tuple(self.pipes):
            if pipe._bulk and pipe._ended is None:
                try:
                    moved = pipe._bulk.pump(pipe) or moved
                except TransportError:
                    pipe._bulk.clear()  # the next `take` finds the error in the inbox
        return moved

    def wait(self, timeout_s: float) -> None:
        """Block until something arrives for this fabric, `wake` is called, or the timeout expires."""
        wait_any((self,), timeout_s, spin_s=self.spin_s)

    def wake(self) -> None:
        """Make this fabric's `wait` return now. Safe to call from another thread."""
        self._gate.wake()

    def take_wake(self) -> bool:
        """Consume a pending `wake`. Return True if there was one since the last call."""
        return self._gate.take_wake()

    def fileno(self) -> int:
        """A file descriptor that becomes readable when something arrives for this fabric or `wake` is called."""
        return self._gate.fileno()

    def arm(self) -> bool:
        """Return whether the caller may sleep on `fileno`: False if something has arrived already."""
        return not self._moved and not self._gate.ready()

    def close(self) -> None:
        """Break every pipe and stop every listener."""
        for listener in tuple(self._listeners):
            listener.close()
        for pipe in tuple(self.pipes):
            pipe.abort()
        self._gate.close()

    def _notify(self) -> None:
        self._moved = True
        self._gate.wake()
