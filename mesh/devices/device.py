"""A device of this site, as discovery reports it to the daemon."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

from mesh.devices.vendors.hardware import DeviceNotice
from topology.snapshot import Device


@dataclass(frozen=True, slots=True)
class SlowBuild:
    """The installed wheel of llama.cpp, on a CPU for which a peer may compile a faster build."""

    #: Names the loss, and the command that ends it.
    notice: DeviceNotice
    #: Why this machine cannot compile now, and what to do about it; empty if it can.
    obstacle: str = ""


@dataclass(frozen=True, slots=True)
class LocalDevice:
    """A device of this site: the planner's `Device`, plus local details such as its torch name and thread count."""

    device: Device
    #: The torch device name; "cpu" if only llama.cpp can use the device.
    torch_device: str
    threads: int
    #: The round trip to another worker of this machine; None where nobody measured it.
    local_rtt_s: float | None = None
    #: Why llama.cpp was not measured, if it was tried.
    no_ggml: str = ""
    #: The next four are as in `mesh.devices.vendors.hardware.Hardware`.
    ggml_device: str = ""
    pci_id: str = ""
    dedicated_bytes: int = 0
    model: str = ""
    #: Discovery's warnings about the whole machine. Only the first device carries them. Any device may add the
    #: models that it is left out for.
    notices: tuple[DeviceNotice, ...] = ()
    #: These two are as in `mesh.devices.calibration.Speed`.
    is_assumed: bool = False
    host_sum_bandwidth: float = 0.0
    #: Names the machine and its GPU or cores, if the device takes so much of them that two such would take turns.
    hardware: str = ""
    #: Only a CPU has one.
    slow_build: SlowBuild | None = None

    def calibrated(self, now: LocalDevice) -> LocalDevice:
        """This device with the speeds of the newer measurement `now`.

        The memory figures are kept, because workers may hold some of the memory. So are the notices.
        """
        figures = ("flops", "memory_bandwidth", "decoding", "preliminary")
        abilities = ("quantised_cache", "whole_models", "no_adapters", "group")
        speeds: dict[str, Any] = {name: getattr(now.device, name) for name in figures + abilities}
        return replace(
            now, device=replace(self.device, **speeds), notices=tuple(dict.fromkeys(self.notices + now.notices))
        )
