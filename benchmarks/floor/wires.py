"""Runs a function in two processes that an encrypted socket or shared memory connects.

Both ends know the size of each message, and spin while they wait: a floor pays for no framing and no wake-up.
"""

from __future__ import annotations

import ctypes
import itertools
import multiprocessing
import os
import socket
from collections.abc import Callable
from contextlib import ExitStack
from multiprocessing.connection import Connection, wait
from typing import Any, Final, Protocol

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from transport.wire.seal import KEY_BYTES, TAG_BYTES

TIMEOUT_S: Final = 300
MAX_MESSAGE_BYTES: Final = 1 << 20
#: How many messages an end may send before the other end has read the first.
_SLOTS: Final = 4
_PROCESSES: Final = multiprocessing.get_context("spawn")


class Wire(Protocol):
    """One end of the connection."""

    def send(self, message: bytes | memoryview) -> None:
        """Send flat bytes."""

    def receive(self, size: int) -> bytes:
        """Spin until the next message, which has `size` bytes, has arrived."""


class SocketWire:
    """TCP on loopback with AES-256-GCM, as between two sites."""

    def __init__(self, rank: int, sock: socket.socket, key: bytes) -> None:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._sock = sock
        self._cipher = AESGCM(key)
        self._sent = itertools.count(rank, 2)
        self._received = itertools.count(1 - rank, 2)

    def send(self, message: bytes | memoryview) -> None:
        """See `Wire`."""
        self._sock.sendall(self._cipher.encrypt(next(self._sent).to_bytes(12), message, None))

    def receive(self, size: int) -> bytes:
        """See `Wire`. Raises EOFError if the other process has ended."""
        sealed = b""
        while missing := size + TAG_BYTES - len(sealed):
            try:
                piece = self._sock.recv(missing, socket.MSG_DONTWAIT)
            except BlockingIOError:
                os.sched_yield()  # the other process may be on this core
                continue
            if not piece:
                raise EOFError("the other process has ended")
            sealed += piece
        return self._cipher.decrypt(next(self._received).to_bytes(12), sealed, None)


class MemoryWire:
    """Shared memory without encryption, as within one machine. `counts` has the messages that each rank has sent."""

    def __init__(self, rank: int, counts: Any, slots: list[Any]) -> None:
        self._rank = rank
        self._counts = counts
        self._outgoing = memoryview(slots[rank]).cast("B")
        self._incoming = memoryview(slots[1 - rank]).cast("B")
        self._received = 0

    def send(self, message: bytes | memoryview) -> None:
        """See `Wire`."""
        start = self._counts[self._rank] % _SLOTS * MAX_MESSAGE_BYTES
        self._outgoing[start : start + len(message)] = message
        self._counts[self._rank] += 1

    def receive(self, size: int) -> bytes:
        """See `Wire`."""
        while self._counts[1 - self._rank] == self._received:
            os.sched_yield()
        start = self._received % _SLOTS * MAX_MESSAGE_BYTES
        self._received += 1
        return bytes(self._incoming[start : start + size])


def in_two_processes(work: Callable[[int, Wire], float], *, shared_memory: bool) -> float:
    """Call the picklable `work(rank, wire)` for ranks 0 and 1, and return rank 0's result. Exits if a rank fails."""
    with ExitStack() as stack:
        ends: list[tuple[Any, ...]]
        if shared_memory:
            slots = [_PROCESSES.RawArray(ctypes.c_char, _SLOTS * MAX_MESSAGE_BYTES) for _ in range(2)]
            ends = [(MemoryWire, _PROCESSES.RawArray(ctypes.c_int64, 2), slots)] * 2
        else:
            listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            near = stack.enter_context(socket.create_connection(listener.getsockname()))
            far = stack.enter_context(listener.accept()[0])
            key = os.urandom(KEY_BYTES)
            ends = [(SocketWire, near, key), (SocketWire, far, key)]
        results, sender = map(stack.enter_context, _PROCESSES.Pipe())
        ranks = [_PROCESSES.Process(target=_run, args=(work, rank, sender, *end)) for rank, end in enumerate(ends)]
        for process in ranks:
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
        if results not in wait([results, *(process.sentinel for process in ranks)], TIMEOUT_S):
            raise SystemExit("a process of the floor failed")
        return float(results.recv())


def _run(
    work: Callable[[int, Wire], float], rank: int, results: Connection, wire: Callable[..., Wire], *arguments: Any
) -> None:
    result = work(rank, wire(rank, *arguments))
    if rank == 0:
        results.send(result)
    results.poll(TIMEOUT_S)  # an exit before rank 0's result would look like a failure
