"""Copies bytes in both directions between two TCP connections, the *legs* of one forwarded connection.

`relay` and `splice` differ in how they get the legs, and in their limits. Both then call `copy_both_ways`.
"""

from __future__ import annotations

import math
import socket
import struct
from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import Final

import trio

from transport.deadlines import allowance_s
from transport.links.forwarding import LegTuner
from transport.links.leg_pacing import HostPacers
from transport.token_bucket import TokenBucket

#: Bytes in transit in one direction of a connection, in addition to the kernel's buffers.
BUFFER_BYTES: Final = 256 * 1024
#: Keep-alives detect a neighbour that vanished silently after 25 seconds: see `deadlines.LINK_S`.
#: `TCP_KEEPALIVE` is macOS's name for `TCP_KEEPIDLE`.
_KEEPALIVE = {"TCP_KEEPIDLE": 5, "TCP_KEEPALIVE": 5, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 4}


async def copy_both_ways(
    one: trio.SocketStream,
    other: trio.SocketStream,
    *,
    pacers: HostPacers,
    rate: TokenBucket | None,
    is_half_full: Callable[[], bool],
    first_bytes: bytes = b"",
    ends_stalls: bool = False,
    half_closed_s: float = math.inf,
) -> None:
    """Copy until both directions have ended. When one leg half-closes, the same is done on the other.

    The caller closes the legs. Errors may come in an exception group.

    Args:
        one: A leg.
        other: The other leg.
        pacers: The pacers of the process, one for each remote host.
        rate: The limit on bytes per second that the connection shares with others; None for no limit.
        is_half_full: Returns whether over half of the allowed connections are in use. A subflow is then refused.
        first_bytes: The beginning of the connection, if the caller has forwarded it already.
        ends_stalls: Whether to give up when a leg does not take its bytes within `allowance_s`.
        half_closed_s: How long one direction may go on after the other has ended.

    Raises:
        OSError: A leg has failed, or the connection is a subflow that is refused.
        trio.BrokenResourceError: A leg was reset.
        trio.TooSlowError: One of the two time limits has passed.
    """
    keep_alive(one)
    keep_alive(other)
    tuner = LegTuner(one, other)
    tuner.see(first_bytes)

    async def copy(source: trio.SocketStream, target: trio.SocketStream) -> None:
        pacer = pacers.of(target)
        while data := await source.receive_some(BUFFER_BYTES):
            if tuner.see(data) and is_half_full():
                raise ConnectionRefusedError("the other half is kept for connections that a channel cannot do without")
            if rate is not None and (wait_s := rate.wait_s(len(data), trio.current_time())) > 0:
                await trio.sleep(wait_s)
            if not tuner.is_subflow:
                pacer.watch(target)
            with trio.fail_after(allowance_s(len(data))) if ends_stalls else nullcontext():
                await target.send_all(data)
        await target.send_eof()
        both_directions.deadline = trio.current_time() + half_closed_s

    with trio.fail_at(math.inf) as both_directions:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(copy, one, other)
            nursery.start_soon(copy, other, one)


def keep_alive(stream: trio.SocketStream) -> None:
    """Set TCP_NODELAY and TCP keepalive on a connection. The probes also keep its NAT mapping alive while idle."""
    stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    stream.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in _KEEPALIVE.items():
        if hasattr(socket, name):
            stream.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def reset_on_close(leg: trio.SocketStream | trio.socket.SocketType) -> None:
    """Make closing a leg send a TCP reset, so that the other end sees an error and not a clean EOF."""
    with suppress(OSError):  # it is gone already
        leg.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
