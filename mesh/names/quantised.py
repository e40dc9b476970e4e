"""Suggests a quantised file, or another site, for a checkpoint that cannot run. No I/O."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from mesh.errors import MeshError, PlanError
from mesh.names.catalog import Q4_BYTES, Q8_BYTES, catalog
from mesh.names.listing import OVERHEAD
from mesh.processes.libraries import needs_pytorch
from topology.units import format_bytes

if TYPE_CHECKING:
    from topology.snapshot import Snapshot

#: How many sites an error names.
_NAMED: Final = 3
#: The quantisations that nearly every repository has, the best first, with their bytes per weight.
_COMMON: Final = {"q8_0": Q8_BYTES, "q4_k_m": Q4_BYTES}
#: Errors cross processes as text, so these words tell the faults that a GGUF file does not have.
_CURED: Final = re.compile(r"HF_TOKEN|needs PyTorch")
_SPELLING: Final = re.compile(r": check (?:the|its) spelling(?=\.)")
_SUGGESTED: Final = re.compile(r"; or use ([\w.:-]+), a GGUF file of about [^;]+$")


def with_suggestion(error: MeshError, model: str, free_bytes: int) -> MeshError:
    """Add the best quantised file that fits `free_bytes` to the error of a resolved `model`, where that would help."""
    entry = next((each for each in catalog() if each.model == model), None)
    if entry is None:
        is_listed = any(each.gguf == model.partition(":")[0] for each in catalog())
        return type(error)(_SPELLING.sub("", str(error))) if is_listed and _SPELLING.search(str(error)) else error
    is_too_large = isinstance(error, PlanError) and entry.size_bytes() * OVERHEAD > free_bytes
    if not is_too_large and not _CURED.search(str(error)):
        return error
    text = _SPELLING.sub("", str(error))
    for quantisation, weight_bytes in _COMMON.items():
        size_bytes = entry.size_bytes(weight_bytes)
        if entry.gguf and size_bytes * OVERHEAD <= free_bytes:
            name = f"{entry.names[0]}-{quantisation}"
            return type(error)(f"{text}; or use {name}, a GGUF file of about {format_bytes(size_bytes)} that fits")
    return type(error)(text)


def with_site(error: MeshError, snapshot: Snapshot) -> MeshError:
    """Add the sites that have PyTorch to an error that it is missing. Only their devices have a speed in it."""
    sites = [site.name for site in snapshot.sites if any(device.flops for device in site.devices)]
    if not sites or needs_pytorch("") not in str(error):
        return error
    return type(error)(f"{error}; or `mesh submit` it at {' or '.join(sites[:_NAMED])}, and then ask it here")


def suggested(error: MeshError) -> str:
    """The short name that `with_suggestion` has put into an error; empty if there is none."""
    found = _SUGGESTED.search(str(error))
    return found[1] if found else ""
