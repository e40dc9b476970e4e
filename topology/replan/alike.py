"""Gives like devices the same speed, so that the noise of their measurements does not decide their shares."""

from __future__ import annotations

import math
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import replace
from statistics import median, median_low
from typing import Final

from topology.snapshot import Decoding, Device, Site, Snapshot

#: The factor by which the measurements of equal devices may differ: first estimates, and calibrations of CPUs, which
#: share their machine with other programs. Calibrated accelerators keep their own figures.
ESTIMATE_NOISE, CALIBRATION_NOISE = 1.4, 1.2
#: A device is compared with at most so many members of a group, which keeps large meshes cheap.
_COMPARED: Final = 8


def levelled(snapshot: Snapshot) -> Snapshot:
    """The snapshot in which devices of one kind that differ only by noise have their median speeds."""
    devices = {(site.name, device.name): device for site in snapshot.sites for device in site.devices}
    groups: list[list[tuple[str, str]]] = []
    for key, device in sorted(devices.items()):
        if device.decoding and (device.preliminary or device.kind == "cpu"):
            like = (keys for keys in groups if all(_are_alike(device, devices[other]) for other in keys[:_COMPARED]))
            if (group := next(like, None)) is None:
                groups.append([key])
            else:
                group.append(key)
    level: dict[tuple[str, str], Device] = {}
    for group in groups:
        members = [devices[key] for key in group]
        level |= {key: new for key, new in zip(group, _at_median(members), strict=True) if new != devices[key]}
    sites = (
        replace(site, devices=tuple(level.get((site.name, device.name), device) for device in site.devices))
        for site in snapshot.sites
    )
    return replace(snapshot, sites=tuple(sites)) if level else snapshot


def borrow_calibrations(sites: Sequence[Site], makes: Mapping[str, Mapping[str, Hashable]]) -> list[Site]:
    """Give each uncalibrated device the speeds of a calibrated one of the same make. `makes` is by site and device.

    A first estimate can be three times too fast, and only idle sites calibrate. So a spare would look slower than its
    busy twin, and hardly better once that has slowed.
    """
    calibrated: dict[Hashable, list[Device]] = {}
    for site in sites:
        for device in site.devices:
            if not device.preliminary and device.name in makes[site.name]:
                calibrated.setdefault(makes[site.name][device.name], []).append(device)

    def borrowed(site: Site, device: Device) -> Device:
        twins = calibrated.get(makes[site.name].get(device.name))
        if not device.preliminary or not twins:
            return device
        twin = sorted(twins, key=lambda other: other.memory_bandwidth)[(len(twins) - 1) // 2]
        # The keys tell which backends a site has.
        return replace(
            device,
            flops={name: twin.flops.get(name, own) for name, own in device.flops.items()},
            memory_bandwidth=twin.memory_bandwidth,
            decoding={name: twin.decoding.get(name, own) for name, own in device.decoding.items()},
        )

    return [replace(site, devices=tuple(borrowed(site, device) for device in site.devices)) for site in sites]


def _are_alike(one: Device, other: Device) -> bool:
    traits = [(d.kind, d.vendor, d.preliminary, d.decoding.keys(), d.flops.keys()) for d in (one, other)]
    if traits[0] != traits[1]:
        return False
    noise = ESTIMATE_NOISE if one.preliminary else CALIBRATION_NOISE
    decode = [(figures.bandwidth, other.decoding[name].bandwidth) for name, figures in one.decoding.items()]
    prefill = [(flops, other.flops[name]) for name, flops in one.flops.items()]
    if not all(0 < speed < math.inf for pair in decode + prefill for speed in pair):
        return False
    return all(1 / noise <= median(a / b for a, b in pairs) <= noise for pairs in (decode, prefill) if pairs)


def _at_median(group: Sequence[Device]) -> list[Device]:
    def middle(name: str) -> Decoding:
        # The figures of one fit belong together.
        fits = sorted((device.decoding[name] for device in group), key=lambda figures: figures.bandwidth)
        return fits[(len(fits) - 1) // 2]

    decoding = {name: middle(name) for name in group[0].decoding}
    flops = {name: median_low(device.flops[name] for device in group) for name in group[0].flops}
    bandwidth = median_low(device.memory_bandwidth for device in group)
    return [
        replace(
            device,
            flops=flops,
            memory_bandwidth=bandwidth,
            # `together` depends on the site's other devices.
            decoding={name: replace(fit, together=device.decoding[name].together) for name, fit in decoding.items()},
        )
        for device in group
    ]
