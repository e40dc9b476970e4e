"""Finds the like GPUs of a site that llama.cpp can run as a group (`topology.snapshot.GpuGroup`). Pure."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from mesh.devices.calibration import Speed
from mesh.devices.device import LocalDevice
from mesh.devices.spec import DeviceSpec
from mesh.devices.vendors.hardware import DeviceNotice, Hardware
from topology.hardware.groups import WAITED_ROUND, in_rounds
from topology.model import GGML, MAX_GROUP
from topology.snapshot import GpuGroup
from topology.units import format_bytes

#: The seconds and the bytes/s of a round of CUDA's or ROCm's all-reduce until it is measured, on a narrow link.
ASSUMED_ROUND: Final = (100e-6, 2e9)
_WAITING_BACKENDS: Final = ("Vulkan", "SYCL")
#: The subject of the notice that a group would sum faster with NCCL.
NCCL: Final = "NCCL"
#: Gives the speed of the first of some like GPUs, with their group's `all_reduce` or `no_group` if either is known.
MeasureGroup = Callable[[Sequence[Hardware], Speed], Speed]


class Candidate(NamedTuple):
    """A device of the site, with what it was made from."""

    local: LocalDevice
    spec: DeviceSpec
    found: Hardware
    speed: Speed


def with_groups(candidates: Sequence[Candidate], measure: MeasureGroup) -> list[LocalDevice]:
    """The devices, each with its group if it has like ones beside it. A group's notices go to its first GPU.

    Each size of group is measured, because llama.cpp sums in another way for some. A group that is still to be measured
    makes its GPUs `preliminary`. Emulated GPUs, and those whose speed the user has stated, keep the assumed figures.
    """
    devices = {each.spec: each.local for each in candidates}
    for name, members in _like_gpus(candidates).items():
        first, gpus = members[0], [each.found for each in members[:MAX_GROUP]]
        assert first.found.grouping is not None
        is_assumed = first.found.software or all(each.spec.flops and each.spec.bandwidth for each in members)
        speed = first.speed if is_assumed else measure(gpus, first.speed)
        what = " + ".join(each.local.device.name for each in members)
        notices = []
        if speed.no_group:
            notices.append(DeviceNotice(what, f"they form no GPU group: {speed.no_group}", "each gets its own worker"))
        else:
            fewer = [first.speed if is_assumed else measure(gpus[:count], first.speed) for count in range(2, len(gpus))]
            *smaller, largest = (
                each.all_reduce or _assumed(first.found, count) for count, each in enumerate([*fewer, speed], 2)
            )
            group = GpuGroup(name, *largest, first.found.grouping.takes_stages, tuple(smaller))
            is_known = is_assumed or all(each.all_reduce or each.no_group for each in (*fewer, speed))
            for each in members:
                preliminary = each.local.device.preliminary or not is_known
                device = replace(each.local.device, group=group, preliminary=preliminary)
                devices[each.spec] = replace(each.local, device=device)
        if first.found.grouping.lacks_nccl and len(members) > 2:
            found = f"this llama.cpp lacks it, so a group of more than two of {what} sums by slower copies"
            advice = "build llama.cpp with NCCL (RCCL for AMD), and name it in MESH_LLAMA_LIBRARY"
            notices.append(DeviceNotice(NCCL, found, advice))
        devices[first.spec] = replace(devices[first.spec], notices=(*first.local.notices, *notices))
    return list(devices.values())


def _assumed(gpu: Hardware, count: int) -> tuple[float, float]:
    waits = gpu.ggml_device.startswith(_WAITING_BACKENDS) and not gpu.software
    return in_rounds(count, *(WAITED_ROUND if waits else ASSUMED_ROUND))


def _like_gpus(candidates: Sequence[Candidate]) -> dict[str, list[Candidate]]:
    """Each set of two or more like GPUs, by a name for it. Of several devices on one GPU, only the first counts."""
    alike: dict[str, dict[str, Candidate]] = {}
    for each in candidates:
        found, speed = each.found, each.speed
        if found.grouping and not speed.whole_models and any(name.startswith(f"{GGML} ") for name in speed.decoding):
            # In whole GiB, because drivers keep a little more of a card with a screen.
            size = format_bytes(round(found.total_bytes / 2**30) << 30)
            name = f"{found.model[:200]} {found.ggml_device.rstrip('0123456789')} {size}"
            alike.setdefault(name, {}).setdefault(found.ggml_device, each)
    return {name: list(members.values()) for name, members in alike.items() if len(members) > 1}
