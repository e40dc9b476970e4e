"""A user's quota: limits that are part of the signed token.

Each peer counts usage separately, and only for the jobs that it owns: see `mesh.daemon.jobs.quotas`.
"""

from __future__ import annotations

from dataclasses import astuple, dataclass

from mesh.errors import ConfigError

#: The largest allowed limit: above any real need, and still exact as a double or a 64-bit integer.
MOST = 1 << 53
#: The memory quota of a guest. No model fits it.
_GUEST_BYTES = 1


@dataclass(frozen=True)
class Quota:
    """The limits of one user at each peer. 0 means no limit."""

    #: Jobs that have not ended.
    jobs: int = 0
    #: Concurrent requests.
    requests: int = 0
    #: Prompt and completion tokens together.
    tokens_per_minute: int = 0
    #: Device memory that the user's jobs occupy across the mesh.
    memory_bytes: int = 0

    @classmethod
    def of_guest(cls) -> Quota:
        """The quota of a user who may only use others' jobs."""
        return cls(memory_bytes=_GUEST_BYTES)

    @property
    def allows_jobs(self) -> bool:
        """Whether the user may start jobs, and not only use those of others."""
        return self.memory_bytes != _GUEST_BYTES

    def covers(self, size_bytes: int) -> bool:
        """Whether the user may ask for so much device memory."""
        return self.allows_jobs and (not self.memory_bytes or size_bytes <= self.memory_bytes)

    def check(self) -> Quota:
        """Validate the limits and return self. Raises ConfigError if one is out of bounds."""
        for value in astuple(self):
            if not 0 <= value <= MOST:
                raise ConfigError(f"quota {value}: write a number from 0, which is no limit, to {MOST}")
        return self


#: The default quota: no limits.
UNBOUNDED = Quota()
