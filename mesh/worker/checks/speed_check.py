"""Times a device on the synthetic weights that calibrated it. `mesh.daemon.host.speed_test` judges the result."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from typing import Final

from mesh.errors import WorkerError
from mesh.protocol.worker import TimeDevice
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.backends.synthetic import ACCELERATOR_BYTES, ACCELERATOR_WIDE, CPU_BYTES, WIDE, middle_stage

#: The length of a row of PyTorch's weights, and their size, as in `mesh.devices.calibration`.
_COLUMNS: Final = 2048
_TORCH_CPU_BYTES, _TORCH_ACCELERATOR_BYTES = 2**28, 2**30
_FLOAT_BYTES: Final = 4


def time_device(command: TimeDevice, clock: Callable[[], float]) -> dict[str, object]:
    """Return the reply to the command. Raises WorkerError if half of the free memory holds no layer."""
    return _in_ggml(command, clock) if command.format else _in_pytorch(command, clock)


def _in_ggml(command: TimeDevice, clock: Callable[[], float]) -> dict[str, object]:
    from mesh.worker.backends.ggml.zero_layers import ZeroLayers

    size, wanted_bytes = (ACCELERATOR_WIDE, ACCELERATOR_BYTES) if command.ggml_device else (WIDE, CPU_BYTES)
    layer_bytes = ZeroLayers(size, 1, command.format).layer_bytes
    layers = _fitting(command, wanted_bytes, layer_bytes)
    assignment = middle_stage(layers, "cpu", command.threads, command.ggml_device)
    states = memoryview(bytearray(_FLOAT_BYTES * size.hidden))
    with closing(ZeroLayers(size, layers, command.format).load(assignment)) as stage:
        step_s = _mean_s(lambda: stage.forward([BatchSlice(0, 0, 1)], states=states), command.seconds, clock)
    return {"layers": layers, "size_bytes": layers * layer_bytes, "step_s": step_s}


def _in_pytorch(command: TimeDevice, clock: Callable[[], float]) -> dict[str, object]:
    import torch

    torch.set_num_threads(command.threads)
    wanted_bytes = _TORCH_CPU_BYTES if command.device == "cpu" else _TORCH_ACCELERATOR_BYTES
    squares = _fitting(command, wanted_bytes, _FLOAT_BYTES * _COLUMNS**2)
    weights = torch.ones(squares * _COLUMNS, _COLUMNS, device=command.device)
    row = torch.ones(1, _COLUMNS, device=command.device)
    # Reading a value waits for an accelerator.
    step_s = _mean_s(lambda: float(torch.nn.functional.linear(row, weights)[0, 0]), command.seconds, clock)
    return {"layers": 0, "size_bytes": weights.nbytes, "step_s": step_s}


def _fitting(command: TimeDevice, wanted_bytes: int, layer_bytes: int) -> int:
    if count := min(wanted_bytes, command.free_bytes // 2) // layer_bytes:
        return count
    raise WorkerError("too little memory is free for a test")


def _mean_s(step: Callable[[], object], seconds: float, clock: Callable[[], float]) -> float:
    """The mean time of a step. Calibration takes the quickest ones, which would miss the turns of another program."""
    step()  # loads kernels and touches pages
    began_s = clock()
    steps = 0
    while (passed_s := clock() - began_s) < seconds or not steps:
        step()
        steps += 1
    return passed_s / steps
