"""Starts child processes through a fork server that has preloaded the slow imports.

    async with ForkServer.open() as server:
        process = await server.open_process(python_module("mesh.worker.process", "job", "cpu:0"), ...)

`open_process` and `run_process` replace trio's, with only the options that this project uses. If a process cannot be
forked (not Linux, or the fork server fails), a new interpreter is started instead, which is only slower.
"""

from __future__ import annotations

import itertools
import logging
import math
import os
import signal
import socket
import subprocess
import sys
from array import array
from collections.abc import AsyncIterator, Awaitable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Protocol

import trio

from mesh.common.codec import decode, encode
from mesh.common.concurrency import first_of
from mesh.processes import accounts
from mesh.processes.fork_server import (
    MESSAGE_BYTES,
    ForkEnded,
    ForkImporting,
    ForkOrder,
    ForkRefused,
    ForkReport,
    ForkStarted,
)
from mesh.processes.interpreter import python_module
from mesh.processes.libraries import NO_PYTORCH
from mesh.processes.liveness import looked_at
from mesh.processes.orphans import end_session
from mesh.processes.pidfds import pidfd_kill

logger = logging.getLogger(__name__)

_RING = ("mesh.worker.ring.step_loop", "mesh.worker.ring.sampling")
#: The modules to preload for each entry point, alone or with its first argument. Llama's module pulls in what all of
#: transformers' models import, and every optimiser imports Dynamo.
IMPORTS = {
    "mesh.worker.process": (*_RING, "mesh.worker.backends.pytorch.stage"),
    f"mesh.worker.process {NO_PYTORCH}": (*_RING, "mesh.worker.checks.build_check"),
    f"mesh.worker.inspect {NO_PYTORCH}": ("mesh.worker.inspect", "topology.model", "numpy"),
    "mesh.frontend": ("mesh.frontend.operations", "mesh.frontend.planning", "topology.planner"),
    "mesh.tasks.worker": ("mesh.tasks.worker",),
    "mesh.training.worker": ("mesh.training.loop", "torch._dynamo"),
    "mesh.training.sharded.worker": ("mesh.training.sharded.loop", "torch._dynamo"),
    "mesh.training.pipeline.worker": (
        "mesh.training.pipeline.loop",
        "transformers.models.llama.modeling_llama",
        "peft",
    ),
    "mesh.worker.inspect": ("mesh.worker.loader.skeleton", "transformers.models.llama.modeling_llama"),
}
#: The entry points that import PyTorch unless they get `NO_PYTORCH`.
_WITH_PYTORCH = ("mesh.worker.", "mesh.training.")
#: The children that run users' programs, and how often their subprocesses are listed where no fork server adopts them.
_TRAINING = "mesh.training."
SUBPROCESSES_S = 1.0
#: A fork server that owes a child is given up after `STUCK_S` without using a CPU, or else after `FORK_S`. Its imports
#: take over a minute on a busy machine, where a new interpreter would only begin them again.
STUCK_S, FORK_S = 30.0, 600.0
#: How long a killed process may take to give its memory back.
END_S = 10.0
#: How long the fork server may take to kill its children's subprocesses and exit.
_EXIT_S = 2.0
#: macOS's own libraries do not survive a fork, and elsewhere there is no pidfd.
FORKS = sys.platform == "linux"
#: What a command must begin with to be forked; the module's name and its arguments follow.
_INTERPRETER = python_module("")[:-1]


class Process(Protocol):
    """The part of `trio.Process` that this project uses, which forked and remote processes implement too."""

    stdin: trio.abc.SendStream | None
    stdout: trio.abc.ReceiveStream | None
    stderr: trio.abc.ReceiveStream | None

    @property
    def pid(self) -> int:
        """The process id."""
        ...

    @property
    def returncode(self) -> int | None:
        """The exit code: None while the process runs, negative for a signal."""
        ...

    async def wait(self) -> int:
        """Wait for the process to exit and return its exit code."""
        ...

    def kill(self) -> None:
        """Kill the process. Does nothing if it has exited."""
        ...


class OpenProcess(Protocol):
    """A function that starts a process. Each standard stream is a pipe, /dev/null, or inherited."""

    def __call__(self, command: Sequence[str], *, stdin: int, stdout: int, stderr: int | None) -> Awaitable[Process]:
        """Start `command` and return its process. Raises OSError if it cannot be started."""
        ...


