"""The interface of the backends: a *pipe* moves whole messages, in order, between two processes.

The three backends (UCX, TCP, in-memory) pass the same tests. A backend has no thread: nothing happens unless somebody
calls `Fabric.progress()`. So the same code serves the step loop of a worker, which polls, and trio, which waits until
`Fabric.fileno()` is readable.

    Fabric      one per process and backend; owns the sockets or the UCX worker
      Listener  accepts pipes; its `address` is bytes that another process passes to `connect`
      Pipe      `send(parts)` sends a message; `take()` returns the next one that arrived, or None
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol, runtime_checkable

from transport.place import BindAddress

#: Anything that exposes contiguous bytes: bytes, bytearray, memoryview, a numpy array, a CPU tensor's numpy view.
Buffer = bytes | bytearray | memoryview

#: The max size of the one message that an accepted pipe delivers before `Pipe.trust`. A handshake's hello fits.
FIRST_MESSAGE_BYTES = 4096

#: The max size of any message. A greater length comes from a broken or hostile neighbour.
MAX_MESSAGE_BYTES = 1 << 30


@runtime_checkable
class Ticket(Protocol):
    """The completion handle of one sent message. The message's buffers must not change until `done` is True."""

    @property
    def done(self) -> bool:
        """True once the backend no longer needs the sent message's buffers."""
        ...


class BulkSource(Protocol):
    """A supplier of the pieces of one bulk (low-priority) message: see `transport.bulk`."""

    @property
    def left_bytes(self) -> int:
        """Bytes of the bulk message that the pipe has not pulled yet."""
        ...

    def pull(self, most_bytes: int) -> Sequence[Buffer] | None:
        """Return the next piece as a list of buffers, with at most `most_bytes` of payload; None after the last
        piece.
        """
        ...

    def sent(self, ticket: Ticket) -> None:
        """Record the ticket of the piece pulled last. The piece's buffers must not change until the ticket is done."""
        ...

    def cancel(self) -> None:
        """Called when the pipe has ended: no more pieces are pulled, and no buffer is in use."""
        ...


class Pipe(Protocol):
    """A reliable, ordered connection to one process that preserves message boundaries."""

    def send(self, parts: Sequence[Buffer]) -> Ticket:
        """Queue one message. The backend avoids copies where it can.

        Args:
            parts: The buffers that make up the message. They arrive joined.

        Returns:
            The message's ticket. The buffers must not change until it is done.

        Raises:
            ChannelClosed: Either end has closed the pipe.
            ChannelBroken: It has ended in any other way.
        """
        ...

    def send_bulk(self, source: BulkSource) -> None:
        """Queue a message of low priority, which goes after all messages from `send`.

        Its pieces arrive in order among themselves, but in no order with other messages.

        Args:
            source: Where the pipe pulls the pieces from, whenever it has room.

        Raises:
            ChannelClosed: Either end has closed the pipe.
            ChannelBroken: It has ended in any other way.
        """
        ...

    def take(self, bulk: bool = True) -> memoryview | None:
        """Take the next whole message that has arrived. The end of the pipe is raised only after its last message.

        Args:
            bulk: If False, a backend that can tell bulk pieces apart leaves them queued, which slows their sender.

        Returns:
            The message, or None if there is none yet.

        Raises:
            ChannelClosed: Either end has closed the pipe.
            ChannelBroken: It has ended in any other way.
        """
        ...

    def trust(self) -> None:
        """Lift the limits of an unauthenticated pipe.

        Until then an accepted pipe delivers one message of at most `FIRST_MESSAGE_BYTES` and reads no further, so that
        somebody without the key costs little memory. Pipes from `connect` are trusted from the start.
        """
        ...

    @property
    def pending_bytes(self) -> int:
        """Bytes accepted by `send` but not yet transmitted; used for back-pressure."""
        ...

    @property
    def bulk_pending_bytes(self) -> int:
        """Bytes of bulk messages not yet transmitted."""
        ...

    @property
    def left_bytes(self) -> int:
        """A running total of transmitted bytes: it rises by as much as `pending_bytes` falls."""
        ...

    @property
    def missing_bytes(self) -> int:
        """Bytes outstanding of partly received messages; 0 if there are none or this end is not reading."""
        ...

    @property
    def grain_bytes(self) -> int:
        """The granularity of progress: the max bytes that can move without a change in `left_bytes` or
        `missing_bytes`.
        """
        ...

    @property
    def bytes_per_s(self) -> float | None:
        """The latest rate of delivery in bytes a second, or None if the backend does not know."""
        ...

    @property
    def received_bytes(self) -> int | None:
        """Bytes that this machine has received, including those not yet taken; None if the backend does not know."""
        ...

    @property
    def least_rtt_s(self) -> float | None:
        """The min round-trip time seen so far, in seconds, or None if the backend does not know."""
        ...

    def close(self) -> None:
        """Close the pipe cleanly: flush what needs no waiting, send a goodbye, and free its resources.

        Idempotent, never blocks.
        """
        ...

    def abort(self) -> None:
        """Drop the pipe at once, without a goodbye: the other end raises ChannelBroken. Idempotent."""
        ...


