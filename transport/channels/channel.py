"""A channel: typed messages to and from one neighbour, over one pipe, encrypted, in order, with a deadline on every
wait.

The step loop of a worker calls it synchronously. Only `receive` blocks, and it spins first: see `transport.waiting`.
Kinds below 128 are ordinary messages. Kinds 128 to 199 are lanes: `poll` returns them only if asked for that kind, so
that a collective and an activation on one channel do not take each other's messages.

Messages have two priorities. Bulk (weights, long prompts) is split into pieces, encrypted when the pipe has room, and
overtaken by everything else. Order holds within a priority, not between the two.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Any, cast

from transport.base import Buffer, BusyPollingPipe, Fabric, PacingPipe, Pipe, StripingPipe, Ticket
from transport.channels.devices import DevicePayloads
from transport.channels.emulate import DelayLine
from transport.channels.heartbeats import Heartbeats
from transport.channels.messages import Message, Stash
from transport.channels.sending import ChannelSender, Clock
from transport.channels.stalls import ChannelProgress, Stalls
from transport.deadlines import STALL_TIMEOUT_S
from transport.device_buffers import DeviceBuffer, DeviceMessage, OnDevice, Staging, is_on_device
from transport.errors import ChannelBroken, ChannelClosed, FrameError, TransportError, TransportTimeout
from transport.tickets import again, flat
from transport.waiting import SPIN_S
from transport.wire.codec import FrameCodec, Keys
from transport.wire.frames import FIRST_INTERNAL_KIND, FIRST_LANE_KIND, GOODBYE, HEARTBEAT, FixedFrames

_SPIN_NS = round(SPIN_S * 1e9)


class Channel:
    """One end of a channel, as `connect_channel` and `Acceptor.poll` make it. Only its fabric's thread may use it.

    Each message has a *kind*. Kinds 0 to 127 are ordinary. Kinds 128 to 199 are *lanes*, whose messages you get only by
    asking for that kind. When the channel ends, you first get the messages that had arrived, and then the error.

    Args:
        fabric: This end's fabric.
        pipe: The pipe to the neighbour.
        keys: The keys of both directions, or a function that derives them from the neighbour's first message.
        name: The neighbour's name, for error messages.
        delay_s: An emulated delay of incoming messages, as for `connect_channel`.
        silence_s: The heartbeat timeout, as for `connect_channel`.
        stall_timeout_s: When a transfer counts as stalled, as for `connect_channel`.
        sealed: Whether frames are encrypted.
        clock: A monotonic clock in nanoseconds, which tests replace.
    """

    def __init__(
        self,
        fabric: Fabric,
        pipe: Pipe,
        keys: Keys | Callable[[memoryview], Keys],
        *,
        name: str,
        delay_s: float = 0.0,
        silence_s: float | None = None,
        stall_timeout_s: float = STALL_TIMEOUT_S,
        sealed: bool = False,
        clock: Clock = time.monotonic_ns,
    ) -> None:
        self.fabric = fabric
        self.name = name
        self._pipe = pipe
        self._line: DelayLine[Message] | None = DelayLine(delay_s) if delay_s > 0 else None
        self._polling = pipe if self._line is None and isinstance(pipe, BusyPollingPipe) else None
        self._pacing = pipe if isinstance(pipe, PacingPipe) else None
        self._stash = Stash()
        self._aside = self._stash.messages
        self._sealed = sealed
        self._goodbye = False
        self._ended: TransportError | None = None
        self._clock = clock
        self._began_ns = clock()
        self._heartbeats = None if silence_s is None else Heartbeats(round(silence_s * 1e9), self._began_ns)
        self._stalls = Stalls(pipe, stall_timeout_s, self._began_ns)
        self._taken = 0
        self._out = ChannelSender(fabric, pipe, name=name, sealed=sealed, clock=clock, heartbeats=self._heartbeats)
        self._devices = DevicePayloads(pipe, self._out, sealed=sealed)
        self._codec: FrameCodec | None = None
        self._welcome = None if isinstance(keys, tuple) else keys
        if isinstance(keys, tuple):
            self._begin(keys)

    # -- sending

    def send(self, meta: bytes, payload: Buffer | OnDevice = b"", *, kind: int = 0, bulk: bool = False) -> Ticket:
        """Queue one message, without blocking.

        Args:
            meta: A short header of your own.
            payload: The data. An object with `__cuda_array_interface__` is sent straight from its device if
                `takes_device` is true, and otherwise through the host.
            kind: The message's kind, from 0 to 199.
            bulk: Whether to send it at low priority, and on a wide-area link over separate streams. Bulk that is still
                unsent when you close the channel may be lost.

        Returns:
            The message's ticket. The payload must not change until it is done.

        Raises:
            ChannelClosed: Either end has closed the channel.
            ChannelBroken: It has ended in any other way.
            ValueError: The message is too long, or its kind is too high.
            TypeError: The payload is no contiguous buffer. The channel stays usable.
        """
        if self._ended is not None:
            raise again(self._ended)
        if kind >= FIRST_INTERNAL_KIND:
            raise ValueError(f"kind {kind} belongs to the channel itself; use 0 to {FIRST_INTERNAL_KIND - 1}")
        if not isinstance(payload, (bytes, bytearray)):
            if is_on_device(payload):
                return self._devices.send(kind, meta, payload, bulk=bulk)
            payload = flat(payload)
        return self._out.send_bulk(kind, meta, payload) if bulk else self._out.send(kind, meta, payload)

    def stripe(self) -> None:
        """Spend connections and parity on the latency of messages up to 1 MiB: see `transport.tcp.subflows`.

        It takes effect two round trips after both ends have called it, on wide-area TCP links only. Never raises.
        """
        if isinstance(self._pipe, StripingPipe):
            self._pipe.stripe()

    def spare_line(self, bytes_per_s: float = 0.0) -> None:
        """Pace long messages, so that others on a slow line hardly wait: see `transport.tcp.line_pacing`.

        It acts on established wide-area TCP links only, and never raises.

        Args:
            bytes_per_s: The line's measured rate, or 0 if it is unknown.
        """
        if self._pacing is not None:
            self._pacing.spare_line(bytes_per_s)

    @property
    def is_wide(self) -> bool:
        """Whether this is a wide-area TCP link. An emulated delay does not count."""
        return self._pacing is not None and self._pacing.is_wide

    @property
    def missing_bytes(self) -> int:
        """Bytes still to come of the messages that are arriving."""
        return self._pipe.missing_bytes + (0 if self._codec is None else self._codec.joining_bytes)

    @property
    def takes_device(self) -> bool:
        """Whether device memory is sent and received without passing through the host."""
        return self._devices.direct

    @property
    def staging(self) -> Staging:
        """The helper that copies between host and device. Raises TransportError where there is no CUDA."""
        return self._devices.staging

    @staging.setter
    def staging(self, staging: Staging) -> None:
        self._devices.staging = staging

    def _begin(self, keys: Keys) -> None:
        """Finish the handshake: create the codec from `keys` and send the queued messages."""
        self._codec, self._welcome = FrameCodec(keys), None
        self._out.begin(self._codec)

    @property
    def pending_bytes(self) -> int:
        """Bytes queued but not yet transmitted. While this grows, send less or wait."""
        return self._out.pending_bytes

    @property
    def bulk_pending_bytes(self) -> int:
        """Bytes of bulk messages queued but not yet transmitted."""
        return self._out.bulk_pending_bytes

    def allowance_s(self, size_bytes: int) -> float:
        """Work out how long a message may take before the channel counts as broken.

        Args:
            size_bytes: The size of the message.

        Returns:
            The seconds for it and for everything that is queued before it.
        """
        return self._stalls.allowance_s(self.pending_bytes + self.bulk_pending_bytes + size_bytes)

    @property
    def received_bytes(self) -> int | None:
        """Bytes that this machine has received on the channel, including those not yet taken; None if unknown."""
        return self._pipe.received_bytes

    @property
    def sealed(self) -> bool:
        """Whether frames are encrypted."""
        return self._sealed

    @property
    def established(self) -> bool:
        """True once the neighbour has answered the handshake (always true at the accepting end)."""
        return self._codec is not None

    # -- receiving

    def poll(self, kind: int | None = None) -> Message | None:
        """Take the next message, without blocking.

        Args:
            kind: A lane, or None for any ordinary message.

        Returns:
            The message, or None if there is none yet.

        Raises:
            ChannelClosed: Either end has closed the channel.
            ChannelBroken: It has ended in any other way.
        """
        if self._aside:
            found = self._stash.take(kind)
            if found is not None:
                return found
        self.fabric.progress()
        return self._arrived(kind)

    def busy_poll(self, lane: int, spin_s: float) -> Message | None:
        """Spin for the answer of a neighbour that works in lock step. Meanwhile no other channel makes progress.

        Args:
            lane: The kind of the answer.
            spin_s: The longest spin, in seconds.

        Returns:
            The message, or None, after which you go on with `poll`. A backend that cannot spin on one pipe returns None
                at once.

        Raises:
            ChannelClosed: Either end has closed the channel.
            ChannelBroken: It has ended in any other way.
        """
        if self._polling is None or self._aside or (data := self._polling.busy_poll(spin_s)) is None:
            return None
        message = self._pull(data)
        if message is None or message.kind == lane:
            return message
        self._stash.put(message)
        return None

    def fixed_frames(self, lane: int, meta_bytes: int, payload_bytes: int) -> FixedFrames | None:
        """Make the buffers for `exchange`.

        Args:
            lane: The kind of the messages.
            meta_bytes: The size of each message's header.
            payload_bytes: The size of each message's payload.

        Returns:
            The buffers, or None unless the channel is established, is encrypted and can spin.
        """
        if self._polling is None or self._codec is None or not self._sealed:
            return None
        writer, reader, headroom = self._codec.writer, self._codec.reader, self._polling.headroom
        return FixedFrames(writer, reader, lane, meta_bytes=meta_bytes, payload_bytes=payload_bytes, headroom=headroom)

    def exchange(self, frames: FixedFrames, spin_s: float) -> bool:
        """Send `frames.sent_body`, and spin for a message of the same lane and sizes.

        To the neighbour this is `send` and `busy_poll`, but it allocates no buffer and makes a third of their calls.

        Args:
            frames: The buffers from `fixed_frames`.
            spin_s: The longest spin, in seconds.

        Returns:
            Whether the answer is now in `frames.received_body`. After False, go on with `poll`.

        Raises:
            ChannelClosed: Either end has closed the channel.
            ChannelBroken: It has ended in any other way.
        """
        assert self._polling is not None
        if self._ended is not None:
            raise again(self._ended)
        frames.write(now_ns := self._clock())
        if not self._polling.exchange(frames.sent, frames.received, 0.0 if self._aside else spin_s):
            return False
        try:
            if not self._aside and frames.read():
                self._taken += 1
                if self._heartbeats is not None:
                    self._heartbeats.sent_ns = self._heartbeats.received_ns = now_ns
                return True
        except FrameError as error:
            raise self._break(str(error)) from None
        if (message := self._pull(memoryview(frames.received[frames.headroom :]))) is not None:
            self._stash.put(message)
        return False

    def _arrived(self, kind: int | None) -> Message | None:
        """Return the next message of `kind` that has already arrived, or None. Messages of other kinds are stashed.

        Unlike `poll`, this does not call `Fabric.progress`.
        """
        pull = self._pull if self._line is None else self._due
        while (message := pull()) is not None:
            if message.kind == kind or (kind is None and message.kind < FIRST_LANE_KIND):  # as `Message.answers`
                return message
            self._stash.put(message)
        return None

    def stashed(self, kind: int) -> Message | None:
        """Take a message that arrived while you polled for another kind. This does not read the pipe.

        Args:
            kind: The message's lane.

        Returns:
            The message, or None if there is none.
        """
        return self._stash.take(kind) if self._aside else None

    def check(self) -> None:
        """Raise if the channel has ended, for a sender that is waiting. Messages that arrive are kept for `poll`.

        Raises:
            ChannelClosed: Either end has closed the channel.
            ChannelBroken: It has ended in any other way.
        """
        message = self._pull() if self._line is None else self._due()
        if message is not None:
            self._stash.put(message)

    def receive(self, timeout_s: float | None = None, kind: int | None = None, *, size_bytes: int = 0) -> Message:
        """Wait for the next message. The thread first spins, and then sleeps.

        Args:
            timeout_s: The longest wait, in seconds. None derives it from `size_bytes` and the link.
            kind: A lane, or None for any ordinary message.
            size_bytes: The size that you expect.

        Returns:
            The message.

        Raises:
            ChannelClosed: Either end has closed the channel.
            ChannelBroken: It has ended in any other way.
            TransportTimeout: The time is over. The channel stays usable.
        """
        message = self.poll(kind)
        if message is not None:
            return message
        if timeout_s is None:
            timeout_s = self.allowance_s(size_bytes)
        deadline_ns = time.monotonic_ns() + round(timeout_s * 1e9)
        # Spin on the fabric alone, and look for a message only after bytes have moved: any further check in this loop
        # would delay a message by half its duration on average.
        progress, clock = self.fabric.progress, time.monotonic_ns
        spin_end_ns = min(deadline_ns, clock() + _SPIN_NS)
        while clock() < spin_end_ns:
            if (progress() or self._line is not None) and (message := self._arrived(kind)) is not None:
                return message
        while True:
            left_s = (deadline_ns - time.monotonic_ns()) / 1e9
            if left_s <= 0:
                raise TransportTimeout(
                    f"{self.name}: nothing arrived within {timeout_s:g} s; it is overloaded or gone",
                    neighbour=self.name,
                )
            due_s = self.due_s
            self.fabric.wait(left_s if due_s is None else min(left_s, due_s))
            message = self.poll(kind)
            if message is not None:
                return message

    def receive_into(self, buffer: Buffer | OnDevice, timeout_s: float | None = None) -> bytes:
        """Wait for the next message, and put its payload into your buffer.

        Args:
            buffer: Memory of the payload's size. If `takes_device` is true, an object with `__cuda_array_interface__`
                is filled without a copy on the host. If the wait then ends in the middle of the message, the channel is
                aborted, because the memory is still in use.
            timeout_s: The longest wait, as for `receive`.

        Returns:
            The message's `meta`.

        Raises:
            ChannelClosed: Either end has closed the channel.
            ChannelBroken: It has ended in any other way.
            TransportTimeout: The time is over.
            FrameError: The payload has another size than the buffer. The channel is aborted.
            TypeError: The buffer is not contiguous, or is read-only. No message is taken.
        """
        if not is_on_device(buffer):
            target = flat(buffer)
            if target.readonly:
                raise TypeError("the buffer is read-only")
            message = self.receive(timeout_s, size_bytes=target.nbytes)
            self._check_size(message, target.nbytes)
            target[:] = message.payload
            return message.meta
        message, device = self._devices.receive(
            buffer,
            lambda size_bytes: self.receive(timeout_s, size_bytes=size_bytes),
            self.abort,
            next_in_pipe=self._line is None and not self._aside,
        )
        if cast(Any, message.payload) is not device:
            self._check_size(message, device.nbytes)
            self.staging.to_device(message.payload, device)
        return message.meta

    def _check_size(self, message: Message, due_bytes: int) -> None:
        if message.payload.nbytes != due_bytes:
            self.abort()
            raise FrameError(f"{self.name}: sent {message.payload.nbytes} bytes where {due_bytes} were due")

    @property
    def due_s(self) -> float | None:
        """Seconds until `poll` has something to do even if nothing arrives (a delayed message, a heartbeat,
        pacing), or None.
        """
        return self.due_since(-1)

    def due_since(self, since_ns: int) -> float | None:
        """Say how long a loop may sleep that does not always poll this channel.

        Args:
            since_ns: When the loop last woke, by the channel's clock.

        Returns:
            `due_s`, but without a delayed message that was due by then, and that the loop has left unread.
        """
        due_ns = self._line.due_ns if self._line is not None else None
        if due_ns is not None and due_ns <= since_ns:
            due_ns = None
        if self._heartbeats is not None and self._ended is None:
            beat_ns = self._heartbeats.due_ns
            due_ns = beat_ns if due_ns is None else min(due_ns, beat_ns)
        due_s = math.inf if due_ns is None else max(0.0, (due_ns - self._clock()) / 1e9)
        if self._pacing is not None:
            due_s = min(due_s, self._pacing.due_s)
        return None if due_s == math.inf else due_s

    def _due(self) -> Message | None:
        """Return the next received message whose emulated network delay has passed, or None."""
        line, now_ns = self._line, self._clock()
        assert line is not None
        # First fill the line, so that a message's delay counts from its arrival, then take what is due.
        ended: TransportError | None = None
        try:
            while self._pull() is not None:
                pass
        except TransportError as error:
            ended = error
        message = line.take(now_ns)
        if message is None and ended is not None and not len(line):
            raise ended
        return message

    def _pull(self, taken: memoryview | None = None) -> Message | None:
        """Read and decode the pipe's next message, which the caller may have `taken` already, or return None.

        With a delay line the message is queued there, and the result only signals that one arrived.
        """
        while True:
            if self._ended is not None:
                raise again(self._ended)
            try:
                data: Any = self._pipe.take(self._stash.has_capacity) if taken is None else taken
                taken = None
            except TransportError as error:
                self._ended = self._named(error)
                continue
            if data is None:
                now_ns = self._clock()
                if self._heartbeats is not None:
                    self._beat(self._heartbeats, now_ns)
                if now_ns >= self._stalls.due_ns:
                    self._check_progress(now_ns)
                return None
            self._taken += 1
            device: DeviceBuffer | None = None
            try:
                if isinstance(data, DeviceMessage):
                    data, device = self._devices.split(data)
                if self._codec is None:
                    assert self._welcome is not None
                    self._begin(self._welcome(data))
                    continue
                frame = self._codec.read(data, None if device is None else device.nbytes)
            except FrameError as error:
                raise self._break(str(error)) from None
            if self._heartbeats is not None:
                self._heartbeats.received_ns = self._clock()
            if frame is None:
                continue
            kind, meta, payload, stamp_ns = frame
            if device is not None:
                payload = cast(memoryview, device)
            if kind >= FIRST_INTERNAL_KIND:
                if kind == HEARTBEAT:
                    continue
                if kind == GOODBYE:
                    self._goodbye = True
                    continue
                raise self._break(f"sent a frame of unknown kind {kind}")
            message = Message(kind, meta, payload)
            if self._line is not None:
                self._line.put(message, stamp_ns, self._clock())
            return message

    def _beat(self, heartbeats: Heartbeats, now_ns: int) -> None:
        """Called when the pipe is empty: check how long the neighbour has been silent, and send a heartbeat if due."""
        if heartbeats.is_silent(now_ns):
            raise self._break(f"silent for more than {heartbeats.silence_ns / 1e9:g} s")
        if heartbeats.is_due(now_ns) and self._codec is not None:
            self._out.send(HEARTBEAT, b"", b"")

    def _check_progress(self, now_ns: int) -> None:
        """Break the channel if a transfer has missed its deadline. Called periodically while the pipe is empty."""
        codec = self._codec
        joined, joining_bytes = (0, 0) if codec is None else (codec.joined, codec.joining_bytes)
        progress = ChannelProgress(
            self._out.bulk_bytes,
            self.bulk_pending_bytes,
            self._taken,
            joined,
            joining_bytes,
            self._stash.has_capacity,
        )
        why = self._stalls.late(now_ns, progress)
        if why is None and codec is None and (now_ns - self._began_ns) * 1e-9 > self.allowance_s(0):
            why = "it never answered the hello"
        if why is not None:
            raise self._break(f"{why}; the link or the neighbour stalls")

    # -- the end

    def close(self) -> None:
        """Send a goodbye behind what was sent, without waiting. Messages still held back for the handshake are dropped.

        Idempotent.
        """
        if self._ended is None:
            try:
                if self._codec is not None:
                    self._out.send(GOODBYE, b"", b"")
            except TransportError:
                pass  # the neighbour is gone already
            if self._ended is None:
                self._ended = ChannelClosed(f"{self.name}: closed at this end")
        self._drop()
        self._pipe.close()

    def abort(self) -> None:
        """Drop the channel and its queued messages at once; the neighbour raises ChannelBroken. Idempotent."""
        if self._ended is None:
            self._ended = ChannelBroken(f"{self.name}: aborted at this end")
        self._drop()
        self._pipe.abort()

    def _break(self, why: str) -> TransportError:
        """Abort the channel, notifying the neighbour if possible. Returns the error to raise."""
        self._pipe.abort()
        self._ended = ChannelBroken(f"{self.name}: {why}")
        return again(self._ended)

    def _drop(self) -> None:
        self._stash.clear()
        if self._codec is not None:
            self._codec.drop()
        self._out.drop()
        if self._line is not None:
            self._line = DelayLine(self._line.delay_ns / 1e9)

    def _named(self, error: TransportError) -> TransportError:
        """Prefix a pipe's error with the neighbour's name.

        On an encrypted channel, a close without an encrypted goodbye becomes ChannelBroken.
        """
        kind = type(error)
        reason = str(error)
        if kind is ChannelClosed and self._sealed and not self._goodbye:
            kind, reason = ChannelBroken, f"ended without a sealed goodbye ({error})"
        if not self.established and kind is ChannelBroken:
            reason += "; it never answered the hello"
        return kind(f"{self.name}: {reason}")
