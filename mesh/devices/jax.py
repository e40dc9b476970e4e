"""Measures the cost of decoder layers in JAX, by dtype, with the workers' code and arbitrary weights.

    python -m mesh.devices.jax DEVICE THREADS FREE_BYTES

prints one line of JSON: figures of `topology.snapshot.Decoding` by dtype. It is a separate process, because some
devices can be opened by only one process at a time, and a worker needs the device next.
"""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Callable
from typing import Final

from mesh.devices import stacks
from mesh.devices.calibration import Speed
from mesh.devices.vendors.hardware import Hardware
from mesh.errors import MeshError, WorkerError
from mesh.processes.interpreter import python_module
from mesh.processes.orphans import end_with_parent
from mesh.processes.replies import answer, call
from mesh.protocol.assignment import Assignment
from mesh.worker.backends.jax.stage import JaxStage
from mesh.worker.backends.jax.support import DTYPES
from mesh.worker.backends.synthetic import HEAD_DIM, Size
from topology.model import JAX
from topology.snapshot import Decoding

#: Compiling takes some seconds, and importing from a cold disk tens of them.
_TIMEOUT_S: Final = 180.0
#: A step has 3 ms of fixed overhead on an EPYC. CPU stacks are this much larger, to spread that over about twenty
#: narrow layers.
_LARGER: Final = 4


def measured(found: Hardware, threads: int = 0) -> dict[str, Decoding]:
    """Measure JAX's layer costs in a subprocess, by format such as "jax bfloat16". Empty if JAX cannot use the device.

    `threads` applies to a CPU.
    """
    command = python_module("mesh.devices.jax", found.torch_device, str(threads), str(found.free_bytes))
    try:
        by_dtype = call(command, dict[str, Decoding], _TIMEOUT_S)
    except MeshError:
        return {}
    return {f"{JAX} {name}": each for name, each in by_dtype.items()}


def alone(found: Hardware) -> Speed:
    """Measure a device that only JAX can use, such as a TPU. Raises WorkerError."""
    decoding = measured(found)
    wide = decoding.get(f"{JAX} float32")
    if wide is None:
        raise WorkerError(f"JAX computes nothing on {found.torch_device}: see if another process has opened it")
    flops = {held.removeprefix(f"{JAX} "): each.flops for held, each in decoding.items()}
    return Speed(flops, wide.bandwidth, decoding=decoding)


def figures(dtype: str, device: str, threads: int, free_bytes: int, clock: Callable[[], float]) -> Decoding | None:
    """Measure JAX's time per layer on a device, in one dtype. See `stacks.figures` for the result."""
    return stacks.figures(
        lambda size, layers: EqualLayers(size, dtype),
        free_bytes,
        clock,
        device=device,
        threads=threads,
        larger=_LARGER if device == "cpu" else 1,
    )


class EqualLayers:
    """A synthetic stack of layers for timing JAX. All have the same values, but each has its own memory."""

    def __init__(self, size: Size, dtype: str) -> None:
        heads, kv = 2 * size.kv_heads * HEAD_DIM, 2 * size.kv_heads * HEAD_DIM
        self._size, self._dtype = size, dtype
        self._matrices = {
            "qkv": (heads + kv, size.hidden),
            "out": (size.hidden, heads),
            "gate_up": (2 * size.columns, size.hidden),
            "down": (size.hidden, size.columns),
        }
        self.weights = sum(math.prod(shape) for shape in self._matrices.values())
        self.layer_bytes = self.weights * (4 if dtype == "float32" else 2)

    def load(self, assignment: Assignment) -> JaxStage:
        """Allocate the layers and return them as a JAX stage."""
        from mesh.worker.backends.jax.device import open_device

        device = open_device(assignment.device, assignment.threads)
        import jax.numpy as jnp

        from mesh.worker.backends.jax.layers import Layer, Linear
        from mesh.worker.backends.jax.weights import JaxWeights

        size, layers = self._size, assignment.end
        norm = jnp.ones(size.hidden, self._dtype, device=device)

        def layer() -> Layer:
            matrices = {
                name: Linear(jnp.full(shape, 0.001, self._dtype, device=device))
                for name, shape in self._matrices.items()
            }
            return Layer(input_norm=norm, post_norm=norm, q_norm=None, k_norm=None, **matrices)

        weights = JaxWeights(tuple(layer() for _ in range(layers)), None, None, None)
        own = assignment.changed(dtype=self._dtype, wire_dtype="float32")
        return JaxStage(own, stacks.shape(size, layers), weights, device)


def main() -> int:
    """Measure JAX's layer costs on one device in every dtype, and print them as JSON. Returns the exit code."""
    device, threads, free_bytes = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
    # As `mesh.devices.__main__`, but XLA computes on a thread of its own.
    clock = time.process_time if device == "cpu" and threads == 1 else time.perf_counter

    def work() -> dict[str, Decoding]:
        found = {name: figures(name, device, threads, free_bytes, clock) for name in DTYPES}
        return {name: each for name, each in found.items() if each is not None}

    return answer(work)


if __name__ == "__main__":
    end_with_parent()
    sys.exit(main())