@runtime_checkable
class StripingPipe(Protocol):
    """A pipe whose backend can spread short messages over several connections."""

    def stripe(self) -> None:
        """Begin to do so where it lowers latency, if the other end calls this too. Idempotent, never blocks."""
        ...


@runtime_checkable
class PacingPipe(Protocol):
    """A pipe that can keep the queue of a slow line short."""

    def spare_line(self, bytes_per_s: float) -> None:
        """Begin to do so, at this rate; 0 if it is unknown. Idempotent, never blocks."""
        ...

    @property
    def due_s(self) -> float:
        """Seconds until pacing needs the fabric's `progress`; infinite if it does not."""
        ...

    @property
    def is_wide(self) -> bool:
        """Whether the round trip is that of a link between sites."""
        ...


@runtime_checkable
class BusyPollingPipe(Protocol):
    """A pipe that can wait for a message without its fabric, which takes a third of the calls."""

    def busy_poll(self, spin_s: float) -> memoryview | None:
        """Spin for up to `spin_s` on this pipe alone, and return its next message. Never raises.

        After None, `Fabric.progress` and `Pipe.take` give whatever else has happened.
        """
        ...

    @property
    def headroom(self) -> int:
        """The bytes that precede the message in each buffer of `exchange`, for the pipe's own use."""
        ...

    def exchange(self, sent: bytearray, received: bytearray, spin_s: float) -> bool:
        """Send a message, and spin for the next one. True if it is equally long, and now lies in `received`.

        `sent` may change afterwards. After False go on as after `busy_poll`. Never raises: `Pipe.take` does.
        """
        ...


class Listener(Protocol):
    """A listening endpoint that accepts incoming pipes."""

    @property
    def address(self) -> bytes:
        """What `Fabric.connect` needs to reach this listener. Opaque; may be sent in a control message."""
        ...

    def accept(self) -> Pipe | None:
        """Accept a pipe, without blocking.

        Returns:
            The next incoming pipe, or None if none is waiting.
        """
        ...

    def close(self) -> None:
        """Stop accepting. Pipes already accepted stay open. Idempotent."""
        ...


class Fabric(Protocol):
    """One process's instance of a backend, which creates and drives pipes. Not thread safe: one thread uses it."""

    name: str

    def listen(self, place: BindAddress | str = ...) -> Listener:
        """Listen for pipes.

        Args:
            place: The address to bind. A bare host means any free port.

        Returns:
            The listener, whose `address` the other end needs.

        Raises:
            TransportError: The address cannot be bound.
        """
        ...

    def connect(self, address: bytes) -> Pipe:
        """Begin to establish a pipe, without blocking.

        Args:
            address: The `Listener.address` of the other end.

        Returns:
            The pipe. If it cannot be established, using it raises `ChannelBroken` or `AddressError`.

        Raises:
            AddressError: The address is malformed, or belongs to another backend.
        """
        ...

    def progress(self) -> bool:
        """Send and receive on all pipes, without blocking.

        Returns:
            Whether anything has moved. If so, call it again.
        """
        ...

    def wait(self, timeout_s: float) -> None:
        """Block the thread until something may have happened, or `wake` is called.

        Args:
            timeout_s: The longest wait, in seconds.
        """
        ...

    def wake(self) -> None:
        """Make a `wait` in another thread return now. The only method that another thread may call."""
        ...

    def take_wake(self) -> bool:
        """Consume a pending `wake`.

        Returns:
            Whether there was one since the last call.
        """
        ...

    def fileno(self) -> int:
        """Give an event loop something to wait on.

        Returns:
            A descriptor that becomes readable when `progress` may have work. It is valid from `arm` until the next
                `progress`.
        """
        ...

    def arm(self) -> bool:
        """Prepare to sleep on `fileno`.

        Returns:
            False if there is work already. Then call `progress` instead of sleeping.
        """
        ...

    def close(self) -> None:
        """Abort every pipe and listener and release the backend. Idempotent."""
        ...
