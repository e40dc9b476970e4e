"""Calls a child process that does one piece of work, and prints its result as one line of JSON.

The child ends with `sys.exit(answer(work))`. Its parent uses `call`, or runs the process under trio and gives what it
printed to `reply_of`. A child's MeshError is raised again in the parent, as the same class.
"""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import redirect_stdout, suppress
from typing import Any

from mesh.common.codec import Malformed, convert, decode_json, encode_json
from mesh.errors import BY_CODE, MeshError, WorkerError


class NoReply(WorkerError):
    """A child gave no result. The text follows its name, as in "ended with status 1: no such file"."""


class NoReplyInTime(NoReply):
    """A child was killed because it took too long, which may only mean that the machine is busy."""


def answer(work: Callable[[], object]) -> int:
    """Print the result of `work`, or its MeshError, and return the exit code. What `work` prints goes to stderr."""
    try:
        with redirect_stdout(sys.stderr):
            reply, code = work(), 0
    except MeshError as error:
        reply, code = {"error": error.code, "message": str(error)}, error.exit_code
    print(encode_json(reply).decode(), flush=True)
    return code


def call[T](command: Sequence[str], kind: type[T], timeout_s: float, env: Mapping[str, str] | None = None) -> T:
    """Run a child to its end and return its result. Blocks. Raises the child's MeshError, or NoReply.

    A child that crashes after printing has failed too: these children try native libraries.
    """
    try:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, timeout=timeout_s, env=env, check=False
        )
    except subprocess.TimeoutExpired:
        raise NoReplyInTime(f"took more than {timeout_s:.0f} s") from None
    except OSError as error:
        raise NoReply(f"could not be started: {error.strerror or error}") from None
    result = reply_of(done, kind)
    if done.returncode:
        raise NoReply(_ending(done))
    return result


def reply_of[T](done: subprocess.CompletedProcess[bytes], kind: type[T]) -> T:
    """The result that a child printed. Raises the child's MeshError, or NoReply."""
    match _last_document(done.stdout):
        case None:
            raise NoReply(_ending(done))
        case {"error": str(code), "message": str(message)}:
            raise BY_CODE.get(code, MeshError)(message)
        case document:
            try:
                return convert(document, kind)
            except Malformed as error:
                raise NoReply(_ending(done) if done.returncode else f"gave a malformed reply: {error}") from None


def _last_document(output: bytes) -> Any:
    """The last line that is a JSON object or array. Drivers print too, before the reply and after it."""
    for line in reversed(output.splitlines()):
        if line.startswith((b"{", b"[")):
            with suppress(Malformed):
                return decode_json(line)
    return None


def _ending(done: subprocess.CompletedProcess[bytes]) -> str:
    how = f"ended with status {done.returncode}"
    with suppress(ValueError):
        how = f"was killed by {signal.Signals(-done.returncode).name}"
    last_line = (done.stderr or b"").decode(errors="replace").strip().rpartition("\n")[2].strip()
    return f"{how}: {last_line}" if last_line else how
