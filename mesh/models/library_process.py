"""Calls llama.cpp in a child process, because it aborts on some files and inputs.

`mesh.worker.backends.ggml.answering` is the other end. The messages are those of `PipeCalls`, but a call blocks:
its callers have no event loop.
"""

from __future__ import annotations

import subprocess
import weakref
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgpack

from mesh.common.codec import convert, encode
from mesh.errors import ModelError
from mesh.processes.interpreter import python_module

#: The longest that one request may take.
TIME_S: Final = 120.0


class LibraryProcess:
    """The program `module`, which opens `path`. It starts on first use, and again after a crash."""

    def __init__(self, module: str, path: Path) -> None:
        self._module, self._path = module, path
        self._process: subprocess.Popen[bytes] | None = None

    def _call[T](self, result: type[T], method: str, *arguments: object) -> T:
        if self._process is None or self._process.poll() is not None:
            command = python_module(self._module, str(self._path))
            self._process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
            )
            self._close = weakref.finalize(self, _end, self._process)
        try:
            answer = _exchange(self._process, {"id": 0, "op": method, "body": arguments, "limit_s": TIME_S})
        except BaseException:  # such as MemoryError: the next text would get what is left of this one's answer
            self._close()
            raise
        if answer is not None and "ok" in answer:
            return convert(answer["ok"], result)
        self._close()
        raise ModelError("llama.cpp crashed on it" if answer is None else answer["error"])


def _exchange(process: subprocess.Popen[bytes], request: object) -> Any:
    """Send a request and return its answer; None if the process ends first."""
    assert process.stdin is not None and process.stdout is not None
    with suppress(BrokenPipeError):  # it may have said why it ended
        process.stdin.write(encode(request))
        process.stdin.flush()
    answers = msgpack.Unpacker(max_buffer_size=0)
    while (answer := next(answers, None)) is None and (data := process.stdout.read1()):  # type: ignore[attr-defined]
        answers.feed(data)
    return answer


def _end(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    with suppress(BrokenPipeError), process:  # closes the pipes, and waits
        pass
