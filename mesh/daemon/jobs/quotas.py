"""Checks users' quotas.

Each peer counts separately, and only the jobs that it owns. A ring's server also counts its own requests, so that the
quota holds without the owner. The numbers come with the user's token: `mesh.identity.users.quota`.

Tokens are counted by a leaky bucket. When a request begins, its prompt and the longest answer that it asks for are
added. What it did not use is removed when it ends. A minute's quota drains in a minute. So a user can spend a minute's
quota at once, and in the long run no more than the quota.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Protocol

from mesh.daemon.jobs.rights import User
from mesh.errors import QuotaExceeded
from topology.units import format_bytes


class Spend(Protocol):
    """A callback that charges one request's tokens to its user's quota, as `Meter.spend` does."""

    def __call__(self, tokens: int, /, *, used: bool = False) -> None: ...


class Reservation:
    """The tokens that one message holds of its user's quota, from its first check to its end."""

    def __init__(self, spend: Spend) -> None:
        self._spend = spend
        self._tokens = 0

    def hold(self, tokens: int) -> None:
        """Hold so many tokens in place of an earlier estimate. Raises QuotaExceeded."""
        if tokens != self._tokens:
            self.settle(0)
            self._spend(tokens)
            self._tokens = tokens

    def settle(self, used_tokens: int) -> None:
        """Charge the tokens that were used, and give the others back."""
        if self._tokens or used_tokens:
            self._spend(used_tokens - self._tokens, used=True)
        self._tokens = 0


def check_jobs(user: User, jobs: int) -> None:
    """Raise QuotaExceeded if the user's quota allows no job beyond those that the user already has."""
    if not user.may_load:
        raise QuotaExceeded(f"{user.name} has no quota of memory for a job: ask a member for `mesh grant`")
    maximum = user.quota.jobs
    if maximum and jobs >= maximum:
        raise QuotaExceeded(
            f"{user.name} has {jobs} of {maximum} jobs that the quota allows here: try again once one has ended"
        )


def check_memory(user: User, held_bytes: int, more_bytes: int) -> None:
    """Raise QuotaExceeded if `more_bytes` on top of the user's `held_bytes` exceeds the memory quota."""
    maximum = user.quota.memory_bytes
    if maximum and held_bytes + more_bytes > maximum:
        then = "try again once one has ended" if more_bytes <= maximum else "ask for less context or a smaller dtype"
        raise QuotaExceeded(
            f"this job would take {format_bytes(more_bytes)} of memory; {user.name} has jobs of "
            f"{format_bytes(held_bytes)} here and a quota of {format_bytes(maximum)}: {then}"
        )


def to_unload(user: User, taken: Mapping[str, int], unused: Sequence[str], more_bytes: int) -> Sequence[str]:
    """The first of the user's `unused` jobs, as many as must end for one more job to fit the quota.

    `taken` is the memory of each of the user's jobs. Raises QuotaExceeded if ending all unused jobs would not do.
    """

    def check_without(ended: Sequence[str]) -> Sequence[str]:
        check_jobs(user, len(taken) - len(ended))
        check_memory(user, sum(size for job, size in taken.items() if job not in ended), more_bytes)
        return ended

    for count in range(len(unused)):
        with suppress(QuotaExceeded):
            return check_without(unused[:count])
    return check_without(unused)


@dataclass
class _Use:
    """One user's quota usage: running requests, and the tokens in the rate limiter's bucket at the time `at_s`."""

    requests: int = 0
    tokens: float = 0.0
    at_s: float = 0.0


class Meter:
    """Counts the requests and tokens of users with a quota. `now` is in seconds of any monotonic clock."""

    def __init__(self) -> None:
        self._uses: dict[str, _Use] = {}

    @contextmanager
    def request(self, user: User, clock: Callable[[], float]) -> Iterator[Spend]:
        """Count a user's request while the block runs, and yield a callback to count tokens. Raises QuotaExceeded."""
        self.begin(user, clock())
        try:
            yield lambda tokens, used=False: self.spend(user, tokens, clock(), used=used)
        finally:
            self.end(user, clock())

    def begin(self, user: User, now: float) -> None:
        """Count a new request; call `end` afterwards. If this raises QuotaExceeded, nothing was counted."""
        use, maximum = self._at(user, now), user.quota.requests
        if maximum and use.requests >= maximum:
            raise QuotaExceeded(
                f"{user.name} has {use.requests} of {maximum} requests at once that the quota allows here: "
                f"try again once one has ended"
            )
        use.requests += 1

    def end(self, user: User, now: float) -> None:
        """Stop counting a request that `begin` counted."""
        use = self._at(user, now)
        use.requests -= 1
        if not use.requests and not use.tokens:
            del self._uses[user.name]

    def spend(self, user: User, tokens: int, now: float, *, used: bool = False) -> None:
        """Charge tokens to a user's per-minute quota, or refund them if negative.

        Raises QuotaExceeded, unless the tokens are already `used`. A request for more than a whole minute's quota is
        accepted only when the leaky bucket is empty.
        """
        use, maximum = self._at(user, now), user.quota.tokens_per_minute
        if not maximum:
            return
        over = use.tokens - max(maximum - tokens, 0)
        if tokens > 0 and use.tokens and over > 0 and not used:
            wait_s = math.ceil(over * 60 / maximum)
            raise QuotaExceeded(
                f"{user.name} has spent {math.ceil(use.tokens)} tokens of a quota of {maximum} a minute here, and this "
                f"request may take {tokens}: try again in {wait_s} s",
                retry_after_s=wait_s,
            )
        use.tokens = max(use.tokens + tokens, 0.0)

    def _at(self, user: User, now: float) -> _Use:
        """The user's quota usage, after draining the rate limiter's leaky bucket up to the time `now`."""
        use = self._uses.setdefault(user.name, _Use(at_s=now))
        if (
            user.quota.tokens_per_minute
        ):  # another token of the same user may have no quota, and must not stop the bucket
            use.tokens = max(use.tokens - (now - use.at_s) * user.quota.tokens_per_minute / 60, 0.0)
            use.at_s = now
        return use
