"""Lists llama.cpp's devices, and measures its decoder layers by weight format: the workers' code, on weights of zeros.

    python -m mesh.devices.ggml --list
    python -m mesh.devices.ggml THREADS FREE_BYTES DEVICE FORMAT...

prints one line of JSON: the library's inventory, figures of `topology.snapshot.Decoding` by format, or {"error": text}
where there is no llama.cpp that fits. DEVICE is llama.cpp's name, and empty for the CPU. `ggml_process` calls this.
"""

from __future__ import annotations

import json
import math
import os
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import Any

from mesh.devices import stacks
from mesh.devices.stacks import HEAD_DIM, Size
from mesh.errors import MeshError
from mesh.processes.orphans import end_with_parent
from mesh.protocol.assignment import Assignment
from mesh.worker.backends.ggml.context import Context
from mesh.worker.backends.ggml.files.slices import cut
from mesh.worker.backends.ggml.files.tensors import Tensor
from mesh.worker.backends.ggml.inventory import inventory
from mesh.worker.backends.ggml.library import library
from mesh.worker.backends.ggml.stage import GgmlStage
from topology.snapshot import Decoding


def figures(
    format: str, threads: int, free_bytes: int, clock: Callable[[], float], ggml_device: str = ""
) -> Decoding | None:
    """Measure llama.cpp's time per layer on a device, in one weight format. See `stacks.figures` for the result."""
    make = partial(ZeroLayers, format=format)
    return stacks.figures(make, free_bytes, clock, threads=threads, ggml_device=ggml_device)


class ZeroLayers:
    """A synthetic model of identical all-zero layers with GGUF tensor names, for timing llama.cpp.

    Implements `mesh.worker.backends.ggml.files.slices.Model`.
    """

    def __init__(self, size: Size, layers: int, format: str) -> None:
        hidden, kv_heads, columns = size
        heads, kv = 2 * kv_heads * HEAD_DIM, kv_heads * HEAD_DIM
        self.layers = layers
        self._kind = {"float32": "F32", "bfloat16": "BF16", "float16": "F16"}.get(format, format.upper())
        one = {
            "attn_norm": (hidden,),
            "attn_q": (heads, hidden),
            "attn_k": (kv, hidden),
            "attn_v": (kv, hidden),
            "attn_output": (hidden, heads),
            "ffn_norm": (hidden,),
            "ffn_gate": (columns, hidden),
            "ffn_up": (columns, hidden),
            "ffn_down": (hidden, columns),
        }
        self.weights = sum(math.prod(each) for each in one.values())
        self.shapes: dict[str, tuple[int, ...]] = {"token_embd.weight": (32, hidden), "output_norm.weight": (hidden,)}
        blocks = layers + 2  # a middle stage lies between two layers that it does not hold
        self.shapes |= {f"blk.{layer}.{name}.weight": each for layer in range(blocks) for name, each in one.items()}
        settings = {
            "block_count": blocks,
            "context_length": 2048,
            "embedding_length": hidden,
            "feed_forward_length": columns,
            "attention.head_count": 2 * kv_heads,
            "attention.head_count_kv": kv_heads,
            "attention.layer_norm_rms_epsilon": 1e-5,
            "rope.dimension_count": HEAD_DIM,
        }
        self.settings: Mapping[str, Any] = {
            "general.architecture": "llama",
            **{f"llama.{key}": value for key, value in settings.items()},
        }

    @property
    def layer_bytes(self) -> int:
        """Bytes of one layer."""
        return sum(self.tensor(name, name).nbytes for name in self.shapes if name.startswith("blk.0."))

    def tensor(self, name: str, called: str) -> Tensor:
        """An all-zero tensor with the shape of the weight `name`, under the name `called`."""

        def read(_: int, into: memoryview) -> None:
            into[:] = bytes(len(into))

        shape = self.shapes[name]
        return Tensor(called, shape, self._kind if len(shape) > 1 else "F32", read)

    def close(self) -> None:
        """Do nothing: this model has no open files."""

    def load(self, assignment: Assignment) -> GgmlStage:
        """Load the layers as a llama.cpp stage."""
        assignment = replace(assignment, start=assignment.start + 1, end=assignment.end + 1)
        held = cut(self, assignment)
        return GgmlStage(assignment, held, Context(library(), held, assignment, lambda done, total: None))


def _measure(arguments: Sequence[str]) -> dict[str, Any]:
    threads, free_bytes, (device, *formats) = int(arguments[0]), int(arguments[1]), arguments[2:]
    clock = time.thread_time if threads == 1 and not device else time.perf_counter  # as `mesh.devices.__main__`
    found = {name: figures(name, threads, free_bytes, clock, device) for name in formats}
    return {name: asdict(each) for name, each in found.items() if each is not None}


def main() -> int:
    """List llama.cpp's devices (`--list`) or measure its speed on one, and print the result or the error as JSON."""
    try:
        document = inventory().to_dict() if sys.argv[1] == "--list" else _measure(sys.argv[1:])
    except (MeshError, MemoryError, RuntimeError) as error:
        document = {"error": str(error)}
    print(json.dumps(document), flush=True)
    return 0


if __name__ == "__main__":
    end_with_parent()
    os._exit(main())  # at a normal exit, llama.cpp's Metal backend aborts if a buffer is left
