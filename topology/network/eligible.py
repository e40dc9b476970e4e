"""Selects the devices that the constraints allow, and refuses unknown names in them."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

from topology.checks import nearest
from topology.constraints import Constraints
from topology.errors import ConstraintError
from topology.model import GGML, JAX
from topology.placement import in_regions
from topology.snapshot import Device, Site, Snapshot

_WILD = frozenset("*?[")
#: The characters of a valid region pattern. A pattern with a space or a quote can never match.
_POSSIBLE = re.compile(r"[\w.*?\[\]!,-]+", re.ASCII)
#: The prefix of those reasons of a plan that must be shown to the user.
WARNING = "warning: "


@dataclass(frozen=True, slots=True)
class SiteLabels:
    """What constraints can name of a site, besides the site itself: its region, and the vendors of its devices."""

    region: str = ""
    vendors: tuple[str, ...] = ()

    @classmethod
    def of(cls, site: Site) -> SiteLabels:
        """The labels of a site of a snapshot."""
        return cls(site.region, tuple(sorted({device.vendor for device in site.devices})))


def check_names(snapshot: Snapshot, constraints: Constraints, origin: str | None = None) -> None:
    """Raise ConstraintError if a constraint names a site, region or vendor that is not in the snapshot.

    A pattern in `regions` must match some region. One in `exclude_regions` need not, because such regions may join
    later; `unmatched` warns about it.
    """
    sites = [site.name for site in snapshot.sites]
    regions = {site.region for site in snapshot.sites if site.region}
    vendors = {device.vendor for site in snapshot.sites for device in site.devices}
    for key, names, known in (
        ("sites", constraints.sites, sites),
        ("exclude_sites", constraints.exclude_sites, sites),
        ("trusted_sites", constraints.trusted_sites, sites),
    ):
        for name in names:
            if name not in known:
                raise ConstraintError(f"{key} names {name!r}, which is unknown: {nearest(name, known, 'known')}")
    for key, names in (("regions", constraints.regions), ("exclude_regions", constraints.exclude_regions)):
        for name in names:
            wild = bool(_WILD & set(name))
            if not _matches_any(regions, name) and (key == "regions" or not wild or not _POSSIBLE.fullmatch(name)):
                hint = nearest(name, regions, "known")
                raise ConstraintError(f"{key} names {name!r}, which {'matches none' if wild else 'is unknown'}: {hint}")
    for name in constraints.vendors:
        if name.casefold() not in {vendor.casefold() for vendor in vendors}:
            raise ConstraintError(f"vendors names {name!r}, which is unknown: {nearest(name, vendors, 'known')}")
    if constraints.private and origin is None:
        raise ConstraintError("private needs the submitting site: give origin, the name of a site")
    if constraints.private and origin not in sites:
        raise ConstraintError(f"origin is {origin!r}, which is unknown: {nearest(str(origin), sites, 'known')}")


def with_members(
    snapshot: Snapshot, constraints: Constraints, members: Mapping[str, SiteLabels]
) -> tuple[Snapshot, Constraints]:
    """Let constraints name what is down, which `check_names` would take for a typo.

    `members` are all sites of the mesh. The result's snapshot has those that the constraints name by site or region,
    as sites without devices. Its constraints lack the vendors that are down. Raises ConstraintError if all are.
    """
    named = {*constraints.sites, *constraints.exclude_sites, *constraints.trusted_sites}
    regions = (*constraints.regions, *constraints.exclude_regions)
    present = {site.name for site in snapshot.sites}
    absent = [
        Site(name, labels.region, ())
        for name, labels in members.items()
        if name not in present and (name in named or in_regions(labels.region, regions))
    ]
    down = {vendor.casefold() for labels in members.values() for vendor in labels.vendors}
    down -= {device.vendor.casefold() for site in snapshot.sites for device in site.devices}
    vendors = tuple(vendor for vendor in constraints.vendors if vendor.casefold() not in down)
    if vendors != constraints.vendors:
        if not vendors:
            raise ConstraintError(f"vendors={','.join(constraints.vendors)}: no site with such a device is available")
        constraints = replace(constraints, vendors=vendors)
    return Snapshot((*snapshot.sites, *absent), snapshot.links) if absent else snapshot, constraints


def unmatched(snapshot: Snapshot, constraints: Constraints) -> tuple[str, ...]:
    """A warning for each constraint that cannot exclude any site, although its user probably relies on that."""
    sites = snapshot.sites
    regions = sorted({site.region for site in sites if site.region})
    lines = [
        f"exclude_regions={pattern} excludes no site: the regions are {', '.join(regions[:20]) or 'not set'}"
        for pattern in constraints.exclude_regions
        if not _matches_any(regions, pattern)
    ]
    if constraints.trusted_only and all(site.trusted for site in sites):
        lines.append("trusted_only excludes no site: all are marked as trusted")
    has_prices = any(site.price_per_hour or any(each.price_per_hour for each in site.devices) for site in sites)
    if constraints.max_price_per_hour is not None and not has_prices:
        lines.append("max_price_per_hour excludes no site: none has a price; avoid costly ones with exclude_sites=A,B")
    return tuple(WARNING + line for line in lines)


def computes(device: Device, held: str, constraints: Constraints) -> bool:
    """Whether a device may run weights in the format `held`: a PyTorch dtype, or a name such as "jax bfloat16".

    TPUs run only JAX. CPUs run JAX only on request, because it has to compile first and is slower than PyTorch.
    """
    if held.startswith(f"{JAX} "):
        return device.kind != "cpu" or JAX in constraints.backends
    return device.kind != "tpu" and (bool(device.flops) or held.startswith(f"{GGML} "))


def allowed_device(device: Device, constraints: Constraints) -> bool:
    """Whether the constraints allow the device, ignoring its site."""
    vendors = {vendor.casefold() for vendor in constraints.vendors}
    return not vendors or device.vendor.casefold() in vendors


def _matches_any(regions: Iterable[str], pattern: str) -> bool:
    return any(in_regions(region, (pattern,)) for region in regions)
