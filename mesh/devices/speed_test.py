"""Times a device for some seconds in a process of its own, to tell whether it is as fast as it was calibrated."""

from __future__ import annotations

import json
import subprocess
import tempfile
from contextlib import suppress
from typing import Any, Final

import trio

from mesh.devices.device import LocalDevice
from mesh.errors import MeshError
from mesh.processes.interpreter import python_module
from mesh.processes.replies import reply_of
from mesh.protocol.work import DecodingWork
from topology.constraints import PYTORCH
from topology.model import CALIBRATED, GGML

_TIMEOUT_S: Final = 120.0
#: About the weights and the output rows of the layers that the test times, which are those of a 7B model.
_LAYER_WEIGHTS, _LAYER_ROWS = 2e8, 4e4
#: The backends and formats to test with, by the name of their calibration. llama.cpp is first, as it starts quickly.
_FORMATS: Final = {f"{GGML} q8_0": (GGML, "q8_0"), "float32": (PYTORCH, "float32")}


async def tested_slowdown(local: LocalDevice, free_bytes: int) -> float | None:
    """How many times as long as calibrated a device takes now. None if it cannot be tested within `free_bytes`."""
    from mesh.devices.self_test import ProbeRequest  # most daemons never test a device

    held = next((name for name in _FORMATS if name in local.device.decoding), None)
    # A first estimate is timed in another way, so that a healthy device might never pass.
    if (
        held is None
        or local.device.preliminary
        or local.device.exclusive
        or local.device.whole_models
        or not free_bytes
    ):
        return None
    backend, weights = _FORMATS[held]
    ggml_device = local.ggml_device if backend == GGML else ""
    with (
        suppress(OSError, MeshError),
        tempfile.TemporaryDirectory(prefix="isthmus-speed-test-") as folder,
        trio.move_on_after(_TIMEOUT_S),
    ):
        request = ProbeRequest(folder, backend, weights, local.torch_device, ggml_device, local.threads, free_bytes)
        done = await trio.run_process(
            python_module("mesh.devices.probe", json.dumps(request)),
            stdin=subprocess.DEVNULL,
            capture_stdout=True,
            capture_stderr=True,
            check=False,
        )
        if bytes_per_s := reply_of(done, dict[str, Any])["bytes_per_s"]:
            layer = DecodingWork(layers=1, rows=_LAYER_ROWS, size_bytes=_LAYER_WEIGHTS * CALIBRATED[weights])
            return layer.size_bytes / float(bytes_per_s) / layer.seconds(local.device.decoding[held])
    return None
