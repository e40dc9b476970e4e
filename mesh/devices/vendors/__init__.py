"""The makers of accelerators: one `Vendor` record each, in a module of its own. Nothing here imports torch.

To add one, write its module and list its record below. The CPU (`cpu`) needs no record.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from mesh.devices.vendors import cuda, ggml, mps, rocm, tpu, vulkan, xpu
from mesh.devices.vendors.hardware import Vendor

#: By kind of device, in the order in which discovery lists them.
VENDORS: Final[Mapping[str, Vendor]] = {
    each.kind: each
    for each in (cuda.VENDOR, rocm.VENDOR, mps.VENDOR, xpu.VENDOR, tpu.VENDOR, vulkan.VENDOR, ggml.VENDOR)
}


def label_of(kind: str, index: int) -> str:
    """A device's name in `--device` options: `cpu`, `mps`, `cuda:1`."""
    return f"{kind}:{index}" if kind in VENDORS and VENDORS[kind].indexed else kind


def made_by(maker: str) -> Vendor | None:
    """Look up the `Vendor` for a GPU maker such as "nvidia", even if its card is used through Vulkan; None if
    unknown.
    """
    return next((each for each in VENDORS.values() if each.maker == maker), None)


def torch_module(torch: Any, torch_device: str) -> Any:
    """The module of torch that manages a device, such as `torch.cuda` for "cuda:0"; None for the CPU."""
    name = torch_device.partition(":")[0]
    return getattr(torch, name) if any(each.torch_type == name for each in VENDORS.values()) else None
