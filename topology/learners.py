"""Which devices of each site take part in a training. Pure."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace

from topology.constraints import Constraints
from topology.network.eligible import computes
from topology.network.needs import meeting
from topology.network.nodes import plausible_devices
from topology.placement import placement
from topology.snapshot import Device, Snapshot
from topology.units import format_bytes

#: Returns how many devices a site may use; 0 for all.
DeviceLimit = Callable[[str], int]


def _one_device(site: str) -> int:
    return 1


def device_groups(
    snapshot: Snapshot, constraints: Constraints, memory_bytes: int, named: Collection[str], limit: DeviceLimit
) -> dict[str, dict[str, int]]:
    """Choose the devices that train together at each site, with the bytes to reserve on each.

    They are of one kind and vendor, and each has at least an equal share of `memory_bytes` free. All step at the pace
    of the slowest, so one that would slow the site down is left out. If a device has all of `memory_bytes`, it is
    first, and the training can fall back to it.

    The result is by site, fastest first. `named`, if given, restricts the sites. The caller enforces `max_sites`,
    because it knows which sites already take part.
    """
    allowed = placement(snapshot, constraints).weights
    candidates = []
    for site in snapshot.sites:
        if site.name in allowed and (not named or site.name in named):
            usable = [
                each for each in plausible_devices(site, constraints, []) if computes(each, "float32", constraints)
            ]
            fitting = {each.name for group in _groups(usable, memory_bytes, limit(site.name)) for each in group}
            candidates += [(site, each) for each in usable if each.name in fitting or each.free_bytes >= memory_bytes]
    kept, _ = meeting(candidates, snapshot.links, constraints.needs, "float32")
    by_site: dict[str, list[Device]] = {}
    for site, device in candidates:
        if (site.name, device.name) in kept:
            by_site.setdefault(site.name, []).append(device)

    def merit(group: list[Device]) -> tuple[bool, float, int]:
        return group[0].free_bytes >= memory_bytes, _group_speed(group), -len(group)

    best = {
        name: max(_groups(devices, memory_bytes, limit(name)), key=merit, default=[])
        for name, devices in by_site.items()
    }
    return {
        name: {
            each.name: memory_bytes if each.free_bytes >= memory_bytes else -(-memory_bytes // len(group))
            for each in group
        }
        for name, group in sorted(best.items(), key=lambda item: (-_group_speed(item[1]), item[0]))
        if group
    }


def _speed(device: Device) -> float:
    return device.flops.get("float32", 0.0) / device.slowdown


def _group_speed(group: Sequence[Device]) -> float:
    return len(group) * min(map(_speed, group), default=0.0)


def _groups(devices: Sequence[Device], memory_bytes: int, most: int) -> Iterator[list[Device]]:
    """For each kind and speed of device, yield the largest group of such or faster ones that holds `memory_bytes`."""
    for kind, vendor, speed in dict.fromkeys((each.kind, each.vendor, _speed(each)) for each in devices):
        alike = [each for each in devices if (each.kind, each.vendor) == (kind, vendor) and _speed(each) >= speed]
        group = sorted(alike, key=lambda each: (-min(each.free_bytes, memory_bytes), each.name))[: most or None]
        while group and group[-1].free_bytes * len(group) < memory_bytes:
            group.pop()
        if group:
            yield group


def why_not(
    snapshot: Snapshot, constraints: Constraints, memory_bytes: int, name: str, limit: DeviceLimit = _one_device
) -> str:
    """Explain why the named site cannot take part in a training job, that is, why `device_groups` omits it."""
    site = next((site for site in snapshot.sites if site.name == name), None)
    if site is None or not site.devices:
        return "it offers no device now"
    if site.drained:
        return "it is drained"
    if name not in placement(snapshot, constraints).weights:
        return f"the constraints do not allow it (its region is {site.region!r})"
    relaxed = replace(constraints, needs=())
    if device_groups(snapshot, relaxed, memory_bytes, [name], limit):
        return f"needs {', '.join(constraints.needs)}: its devices are less than half as good as the best"
    if device_groups(snapshot, relaxed, 0, [name], limit):
        together = ", nor have those of one kind in equal shares" if len(site.devices) > 1 and limit(name) != 1 else ""
        return f"none of its devices has {format_bytes(memory_bytes)} free{together}"
    return "it has no device that PyTorch trains on and the constraints allow"
