"""The input of `mesh whatif`: a mesh and its jobs, read from a running mesh or from a file that `--save` can write."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from mesh.common.user_text import extension
from mesh.errors import ConfigError, JobNotFound, MeshError
from mesh.protocol.job_states import ENDED

if TYPE_CHECKING:
    from mesh.client.blocking import Mesh
    from mesh.scenarios.planning import PlannedJob
    from mesh.scenarios.reader import ScenarioFile
    from topology.files.jobs import JobEntry
    from topology.scenario import ScenarioLoad
    from topology.snapshot import Snapshot
    from topology.whatif import PlacedJob

#: Only requests that ended within this time count towards a job's current load.
RECENT_S: Final = 300.0


class WhatIfCluster(NamedTuple):
    """A cluster and the jobs placed on it. The snapshot's free memory excludes what the jobs use."""

    snapshot: Snapshot
    jobs: list[PlacedJob]
    #: None for a running mesh.
    file: ScenarioFile | None = None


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
        if plan_document := description.get("plan"):
            name, plan = f"{Path(status.model).name} ({status.id})", plan_from(plan_document)
            constraints = Constraints.parse(description["constraints"])
            submitted = description["strategy"], constraints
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
                    description.get("withheld", False),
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

    known = [site.name for site in scenario.snapshot.sites]
    jobs = [_entry(job, known) for job in scenario.jobs]
    if scenario.file is None:
        document = {**_measured_document(scenario), "jobs": jobs}
    else:
        document = _with_placed_jobs(scenario.file, jobs)
    # TOML refuses a table [[faults]] after `faults = []`.
    tables = {key: value for key, value in document.items() if value != []}
    try:
        path.write_text(toml.dumps(tables) if extension(path) == ".toml" else json.dumps(document), "utf-8")
    except OSError as error:
        raise ConfigError(f"--save: {path} cannot be written: {error.strerror or error}") from error


def _measured_document(scenario: WhatIfCluster) -> dict[str, Any]:
    from topology.files.cluster import cluster_document

    snapshot = scenario.snapshot
    for job in scenario.jobs:  # free each job's memory, so that a job can be deleted from the file
        snapshot = snapshot.with_freed(job.plan.memory_bytes)
    return cluster_document(snapshot)


def _with_placed_jobs(file: ScenarioFile, jobs: list[dict[str, Any]]) -> dict[str, Any]:
    """A file in its own words, with these saved jobs in place of its jobs."""
    from topology.files.document import as_list
    from topology.files.snapshot_keys import without_snapshot_keys

    document: dict[str, Any] = without_snapshot_keys(file.document)
    saved_names = {}
    for saved, entry, job in zip(jobs, file.entries.jobs, file.scenario.jobs, strict=False):  # --model adds a job
        saved_names[job.name] = saved["name"]
        if entry.weights_at:
            saved["weights_at"] = entry.weights_at
    loads = zip(as_list(document.get("load", [])), file.scenario.loads, strict=True)
    document["jobs"] = jobs
    if file.entries.load:
        document["load"] = [{**stated, "job": saved_names[load.job]} for stated, load in loads]
    if file.entries.faults:
        document["faults"] = as_list(document["faults"])
    return document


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
    """Load a `mesh whatif` scenario from a cluster file, and plan those of its jobs that have no saved plan.

    `model` adds one more job, with the constraints `overrides`. Without it they apply to the file's jobs. Raises
    ConfigError for a bad file, and PlanError if a job does not fit even before any site is lost.
    """
    from mesh.cli.models.inspection import say_wait
    from mesh.cli.models.offline import model_from
    from mesh.scenarios.planning import overridden, plan_jobs
    from mesh.scenarios.reader import open_scenario
    from topology.files.jobs import JobEntry
    from topology.scenario import ScenarioJob
    from topology.whatif import beside

    file = open_scenario(path, on_wait=say_wait)
    jobs = [overridden(job, overrides if model is None else {}) for job in file.scenario.jobs]
    entries = list(file.entries.jobs)
    if model is not None:
        jobs.append(ScenarioJob(name="", model=model_from(model), owner="", constraints=overrides))
        entries.append(JobEntry())
    planned = plan_jobs(file.scenario.snapshot, jobs, file.cluster.unconnected)
    placed = [_placed(job, entries[index], index + 1, file.scenario.loads) for index, job in enumerate(planned)]
    return WhatIfCluster(beside(file.scenario.snapshot, [job.plan for job in placed]), placed, file)


def _placed(planned: PlannedJob, entry: JobEntry, number: int, loads: Sequence[ScenarioLoad]) -> PlacedJob:
    """Convert a file's job. Its `load` counts instead of the figures in its entry."""
    from topology.constraints import Constraints
    from topology.whatif import PlacedJob

    job, plan, _ = planned
    own = [load for load in loads if load.job == job.name]
    tokens_per_s = sum(load.requests_per_s * load.turns * load.answer_tokens for load in own)
    streamed_per_s = sum(
        load.streams / (1 / plan.predicted.tokens_per_s + load.break_s / load.answer_tokens) for load in own
    )
    tokens_per_s += min(streamed_per_s, plan.predicted.saturated_tokens_per_s)
    positions = sum(
        (load.streams or 1) * (load.prompt_tokens_at(load.turns - 1) + load.answer_tokens // 2) for load in own
    )
    return PlacedJob(
        id=entry.name or f"{plan.model.name} ({number})",
        plan=plan,
        owner=job.owner,
        strategy=job.strategy,
        constraints=Constraints.parse(job.constraints),
        successors=None if entry.successors is None else tuple(entry.successors),
        load=tokens_per_s or entry.load_tokens_per_s,
        positions=positions or entry.positions,
    )


def lost_sites(scenario: WhatIfCluster, lose: Sequence[str]) -> tuple[str, ...]:
    """The sites that `--lose` means. Raises a MeshError for an unknown site or region, and if there are no jobs."""
    from topology.files.document import FormatError
    from topology.files.site_names import SiteNames

    names = scenario.file.cluster.names if scenario.file else SiteNames(scenario.snapshot.sites)
    try:
        lost = names.expand(lose, "--lose")
    except FormatError as error:
        raise ConfigError(str(error)) from error
    if not scenario.jobs:
        advice = (
            "add one to the file, or give --model"
            if scenario.file
            else "submit one, or plan one from a file with --cluster"
        )
        raise MeshError(f"no job runs, so nothing would be lost: {advice}")
    return lost
