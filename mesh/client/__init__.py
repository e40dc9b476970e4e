"""The Python clients, which call a peer over gRPC.

There are two, with the same methods: `blocking` for scripts, and `aio` for programs under asyncio or trio. Only `aio`
is written out. `scripts/generate_blocking.py` makes `blocking` from it by removing `async` and `await`, as httpcore
does. So change `aio`, and then run that script.

A call passes through these modules:

1. `aio.api` has the public methods. They check their arguments, and build a request (`spec`).
2. `aio.calls` sends the request, and `aio.stream` does so for a generation. If the peer is lost, they try others.
3. `failover` decides whether another peer is tried, which one, and when.
4. `aio.runtime` waits for gRPC. This is the one module of which `blocking` has its own version.

`base` and `handle` hold the state of a client and of a job's handle. They never wait, so both clients share them.

Many prompts at once go from `aio.many` to `aio.batch`, which serves both clients: it runs an async stream for each
prompt, all in one thread. `backoff` decides how many are under way.
"""

from __future__ import annotations

import os

# gRPC's core writes its own lines to the user's stderr when a peer stops or a connection is idle. It reads this setting
# when it is imported.
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
