"""The `jobs` of a cluster file.

    [{"model": "models/llama", "constraints": {"standbys": 1}, "owner": "fra", "load_tokens_per_s": 40}, ...]

`mesh whatif --save` writes each job's current `plan` instead of its `model`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import fields, replace
from typing import Annotated, Any, Final

from pydantic import BeforeValidator, Field

from topology.checks import nearest
from topology.constraints import Constraints
from topology.cost.computing import PREFILL_TOKENS
from topology.errors import ConstraintError
from topology.files.document import (
    Document,
    FormatError,
    as_list,
    as_number,
    inside,
    shown,
)
from topology.files.site_names import SiteNames
from topology.model import ModelSpec
from topology.network.eligible import check_names
from topology.plan import Plan
from topology.planner import STRATEGIES
from topology.scenario import ScenarioJob
from topology.snapshot import Snapshot
from topology.weights.disks import Disks

#: The constraints that take a number. In the others, "1" may be a name.
_NUMERIC: Final = {field.name for field in fields(Constraints) if str(field.type).startswith(("int", "float"))}


class JobEntry(Document):
    """A job: see `topology.whatif.PlacedJob`."""

    name: str = ""
    model: str = ""
    plan: dict[str, Any] | None = None
    strategy: str = "auto"
    constraints: dict[str, Any] = Field(default_factory=dict)
    owner: str = ""
    weights_at: Annotated[list[str], BeforeValidator(as_list, json_schema_input_type=list[str] | str)] = Field(
        default_factory=list, description="The sites that have the model's files; default: Hugging Face has them"
    )
    successors: list[str] | None = None
    load_tokens_per_s: float = Field(default=0.0, ge=0)
    #: The tokens of its texts in flight.
    positions: int = Field(default=PREFILL_TOKENS, ge=0, le=1 << 40)


def read_jobs(
    entries: Sequence[JobEntry], snapshot: Snapshot, names: SiteNames, find_model: Callable[[str], ModelSpec]
) -> list[ScenarioJob]:
    """Convert a file's jobs. An unstated owner stays empty. Raises FormatError, as `find_model` should."""
    jobs: list[ScenarioJob] = []
    for index, entry in enumerate(entries):
        with inside(f"jobs[{index}]"):
            if entry.name and entry.name in (earlier.name for earlier in entries[:index]):
                raise FormatError("name", f"{entry.name!r} is the name of another job already")
            jobs.append(_job(entry, snapshot, names, find_model))
    uses = Counter(job.name for job in jobs)
    return [
        job if entry.name or uses[job.name] == 1 else replace(job, name=f"{job.name} ({number})")
        for number, (entry, job) in enumerate(zip(entries, jobs, strict=True), 1)
    ]


def _job(entry: JobEntry, snapshot: Snapshot, names: SiteNames, find_model: Callable[[str], ModelSpec]) -> ScenarioJob:
    if bool(entry.model) == (entry.plan is not None):
        raise FormatError("", "expected either a model or a plan")
    if entry.strategy not in STRATEGIES:
        hint = nearest(entry.strategy, STRATEGIES, "known")
        raise FormatError("strategy", f"unknown strategy {shown(entry.strategy)}: {hint}")
    owner = entry.owner and names.site(entry.owner, "owner")
    weights_at = names.expand(entry.weights_at, "weights_at")
    # A running job may name sites that are lost.
    stated = read_constraints(entry.constraints, snapshot if entry.plan is None else None)
    plan = None if entry.plan is None else _plan(entry.plan)
    model = find_model(entry.model) if plan is None else plan.model
    return ScenarioJob(
        name=entry.name or model.name,
        model=model,
        owner=owner,
        source=entry.model,
        strategy=entry.strategy,
        constraints=stated,
        weights_at=weights_at or _only_holders(snapshot, model),
        plan=plan,
    )


def read_constraints(written: dict[str, Any], snapshot: Snapshot | None) -> dict[str, Any]:
    """Convert an entry's constraints, whose places must be among those of any `snapshot`. Raises FormatError."""
    stated = {key: as_number(value) if key in _NUMERIC else value for key, value in written.items()}
    try:
        constraints = Constraints.parse(stated)
        if snapshot is not None:
            check_names(snapshot, constraints.without("private"), None)
    except ConstraintError as error:
        raise FormatError("constraints", str(error)) from error
    return stated


def _only_holders(snapshot: Snapshot, model: ModelSpec) -> tuple[str, ...]:
    """The sites whose saved disks have all of a model, unless Hugging Face has it too."""
    copies = (copy for site in snapshot.sites if site.disk for copy in site.disk.copies)
    if any(copy.is_at_hub and copy.model == model.name for copy in copies):
        return ()
    return tuple(site for site, layers in Disks(snapshot, model).layers.items() if len(layers) == model.layers)


def _plan(document: dict[str, Any]) -> Plan:
    try:
        return Plan.from_dict(document)
    except (KeyError, TypeError, IndexError, AttributeError) as error:
        raise FormatError("plan", f"is none that `mesh whatif --save` wrote ({error!r}): give a model") from None
