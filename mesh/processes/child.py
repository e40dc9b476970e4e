"""A child process of the daemon: sends it input, reads its output, and reports how it ended."""

from __future__ import annotations

import math
import os
import signal
import subprocess
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress

import trio

from mesh.errors import MeshError, WorkerError
from mesh.processes.forking import OpenProcess, Process

#: How long a child may take to exit after it was asked to, or after its output closed, before it is killed.
EXIT_S = 2.0
_STDERR_LINES = 20
_READ_BYTES = 1 << 16


class Child:
    """A child process and its pipes. Start `run` in a nursery as soon as the process exists.

    The callback `hear` receives the child's stdout as it arrives. If it raises MeshError or ValueError, the output is
    invalid and the child is killed.
    """

    def __init__(self, process: Process, on_output: Callable[[bytes | bytearray], None], what: str) -> None:
        self.process = process
        #: Set when the child has exited. `why` then says how.
        self.gone = trio.Event()
        self.why = ""
        #: The bytes that are queued for the child's stdin and not yet written.
        self.unread_bytes = 0
        self._on_output = on_output
        self._what = what
        self._last: deque[str] = deque(maxlen=_STDERR_LINES)
        self._on_line: Callable[[str], None] = lambda line: None
        self._outbox, self._to_write = trio.open_memory_channel[bytes](math.inf)

    @classmethod
    async def spawn(
        cls,
        command: Sequence[str],
        on_output: Callable[[bytes | bytearray], None],
        what: str,
        *,
        on_line: Callable[[str], None] | None = None,
        open_process: OpenProcess = trio.lowlevel.open_process,
    ) -> Child:
        """Start the process. `what` is its name in errors. Raises WorkerError if the system refuses.

        on_line: a callback for each line of its stderr. With None the child inherits the daemon's stderr.
        open_process: see `mesh.processes.forking`.
        """
        try:
            process = await open_process(
                list(command),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=None if on_line is None else subprocess.PIPE,
            )
        except OSError as error:
            raise WorkerError(f"no {what.removeprefix('the ')} could be started ({error})") from error
        child = cls(process, on_output, what)
        if on_line is not None:
            child._on_line = on_line
        return child

    def send(self, data: bytes) -> None:
        """Write bytes to the child's stdin, or queue them. Raises trio.BrokenResourceError once the child is gone."""
        stdin = self.process.stdin
        if isinstance(stdin, trio.lowlevel.FdStream) and not (self.unread_bytes or self.gone.is_set()):
            with suppress(OSError):  # the pipe is full or broken, which `_write` handles
                data = data[os.write(stdin.fileno(), data) :]
            if not data:
                return
        self._outbox.send_nowait(data)
        self.unread_bytes += len(data)

    def kill(self) -> None:
        """Kill the child."""
        self.process.kill()

    async def run(self) -> None:
        """Serve the child's pipes until it exits. If this is cancelled, the child is killed."""
        reason = ""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._write)
                nursery.start_soon(self._read_stderr)
                try:
                    with trio.CancelScope() as reading:
                        nursery.start_soon(self._stop, reading)
                        await self._read()
                except (MeshError, ValueError) as error:
                    reason = str(error)
                    self.process.kill()
                with trio.move_on_after(EXIT_S):
                    await self.process.wait()
                nursery.cancel_scope.cancel()
        finally:
            with trio.CancelScope(shield=True):
                self.process.kill()
                await self.process.wait()
                # The reason for a crash may still be in the pipe. Another process may hold its other end, so do not
                # wait long.
                with trio.move_on_after(0.2):
                    await self._read_stderr()
                self.why = reason or self._post_mortem()
                self.gone.set()
                self._to_write.close()
                for stream in (self.process.stdin, self.process.stdout, self.process.stderr):
                    if stream is not None:
                        await stream.aclose()

    async def _stop(self, reading: trio.CancelScope) -> None:
        """Stop reading soon after the child exits, because its subprocesses may keep its stdout open."""
        await self.process.wait()
        reading.deadline = trio.current_time() + EXIT_S

    async def _write(self) -> None:
        stdin = self.process.stdin
        assert stdin is not None
        try:
            async for data in self._to_write:
                await stdin.send_all(data)
                self.unread_bytes -= len(data)
        except trio.BrokenResourceError, trio.ClosedResourceError:
            pass  # it is gone: the end of its stdout says so too

    async def _read(self) -> None:
        stdout = self.process.stdout
        assert stdout is not None
        while data := await _receive(stdout):
            self._on_output(data)

    async def _read_stderr(self) -> None:
        stderr = self.process.stderr
        if stderr is None:
            return
        rest = ""
        while data := await stderr.receive_some(1 << 14):
            *lines, rest = (rest + data.decode(errors="replace")).split("\n")
            for line in lines:
                self._say(line)
            rest = rest[-4096:]
        self._say(rest)

    def _say(self, line: str) -> None:
        line = line.rstrip()
        if line:
            self._last.append(line)
            self._on_line(line)

    def _post_mortem(self) -> str:
        code = self.process.returncode
        last = f": {self._last[-1]}" if self._last else ""
        if code is not None and code < 0:
            try:
                name = signal.Signals(-code).name
            except ValueError:
                name = f"signal {-code}"
            # Earlier output seldom explains the signal. SIGKILL, for example, mostly means that memory ran out.
            return f"{self._what} was killed by {name}" + (last if name != "SIGKILL" else "")
        return f"{self._what} exited with code {code}{last}"


async def _receive(stream: trio.abc.ReceiveStream) -> bytes | bytearray:
    """Read some bytes. trio would first spend a turn of its loop, and then try a pipe that is mostly empty."""
    if isinstance(stream, trio.lowlevel.FdStream):
        await trio.lowlevel.wait_readable(stream)
        with suppress(OSError):
            return os.read(stream.fileno(), _READ_BYTES)
    return await stream.receive_some(_READ_BYTES)
