"""The accepting end of channels: takes pipes, returns the expected channels, and silently drops everything else."""

from __future__ import annotations

import os
import time
from typing import NamedTuple

from transport.base import Fabric, Listener, Pipe
from transport.channels.channel import Channel
from transport.channels.sending import Clock
from transport.deadlines import STALL_TIMEOUT_S
from transport.errors import FrameError, TransportError
from transport.wire.handshake import RANDOM_BYTES, Entropy, Hello, answer_hello, read_hello

#: How long an accepted pipe may wait for an `expect` that matches its hello. The two ends learn of a channel by
#: separate control messages, in any order.
STRANGER_S = 10.0
_STRANGERS = 64


class _Expected(NamedTuple):
    name: str
    key: bytes | None
    seal: bool
    delay_s: float
    silence_s: float | None
    stall_timeout_s: float


class Acceptor:
    """The accepting end of channels. Each `expect` admits one, and all other pipes are dropped.

    Args:
        fabric: This end's fabric.
        listener: A listener of that fabric.
        stall_timeout_s: How many seconds a new pipe may wait for an `expect` that matches it.
        clock: A monotonic clock in nanoseconds, which tests replace.
        entropy: A source of random bytes, which tests replace.
    """

    def __init__(
        self,
        fabric: Fabric,
        listener: Listener,
        *,
        stall_timeout_s: float = STRANGER_S,
        clock: Clock = time.monotonic_ns,
        entropy: Entropy = os.urandom,
    ) -> None:
        self.fabric = fabric
        self.listener = listener
        self._stall_timeout_ns = round(stall_timeout_s * 1e9)
        self._clock = clock
        self._entropy = entropy
        self._expected: dict[bytes, _Expected] = {}
        self._strangers: dict[Pipe, tuple[int, Hello | None]] = {}

    @property
    def address(self) -> bytes:
        """The listener's address."""
        return self.listener.address

    def expect(
        self,
        hello: bytes,
        *,
        name: str,
        key: bytes | None,
        seal: bool = True,
        delay_s: float = 0.0,
        silence_s: float | None = None,
        stall_timeout_s: float = STALL_TIMEOUT_S,
    ) -> None:
        """Admit one channel.

        Args:
            hello: The `hello` that the neighbour gives to `connect_channel`.
            name: The neighbour's name, for error messages.
            key: The 32 bytes that the neighbour must know. None turns authentication and encryption off.
            seal: Whether the key also encrypts the traffic.
            delay_s: An emulated delay of incoming messages, as for `connect_channel`.
            silence_s: The heartbeat timeout, as for `connect_channel`.
            stall_timeout_s: When a transfer counts as stalled, as for `connect_channel`.
        """
        self._expected[hello] = _Expected(name, key, seal, delay_s, silence_s, stall_timeout_s)

    def forget(self, hello: bytes) -> None:
        """Undo an `expect`.

        Args:
            hello: The `hello` that is no longer admitted.
        """
        self._expected.pop(hello, None)

    def poll(self) -> list[tuple[bytes, Channel]]:
        """Let the fabric make progress once, and answer handshakes. This neither blocks nor raises.

        Returns:
            The channels that were established since the last call, each after its `hello`.
        """
        self.fabric.progress()
        now_ns = self._clock()
        while (pipe := self.listener.accept()) is not None:
            if len(self._strangers) >= _STRANGERS:
                self._drop(next(iter(self._strangers)))
            self._strangers[pipe] = (now_ns + self._stall_timeout_ns, None)
        made = []
        for pipe, (deadline_ns, said) in tuple(self._strangers.items()):
            hello = said
            try:
                if hello is None:
                    message = pipe.take()
                    if message is not None:
                        hello = read_hello(message)
                        self._strangers[pipe] = (deadline_ns, hello)
                if hello is not None and hello.name in self._expected:
                    made.append((hello.name, self._establish(pipe, hello)))
                elif now_ns >= deadline_ns:
                    self._drop(pipe)
            except FrameError, TransportError:
                self._drop(pipe)
        return made

    def _establish(self, pipe: Pipe, hello: Hello) -> Channel:
        expected = self._expected[hello.name]
        welcome, keys = answer_hello(hello, expected.key, self._entropy(RANDOM_BYTES), seal=expected.seal)
        pipe.send((welcome,))
        del self._expected[hello.name]
        del self._strangers[pipe]
        pipe.trust()
        return Channel(
            self.fabric,
            pipe,
            (keys.acceptor, keys.connector),
            name=expected.name,
            delay_s=expected.delay_s,
            silence_s=expected.silence_s,
            stall_timeout_s=expected.stall_timeout_s,
            sealed=hello.sealed,
            clock=self._clock,
        )

    def _drop(self, pipe: Pipe) -> None:
        self._strangers.pop(pipe, None)
        pipe.abort()

    def close(self) -> None:
        """Stop listening and drop unauthenticated pipes. Established channels stay open. Idempotent."""
        for pipe in tuple(self._strangers):
            self._drop(pipe)
        self.listener.close()
