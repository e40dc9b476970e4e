"""Turns a data sheet into the `Device` that a peer would announce after calibrating it.

No device reaches its data sheet. What it does reach follows from a few constants for each backend of llama.cpp, which
`python -m benchmarks.planning.published_speeds --fit` fits to published measurements. No device has its own. PyTorch
and JAX are assumed to reach what llama.cpp does with 16-bit weights.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final, NamedTuple

from topology.hardware.data_sheets import DataSheet, data_sheet
from topology.hardware.processors import processor_sheet
from topology.model import CALIBRATED, DTYPE_BYTES, GGML, JAX
from topology.shapes.jax import JAX_DTYPES
from topology.snapshot import Decoding, Device


class Efficiency(NamedTuple):
    """What a backend makes of a data sheet."""

    #: The share of the memory bandwidth at which decoding reads weights.
    bandwidth_share: float
    #: The vector operations that decoding spends on a quantised weight.
    unpacking: float
    #: The fixed microseconds of a layer.
    layer_us: float
    #: An operation of prefill takes as long as so many at the peak of the matrix units, plus so many vector operations.
    matrix_cost: float
    vector_cost: float


#: By the kind of device. The figures of Intel's GPUs, of TPUs and of CPUs are assumed. A CPU's share of the bandwidth
#: is that of a Raspberry Pi 5, for which 11.4 of 17.1 GB/s are published.
EFFICIENCIES: Final = {
    "cuda": Efficiency(bandwidth_share=0.86, unpacking=4.0, layer_us=22, matrix_cost=1.6, vector_cost=0.13),
    "rocm": Efficiency(bandwidth_share=0.98, unpacking=5.6, layer_us=110, matrix_cost=1.2, vector_cost=0.61),
    "mps": Efficiency(bandwidth_share=0.92, unpacking=2.3, layer_us=72, matrix_cost=1.2, vector_cost=0.12),
    "vulkan": Efficiency(bandwidth_share=0.96, unpacking=2.2, layer_us=13, matrix_cost=2.9, vector_cost=0.045),
    "xpu": Efficiency(bandwidth_share=0.65, unpacking=4, layer_us=60, matrix_cost=4.0, vector_cost=0.3),
    "tpu": Efficiency(bandwidth_share=0.7, unpacking=0, layer_us=50, matrix_cost=2.0, vector_cost=0),
    "cpu": Efficiency(bandwidth_share=0.67, unpacking=2, layer_us=50, matrix_cost=1.5, vector_cost=0),
}
#: The share of the memory that jobs get, by `DataSheet.memory`. The rest goes to the driver, to error correction (a
#: sixteenth) or to the system.
_USABLE: Final = {"": 0.97, "ecc": 0.91, "shared": 0.9}
#: Metal lets the GPU have three quarters of a Mac's memory, unless that has this many GB or more.
_LARGE_MAC_GB: Final = 256
_USABLE_ON_MACS: Final = 0.75


def named_device(text: str, name: str, *, has_memory: bool = False) -> Device:
    """The idle device that `text` names, such as "A100 80GB", under the `name` that it has at its site.

    Like any device of a cluster file, it keeps no reserve. Raises TopologyError, with the nearest name. The
    name of a CPU must state its memory, unless the caller `has_memory` for it.
    """
    sheet = processor_sheet(text, has_memory=has_memory) or data_sheet(text)
    usable = _USABLE_ON_MACS if sheet.kind == "mps" and sheet.gb[0] < _LARGE_MAC_GB else _USABLE[sheet.memory]
    memory_bytes = round(sheet.gb[0] * 2**30 * usable)
    by_dtype = {dtype: _decoding(sheet, size) for dtype, size in DTYPE_BYTES.items() if sheet.kind != "vulkan"}
    if sheet.kind == "tpu":
        decoding = {f"{JAX} {dtype}": by_dtype[dtype] for dtype in JAX_DTYPES}
    else:
        decoding = by_dtype | {f"{GGML} {form}": _decoding(sheet, size) for form, size in CALIBRATED.items()}
    return Device(
        name=name,
        kind=sheet.kind,
        vendor=sheet.vendor,
        memory_bytes=memory_bytes,
        free_bytes=memory_bytes,
        flops={dtype: speeds.flops for dtype, speeds in by_dtype.items()},
        memory_bandwidth=_decoding(sheet, 2).bandwidth,
        reserve=0.0,
        decoding=decoding,
        shared_memory=sheet.memory == "shared" and sheet.kind != "cpu",
        quantised_cache=sheet.kind != "tpu",
    )


def with_llama_cpp(device: Device) -> Device:
    """A device that is described by its figures, with llama.cpp at those speeds if its kind has that."""
    if device.kind not in EFFICIENCIES or device.kind == "tpu" or not device.flops:
        return device
    layer_s = EFFICIENCIES[device.kind].layer_us / 1e6
    speeds = Decoding(layer_s, row_s=0.0, bandwidth=device.memory_bandwidth, flops=max(device.flops.values()))
    return replace(device, decoding={f"{GGML} {form}": speeds for form in CALIBRATED}, quantised_cache=True)


def _decoding(sheet: DataSheet, weight_bytes: float) -> Decoding:
    """The speeds of a device with weights of so many bytes each."""
    efficiency = EFFICIENCIES[sheet.kind]
    vector_flops = sheet.vector * 1e12
    matrix_flops = sheet.matrix * 1e12 if weight_bytes <= 2 else vector_flops
    weight_s = weight_bytes / (sheet.gb_s * 1e9 * efficiency.bandwidth_share)
    if weight_bytes < 2:
        weight_s += efficiency.unpacking / vector_flops
    operation_s = efficiency.matrix_cost / matrix_flops + efficiency.vector_cost / vector_flops
    return Decoding(
        layer_s=efficiency.layer_us / 1e6,
        row_s=0.0,
        bandwidth=weight_bytes / weight_s,
        flops=min(1 / operation_s, matrix_flops),
    )