class RunProcess(Protocol):
    """A function that runs a command to completion, and kills it if the call is cancelled."""

    def __call__(
        self, command: Sequence[str], *, idle_s: float = math.inf
    ) -> Awaitable[subprocess.CompletedProcess[bytes]]:
        """Return the command's exit code and stdout. Raises trio.TooSlowError after `idle_s` without CPU time."""
        ...


async def run_process(
    command: Sequence[str], open_process: OpenProcess = trio.lowlevel.open_process, *, idle_s: float = math.inf
) -> subprocess.CompletedProcess[bytes]:
    """Run a command to completion and capture its stdout: see `RunProcess`."""
    process = await open_process(
        list(command), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
    )
    stdout = process.stdout
    assert stdout is not None

    async def result() -> subprocess.CompletedProcess[bytes]:
        async with stdout:
            output = b"".join([bytes(data) async for data in stdout])
        return subprocess.CompletedProcess(command, await process.wait(), output)

    async def stall() -> None:
        used_s = -1.0
        while (sight := looked_at(process.pid)) is None or used_s < sight.cpu_s:
            used_s = sight.cpu_s if sight else used_s
            await trio.sleep(idle_s)

    try:
        if (done := await first_of(result, stall)) is None:
            raise trio.TooSlowError
        return done
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()


async def end_all(leader: int, open_process: OpenProcess) -> None:
    """Kill the leftover subprocesses, by session and by OS account, of the process whose pid was `leader`.

    0 stands for a remote process, which its own machine cleans up.
    """
    end_session(leader)
    if leader and accounts.are_given():
        with trio.CancelScope(shield=True), suppress(OSError):
            await run_process(python_module("mesh.processes.accounts", str(leader)), open_process)


async def _end_subprocesses_with(leader: trio.Process) -> None:
    """Kill the subprocesses of a session's leader when it ends. For a process that no fork server has started.

    macOS has no subreaper. The process group has most of them, and those that left it are known from a recent list.
    """
    import psutil

    seen: set[psutil.Process] = set()

    def running() -> set[psutil.Process]:
        listed = set(seen)
        with suppress(psutil.Error):
            listed.update(psutil.Process(leader.pid).children(recursive=True))
        return {process for process in listed if process.is_running()}

    try:
        while leader.returncode is None:
            seen = await trio.to_thread.run_sync(running)
            with trio.move_on_after(SUBPROCESSES_S):
                await leader.wait()
    finally:
        end_session(leader.pid)
        for process in seen:
            with suppress(psutil.Error):
                process.kill()


class ForkedProcess:
    """A child of the fork server, controlled through its pidfd."""

    def __init__(self, pid: int, handle: int) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self.stdin: trio.abc.SendStream | None = None
        self.stdout: trio.abc.ReceiveStream | None = None
        self.stderr: trio.abc.ReceiveStream | None = None
        self.ended = trio.Event()
        self.is_killed = False
        self._handle = open(handle)  # noqa: SIM115 - a file object closes the pidfd with it

    async def wait(self) -> int:
        """Wait for the process to exit and return its exit code."""
        await self.ended.wait()
        assert self.returncode is not None
        return self.returncode

    def kill(self) -> None:
        """Kill the process."""
        self.is_killed = True
        if self.returncode is None:
            with suppress(ProcessLookupError):
                pidfd_kill(self._handle.fileno())

    async def abandon(self) -> None:
        """Kill the process and wait for its exit, for when the fork server is gone and cannot report it."""
        self.kill()
        if self.returncode is None:
            await trio.lowlevel.wait_readable(self._handle.fileno())
            self.end(-signal.SIGKILL)

    def end(self, code: int) -> None:
        """Record that the process has exited with this code."""
        if self.returncode is None:
            self.returncode = code
            self._handle.close()
            self.ended.set()


