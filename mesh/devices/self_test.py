"""Checks that each backend computes correctly on each device, and how fast: `mesh doctor --self-test`."""

from __future__ import annotations

import json
import math
import os
import tempfile
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from mesh.devices.device import LocalDevice
from mesh.errors import ModelError, WorkerError
from mesh.models.gguf_parts import parts
from mesh.models.gguf_pooling import is_gguf_encoder
from mesh.processes.interpreter import python_module
from mesh.processes.libraries import has_pytorch
from mesh.processes.replies import NoReply, call
from topology.constraints import PYTORCH
from topology.model import GGML, JAX

#: The largest accepted error of the logits by format, as RMS error over the reference's RMS. Each is a few times the
#: rounding error. A broken kernel gives about 1.
TOLERANCES: Final = {"float32": 0.01, "bfloat16": 0.05, "q8_0": 0.08}
#: A driver may compile kernels at their first use.
_TIMEOUT_S: Final = 600.0


class ProbeRequest(NamedTuple):
    """The arguments for the subprocess (`mesh.devices.probe`) that self-tests one backend on one device."""

    #: The folder of the tiny model, which the first probe writes; for `mesh.devices.model_probe` a GGUF file.
    model: str
    backend: str
    format: str
    torch_device: str = "cpu"
    ggml_device: str = ""
    threads: int = 1
    #: The device's free memory, of which timing may use half; 0 skips timing.
    free_bytes: int = 0


class ProbeResult(NamedTuple):
    """The self-test's result for one backend on one device."""

    device: str
    backend: str
    format: str
    #: Why it failed; empty if it passed.
    failure: str
    #: The relative error of its logits against the CPU's in float32; None if it gave none.
    error: float | None = None
    #: Bytes of weights that it read a second while decoding; None where it was not timed.
    bytes_per_s: float | None = None
    #: The memory bandwidth that discovery measured for the device, in bytes/s; None for an emulated device.
    bound_bytes_per_s: float | None = None


class ModelRate(NamedTuple):
    """One stream's tokens a second with a user's model on one device: in a worker, and in the bare library."""

    device: str
    #: Why there are no rates; empty if there are.
    problem: str = ""
    tokens_per_s: float | None = None
    bare_tokens_per_s: float | None = None


def _probe(request: ProbeRequest, module: str = "mesh.devices.probe") -> dict[str, Any]:
    command = python_module(module, json.dumps(request))
    try:
        return call(command, dict[str, Any], _TIMEOUT_S)
    except WorkerError as error:
        return {"error": f"its process {error}" if isinstance(error, NoReply) else str(error)}


_model_probe: Final = partial(_probe, module="mesh.devices.model_probe")


def self_test(
    devices: Sequence[LocalDevice], probe: Callable[[ProbeRequest], dict[str, Any]] = _probe
) -> Iterator[ProbeResult]:
    """Test every backend on every device and yield the results. Raises WorkerError if the CPU reference fails."""
    with tempfile.TemporaryDirectory(prefix="isthmus-self-test-") as folder:
        reference = probe(ProbeRequest(folder, PYTORCH if has_pytorch() else GGML, "float32"))
        if "error" in reference:
            raise WorkerError(f"the CPU does not compute the test model: {reference['error']}")
        for local in devices:
            emulated = local.device.vendor == "software"
            free_bytes, bound = (0, None) if emulated else (local.device.free_bytes, local.device.memory_bandwidth)
            for backend, format in _backends(local):
                ggml_device = local.ggml_device if backend == GGML else ""
                found = probe(
                    ProbeRequest(folder, backend, format, local.torch_device, ggml_device, local.threads, free_bytes)
                )
                if "error" in found:
                    yield ProbeResult(local.device.name, backend, format, anonymous(found["error"], Path(folder)))
                    continue
                error = math.dist(found["logits"], reference["logits"]) / math.hypot(*reference["logits"])
                failure = "" if error <= TOLERANCES[format] else "its logits differ from the CPU's"
                figures = error if math.isfinite(error) else None, found["bytes_per_s"], bound
                yield ProbeResult(local.device.name, backend, format, failure, *figures)


def check_model(model: Path) -> None:
    """Raise ModelError unless `model` is a GGUF file that generates text."""
    if not os.path.isfile(model):  # noqa: PTH113 - `Path.is_file` raises for a folder that may not be read
        raise ModelError(f"no GGUF file at {model}")
    if is_gguf_encoder(parts(model)[0].fields):
        raise ModelError(f"{model} generates no text: name a chat model")


def model_rates(
    devices: Sequence[LocalDevice],
    model: Path,
    probe: Callable[[ProbeRequest], dict[str, Any]] = _model_probe,
) -> Iterator[ModelRate]:
    """Time a GGUF file on each device that llama.cpp reaches and that is not emulated."""
    for local in devices:
        if GGML in dict(_backends(local)) and local.device.vendor != "software":
            where = local.torch_device, local.ggml_device, local.threads, max(1, local.device.free_bytes)
            found = probe(ProbeRequest(str(model.absolute()), GGML, "", *where))
            yield ModelRate(local.device.name, anonymous(found.pop("error", ""), model.absolute().parent), **found)


def anonymous(text: str, *folders: Path) -> str:
    """Return a message without the `folders` and the home folder, whose paths may name the user."""
    for folder in (*folders, Path.home()):
        text = text.replace(f"{folder}{os.sep}", f"...{os.sep}")
    return text


def _backends(local: LocalDevice) -> Iterator[tuple[str, str]]:
    """Each backend of a device, with the format in which models usually run there."""
    device = local.device
    dtype = "bfloat16" if "bfloat16" in device.flops and device.kind != "cpu" else "float32"
    if device.flops and device.kind != "tpu":
        yield PYTORCH, dtype
    if local.ggml_device or any(held.startswith(f"{GGML} ") for held in device.decoding):
        yield GGML, "q8_0"
    if any(held.startswith(f"{JAX} ") for held in device.decoding):
        yield JAX, dtype
