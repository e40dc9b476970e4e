"""Aborts a GPU collective that can never finish, while the thread that enqueued it may be blocked on the device.

A rank with stream-ordered collectives does not poll its channels meanwhile. If another rank dies, the GPU kernel spins
for ever, and so does any call that waits for the device. Only aborting the communicator from another thread ends that.
Each rank holds a lock on a file in the group's folder while it lives, so the watchdog thread detects a death by the
released lock.
"""

from __future__ import annotations

import fcntl
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from transport.errors import ChannelBroken, TransportError, TransportTimeout

_INTERVAL_S: Final = 0.1


class CollectiveWatchdog:
    """One rank's watchdog, which aborts its GPU collectives when another rank dies or the deadline passes.

    All ranks must create their watchdogs before any calls `start`. Raises OSError.
    """

    def __init__(self, folder: Path, rank: int, size: int) -> None:
        #: The reason for the abort; None until then.
        self.failure: TransportError | None = None
        #: By `time.monotonic`, when the queued collectives must have ended; None while there are none.
        self.deadline: float | None = None
        self._files = [(folder / f"rank-{each}").open("ab") for each in range(size)]
        self._rank = rank
        fcntl.flock(self._files[rank], fcntl.LOCK_EX)
        self._closed = threading.Event()

    def start(self, abort: Callable[[], None]) -> None:
        """Start the thread that calls `abort` if a rank dies or the deadline passes. It runs until then, or `close`."""
        threading.Thread(target=self._watch, args=(abort,), daemon=True, name="collective watchdog").start()

    def close(self) -> None:
        """Stop watching and release the lock, so that the other ranks see this rank as gone. Idempotent."""
        self._closed.set()
        for file in self._files:
            file.close()

    def _watch(self, abort: Callable[[], None]) -> None:
        found = None
        while not self._closed.wait(_INTERVAL_S):
            # Require two checks in a row: a rank may exit cleanly just before this rank's last collective ends.
            before, found = found, self._problem()
            if before is not None and found is not None:
                self.failure = found
                abort()
                return

    def _problem(self) -> TransportError | None:
        deadline = self.deadline
        if deadline is None:
            return None
        for rank, file in enumerate(self._files):
            if rank != self._rank:
                try:
                    fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                except OSError, ValueError:  # the lock is held, or this rank has closed the file
                    continue
                return ChannelBroken(f"collective: rank {rank} is gone")
        return TransportTimeout("collective: a rank's GPU did not answer") if time.monotonic() > deadline else None
