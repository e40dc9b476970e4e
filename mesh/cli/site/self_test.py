"""`mesh doctor --self-test`: runs the test of `mesh.devices.self_test`, and prints it as Markdown for a report."""

from __future__ import annotations

import platform
import sys
from collections.abc import Mapping, Sequence
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any

from mesh.cli.frame import note
from mesh.devices.device import LocalDevice
from mesh.devices.ggml_process import listed
from mesh.devices.self_test import anonymous, model_rates, self_test
from mesh.errors import WorkerError
from mesh.version import VERSION
from topology.model import CALLED
from topology.units import format_bytes


def report(devices: Sequence[LocalDevice], model: Path | None = None) -> dict[str, Any]:
    """Test each device against the CPU, and return a JSON report with results, versions and devices.

    It also times the GGUF file `model`, if one is given. The report has no host or user names.
    """
    results = []
    for result in self_test(devices):
        if sys.stderr.isatty():
            note(f"tested {result.device} with {CALLED.get(result.backend, 'PyTorch')}")
        results.append(result._asdict())
    return {
        "versions": {
            "Isthmus": VERSION,
            "system": f"{platform.system()} {platform.release()} {platform.machine()}",
            "Python": platform.python_version(),
            **{name: _version(name) for name in ("torch", "jax")},
            "llama.cpp": _llama_cpp(),
        },
        "devices": [
            {"name": each.device.name, "model": each.model, "memory_bytes": each.device.memory_bytes}
            for each in devices
        ],
        "notices": [anonymous(str(notice)) for each in devices for notice in each.notices],
        "results": results,
        "model": "" if model is None else model.name,
        "rates": [] if model is None else [each._asdict() for each in model_rates(devices, model)],
    }


def show(document: Mapping[str, Any]) -> None:
    """Print the report of `mesh doctor --self-test`."""
    print(", ".join(f"{name} {each}" for name, each in document["versions"].items() if each), end="\n\n")
    for device in document["devices"]:
        print(f"- {device['name']}: {device['model']}, {format_bytes(device['memory_bytes'])}")
    for notice in document["notices"]:
        print(f"- {notice}")
    print("\n| device | backend | weights | result | error | decoding reads | of the memory's bandwidth |")
    print("|---|---|---|---|---|---|---|")
    for each in document["results"]:
        speed, bound = each["bytes_per_s"], each["bound_bytes_per_s"]
        cells = (
            each["device"],
            CALLED.get(each["backend"], "PyTorch"),
            each["format"],
            f"FAILED: {each['failure']}".replace("|", "/") if each["failure"] else "ok",
            "" if each["error"] is None else f"{each['error']:.1e}",
            f"{speed / 1e9:.1f} GB/s" if speed else "not timed",
            f"{speed / bound:.0%} of {bound / 1e9:.1f} GB/s" if speed and bound else "",
        )
        print(f"| {' | '.join(cells)} |")
    if document.get("model"):
        _show_rates(document["model"], document["rates"])


def _show_rates(model: str, rates: Sequence[Mapping[str, Any]]) -> None:
    print(f"\nOne stream of {model}:\n\n| device | tokens/s | the bare library's | share |\n|---|---|---|---|")
    for each in rates:
        ours, bare, problem = each["tokens_per_s"], each["bare_tokens_per_s"], each["problem"].replace("|", "/")
        cells = f"not timed: {problem} | |" if problem else f"{ours:.1f} | {bare:.1f} | {ours / bare:.0%}"
        print(f"| {each['device']} | {cells} |")


def _version(package: str) -> str:
    try:
        return version(package)
    except PackageNotFoundError:
        return ""


def _llama_cpp() -> str:
    try:
        build = listed().build
    except WorkerError:
        return "none"
    return f"{build.release} ({' '.join(build.backends)})"
