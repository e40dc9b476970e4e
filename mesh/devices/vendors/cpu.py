"""The CPU of this machine: model, usable cores, usable memory. Needs no torch."""

from __future__ import annotations

import os
import platform
import sys
from pathlib import Path

import psutil

from mesh.common.sysctl import sysctl
from mesh.devices.vendors.hardware import Hardware
from mesh.processes.cgroup import Cgroup, read_cgroup

#: Kept for the system, the daemon and the worker's own code: a tenth of the memory, and at least this much, but never
#: more than half. A worker with torch loaded takes about 300 MiB before the first weight.
_HEADROOM_BYTES = 2**30
_VENDORS = {"AuthenticAMD": "amd", "GenuineIntel": "intel", "ARM": "arm", "Apple": "apple"}


def find(root: Path = Path("/")) -> Hardware:
    """Describe the CPU as one device, within the cgroup limits. Tests pass another file system `root`."""
    cgroup = read_cgroup(root)
    memory = psutil.virtual_memory()
    total = min(memory.total, cgroup.memory_limit_bytes or memory.total)
    usable = total - min(total // 2, max(total // 10, _HEADROOM_BYTES))
    vendor, model = identity(root)
    return Hardware(
        kind="cpu",
        index=0,
        vendor=vendor,
        model=model,
        torch_device="cpu",
        total_bytes=total,
        usable_bytes=usable,
        free_bytes=min(free_bytes(root), total),
        threads=usable_threads(cgroup),
    )


def free_bytes(root: Path = Path("/")) -> int:
    """The main memory that is available now, within the control groups' limits."""
    memory, limited = psutil.virtual_memory(), read_cgroup(root).memory_free_bytes
    # macOS drops or compresses active pages on demand, and its memory pressure counts them as available too.
    available = int(memory.available + (memory.active if sys.platform == "darwin" else 0))
    return available if limited is None else min(available, limited)


def usable_threads(cgroup: Cgroup) -> int:
    """The number of useful threads: physical cores (a second thread adds no matrix units), within affinity and
    quota. On a Mac they are the performance cores, which would wait for the efficiency cores at every barrier.
    """
    if sys.platform == "linux":
        allowed = len(os.sched_getaffinity(0))
    else:
        performance = sysctl("hw.perflevel0.physicalcpu")
        allowed = int(performance) if performance.isdigit() else os.cpu_count() or 1
    cores = min(allowed, psutil.cpu_count(logical=False) or allowed)
    if cgroup.cpus is not None:
        cores = min(cores, int(cgroup.cpus))  # rounded down: a throttled thread stalls all that wait for it
    return max(1, cores)


def identity(root: Path = Path("/")) -> tuple[str, str]:
    """The CPU's vendor and model, such as ("amd", "AMD EPYC 9B14 (25/17/1)").

    Family, model and stepping are appended because virtual machines report "AMD EPYC" for every generation.
    """
    try:
        text = (root / "proc/cpuinfo").read_text("utf-8", "replace")
    except OSError:
        return _identity_elsewhere()
    first: dict[str, str] = {}
    for line in text.splitlines():
        key, _, value = line.partition(":")
        first.setdefault(key.strip(), value.strip())
    vendor = _VENDORS.get(first.get("vendor_id", ""), "arm" if "CPU implementer" in first else "unknown")
    name = first.get("model name") or platform.machine()
    keys = ("cpu family", "model", "stepping", "CPU implementer", "CPU part", "CPU variant")
    numbers = "/".join(first[key] for key in keys if key in first)
    return vendor, f"{name} ({numbers})" if numbers else name


def _identity_elsewhere() -> tuple[str, str]:
    """The CPU's vendor and model without /proc/cpuinfo: from sysctl on macOS, else from Python's `platform`."""
    if platform.system() == "Darwin":
        name = sysctl("machdep.cpu.brand_string") or platform.processor() or platform.machine()
        return ("apple" if name.startswith("Apple") else "intel"), name
    name = platform.processor() or platform.machine() or "unknown"
    return next((short for long, short in _VENDORS.items() if long in name), "unknown"), name