class ForkServer:
    """The daemon's client of the fork server. Create it with `ForkServer.open`; the server starts on first use."""

    def __init__(self, nursery: trio.Nursery, environment: Mapping[str, str] | None = None) -> None:
        #: Set once a child, or `preload`, has needed PyTorch.
        self.uses_pytorch = trio.Event()
        self._nursery = nursery
        self._environment = environment
        self._opening = trio.Lock()
        self._socket: trio.socket.SocketType | None = None
        #: The process that began to import last.
        self._importer = 0
        self._numbers = itertools.count(1)
        self._pending: dict[int, trio.MemorySendChannel[ForkedProcess]] = {}
        self._children: dict[int, ForkedProcess] = {}

    @classmethod
    @asynccontextmanager
    async def open(cls, environment: Mapping[str, str] | None = None) -> AsyncIterator[ForkServer]:
        """Provide a fork server for the duration of the block. Children that remain at the end are killed.

        Pass `environment` for untrusted code. Children then get these variables instead of this process's.
        """
        async with trio.open_nursery() as nursery:
            try:
                yield cls(nursery, environment)
            finally:
                nursery.cancel_scope.cancel()

    async def open_process(self, command: Sequence[str], *, stdin: int, stdout: int, stderr: int | None) -> Process:
        """Start a process like `trio.lowlevel.open_process`, but from the fork server if it is a Python module.

        Each stream is `subprocess.PIPE` or `DEVNULL`; stderr may also be None.
        """
        if NO_PYTORCH not in command and any(word.startswith(_WITH_PYTORCH) for word in command):
            self.uses_pytorch.set()
        if FORKS and tuple(command[: len(_INTERPRETER)]) == _INTERPRETER:
            with suppress(OSError, trio.TooSlowError, trio.BrokenResourceError):
                return await self._fork(command[len(_INTERPRETER) :], (stdin, stdout, stderr))
            logger.warning("the fork server did not start %s: a new interpreter does", command[len(_INTERPRETER)])
        is_training = any(word.startswith(_TRAINING) for word in command)
        process = await trio.lowlevel.open_process(
            list(command),
            stdin=stdin,
            stdout=stdout,
            stderr=stderr,
            env=self._environment,
            start_new_session=is_training,
        )
        if is_training:
            self._nursery.start_soon(_end_subprocesses_with, process)
        return process

    async def preload(self, *modules: str, pytorch: bool = True) -> None:
        """Have the fork server import what these entry points need, so that the first child starts as fast as later
        ones. Without `pytorch`, that is what they need for GGUF models.
        """
        if pytorch:
            self.uses_pytorch.set()
        if FORKS:
            with suppress(OSError):  # starting the first child will report the error
                connection = await self._connected()
                for module in modules:
                    await connection.send(_request(0, module, () if pytorch else (NO_PYTORCH,)))

    def release(self) -> None:
        """Let the fork server exit, unless it has children that were not killed. The next child starts another."""
        if self._socket is not None and not self._pending and all(each.is_killed for each in self._children.values()):
            self._socket.shutdown(socket.SHUT_WR)

    async def run_process(
        self, command: Sequence[str], *, idle_s: float = math.inf
    ) -> subprocess.CompletedProcess[bytes]:
        """Run a command to completion through the fork server, and capture its stdout."""
        return await run_process(command, self.open_process, idle_s=idle_s)

    async def _fork(self, words: Sequence[str], streams: Sequence[int | None]) -> ForkedProcess:
        """Request a child from the fork server. Raises OSError, trio.TooSlowError or trio.BrokenResourceError."""
        module, *arguments = words
        number = next(self._numbers)
        ours, theirs = _open(streams)
        self._pending[number], answer = trio.open_memory_channel[ForkedProcess](1)
        try:
            with trio.fail_after(FORK_S):
                connection = await self._connected()
                rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array("i", theirs))]
                await connection.sendmsg([_request(number, module, arguments)], rights)
                process = await self._started(answer)
        except BaseException as error:
            _close(ours)
            with suppress(trio.WouldBlock, trio.EndOfChannel):
                answer.receive_nowait().kill()  # its start was reported just as this call was cancelled
            if isinstance(error, trio.EndOfChannel):
                raise trio.BrokenResourceError("the fork server has ended, or may not fork") from None
            raise
        finally:
            # A child that starts too late is killed: see `_take`.
            self._pending.pop(number, None)
            _close(theirs)
        stdin, stdout, stderr = (None if each is None else trio.lowlevel.FdStream(each) for each in ours)
        process.stdin, process.stdout, process.stderr = stdin, stdout, stderr
        return process

    async def _started(self, answer: trio.MemoryReceiveChannel[ForkedProcess]) -> ForkedProcess:
        """Wait for a child for as long as the server's imports go on. Raises trio.TooSlowError if they do not."""
        before = None
        while (sight := (self._importer, looked_at(self._importer))) != before:
            before = sight
            with trio.move_on_after(STUCK_S):
                return await answer.receive()
        raise trio.TooSlowError

    async def _connected(self) -> trio.socket.SocketType:
        """Return the socket to the fork server, starting the server if it is not running."""
        async with self._opening:
            if self._socket is None:
                ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
                with theirs:
                    command = list(python_module("mesh.processes.fork_server"))
                    try:
                        process = await trio.lowlevel.open_process(
                            command, stdin=theirs.fileno(), env=self._environment, process_group=0
                        )
                    except BaseException:
                        ours.close()
                        raise
                self._socket, self._importer = trio.socket.from_stdlib_socket(ours), process.pid
                self._nursery.start_soon(self._read_messages, process, self._socket)
            return self._socket

    async def _read_messages(self, process: trio.Process, connection: trio.socket.SocketType) -> None:
        """Handle the fork server's messages until it exits, then kill its children."""
        try:
            while True:
                data, ancillary, _, _ = await connection.recvmsg(MESSAGE_BYTES, socket.CMSG_SPACE(array("i").itemsize))
                if not data:
                    break
                self._take(decode(data, ForkReport), ancillary)
        except OSError:
            pass
        finally:
            self._socket = None
            with suppress(OSError):
                connection.shutdown(socket.SHUT_WR)  # the server then kills all below it, which a killed one could not
            children, self._children = self._children, {}
            pending, self._pending = self._pending, {}
            for channel in pending.values():
                channel.close()
            with trio.CancelScope(shield=True):
                with trio.move_on_after(_EXIT_S if children else 0):
                    await process.wait()
                process.kill()
                await process.wait()
                await _silent(connection)
                for child in children.values():
                    await child.abandon()

    def _take(self, report: ForkReport, ancillary: Sequence[tuple[int, int, bytes]]) -> None:
        match report:
            case ForkEnded(pid, code):
                self._children.pop(pid).end(code)
            case ForkImporting(pid):
                self._importer = pid
            case ForkRefused(number) if number in self._pending:
                self._pending[number].close()
            case ForkStarted(number, pid):
                (handle,) = array("i", ancillary[0][2])
                process = self._children[pid] = ForkedProcess(pid, handle)
                if number in self._pending:
                    self._pending[number].send_nowait(process)
                else:
                    process.kill()  # the requester was cancelled


