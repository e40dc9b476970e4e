"""Faulty network paths for `benchmarks.transport.faults`, and the processes at their far ends."""

from __future__ import annotations

import json
import os
import random
import signal
import socket
import struct
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Self

import trio

from benchmarks.transport.fault_ends import HOST
from mesh.common.codec import Malformed, decode, encode
from transport.links.relay import ForwardName, OpenForward
from transport.tcp.preface import endpoint, readdressed

#: A relay keeps each forward open for a minute and has at most 64, so it is replaced after this many uses.
_RELAY_USES = 40
_START_S = 60.0


class Bad:
    """A TCP proxy that injects one fault once `after` bytes have passed in one direction.

    `how`: "swallow" reads everything and forwards nothing, "freeze" stops reading, "cut" resets, "flip" changes one bit
    and continues. The first two never close a connection, so neither end is notified.
    """

    def __init__(self, how: str, after: int, way: int, rng: random.Random) -> None:
        self._how, self._after, self._way, self._rng = how, after, way, rng
        self._passed = 0
        self.happened = False

    @asynccontextmanager
    async def open(self, address: bytes) -> AsyncIterator[bytes]:
        """Run the proxy within the block, and yield the address that reaches the listener through it."""
        host, port, _ = endpoint(address)
        async with trio.open_nursery() as nursery:
            (listener,) = await trio.open_tcp_listeners(0, host=HOST)
            async with listener:
                nursery.start_soon(self._accept, listener, (host, port), nursery)
                try:
                    yield readdressed(address, HOST, listener.socket.getsockname()[1])
                finally:
                    nursery.cancel_scope.cancel()

    async def _accept(self, listener: trio.SocketListener, place: tuple[str, int], nursery: trio.Nursery) -> None:
        while True:
            nursery.start_soon(self._connection, await listener.accept(), place)

    async def _connection(self, near: trio.SocketStream, place: tuple[str, int]) -> None:
        async with near:
            try:
                far = await trio.open_tcp_stream(*place)
            except OSError:
                return
            async with far, trio.open_nursery() as nursery:
                nursery.start_soon(self._pump, near, far, 0)
                nursery.start_soon(self._pump, far, near, 1)

    async def _pump(self, source: trio.SocketStream, target: trio.SocketStream, way: int) -> None:
        try:
            data: bytes | bytearray
            while data := await source.receive_some(1 << 18):
                if not self.happened and way == self._way:
                    self._passed += len(data)
                    if self._passed > self._after:
                        self.happened = True
                        if self._how == "flip":
                            data = _flipped(data, self._rng)
                if self.happened and self._how == "cut":
                    for stream in (source, target):
                        stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                        stream.socket.close()
                    return
                if self.happened and self._how == "freeze":
                    await trio.sleep_forever()
                if not (self.happened and self._how == "swallow"):
                    await target.send_all(data)
            if not (self.happened and self._how in ("swallow", "freeze")):
                await target.send_eof()
        except OSError, trio.BrokenResourceError, trio.ClosedResourceError:
            if self.happened and self._how in ("swallow", "freeze"):
                return
            for stream in (source, target):  # a break at one side is one at the other
                try:
                    stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                    stream.socket.close()
                except OSError:
                    pass


def _flipped(data: bytes | bytearray, rng: random.Random) -> bytearray:
    changed = bytearray(data)
    changed[rng.randrange(len(changed))] ^= 1 << rng.randrange(8)
    return changed


