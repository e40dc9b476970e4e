"""The daemon's end of `transport.links.splice`, the process that copies bytes so that the daemon's loop does not."""

from __future__ import annotations

import logging
import socket
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import trio

from mesh.daemon.network.nat.sockets import Socket
from mesh.processes.interpreter import python_module
from transport.links.splice import SpliceOrder
from transport.tcp.handover import rights

logger = logging.getLogger(__name__)

COMMAND: Final = python_module("transport.links.splice")
#: The pause before a process that has ended is started again.
RESTART_S: Final = 0.5
#: The capacity of the queue of commands for the process. When it is full, new connections are closed.
QUEUE_ORDERS: Final = 1024


class Splicer:
    """Copies bytes between pairs of sockets, in a subprocess. `bytes_per_s` limits all relayed pairs together."""

    def __init__(self, bytes_per_s: float) -> None:
        self._bytes_per_s = bytes_per_s
        self._orders, self._waiting = trio.open_memory_channel[tuple[bytes, Sequence[Socket]]](QUEUE_ORDERS)

    def join(self, one: Socket, other: Socket, tags: Sequence[str] = (), payer: str = "") -> None:
        """Start copying between two sockets, and take ownership of both. `payer` is the site that this is
        relayed for.
        """
        try:
            self._orders.send_nowait((SpliceOrder(tuple(tags), payer).encode(), (one, other)))
        except trio.WouldBlock:
            one.close()
            other.close()

    def close(self, tag: str) -> None:
        """Reset the spliced socket pairs that were joined with this tag."""
        with suppress(trio.WouldBlock):
            self._orders.send_nowait((SpliceOrder(close=tag).encode(), ()))

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep the copying subprocess running until cancelled. `nursery.start` returns once it is first ready."""
        try:
            while True:
                ours, theirs = socket.socketpair()
                with trio.socket.from_stdlib_socket(ours) as channel, suppress(OSError):
                    with theirs:
                        process = await trio.lowlevel.open_process((*COMMAND, str(self._bytes_per_s)), stdin=theirs)
                    try:
                        if await channel.recv(1):
                            task_status.started()
                            task_status = trio.TASK_STATUS_IGNORED
                            await self._feed(channel, process)
                    finally:
                        with trio.CancelScope(shield=True):
                            process.kill()
                            await process.wait()
                await trio.sleep(RESTART_S)
                logger.warning("the process that copies connections has ended, and is started again")
        finally:
            while self._waiting.statistics().current_buffer_used:
                for sock in self._waiting.receive_nowait()[1]:
                    sock.close()

    async def _feed(self, channel: Socket, process: trio.Process) -> None:
        """Send the queued commands to the copying subprocess until it exits."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._send, channel)
            await process.wait()
            nursery.cancel_scope.cancel()

    async def _send(self, channel: Socket) -> None:
        async for order, sockets in self._waiting:
            try:
                await channel.sendmsg([order], rights(*(sock.fileno() for sock in sockets)) if sockets else [])
                await channel.recv(1)  # the process has the sockets now
            except OSError as error:
                logger.debug("a connection was not joined: %s", error)
            finally:
                for sock in sockets:
                    sock.close()
