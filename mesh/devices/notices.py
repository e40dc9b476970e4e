"""Names the GPUs that a driver or a library's build hides, and says what to install."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from mesh.devices.vendors import VENDORS
from mesh.devices.vendors.driver_files import Card, makers
from mesh.devices.vendors.hardware import DeviceNotice, Hardware, Vendor
from mesh.worker.backends.ggml.inventory import Inventory, missing_cpu_features

LLAMA_CPP: Final = "llama.cpp"


def hidden_from_torch(
    cards: Sequence[Card], found: Sequence[Hardware], reasons: Mapping[str, str], environment: Mapping[str, str]
) -> Iterator[DeviceNotice]:
    """Yield a notice for each vendor with GPUs that are installed but invisible to PyTorch.

    `reasons` holds torch's own explanations, by kind of device. `environment` is the process's environment.
    """
    for vendor in dict.fromkeys(card.vendor for card in cards):
        own = [card for card in cards if card.vendor is vendor]
        seen = [each for each in found if each.kind == vendor.kind and each.dtypes]
        if len(seen) >= len(own):
            continue
        hidden = [card for card in own if card.pci_id not in {each.pci_id for each in seen}]
        places = ", ".join(card.pci_id for card in hidden if card.pci_id)
        what = f"{vendor.maker} GPU" + (f" at {places}" if places else "")
        if not hidden[0].has_driver:
            yield DeviceNotice(what, "its driver is not loaded", "install the driver, or give the container the GPU")
        elif vendor.visible_variable in environment:
            yield DeviceNotice(what, f"{vendor.visible_variable}={environment[vendor.visible_variable]} hides it")
        else:
            found_so = f"PyTorch does not see it: {reasons.get(vendor.kind) or 'the driver does not offer it'}"
            yield DeviceNotice(what, found_so, "for models that only PyTorch computes, see the page on hardware")


def hidden_from_ggml(cards: Sequence[Card], inventory: Inventory | None) -> Iterator[DeviceNotice]:
    """Yield a notice, with an install command, if llama.cpp lacks a backend for a GPU.

    `inventory` is None if llama.cpp is missing. Only one build can be installed, so with several vendors the command is
    for the first in `VENDORS`.
    """
    vendors = makers(cards)
    backends = set(inventory.build.backends if inventory else ())
    lacking = [each for each in vendors if not backends & {*each.ggml_backends, *VENDORS["vulkan"].ggml_backends}]
    served = [each for each in vendors if each not in lacking]
    if lacking and not served:
        names = " and ".join(each.maker for each in lacking)
        found = f"this build has no backend for the {names} GPU, so quantised models do not stay quantised there"
        yield DeviceNotice(LLAMA_CPP, found, _command(lacking[0]))
    elif lacking:
        found = f"this build has no backend for the {lacking[0].maker} GPU"
        yield DeviceNotice(LLAMA_CPP, found, "to use the GPUs of all makers, run `mesh kernels vulkan`")
    elif served and inventory and all(each.kind == "cpu" for each in inventory.devices):
        found = f"this build has {', '.join(inventory.build.backends)} and finds no GPU"
        yield DeviceNotice(LLAMA_CPP, found, f"see if the driver supports it, or {_command(served[0])}")


def slow_on_cpu(inventory: Inventory | None) -> Iterator[DeviceNotice]:
    """Yield a notice if llama.cpp's build lacks this CPU's instructions for quantised weights.

    That is the case with the wheel for Arm, and with that for x86-64 on a processor with AVX-512 or VNNI.
    """
    if inventory is not None and (missing := missing_cpu_features(inventory.build)):
        found = f"this build does not use the processor's {', '.join(missing)}, so prompts can take twice as long"
        yield DeviceNotice(LLAMA_CPP, found, "run `mesh kernels native`" if not inventory.gpus else "")


def _command(vendor: Vendor) -> str:
    return "install xllamacpp again" if vendor.maker == "apple" else "run `mesh kernels`"
