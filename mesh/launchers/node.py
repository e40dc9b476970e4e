"""The agent on a cluster node: measures its devices, connects to the site's peer, and starts processes on request.

    MESH_NODE=ENTRY python -m mesh.launchers.node RANK

It exits, and kills all its processes, when the connection ends.
"""

from __future__ import annotations

import logging
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

import trio

from mesh.common.address import unresolved
from mesh.common.codec import encode_json
from mesh.common.logs import log_to_stderr
from mesh.devices.local import calibrate, discover
from mesh.errors import ConfigError, MeshError, PeerUnreachable
from mesh.launchers.contract import (
    DEVICES,
    ECHO,
    ENDED,
    INPUT,
    KILL,
    LEAVING,
    OPEN,
    OUTPUT,
    SILENCE_S,
    NodeDescription,
    NodeInvitation,
)
from mesh.launchers.line import NodeConnection
from mesh.processes import sandbox
from mesh.processes.forking import ForkServer, Process, end_all
from mesh.processes.interpreter import python_module
from mesh.processes.limits import OPEN_FILES, allow_open_files
from transport import TransportError, connect_channel, open_fabric
from transport.channels.trio_shell import open_driver
from transport.tcp.preface import endpoint, readdressed
from transport.ucx import rdma

logger = logging.getLogger("mesh.node")

#: What schedulers send some time before they end a node: Slurm by `--signal`, Kubernetes at a pod's end.
SIGNALS: Final = (signal.SIGTERM, signal.SIGUSR2)
_READ_BYTES: Final = 1 << 16
#: How long a process's output is still read after it has exited.
READ_S: Final = 2.0
#: The module that runs users' functions. It gets only the environment variables that hold no secrets.
_CONFINED: Final = "mesh.tasks.worker"


class _Settings(NamedTuple):
    device: Sequence[str]
    reserve: float
    #: A node always looks for groups. Its peer publishes them only if the site's setting allows that.
    gpu_groups: bool = True


def run(entry: NodeInvitation, rank: int, cores: int = 0) -> None:
    """Run node `rank` of a gang until the peer closes the connection. Raises MeshError.

    `cores` is the number of cores allocated to it if the system does not enforce that limit, otherwise 0.
    """
    log_to_stderr()
    allow_open_files(OPEN_FILES)  # workers inherit it, and each of their channels has many connections
    folder = Path(entry.folder, socket.gethostname())
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    trio.run(_run, entry._replace(address=_resolved(entry.address)), rank, folder, cores)


async def _run(entry: NodeInvitation, rank: int, folder: Path, cores: int) -> None:
    settings = _Settings(entry.device, entry.reserve)
    devices = await discover(settings, folder, cores=cores, pytorch=True)
    if any(local.device.preliminary for local in devices):
        # Calibrate before connecting, because the site plans with these devices at once.
        devices = await calibrate(settings, folder, cores=cores)
    fabric = open_fabric("tcp")
    try:
        async with (
            open_driver(fabric) as driver,
            ForkServer.open() as forks,
            ForkServer.open(environment=sandbox.environment()) as confined,
            trio.open_nursery() as nursery,
        ):
            channel = connect_channel(
                fabric,
                entry.address,
                name="the site's peer",
                key=entry.key,
                hello=entry.hello(rank),
                silence_s=SILENCE_S,
            )
            # Slurm signals every process of a node, but workers must run until their jobs have moved. So ignore the
            # signals, which the fork server inherits, and only then install this process's handler.
            for number in SIGNALS:
                signal.signal(number, signal.SIG_IGN)
            await forks.preload(*(["mesh.worker.process"] if entry.preload else []))
            line = NodeConnection(driver, channel)
            await nursery.start(_warn, line)
            usable = tuple(await trio.to_thread.run_sync(rdma.usable_devices))
            description = NodeDescription(_own_address(entry.address), devices, sandbox.lacking(folder), usable)
            line.tell(DEVICES, payload=encode_json(description))
            try:
                await _Processes(line, forks, confined, nursery).serve()
            except TransportError as error:
                logger.info("the connection to the site's peer has ended: %s", error)
            nursery.cancel_scope.cancel()
    finally:
        fabric.close()


