"""Chooses a socket's congestion control, as far as the system lets an unprivileged process.

BBR spreads a message over the round trip at the rate that it has seen, and a flow of tokens never shows it the link's
rate. Reno sends what its window allows at once, and Linux allows it to every user. A connection that began under BBR
stays paced under any later algorithm. So listeners, and sockets whose use is not known yet, begin `unpaced`, and those
that carry no stripes go back to the `system_default`.
"""

from __future__ import annotations

import socket
import struct
from contextlib import suppress
from typing import Final, Protocol

UNPACED_CONGESTION: Final = "reno"
_OPTION: Final[int | None] = getattr(socket, "TCP_CONGESTION", None)
_NAME_BYTES: Final = 16
_SO_MAX_PACING_RATE: Final = 47
#: The rate that stands for no limit.
UNPACED: Final = (1 << 32) - 1


class TunableSocket(Protocol):
    """A socket of the standard library or of trio, or a trio stream."""

    def setsockopt(self, level: int, option: int, value: bytes | int, /) -> None: ...


def choose_congestion(sock: TunableSocket, name: str) -> None:
    """Use the algorithm `name`. Nothing happens if it is empty, missing or forbidden, or the system has no choice."""
    if name and _OPTION is not None:
        with suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, _OPTION, name.encode())


def unpaced(sock: TunableSocket) -> None:
    """Make a socket send without pacing. Call it before the socket connects, or accepts connections."""
    choose_congestion(sock, UNPACED_CONGESTION)


def limit_rate(sock: TunableSocket, bytes_per_s: int) -> None:
    """Cap a socket's send rate. Nothing happens if the kernel has no pacing."""
    with suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, _SO_MAX_PACING_RATE, struct.pack("=I", bytes_per_s))


def congestion_in_use(sock: socket.socket) -> str:
    """The name of a socket's algorithm; empty where it cannot be read."""
    if _OPTION is not None:
        with suppress(OSError):
            return sock.getsockopt(socket.IPPROTO_TCP, _OPTION, _NAME_BYTES).rstrip(b"\0").decode()
    return ""


def system_default() -> str:
    """The algorithm of new sockets in the calling thread's network namespace; empty where it cannot be read."""
    with suppress(OSError), socket.socket() as sock:
        return congestion_in_use(sock)
    return ""
