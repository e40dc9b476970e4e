"""What the constraints leave out: each site or device that no plan may use, and which constraint says so."""

from __future__ import annotations

from typing import NamedTuple

from topology.constraints import Constraints
from topology.network.eligible import allowed_device
from topology.placement import Exclusion, exclusion
from topology.snapshot import Snapshot

_DRAINED = Exclusion("drained", "it takes no new shards until `mesh undrain`")


class LeftOut(NamedTuple):
    """A site or device that no plan may use, with the reason."""

    #: A site's name or `site/device`.
    what: str
    #: The constraint that excludes it, "memory" if it has no free memory, or "drained".
    constraint: str
    why: str


def left_out(snapshot: Snapshot, constraints: Constraints) -> tuple[LeftOut, ...]:
    """The sites and devices that no plan may use, in site order. Merely slow or distant devices are not listed."""
    found: list[LeftOut] = []
    for site in snapshot.sites:
        reason = _DRAINED if site.drained else exclusion(site, constraints)
        if reason is not None:
            found.append(LeftOut(site.name, *reason))
            continue
        for device in site.devices:
            name = f"{site.name}/{device.name}"
            if not allowed_device(device, constraints):
                found.append(LeftOut(name, "vendors", f"its vendor is {device.vendor}"))
            elif device.free_bytes <= 0:
                found.append(LeftOut(name, "memory", "none of it is free"))
    return tuple(found)
