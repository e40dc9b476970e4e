"""One epoch's view of a channel between two stages. The channel may stay open for the next epoch.

Frames of an earlier epoch may still arrive, even after newer frames, which overtake bulk data. So each frame's kind
also encodes its epoch, and frames of earlier epochs are dropped. If the other end starts the next epoch first, its
frames are held back until this end starts it too.
"""

from __future__ import annotations

from typing import Any, Final

from transport import Channel, Message, TransportError
from transport.base import Ticket

#: Upper bound on the values of `mesh.worker.ring.frames.FrameKind`.
_KINDS: Final = 8
#: How many consecutive epochs can be distinguished: a channel's ordinary kinds are below 128.
EPOCHS: Final = 128 // _KINDS


class EpochChannel:
    """A channel wrapper that tags sent frames with the epoch and filters received frames by it.

    `hello` is the channel's name, `counter` the epoch's counter, and `opened` the counter of the epoch that opened it.
    """

    def __init__(self, channel: Channel, hello: bytes, counter: int, opened: int | None = None) -> None:
        self.channel = channel
        self.hello = hello
        self._opened = counter if opened is None else opened
        self._counter = counter
        self._first = counter % EPOCHS * _KINDS
        self._early: Message | None = None

    def under(self, counter: int) -> EpochChannel:
        """Return a view of the same channel for a later epoch."""
        later = EpochChannel(self.channel, self.hello, counter, self._opened)
        later._early = self._early
        return later

    def lasts(self, counter: int) -> bool:
        """Whether the epoch with this counter can reuse the channel: it is open, recent enough, and has no bulk data
        pending.
        """
        try:
            self.channel.check()
        except TransportError:
            return False
        idle = self.channel.established and not self.channel.bulk_pending_bytes
        return idle and counter - self._opened < EPOCHS

    @property
    def name(self) -> str:
        """The neighbour's name, for errors."""
        return self.channel.name

    @property
    def takes_device(self) -> bool:
        """Whether the channel sends and receives device memory without copying it through the host."""
        return self.channel.takes_device

    def send(self, meta: bytes, payload: Any = b"", *, kind: int, bulk: bool = False) -> Ticket:
        """Queue a message tagged with this epoch, without blocking, and return its ticket. See `Channel.send`."""
        return self.channel.send(meta, payload, kind=self._first + kind, bulk=bulk)

    def poll(self) -> Message | None:
        """The next message of this epoch, or None. Raises as `Channel.poll`."""
        while (message := self._early or self.channel.poll()) is not None:
            tag, kind = divmod(message.kind, _KINDS)
            counter = self._opened + (tag - self._opened) % EPOCHS
            if counter > self._counter:
                self._early = message
                return None
            self._early = None
            if counter == self._counter:
                return Message(kind, message.meta, message.payload)
        return None