async def _silent(connection: trio.socket.SocketType) -> None:
    """Close the socket to a killed fork server, after waiting for any server that it forked to exit too."""
    with trio.move_on_after(END_S), suppress(OSError):
        while await connection.recv(MESSAGE_BYTES):
            pass
    connection.close()


def _request(number: int, module: str, arguments: Sequence[str]) -> bytes:
    """Encode a request to the fork server: its number, the module to run, its arguments, and the modules to preload."""
    imports = IMPORTS.get(" ".join((module, *arguments[:1])), IMPORTS.get(module, ()))
    return encode(ForkOrder(number, module, arguments, imports))


def _open(streams: Sequence[int | None]) -> tuple[list[int | None], list[int]]:
    """Open a child's standard streams. Returns our descriptors (None unless piped) and the child's. Raises OSError."""
    ours: list[int | None] = []
    theirs: list[int] = []
    try:
        for number, stream in enumerate(streams):
            if stream == subprocess.PIPE:
                ends = os.pipe()
                ours.append(ends[number == 0])
                theirs.append(ends[number != 0])
            else:
                ours.append(None)
                theirs.append(os.dup(number) if stream is None else os.open(os.devnull, os.O_RDWR))
    except OSError:
        _close((*ours, *theirs))
        raise
    return ours, theirs


def _close(descriptors: Iterable[int | None]) -> None:
    for descriptor in descriptors:
        if descriptor is not None:
            os.close(descriptor)
