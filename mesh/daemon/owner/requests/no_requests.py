"""The traffic of a job that answers no requests, such as a training."""

from __future__ import annotations

from collections import Counter
from typing import Any

import trio

from mesh.wire.v1 import peer_pb2


class NoRequests:
    """A stand-in for `JobTraffic`, whose figures are all zero."""

    tokens_total = running = waiting = 0
    code_rms = cache_share = 0.0
    is_busy = False

    @property
    def recoveries(self) -> Counter[int]:
        """The histogram of requests by number of recoveries: empty."""
        return Counter()

    @property
    def reports(self) -> list[tuple[float, dict[str, Any]]]:
        """The reports of finished requests: none."""
        return []

    def in_flight(self) -> list[peer_pb2.InFlight]:
        """The rings that have requests: none."""
        return []

    def close(self) -> None:
        """Do nothing: this job accepts no requests anyway."""

    async def idle(self) -> None:
        """Return at once, because the job never has a request to wait for."""
        await trio.lowlevel.checkpoint()

    async def confirm_idle(self) -> bool:
        """Return True, because the job never has a request."""
        await self.idle()
        return True
