"""Logging from a worker into its daemon's log."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from mesh.protocol.worker import LOG_PREFIX

_MUTED: ContextVar[bool] = ContextVar("muted", default=False)


@contextmanager
def muted() -> Iterator[None]:
    """Drop what this thread logs in the block."""
    token = _MUTED.set(True)
    try:
        yield
    finally:
        _MUTED.reset(token)


def tell(line: str) -> None:
    """Write one line to the daemon's log, at its default level."""
    if not _MUTED.get():
        print(f"{LOG_PREFIX}{line}", file=sys.stderr, flush=True)
