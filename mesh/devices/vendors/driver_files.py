"""Detects accelerators on Linux without any library, from drivers' device files and the PCI bus.

Only torch, JAX and llama.cpp know which of them are usable, and importing torch takes 2 s.
"""

from __future__ import annotations

import platform
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from mesh.devices.vendors import VENDORS
from mesh.devices.vendors.hardware import Vendor
from mesh.devices.vendors.rocm import vram_bytes

#: The PCI class prefixes of display controllers and processing accelerators.
_CLASSES: Final = ("0x03", "0x12")
#: The address of the graphics in Intel's processors. Most machines have it, and few want to compute on it.
_INTEL_GRAPHICS: Final = "0000:00:02."
#: The graphics in AMD's processors have no fixed address. They are known by how little memory they have of their own.
_AMD_GRAPHICS_BYTES: Final = 2 << 30


class Card(NamedTuple):
    """A physically installed GPU, usable or not. `pci_id` is empty if no PCI bus is visible."""

    vendor: Vendor
    pci_id: str
    has_driver: bool


def may_have_accelerator(root: Path = Path("/")) -> bool:
    """Whether the machine may have an accelerator: False only on Linux without any GPU or TPU driver files.

    Tests pass another file system `root`.
    """
    return bool(with_driver(root))


def with_driver(root: Path = Path("/")) -> list[Vendor]:
    """List the vendors whose driver may be loaded: outside Linux, all."""
    return [vendor for vendor in VENDORS.values() if sys.platform != "linux" or _has_driver(vendor, root)]


def cards(root: Path = Path("/")) -> list[Card]:
    """List the GPUs of known makers in this machine, usable or not, but no integrated graphics beside a card."""
    if platform.system() == "Darwin":
        return [Card(VENDORS["mps"], "", True)] if platform.machine() == "arm64" else []
    if (root / "usr/lib/wsl/lib/libcuda.so.1").exists():  # WSL shows Windows' driver, and not the card
        return [Card(VENDORS["cuda"], "", True)]
    by_number = {vendor.pci_vendor: vendor for vendor in VENDORS.values() if vendor.pci_vendor}
    found = []
    for folder in sorted((root / "sys/bus/pci/devices").glob("*")):
        try:
            kind, number = ((folder / name).read_text("ascii", "replace").strip() for name in ("class", "vendor"))
        except OSError:
            continue
        vendor = by_number.get(number)
        if (
            vendor
            and kind.startswith(_CLASSES)
            and not (vendor.kind == "xpu" and folder.name.startswith(_INTEL_GRAPHICS))
        ):
            found.append(Card(vendor, folder.name, _has_driver(vendor, root)))
    return [card for card in found if not 0 < (vram_bytes(card.pci_id, root=root) or 0) <= _AMD_GRAPHICS_BYTES] or found


def makers(found: Sequence[Card]) -> list[Vendor]:
    """List the vendors of the cards that have a driver, in the order of `VENDORS`."""
    return [each for each in VENDORS.values() if any(card.vendor is each and card.has_driver for card in found)]


def _has_driver(vendor: Vendor, root: Path) -> bool:
    return any(any((root / "dev").glob(name)) for name in vendor.driver_files)
