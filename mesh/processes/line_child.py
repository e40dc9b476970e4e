"""A child process that does one piece of work, and reports on the way in lines of JSON."""

from __future__ import annotations

import subprocess
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, TypeVar

import trio

from mesh.common.codec import Malformed, decode_json, encode_json
from mesh.errors import WorkerError

_T = TypeVar("_T")
#: How much of an unfinished line is kept.
MAX_LINE_BYTES: Final = 1 << 16


class LineChild(trio.abc.AsyncResource):
    """A running child. Closing it kills the process. Its callers set the deadlines."""

    def __init__(self, process: trio.Process) -> None:
        self.process = process
        self._unread = b""

    @classmethod
    async def spawn(cls, command: Sequence[str], what: str, *, stderr: int | None = subprocess.DEVNULL) -> LineChild:
        """Start the process, which errors call `what`. Raises WorkerError if the system refuses."""
        try:
            pipe = subprocess.PIPE
            return cls(await trio.lowlevel.open_process(list(command), stdin=pipe, stdout=pipe, stderr=stderr))
        except OSError as error:
            raise WorkerError(f"no {what} could be started ({error})") from error

    async def send(self, message: object) -> None:
        """Write a line to the child. If the child has ended, `receive` says so."""
        assert self.process.stdin is not None
        with suppress(trio.BrokenResourceError):
            await self.process.stdin.send_all(encode_json(message) + b"\n")

    async def receive(self, kind: type[_T]) -> _T | None:
        """The child's next line that is a `kind`, or None at the end of its output. Libraries print other lines."""
        assert self.process.stdout is not None
        while True:
            while b"\n" not in self._unread:
                if not (data := await self.process.stdout.receive_some(MAX_LINE_BYTES)):
                    return None
                self._unread = self._unread[-MAX_LINE_BYTES:] + data
            line, _, self._unread = self._unread.partition(b"\n")
            with suppress(Malformed):
                return decode_json(line, kind)

    async def aclose(self) -> None:
        """Kill the process, wait for it, and close its pipes."""
        with trio.CancelScope(shield=True):
            self.process.kill()
            await self.process.wait()
            for stream in (self.process.stdin, self.process.stdout):
                if stream is not None:
                    await stream.aclose()
