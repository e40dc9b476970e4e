"""Admission order of waiting requests, and how much KV cache a request is expected to need. Pure.

Requests wait in two queues, which both count KV cache positions. That of the ring's server holds requests for which the
KV caches have no capacity yet (`mesh.daemon.serving.fair_queue`): from there a request can still go to another replica,
and a recovery need not restart it. The first stage's queue, which has this order, holds preempted requests, and
requests that arrived while running ones grew.
"""

from __future__ import annotations

from mesh.protocol.limits import HEADROOM


def expected_positions(num_tokens: int, max_length: int) -> int:
    """Positions of KV cache to set aside for a sequence of `num_tokens` that may grow to `max_length`."""
    return min(max_length, num_tokens + HEADROOM)


def admission_rank(priority: int, user_positions: int) -> tuple[int, int]:
    """Sort key for waiting requests: highest priority first, then the user who occupies the fewest KV positions.

    Requests of equal rank are admitted in order of arrival.
    """
    return -priority, user_positions
