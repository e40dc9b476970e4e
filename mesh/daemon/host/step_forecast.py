"""The time that a step should take by its device's calibration, and how far that may be off. Pure."""

from __future__ import annotations

from typing import Final, NamedTuple

from mesh.devices.device import LocalDevice
from mesh.protocol.assignment import Assignment
from mesh.protocol.work import StepShape
from topology.model import CALIBRATED, GGML
from topology.network.nodes import GRAPH_SPLITS_S, calibration_for

#: The doubt for one row, and for more. On a Xeon, SmolLM2 in Q4_1 took 1.25 times its forecast, and IQ2 layers 1.6.
_LONE_DOUBT, _BATCH_DOUBT = 2.0, 2.5
#: What a first estimate adds to the doubt. On that Xeon it was 2.7 times too fast.
ESTIMATE_DOUBT: Final = 3.0
#: What a step may take beside its layers.
_STEP_S: Final = 0.001
#: Beyond these sizes a step depends on kernels that calibration does not time.
_MAX_ROWS, _MAX_POSITIONS = 32, 512


class Forecast(NamedTuple):
    """The seconds of a step. A healthy device takes less than `doubt` times as long."""

    seconds: float
    doubt: float


def forecast(shape: StepShape, *, shard: Assignment, local: LocalDevice, together: bool) -> Forecast | None:
    """Forecast a step of a shard; None if calibration says too little about it.

    `together` means that another shard of the same stage runs at this site.
    """
    work = shard.work
    if work is None or not work.weights or shape.rows > _MAX_ROWS or shape.positions > _MAX_POSITIONS:
        return None
    device = local.device
    figures = device.decoding.get(work.held) or calibration_for(device, work.held, work.size_bytes / work.weights)
    if figures is None or not (flops := figures.flops or device.flops.get(shard.dtype)):
        return None
    layer_s = figures.layer_s
    if shard.size > 1:
        layer_s += figures.launch_s or GRAPH_SPLITS_S
    elif shard.backend != GGML:
        layer_s += figures.launch_s  # PyTorch may have no captured graph for this step
    # Smaller weights take longer to unpack than they save in reading.
    read_bytes = max(work.size_bytes, work.weights * min(CALIBRATED.values()))
    seconds = _STEP_S + work.layers * layer_s + work.rows * figures.row_s + read_bytes / figures.bandwidth
    seconds += (shape.rows - 1) * 2 * work.weights / flops
    doubt = _LONE_DOUBT if shape.rows == 1 else _BATCH_DOUBT
    if device.preliminary or (local.is_assumed and shard.backend != GGML):
        doubt *= ESTIMATE_DOUBT
    return Forecast(seconds * (figures.together if together else 1.0), doubt)
