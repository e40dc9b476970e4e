"""What a waker may spend on the sites that it wakes, by day (UTC). Pure. Times are Unix times.

1. A woken site with a price runs on a lease, and stops itself when the lease ends, whatever it does then.
2. A lease is reserved in full, and saved, before the site hears of it. So a site that loses its waker, by a crash or a
   partition, can spend no more than is reserved.
3. A lease is charged from the wake until the site says that it sleeps, or else until the lease ends.
4. Leases are extended towards one common time, as far as the budget goes. None is ever shortened.
5. A site that comes back because it failed to sleep has run all the time. That is charged, also past the budget.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from msgspec import Struct

from mesh.daemon.power.entry import Money, Seconds

#: The longest lease, and so for how long a priced site works on without its waker.
LEASE_S: Final = 900.0
#: The shortest lease, so that the rounding error of a spent budget renews none.
SHORTEST_S: Final = 1.0
DAY_S: Final = 86400.0


class Lease(Struct):
    """The time that is paid for at one site."""

    price_per_hour: Money
    until: Seconds
    #: Whether the site's machine is known to have stopped.
    is_closed: bool = False
    #: Up to when the machine has been charged for running past `until`.
    overrun_until: Seconds = 0.0


class Budget(Struct):
    """A waker's account, as it is saved. Call `settle` before any other method."""

    #: The cost of the day of `settled_at`, up to that time.
    spent: Money = 0.0
    settled_at: Seconds = 0.0
    leases: dict[str, Lease] = {}

    def settle(self, now: float) -> None:
        """Charge the leases up to `now`, and begin a new day where one has begun."""
        if now < self.settled_at - DAY_S:  # the clock was far ahead, and the account would stand still until then
            for lease in self.leases.values():
                lease.until = max(0.0, lease.until - self.settled_at + now)
            self.settled_at = now
        if now <= self.settled_at:
            return
        if (midnight := now - now % DAY_S) > self.settled_at:
            self.spent, self.settled_at = 0.0, midnight
        self.spent += self._cost(now)
        self.settled_at = now

    def left(self, limit: float) -> float:
        """What is neither spent nor reserved of a day's `limit`."""
        return max(0.0, limit - self.spent - self._cost(float("inf")))

    def open(self, site: str, price_per_hour: float) -> None:
        """Give a site a lease without any time, unless its lease is open."""
        lease = self.leases.setdefault(site, Lease(price_per_hour, self.settled_at))
        lease.price_per_hour, lease.is_closed = price_per_hour, False

    def extend(self, sites: Collection[str], limit: float) -> None:
        """Extend the leases of these sites to the latest common time that the day's `limit` pays for."""
        leases = sorted((self.leases[site] for site in sites), key=lambda lease: lease.until)
        left, until, price = self.left(limit), self.settled_at, 0.0
        for lease in (*leases, Lease(0.0, self.settled_at + LEASE_S)):
            step_s = max(0.0, min(lease.until, self.settled_at + LEASE_S) - until)
            if price * step_s / 3600 > left:
                until += left * 3600 / price
                break
            left, until, price = left - price * step_s / 3600, until + step_s, price + lease.price_per_hour
        if until >= self.settled_at + SHORTEST_S:
            for lease in leases:
                lease.until = max(lease.until, until)

    def charge_overrun(self, site: str) -> None:
        """Charge a site for the time since its lease ended, in which its machine has failed to stop.

        One call charges at most `LEASE_S`: a waker that was away for longer cannot know that the machine ran.
        """
        lease, now = self.leases[site], self.settled_at
        since = max(lease.until, lease.overrun_until, now - LEASE_S, now - now % DAY_S)
        if since < now:
            self.spent += lease.price_per_hour * (now - since) / 3600
            lease.overrun_until = now

    def close(self, site: str) -> None:
        """End the lease of a site whose machine has stopped, and free what it had reserved."""
        if (lease := self.leases.get(site)) is not None:
            lease.until, lease.is_closed = min(lease.until, self.settled_at), True

    def _cost(self, until: float) -> float:
        """What the leases cost from `settled_at` to `until`."""
        times_s = ((each, min(until, each.until) - self.settled_at) for each in self.leases.values())
        return sum(each.price_per_hour * seconds / 3600 for each, seconds in times_s if seconds > 0)
