"""Estimates a device's speed in a second, so that a new peer serves at once. Calibration follows when it is idle.

A CPU's estimate takes half a second and no torch: numpy's products, on a thread for each core.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import cache
from typing import Any, Final

from mesh.devices.calibration import RunTimer, Speed, calibrate
from mesh.devices.ggml_process import measured, needs_whole_models
from mesh.devices.vendors.hardware import Hardware
from mesh.errors import WorkerError
from mesh.processes.libraries import has_pytorch
from mesh.worker.backends.ggml.library import VARIABLE, identity, library
from mesh.worker.backends.jax.support import DTYPES, installed
from topology.model import CALIBRATED, GGML, JAX
from topology.network.nodes import GRAPH_KINDS, LAUNCH_S
from topology.snapshot import Decoding

#: The assumed fixed seconds per layer. Calibrations of CPUs find up to 0.6 ms.
_LAYER_S: Final = 1e-4
#: The size of the square matmuls; and the row length and total bytes of the weights that the cores read.
_SIZE, _COLUMNS, _STREAM_BYTES = 512, 2048, 2**27
_BUDGET_S: Final = 0.05
#: Formats with fewer bytes for a weight are quantised.
_PLAIN_BYTES: Final = 2.0
#: The FLOP/s of a prefill with quantised weights, against float32. Calibration found 0.62 for q4_k and 0.49 for q8_0.
_QUANTISED_PREFILL: Final = 0.6
#: The llama.cpp formats that an estimate probes on an accelerator. The first gives its memory bandwidth.
_PROBED: Final = ("float32", "q4_k")
_MIN_ROOM_BYTES: Final = 2**28
#: The assumed speed of a software-emulated GPU, which would take minutes to measure. It is slower than any CPU.
_SOFTWARE: Final = Decoding(1e-3, 0.0, 1e8, flops=1e9)


def estimate(load_torch: Callable[[], Any], found: Hardware, threads: int) -> Speed:
    """Estimate a device's speed quickly, and mark the result as unreliable (not `steady`).

    Raises WorkerError if an accelerator does not work.
    """
    if found.kind == "cpu":
        return _of_cpu(found, threads)
    if not found.dtypes:
        return replace(only_in_ggml(found, threads, _PROBED), steady=found.software)
    speed = calibrate(
        load_torch(),
        found.torch_device,
        threads=threads,
        dtypes=found.dtypes,
        free_bytes=found.free_bytes,
        clock=time.perf_counter,
    )
    launch_s = LAUNCH_S if found.kind in GRAPH_KINDS else 0.0
    layers = dict.fromkeys(speed.flops, Decoding(_LAYER_S, 0.0, speed.memory_bandwidth, launch_s=launch_s))
    in_ggml, no_ggml = (
        measured(threads, _budget_bytes(found), found.ggml_device, _PROBED[-1:]) if found.ggml_device else ({}, "")
    )
    return replace(speed, steady=False, decoding=layers | in_ggml, no_ggml=no_ggml)


def only_in_ggml(found: Hardware, threads: int, formats: Iterable[str] = CALIBRATED) -> Speed:
    """Measure a device that only llama.cpp can use. Raises WorkerError if llama.cpp fails on it too."""
    if found.software:
        return Speed({}, _SOFTWARE.bandwidth, decoding=dict.fromkeys(other_formats(found), _SOFTWARE))
    whole = bool(found.ggml_device) and needs_whole_models(found.ggml_device)
    decoding, why = measured(threads, _budget_bytes(found), found.ggml_device, formats, whole=whole)
    if not decoding:
        raise WorkerError(why)
    return Speed({}, max(each.bandwidth for each in decoding.values()), decoding=decoding, whole_models=whole)


def assumed_from(in_ggml: Speed, found: Hardware, threads: int) -> Speed:
    """Add PyTorch and JAX to a CPU's speed, as if they decoded like llama.cpp in float32 and multiplied like numpy."""
    like = in_ggml.decoding.get(f"{GGML} float32") or next(iter(in_ggml.decoding.values()))
    names = ["float32", *(name for name in other_formats(found) if name.startswith(JAX))]
    decoding = dict.fromkeys(names, replace(like, flops=0.0)) | in_ggml.decoding
    return replace(in_ggml, flops={"float32": _flops(threads)}, decoding=decoding, is_assumed=True)


