"""Remembers the device check's verdicts for this account, by device, driver, library and model."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import json
import os
import platform
from importlib.metadata import version
from pathlib import Path
from typing import Final

import platformdirs
from msgspec import Struct

from mesh.common.atomic_file import write_atomically
from mesh.common.codec import Malformed, decode_json
from mesh.protocol.assignment import Assignment
from mesh.version import VERSION
from topology.model import GGML, JAX

#: Variables by which users choose kernels, or work around a driver's faults.
_SETTINGS: Final = ("GGML_", "CUDA_", "HIP_", "HSA_", "ROCR_", "VK_", "RADV_", "ONEAPI_", "PYTORCH_", "XLA_")


class Verdict(Struct, frozen=True):
    """What is known of one model on one device."""

    #: The traits of the windows that have agreed with the CPU, or for a GPU group with its first GPU.
    passed: frozenset[str] = frozenset()
    #: How the device differs; empty if it has not.
    fault: str = ""


def verdict_path(a: Assignment) -> Path:
    """The file of the verdict on a shard's device, or GPU group, and model.

    Opens the device, so that its driver is loaded.
    """
    model = (a.content or a.model, a.backend, a.dtype, a.format, a.cache.cache_format, a.size > 1, a.host_experts > 0)
    return _path(a, model)


def build_verdict_path(a: Assignment, setup: object) -> Path:
    """The file of the verdict on llama.cpp itself, on a shard's device. Another release of Isthmus asks more of it."""
    return _path(a, (VERSION, setup))


def _path(a: Assignment, subject: object) -> Path:
    members = [_device(a.backend, "", name) for name in a.ggml_members]
    key = json.dumps([_device(a.backend, a.device, a.ggml_device), subject, *members])
    name = hashlib.sha256(key.encode()).hexdigest()[:16]
    return platformdirs.user_cache_path("isthmus", appauthor=False) / "checks" / f"{name}.json"


def read_verdict(path: Path) -> Verdict:
    """Read a verdict. Without a readable one nothing is known, and the device is checked again."""
    try:
        return decode_json(path.read_bytes(), Verdict)
    except OSError, Malformed:
        return Verdict()


def write_verdict(path: Path, verdict: Verdict) -> None:
    """Store a verdict if the disk allows it."""
    with contextlib.suppress(OSError):
        path.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(path, json.dumps({"passed": sorted(verdict.passed), "fault": verdict.fault}).encode())


@functools.cache
def _device(backend: str, torch_device: str, ggml_device: str) -> list[object]:
    """Identify a device with its library and driver, once: a process loads further libraries as it computes."""
    library: object
    if backend == GGML:
        from mesh.worker.backends.ggml.inventory import describe_device
        from mesh.worker.backends.ggml.library import library as llama_cpp

        library = [llama_cpp().stamps, describe_device(ggml_device)]
    elif backend == JAX:
        library = version("jaxlib")
    else:
        import torch

        torch.empty(1, device=torch_device)
        name_of = getattr(getattr(torch, torch.device(torch_device).type, None), "get_device_name", str)
        library = [torch.__version__, name_of(torch_device)]
    settings = sorted(each for each in os.environ.items() if each[0].startswith(_SETTINGS))
    return [platform.node(), platform.release(), torch_device, ggml_device, library, settings, _system_libraries()]


def _system_libraries() -> list[tuple[str, int, int]]:
    """The shared libraries of this process that are no part of Python, each with its size and time.

    Every vendor's driver is among them. On a Mac there are none, and the drivers come with the system's release.
    """
    found = []
    with contextlib.suppress(OSError):
        mapped = {line.partition("/")[2] for line in Path("/proc/self/maps").read_text("utf-8", "replace").splitlines()}
        for name in sorted(mapped):
            if ".so" in name and "-packages/" not in name and "/lib-dynload/" not in name:
                with contextlib.suppress(OSError):
                    status = Path("/", name).stat()
                    found.append((name, status.st_size, status.st_mtime_ns))
    return found
