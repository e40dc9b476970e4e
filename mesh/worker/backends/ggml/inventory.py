"""Describes this machine's llama.cpp build and its devices. Imports neither torch nor numpy.

`inventory` opens every GPU, which takes GPU memory and may crash the process, so a daemon calls it in a child process.
"""

from __future__ import annotations

import ctypes
import itertools
import os
import re
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from mesh.protocol.grouping import Grouping
from mesh.worker.backends.ggml import abi, group, wheels
from mesh.worker.backends.ggml.library import Library, library, processor_flags

#: By `ggml_backend_dev_type`. Its other types (BLAS, AMX) help the CPU and run no stage.
_KINDS: Final = {0: "cpu", 1: "gpu", 2: "igpu"}
_SOFTWARE: Final = ("llvmpipe", "lavapipe", "swiftshader")
#: The instructions that products of quantised weights need most, on Arm and on x86-64: ggml's name by Linux's.
_FAST_FEATURES: Final = {
    "asimddp": "DOTPROD",
    "i8mm": "MATMUL_INT8",
    "avx2": "AVX2",
    "avx_vnni": "AVX_VNNI",
    "avx512bw": "AVX512",
    "avx512_vnni": "AVX512_VNNI",
}
#: The backends whose GPUs form groups. Metal has one GPU, and the others translate whole graphs.
_GROUPING: Final = ("CUDA", "ROCm", "SYCL", "Vulkan")
#: Those that sum over more than two GPUs with NCCL, or with AMD's RCCL, if they were built with it.
_WITH_NCCL: Final = ("CUDA", "ROCm")


@dataclass(frozen=True, slots=True)
class GgmlDevice:
    """A device that a stage can run on."""

    #: ggml's name, for `Assignment.ggml_device`: "CUDA0", "ROCm0", "MTL0", "Vulkan0", "SYCL0", "CPU".
    name: str
    #: The name of its backend: "CUDA", "ROCm", "MTL", "Vulkan", "SYCL", "CPU".
    backend: str
    description: str
    #: "cpu", "gpu", or "igpu" for an integrated GPU.
    kind: str
    total_bytes: int
    free_bytes: int
    #: As "0000:01:00.0"; empty where the backend does not report one.
    pci_id: str = ""
    #: None if it joins no group.
    grouping: Grouping | None = None

    @property
    def software(self) -> bool:
        """Whether the CPU emulates this GPU."""
        return any(name in self.description.lower() for name in _SOFTWARE)

    @property
    def shares_memory(self) -> bool:
        """Whether this GPU's memory is the host's. ggml reports Apple's as discrete."""
        return self.kind == "igpu" or self.software or self.description.startswith("Apple")


@dataclass(frozen=True, slots=True)
class Build:
    """A build of llama.cpp."""

    path: str
    #: "b11549" for the pinned release, else ggml's version, as "ggml 0.12.0": a library does not know its release.
    release: str
    pinned: bool
    #: The ggml backends that are loaded, with or without a device.
    backends: tuple[str, ...]
    #: The instructions that its CPU backend uses, by ggml's names: "AVX2", "NEON", "DOTPROD".
    cpu_features: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Inventory:
    """This machine's llama.cpp build and the devices that it can run on."""

    build: Build
    devices: tuple[GgmlDevice, ...]

    @property
    def gpus(self) -> list[GgmlDevice]:
        """The GPUs that the CPU does not emulate."""
        return [each for each in self.devices if each.kind != "cpu" and not each.software]


def inventory() -> Inventory:
    """Return this machine's llama.cpp build and devices. Raises a one-line WorkerError without a compatible build."""
    lib = library()
    usable = [handle for handle in lib.devices().values() if lib.call.ggml_backend_dev_type(handle) in _KINDS]
    return Inventory(loaded_build(), tuple(_with_grouping(lib, _describe(lib, handle)) for handle in usable))


def loaded_build() -> Build:
    """Load this machine's llama.cpp, and describe it without opening a device. Raises as `inventory` does."""
    lib = library()
    registries = map(lib.call.ggml_backend_reg_get, range(lib.call.ggml_backend_reg_count()))
    return Build(
        path=str(lib.path),
        release=wheels.RELEASE if lib.pinned else f"ggml {lib.call.ggml_version().decode()}",
        pinned=lib.pinned,
        backends=tuple(lib.call.ggml_backend_reg_name(each).decode() for each in registries),
        cpu_features=_features(lib, lib.devices()["CPU"]),
    )


def is_software(lib: Library, handle: int) -> bool:
    """Whether the CPU emulates this GPU."""
    return _describe(lib, handle).software


def describe_device(name: str) -> str:
    """Open a device, and return its description and PCI address; empty if llama.cpp has no device of that name."""
    lib = library()
    found = [_describe(lib, handle) for each, handle in lib.devices().items() if each == name]
    return "".join(f"{each.description} {each.pci_id}" for each in found)


def missing_cpu_features(build: Build) -> tuple[str, ...]:
    """Return the CPU instruction sets for quantised weights that this processor has but the llama.cpp build omits."""
    flags = processor_flags() or frozenset()
    if "avx512_vnni" in flags:
        flags -= {"avx_vnni"}  # ggml prefers the former
    return tuple(name for flag, name in _FAST_FEATURES.items() if flag in flags and name not in build.cpu_features)


def _describe(lib: Library, handle: int) -> GgmlDevice:
    props = abi.DeviceProps()
    lib.call.ggml_backend_dev_get_props(handle, props)
    device = GgmlDevice(
        name=props.name.decode(),
        backend=lib.backend_of(handle),
        description=(props.description or b"").decode("utf-8", "replace").strip(),
        kind=_KINDS[props.type],
        total_bytes=props.memory_total,
        free_bytes=props.memory_free,
        pci_id=(props.device_id or b"").decode("utf-8", "replace").lower(),
    )
    # Backends for NPUs call their device a GPU, and report the host's memory or none.
    host_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    if device.kind == "gpu" and not device.software and device.total_bytes in (0, host_bytes):
        return replace(device, kind="igpu", total_bytes=host_bytes, free_bytes=device.free_bytes or host_bytes)
    return device


def _with_grouping(lib: Library, device: GgmlDevice) -> GgmlDevice:
    is_card = device.backend in _GROUPING and (device.software or not device.shares_memory)
    if not (is_card and group.forms_groups(lib, software=device.software)):
        return device
    lacks_nccl = device.backend in _WITH_NCCL and not _has_nccl(lib)
    return replace(device, grouping=Grouping(group.takes_stages(lib), lacks_nccl))


def _has_nccl(lib: Library) -> bool:
    """Whether the library links NCCL, or one of the backends that it has loaded from files of their own does."""
    with suppress(OSError):
        if re.search(rb"/lib[nr]ccl\.so", Path("/proc/self/maps").read_bytes()):
            return True
    return hasattr(lib.call, "ncclAllReduce")


def _features(lib: Library, device: int) -> tuple[str, ...]:
    registry = lib.call.ggml_backend_dev_backend_reg(device)
    function = lib.call.ggml_backend_reg_get_proc_address(registry, b"ggml_backend_get_features")
    if not function:
        return ()
    features = ctypes.cast(abi.GET_FEATURES(function)(registry), ctypes.POINTER(abi.BackendFeature))
    names = itertools.takewhile(bool, (features[index].name for index in itertools.count()))
    return tuple(name.decode() for name in names)
