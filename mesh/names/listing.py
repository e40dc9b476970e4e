"""Lists the models that are served or held, and estimates which would fit, for `mesh list` and the dashboard."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

from mesh.names.catalog import Q4, CatalogEntry, catalog
from mesh.names.forms import listed_name
from mesh.protocol.job_states import ENDED
from topology.constraints import PRIORITIES

if TYPE_CHECKING:
    from mesh.protocol.values import JobStatus
    from topology.explain.eviction import RunningJob
    from topology.snapshot import Snapshot

#: Memory that a model needs for each byte of its weights: KV caches and buffers come on top.
OVERHEAD: Final = 1.15
#: The KV cache and buffers of the catalog's smallest models, for which `OVERHEAD` is far too little.
_LEAST_EXTRA_BYTES: Final = 128 << 20
#: A model's memory lies between its size over this factor, and its size times the factor plus these bytes. The planner
#: may change the dtype, and the KV cache and buffers of a small model can be larger than its weights.
_DOUBT_FACTOR, _DOUBT_BYTES = 2, 1 << 30


def free_by_device(snapshot: Snapshot) -> list[int]:
    """The free memory of each device that a new job could use."""
    return [device.free_bytes for site in snapshot.sites if not site.drained for device in site.devices]


def usable_bytes(snapshot: Snapshot) -> int:
    """The total free memory of the devices that a new job could use."""
    return sum(free_by_device(snapshot))


def idle_bytes(running: Mapping[str, tuple[str, RunningJob]]) -> int:
    """The memory of the `running` jobs and replicas that make room for any new job."""
    return sum(sum(job.held_bytes.values()) for _, job in running.values() if job.priority == PRIORITIES[0])


def originals(sites: Iterable[Mapping[str, Any]]) -> dict[str, Mapping[str, Any]]:
    """The row that best describes each model of `sites`, by `listed_name`: a site's own file, or else the largest."""
    rows = (row for site in sites for row in site["models"])
    ranked = sorted(
        rows, key=lambda row: (not _is_own_file(row), "file_bytes" not in row, -size_bytes(row), not row.get("root"))
    )
    return {listed_name(row["name"]): row for row in reversed(ranked)}


def _is_own_file(row: Mapping[str, Any]) -> bool:
    return "file_bytes" in row and not row.get("cached")


def size_bytes(row: Mapping[str, Any]) -> int:
    """The size of a held model as its user knows it, without what was derived from its file."""
    return int(row.get("file_bytes", row["total_bytes"]))


def listing(jobs: Iterable[JobStatus], known: Mapping[str, Any], *free_bytes: int) -> dict[str, Any]:
    """Build the JSON document of `mesh list`. `known` is the result of `Mesh.models`; `free_bytes` are by device.

    Whether a model fits is estimated from its size. Where the planner may decide otherwise, it is `in_doubt`.
    """
    models: dict[str, dict[str, Any]] = {}
    room_bytes = sum(free_bytes) + known.get("idle_bytes", 0) + known.get("asleep_bytes", 0)
    roomiest_bytes = max(free_bytes, default=0)

    def in_doubt(size: int) -> bool:
        # Only one device is sure to hold a model: several may lack a link, or room for a whole layer.
        return 0 < size <= room_bytes * _DOUBT_FACTOR and size * _DOUBT_FACTOR + _DOUBT_BYTES > roomiest_bytes

    def row(name: str) -> dict[str, Any]:
        return models.setdefault(name, {"name": name, "bytes": 0, "jobs": [], "sites": [], "partly": []})

    for site in known.get("sites") or ():
        for held in site["models"]:
            found = row(listed_name(held["name"]))
            sites = found["sites" if held["whole"] else "partly"]
            if site["site"] not in sites:
                sites.append(site["site"])
    for name, original in originals(known.get("sites") or ()).items():
        models[name]["bytes"] = size_bytes(original)
    for job in jobs:
        if job.state not in ENDED and not job.workload:
            name = listed_name(job.model)
            row(name if name in models else job.model)["jobs"].append(
                {"id": job.id, "state": job.state, "names": list(job.names)}
            )
    for found in models.values():
        found["fits"] = bool(found["jobs"]) or (found["bytes"] * OVERHEAD <= room_bytes if found["bytes"] else None)
        found["in_doubt"] = not found["jobs"] and in_doubt(found["bytes"])
        found["needs_pytorch"] = not found["jobs"] and found["name"] in known.get("needs_pytorch", ())
    offered = [_offered(entry, room_bytes, has_pytorch=known.get("pytorch", True)) for entry in catalog()]
    return {
        "free_bytes": sum(free_bytes),
        "room_bytes": room_bytes,
        "models": sorted(models.values(), key=lambda found: (not found["jobs"], found["name"].casefold())),
        "aliases": dict(known.get("aliases") or {}),
        "hub": known.get("hub", True),
        "catalog": [{**each, "in_doubt": in_doubt(each["fits_bytes"])} for each in offered],
    }


def to_plan(listed: Mapping[str, Any], known: Mapping[str, Any]) -> list[dict[str, Any]]:
    """The rows of a `listing` whose doubt the planner is to settle.

    They are the models of the peer's own site. To plan another site's, that site would first hash all its files.
    """
    own = {site["site"] for site in known.get("sites", ())[:1]}
    return [row for row in listed["models"] if row["in_doubt"] and own & {*row["sites"]} and not row["needs_pytorch"]]


def _needed_bytes(weight_bytes: int) -> float:
    return max(weight_bytes * OVERHEAD, weight_bytes + _LEAST_EXTRA_BYTES)


def _offered(entry: CatalogEntry, free_bytes: int, *, has_pytorch: bool) -> dict[str, Any]:
    """Describe a catalog entry. `fits_as` names its largest variant that runs, of `fits_bytes`, or is empty."""
    name, full_bytes, quantised_bytes = entry.names[0], entry.size_bytes(), entry.quantised_bytes(Q4)
    runs_whole = has_pytorch or not entry.pytorch
    fits_as, fits_bytes = "", 0
    if runs_whole and _needed_bytes(full_bytes) <= free_bytes:
        fits_as, fits_bytes = name, full_bytes
    elif entry.gguf and _needed_bytes(quantised_bytes) <= free_bytes:
        fits_as, fits_bytes = entry.name_as(Q4), quantised_bytes
    return {
        "name": name,
        "model": entry.model,
        "bytes": full_bytes,
        "fits_as": fits_as,
        "fits_bytes": fits_bytes,
        "needs_pytorch": not (runs_whole or entry.gguf),
        "good_for": entry.good_for,
    }
