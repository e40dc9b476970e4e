"""The optional `jobs` list of a cluster file, for `mesh whatif`.

    [{"model": "models/llama", "constraints": {"standbys": 1}, "owner": "fra", "load_tokens_per_s": 40}, ...]

`mesh whatif --save` writes each job's current `plan` instead of its `model`.
"""

from __future__ import annotations

from typing import Any

from pydantic import Field

from topology.constraints import nearest
from topology.cost.computing import PREFILL_TOKENS
from topology.files.document import Document, FormatError, check
from topology.plan import Plan
from topology.snapshot import Snapshot


class JobEntry(Document):
    """A job: see `topology.whatif.PlacedJob`."""

    name: str = ""
    model: str = ""
    plan: dict[str, Any] | None = None
    strategy: str = "auto"
    constraints: dict[str, Any] = Field(default_factory=dict)
    owner: str = ""
    successors: list[str] | None = None
    load_tokens_per_s: float = Field(default=0.0, ge=0)
    #: The tokens of its texts in flight.
    positions: int = Field(default=PREFILL_TOKENS, ge=0, le=1 << 40)


class _Jobs(Document):
    jobs: list[JobEntry]


def read_jobs(listed: Any, snapshot: Snapshot) -> list[tuple[JobEntry, Plan | None]]:
    """Parse a cluster file's jobs into (entry, plan or None) pairs. Raises FormatError with the mistake's location."""
    entries, known = check(_Jobs, {"jobs": listed}).jobs, [site.name for site in snapshot.sites]
    found = []
    for index, entry in enumerate(entries):
        place = f"jobs[{index}]"
        if bool(entry.model) == (entry.plan is not None):
            raise FormatError(place, "expected either a model or a plan")
        if entry.name and entry.name in (each.name for each in entries[:index]):
            raise FormatError(f"{place}.name", f"{entry.name!r} is the name of another job already")
        if entry.owner and entry.owner not in known:
            hint = nearest(entry.owner, known, "known")
            raise FormatError(f"{place}.owner", f"no site is named {entry.owner!r}: {hint}")
        found.append((entry, None if entry.plan is None else _plan(entry.plan, f"{place}.plan")))
    return found


def _plan(document: dict[str, Any], place: str) -> Plan:
    try:
        return Plan.from_dict(document)
    except (KeyError, TypeError, IndexError, AttributeError) as error:
        raise FormatError(place, f"is none that `mesh whatif --save` wrote ({error!r}): give a model") from None
