"""A stand-in for a process that runs tasks (`mesh.tasks.worker`): the real protocol and files, with one function.

The function hashes its payload and its inputs, so the caller knows the result in advance.
"""

from __future__ import annotations

import random
import signal
from collections import deque
from collections.abc import Sequence
from functools import partial
from hashlib import blake2b, sha256
from pathlib import Path
from typing import Any, Final

import msgpack
import trio

from mesh.tasks.messages import INLINE_BYTES, Input, Settings, TaskEnd, TaskOrder, TaskOutcome, pack
from mesh.tasks.results import failure
from simulations.clock import VirtualClock
from simulations.peers.virtual.pipes import Input as Pipe
from simulations.peers.virtual.pipes import VirtualStdout
from simulations.peers.virtual.process import VirtualProcess

#: The prefix of data that is pinned to a site. The site's name follows.
STAYS: Final = b"stays at "
#: The probability that a task crashes its process.
DIES: Final = 0.02


def made_of(payload: bytes, inputs: Sequence[bytes]) -> bytes:
    """Compute a simulated task's result: a hash of its text and `inputs`, repeated to the result's size.

    `payload` packs the text, the task's duration, and that size.
    """
    text, _, size = msgpack.unpackb(payload)
    digest = blake2b(b"/".join((text, *inputs))).digest()
    return bytes((digest * (size // len(digest) + 1))[:size])


class SimulatedTaskProcess:
    """A simulated process that runs tasks. Implements `mesh.processes.forking.Process`."""

    pid = 0

    def __init__(
        self, daemon: VirtualProcess, site: str, clock: VirtualClock, chance: random.Random, wrongs: list[str]
    ) -> None:
        """Descriptions of violations are appended to `wrongs`."""
        self.returncode: int | None = None
        self._input, self._output, self._errors = (
            Pipe(self._hear, partial(self._exit, 0)),
            VirtualStdout(),
            VirtualStdout(),
        )
        self.stdin: trio.abc.SendStream | None = self._input
        self.stdout: trio.abc.ReceiveStream | None = self._output
        self.stderr: trio.abc.ReceiveStream | None = self._errors
        self._clock = clock
        self._chance = chance
        self._wrongs = wrongs
        self._daemon = daemon
        self._site = site
        self._unpacker = msgpack.Unpacker(max_buffer_size=0)
        self._settings: Settings | None = None
        self._orders: deque[TaskOrder] = deque()
        self._ended = trio.Event()

    async def wait(self) -> int:
        """Wait until the process exits, and return its exit code."""
        await self._ended.wait()
        assert self.returncode is not None
        return self.returncode

    def kill(self) -> None:
        """Kill the process, as SIGKILL does."""
        self._exit(-signal.SIGKILL)

    def _exit(self, code: int) -> None:
        if self.returncode is None:
            self.returncode = code
            self._input.broken = True
            for end in (self._ended.set, self._output.close, self._errors.close):
                self._daemon.call(end)

    def _hear(self, data: bytes) -> None:
        self._unpacker.feed(data)
        for message in self._unpacker:
            if self._settings is None:
                self._settings = Settings(*message)
                continue
            idle = not self._orders
            self._orders += [TaskOrder(*fields) for fields in message]
            if idle:
                self._begin()

    def _begin(self) -> None:
        """Run the next task."""
        if self._orders:
            payload, _ = self._asked(self._orders[0])
            _, seconds, _ = msgpack.unpackb(payload)
            self._clock.at(self._clock.now_s + seconds, self._end)

    def _end(self) -> None:
        if self.returncode is not None:
            return
        if self._chance.random() < DIES:
            self._exit(-signal.SIGSEGV)
            return
        outcome = self._outcome(self._orders.popleft())
        self._daemon.call(self._output.put, pack([outcome]))
        self._begin()

    def _outcome(self, order: TaskOrder) -> TaskOutcome:
        assert self._settings is not None
        try:
            payload, inputs = self._asked(order)
            _, seconds, _ = msgpack.unpackb(payload)
            value = made_of(payload, [self._read(each) for each in inputs])
            if len(value) <= INLINE_BYTES and not order.stays:
                return TaskOutcome(order.number, TaskEnd.VALUE, value, len(value), seconds)
            digest = sha256(value).digest()
            Path(self._settings.folder, digest.hex()).write_bytes(value)
            return TaskOutcome(order.number, TaskEnd.KEPT, digest, len(value), seconds)
        except OSError as error:
            return TaskOutcome(order.number, TaskEnd.ERROR, pack(failure(error)))

    def _asked(self, order: TaskOrder) -> tuple[bytes, Sequence[Input]]:
        """A task's payload and inputs. If they are large, they are read from a stored object."""
        if order.payload:
            return order.payload, order.inputs
        found: Any = msgpack.unpackb(self._read(order.inputs[-1]))
        return found[0], found[1][:-1]  # the last one only names the task

    def _read(self, each: Input) -> bytes:
        if isinstance(each, bytes):
            return each
        assert self._settings is not None
        data = Path(self._settings.objects, each[0].hex()).read_bytes()
        if data.startswith(STAYS) and (site := data.split()[2].decode()) != self._site:
            self._wrongs.append(f"data that has to stay at {site} was read at {self._site}")
        return data
