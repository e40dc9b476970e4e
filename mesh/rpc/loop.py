"""The one thread of a process in which gRPC calls wait, however many there are. It runs an asyncio loop.

gRPC's threaded API needs a thread for each stream that is being read. Its asyncio API needs none, but does not run
under trio, and binds a channel to one loop, while a client may outlive its user's loop.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading

_starting = threading.Lock()
_loop: asyncio.AbstractEventLoop | None = None
#: Whether this process is a fork of one whose loop had started.
_is_forked = False


def shared_loop() -> asyncio.AbstractEventLoop:
    """Return the loop, which starts at the first call and runs until the process ends."""
    global _loop  # noqa: PLW0603
    with _starting:
        if _loop is None:
            _loop = asyncio.SelectorEventLoop()
            threading.Thread(target=_loop.run_forever, name="mesh-calls", daemon=True).start()
        return _loop


def is_under_gevent() -> bool:
    """Whether gevent has replaced threads with greenlets."""
    return (monkey := sys.modules.get("gevent.monkey")) is not None and monkey.is_module_patched("threading")


def has_grpc_aio() -> bool:
    """Whether gRPC's asyncio API works here. Its poller would starve all greenlets, and does not survive a fork."""
    return not _is_forked and not is_under_gevent()


def _forget_in_child() -> None:
    global _starting, _loop, _is_forked
    _starting, _loop, _is_forked = threading.Lock(), None, _is_forked or _loop is not None


os.register_at_fork(after_in_child=_forget_in_child)
