"""Frees the buffers of transfers to and from a process on this machine that has exited.

UCX ends the requests of a closed endpoint only after it has flushed the endpoint (ucx#7639). Over shared memory that
may never happen if the neighbour died in the middle of a long message. The closed endpoint sends nothing more, so only
the neighbour could still make UCX touch the buffers.
"""

from __future__ import annotations

import math
import os
import select
from dataclasses import dataclass
from typing import Final

from transport.ucx.direct import Transfer

#: How long buffers stay after the exit, for copies that an adapter or a GPU had begun.
GRACE_S: Final = 0.25


@dataclass
class StrandedTransfers:
    """The unfinished transfers of a released pipe. It owns `pidfd`, which is that of the neighbour's process."""

    pidfd: int
    transfers: list[Transfer]
    _free_at: float = math.inf

    def expire(self, now: float) -> bool:
        """Free the buffers if that is due, and return whether this has closed. Call it only while UCX has no event."""
        if now >= self._free_at:
            for transfer in self.transfers:
                transfer.abandon()
                transfer.kept = None
        elif self._has_exited():
            self._free_at = min(self._free_at, now + GRACE_S)
        if not all(transfer.completed for transfer in self.transfers):
            return False
        self.close()
        return True

    def close(self) -> None:
        """Stop watching the process."""
        os.close(self.pidfd)

    def _has_exited(self) -> bool:
        poller = select.poll()
        poller.register(self.pidfd, select.POLLIN)
        return bool(poller.poll(0))
