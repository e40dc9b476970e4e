"""What fails together: a region, a site or a device. Pure.

A *place* is a site's name, or a device as `site/device`. Sites without a region are one region.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace
from typing import Final

from topology.constraints import DEVICE, REGION
from topology.network.reach import sole_relays, used_relays
from topology.network.relays import after_loss
from topology.plan import Plan
from topology.slots import device_of
from topology.snapshot import Pair, Site, Snapshot

#: The name of the region of all sites that state none.
NO_REGION: Final = "the sites without a region"


@dataclass(frozen=True, slots=True)
class Loss:
    """Sites and devices (`site/device`) that fail at once. `name` is what users call them."""

    name: str
    sites: frozenset[str] = frozenset()
    devices: frozenset[str] = frozenset()

    @classmethod
    def of(cls, places: Collection[str]) -> Loss:
        """The loss of these places."""
        devices = frozenset(place for place in places if "/" in place)
        return cls(", ".join(sorted(places)), frozenset(places) - devices, devices)

    @property
    def hit_sites(self) -> frozenset[str]:
        """The lost sites, and those of the lost devices."""
        return self.sites.union(map(site_of, self.devices))

    def takes(self, place: str) -> bool:
        """Whether a site, a device or a worker is among the lost."""
        return site_of(place) in self.sites or device_of(place) in self.devices

    def hits(self, places: Iterable[str]) -> bool:
        """Whether it takes any of these places."""
        return any(map(self.takes, places))

    def applied(self, snapshot: Snapshot) -> Snapshot:
        """The mesh that is left, in which pairs have another relay if theirs is lost and there is one."""
        return without_devices(after_loss(snapshot, self.sites), self.devices)


def site_of(place: str) -> str:
    """The site of a place."""
    return place.partition("/")[0]


def region_of(site: Site) -> str:
    """The name under which a site's region is compared. Like the constraint `regions`, it ignores case."""
    return site.region.casefold() or NO_REGION


def losses_of(snapshot: Snapshot, level: str, places: Iterable[str]) -> list[Loss]:
    """The losses of one region, site or device, as `level` says, that would take any of these places."""
    if level == DEVICE:
        return [Loss.of([place]) for place in sorted({place for place in places if "/" in place})]
    names = {site_of(place) for place in places}
    if level != REGION:
        return [Loss.of([name]) for name in sorted(names)]
    regions = sorted({region_of(site) for site in snapshot.sites if site.name in names})
    return [
        Loss(region, frozenset(site.name for site in snapshot.sites if region_of(site) == region)) for region in regions
    ]


def together(losses: Collection[Loss]) -> Loss:
    """The loss of all that these losses take."""
    return Loss.of([place for loss in losses for place in loss.sites | loss.devices])


def devices_of(ring: Plan) -> set[str]:
    """The devices on which one ring computes, with those that hold its experts. Standbys do not count."""
    hosts = {f"{shard.site}/{shard.host}" for shard in ring.shards if shard.host_bytes}
    return {device_of(shard.key) for shard in ring.shards} | hosts


def hops_of(ring: Plan, owner: str) -> list[Pair]:
    """The pairs of sites that have to reach each other for one ring to serve. `owner` may be empty."""
    return [*ring.hops, *((owner, site) for site in ring.sites if owner not in ("", site))]


def vital_places(snapshot: Snapshot, ring: Plan, owner: str) -> set[str]:
    """The places without which one ring stops: its devices, and the relays that no other site could replace."""
    return devices_of(ring) | sole_relays(snapshot, hops_of(ring, owner))


def shared_domains(snapshot: Snapshot, level: str, rings: Iterable[Plan], owner: str) -> list[Loss]:
    """The regions, sites or devices whose loss would stop all of these rings."""
    first, *others = (losses_of(snapshot, level, vital_places(snapshot, ring, owner)) for ring in rings)
    return [domain for domain in first if all(domain in own for own in others)]


def used_places(snapshot: Snapshot, rings: Iterable[Plan], owner: str) -> set[str]:
    """The places whose loss a job's users would notice: its owner, its rings' devices, and their relays."""
    places = {owner} - {""}
    for ring in rings:
        places |= devices_of(ring) | used_relays(snapshot, hops_of(ring, owner))
    return places


def devices_outside(snapshot: Snapshot, sites: Collection[str]) -> set[str]:
    """The devices (`site/device`) of all other sites than these."""
    return {
        f"{site.name}/{device.name}" for site in snapshot.sites if site.name not in sites for device in site.devices
    }


def without_devices(snapshot: Snapshot, keys: Collection[str]) -> Snapshot:
    """The snapshot without these devices. Their sites stay, because they may own a job, relay, or send weights."""
    if not keys:
        return snapshot
    sites = (
        replace(site, devices=tuple(device for device in site.devices if f"{site.name}/{device.name}" not in keys))
        for site in snapshot.sites
    )
    return replace(snapshot, sites=tuple(sites))
