"""`python -m mesh.frontend`: requests from standard input, answers to standard output, both in msgpack, one at a time.

    {"id": n, "op": name, "limit_s": seconds, "body": {...}} -> {"id": n, "ok": ...} or {"id": n, "error": ...}

Ends with its input. An operation that exceeds its limit ends the process, even if its daemon is gone.
"""

from __future__ import annotations

import os
import signal
import sys

# Threads of libraries cost address space, which is limited here, and cores, which others need.
os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

import msgpack

from mesh.frontend.operations import HelperOperations
from mesh.processes.limits import limit_memory, limit_time

#: The memory that an operation may use in addition to the loaded process. Tokenising 8 MiB of text takes 1.3 GiB.
MEMORY_BYTES = 2 << 30
#: The longest request: a gRPC message and its envelope. A snapshot of a thousand sites is smaller.
MAX_REQUEST_BYTES = 256 << 20
_READ_BYTES = 1 << 20


def main() -> int:
    """Run a helper process: read msgpack requests from stdin and write their answers to stdout, until stdin closes."""
    signal.signal(
        signal.SIGINT, signal.SIG_IGN
    )  # Ctrl-C in a terminal reaches all processes; the daemon decides when this one ends
    out = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # output of libraries must not mix with answers
    limit_memory(MEMORY_BYTES)
    operations = HelperOperations()
    unpacker = msgpack.Unpacker(max_buffer_size=MAX_REQUEST_BYTES)
    while data := os.read(0, _READ_BYTES):
        unpacker.feed(data)
        for request in unpacker:
            limit_time(request["limit_s"])
            answer = operations.answer(request["op"], request["body"])
            limit_time(0.0)
            out.write(msgpack.packb({"id": request["id"], **answer}))
            out.flush()
    return 0


if __name__ == "__main__":
    sys.exit(main())
