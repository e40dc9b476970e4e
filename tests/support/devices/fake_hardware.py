"""A CPU, and a stand-in for torch that has the accelerators which a test states."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from mesh.devices.vendors.hardware import Hardware

GIB = 2**30


def cpu_found(**changes: Any) -> Hardware:
    """A CPU of four threads and 16 GiB, 12 usable, 10 free."""
    values: dict[str, Any] = {
        "kind": "cpu",
        "index": 0,
        "vendor": "amd",
        "model": "Test 1",
        "torch_device": "cpu",
        "total_bytes": 16 * GIB,
        "usable_bytes": 12 * GIB,
        "free_bytes": 12 * GIB,
        "threads": 4,
    }
    return Hardware(**{**values, **changes})


def fake_torch(*, cuda: int = 0, hip: str | None = None, mps: bool = False, xpu: int = 0, busy: int = -1) -> Any:
    """`busy` is the index of a GPU whose memory cannot be asked for."""

    def mem_get_info(index: int) -> tuple[int, int]:
        if index == busy:
            raise RuntimeError("CUDA error: all devices are busy")
        return 70 * GIB, 80 * GIB

    properties = SimpleNamespace(
        name="Card", major=9, minor=0, multi_processor_count=132, total_memory=16 * GIB, driver_version="1.2"
    )
    return SimpleNamespace(
        version=SimpleNamespace(hip=hip),
        cuda=SimpleNamespace(
            is_available=lambda: cuda > 0,
            device_count=lambda: cuda,
            get_device_properties=lambda index: properties,
            mem_get_info=mem_get_info,
        ),
        backends=SimpleNamespace(mps=SimpleNamespace(is_available=lambda: mps)),
        mps=SimpleNamespace(recommended_max_memory=lambda: 20 * GIB, driver_allocated_memory=lambda: GIB),
        xpu=SimpleNamespace(
            is_available=lambda: xpu > 0, device_count=lambda: xpu, get_device_properties=lambda index: properties
        ),
    )
