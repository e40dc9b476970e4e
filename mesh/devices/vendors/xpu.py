"""Intel GPUs, through torch's XPU backend."""

from __future__ import annotations

from typing import Any, Final

from mesh.devices.vendors.hardware import Hardware, Vendor, usable_bytes


def find(torch: Any) -> list[Hardware]:
    """The Intel GPUs that torch can use. If the driver does not report free memory, all of it counts as free."""
    backend = getattr(torch, "xpu", None)
    if backend is None or not backend.is_available():
        return []
    found = []
    for index in range(backend.device_count()):
        properties = backend.get_device_properties(index)
        total = int(properties.total_memory)
        try:
            free = int(backend.mem_get_info(index)[0])
        except AttributeError, RuntimeError:
            free = total
        found.append(
            Hardware(
                kind="xpu",
                index=index,
                vendor="intel",
                model=f"{properties.name} ({getattr(properties, 'driver_version', 'unknown driver')})",
                torch_device=f"xpu:{index}",
                total_bytes=total,
                usable_bytes=usable_bytes(total),
                free_bytes=free,
                threads=1,
                shared_memory=bool(getattr(properties, "is_integrated_gpu", False)),
            )
        )
    return found


VENDOR: Final = Vendor(
    kind="xpu",
    maker="intel",
    find=find,
    torch_type="xpu",
    torch_build="xpu",
    ggml_backends=("SYCL",),
    brands=("intel",),
    pci_vendor="0x8086",
    driver_files=("dri/renderD*", "dxg"),  # WSL has the last one for all makers
    task_files=("dri",),
    visible_variable="ZE_AFFINITY_MASK",
)
