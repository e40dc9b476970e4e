"""A server's open questions to the job's owner. They travel in its reports, so a successor gets them too."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from itertools import count
from typing import Final

import trio

from mesh.daemon.jobs.quotas import Reservation, Spend
from mesh.daemon.jobs.rights import User
from mesh.daemon.serving.messages import Ask, Charge, Failure
from mesh.daemon.serving.state import ServedJob

#: How long a request waits for an answer that takes the owner no time. A silent owner may be frozen.
QUICK_S: Final = 2.0


class Asks:
    """The questions of one `job`. `report()` has a report sent at once."""

    def __init__(self, job: ServedJob, report: Callable[[], None]) -> None:
        self._job = job
        self._report = report
        self.open: dict[str, Ask] = {}
        #: The tokens that the request of each former `Charge` has used, until they are reported.
        self.used: dict[str, int] = {}
        self._numbers = count(1)
        self._waiting: dict[str, trio.Event] = {}
        #: Whether a quick question has had no answer, and the owner has not been heard since.
        self._is_owner_silent = False

    def add(self, ask: Ask) -> str:
        """Put a question, and return its key."""
        self.open[key := str(next(self._numbers))] = ask
        self._report()
        return key

    def remove(self, key: str) -> None:
        """Withdraw a question."""
        del self.open[key]
        self._report()

    def wake(self) -> None:
        """Wake the requests whose questions the job's configuration answers, or all if it has no owner."""
        self._is_owner_silent = False
        for key in self._waiting if self._is_hopeless else self._waiting.keys() & self._job.config.answers.keys():
            self._waiting[key].set()

    @property
    def _is_hopeless(self) -> bool:
        return self._job.is_ownerless or self._job.is_left or self._job.config.ended is not None

    async def answer(self, key: str, *, is_quick: bool) -> bool:
        """Wait for the answer to a question. It is True if the owner is away. Raises the owner's error."""
        if not (self._is_hopeless or (is_quick and self._is_owner_silent)):
            self._waiting[key] = answered = trio.Event()
            try:
                with trio.move_on_after(QUICK_S) if is_quick else trio.CancelScope() as scope:
                    await answered.wait()
            finally:
                del self._waiting[key]
            self._is_owner_silent |= scope.cancelled_caught
        return _result(self._job.config.answers, key)

    async def ask(self, ask: Ask, *, is_quick: bool = False) -> bool:
        """Put a question, and wait for its `answer`."""
        key = self.add(ask)
        try:
            return await self.answer(key, is_quick=is_quick)
        finally:
            self.remove(key)

    @contextmanager
    def charging(self, user: User, spend: Spend) -> Iterator[QuotaHold]:
        """Yield what holds a request's tokens of its user's quota. `spend` charges this server's own meter."""
        hold = QuotaHold(self, user, Reservation(spend))
        try:
            yield hold
        finally:
            hold.release()


def _result(answers: Mapping[str, Failure | bool], key: str) -> bool:
    if isinstance(answer := answers.get(key, True), Failure):
        raise answer.error()
    return answer


class QuotaHold:
    """One request's share of its user's quota: at this server, and at the owner, which sees all rings and jobs."""

    def __init__(self, asks: Asks, user: User, own: Reservation) -> None:
        self._asks, self._user, self._own = asks, user, own
        #: The tokens to charge at the end.
        self.used_tokens = 0
        self._key = ""

    async def hold(self, tokens: int) -> None:
        """Hold so many tokens in place of an earlier estimate. Raises QuotaExceeded."""
        quota = self._user.quota
        charge = Charge(self._user, tokens if quota.tokens_per_minute else 0)
        if (quota.requests or quota.tokens_per_minute) and self._asks.open.get(self._key) != charge:
            self._own.hold(tokens)
            self._withdraw()
            self._key = self._asks.add(charge)
            await self._asks.answer(self._key, is_quick=True)

    def release(self) -> None:
        """Charge the `used_tokens`, and give the others back."""
        self._own.settle(self.used_tokens)
        if self._key and self.used_tokens:
            self._asks.used[self._key] = self.used_tokens
        self._withdraw()

    def _withdraw(self) -> None:
        if self._key:
            self._asks.remove(self._key)
            self._key = ""
