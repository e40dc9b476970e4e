"""The mesh on which a fallback plan is made, and what keeps its spare copies from travelling. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import replace

from topology.constraints import REGION, Constraints
from topology.network.reach import possible_relays
from topology.placement import placement
from topology.plan import FallbackMemory, Plan
from topology.snapshot import Link, Site, Snapshot
from topology.survival.losses import Loss, losses_of, site_of, together, without_devices
from topology.weights.disks import Disks
from topology.weights.rules import SpareScope


def takers_of(snapshot: Snapshot, asked: Constraints, ring: Plan, owner: str, scope: SpareScope) -> frozenset[str]:
    """The sites that may get spare copies of a ring now."""
    allowed = placement(snapshot, asked, owner or None).weights & _sharing(snapshot)
    return {
        SpareScope.NONE: frozenset[str](),
        SpareScope.RING: allowed & set(ring.sites),
        SpareScope.MESH: allowed,
    }[scope]


def before_loss(snapshot: Snapshot, loss: Loss, takers: Collection[str] = ()) -> Snapshot:
    """The mesh for a plan that outlasts a loss. Lost sites still send weights, and only `takers` have room for any.

    Without any takers, disks have their whole room: the weights then travel after the loss.
    """

    def changed(site: Site) -> Site:
        if site.name in loss.sites:
            return replace(site, drained=True)
        if site.disk is None or not takers:
            return site
        return replace(site, disk=replace(site.disk, room_bytes=site.disk.spare_room_bytes * (site.name in takers)))

    def is_cut(link: Link) -> bool:
        if link.reachable or link.via not in loss.sites or loss.hits((link.source, link.target)):
            return False
        return possible_relays(snapshot, link.source, link.target) <= loss.sites

    links = snapshot.links
    if any(map(is_cut, links)):
        links = tuple(replace(link, via="") if is_cut(link) else link for link in links)
    return without_devices(Snapshot(tuple(map(changed, snapshot.sites)), links), loss.devices)


def neighbours(snapshot: Snapshot, ring: Plan, loss: Loss) -> frozenset[str]:
    """The other sites in the regions of a loss that the ring does not use, if the mesh has devices in further regions.

    A fallback plan without them still helps if the whole region is lost.
    """
    regions = together(losses_of(snapshot, REGION, loss.sites)).sites
    has_others = any(site.devices and site.name not in regions for site in snapshot.sites)
    return regions - loss.sites - set(ring.sites) if has_others else frozenset()


def memory_of(fallback: Plan, ring: Plan, lost: Iterable[str], *, is_for_goal: bool) -> FallbackMemory:
    """What a ring's fallback plan for the places `lost` needs beyond the ring's own memory."""
    beyond = Counter(fallback.needed_bytes) - Counter(ring.needed_bytes)
    return FallbackMemory(tuple(sorted(lost)), dict(beyond), is_for_goal)


def beside_fallbacks(snapshot: Snapshot, loss: Loss | None, jobs: Iterable[Iterable[FallbackMemory]]) -> Snapshot:
    """The snapshot without the memory that other `jobs` count on after this loss, or with None after any one."""
    taken = sum((_needed_after(loss, fallbacks) for fallbacks in jobs), Counter[str]())
    if not taken:
        return snapshot
    free = {f"{site.name}/{device.name}": device.free_bytes for site in snapshot.sites for device in site.devices}
    return snapshot.with_freed({key: -min(size, free.get(key, 0)) for key, size in taken.items()})


def loads_after(loss: Loss, jobs: Iterable[Iterable[FallbackMemory]]) -> list[Counter[str]]:
    """For each of the other `jobs`, the bytes by site that its fallback plan would load after this loss."""
    loads = []
    for fallbacks in jobs:
        loads.append(by_site := Counter[str]())
        for device, size in _needed_after(loss, fallbacks).items():
            by_site[site_of(device)] += size
    return loads


def _needed_after(loss: Loss | None, fallbacks: Iterable[FallbackMemory]) -> Counter[str]:
    most: Counter[str] = Counter()
    for fallback in fallbacks:
        if loss is None or loss.hits(fallback.lost):
            most |= Counter(fallback.needed_bytes)
    return most


def obstacle_to_copies(fallback: Plan, snapshot: Snapshot, disks: Disks, takers: frozenset[str]) -> str:
    """Why the spare copies of a fallback plan cannot be made now; empty if they can, or are in place."""
    lacking = disks.transfer(fallback.stages).lacking_bytes
    for site in (each for each in snapshot.sites if each.name in lacking):
        if site.name not in takers or site.disk is None:
            return f"{site.name} takes no spare copies"
        if lacking[site.name] > site.disk.spare_room_bytes:
            return f"{site.name} has no room for a spare copy"
    sharing = _sharing(snapshot)
    if disks.without(disks.layers.keys() - sharing).transfer(fallback.stages, only=lacking).unavailable:
        return "no site with its layers sends spare copies"
    for target in sorted(lacking):
        links = filter(None, (snapshot.link(source, target) for source in sorted(disks.layers)))
        barred = {link.source: link.via for link in links if link.via and link.via not in sharing}
        senders = disks.without((disks.layers.keys() - sharing) | barred.keys())
        if barred and senders.transfer(fallback.stages, only=[target]).unavailable:
            return f"a spare copy for {target} would pass {min(barred.values())}, which relays none"
    return ""


def _sharing(snapshot: Snapshot) -> set[str]:
    return {site.name for site in snapshot.sites if site.disk and site.disk.shares_spares}