class _Processes:
    """The processes that run on this cluster node, keyed by the number that the site's peer assigned to each."""

    def __init__(self, line: NodeConnection, forks: ForkServer, confined: ForkServer, nursery: trio.Nursery) -> None:
        self._line = line
        self._forks = forks
        self._confined = confined
        self._nursery = nursery
        self._inputs: dict[int, trio.MemorySendChannel[bytes]] = {}
        self._running: dict[int, Process] = {}
        self._unwanted: set[int] = set()

    async def serve(self) -> None:
        """Carry out the peer's commands. Raises TransportError when the connection ends."""
        while True:
            kind, (number, *rest), payload = await self._line.hear()
            if kind == ECHO:
                self._line.tell(ECHO, number)
            elif kind == OPEN:
                self._inputs[number], to_write = trio.open_memory_channel[bytes](float("inf"))
                self._nursery.start_soon(self._keep, number, to_write, *rest[:2])
            elif kind == INPUT and number in self._inputs:
                self._inputs[number].send_nowait(payload)
            elif kind == KILL and number in self._inputs:
                self._unwanted.add(number)  # it may not have started yet
                if number in self._running:
                    self._running[number].kill()

    async def _keep(
        self, number: int, to_write: trio.MemoryReceiveChannel[bytes], words: Sequence[str], pipes: Sequence[bool]
    ) -> None:
        """Start a process, relay its standard streams, and report its exit code to the peer."""
        streams = [subprocess.PIPE if pipe else subprocess.DEVNULL for pipe in pipes]
        code = 1
        try:
            command = python_module(*words)
            forks = self._confined if words[0] == _CONFINED else self._forks
            process = await forks.open_process(command, stdin=streams[0], stdout=streams[1], stderr=streams[2])
            self._running[number] = process
            if number in self._unwanted:
                process.kill()
            try:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(_write, process.stdin, to_write)
                    async with trio.open_nursery() as reading:
                        reading.start_soon(self._read, number, 1, process.stdout)
                        reading.start_soon(self._read, number, 2, process.stderr)
                        code = await process.wait()
                        # Its subprocesses may keep its output open.
                        reading.cancel_scope.deadline = trio.current_time() + READ_S
                    nursery.cancel_scope.cancel()
            finally:
                process.kill()
                await end_all(process.pid, forks.open_process)
        except OSError as error:
            self._line.tell(OUTPUT, number, 2, payload=f"{error}\n".encode())
        finally:
            del self._inputs[number]
            self._running.pop(number, None)
            self._unwanted.discard(number)
        self._line.tell(ENDED, number, code)

    async def _read(self, number: int, stream: int, source: trio.abc.ReceiveStream | None) -> None:
        while source is not None and (data := await source.receive_some(_READ_BYTES)):
            self._line.tell(OUTPUT, number, stream, payload=bytes(data))
        self._line.tell(OUTPUT, number, stream)


async def _write(target: trio.abc.SendStream | None, source: trio.MemoryReceiveChannel[bytes]) -> None:
    """Forward the peer's input to a process's stdin. An empty message closes stdin."""
    if target is None:
        return
    try:
        async for data in source:
            if not data:
                break
            await target.send_all(data)
        await target.aclose()
    except trio.BrokenResourceError, trio.ClosedResourceError:
        pass  # it has ended


async def _warn(line: NodeConnection, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
    """Notify the peer when the scheduler announces this node's termination. The peer decides when to release it."""
    with trio.open_signal_receiver(*SIGNALS) as received:
        task_status.started()
        async for number in received:
            logger.info("%s: the scheduler ends this node soon", signal.Signals(number).name)
            line.tell(LEAVING, 0)


def _resolved(address: bytes) -> bytes:
    """Resolve the host in the peer's transport address to an IP address. Raises PeerUnreachable."""
    host, port, _ = endpoint(address)
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except OSError as error:
        raise PeerUnreachable(unresolved(host, error.strerror or str(error))) from None
    return readdressed(address, str(found[0][4][0]), port)


def _own_address(peer: bytes) -> str:
    """Return the local IP address that this machine uses to reach the peer. Sends no packet."""
    host, port, _ = endpoint(peer)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((host, port))
        return str(probe.getsockname()[0])


def main() -> int:
    """Run a node with the invitation in `$MESH_NODE` and the rank on the command line."""
    try:
        entry = NodeInvitation.read(os.environ.pop("MESH_NODE", ""))
        rank = int(sys.argv[1])
    except ValueError, TypeError, IndexError:
        print("error: this command is for engines: see `engine` in a peer's configuration", file=sys.stderr)
        return ConfigError.exit_code
    try:
        run(entry, rank)
    except MeshError as error:
        print(f"error: {error}", file=sys.stderr)
        return error.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(main())
