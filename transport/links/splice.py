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
import struct
import sys
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import trio

from transport.links.forwarding import LegTuner
from transport.links.leg_pacing import HostPacers
from transport.links.relay import BUFFER_BYTES, keep_alive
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
                streams = trio.SocketStream(one), trio.SocketStream(other)
                tuner = LegTuner(one, other)
                async with trio.open_nursery() as nursery:
                    for source, target in (streams, streams[::-1]):
                        keep_alive(source)
                        nursery.start_soon(self._copy, source, target, payer, scope, tuner)
                has_ended = True
        except* (OSError, trio.BrokenResourceError):
            pass
        finally:
            del self._pairs[scope]
            self._paid[payer] -= 1
            for sock in (one, other):
                with sock, suppress(OSError):
                    if not has_ended:  # a reset, so that the other end sees an error and not a clean EOF
                        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    async def _copy(
        self,
        source: trio.SocketStream,
        target: trio.SocketStream,
        payer: str,
        pair: trio.CancelScope,
        tuner: LegTuner,
    ) -> None:
        pacer = self._pacers.of(target)
        while data := await source.receive_some(BUFFER_BYTES):
            if tuner.see(data) and payer and self._paid[payer] > MAX_PAIRS_OF_PAYER // 2:
                raise ConnectionRefusedError("the other half is kept for connections that a channel cannot do without")
            if payer and (wait_s := self._rate.wait_s(len(data), trio.current_time())) > 0:
                await trio.sleep(wait_s)
            if not tuner.is_subflow:
                pacer.watch(target)
            await target.send_all(data)
        await target.send_eof()
        pair.deadline = trio.current_time() + HALF_CLOSED_S


if __name__ == "__main__":
    # A terminal or a service manager signals all processes, and the daemon needs its connections to leave the mesh.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
    with socket.socket(fileno=0) as daemon, suppress(BrokenPipeError):
        daemon.send(b"+")
        trio.run(SpliceLoop(float(sys.argv[1])).run, daemon)
