"""The time of a prompt through a ring whose stages and links work on different chunks of it at the same time."""

from __future__ import annotations

import math
from collections.abc import Sequence

from topology.model import PIPELINED_CHUNK, PIPELINED_CHUNK_S


def overlap_s(busy_s: Sequence[float], tokens: int, *, computing_s: float, shared_s: float = 0.0) -> float:
    """The seconds that a prompt of `tokens` takes less than the sum of `busy_s`, its time on each device and link.

    The slowest of them works on every chunk in turn, and each of the others adds the time of one chunk. `computing_s`
    is the slowest device's time, by which the scheduler sizes chunks (`mesh.worker.ring.scheduling.chunks`).
    `shared_s` is the time at a relay that several of the links share.
    """
    chunks = max(1.0, min(tokens / PIPELINED_CHUNK, computing_s / PIPELINED_CHUNK_S))
    return (math.fsum(busy_s) - max(*busy_s, shared_s)) * (1 - 1 / chunks)
