"""Connections for whoever forwards or hands over a pipe's bytes, which must not pace its subflows.

See `transport.tcp.congestion` for why they begin unpaced.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import trio

from transport.tcp.congestion import TunableSocket, choose_congestion, system_default, unpaced
from transport.tcp.preface import MAGIC, PREFACE_BYTES, opens_subflow

#: The head start of each address of a name over the next one (RFC 8305).
_STAGGER_S: Final = 0.25
#: The keep-alives that a subflow may miss in a row. Its end may break the channel, and on a lossy link one of so many
#: soon misses a few. The pipe's first connection shows sooner that a neighbour is gone.
_SUBFLOW_PROBES: Final = 12


async def dial_unpaced(
    host: str, port: int, prepare: Callable[[TunableSocket], None] = lambda sock: None
) -> trio.SocketStream:
    """Connect to the first address of `host` that answers. Raises OSError. The caller sets the deadline.

    `trio.open_tcp_stream` does the same, but lets nobody set an option before it connects, as `prepare` may.
    """
    targets = await trio.socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    others = [target for target in targets if target[0] != targets[0][0]]
    order = list(dict.fromkeys([*targets[:1], *others[:1], *targets]))  # the other family comes second
    opened: list[trio.socket.SocketType] = []
    connected: list[trio.socket.SocketType] = []
    errors: list[OSError] = []

    async def attempt(family: int, address: Any, failed: trio.Event) -> None:
        try:
            sock = trio.socket.socket(family, socket.SOCK_STREAM)
            opened.append(sock)
            unpaced(sock)
            prepare(sock)
            await sock.connect(address)
        except OSError as error:
            errors.append(error)
            failed.set()
        else:
            connected.append(sock)
            nursery.cancel_scope.cancel()

    try:
        async with trio.open_nursery() as nursery:
            for family, _, _, _, address in order:
                failed = trio.Event()
                nursery.start_soon(attempt, family, address, failed)
                with trio.move_on_after(_STAGGER_S):
                    await failed.wait()
        if not connected:
            raise errors[0] if errors else OSError(f"{host} has no address")
        stream = trio.SocketStream(connected[0])
        opened.remove(connected[0])
        return stream
    finally:
        for sock in opened:
            sock.close()


class LegTuner:
    """Returns both legs of a forwarded connection to the system's congestion control, unless it is a subflow.

    The legs of a subflow may miss more keep-alives instead.
    """

    def __init__(self, *legs: TunableSocket) -> None:
        self._legs = legs
        self._opening = b""
        self.is_subflow = False

    def see(self, data: bytes) -> bool:
        """Look at bytes of either direction before they are forwarded. True if they complete a subflow's preface.

        That is the last moment at which a forwarder can refuse the subflow and leave its pipe unharmed.
        """
        if not self._legs:
            return False
        opening = self._opening = self._opening + data[:PREFACE_BYTES]
        if len(opening) < PREFACE_BYTES and MAGIC.startswith(opening[: len(MAGIC)]):
            return False
        legs, self._legs = self._legs, ()
        self.is_subflow = opens_subflow(opening)
        if self.is_subflow:
            for leg in legs:
                with suppress(OSError):
                    leg.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, _SUBFLOW_PROBES)
            return True
        default = system_default()
        for leg in legs:
            choose_congestion(leg, default)
        return False
