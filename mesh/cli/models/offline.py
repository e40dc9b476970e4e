"""`mesh plan --cluster FILE`: plans from files only, without peers, daemons or loading a model."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Any, NamedTuple

from mesh.cli.models.inspection import say_wait
from mesh.errors import ConfigError

if TYPE_CHECKING:
    from mesh.scenarios.reader import ScenarioFile
    from topology.model import ModelSpec
    from topology.plan import Plan, Stage
    from topology.scenario import ScenarioJob
    from topology.snapshot import Snapshot


class FilePlan(NamedTuple):
    """A job's plan on the mesh of a file, with its JSON document, which also has `splits` and `assumptions`."""

    job: ScenarioJob
    plan: Plan
    snapshot: Snapshot
    document: dict[str, Any]


def plan_file(
    file: ScenarioFile, model: str | None, strategy: str | None, constraints: Mapping[str, Any], origin: str | None
) -> list[FilePlan]:
    """Plan `model`, or else all jobs of a file. The other arguments override what the file says of those jobs.

    Raises ConfigError if there is nothing to plan, and what `mesh.scenarios.planning.plan_jobs` raises.
    """
    from mesh.scenarios.drafts import with_drafted_rate
    from mesh.scenarios.planning import overridden, plan_jobs
    from topology.cache_size import with_defaults
    from topology.constraints import Constraints
    from topology.explain.left_alone import left_alone
    from topology.explain.splits import split_reasons
    from topology.placement import placement

    jobs = [replace(job, plan=None) for job in file.scenario.jobs]
    earlier, asked = ([], jobs) if model is None else _jobs_up_to(model, jobs)
    if not asked:
        raise ConfigError("Missing argument 'MODEL': the file has no jobs (see `mesh plan --help`)")
    assumptions = list(file.scenario.assumptions)
    if jobs and asked[0] not in jobs:
        assumptions.append(f"the file has no job of {model}, so its jobs and their settings are left out")
    asked = [overridden(job, constraints, strategy=strategy, owner=origin) for job in asked]
    notes = file.cluster.unconnected
    plans = []
    began_s = time.monotonic()
    for job, least, snapshot in plan_jobs(file.scenario.snapshot, [*earlier, *asked], notes):
        seconds = time.monotonic() - began_s
        why = (*least.why, *left_alone(least, file.cluster.rdma), *notes)
        plan = with_defaults(replace(least, why=why), job.constraints, snapshot)
        plan = with_drafted_rate(plan, job, snapshot)
        allowed = snapshot.computing_at(placement(snapshot, Constraints.parse(job.constraints)).weights)
        explained = {"splits": split_reasons(plan, allowed), "assumptions": assumptions}
        named = {"job": job.name} if model is None else {}
        plans.append(FilePlan(job, plan, snapshot, document(plan, snapshot, seconds) | explained | named))
        began_s = time.monotonic()
    return plans[len(earlier) :]


def _jobs_up_to(model: str, jobs: list[ScenarioJob]) -> tuple[list[ScenarioJob], list[ScenarioJob]]:
    """The jobs before the job of this name or model, and that job. A model without a job has the mesh to itself."""
    from topology.scenario import ScenarioJob

    matches = [model in (job.name, job.source, job.model.name) for job in jobs]
    if not any(matches):
        spec = model_from(model)
        matches = [replace(job.model, name=spec.name) == spec for job in jobs]  # the same model by another name
        if not any(matches):
            return [], [ScenarioJob(spec.name, spec, owner="", source=model)]
    index = matches.index(True)
    return jobs[:index], [jobs[index]]


def model_from(name: str) -> ModelSpec:
    """Run `mesh.scenarios.models.find_model`, and report its waits on stderr. Raises ModelError."""
    from mesh.scenarios.models import find_model

    return find_model(name, on_wait=say_wait)


def schema(name: str) -> dict[str, Any]:
    """Return the JSON Schema of the file format `name`, "cluster" or "model". Raises ConfigError for any other name."""
    from topology.constraints import nearest
    from topology.files.cluster import ClusterFile
    from topology.files.document import Document
    from topology.files.model_shape import ShapeFile

    known: dict[str, type[Document]] = {"cluster": ClusterFile, "model": ShapeFile}
    if name not in known:
        raise ConfigError(f"--schema: no file format is named {name!r}: {nearest(name, known, 'known')}")
    described = known[name].model_json_schema()
    if name == "cluster":
        paths = {"type": "array", "description": "Written by `mesh topology --json`, and not read"}
        described["properties"]["paths"] = paths
    return {"$schema": "https://json-schema.org/draft/2020-12/schema", **described}


def document(plan: Plan, snapshot: Snapshot, seconds: float) -> dict[str, Any]:
    """Convert a plan to JSON. Ranges are half open; `share` is a shard's fraction of its stage's layer weights."""
    from topology.text_length import speeds_after

    predicted = asdict(plan.predicted)
    empty, full = speeds_after(snapshot, plan, [0, plan.context])
    return {
        "model": plan.model.name,
        "objective": plan.objective,
        "strategy": plan.strategy,
        "context": plan.context,
        "stages": _stages(plan, plan.stages),
        "ring": list(plan.ring),
        "index": plan.index,
        "standbys": [asdict(each) for each in plan.standbys],
        "prefiller": plan.prefiller and asdict(plan.prefiller),
        "replicas": [
            {**asdict(each), "stages": _stages(plan, each.stages), "ring": list(each.ring)} for each in plan.replicas
        ],
        "predicted": {
            **predicted,
            "network_ms_per_token": plan.predicted.network_ms,
            "memory_bytes": plan.memory_bytes,
            "empty_context": empty._asdict(),
            "full_context": full._asdict(),
        },
        "pareto": [asdict(each) for each in plan.pareto],
        "alternatives": [asdict(each) for each in plan.alternatives],
        "why": list(plan.why),
        "seconds": round(seconds, 6),
    }


def _stages(plan: Plan, stages: tuple[Stage, ...]) -> list[dict[str, Any]]:
    from topology.cost.weights import spanned_bytes

    answer = []
    for stage in stages:
        held = [spanned_bytes(plan.model, shard.spans(plan.model)) for shard in stage.shards]
        shards = [{**asdict(shard), "share": part / sum(held)} for shard, part in zip(stage.shards, held, strict=True)]
        extra = {key: value for key, value in asdict(stage).items() if key not in ("start", "end", "shards")}
        answer.append({"layers": [stage.start, stage.end], "shards": shards, **extra})
    return answer
