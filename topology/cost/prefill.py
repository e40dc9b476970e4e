"""The time of a prompt through a ring whose stages and links work on different chunks of it at the same time."""

from __future__ import annotations

import math
from collections.abc import Sequence

from topology.model import PIPELINED_CHUNK, PIPELINED_CHUNK_S, PREFILL_CHUNK


def overlap_s(
    busy_s: Sequence[float],
    tokens: int,
    *,
    computing_s: float,
    shared_s: float = 0.0,
    chunk_share: float = 0.0,
    prefill_rows: int = 0,
) -> float:
    """The seconds that a prompt of `tokens` takes less than the sum of `busy_s`, its time on each device and link.

    The slowest of them works on every chunk in turn, and each of the others adds the time of one chunk. `computing_s`
    is the slowest device's time, by which the scheduler sizes chunks (`mesh.worker.ring.scheduling.chunks`).
    `shared_s` is the longest time of what several of them share: a relay, or a CPU with a GPU's experts. `chunk_share`
    is the part of a device's time that every chunk takes again, for reading the weights. The larger it is, the fewer
    chunks pay. A long prompt takes the ring's large chunks of `prefill_rows`, if it has any.
    """
    rows = prefill_rows if prefill_rows and tokens > PREFILL_CHUNK else PIPELINED_CHUNK
    chunks = max(1.0, min(tokens / rows, computing_s / PIPELINED_CHUNK_S))
    slowest_s = max(*busy_s, shared_s)
    hidden_s = (math.fsum(busy_s) - slowest_s) * (1 - chunk_share)
    repeated_s = chunk_share * computing_s
    if repeated_s:
        # Devices that wait for a slower link have the time for further chunks.
        chunks = min(
            chunks, max(math.sqrt(max(hidden_s, 0.0) / repeated_s), 1 + (slowest_s - computing_s) / repeated_s)
        )
    return hidden_s * (1 - 1 / chunks) - max(computing_s + (chunks - 1) * repeated_s - slowest_s, 0.0)
