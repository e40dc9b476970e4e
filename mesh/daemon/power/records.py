"""Remembers each site that sleeps or can be woken as it was when it was last up, also across this peer's restarts."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace

from mesh.common import codec
from mesh.daemon.host.weights.holdings import HELD
from mesh.daemon.jobs.sleepers import full_price
from mesh.daemon.network.site_entries import MALFORMED, as_mapping, read_site
from mesh.daemon.network.view import MeshView
from mesh.daemon.power.entry import BEAT_S, NO_ENTRY, POWER, PowerEntry, Seconds, read_power
from mesh.daemon.power.life import Sighting
from mesh.daemon.power.machine import Machine
from mesh.gossip import Gossip
from topology.snapshot import Link, Site

logger = logging.getLogger(__name__)

FILE: Final = "sites"
#: The gossip entries that are remembered: a site's devices, its weights, and what it offers to tasks.
KEYS: Final = ("capabilities", HELD, "tasks")
#: The record of a site that is up is renewed this often, and saved this often unless its devices change.
RENEW_S, SAVE_S = 5.0, 600.0


class SiteRecord(Struct):
    """A site as it was at `seen_at`, in Unix time, and whether it has since said that it sleeps."""

    seen_at: Seconds
    entries: dict[str, Any]
    links: list[Link]
    power: PowerEntry

    def site(self, name: str, *, trusted: bool = True) -> Site | None:
        """The site with all its memory free; None if its entries are invalid."""
        try:
            return read_site(name, self.entries["capabilities"], None, self.entries.get(HELD), trusted=trusted)
        except MALFORMED:
            return None


class SiteRecords:
    """The records of the sites that sleep or that a site wakes. `revoked()` returns the sites that are shut out."""

    def __init__(
        self,
        gossip: Gossip,
        view: MeshView,
        machine: Machine,
        wall: Callable[[], float],
        revoked: Callable[[], Collection[str]],
    ) -> None:
        self._gossip, self._view, self._machine, self._wall, self._revoked = gossip, view, machine, wall, revoked
        self._records: dict[str, SiteRecord] = {}
        #: Each site's last `PowerEntry.beat`, which is None without an entry, and when it arrived.
        self._beats: dict[str, tuple[float | None, float]] = {}
        self._is_unsaved, self._saved_at = False, wall()
        try:
            self._records = codec.decode(machine.read(FILE) or codec.encode({}), dict[str, SiteRecord])
        except (OSError, codec.Malformed) as error:
            logger.warning("the sleeping sites are unknown until they are up again, or a waker tells: %s", error)

    def __bool__(self) -> bool:
        return bool(self._records)

    def get(self, site: str) -> SiteRecord | None:
        """A site's record, if there is one."""
        return self._records.get(site)

    def last_seen(self, name: str) -> tuple[Site, Any] | None:
        """A site as it was last seen, and its entry "capabilities" then; None if there is no valid record."""
        record = self._records.get(name)
        site = record and record.site(name)
        return (site, record.entries["capabilities"]) if record and site else None

    def power(self, site: str) -> PowerEntry:
        """What a site says of its sleep, or last said."""
        if self._view.alive(site):
            return read_power(self._gossip.entry(site, POWER))
        return self._records[site].power if site in self._records else NO_ENTRY

    def live(self) -> dict[str, PowerEntry]:
        """The entries of the live sites that have one."""
        return {site: read_power(entry) for site, entry in self._gossip.entries(POWER).items()}

    def is_up(self, site: str) -> bool:
        """Whether a site is there with its devices, or is there and paused."""
        load = as_mapping(self._gossip.entry(site, "load")) if self._view.alive(site) else {}
        is_lent = load and not load.get("drained") and self._gossip.entry(site, "capabilities") is not None
        return bool(is_lent or load.get("paused")) and not self.power(site).is_asleep

    def sighting(self, name: str) -> Sighting:
        """What a waker sees of a site now."""
        power = self.power(name)
        now = self._wall()
        beat = None if power is NO_ENTRY else power.beat
        if name not in self._beats or self._beats[name][0] != beat:
            self._beats[name] = (beat, now)
        is_outdated = power.beat > 0 and now > self._beats[name][1] + 3 * BEAT_S
        # The entries of a peer that has just begun arrive one by one.
        is_arriving = power is NO_ENTRY and now < self._beats[name][1] + RENEW_S
        is_up = self.is_up(name) and not (is_outdated or is_arriving)
        record = self._records.get(name)
        if is_up and (capabilities := self._gossip.entry(name, "capabilities")) is not None:
            record = SiteRecord(now, {"capabilities": capabilities}, [], power)
        site = None if record is None else record.site(name)
        has_left = name == self._view.site or not self._view.alive(name)
        return Sighting(
            is_up=is_up,
            is_asleep=power.is_asleep and has_left and now >= power.taken_at,
            has_failed_to_sleep=bool(power.failure),
            price_per_hour=None if site is None else full_price(site),
            awake_since=power.awake_since,
            slept_at=power.slept_at,
        )

    def is_paused(self, site: str) -> bool:
        """Whether a site says that it lends no device."""
        return bool(as_mapping(self._gossip.entry(site, "load")).get("paused"))

    def renew(self, live: Mapping[str, PowerEntry], own: Collection[str]) -> None:
        """Update the records by the `live` entries. This site wakes the sites in `own`."""
        listed = {site for entry in live.values() for site in entry.wakes}
        wanted = listed.union(own, (site for site, entry in live.items() if entry.idle_s))
        revoked = self._revoked()
        members = {each.site for each in self._gossip.known()} | listed.difference(own) | {self._view.site}
        for site in sorted(wanted | self._records.keys()):
            record = self._records.get(site)
            if site in revoked or site not in members or (self.is_up(site) and site not in wanted):
                self._is_unsaved |= self._records.pop(site, None) is not None
            elif self.is_up(site):
                if record is None or record.power.is_asleep or abs(self._wall() - record.seen_at) >= RENEW_S:
                    self._note(site, record)
            elif record is not None and (said := read_power(self._gossip.entry(site, POWER))).is_asleep:
                self._keep(site, replace(record, power=replace(said, wakes={})))

    def note_stopped(self, site: str) -> None:
        """Record that a site's machine is off, although the site has not said so."""
        if (record := self._records.get(site)) is not None:
            self._keep(site, replace(record, power=replace(record.power, is_asleep=True)))

    def packed(self, site: str) -> bytes:
        """A site's record for another peer; empty if there is none."""
        return codec.encode(self._records[site]) if site in self._records else b""

    def take(self, site: str, packed: bytes) -> None:
        """Adopt the record that a site's waker has sent. Raises Malformed."""
        self._keep(site, codec.decode(packed, SiteRecord))

    async def save(self) -> None:
        """Save the records if that is due. A failure is logged."""
        if self._is_unsaved or (self._records and abs(self._wall() - self._saved_at) >= SAVE_S):
            self._is_unsaved, self._saved_at = False, self._wall()
            try:
                await self._machine.write(FILE, codec.encode(self._records))
            except OSError as error:
                logger.warning("the sleeping sites are not saved: %s", error)

    def _keep(self, site: str, record: SiteRecord) -> None:
        self._is_unsaved |= record != self._records.get(site)
        self._records[site] = record

    def _note(self, site: str, former: SiteRecord | None) -> None:
        entries = {key: entry for key in KEYS if (entry := self._gossip.entry(site, key)) is not None}
        present = [link for link in self._view.recent().links if site in (link.source, link.target)]
        # A link to a site that sleeps now stays as it was, and so does one that is not measured again yet.
        known = (*present, *(former.links if former else ()), *(link for link in present if link.measured))
        links = list({(link.source, link.target): link for link in known}.values())
        self._records[site] = SiteRecord(self._wall(), entries, links, replace(self.power(site), wakes={}))
        is_alike = former is not None and former.entries.get("capabilities") == entries.get("capabilities")
        self._is_unsaved |= former is None or former.power.is_asleep or not is_alike
