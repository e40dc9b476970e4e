"""NVIDIA GPUs."""

from __future__ import annotations

import ctypes
import logging
import re
import subprocess
from importlib.metadata import distributions
from typing import Any, Final

from mesh.devices.vendors.hardware import Hardware, Vendor, usable_bytes

logger = logging.getLogger(__name__)

_SMI_TIMEOUT_S: Final = 10.0
#: The compute capabilities for which llama.cpp's wheel for CUDA 13.2 has machine code. For others from 8.0 on it has
#: PTX, which only a driver for that CUDA compiles.
_COMPILED: Final = frozenset({"7.5", "8.6", "8.9", "12.0", "12.1"})
_PTX_DRIVER: Final = 13_020
#: By wheel: the capabilities with machine code, the least driver for those, and the least for cards that get PTX. A
#: driver is its CUDA version and its own number. The kernels for CUDA 12.8 are compressed, which 12.4 can first read.
_LEAST_DRIVERS: Final = {
    "cu128": (_COMPILED - {"7.5"}, (12_040, 550), (12_080, 570)),
    "cu132": (_COMPILED, (13_000, 580), (_PTX_DRIVER, 595)),
}


def find(torch: Any) -> list[Hardware]:
    """The NVIDIA GPUs that torch can use; none if torch was built without CUDA, or for ROCm."""
    if getattr(torch.version, "hip", None) is not None:
        return []
    return enumerate_gpus(torch, "cuda", "nvidia")


def enumerate_gpus(torch: Any, kind: str, vendor: str) -> list[Hardware]:
    """Every GPU in `torch.cuda`, which is also used by torch's ROCm build."""
    if not torch.cuda.is_available():
        return []
    found = []
    for index in range(torch.cuda.device_count()):
        properties = torch.cuda.get_device_properties(index)
        try:
            free, total = torch.cuda.mem_get_info(index)
        except RuntimeError as error:  # out of memory for a context, or held exclusively by another process
            logger.warning("%s:%d cannot be opened: %s", kind, index, str(error).partition("\n")[0])
            continue
        found.append(
            Hardware(
                kind=kind,
                index=index,
                vendor=vendor,
                model=f"{properties.name} ({_version(properties)}, {properties.multi_processor_count} units)",
                torch_device=f"cuda:{index}",
                total_bytes=int(total),
                usable_bytes=usable_bytes(int(total)),
                free_bytes=int(free),
                threads=1,
                pci_id=_pci_id(properties),
                shared_memory=bool(getattr(properties, "is_integrated", False)),
            )
        )
    return found


def runtime_version() -> str:
    """The CUDA version to install libraries for, such as "13.0"; empty without a driver. Opens no GPU.

    It is the newest version that the driver supports, unless a card needs CUDA 12, or PyTorch was installed with it.
    """
    driver = _driver()
    if driver >= 13_000 and (any(distributions(name="nvidia-cublas-cu12")) or _needs_12(driver)):
        return "12"
    return _written(driver) if driver else ""


def driver_problem(wheel: str) -> str:
    """Why the driver cannot load the kernels of llama.cpp's wheel "cu128" or "cu132"; empty if nothing is known."""
    compiled, least, least_for_ptx = _LEAST_DRIVERS[wheel]
    if not (driver := _driver()):
        return ""
    needed, number = least_for_ptx if _capabilities() - compiled else least
    if driver >= needed:
        return ""
    return (
        f"these cards need NVIDIA's driver {number} or later (CUDA {_written(needed)}), and the installed one has "
        f"CUDA {_written(driver)}: upgrade it, and run `mesh kernels` again"
    )


def _driver() -> int:
    """The newest CUDA that the driver supports, such as 12_040 for 12.4; 0 without a driver."""
    version = ctypes.c_int()
    try:
        return 0 if ctypes.CDLL("libcuda.so.1").cuDriverGetVersion(ctypes.byref(version)) else version.value
    except OSError, AttributeError:
        return 0


def _written(version: int) -> str:
    return f"{version // 1000}.{version % 1000 // 10}"


def _capabilities() -> set[str]:
    return set(re.findall(r"\d+\.\d", _query("compute_cap")))


def free_bytes(pci_id: str) -> int | None:
    """A card's free memory, as nvidia-smi reports it."""
    mebibytes = _query("memory.free", f"--id={pci_id}").strip()
    return int(mebibytes) << 20 if mebibytes.isdecimal() else None


def _needs_12(driver: int) -> bool:
    return any(driver < _PTX_DRIVER or float(each) < 8 for each in _capabilities() - _COMPILED)


def _query(field: str, *options: str) -> str:
    """What nvidia-smi says of each card, a line for each; empty if it fails."""
    command = ["nvidia-smi", *options, f"--query-gpu={field}", "--format=csv,noheader,nounits"]
    try:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, timeout=_SMI_TIMEOUT_S, check=True
        )
    except OSError, subprocess.SubprocessError:
        return ""
    return done.stdout.decode(errors="replace")


def _version(properties: Any) -> str:
    return str(getattr(properties, "gcnArchName", "") or f"{properties.major}.{properties.minor}")


def _pci_id(properties: Any) -> str:
    if not hasattr(properties, "pci_bus_id"):
        return ""
    return f"{properties.pci_domain_id:04x}:{properties.pci_bus_id:02x}:{properties.pci_device_id:02x}.0"


VENDOR: Final = Vendor(
    kind="cuda",
    maker="nvidia",
    find=find,
    torch_type="cuda",
    torch_build="cuda",
    ggml_backends=("CUDA",),
    brands=("nvidia", "geforce", "quadro", "tesla"),
    pci_vendor="0x10de",
    driver_files=("nvidia*", "nvhost*", "dxg"),  # also those of Jetson boards, and of WSL
    task_files=("nvidia*", "dxg"),
    visible_variable="CUDA_VISIBLE_DEVICES",
    runtime_version=runtime_version,
    free_bytes=free_bytes,
)
