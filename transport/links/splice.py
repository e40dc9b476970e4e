"""Joins pairs of connected sockets, and copies the bytes between them. It never connects or listens itself.

    python -m transport.links.splice BYTES_PER_S

Its standard input is a Unix socket, and the process exits when that closes. It sends one byte when it is ready, and
then reads `SpliceOrder`s. A pipe could not carry the sockets that come with them. It answers each order with one byte:
macOS may collect a socket in flight that its sender has closed, so the sender waits for that, as CPython's
`multiprocessing.reduction` does.

A pair with a payer is relayed on behalf of that site. Such pairs share `BYTES_PER_S`, and each payer has a limited
number of them. When one side half-closes or resets a connection, the same is done on the other side.
"""

from __future__ import annotations

import json
import signal
import socket
import sys
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import trio

from transport.links.copying import copy_both_ways, reset_on_close
from transport.links.leg_pacing import HostPacers
from transport.tcp.handover import receive
from transport.token_bucket import TokenBucket

ORDER_BYTES: Final = 512
#: The max pairs in total, and the max relayed pairs of one payer: a channel has up to 57 connections.
MAX_PAIRS, MAX_PAIRS_OF_PAYER = 4096, 512
#: The max pairs without tags, which anybody can open. They must leave capacity for members.
MAX_UNTAGGED: Final = MAX_PAIRS // 2
#: How long one direction may go on after the other has ended.
HALF_CLOSED_S: Final = 30.0


class SpliceOrder(NamedTuple):
    """With two sockets: join them, under `tags`. Without: reset every pair that has the tag `close`."""

    tags: Sequence[str] = ()
    payer: str = ""
    close: str | None = None

    def encode(self) -> bytes:
        """The order as JSON, padded to `ORDER_BYTES`."""
        return json.dumps(self).encode().ljust(ORDER_BYTES)


class SpliceLoop:
    """The main loop of the splice process, which copies bytes for all socket pairs."""

    def __init__(self, bytes_per_s: float) -> None:
        self._rate = TokenBucket(bytes_per_s)
        self._pairs: dict[trio.CancelScope, Sequence[str]] = {}
        self._paid: Counter[str] = Counter()

    async def run(self, orders: socket.socket) -> None:
        """Execute the commands read from `orders` until that socket closes."""
        async with trio.open_nursery() as nursery:
            self._pacers = HostPacers(nursery)
            while True:
                await trio.lowlevel.wait_readable(orders)
                try:
                    message, sockets = receive(orders, ORDER_BYTES, 2)
                    orders.send(b"+")
                except OSError:
                    break
                if not message:
                    break
                self._handle_order(SpliceOrder(*json.loads(message)), sockets, nursery)
            nursery.cancel_scope.cancel()

    def _handle_order(self, order: SpliceOrder, sockets: list[socket.socket], nursery: trio.Nursery) -> None:
        tags, payer, close = order
        if len(sockets) == 2 and self._has_capacity(tags, payer):
            scope = trio.CancelScope()
            self._pairs[scope] = tags
            self._paid[payer] += 1
            one, other = map(trio.socket.from_stdlib_socket, sockets)
            nursery.start_soon(self._join, scope, payer, one, other)
            return
        for sock in sockets:
            sock.close()
        for scope, held in self._pairs.items():
            if close in held:
                scope.cancel()

    def _has_capacity(self, tags: Sequence[str], payer: str) -> bool:
        if len(self._pairs) >= MAX_PAIRS or (payer and self._paid[payer] >= MAX_PAIRS_OF_PAYER):
            return False
        return bool(tags) or sum(not held for held in self._pairs.values()) < MAX_UNTAGGED

    async def _join(
        self, scope: trio.CancelScope, payer: str, one: trio.socket.SocketType, other: trio.socket.SocketType
    ) -> None:
        has_ended = False
        try:
            with scope:
                await copy_both_ways(
                    trio.SocketStream(one),
                    trio.SocketStream(other),
                    pacers=self._pacers,
                    rate=self._rate if payer else None,
                    is_half_full=lambda: bool(payer) and self._paid[payer] > MAX_PAIRS_OF_PAYER // 2,
                    half_closed_s=HALF_CLOSED_S,
                )
                has_ended = True
        except* OSError, trio.BrokenResourceError, trio.TooSlowError:
            pass
        finally:
            del self._pairs[scope]
            self._paid[payer] -= 1
            for sock in (one, other):
                if not has_ended:
                    reset_on_close(sock)
                sock.close()


if __name__ == "__main__":
    # A terminal or a service manager signals all processes, and the daemon needs its connections to leave the mesh.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
    with socket.socket(fileno=0) as daemon, suppress(BrokenPipeError):
        daemon.send(b"+")
        trio.run(SpliceLoop(float(sys.argv[1])).run, daemon)
