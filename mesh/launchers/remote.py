"""The peer's side of a node: its devices, and remote processes that behave like local ones."""

from __future__ import annotations

import itertools
import math
import signal
import subprocess
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

import trio

from mesh.common.codec import Malformed, decode_json
from mesh.daemon.host.machine import Machine
from mesh.devices.local import LocalDevice, log_notices
from mesh.errors import WorkerError
from mesh.launchers.contract import (
    DEVICES,
    ECHO,
    ENDED,
    INPUT,
    KILL,
    LEAVING,
    OPEN,
    OUTPUT,
    NodeDescription,
)
from mesh.launchers.line import NodeConnection
from mesh.processes.forking import Process
from mesh.processes.interpreter import python_module
from transport import TransportError
from transport.place import BindAddress

#: The number of pings for measuring the round trip to a node. The min is used.
ECHOES: Final = 10
#: The prefix of every command, which the node replaces with its own interpreter.
_INTERPRETER: Final = python_module("")[:-1]


class _Output(trio.abc.ReceiveStream):
    """The stdout or stderr of a remote process, fed by the node's messages."""

    def __init__(self) -> None:
        self._send, self._receive = trio.open_memory_channel[bytes](math.inf)
        self._rest = b""

    def feed(self, data: bytes) -> None:
        """Append output of the process. Empty `data` means EOF."""
        if not data:
            self._send.close()
            return
        try:
            self._send.send_nowait(data)
        except trio.ClosedResourceError, trio.BrokenResourceError:
            pass  # EOF came earlier, or the reader has closed the stream

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """Wait for output of the remote process, and return up to `max_bytes` of it; b"" at EOF."""
        if not self._rest:
            try:
                self._rest = await self._receive.receive()
            except trio.EndOfChannel:
                return b""
        data, self._rest = self._rest[:max_bytes], self._rest[max_bytes:] if max_bytes else b""
        return data

    async def aclose(self) -> None:
        """Close the stream, discarding further output."""
        self._receive.close()
        await trio.lowlevel.checkpoint()


class _Input(trio.abc.SendStream):
    """The stdin of a remote process."""

    def __init__(self, process: RemoteProcess) -> None:
        self._process = process

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Send bytes to the process. Raises BrokenResourceError if it has exited."""
        await trio.lowlevel.checkpoint()
        if self._process.returncode is not None:
            raise trio.BrokenResourceError
        if data:
            self._process.tell(INPUT, bytes(data))

    async def wait_send_all_might_not_block(self) -> None:
        """Return at once, because sending never blocks."""
        await trio.lowlevel.checkpoint()

    async def aclose(self) -> None:
        """Close the process's stdin."""
        self._process.tell(INPUT)
        await trio.lowlevel.checkpoint()


class RemoteProcess:
    """A handle for a process on a node. `pid` is 0, because the real one means nothing on this machine."""

    pid = 0

    def __init__(self, line: NodeConnection, number: int, pipes: Sequence[bool]) -> None:
        self.returncode: int | None = None
        self._line = line
        self._number = number
        self._ended = trio.Event()
        self._outputs = {1: _Output(), 2: _Output()}
        self.stdin: trio.abc.SendStream | None = _Input(self) if pipes[0] else None
        self.stdout: trio.abc.ReceiveStream | None = self._outputs[1] if pipes[1] else None
        self.stderr: trio.abc.ReceiveStream | None = self._outputs[2] if pipes[2] else None

    async def wait(self) -> int:
        """Wait for the process to exit and return its exit code."""
        await self._ended.wait()
        assert self.returncode is not None
        return self.returncode

    def kill(self) -> None:
        """Ask the node to kill the process."""
        if self.returncode is None:
            self.tell(KILL)

    def tell(self, kind: int, data: bytes = b"") -> None:
        """Send a control message about this process to the cluster node that runs it."""
        self._line.tell(kind, self._number, payload=data)

    def hear(self, stream: int, data: bytes) -> None:
        """Buffer output that the remote process wrote, for its reader: `stream` is 1 for stdout, 2 for stderr."""
        self._outputs[stream].feed(data)

    def end(self, code: int) -> None:
        """Record that the process has exited with this code."""
        self.returncode = code
        self._ended.set()


