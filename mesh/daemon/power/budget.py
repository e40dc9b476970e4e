"""A waker's account: what it has spent today, and how its machines share the rest. Pure, and stored.

Terms:

- A *waker* starts other sites' machines. Its *budget* is what they may cost in a day, from 00:00 UTC.
- A *lease* is the time up to which the budget pays for a machine. The machine's peer hears of it in gossip, and stops
  the machine before it ends. `mesh.daemon.power.life` says when a machine is charged and stopped.
- A running machine is *silent* while its peer does not answer.

Rules:

1. The machines that start or answer share the money that is left, so that their leases end at one common time: a job
   may need them all. So a further machine, or a higher price, shortens the others' leases when money is short.
2. A silent machine would not hear of a change, so its lease stays as it is, and the money for it stays reserved.
3. A lease ends at most 15 minutes ahead, so that a machine whose waker is lost stops soon.
4. Each change is saved and gossiped, so a lease is extended only by a minute or more, except in its last two minutes.

Example: 400 are left and a machine's second costs 1, so its lease is 400 s. After 100 s a second such machine is woken.
The two share the remaining 300, so both leases end 150 s later (rule 1).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from msgspec import Struct

from mesh.daemon.power.entry import Money, Seconds
from mesh.daemon.power.life import DAY_S, LEAVING_S, SHUTDOWN_S, Life, Phase, Sighting

#: The longest lease, and so for how long a priced site works on without its waker.
LEASE_S: Final = 900.0
#: How often a lease is extended. Each change is saved and gossiped.
EXTEND_S: Final = 60.0
#: The least change of a lease, so that the rounding error of a spent budget renews none.
SHORTEST_S: Final = 1.0


class FormerLease(Struct):
    """What release 0.4 stored of a machine."""

    price_per_hour: Money
    until: Seconds
    is_closed: bool = False


class Budget(Struct, omit_defaults=True):
    """The account as it is saved. Call `settle` before any other method."""

    #: The cost of the day of `settled_at`, up to that time.
    spent: Money = 0.0
    settled_at: Seconds = 0.0
    lives: dict[str, Life] = {}
    #: Only in the file of release 0.4. They become `lives` when it is read.
    leases: dict[str, FormerLease] = {}

    def __post_init__(self) -> None:
        for site, lease in self.leases.items():
            # That release never closed the lease of a silent machine without a stop command.
            is_over = lease.is_closed or lease.until + SHUTDOWN_S < self.settled_at
            self.lives[site] = Life(
                phase=Phase.OFF if is_over else Phase.RUNNING,
                since=min(lease.until, self.settled_at),
                price_per_hour=lease.price_per_hour,
                lease_until=lease.until,
                promised_until=lease.until,
                awake_at=self.settled_at,
                heard_at=self.settled_at,
            )
        self.leases = {}

    def settle(self, now: float) -> None:
        """Charge the machines up to the Unix time `now`, and begin a new day where one has begun."""
        if now < self.settled_at:
            for life in self.lives.values():
                life.set_back(self.settled_at - now)
        else:
            if now - now % DAY_S > self.settled_at:
                self.spent = 0.0
            self.spent += sum(life.charge(self.settled_at, now) for life in self.lives.values())
        self.settled_at = now

    def follow(
        self, sightings: Mapping[str, Sighting], limit: float, *, stoppable: Collection[str], has_listened: bool
    ) -> None:
        """Take every machine one step further, within a day's `limit`. The `stoppable` ones have a stop command.

        Silence means nothing until the waker `has_listened` to gossip for a while since it was away.
        """
        now = self.settled_at
        for site, life in self.lives.items():
            self.spent = max(0.0, self.spent + life.observe(now, sightings[site], can_stop=site in stoppable))
        self.lives = {site: life for site, life in self.lives.items() if life.phase is not Phase.RELEASED}
        up = {site for site in self.lives if sightings[site].is_up}
        self._share(limit, up)
        for site, life in self.lives.items():
            if has_listened or site in up:
                life.expire(now, is_up=site in up, can_stop=site in stoppable)

    def left(self, limit: float, up: Collection[str]) -> float:
        """What a further machine may have of a day's `limit`. Those that are `up` keep what they need to leave."""
        sharing = self._sharing(up)
        leaving = sum(life.price_per_hour for life in sharing.values()) * LEAVING_S / 3600
        return max(0.0, self._unreserved(limit, sharing) - leaving)

    def _sharing(self, up: Collection[str]) -> dict[str, Life]:
        """The machines with a price that start or answer, by site (rule 1)."""
        return {
            site: life
            for site, life in self.lives.items()
            if life.price_per_hour and (life.phase is Phase.STARTING or (life.phase is Phase.RUNNING and site in up))
        }

    def _unreserved(self, limit: float, sharing: Collection[str]) -> float:
        """The money that is neither spent, nor reserved for the leases of silent machines (rule 2)."""
        others = (life for site, life in self.lives.items() if site not in sharing)
        reserved = sum(life.price_per_hour * max(0.0, life.lease_until - self.settled_at) / 3600 for life in others)
        return max(0.0, limit - self.spent - reserved)

    def _share(self, limit: float, up: Collection[str]) -> None:
        """Set the leases of the machines that share the money (rules 1, 3 and 4)."""
        if not (sharing := self._sharing(up)):
            return
        now = self.settled_at
        price_per_hour = sum(life.price_per_hour for life in sharing.values())
        until = now + min(LEASE_S, self._unreserved(limit, sharing) * 3600 / price_per_hour)
        for life in sharing.values():
            if now >= life.leased_at + EXTEND_S:  # its peer has heard of the last change
                life.promised_until = life.lease_until
            change_s = until - max(life.lease_until, now)
            ends_soon = life.lease_until < now + 2 * EXTEND_S
            least_extension_s = SHORTEST_S if ends_soon else EXTEND_S
            if change_s <= -SHORTEST_S or change_s >= least_extension_s:
                life.lease_until = until
                life.leased_at = now
                life.promised_until = max(life.promised_until, until)
