"""Lists llama.cpp's devices, and measures its decoder layers by weight format: the workers' code, on weights of zeros.

    python -m mesh.devices.ggml --list
    python -m mesh.devices.ggml [--whole] --try DEVICE
    python -m mesh.devices.ggml --sample
    python -m mesh.devices.ggml --stops DEVICE
    python -m mesh.devices.ggml --group DEVICE DEVICE...
    python -m mesh.devices.ggml [--whole] THREADS FREE_BYTES DEVICE FORMAT...

prints one line of JSON: the library's inventory, figures of `topology.snapshot.Decoding` by format, or {"error": text}
where there is no llama.cpp that fits. DEVICE is llama.cpp's name, and empty for the CPU.
`--try` prints {} if the device agrees with the CPU. With `--whole` it gets whole models, and no cut graph.
`--sample` prints `sample_logits`, `--stops` {"seconds": `stops_s`}, and `--group` the two figures of `group_sums`.
`ggml_process` calls this.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict
from functools import partial
from typing import Any

from mesh.devices import stacks
from mesh.devices.ggml_trial import sample_logits, try_device
from mesh.errors import MeshError, WorkerError
from mesh.processes.orphans import end_with_parent
from mesh.processes.replies import answer
from mesh.worker.backends.ggml.inventory import inventory
from mesh.worker.backends.ggml.zero_layers import ZeroLayers
from mesh.worker.backends.synthetic import Size, middle_stage
from topology.cost.gpu_groups import SUMS_PER_LAYER
from topology.snapshot import Decoding

#: The stack in which stops are timed. Its layers are so small that the stops are much of their time.
_STOPPING, _STOPPING_LAYERS = Size(512, 2, 256), 16
#: One GPU's share of the stack in which a group's sums are timed. Its rows are as long as a 7B model's.
_SUMMING, _SUMMING_LAYERS = Size(4096, 2, 256), 16
#: The rows of the prompt whose sums give the bandwidth.
_SUMMED_ROWS = 128
#: Bytes/s that no link between GPUs exceeds. A smaller difference of two timings is noise.
_MAX_LINK_BANDWIDTH = 1e12


def figures(
    format: str,
    threads: int,
    free_bytes: int,
    clock: Callable[[], float],
    ggml_device: str = "",
    *,
    whole: bool = False,
) -> Decoding | None:
    """Measure llama.cpp's time per layer on a device, in one weight format. See `stacks.figures` for the result."""
    make = partial(ZeroLayers, format=format, whole=whole)
    return stacks.figures(make, free_bytes, clock, threads=threads, ggml_device=ggml_device, small=whole)


def stops_s(ggml_device: str, clock: Callable[[], float]) -> float:
    """Measure how much longer a layer takes in a shard, whose graph stops twice to hand its rows to the host.

    The shard is half of a model, and is compared with a whole model of that half's size.
    """
    hidden, kv_heads, columns = _STOPPING
    alone = middle_stage(_STOPPING_LAYERS, "cpu", 1, ggml_device)
    shard = alone.changed(size=2, kv_heads=(0, kv_heads), columns=(0, columns))
    alone_s, shard_s = (
        stacks.step_s(ZeroLayers(size, _STOPPING_LAYERS, "q8_0").load(assignment), 1, clock)
        for size, assignment in ((_STOPPING, alone), (Size(hidden, 2 * kv_heads, 2 * columns), shard))
    )
    return max(shard_s - alone_s, 0.0) / _STOPPING_LAYERS


def group_sums(gpus: Sequence[str], clock: Callable[[], float], share: Size = _SUMMING) -> tuple[float, float]:
    """Measure `sum_s` and `bandwidth` of `topology.snapshot.GpuGroup` for llama.cpp's devices of these names.

    Each GPU holds a `share` of every layer. The group is compared with one GPU that has a whole model of that size, so
    all that the group adds to a layer counts as its all-reduces.
    """
    alone = middle_stage(_SUMMING_LAYERS, "cpu", 1, gpus[0])
    group = alone.changed(ggml_members=tuple(gpus[1:]))
    whole = Size(share.hidden, len(gpus) * share.kv_heads, len(gpus) * share.columns)

    def sum_s(rows: int) -> float:
        alone_s, group_s = (
            stacks.step_s(ZeroLayers(size, _SUMMING_LAYERS, "q8_0", whole=True).load(assignment), rows, clock)
            for size, assignment in ((share, alone), (whole, group))
        )
        return max(group_s - alone_s, 0.0) / (SUMS_PER_LAYER * _SUMMING_LAYERS)

    row_s, prompt_s, row_bytes = sum_s(1), sum_s(_SUMMED_ROWS), 4 * share.hidden
    byte_s = max((prompt_s - row_s) / ((_SUMMED_ROWS - 1) * row_bytes), 1 / _MAX_LINK_BANDWIDTH)
    return max(row_s - row_bytes * byte_s, 0.0), 1 / byte_s


def _measure(arguments: Sequence[str], *, whole: bool) -> dict[str, Any]:
    threads, free_bytes, (device, *formats) = int(arguments[0]), int(arguments[1]), arguments[2:]
    clock = time.thread_time if threads == 1 and not device else time.perf_counter  # as `mesh.devices.__main__`
    found = {name: figures(name, threads, free_bytes, clock, device, whole=whole) for name in formats}
    return {name: asdict(each) for name, each in found.items() if each is not None}


def _answer(arguments: Sequence[str]) -> object:
    whole = arguments[0] == "--whole"
    match arguments[whole:]:
        case ["--list"]:
            return inventory()
        case ["--try", device]:
            try_device(device, whole=whole)
            return {}
        case ["--sample"]:
            return sample_logits()
        case ["--stops", device]:
            return {"seconds": stops_s(device, time.perf_counter)}
        case ["--group", *gpus]:
            return group_sums(gpus, time.perf_counter)
        case rest:
            return _measure(rest, whole=whole)


def main() -> int:
    """List llama.cpp's devices (`--list`) or measure its speed on one, and print the result or the error as JSON."""

    def work() -> object:
        try:
            return _answer(sys.argv[1:])
        except (MeshError, MemoryError, RuntimeError) as error:
            raise WorkerError(str(error)) from None

    return answer(work)


if __name__ == "__main__":
    end_with_parent()
    os._exit(main())  # at a normal exit, llama.cpp's Metal backend aborts if a buffer is left
