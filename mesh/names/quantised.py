"""Adds the ways out to the error of a model that cannot run: other weights of it, a file, a hub, a site. No I/O.

Other weights are only ever named. They run if the user asks for them.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import TYPE_CHECKING, Final

from mesh.errors import MeshError, PlanError
from mesh.names.catalog import Q4, Q8, CatalogEntry, catalog
from mesh.names.forms import repository_of
from mesh.names.listing import OVERHEAD
from mesh.processes.libraries import has_pytorch, needs_pytorch
from topology.units import format_bytes

if TYPE_CHECKING:
    from topology.snapshot import Snapshot

#: How many sites an error names.
_NAMED: Final = 3
#: Errors cross processes as text, so these words tell that a hub withholds a repository.
_REFUSED: Final = re.compile(r"HF_TOKEN|check (?:the|its) spelling|lists no files")
_SPELLING: Final = re.compile(r": check (?:the|its) spelling(?=\.|$)")
#: The catalog's GGUF repositories are public, so no token opens one that a mirror withholds.
_ACCESS: Final = re.compile(r"\. If it is (?:gated or )?private, .*")
_ELSEWHERE: Final = "give the path of a .gguf file or a model's folder, or set HF_ENDPOINT to another hub at the peer"
_SUGGESTED: Final = re.compile(r"; or use ([\w.:-]+), a GGUF file of about [^;]+$")


def refused_repository(error: MeshError, model: str) -> str:
    """The catalog's repository that the hub withholds, by the error of a resolved `model`; empty for other errors."""
    repository = repository_of(model)
    is_listed = repository and any(repository in (each.model, each.gguf) for each in catalog())
    return repository if is_listed and _REFUSED.search(str(error)) else ""


def with_suggestion(error: MeshError, model: str, free_bytes: float, refused: Collection[str] = ()) -> MeshError:
    """Add the ways out to the error of a resolved `model` of the catalog. If it cannot fit, that comes first.

    Only weights that fit `free_bytes` are named, and none of the repositories that the hub has `refused` before.
    """
    repository, _, quantisation = model.partition(":")
    entry = next((each for each in catalog() if model == each.model or repository == each.gguf != ""), None)
    if entry is None:
        return error
    is_checkpoint, is_refused = model == entry.model, bool(refused_repository(error, model))
    size_bytes = entry.size_bytes() if is_checkpoint else entry.quantised_bytes(quantisation)
    is_too_large = size_bytes * OVERHEAD > free_bytes
    is_planned = isinstance(error, PlanError)
    if not (is_refused or needs_pytorch("") in str(error) or (is_planned and is_too_large)):
        return error
    text, name = _SPELLING.sub("", str(error)), entry.names[0] if is_checkpoint else entry.name_as(quantisation)
    refused = {*refused, *([repository] if is_refused else [])}
    ways = [
        _checkpoint(entry, model, free_bytes) if entry.model not in refused else "",
        _ELSEWHERE if is_refused and not is_too_large else "",
        _gguf_file(entry, model, free_bytes) if entry.gguf and entry.gguf not in refused else "",
    ]
    first = "; or "
    if is_refused and not is_checkpoint:
        about = f" of about {format_bytes(size_bytes)}" if size_bytes else ""
        text = f"{name} is a third party's file{about}, and {_ACCESS.sub('', text)}"
        first = ". Instead, " if any(ways[:2]) else first
    if is_too_large and not is_planned:  # the planner has exact figures
        text = f"{_shortfall(entry, name, size_bytes, free_bytes)}. Besides, {text}"
    return type(error)(text + first + "; or ".join(filter(None, ways)) if any(ways) else text)


def _shortfall(entry: CatalogEntry, name: str, size_bytes: int, free_bytes: float) -> str:
    """Say how much memory is missing for a model, and for its Q4_K_M file if that is too large as well."""
    missing = format_bytes(round(size_bytes * OVERHEAD - free_bytes))
    text = f"{name} does not fit: it has about {format_bytes(size_bytes)}, the sites have "
    text += f"{format_bytes(round(free_bytes))} free, and with its caches {missing} are missing"
    least_bytes = entry.quantised_bytes(Q4)
    if entry.gguf and least_bytes < size_bytes and least_bytes * OVERHEAD > free_bytes:
        missing = format_bytes(round(least_bytes * OVERHEAD - free_bytes))
        text += f" ({missing} for {entry.name_as(Q4)}, of about {format_bytes(least_bytes)})"
    return f"{text}; add a site, or see what fits with `mesh list`"


def _checkpoint(entry: CatalogEntry, model: str, free_bytes: float) -> str:
    """Advice to use the makers' checkpoint, as it is or quantised on loading; empty if that would not run."""
    advice = f"use {entry.names[0]}, the makers' checkpoint of about {format_bytes(entry.size_bytes())}"
    if entry.size_bytes() * OVERHEAD <= free_bytes:
        return advice if model != entry.model and (has_pytorch() or not entry.pytorch) else ""
    held_bytes = entry.quantised_bytes(Q8)
    if entry.pytorch or held_bytes * OVERHEAD > free_bytes:
        return ""
    return f"{advice}, with the constraint formats={Q8}, which holds it in {format_bytes(held_bytes)}"


def _gguf_file(entry: CatalogEntry, model: str, free_bytes: float) -> str:
    """Advice to use the best GGUF file that fits; empty if there is none, or if that is `model`."""
    best = next((each for each in (Q8, Q4) if entry.quantised_bytes(each) * OVERHEAD <= free_bytes), "")
    if not best or model.casefold() == f"{entry.gguf}:{best}".casefold():
        return ""
    return f"use {entry.name_as(best)}, a GGUF file of about {format_bytes(entry.quantised_bytes(best))} that fits"


def with_site(error: MeshError, snapshot: Snapshot) -> MeshError:
    """Add the sites that have PyTorch to an error that it is missing. Only their devices have a speed in it."""
    sites = [site.name for site in snapshot.sites if any(device.flops for device in site.devices)]
    if not sites or needs_pytorch("") not in str(error):
        return error
    return type(error)(f"{error}; or `mesh submit` it at {' or '.join(sites[:_NAMED])}, and then ask it here")


def suggested(error: MeshError) -> str:
    """The short name of the GGUF file that `with_suggestion` has put into an error; empty if there is none."""
    found = _SUGGESTED.search(str(error))
    return found[1] if found else ""
