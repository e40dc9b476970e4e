"""Turns a checked cluster file into a scenario, and says what it assumed. Pure.

1. A job without an `owner` is submitted where its load comes from, else where its weights are, else at the first site
   that no fault hits. For `mesh plan` and `mesh whatif`, a file without load or faults needs no owner.
2. Load without a site comes from the job's owner. If a fault hits the owner, it comes from a site that none hits,
   because a client at a lost site would measure nothing.
3. In a drill, a job without load gets `topology.files.load.default_load`.
4. A drill without a `duration` ends `AFTER_FAULTS_S` after the last fault has begun or ended.

Example: a file has the sites a and b, one job, and the loss of a at 1 min. The job is submitted and asked at b, and the
drill lasts 11 min.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

from topology.constraints import Constraints
from topology.files.cluster import Cluster, ClusterFile
from topology.files.document import (
    FormatError,
    inside,
)
from topology.files.faults import assumed_directions, read_faults
from topology.files.jobs import read_jobs
from topology.files.load import default_load, describe_load, read_load, typical_request
from topology.files.quantities import (
    MAX_DURATION_S,
)
from topology.model import ModelSpec
from topology.placement import placement
from topology.scenario import MeshScenario, Metric, ScenarioJob, TimedFault

AFTER_FAULTS_S: Final = 600.0


def scenario_of(
    file: ClusterFile, cluster: Cluster, find_model: Callable[[str], ModelSpec], *, for_drill: bool
) -> MeshScenario:
    """Build the scenario of a file and of its `cluster_of`. Raises FormatError, as `find_model` should."""
    jobs = read_jobs(file.jobs, cluster.snapshot, cluster.names, find_model)
    faults = read_faults(file.faults, cluster.snapshot, cluster.names, [job.name for job in jobs])
    if file.simulator and any(fault.has_new_weights for fault in faults):
        raise FormatError("simulator", "its own users keep to their jobs, so they go with no update to new weights")
    duration_s = _duration_s(file, faults)
    if for_drill:
        jobs = [job if _has_its_devices(job, cluster) else replace(job, plan=None) for job in jobs]
    loads = []
    for index, entry in enumerate(file.load):
        with inside(f"load[{index}]"):
            loads.append(read_load(entry, jobs, cluster.names))
    has_drawn_links = file.simulator and not jobs
    assumptions = [*cluster.assumptions, *(() if has_drawn_links else cluster.unconnected)]
    assumptions += assumed_directions(file.faults)
    clients = {}
    for index, job in enumerate(jobs):
        if not job.owner and (for_drill or loads or faults):
            sites = [*(load.site for load in loads if load.job == job.name and load.site), *job.weights_at]
            jobs[index] = replace(job, owner=sites[0] if sites else _safest_site(job, cluster, faults))
            assumptions.append(f"the owner of {job.name} is {jobs[index].owner}")
        clients[job.name] = _safest_site(jobs[index], cluster, faults)
    loads = [replace(load, site=load.site or clients[load.job]) for load in loads]
    jobs = [replace(job, typical=typical_request(job, loads)) for job in jobs]
    if for_drill:
        assumptions += [
            describe_load(load) for load, stated in zip(loads, file.load, strict=True) if not stated.is_complete
        ]
        for job, job_entry in zip(jobs, file.jobs, strict=True):
            if not any(load.job == job.name for load in loads):
                loads.append(default_load(job, job_entry, clients[job.name]))
                assumptions.append(describe_load(loads[-1]))
        if file.duration is None:
            assumptions.append(f"the duration is {round(duration_s / 60, 1):g} min")
    limits = file.expect.model_dump(exclude_none=True) if file.expect else {}
    return MeshScenario(
        snapshot=cluster.snapshot,
        jobs=tuple(jobs),
        loads=tuple(loads),
        faults=faults,
        expectations={Metric(key): limit for key, limit in limits.items()},
        duration_s=duration_s,
        lines=cluster.lines,
        spare_weights={site.name: site.spare_weights for site in file.sites if site.spare_weights is not None},
        disk_bytes={site.name: site.disk.size for site in file.sites if site.disk and site.disk.size},
        assumptions=tuple(assumptions),
        simulator=file.simulator,
    )


def _has_its_devices(job: ScenarioJob, cluster: Cluster) -> bool:
    """Whether the file has all devices of a job's saved plan. Some may have been lost by then, or deleted since."""
    keys = (key.partition("/") for key in (job.plan.memory_bytes if job.plan else ()))
    return all(device in cluster.names.devices.get(site, ()) for site, _, device in keys)


def _duration_s(file: ClusterFile, faults: Sequence[TimedFault]) -> float:
    ends_s = (fault.at_s + (fault.for_s if math.isfinite(fault.for_s) else 0.0) for fault in faults)
    duration_s = file.duration or min(max(ends_s, default=0.0) + AFTER_FAULTS_S, MAX_DURATION_S)
    for index, entry in enumerate(file.faults):
        if entry.at >= duration_s and not file.simulator:
            raise FormatError(f"faults[{index}].at", "is not before the end: give an earlier time or a longer duration")
    return duration_s


def _safest_site(job: ScenarioJob, cluster: Cluster, faults: Sequence[TimedFault]) -> str:
    """The job's owner if no fault hits it, or else the first such site, preferably one that may see the job's text."""
    hit = {site for fault in faults if not (fault.is_link or fault.device) for site in fault.sites}
    allowed = placement(cluster.snapshot, Constraints.parse(job.constraints), job.owner or None).text
    return min(cluster.names.devices, key=lambda site: (site in hit, site != job.owner, site not in allowed))
