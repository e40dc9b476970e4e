"""Tests whether a device is as fast as it was calibrated. A worker does it, so the test meets what jobs would meet."""

from __future__ import annotations

import logging
from typing import Final

from mesh.daemon.host.workers import WorkerPool
from mesh.devices.device import LocalDevice
from mesh.errors import MeshError
from mesh.protocol.worker import TimeDevice
from topology.model import GGML
from topology.snapshot import Decoding

logger = logging.getLogger(__name__)

TEST_S: Final = 3.0
#: Even a first estimate has figures for this format.
_FORMAT: Final = "q4_k"


async def timed_ratio(pool: WorkerPool, local: LocalDevice, free_bytes: int, seconds: float = TEST_S) -> float | None:
    """How many times as long as by its figures a device takes now. None if it cannot be tested within `free_bytes`."""
    device = local.device
    if device.exclusive or device.whole_models:
        return None
    in_ggml = device.decoding.get(f"{GGML} {_FORMAT}")
    test = TimeDevice(
        id=0,
        epoch=(0, ""),
        device=local.torch_device,
        ggml_device=local.ggml_device,
        threads=local.threads,
        format=_FORMAT if in_ggml else "",
        free_bytes=free_bytes,
        seconds=seconds,
    )
    try:
        reply = await pool.time_device(device.name, test)
    except MeshError as error:
        logger.info("the speed of %s cannot be tested: %s", device.name, error)
        return None
    figures = in_ggml or Decoding(layer_s=0.0, row_s=0.0, bandwidth=device.memory_bandwidth)
    ratio = float(reply["step_s"] / (reply["layers"] * figures.layer_s + reply["size_bytes"] / figures.bandwidth))
    basis = "estimated" if device.preliminary else "calibrated"
    logger.info("in a test, %s takes %.1f times as long as %s", device.name, ratio, basis)
    return ratio