class Helper:
    """A process that is controlled over a Unix socket."""

    def __init__(self, what: str, stream: trio.SocketStream) -> None:
        self.what = what
        self.pid = 0
        self.uses = 0
        self.doomed = False
        self._stream = stream
        self._rest = b""

    async def say(self, document: object) -> None:
        """Send a JSON command, unless the helper is gone."""
        try:
            await self._stream.send_all(json.dumps(document).encode() + b"\n")
        except trio.BrokenResourceError, trio.ClosedResourceError:
            pass

    async def hear(self, timeout_s: float) -> dict[str, Any] | None:
        """The next line; None if the process is gone. Raises trio.TooSlowError."""
        with trio.fail_after(timeout_s):
            while b"\n" not in self._rest:
                try:
                    data = await self._stream.receive_some(1 << 16)
                except trio.BrokenResourceError, trio.ClosedResourceError:
                    data = b""
                if not data:
                    return None
                self._rest += data
        line, self._rest = self._rest.split(b"\n", 1)
        answer: dict[str, Any] = json.loads(line)
        return answer

    async def forward(self, order: OpenForward) -> int:
        """Have a relay open a forward, and return its port. Raises OSError, trio.TooSlowError."""
        with trio.fail_after(_START_S), suppress(trio.BrokenResourceError, trio.ClosedResourceError, Malformed):
            await self._stream.send_all(encode({"id": 0, **order.message()}))
            return int(decode(await self._stream.receive_some())["ok"])
        raise OSError("the relay is gone")

    def signal(self, number: int) -> None:
        """Send a signal to the process."""
        self.doomed = self.doomed or number == signal.SIGKILL
        try:
            if self.pid:  # 0, of a helper that died before it named itself, would mean this whole process group
                os.kill(self.pid, number)
        except ProcessLookupError:
            pass

    def end(self) -> None:
        """Kill the process, and close its socket."""
        self.signal(signal.SIGKILL)
        self._stream.socket.close()


class Pool:
    """A pool of helper processes, by kind. Idle ones are reused."""

    def __init__(self, process: subprocess.Popen[bytes], listener: trio.SocketListener) -> None:
        self._process, self._listener = process, listener
        self._idle: dict[str, list[Helper]] = {"end": [], "relay": []}
        self._all: set[Helper] = set()
        self._lock = trio.Lock()
        self.started = 0

    @property
    def open(self) -> int:
        """How many of this process's file descriptors belong to helpers."""
        return len(self._all)

    async def take(self, what: str) -> Helper:
        """A helper of kind `what`, reserved for the caller until `give` or `drop`."""
        if self._idle[what]:
            return self._idle[what].pop()
        async with self._lock:
            assert self._process.stdin is not None
            self._process.stdin.write(what.encode() + b"\n")
            self._process.stdin.flush()
            with trio.fail_after(_START_S):
                helper = Helper(what, await self._listener.accept())
        self._all.add(helper)
        self.started += 1
        helper.pid = int((await helper.hear(_START_S) or {})["pid"])
        return helper

    def give(self, helper: Helper) -> None:
        """Return a helper to the pool."""
        helper.uses += 1
        if helper.what == "relay" and helper.uses >= _RELAY_USES:
            self.drop(helper)
        else:
            self._idle[helper.what].append(helper)

    def drop(self, helper: Helper) -> None:
        """Kill a helper that cannot be reused."""
        helper.end()
        self._all.discard(helper)

    def close(self) -> None:
        """Kill all helpers."""
        for helper in tuple(self._all):
            self.drop(helper)


@asynccontextmanager
async def open_pool() -> AsyncIterator[Pool]:
    """Start the fork server for helpers, and yield their pool."""
    with tempfile.TemporaryDirectory(prefix="isthmus-faults-") as folder:
        path = str(Path(folder) / "ends")
        sock = trio.socket.socket(socket.AF_UNIX)
        await sock.bind(path)
        sock.listen(64)
        process = subprocess.Popen(  # noqa: ASYNC220
            [sys.executable, "-m", "benchmarks.transport.fault_ends", path],
            stdin=subprocess.PIPE,
            env={**os.environ, "OMP_NUM_THREADS": "1"},
        )
        pool = Pool(process, trio.SocketListener(sock))
        try:
            yield pool
        finally:
            pool.close()
            sock.close()
            process.kill()
            process.communicate()


class Relayed:
    """A path through a relay's process."""

    def __init__(self, helper: Helper) -> None:
        self.helper = helper

    async def open(self, address: bytes) -> bytes:
        """The address of the same listener, through the relay."""
        order = OpenForward(ForwardName(str(self.helper.uses), address=address), *endpoint(address))
        return readdressed(address, HOST, await self.helper.forward(order))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.helper.signal(signal.SIGCONT)
