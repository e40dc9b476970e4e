"""Runs `mesh.devices.ggml` as a subprocess, because a llama.cpp built for other hardware may crash on load."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from mesh.errors import WorkerError
from mesh.processes.interpreter import python_module
from mesh.processes.replies import NoReply, NoReplyInTime, call
from mesh.worker.backends.ggml.inventory import Inventory
from mesh.worker.backends.ggml.library import VARIABLE
from topology.model import CALIBRATED, GGML
from topology.snapshot import Decoding

#: A GPU's driver may compile kernels at their first use.
_TIMEOUT_S: Final = 180.0
_TIMED_OUT: Final = "llama.cpp took more than"


def listed(build: Path | None = None) -> Inventory:
    """List the devices of this machine's llama.cpp, or of another `build`, in a subprocess. Raises WorkerError."""
    return _call(Inventory, "listing its devices", "--list", build=build)


def sampled(build: Path | None = None) -> dict[str, list[list[float]]]:
    """Compute `mesh.devices.ggml_trial.sample_logits` in a subprocess, as `listed` does. Raises WorkerError."""
    return _call(dict[str, list[list[float]]], "computing tiny models", "--sample", build=build)


def needs_whole_models(ggml_device: str) -> bool:
    """Try in subprocesses whether an accelerator computes whole models only. Raises WorkerError if not even those."""
    try:
        _call(object, "trying a part of a model", "--try", ggml_device, build=None)
    except WorkerError as error:
        if timed_out(str(error)):
            raise
        _call(object, "trying a model", "--whole", "--try", ggml_device, build=None)
        return True
    return False


def measured(
    threads: int,
    free_bytes: int,
    ggml_device: str = "",
    formats: Iterable[str] = CALIBRATED,
    build: Path | None = None,
    *,
    whole: bool = False,
) -> tuple[dict[str, Decoding], str]:
    """Measure llama.cpp's layer costs in a subprocess. Returns them by format, such as "ggml q8_0", and any error text.

    `ggml_device` is llama.cpp's name for an accelerator, and empty for the CPU. `whole` measures whole models. With
    all calibrated formats, an accelerator's stops for all-reduces are measured too.
    """
    try:
        document = _call(
            dict[str, Decoding],
            "measuring",
            *["--whole"] * whole,
            str(threads),
            str(free_bytes),
            ggml_device,
            *formats,
            build=build,
        )
    except WorkerError as error:
        return {}, str(error)
    if ggml_device and not whole and formats == CALIBRATED:
        with suppress(WorkerError):  # a backend that fails as a shard still serves whole layers
            if stops_s := _call(dict[str, float], "timing a shard", "--stops", ggml_device, build=build)["seconds"]:
                document = {name: replace(each, launch_s=each.layer_s + stops_s) for name, each in document.items()}
    return {f"{GGML} {name}": each for name, each in document.items()}, ""


def group_sums(gpus: Iterable[str]) -> tuple[float, float]:
    """Measure `mesh.devices.ggml.group_sums` in a subprocess. Raises WorkerError, also after a crash or a hang."""
    return _call(tuple[float, float], "timing a group", "--group", *gpus, build=None)


def timed_out(error: str) -> bool:
    """Whether an error text of `measured` may only mean that the machine was busy."""
    return error.startswith(_TIMED_OUT)


def _call[T](result: type[T], doing: str, *arguments: str, build: Path | None) -> T:
    command = python_module("mesh.devices.ggml", *arguments)
    env = None if build is None else {**os.environ, VARIABLE: str(build)}
    try:
        return call(command, result, _TIMEOUT_S, env)
    except NoReplyInTime:
        raise WorkerError(f"{_TIMED_OUT} {_TIMEOUT_S:.0f} s for {doing}") from None
    except NoReply as error:
        raise WorkerError(f"while {doing}, llama.cpp's process {error}: name another build") from None
