"""A job's rings and standbys in words, and how old that knowledge is."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import TYPE_CHECKING

from mesh.protocol.job_states import JobState
from topology.units import format_duration

if TYPE_CHECKING:
    from mesh.protocol.documents import WorkerReport
    from mesh.protocol.values import JobStatus
    from topology.model import ModelSpec


def ring_lines(job: JobStatus, model: ModelSpec) -> Iterator[str]:
    """A line for each ring with its workers, followed by one for each of its standbys."""

    def described(worker: WorkerReport) -> str:
        layers = f"{model.file_layer(worker['start'])}-{model.file_layer(worker['end']) - 1}"
        return f"{worker['device']} (layers {layers}, {worker['state']})"

    for number, ring in enumerate(job.rings, 1):
        name = f"ring {number}{', while the load lasts,' * ring['follows_load']}"
        yield _line(name, ring["state"], ", ".join(map(described, ring["workers"])), ring["why"])
        for standby in (each for each in job.standbys if each["ring"] == ring["id"]):
            kind = "prefiller" if standby["prefills"] else "mirror" if standby["automatic"] else "standby"
            name, worker = f"its {kind}", standby["worker"]
            yield _line(name, standby["state"], described(worker) if worker else "", standby["why"])


def redundancy(job: JobStatus) -> str:
    """How many rings and standbys are ready, such as "1 of 2 rings ready". Empty for one ring without standbys."""
    standbys = [each for each in job.standbys if not each["prefills"]]
    kinds = {"rings": job.rings if job.rings[1:] else (), "standbys": standbys}
    counts = [
        f"{sum(each['state'] == JobState.READY for each in parts)} of {len(parts)} {kind}"
        for kind, parts in kinds.items()
        if parts
    ]
    return f"{' and '.join(counts)} ready" if counts and job.as_of is None else ""


def age(job: JobStatus) -> str:
    """How old a status is. Empty if it is current."""
    return "" if job.as_of is None else f"as of {format_duration(max(1.0, time.time() - job.as_of))} ago"


def _line(name: str, state: str, workers: str, why: str) -> str:
    return ": ".join(filter(None, (f"{name} is {state}", "; ".join(filter(None, (workers, why))))))
