"""Drives a fabric while the thread that owns it computes.

The kernel buffers about two round trips of a connection. Without a pump, a longer message would stand still whenever
its sender or its receiver is busy.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Final

from transport.base import Fabric

#: The pause between two polls. Waking for each packet would take the interpreter's lock from the computation.
_POLL_S: Final = 0.005


@contextmanager
def pumping(fabric: Fabric) -> Iterator[None]:
    """Lend `fabric` to another thread. The block must use neither the fabric nor its channels.

    Raises what `Fabric.progress` raised, when the block has ended.
    """
    returned = threading.Event()

    def pump() -> None:
        while not returned.wait(_POLL_S):
            while fabric.progress() and not returned.is_set():
                pass

    with ThreadPoolExecutor(1, "pump") as thread:
        pumped = thread.submit(pump)
        try:
            yield
        finally:
            returned.set()
    pumped.result()
