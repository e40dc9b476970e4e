"""Measures the cost of decoder layers in llama.cpp and JAX, by weight format, with the workers' code.

Two stacks of llama-style layers are timed in each format, a narrow and a wide one, each larger than the caches. Their
difference gives the cost per byte, and the remainder the fixed cost per layer.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

import numpy as np

from mesh.devices.calibration import RunTimer
from mesh.protocol.assignment import Assignment
from mesh.worker.backends.contract import Backend, BatchSlice
from mesh.worker.backends.synthetic import (
    ACCELERATOR_BYTES,
    ACCELERATOR_NARROW,
    ACCELERATOR_WIDE,
    CPU_BYTES,
    HEAD_DIM,
    NARROW,
    WIDE,
    Size,
    middle_stage,
)
from mesh.worker.loader.llama import Shape
from topology.network.nodes import MAX_MEMORY_BANDWIDTH
from topology.snapshot import Decoding

_MAX_LAYERS, _FEW_LAYERS = 48, 2
#: Rows of the prompt that is measured, and the layers it goes through.
_ROWS, _PROMPT_LAYERS = 128, 4
_POSITION: Final = 16
#: The time budget for timing one stack.
_BUDGET_S: Final = 0.04
#: The minimum fraction of a wide layer's time that is attributed to its additional bytes.
_MIN_GAP: Final = 0.2


def shape(size: Size, layers: int) -> Shape:
    """Describe a synthetic model that has `layers` identical test layers of this size."""
    return Shape(
        layers=layers,
        hidden=size.hidden,
        heads=2 * size.kv_heads,
        kv_heads=size.kv_heads,
        head_dim=HEAD_DIM,
        intermediate=size.columns,
        vocab=1,
        eps=1e-5,
        qk_norm=False,
        rope=(("rope_theta", 1e4), ("rope_type", "default")),
        windows=(None,) * layers,
    )


class Stack(Protocol):
    """A synthetic stack of identical layers with arbitrary weights, for timing a backend."""

    @property
    def layer_bytes(self) -> int:
        """Bytes of one layer."""

    @property
    def weights(self) -> int:
        """The number of weights in one layer."""

    def load(self, assignment: Assignment) -> Backend:
        """Load the layers as a stage of the backend."""


def figures(
    make: Callable[[Size, int], Stack],
    free_bytes: int,
    clock: Callable[[], float],
    *,
    device: str = "cpu",
    threads: int = 1,
    larger: int = 1,
    ggml_device: str = "",
    small: bool = False,
) -> Decoding | None:
    """Measure a backend's layer costs in one format; None if a layer needs more than a quarter of `free_bytes`.

    `make(size, layers)` builds a stack. `larger` multiplies the stack size, which dilutes the per-step overhead that is
    attributed to the layers. `device` is torch's name for the device, `ggml_device` llama.cpp's. `small`
    is for a backend that compiles each stack, in a time that grows with its size.
    """
    sizes, times = [], []
    on_cpu = small or (device == "cpu" and not ggml_device)
    wanted = larger * (CPU_BYTES if on_cpu else ACCELERATOR_BYTES)
    narrow, wide = (NARROW, WIDE) if on_cpu else (ACCELERATOR_NARROW, ACCELERATOR_WIDE)
    if not on_cpu and make(wide, 1).layer_bytes > free_bytes // 4:
        narrow, wide = NARROW, WIDE
    for size in (narrow, wide):
        layer = make(size, 1).layer_bytes
        count = min(max(wanted // layer, 1), _FEW_LAYERS if small else _MAX_LAYERS, free_bytes // 4 // layer)
        if not count:
            return None
        stage = make(size, count).load(middle_stage(count, device, threads, ggml_device))
        sizes.append(layer)
        times.append(step_s(stage, 1, clock) / count)
    # If wide layers are barely slower, the device is call-bound or was disturbed, and the difference is noise.
    bandwidth = min((sizes[1] - sizes[0]) / max(times[1] - times[0], _MIN_GAP * times[1], 1e-12), MAX_MEMORY_BANDWIDTH)
    size, count = (narrow, _FEW_LAYERS if small else _PROMPT_LAYERS) if on_cpu else (wide, 1)
    prompt = make(size, count)
    prompt_s = step_s(prompt.load(middle_stage(count, device, threads, ggml_device)), _ROWS, clock)
    return Decoding(
        layer_s=max(times[0] - sizes[0] / bandwidth, 0.0),
        row_s=0.0,
        bandwidth=bandwidth,
        flops=2.0 * prompt.weights * _ROWS * count / prompt_s,
    )


def step_s(stage: Backend, rows: int, clock: Callable[[], float]) -> float:
    """Time one step of `rows` tokens through all layers of a stage, then close the stage. A first stage reads the
    tokens, and any other the states.
    """
    states = np.full((rows, stage.hidden), 0.1, np.float32).data.cast("B")
    at = _POSITION if rows == 1 else 0
    for position in range(at):
        stage.forward([BatchSlice(0, position, 1)], tokens=[0], states=states)
    try:
        return RunTimer(clock, lambda: None).typical_s(
            lambda: stage.forward([BatchSlice(0, at, rows, 1)], tokens=[0] * rows, states=states), budget_s=_BUDGET_S
        )
    finally:
        stage.close()
