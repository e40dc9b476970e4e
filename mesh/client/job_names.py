"""Matches what a user calls a job against a peer's list of jobs, for both clients and the commands."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from mesh.errors import JobNotFound, ModelError, RequestError
from mesh.names.forms import listed_name, name_key
from mesh.protocol.job_states import ENDED

if TYPE_CHECKING:
    from mesh.protocol.values import JobStatus


def is_name(job: str) -> bool:
    """Whether `job` has to be looked up in the list of jobs, because it does not have the form of an id."""
    return bool(job) and not re.fullmatch("[0-9a-f]{12}", job)


def jobs_called(name: str, jobs: Sequence[JobStatus]) -> list[JobStatus]:
    """The job whose id is `name`, or else all jobs of that name or model."""
    return [job for job in jobs if job.id == name] or [job for job in jobs if name_key(name) in name_keys(job)]


def listed_model(typed: str, jobs: Iterable[JobStatus], models: Mapping[str, Any]) -> str:
    """The model name under which the jobs of `typed` are listed. `models` is the reply of `Mesh.models`."""
    from mesh.names.resolver import KnownModel, NameResolver
    from mesh.weights.locate import shown

    served = [KnownModel(job.model, job.model, job.names) for job in jobs if job.state not in ENDED]
    try:
        return listed_name(shown(NameResolver(models.get("aliases") or {}, served).resolve(typed)))
    except ModelError:
        return typed


def one_of(name: str, called: Sequence[JobStatus]) -> JobStatus:
    """Select among the jobs that are `called` by `name`. Ended jobs match only if no live job does."""
    meant = [job for job in called if job.state not in ENDED]
    if not meant and called:
        # A model ends a job each time that it is unloaded, whereas each training has a result of its own.
        # The peer lists its own jobs first, the oldest first.
        latest = [job for job in called if job.owner == called[0].owner][-1]
        meant = list(called) if any(job.workload for job in called) else [latest]
    if len(meant) > 1:
        several = ", ".join(f"{job.id} ({job.model}, {job.state})" for job in meant[:10])
        raise RequestError(
            f"several jobs {f'are called {name!r:.80}' if name else 'run'}: name one by its id, {several}"
        )
    if meant:
        return meant[0]
    if not name:
        raise JobNotFound("no model is served yet: start one with `mesh run MODEL`")
    raise JobNotFound(f"no job {name!r:.80} is known here: `mesh ps` lists all jobs, and `mesh run` loads a model")


def name_keys(job: JobStatus) -> set[str]:
    """The `name_key` of each name that a job answers to."""
    return {name_key(each) for each in (*job.names, job.model, job.model.rstrip("/").rpartition("/")[2])}
