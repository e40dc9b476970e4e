"""`python -m mesh.frontend`: answers requests until its input ends. See `mesh.processes.requests.serve`."""

from __future__ import annotations

import os
import signal
import sys

# Threads of libraries cost address space, which is limited here, and cores, which others need.
os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")


from mesh.frontend.operations import HelperOperations
from mesh.processes.limits import limit_memory
from mesh.processes.requests import serve

#: The memory that an operation may use in addition to the loaded process. Tokenising 8 MiB of text takes 1.3 GiB.
MEMORY_BYTES = 2 << 30
#: The longest request: a gRPC message and its envelope. A snapshot of a thousand sites is smaller.
MAX_REQUEST_BYTES = 256 << 20


def main() -> int:
    """Run a helper process: read msgpack requests from stdin and write their answers to stdout, until stdin closes."""
    # Ctrl-C in a terminal reaches all processes; the daemon decides when this one ends.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    limit_memory(MEMORY_BYTES)
    operations = HelperOperations()
    serve(lambda message, emit: operations.answer(message), MAX_REQUEST_BYTES)
    return 0


if __name__ == "__main__":
    sys.exit(main())
