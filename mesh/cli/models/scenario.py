"""The input of `mesh whatif`: a mesh and its jobs, read from a running mesh or from a file that `--save` can write."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from mesh.common.user_text import extension
from mesh.errors import ConfigError, JobNotFound, MeshError, PlanError, RequestError
from mesh.protocol.job_states import ENDED

if TYPE_CHECKING:
    from mesh.client.blocking import Mesh
    from topology.snapshot import Snapshot
    from topology.whatif import PlacedJob

#: Only requests that ended within this time count towards a job's current load.
RECENT_S: Final = 300.0


class WhatIfCluster(NamedTuple):
    """A cluster and the jobs placed on it. The snapshot's free memory excludes what the jobs use."""

    snapshot: Snapshot
    jobs: list[PlacedJob]


def running(mesh: Mesh) -> WhatIfCluster:
    """Build a `mesh whatif` scenario from the running mesh, leaving out jobs that have no plan yet or have ended."""
    from mesh.protocol.values import plan_from
    from topology.constraints import Constraints
    from topology.cost.computing import PREFILL_TOKENS
    from topology.whatif import PlacedJob

    jobs: list[PlacedJob] = []
    for status in mesh.jobs():
        if status.state in ENDED:
            continue
        try:
            description = mesh.describe(status.id)
        except JobNotFound:
            continue
        if description.get("plan"):
            name, plan = f"{Path(status.model).name} ({status.id})", plan_from(description["plan"])
            submitted = description.get("strategy", "auto"), Constraints.parse(description.get("constraints"))
            load = load_of(description.get("requests", ()), time.time())
            jobs.append(
                PlacedJob(
                    name,
                    plan,
                    status.owner,
                    *submitted,
                    status.successors,
                    load,
                    description.get("positions", PREFILL_TOKENS),
                )
            )
    return WhatIfCluster(mesh.topology(), jobs)


def load_of(requests: Sequence[Mapping[str, Any]], now_s: float) -> float:
    """A job's recent load in tokens a second, since the start of its first recent request. `now_s` is Unix time."""
    recent = [each for each in requests if each["ended_at"] > now_s - RECENT_S]
    if not recent:
        return 0.0
    began_s = min(each["ended_at"] - each["total_s"] for each in recent)
    until_s = max(now_s, *(each["ended_at"] for each in recent))  # the owner's clock may be ahead
    return float(sum(each["tokens"] for each in recent) / max(1.0, until_s - began_s))


def write(scenario: WhatIfCluster, path: Path) -> None:
    """Save a `mesh whatif` scenario (cluster and jobs) as JSON, or as TOML for a .toml name. Raises ConfigError."""
    from mesh.cli import toml
    from topology.files.cluster import cluster_document

    snapshot, known = scenario.snapshot, [site.name for site in scenario.snapshot.sites]
    for job in scenario.jobs:  # free each job's memory, so that a job can be deleted from the file
        snapshot = snapshot.with_freed(job.plan.memory_bytes)
    document = {**cluster_document(snapshot), "jobs": [_entry(job, known) for job in scenario.jobs]}
    try:
        path.write_text(toml.dumps(document) if extension(path) == ".toml" else json.dumps(document), "utf-8")
    except OSError as error:
        raise ConfigError(f"--save: {path} cannot be written: {error.strerror or error}") from error


def _entry(job: PlacedJob, known: Sequence[str]) -> dict[str, Any]:
    return {
        "name": job.id,
        "owner": job.owner if job.owner in known else "",  # it may be lost already
        "successors": job.successors,
        "load_tokens_per_s": job.load,
        "positions": job.positions,
        "strategy": job.strategy,
        "constraints": job.constraints.to_dict(),
        "plan": replace(job.plan, why=(), pareto=(), alternatives=()).to_dict(),
    }


def written(path: Path, model: str | None, overrides: Mapping[str, Any]) -> WhatIfCluster:
    """Load a `mesh whatif` scenario from a cluster description file, which may list `jobs`: see `topology.files.jobs`.

    `model` adds one more job, with the constraints `overrides`. Jobs without a saved plan are planned in order, on the
    memory that the others leave free. Raises ConfigError for a bad file, and PlanError if a job does not fit even
    before any site is lost.
    """
    from mesh.cli.models.offline import model_from, read_file, snapshot_from
    from topology.constraints import Constraints
    from topology.errors import ConstraintError, TopologyError
    from topology.files.document import FormatError
    from topology.files.jobs import JobEntry, read_jobs
    from topology.planner import partition
    from topology.whatif import PlacedJob, beside

    parsed = read_file(path, ConfigError, "cluster")
    listed = parsed.pop("jobs", []) if isinstance(parsed, dict) else []
    snapshot, _ = snapshot_from(path, parsed)
    try:
        entries = read_jobs(listed, snapshot)
    except FormatError as error:
        raise ConfigError(f"{path}: {error}") from error
    if model is not None:
        entries.append((JobEntry(model=model, constraints=dict(overrides)), None))
    snapshot = beside(snapshot, [plan for _, plan in entries if plan is not None])
    jobs: list[PlacedJob] = []
    for entry, saved in entries:
        try:
            constraints = Constraints.parse(entry.constraints)
            if (plan := saved) is None:
                spec = model_from(entry.model)
                plan = partition(snapshot, spec, constraints, strategy=entry.strategy, origin=entry.owner or None)
                snapshot = beside(snapshot, [plan])
        except ConstraintError as error:
            raise RequestError(str(error)) from error
        except TopologyError as error:
            raise PlanError(str(error)) from error
        name = entry.name or f"{plan.model.name} ({len(jobs) + 1})"
        successors = None if entry.successors is None else tuple(entry.successors)
        jobs.append(
            PlacedJob(
                name,
                plan,
                entry.owner,
                entry.strategy,
                constraints,
                successors,
                entry.load_tokens_per_s,
                entry.positions,
            )
        )
    return WhatIfCluster(snapshot, jobs)


def checked(scenario: WhatIfCluster, lost: list[str]) -> None:
    """Validate a `mesh whatif` scenario. Raises a MeshError if it has no jobs, or if a site in `lost` is unknown."""
    from topology.constraints import nearest

    known = [site.name for site in scenario.snapshot.sites]
    for site in lost:
        if site not in known:
            raise ConfigError(f"--lose: no site is named {site!r}: {nearest(site, known, 'known')}")
    if not scenario.jobs:
        raise MeshError("no job runs, so nothing would be lost: submit one, or plan one from a file with --cluster")
