"""Declares the requests to a child process, each with the type of its result.

    class CountWords(ChildRequest[int]):
        text: str

`mesh.processes.pipe_calls` carries them, and `serve` is the main loop of a child that takes one at a time.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import Any, cast, get_args

import msgpack
from msgspec import Struct

from mesh.common.codec import Malformed, convert, encode
from mesh.errors import WorkerError
from mesh.processes.limits import limit_time

_READ_BYTES = 1 << 20
#: Sends the parent an event of the current request, as {"event": value}. Any thread may call it.
Emit = Callable[[object], None]


class ChildRequest[R](Struct):
    """The arguments of one operation."""

    def message(self) -> dict[str, Any]:
        """The request under the name of its class, for `read_request`."""
        return {"op": type(self).__name__, "body": self}

    def result(self, value: object) -> R:
        """Build the result from the decoded value in a reply. Raises WorkerError."""
        (kind,) = get_args(cast("Any", self).__orig_bases__[0])
        try:
            return cast("R", convert(value, kind))
        except Malformed as error:
            raise WorkerError(f"the reply to {type(self).__name__} is malformed: {error}") from None


def read_request(message: dict[str, Any], declared: ModuleType) -> ChildRequest[Any]:
    """Build a request of the module `declared` from its decoded `message`. Raises Malformed."""
    request: ChildRequest[Any] = convert(message["body"], getattr(declared, message["op"]))
    return request


def serve(answer: Callable[[dict[str, Any], Emit], dict[str, Any]], max_request_bytes: int = _READ_BYTES) -> None:
    """Reply on stdout to the messages on stdin, until that closes. `answer` returns a dict with "ok" or "error".

    A request that takes more than its "limit_s", if it has one, ends the process, even if its parent is gone.
    """
    out = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # output of libraries must not mix with replies

    def send(message: dict[str, Any]) -> None:
        try:
            out.write(encode(message))
            out.flush()
        except BrokenPipeError:
            os._exit(1)  # the parent was killed

    def emit(number: int, event: object) -> None:
        send({"id": number, "event": event})

    messages = msgpack.Unpacker(max_buffer_size=max_request_bytes)
    while data := os.read(0, _READ_BYTES):
        messages.feed(data)
        for message in messages:
            limit_time(message.get("limit_s", 0.0))
            reply = answer(message, partial(emit, message["id"]))
            limit_time(0.0)
            send({"id": message["id"], **reply})