class RemoteNode:
    """The peer's handle for a connected node."""

    def __init__(self, rank: int, line: NodeConnection, ports: Sequence[int]) -> None:
        self.name = f"n{rank}"
        #: The node's devices, whose names are prefixed with the node's.
        self.devices: list[LocalDevice] = []
        #: Set when the scheduler announces that it will stop the node.
        self.leaving = trio.Event()
        #: Why the node cannot sandbox users' functions (`mesh.processes.sandbox`). Empty if it can.
        self.unconfined = ""
        self._gone = False
        self._line = line
        self._ports = tuple(ports)
        self._host = ""
        self._rdma = False
        self._numbers = itertools.count(1)
        self._processes: dict[int, RemoteProcess] = {}

    @property
    def machine(self) -> Machine:
        """A `Machine` through which the peer starts worker processes on this node."""
        return Machine(self.open_process, BindAddress(self._host, "", *self._ports), self._rdma)

    async def meet(self, timeout_s: float) -> None:
        """Receive the node's list of devices and measure the round trip to it. Raises TransportError, WorkerError."""
        kind, _, payload = await self._line.hear(timeout_s)
        rtt_s = math.inf
        for number in range(ECHOES):
            began_s = trio.current_time()
            self._line.tell(ECHO, number)
            await self._line.hear(timeout_s)
            rtt_s = min(rtt_s, trio.current_time() - began_s)
        try:
            node = decode_json(payload, NodeDescription)
        except Malformed as error:
            raise WorkerError(f"{self.name} has another version: {error}") from None
        found, self._host, self.unconfined, self._rdma = node.devices, node.host, node.unconfined, bool(node.rdma)
        if kind != DEVICES or not found:
            raise WorkerError(f"{self.name} reported no devices")
        log_notices(found)
        # Without `host`, which would differ from node to node: gossip could then not group equal GPUs.
        self.devices = [
            replace(
                local,
                device=replace(
                    local.device,
                    name=f"{self.name}-{local.device.name}",
                    host="",
                    group=(group := local.device.group) and replace(group, name=f"{self.name}-{group.name}"),
                ),
                local_rtt_s=max(rtt_s, local.local_rtt_s or 0.0),
                host_sum_bandwidth=0.0,  # it holds only inside the node
                hardware="",  # the node was given to this site alone
            )
            for local in found
        ]

    async def open_process(self, command: Sequence[str], *, stdin: int, stdout: int, stderr: int | None) -> Process:
        """Start a process on the node, like `trio.lowlevel.open_process`. Only `python_module` commands are allowed."""
        await trio.lowlevel.checkpoint()
        if tuple(command[: len(_INTERPRETER)]) != _INTERPRETER:
            raise OSError(f"nodes run modules of this project, not {command[0]}")
        if self._gone:
            raise OSError(f"its node {self.name} is gone")
        number = next(self._numbers)
        pipes = [stream == subprocess.PIPE for stream in (stdin, stdout, stderr)]
        process = self._processes[number] = RemoteProcess(self._line, number, pipes)
        self._line.tell(OPEN, number, command[len(_INTERPRETER) :], pipes)
        return process

    async def run(self) -> str:
        """Handle the node's messages until the connection ends, then fail its processes. Returns the reason."""
        why = "the connection to it was closed"
        try:
            while True:
                self._take(*await self._line.hear())
        except (TransportError, ValueError, TypeError) as error:
            why = str(error)
            return why
        finally:
            self._gone = True
            self._line.close()
            for process in self._processes.values():
                process.hear(2, f"its node {self.name} is gone: {why}\n".encode())
                process.hear(1, b"")
                process.hear(2, b"")
                process.end(-signal.SIGKILL)

    def _take(self, kind: int, head: Sequence[Any], payload: bytes) -> None:
        if kind == LEAVING:
            self.leaving.set()
            return
        process = self._processes.get(head[0])
        if process is not None and kind == OUTPUT:
            process.hear(head[1], payload)
        elif process is not None and kind == ENDED:
            del self._processes[head[0]]
            process.end(head[1])
