"""Which sleeping sites work may wake, and which of them it does. No I/O.

1. Only work that the awake sites cannot hold wakes a site, and only while a user waits for it.
2. It wakes the cheapest set that fits. Of equal prices it takes fewer sites, and then those that wake sooner. A site
   that is waking already costs nothing.
3. A site is woken for the users in its `wake_users`. A guest has to be named there, or `@guests` has to.
4. Priced sites are woken only if their waker's budget pays for them to wake and to idle until they sleep again.
5. A site that did not come is passed over until its waker tries it again.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final, Protocol

from mesh.daemon.jobs.rights import User, may_wake
from mesh.errors import MeshError, NotAllowed, PlanError, QuotaExceeded
from topology.snapshot import Site, Snapshot

#: So many sets are tried in the order of their cost, which is all sets of four sites. Each takes a plan.
MAX_SETS: Final = 15
#: Gossip rounds what is spent to this.
_CENT: Final = 0.01


@dataclass(frozen=True, kw_only=True)
class Sleeper:
    """A site that is not up, as it was last seen, and the terms on which the site `waker` wakes it."""

    site: Site
    waker: str
    #: How long it took to wake; 0 if it has never been woken.
    wake_s: float = 0.0
    #: How long it stays awake without work; 0 if it does not stop itself.
    idle_s: float = 0.0
    users: tuple[str, ...] = ("*",)
    is_waking: bool = False
    #: Why it is passed over now; else empty.
    obstacle: str = ""
    #: What its waker may spend in a day, and how much of that is left. The first is None if there is no budget.
    budget: float | None = None
    budget_left: float = 0.0
    #: What its waker has spent today. The rest of the difference is reserved for other sites.
    spent: float = math.inf

    @property
    def name(self) -> str:
        """The site's name."""
        return self.site.name

    @property
    def price_per_hour(self) -> float:
        """What waking it adds to the cost of an hour."""
        return 0.0 if self.is_waking else full_price(self.site)


class SleepingSites(Protocol):
    """The sleeping sites of the mesh, as work sees them."""

    def known(self) -> Sequence[Sleeper]:
        """The sites that are not up, and that a live site can wake."""
        ...

    def asleep(self) -> Collection[str]:
        """The live sites that have said that they sleep. That may arrive before the news that they are drained."""
        ...

    def when_idle(self) -> Collection[str]:
        """The live sites that go to sleep when they are idle."""
        ...

    def added(self, snapshot: Snapshot, names: Collection[str]) -> Snapshot:
        """The snapshot as it would be with these sites awake."""
        ...

    async def wake(self, sleepers: Sequence[Sleeper], users: Collection[User]) -> None:
        """Wake sites for these users, and wait until plans can use them. Raises MeshError with the reason if not."""
        ...


class NoSleepers:
    """The `SleepingSites` of a mesh where nothing sleeps."""

    def known(self) -> Sequence[Sleeper]:
        """Return no site."""
        return ()

    def asleep(self) -> Collection[str]:
        """Return no site."""
        return ()

    def when_idle(self) -> Collection[str]:
        """Return no site."""
        return ()

    def added(self, snapshot: Snapshot, names: Collection[str]) -> Snapshot:
        """Return the snapshot unchanged."""
        return snapshot

    async def wake(self, sleepers: Sequence[Sleeper], users: Collection[User]) -> None:
        """Raise PlanError."""
        raise PlanError("no site can be woken")


#: Whether the work would fit if the sites of these names were awake.
Fits = Callable[[frozenset[str]], Awaitable[bool]]


def full_price(site: Site) -> float:
    """The price of an hour of a site with all its devices."""
    return site.price_per_hour + sum(device.price_per_hour for device in site.devices)


def asleep_bytes(sleepers: Sequence[Sleeper]) -> int:
    """The memory that jobs would gain if these sites were woken."""
    return sum(device.free_bytes for sleeper in sleepers for device in sleeper.site.devices)


def refusal(sleepers: Sequence[Sleeper], users: Collection[User]) -> MeshError | None:
    """Why these users may not wake these sites together; None if they may."""
    for each in sleepers:
        if not any(may_wake(each.users, user) for user in users):
            who = " or ".join(sorted({user.name for user in users})) or "nobody"
            return NotAllowed(f"{each.name} is asleep, and {who} may not wake it: see `wake_users` at {each.name}")
    return over_budget(sleepers)


