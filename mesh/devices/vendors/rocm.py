"""AMD GPUs. torch's ROCm build presents them under `torch.cuda`, so their torch device is `cuda:N`."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any, Final

from mesh.devices.vendors.cuda import enumerate_gpus
from mesh.devices.vendors.hardware import Hardware, Vendor


def find(torch: Any) -> list[Hardware]:
    """The AMD GPUs that torch can use; none if torch was not built for ROCm."""
    if getattr(torch.version, "hip", None) is None:
        return []
    return enumerate_gpus(torch, "rocm", "amd")


def installed_version() -> str:
    """The version of the system's ROCm, such as "7.2"; empty without one."""
    try:
        text = Path(os.environ.get("ROCM_PATH", "/opt/rocm"), ".info/version").read_text("ascii", "replace")
    except OSError:
        return ""
    return ".".join(text.strip().split(".")[:2])


def vram_bytes(pci_id: str, figure: str = "total", root: Path = Path("/")) -> int | None:
    """The "total" or "used" VRAM of a GPU, as the amdgpu driver reports it; None if the GPU has another driver."""
    try:
        return int((root / "sys/bus/pci/devices" / pci_id / f"mem_info_vram_{figure}").read_bytes())
    except OSError, ValueError:
        return None


def free_bytes(pci_id: str, root: Path = Path("/")) -> int | None:
    """A card's free memory."""
    total, used = (vram_bytes(pci_id, figure, root) for figure in ("total", "used"))
    return None if total is None or used is None else max(total - used, 0)


VENDOR: Final = Vendor(
    kind="rocm",
    maker="amd",
    find=find,
    torch_type="cuda",
    torch_build="hip",
    ggml_backends=("ROCm", "HIP"),
    brands=("amd", "radeon"),
    pci_vendor="0x1002",
    driver_files=("kfd", "dri/renderD*", "dxg"),  # WSL has the last one for all makers
    task_files=("kfd", "dri"),
    visible_variable="HIP_VISIBLE_DEVICES",
    runtime_version=installed_version,
    free_bytes=free_bytes,
)