def _budget_bytes(found: Hardware) -> int:
    """The memory budget for measuring, with a floor so that a GPU filled by another program is measured too."""
    return max(found.free_bytes, _MIN_ROOM_BYTES)


def other_formats(found: Hardware) -> list[str]:
    """List the weight formats, such as "ggml q8_0", that the installed llama.cpp and JAX can run on a device."""
    has_ggml = found.ggml_device or (found.kind == "cpu" and identity() != "none")
    names = [f"{GGML} {name}" for name in CALIBRATED] if has_ggml else []
    has_jax = found.kind in ("cpu", "tpu") and installed() and has_pytorch()  # PyTorch reads its weights
    return names + ([f"{JAX} {name}" for name in DTYPES] if has_jax else [])


def _per_s(threads: int, left: tuple[int, ...], right: tuple[int, ...]) -> float:
    """How many float32 products of these shapes `threads` cores compute in a second, in sum."""
    os.environ["OPENBLAS_NUM_THREADS"] = "1"  # read when numpy is imported; the pool below provides the threads
    import numpy as np

    def on_one_core(_: int) -> float:
        a, b = np.ones(left, np.float32), np.ones(right, np.float32)
        # Thread CPU time, so that time lost to other processes does not count.
        return 1 / RunTimer(time.thread_time, lambda: None).typical_s(lambda: a @ b, budget_s=_BUDGET_S)

    with ThreadPoolExecutor(threads) as cores:
        return sum(cores.map(on_one_core, range(threads)))


@cache
def _flops(threads: int) -> float:
    return 2 * _SIZE**3 * _per_s(threads, (_SIZE, _SIZE), (_SIZE, _SIZE))


def _of_cpu(found: Hardware, threads: int) -> Speed:
    rows = max(1, min(_STREAM_BYTES, found.free_bytes // 4) // (4 * _COLUMNS * threads))
    speed, read = _flops(threads), 4 * rows * _COLUMNS * _per_s(threads, (rows, _COLUMNS), (_COLUMNS,))
    if not found.dtypes:
        if not os.environ.get(VARIABLE):
            library()  # raises why it does not load
        costs = {name: _layer_costs(name, read, speed) for name in other_formats(found)}
        layers = {name: replace(each, flops=each.flops or speed) for name, each in costs.items()}
        return Speed({}, read, steady=False, decoding=layers)
    names = ["float32", *(name for name in other_formats(found) if _loads(name))]
    layers = {name: _layer_costs(name, read, speed) for name in names}
    return Speed({"float32": speed}, read, steady=False, decoding=layers)


def _layer_costs(name: str, read: float, flops: float) -> Decoding:
    """The cost of layers in a format, on a CPU that reads `read` bytes/s and multiplies at `flops`.

    Quantised weights are unpacked before they are multiplied, which does not overlap with reading them: a weight costs
    its bytes and about one multiply-add. On one core of an AMD EPYC that gives 10.2 GB/s for q4_k and 12.6 for q8_0,
    where calibration finds 11.3 and 12.4, and memory delivers 17.4.
    """
    size = CALIBRATED.get(name.removeprefix(f"{GGML} "), _PLAIN_BYTES)
    if size >= _PLAIN_BYTES:
        return Decoding(_LAYER_S, 0.0, read)
    return Decoding(_LAYER_S, 0.0, size / (size / read + 2 / flops), flops=_QUANTISED_PREFILL * flops)


def _loads(name: str) -> bool:
    """Whether the backend library of a weight format is likely to load on this machine.

    Only calibration finds out for certain, and reports why a library does not load.
    """
    if not name.startswith(GGML) or os.environ.get(VARIABLE):
        return True  # not loaded here: a build for another CPU would crash this process
    try:
        library()
    except WorkerError:
        return False
    return True
