"""What a peer does for the sake of other releases: peers of 0.2, and clients from 0.1.0 on. Pure.

A peer of 0.1.0 is only told to upgrade. `topology.compat` keeps the planner's documents readable for earlier clients.
Other modules only ask whether a site has a feature.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Final

from mesh.errors import RequestError
from mesh.models.blocks.manifest import Manifest
from mesh.models.files import POOLING_DEFAULTS
from mesh.models.gguf_names import PROJECTOR, is_projector
from mesh.models.vision.projector import OUTLINES
from mesh.version import BY_WAY_OF, THIS_RELEASE, UNVERSIONED, Release
from topology.constraints import DEFAULT_CODE, LOSSLESS, Constraints
from topology.plan import Plan
from topology.snapshot import Site, Snapshot

#: The first protocol whose peers know trust marks.
MARKS_PROTOCOL: Final = 4
#: What a training's stages use in place of `DEFAULT_CODE`, which 0.2 lacks.
TRAINING_CODE: Final = "int8"
#: The former names by which a peer of 0.2 asks a node to run a module.
MODULE_ALIASES: Final = {"mesh.runtime.worker": "mesh.worker.process"}


def releases(published: Mapping[str, Any], loads: Mapping[str, Any]) -> dict[str, Release]:
    """The releases of sites, from their gossip entries `release` and `load`. A site that has not told yet is absent.

    A peer of 0.1.0 publishes no release, and a load without "lent". That of a later peer may arrive before its release.
    """
    first = {site: UNVERSIONED for site, load in loads.items() if not (isinstance(load, Mapping) and "lent" in load)}
    return first | {site: Release.read(entry) for site, entry in published.items()}


def with_abilities(site: Site, capabilities: Mapping[str, Any]) -> Site:
    """Return `site` with what its gossip entry `capabilities` says that it can do, and a site of 0.2 cannot."""
    shards, encodes = (capabilities.get(key) is True for key in ("ggml_shards", "encodes"))
    return replace(site, ggml_shards=shards, lossless=not encodes)


def unable_to_own(snapshot: Snapshot, submitted: Mapping[str, Any], plan: Plan | None) -> set[str]:
    """The sites of 0.2, if they would refuse a job's `submitted` constraints or drop part of its plan; else none."""
    new_codes = {LOSSLESS, DEFAULT_CODE} & set(Constraints.parse(submitted).codes)
    if submitted.keys() & {"disk_cache", "max_replicas", "adapters"} or new_codes or is_new_plan(plan):
        return {site.name for site in snapshot.sites if not site.ggml_shards}
    return set()


def without_marks(snapshot: Snapshot, release: Callable[[str], Release]) -> set[str]:
    """The sites of 0.3 and before, to which every site counts as trusted."""
    return {site.name for site in snapshot.sites if release(site.name).newest < MARKS_PROTOCOL}


def is_new_plan(plan: Plan | None) -> bool:
    """Whether a site of 0.2 would drop part of a plan, or could not open its model."""
    return plan is not None and (plan.has_ggml_shards or plan.model.protocol > 2)


def plan_indices(plan: Plan) -> tuple[str, ...]:
    """The indices by which a client may name a plan. One of 0.1.0 computes the index from the whole context."""
    return plan.index, replace(plan, elastic=None).index


def check_protocol(protocol: int | None, *, files_only: bool) -> None:
    """Raise RequestError unless this release speaks the `protocol` that an assignment names.

    An owner of 0.1.0 names none. One of 0.2 names protocol 1 where it only asks a site to fetch files.
    """
    if protocol is None:
        raise RequestError(f"this site runs {THIS_RELEASE}, and the job's owner {UNVERSIONED}: upgrade it{BY_WAY_OF}")
    if not (THIS_RELEASE.speaks(protocol) or (files_only and protocol == UNVERSIONED.newest)):
        raise RequestError(f"the ring speaks protocol {protocol}, and this site runs {THIS_RELEASE}")


def former_manifest(manifest: Manifest) -> Manifest | None:
    """The manifest that release 0.2 makes of the same model, without pooling defaults and projector; None if equal.

    Stored jobs, peers of that release and `root:` names still ask for its root hash.
    """
    later = (POOLING_DEFAULTS, *OUTLINES)
    files = tuple(file for file in manifest.files if file.name not in later and not is_projector(file.name))
    tensors = tuple(tensor for tensor in manifest.tensors if tensor.name != PROJECTOR)
    return replace(manifest, files=files, tensors=tensors) if 0 < len(files) < len(manifest.files) else None


def has_rejected(timings: Mapping[str, Any], counted: Mapping[str, int]) -> bool:
    """Whether a pass reports a rejected draft. A last stage of 0.2 does not say, so any unused draft counts."""
    return bool(timings.get("rejected", counted.get("accepted", 0) < counted.get("drafted", 0)))
