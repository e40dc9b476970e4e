"""Lists llama.cpp's devices, and measures its decoder layers by weight format: the workers' code, on weights of zeros.

    python -m mesh.devices.ggml --list
    python -m mesh.devices.ggml [--whole] --try DEVICE
    python -m mesh.devices.ggml [--whole] THREADS FREE_BYTES DEVICE FORMAT...

prints one line of JSON: the library's inventory, figures of `topology.snapshot.Decoding` by format, or {"error": text}
where there is no llama.cpp that fits. DEVICE is llama.cpp's name, and empty for the CPU.
`--try` prints {} if the device agrees with the CPU. With `--whole` it gets whole models, and no cut graph.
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
from mesh.devices.ggml_layers import ZeroLayers
from mesh.devices.ggml_trial import try_device
from mesh.errors import MeshError, WorkerError
from mesh.processes.orphans import end_with_parent
from mesh.processes.replies import answer
from mesh.worker.backends.ggml.inventory import inventory
from topology.snapshot import Decoding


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
