"""The messages between a node and its peer, over one channel: see `mesh.launchers.contract`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from mesh.common.codec import decode, encode
from transport import Channel, TransportError, TransportTimeout
from transport.channels.trio_shell import Driver

#: The timeout of one receive. It is repeated if the caller gives no timeout.
_WAIT_S: Final = 3600.0


class NodeConnection:
    """The connection between a node and its peer. Both ends use this class."""

    def __init__(self, driver: Driver, channel: Channel) -> None:
        self._driver = driver
        self._channel = channel

    def tell(self, kind: int, *head: Any, payload: bytes = b"") -> None:
        """Send a message between a node and its peer. A send failure is raised by the next receive (`hear`)."""
        try:
            self._channel.send(encode(head), payload, kind=kind)
        except TransportError:
            return
        self._driver.fabric.wake()

    async def hear(self, timeout_s: float | None = None) -> tuple[int, Sequence[Any], bytes]:
        """Receive the next message as (kind, head, payload).

        Raises TransportError when the connection ends, and TransportTimeout after `timeout_s` if that is given.
        """
        while True:
            try:
                kind, head, payload = await self._driver.receive(self._channel, timeout_s or _WAIT_S)
            except TransportTimeout:
                if timeout_s is not None:
                    raise
            else:
                return kind, decode(head, list), bytes(payload)

    def close(self) -> None:
        """Close the connection between the node and its peer."""
        self._channel.close()
