"""Asks torch, JAX and llama.cpp for this machine's accelerators, and notes those that they do not see."""

from __future__ import annotations

import os
import runpy
import warnings
from collections.abc import Callable, Mapping
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from mesh.devices.ggml_process import listed
from mesh.devices.matching import merged
from mesh.devices.notices import LLAMA_CPP, hidden_from_ggml, hidden_from_torch
from mesh.devices.vendors import VENDORS
from mesh.devices.vendors.driver_files import cards, with_driver
from mesh.devices.vendors.hardware import DeviceNotice, Hardware
from mesh.devices.vendors.rocm import vram_bytes
from mesh.errors import WorkerError
from mesh.processes.libraries import has_pytorch
from mesh.worker.backends.ggml.library import BACKEND_VARIABLE, VARIABLE


def survey(load_torch: Callable[[], Any] | None, notices: list[DeviceNotice], *, has_driver: bool) -> list[Hardware]:
    """List the machine's accelerators, and append warnings for the operator to `notices`.

    PyTorch is queried only if `load_torch` is given and its build is for a driver of this machine. Unless the machine
    `has_driver` for some accelerator, llama.cpp is queried only if the operator configured a build, whose devices may
    need no driver. Raises WorkerError if torch cannot be loaded.
    """
    reasons: dict[str, str] = {}
    of_torch = accelerators(load_torch(), reasons) if load_torch and suits_a_driver(_build(), reasons) else []
    inventory, built_in = None, cards()
    if has_driver or os.environ.get(VARIABLE) or os.environ.get(BACKEND_VARIABLE):
        try:
            inventory = listed()
        except WorkerError as error:
            notices.append(DeviceNotice(LLAMA_CPP, str(error)))
    found = merged(of_torch, inventory.devices if inventory else ())
    # Where PyTorch is not installed, only a missing driver is worth a notice.
    expected = [card for card in built_in if has_pytorch() or not card.has_driver]
    notices += hidden_from_torch(expected, found, reasons, os.environ)
    notices += hidden_from_ggml(built_in, inventory)
    notices += [DeviceNotice(kind, why) for kind, why in reasons.items() if not VENDORS[kind].torch_type]
    return [
        replace(each, dedicated_bytes=vram_bytes(each.pci_id) or 0) if each.shared_memory and each.pci_id else each
        for each in found
    ]


def suits_a_driver(build: Mapping[str, Any] | None, reasons: dict[str, str]) -> bool:
    """Whether PyTorch or JAX may find an accelerator here, by PyTorch's `build`; True if that is not known.

    `reasons` is filled with the kinds of devices that the build is not for.
    """
    if build is None:
        return True
    unfit = [vendor for vendor in VENDORS.values() if vendor.torch_build and not build.get(vendor.torch_build)]
    reasons |= {vendor.kind: f"this build of torch is not for {vendor.kind}" for vendor in unfit}
    return any(vendor not in unfit and (vendor.torch_type or vendor.kind == "tpu") for vendor in with_driver())


def _build() -> Mapping[str, Any] | None:
    """The variables of `torch.version`, read without the seconds that importing torch takes."""
    spec = find_spec("torch")
    try:
        return runpy.run_path(str(Path(spec.origin).with_name("version.py"))) if spec and spec.origin else None
    except OSError, ImportError:
        return None


def accelerators(torch: Any, reasons: dict[str, str] | None = None) -> list[Hardware]:
    """List the accelerators that torch or JAX can use.

    `reasons` is filled, by device kind, with why any are missing.
    """
    found, reasons = [], {} if reasons is None else reasons
    for vendor in VENDORS.values():
        with warnings.catch_warnings(record=True) as warned:  # torch warns of a driver that is too old
            warnings.simplefilter("always")
            try:
                found += vendor.find(torch)
                warning_text = str(warned[0].message) if warned and vendor.torch_type else ""
            except (RuntimeError, WorkerError) as error:
                warning_text = str(error)
        if warning_text:
            reasons.setdefault(vendor.kind, warning_text.partition("\n")[0].partition(" Please ")[0])
    return found
