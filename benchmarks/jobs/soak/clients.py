"""The steady clients of a soak. Each is a process in its site's namespace, and asks its site's peer without a break.

No client repeats or resumes a request: every error is a failed attempt, and the next question follows a second later.
The Python library goes on at another peer by itself, as it does for any program. An HTTP client knows only its own
peer, so its attempts fail while that is down.

The process reads its `Orders` from the first line of its input, and writes a line for each `Attempt`. It ends after the
attempt during which its input closes.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import select
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from typing import Final

import msgspec

import mesh
from benchmarks.jobs.soak.figures import Attempt, Client
from benchmarks.jobs.soak.questions import TOKENS, Question
from simulations.processes import DrillError
from simulations.wide_area import enter

#: How long a client waits for a token.
PATIENCE_S: Final = 120.0
#: The read timeout that docs/reference/api.md advises: a stream sends something every second.
_SILENCE_S: Final = 6.0
_AFTER_FAILURE_S: Final = 1.0


class Orders(msgspec.Struct, frozen=True):
    """What a client asks, and where: at the `address` of its protocol."""

    client: Client
    address: str
    token: str | None
    model: str
    questions: list[Question]


class ClientProcess:
    """A client in the namespace `space`, which asks from now on. `attempts` grows as they end."""

    def __init__(self, space: str, orders: Orders) -> None:
        self.client = orders.client
        self.attempts: list[Attempt] = []
        self._process = subprocess.Popen(
            [sys.executable, "-m", __name__, space], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        assert self._process.stdin is not None
        self._process.stdin.write(msgspec.json.encode(orders) + b"\n")
        self._process.stdin.flush()
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def is_answered_since(self, since_s: float) -> bool:
        """Whether its last attempt began after this time, and did not fail. Raises DrillError if it has crashed."""
        if (code := self._process.poll()) is not None:
            raise DrillError(f"the client {self.client} ended with exit code {code}")
        return any(last.began_s >= since_s and not last.error for last in self.attempts[-1:])

    def finish(self) -> None:
        """Wait for the attempt under way, and ask no more."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        self._reader.join()

    def close(self) -> None:
        """End the process at once."""
        self._process.kill()
        self._reader.join()
        with self._process:
            pass  # leaving closes the pipes and waits

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            if line.endswith(b"\n"):
                self.attempts.append(msgspec.json.decode(line, type=Attempt))


def _by_python(job: mesh.Job, prompt: str) -> Iterator[str]:
    with job.stream(prompt, max_tokens=TOKENS, temperature=0, ignore_eos=True, idle_timeout_s=PATIENCE_S) as stream:
        yield from (chunk.text for chunk in stream)


def by_http(address: str, model: str, prompt: str) -> Iterator[str]:
    """Stream a completion. Raises OSError, and HTTPException for a refusal, an error event or a stream cut short."""
    body = {"model": model, "prompt": prompt, "max_tokens": TOKENS, "temperature": 0, "ignore_eos": True}
    with contextlib.closing(HTTPConnection(address, timeout=_SILENCE_S)) as connection:
        headers = {"Content-Type": "application/json"}
        connection.request("POST", "/v1/completions", json.dumps({**body, "stream": True}), headers)
        with connection.getresponse() as response:
            if response.status != HTTPStatus.OK:
                raise HTTPException(f"{response.status} {response.read().decode()}")
            deadline = time.monotonic() + PATIENCE_S
            for line in response:
                if line.strip() == b"data: [DONE]":
                    return
                event = json.loads(line[5:]) if line.startswith(b"data: {") and line.endswith(b"\n") else {}
                if "error" in event:
                    raise HTTPException(json.dumps(event["error"]))
                if text := "".join(choice["text"] for choice in event.get("choices", ())):
                    deadline = time.monotonic() + PATIENCE_S
                    yield text
                elif time.monotonic() > deadline:
                    raise HTTPException(f"only keep-alives for {PATIENCE_S:g} s")
    raise HTTPException("the stream was cut short")


def attempt(client: Client, question: Question, pieces: Iterator[str]) -> Attempt:
    """Read the `pieces` of an answer, and note when each came."""
    began_s, arrivals_s, text, error = time.monotonic(), [], "", ""
    try:
        for piece in filter(None, pieces):
            arrivals_s.append(time.monotonic())
            text += piece
    except (mesh.MeshError, OSError, HTTPException) as failure:
        error = f"{type(failure).__name__}: {failure}"
    return Attempt(client, began_s, time.monotonic(), arrivals_s, question.answer, text, error)


def _ask(orders: Orders) -> None:
    with contextlib.ExitStack() as stack:
        job = None
        if orders.client.protocol == "python":
            job = stack.enter_context(mesh.connect(orders.address, token=orders.token)).job(orders.model)
        for question in itertools.cycle(orders.questions):
            prompt = question.prompt
            pieces = by_http(orders.address, orders.model, prompt) if job is None else _by_python(job, prompt)
            done = attempt(orders.client, question, pieces)
            print(msgspec.json.encode(done).decode(), flush=True)
            if select.select([sys.stdin], [], [], _AFTER_FAILURE_S if done.error else 0)[0]:
                return


if __name__ == "__main__":
    enter(sys.argv[1])
    with contextlib.suppress(KeyboardInterrupt, BrokenPipeError):
        _ask(msgspec.json.decode(sys.stdin.readline(), type=Orders))
