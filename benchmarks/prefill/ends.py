"""One of two stages, in its own process and network namespace: the real step loop with a fake model.

`python -m benchmarks.prefill.ends NAMESPACE HOST STAGE BYTES_PER_S HIDDEN`, driven by lines of JSON on standard input.
Its hidden states have the size of a large model's and its steps take a fixed time. The last stage prints the time of
each token, by the machine's monotonic clock.
"""

from __future__ import annotations

import json
import math
import sys
import threading
import time
from collections import deque
from collections.abc import Sequence
from typing import Any

import numpy as np

from mesh.protocol.assignment import Assignment
from mesh.protocol.worker import (
    CommandReply,
    Connect,
    Event,
    FailureEvent,
    Neighbour,
    Prepare,
    StartGeneration,
    TokenEvent,
    WorkerRequest,
)
from mesh.worker.backends.contract import BatchOutput, BatchSlice
from mesh.worker.inbox import CommandQueue
from mesh.worker.ring.step_loop import StepLoop
from simulations.wide_area import enter
from transport.place import BindAddress

_EPOCH = (1, "benchmark")
_KEYS = (bytes(range(32)), bytes(range(1, 33)))
_CONTEXT = 1 << 17
_CONNECT_S = 20.0
#: The duration of a decode step and of a prefill chunk, as on an accelerator.
_STEP_S, _CHUNK_S = 2e-3, 20e-3


class _StandIn:
    """A fake backend that sleeps for the duration of a step, and returns zeros."""

    can_rewind = False  # every token is the same, and drafts of it would always be right
    prefix_ttl_rows = math.inf
    numeric_class = "none"
    quantisation_error = (0.0, 0.0)
    vocab, layers_computed, weight_bytes, kv_bytes = 1 << 17, 0, 0, 0

    def __init__(self, a: Assignment, hidden: int) -> None:
        self._a = a
        self.hidden = hidden

    def forward(self, parts: Sequence[BatchSlice], **_: Any) -> BatchOutput:
        rows, wanted = sum(part.num_tokens for part in parts), sum(part.num_logits for part in parts)
        time.sleep(_STEP_S if rows == len(parts) else _CHUNK_S)
        if self._a.last:
            return BatchOutput(logits=np.zeros((wanted, 1), np.float32))
        return BatchOutput(memoryview(bytearray(2 * self.hidden * rows)))

    def narrow(self, a: Assignment) -> None:
        """Return None, so that the stage is loaded again."""

    def share_weights(self) -> None:
        """Return None: there are no weights."""

    def forfeit(self) -> None:
        """Does nothing: no step fails."""

    def skip(self, parts: Sequence[BatchSlice], **_: Any) -> None:
        """Does nothing: no step fails."""

    def fork(self, number: int, source: int, position: int, *, max_len: int, move: bool) -> None:
        """Does nothing: there is no KV cache."""

    def drop(self, number: int) -> None:
        """Does nothing: there is no KV cache."""

    def drop_all(self) -> None:
        """Does nothing: there is no KV cache."""

    def close(self) -> None:
        """Does nothing: there is nothing to free."""


def _say(document: Any) -> None:
    print(json.dumps(document), flush=True)


def main() -> None:
    """Run the step loop until standard input ends."""
    space, host, stage, rate, hidden = sys.argv[1:]
    enter(space)
    inbox = CommandQueue()
    replies: deque[CommandReply] = deque()

    def emit(event: Event) -> None:
        match event:
            case CommandReply():
                replies.append(event)
            case TokenEvent():
                _say({"request": event.request, "index": event.index, "at": time.monotonic()})
            case FailureEvent():
                _say({"failure": event.reason})

    loop = StepLoop(inbox, emit, load=lambda a, former, progress: _StandIn(a, int(hidden)), sample=lambda *_, **__: 1)
    lines: deque[str] = deque()
    ended = threading.Event()

    def read() -> None:
        for line in sys.stdin:
            lines.append(line)
            loop.links.wake()
        ended.set()
        loop.links.wake()

    def told(command: Any) -> dict[str, Any]:
        inbox.put(command)
        while not replies:
            if not loop.tick():
                loop.links.wait(0.02)
        return replies.popleft().check()

    a = Assignment.of(
        job="benchmark", epoch=_EPOCH, model="", dtype="bfloat16", device="cpu", threads=1, memory_bytes=0,
        context=_CONTEXT, stage=int(stage), stages=2, start=int(stage), end=int(stage) + 1, rank=0, size=1,
        kv_heads=(0, 1), columns=(0, 1), vocabulary=(0, 1), onward_bytes_per_s=float(rate),
    )  # fmt: skip
    addresses = told(Prepare(1, _EPOCH, a.to_dict(), ("tcp",), BindAddress(host)))["addresses"]
    _say({"address": addresses["tcp"].hex()})
    there = bytes.fromhex(json.loads(sys.stdin.readline())["address"])
    roles = (("next", there, 0), ("previous", b"", 1)) if a.first else (("previous", b"", 0), ("next", there, 1))
    neighbours = tuple(
        Neighbour(role, 0, f"{role}/0", "tcp", address, _KEYS[wire], b"wire %d" % wire) for role, address, wire in roles
    )
    told(Connect(2, _EPOCH, neighbours, _CONNECT_S))
    _say({"connected": True})
    threading.Thread(target=read, daemon=True).start()
    number = 2
    while not ended.is_set():
        while lines:
            order = json.loads(lines.popleft())
            number += 1
            prompt = (1,) * order["prompt"]
            inbox.put(
                StartGeneration(number, _EPOCH, WorkerRequest(order["request"], prompt, len(prompt), order["tokens"]))
            )
        if not loop.tick():
            loop.links.wait(0.25)


if __name__ == "__main__":
    main()
