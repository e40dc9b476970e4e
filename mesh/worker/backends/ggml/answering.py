"""The main loop of a child process that answers with llama.cpp, in msgpack on standard input and output.

    [METHOD, ARGUMENT, ...]  ->  {"ok": RESULT}

After an error the last answer is {"error": LINE}. The process ends with its input. `mesh.models.library_process` is the
other end.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import Final

import msgpack

from mesh.errors import MeshError
from mesh.processes.limits import limit_memory, limit_time
from mesh.worker.backends.ggml.library import library

#: The limits of one request. They also end a process whose parent has died meanwhile.
MEMORY_BYTES: Final = 2 << 30
TIME_S: Final = 120.0
_READ_BYTES: Final = 1 << 20


def answer_with(load: Callable[[str], object]) -> int:
    """Load the path that the command line names, and call the result's methods. Returns the exit code."""
    out = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # output of the library must not mix with answers

    def answer(**message: object) -> None:
        out.write(msgpack.packb(message))
        out.flush()
        limit_time(0.0)

    limit_time(TIME_S)
    try:
        library()
        limit_memory(MEMORY_BYTES)
        loaded, requests = load(sys.argv[1]), msgpack.Unpacker(max_buffer_size=0)
        while data := os.read(0, _READ_BYTES):
            requests.feed(data)
            for method, *arguments in requests:
                limit_time(TIME_S)
                answer(ok=getattr(loaded, method)(*arguments))
    except MeshError as error:
        answer(error=str(error))
        return 1
    return 0