def over_budget(sleepers: Sequence[Sleeper]) -> MeshError | None:
    """Why their wakers' budgets do not pay for these sites together; None if they do."""
    for each in (each for each in sleepers if each.price_per_hour):
        if each.budget is None:
            return PlanError(f"{each.name} is asleep and has a price: give {each.waker} a `budget_per_day` to wake it")
        together = (other for other in sleepers if other.waker == each.waker)
        needed = sum(other.price_per_hour * (other.wake_s + other.idle_s) / 3600 for other in together)
        reserved = each.budget - each.spent - each.budget_left
        if each.budget_left < needed <= each.budget_left + reserved and reserved > _CENT:
            return QuotaExceeded(
                f"{each.name} is asleep, and {reserved:.2f} of the budget of {each.waker} is reserved until other "
                f"sites sleep; wait, or raise `budget_per_day` there"
            )
        if needed > each.budget_left or each.budget_left <= 0:
            return QuotaExceeded(
                f"{each.name} is asleep, and the budget of {each.waker} is spent: {max(each.budget_left, 0):.2f} of "
                f"{each.budget:g} is left until 00:00 UTC; wait, or raise `budget_per_day` there"
            )
    return None


def passed_over(sleepers: Sequence[Sleeper]) -> list[str]:
    """A line for each site that cannot be woken now."""
    return [f"{each.name} is passed over: {each.obstacle}" for each in sleepers if each.obstacle]


async def cheapest(sleepers: Sequence[Sleeper], users: Collection[User], fits: Fits) -> Sequence[Sleeper]:
    """The cheapest sites that make work fit, and that these users may wake. Empty if no sites would help.

    Raises the `refusal` if only sites that they may not wake would.
    """
    usable = [each for each in sleepers if not each.obstacle]
    if not usable or not await fits(_names(usable)) or await fits(frozenset()):
        return ()
    allowed = [each for each in usable if refusal([each], users) is None]
    if len(allowed) < len(usable) and not (allowed and await fits(_names(allowed))):
        allowed = usable
    found = await _least(allowed, fits, lambda some: refusal(some, users) is None)
    if (refused := refusal(found, users)) is not None:
        raise refused
    return found


async def _least(sleepers: list[Sleeper], fits: Fits, is_allowed: Callable[[Sequence[Sleeper]], bool]) -> list[Sleeper]:
    """The cheapest allowed part that fits of `sleepers`, which fit together. Else a part that has none to spare."""
    ordered = sorted(sleepers, key=lambda each: (each.price_per_hour, not each.is_waking, each.wake_s, each.name))
    for some in filter(is_allowed, islice(_by_cost(ordered), MAX_SETS)):
        if len(some) == len(ordered) or await fits(_names(some)):
            return some
    for spared in ordered[::-1]:
        if (others := [each for each in ordered if each is not spared]) and await fits(_names(others)):
            ordered = others
    return ordered


def _by_cost(ordered: Sequence[Sleeper]) -> Iterator[list[Sleeper]]:
    """Yield every subset of sites that are sorted by their cost, the cheapest first."""

    def entry(indices: tuple[int, ...]) -> tuple[float, int, float, tuple[int, ...]]:
        some = [ordered[index] for index in indices]
        price, new = sum(each.price_per_hour for each in some), [each for each in some if not each.is_waking]
        return price, len(new), max((each.wake_s for each in new), default=0.0), indices

    heap = [entry((0,))]
    while heap:
        indices = heapq.heappop(heap)[-1]
        yield [ordered[index] for index in indices]
        if (following := indices[-1] + 1) < len(ordered):
            heapq.heappush(heap, entry((*indices, following)))
            heapq.heappush(heap, entry((*indices[:-1], following)))


def awaited(sleepers: Sequence[Sleeper]) -> str:
    """What work waits for while these sites wake, in words: `pc and cloud to wake, which last took 40 s`."""
    took_s = max(each.wake_s for each in sleepers)
    return f"{' and '.join(each.name for each in sleepers)} to wake" + (
        f", which last took {took_s:.0f} s" * (took_s > 0)
    )


def _names(sleepers: Sequence[Sleeper]) -> frozenset[str]:
    return frozenset(each.name for each in sleepers)
