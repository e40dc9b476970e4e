"""What a peer does for the sake of other releases: peers of 0.3, and clients from 0.1.0 on. Pure.

An earlier peer is only told to upgrade. `topology.compat` keeps the planner's documents readable for earlier clients.
Other modules only ask whether a site has a feature.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Final

from mesh.errors import RequestError
from mesh.models.blocks.manifest import Manifest
from mesh.models.files import LATER_FILES
from mesh.models.gguf_names import PROJECTOR, is_projector
from mesh.models.vision.projector import OUTLINES
from mesh.version import THIS_RELEASE, UNVERSIONED, Release, by_way_of
from topology.plan import Plan
from topology.snapshot import Snapshot

#: The first protocol whose peers know trust marks.
MARKS_PROTOCOL: Final = 4
#: The first protocol whose peers keep a private file to themselves.
_PRIVATE_PROTOCOL: Final = 6
#: What an owner of 0.3 names where it only asks for files, does not know a site's release yet, or moves layers out of a
#: ring with a site of 0.2. Its frames are a subset of the next protocol's.
_FALLBACK_PROTOCOL: Final = 2


def releases(published: Mapping[str, Any], loads: Mapping[str, Any]) -> dict[str, Release]:
    """The releases of sites, from their gossip entries `release` and `load`. A site that has not told yet is absent.

    A peer of 0.1.0 publishes no release, and a load without "lent". That of a later peer may arrive before its release.
    """
    first = {site: UNVERSIONED for site, load in loads.items() if not (isinstance(load, Mapping) and "lent" in load)}
    return first | {site: Release.read(entry) for site, entry in published.items()}


def without_marks(snapshot: Snapshot, release: Callable[[str], Release]) -> set[str]:
    """The sites of 0.3 and before, to which every site counts as trusted."""
    return {site.name for site in snapshot.sites if release(site.name).newest < MARKS_PROTOCOL}


def sharing_all_files(snapshot: Snapshot, release: Callable[[str], Release]) -> set[str]:
    """The sites that are known to run 0.6 or before. They would share their copy of a private file, and so get none."""
    told = {site.name: each for site in snapshot.sites if (each := release(site.name)) != UNVERSIONED}
    return {site for site, each in told.items() if each.newest < _PRIVATE_PROTOCOL}


def plan_indices(plan: Plan) -> tuple[str, ...]:
    """The indices by which a client may name a plan. One of 0.1.0 computes the index from the whole context."""
    return plan.index, replace(plan, elastic=None).index


def check_protocol(protocol: int | None) -> None:
    """Raise RequestError unless this site's workers can use an assignment's `protocol`. Release 0.1.0 names none."""
    if protocol is None:
        way = by_way_of(UNVERSIONED.newest, THIS_RELEASE)
        raise RequestError(f"this site runs {THIS_RELEASE}, and the job's owner {UNVERSIONED}: upgrade it{way}")
    if not (THIS_RELEASE.speaks(protocol) or protocol == _FALLBACK_PROTOCOL):
        raise RequestError(f"the ring speaks protocol {protocol}, and this site runs {THIS_RELEASE}")


def former_manifest(manifest: Manifest) -> Manifest | None:
    """The manifest that release 0.2 makes of the same model, without `LATER_FILES` and projector; None if equal.

    `root:` names, and jobs that began under that release, still ask for its root hash.
    """
    later = (*LATER_FILES, *OUTLINES)
    files = tuple(file for file in manifest.files if file.name not in later and not is_projector(file.name))
    tensors = tuple(tensor for tensor in manifest.tensors if tensor.name != PROJECTOR)
    return replace(manifest, files=files, tensors=tensors) if 0 < len(files) < len(manifest.files) else None
