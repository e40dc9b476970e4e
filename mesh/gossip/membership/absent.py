"""Looks for the sites that are not live members: seeds that have not answered, and members that were declared dead.

A *seed* is an address through which this peer joins the mesh. It is pinged with back-off until a site answers there,
and again whenever that site is lost.

A *tombstone* records that a site has died or left. It outlasts the site's place in the roster, and has two uses:

- It keeps a dead site's address. Both halves of a partition declare the other half dead, so neither would notice that
  the partition has healed unless it went on pinging. The pings become rarer, but never stop. A site that has left is
  not pinged.
- For a while it rejects claims that are no newer than the death or departure, so that stale gossip revives nobody. Such
  a claim only brings the next ping forward. If the site does live, that ping tells it of its death. It raises its
  incarnation, and `verdicts` accepts it again.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from mesh.gossip import config
from mesh.gossip.membership.local_node import LocalNode
from mesh.gossip.membership.probing import Prober
from mesh.gossip.protocol.members import ALIVE, DEAD, LEFT, SUSPECT, Claim, MemberState
from mesh.gossip.protocol.messages import Rumour
from mesh.gossip.protocol.timers import Timer

#: The maximum numbers of tracked absent sites and of seeds.
MAX_ABSENT = config.MAX_MEMBERS
MAX_SEEDS = 256
#: The minimum time between any two pings to absent sites, and the shorter one after a fresh loss or a `hint`.
PING_GAP_S = 0.5
HINT_GAP_S = 0.05
#: With very many absent sites each is pinged less often, so that all pings together stay at one a second.
BACKOFF_PER_DEAD_SITE_S = 1.0
#: The back-off is at least this share of the time since the loss. This matters when many absent sites delay the pings.
OLD_SHARE = 0.1
#: In a mesh larger than this, new members get no burst of initial pings, which would cause too much traffic.
MAX_GREETED = 24


class KnownSite(NamedTuple):
    """A member's record that is saved across this peer's restart. `state` is "alive", "suspect", "dead" or "left"."""

    site: str
    address: str
    incarnation: int
    state: str


@dataclass(slots=True, eq=False)
class _Tombstone:
    """The record of a site that has died or left."""

    #: The claim of its death or departure.
    claim: Claim
    #: Until this time, only a claim with a higher incarnation makes the site a member again.
    refused_until_s: float
    #: The current pause between two pings, which grows with each of them.
    delay_s: float
    created_s: float
    #: When the next ping is due.
    due_s: float = float("inf")
    #: Whether an operator has said that it will not come back.
    is_forgotten: bool = False


@dataclass(slots=True)
class _Seed:
    """An address through which this peer joins the mesh."""

    address: str
    #: The current pause between two pings, which grows with each of them.
    delay_s: float
    #: The site that last answered at the address; empty if none has.
    site: str = ""
    timer: Timer | None = None


class Absentees:
    """Tracks seeds and dead or departed members, and schedules the pings that try to reach them again."""

    def __init__(self, local: LocalNode, prober: Prober) -> None:
        """Start with no seeds or absent members. `prober` sends the pings to them."""
        self._local = local
        self._prober = prober
        #: The seeds, by address.
        self._seeds: dict[str, _Seed] = {}
        #: The tombstones by site, the oldest first.
        self._tombstones: dict[str, _Tombstone] = {}
        #: A heap of pings as (due time, serial number, tombstone). Outdated items are dropped when they reach the top.
        self._schedule: list[tuple[float, int, _Tombstone]] = []
        self._scheduled_count = 0
        #: How many tombstones belong to dead sites, which are the ones that get pings.
        self._dead_count = 0
        #: The one timer for all those pings.
        self._alarm: Timer | None = None
        self._next_ping_allowed_s = float("-inf")

    # ---------------------------------------------------------------- seeds

    def join(self, addresses: Iterable[str], now: float) -> None:
        """Ping each address with back-off until a peer responds, and again whenever that peer is lost."""
        for address in addresses:
            if address != self._local.address and address not in self._seeds and len(self._seeds) < MAX_SEEDS:
                seed = _Seed(address, self._local.timing.retry_first_s)
                self._seeds[address] = seed
                self._ping_seed(seed, now)

    def not_a_seed(self, address: str) -> None:
        """Remove a seed that turned out to be our own address."""
        self._seeds.pop(address, None)

    def seed_answered(self, address: str, site: str) -> None:
        """Record which site responded at a seed's address."""
        if address in self._seeds:
            self._seeds[address].site = site

    def _ping_seed(self, seed: _Seed, now: float) -> None:
        """Ping a seed unless its site is a live member, and schedule the next check."""
        local = self._local
        timing = self._local.timing
        if local.has_stopped or self._seeds.get(seed.address) is not seed:
            return
        holder = local.roster.get(seed.site)
        if local.mimics_memberlist and seed.site:
            return  # memberlist joins once
        if holder is not None and holder.live:
            seed.delay_s = timing.retry_first_s
            seed.timer = local.timers.at(now + timing.retry_max_s, partial(self._ping_seed, seed))
            return
        self._prober.ping(seed.address, "", now, "seed")
        seed.timer = local.timers.at(now + local.jitter(seed.delay_s), partial(self._ping_seed, seed))
        seed.delay_s = min(timing.retry_max_s, seed.delay_s * timing.retry_factor)

    # ---------------------------------------------------------------- dead and departed members

    def remember(self, known: Iterable[KnownSite], now: float) -> None:
        """Ping the sites known before our restart, except those that left, until they respond."""
        local = self._local
        for site, address, incarnation, state in known:
            if site == local.site:
                if incarnation < config.MAX_COUNTER:
                    local.incarnation = max(local.incarnation, incarnation + 1)
            elif local.roster.get(site) is None and site not in self._tombstones and len(self._tombstones) < MAX_ABSENT:
                assumed_state = LEFT if state == LEFT else DEAD
                until_s = now + local.timing.left_reap_s if assumed_state == LEFT else float("-inf")
                claim = Claim(site, address, assumed_state, incarnation)
                self._add_tombstone(claim, now, refuse_until_s=until_s, first_ping_s=now + local.rng.random() / 2)

    def known(self) -> list[KnownSite]:
        """Return all members, including dead and departed ones unless they were dismissed, sorted by name."""
        records: dict[str, Claim | MemberState] = {
            site: tombstone.claim for site, tombstone in self._tombstones.items() if not tombstone.is_forgotten
        }
        records.update(self._local.roster.peers)
        return sorted([KnownSite(site, last.address, last.incarnation, last.state) for site, last in records.items()])

    def lost(self, claim: Claim, now: float, *, refuse_until_s: float) -> None:
        """Record a death or departure. Claims that are no newer than `claim` are rejected until `refuse_until_s`."""
        first_ping_s = now + self._local.timing.retry_first_s
        self._add_tombstone(claim, now, refuse_until_s=refuse_until_s, first_ping_s=first_ping_s)

    def dismiss(self, site: str) -> bool:
        """Stop pinging and listing an absent site, but still reject stale claims. False if there is no such site."""
        tombstone = self._tombstones.get(site)
        if tombstone is None or tombstone.is_forgotten:
            return False
        self.remove(site)
        left = tombstone.claim._replace(state=LEFT)
        self._tombstones[site] = _Tombstone(
            left,
            refused_until_s=tombstone.refused_until_s,
            delay_s=0.0,
            created_s=tombstone.created_s,
            is_forgotten=True,
        )
        return True

    def remove(self, site: str) -> None:
        """Remove the tombstone of a site, if it has one."""
        tombstone = self._tombstones.pop(site, None)
        if tombstone is not None and tombstone.claim.state == DEAD:
            self._dead_count -= 1

    def admits(self, claim: Claim, now: float) -> bool:
        """Whether a membership update may add its site as a member. It must be newer than any unexpired tombstone."""
        tombstone = self._tombstones.get(claim.site)
        if tombstone is None or now >= tombstone.refused_until_s or claim.incarnation > tombstone.claim.incarnation:
            return True
        self.hint(claim.site, now)
        return False

    def tombstone(self, site: str, now: float) -> Claim | None:
        """Return the claim of death or departure that a removed site must refute to rejoin, or None."""
        tombstone = self._tombstones.get(site)
        return tombstone.claim if tombstone is not None and now < tombstone.refused_until_s else None

    def hint(self, site: str, now: float) -> None:
        """Ping a dead site early, because there is a sign that it may be reachable."""
        tombstone = self._tombstones.get(site)
        first_delay_s = self._local.timing.retry_first_s
        if tombstone is not None and tombstone.claim.state == DEAD and tombstone.due_s > now + first_delay_s:
            tombstone.delay_s = first_delay_s
            self._schedule_ping(tombstone, now + HINT_GAP_S * self._local.rng.random())

    def _add_tombstone(self, claim: Claim, now: float, *, refuse_until_s: float, first_ping_s: float) -> None:
        """Add or replace a site's tombstone. If there are too many, the oldest is dropped."""
        self.remove(claim.site)
        while len(self._tombstones) >= MAX_ABSENT:
            self.remove(next(iter(self._tombstones)))
        tombstone = _Tombstone(claim, refuse_until_s, delay_s=self._local.timing.retry_first_s, created_s=now)
        self._tombstones[claim.site] = tombstone
        if claim.state == DEAD:
            self._dead_count += 1
            if not self._local.mimics_memberlist:
                self._schedule_ping(tombstone, first_ping_s)

    def _schedule_ping(self, tombstone: _Tombstone, due_s: float) -> None:
        tombstone.due_s = due_s
        self._scheduled_count += 1
        heapq.heappush(self._schedule, (due_s, self._scheduled_count, tombstone))
        self._set_alarm()

    def _next_due_s(self) -> float | None:
        """Return when the next ping is due, or None. Drops pings whose tombstone was removed or rescheduled."""
        while self._schedule:
            due_s, _, tombstone = self._schedule[0]
            if self._tombstones.get(tombstone.claim.site) is tombstone and due_s == tombstone.due_s:
                return due_s
            heapq.heappop(self._schedule)
        return None

    def _set_alarm(self) -> None:
        """Make sure that the timer fires in time for the next ping."""
        due_s = self._next_due_s()
        if due_s is None:
            return
        when_s = max(due_s, self._next_ping_allowed_s)
        if self._alarm is None or self._alarm.cancelled or when_s < self._alarm.when_s:
            if self._alarm is not None:
                self._alarm.cancel()
            self._alarm = self._local.timers.at(when_s, self._on_alarm)

    def _on_alarm(self, now: float) -> None:
        """Send at most one ping that is due, and set the timer for the next."""
        if self._local.has_stopped:
            return
        if self._schedule and self._schedule[0][0] <= now:
            _, _, tombstone = heapq.heappop(self._schedule)
            if self._tombstones.get(tombstone.claim.site) is tombstone and tombstone.due_s <= now:
                self._ping_dead_site(tombstone, now)
        self._set_alarm()

    def _ping_dead_site(self, tombstone: _Tombstone, now: float) -> None:
        """Ping a dead site, tell it of its death so that it can refute, and back off."""
        local = self._local
        timing = local.timing
        claim = tombstone.claim
        self._prober.ping(claim.address, claim.site, now, "plain")
        if now < tombstone.refused_until_s:
            local.network.send(claim.address, Rumour(claim))
        is_first_attempt = tombstone.delay_s == timing.retry_first_s
        self._next_ping_allowed_s = now + (HINT_GAP_S if is_first_attempt else PING_GAP_S)
        longer_delay_s = max(tombstone.delay_s * timing.retry_factor, OLD_SHARE * (now - tombstone.created_s))
        max_delay_s = max(timing.retry_max_s, self._dead_count * BACKOFF_PER_DEAD_SITE_S)
        tombstone.delay_s = min(max_delay_s, longer_delay_s)
        self._schedule_ping(tombstone, now + local.jitter(tombstone.delay_s))

    # ---------------------------------------------------------------- new members

    def greet(self, peer: MemberState, now: float) -> None:
        """Send a new member a few quick pings, to measure the RTT within a second and trigger a state exchange."""
        if len(self._local.roster) <= MAX_GREETED:
            peer.greetings = self._local.timing.greetings
            self._greet(peer, now)

    def _greet(self, peer: MemberState, now: float) -> None:
        local = self._local
        if peer.state in (ALIVE, SUSPECT) and peer.greetings > 0 and not local.has_stopped:
            peer.greetings -= 1
            self._prober.ping(peer.address, peer.site, now, "plain")
            local.timers.at(now + local.jitter(local.timing.greet_s), partial(self._greet, peer))
