"""The largest scenario that a drill takes. `mesh plan` and `mesh whatif` run no peers, and take more."""

from __future__ import annotations

from typing import Final

from topology.constraints import Constraints
from topology.files.cluster import ClusterFile
from topology.files.document import (
    FormatError,
)
from topology.scenario import MeshScenario
from topology.snapshot import MAX_SITE_DEVICES

MAX_DRILL_SITES: Final = 500
MAX_DRILL_JOBS: Final = 32
#: Of all loads with a rate, over the whole duration.
MAX_DRILL_REQUESTS: Final = 100_000
MAX_DRILL_ANSWER_TOKENS: Final = 10_000_000
#: Of all loads with streams.
MAX_DRILL_STREAMS: Final = 1000


def check_drill_size(file: ClusterFile) -> None:
    """Raise FormatError if a file has too many sites, devices or jobs."""
    _check("sites", len(file.sites), MAX_DRILL_SITES, "sites")
    _check("jobs", len(file.jobs), MAX_DRILL_JOBS, "jobs")
    for index, site in enumerate(file.sites):
        _check(f"sites[{index}].devices", len(site.devices), MAX_SITE_DEVICES, "devices at a site")


def check_drill_load(scenario: MeshScenario) -> None:
    """Raise FormatError if a scenario's load is too much for its duration, or a job's context for its model."""
    for index, job in enumerate(scenario.jobs):
        if (Constraints.parse(job.constraints).context or 0) > job.model.context:
            raise FormatError(
                f"jobs[{index}].constraints.context", f"{job.model.name} allows at most {job.model.context}"
            )
    counts = [(load, load.requests_per_s * load.turns * scenario.duration_s) for load in scenario.loads]
    requests = sum(count for _, count in counts)
    tokens = sum(count * load.answer_tokens for load, count in counts)
    _check("load", requests, MAX_DRILL_REQUESTS, "requests in its duration")
    _check("load", tokens, MAX_DRILL_ANSWER_TOKENS, "answer tokens in its duration")
    _check("load", sum(load.streams for load in scenario.loads), MAX_DRILL_STREAMS, "streams")


def _check(place: str, count: float, limit: int, what: str) -> None:
    if count > limit:
        raise FormatError(place, f"a drill has at most {limit:,} {what}, not {count:,.0f}")
