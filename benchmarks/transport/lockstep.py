"""One rank of `benchmarks.transport.shard_sums`."""

from __future__ import annotations

import itertools
import os
import socket
import statistics
import sys
import time
import timeit
from collections.abc import Callable

import numpy as np
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from mesh.worker.ring.group import GGML_SPIN_S
from transport import Channel
from transport.collectives.ranks import Group
from transport.wire.seal import KEY_BYTES, TAG_BYTES

#: Exchanges that are timed together: the ranks take turns at waiting.
_BLOCK = 10


class Lockstep:
    """A group of two ranks over `channel`, and a plain socket between them. Pins this process to a core of its own."""

    def __init__(self, rank: int, channel: Channel, timeout_s: float) -> None:
        self._group, self._timeout_s = Group(rank, 2, {1 - rank: channel}, message_spin_s=GGML_SPIN_S), timeout_s
        if rank:
            self._sock = socket.create_connection(("127.0.0.1", int(channel.receive(timeout_s).meta)), timeout_s)
        else:
            with socket.create_server(("127.0.0.1", 0)) as server:
                server.settimeout(timeout_s)
                channel.send(b"%d" % server.getsockname()[1])
                self._sock = server.accept()[0]
        self._sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._sock.setblocking(False)
        if sys.platform == "linux":
            cores = sorted(os.sched_getaffinity(0))
            os.sched_setaffinity(0, [cores[rank % len(cores)]])

    def run(self, nbytes: int, count: int, variant: int) -> float:
        """The median seconds of a bare exchange (`variant` 0), of that and an addition (1), or of an all-reduce (2)."""
        values, exchange = np.zeros(nbytes // 4, np.float32), self._bare(nbytes)
        variants: list[Callable[[], object]] = [
            exchange,
            lambda: np.add(values, np.frombuffer(exchange(), np.float32), values),
            lambda: self._group.all_reduce_(values, self._timeout_s),
        ]
        return statistics.median(timeit.repeat(variants[variant], number=_BLOCK, repeat=count // _BLOCK)) / _BLOCK

    def _bare(self, nbytes: int) -> Callable[[], bytes]:
        """Make a function that encrypts, sends, spins and decrypts, without any framing."""
        sock, cipher, numbers = self._sock, AESGCM(bytes(KEY_BYTES)), itertools.count()
        plain, received = bytes(nbytes), memoryview(bytearray(nbytes + TAG_BYTES))
        deadline = time.monotonic() + self._timeout_s

        def exchange() -> bytes:
            nonce = next(numbers).to_bytes(12, "little")
            unsent, missing = cipher.encrypt(nonce, plain, None), received
            while unsent or missing:
                try:
                    if unsent:
                        unsent = unsent[sock.send(unsent) :]
                    missing = missing[sock.recv_into(missing) :]
                except BlockingIOError:
                    pass
                if time.monotonic() > deadline:
                    raise RuntimeError("the other rank does not answer")
            return cipher.decrypt(nonce, received, None)

        return exchange
