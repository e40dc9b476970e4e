"""A token bucket, which limits a rate of bytes. Pure."""

from __future__ import annotations

import math


class TokenBucket:
    """Lets `bytes_per_s` pass on average, and after a pause `burst` bytes at once: by default those of 0.1 s."""

    def __init__(self, bytes_per_s: float, burst: int | None = None) -> None:
        self._bytes_per_s = bytes_per_s
        self._burst_s = 0.1 if burst is None else burst / bytes_per_s
        self._due_s = -math.inf

    def wait_s(self, size: int, now: float) -> float:
        """Take `size` bytes, and return how long to wait from `now` before sending them."""
        self._due_s = max(self._due_s, now - self._burst_s) + size / self._bytes_per_s
        return max(0.0, self._due_s - now)
