"""Finds the job that a user names: by its id, a name that it was given, or its model's name."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING

from mesh.errors import JobNotFound, MeshError, ModelError, RequestError
from mesh.names.forms import listed_name, name_key
from mesh.protocol.job_states import ENDED

if TYPE_CHECKING:
    from mesh.client.blocking import Job, Mesh
    from mesh.protocol.values import JobStatus
    from mesh.sampling import SamplingOptions


def job_named(mesh: Mesh, name: str) -> Job:
    """Find a job by its id, its name or its model's name. An empty `name` selects the only live job.

    Raises JobNotFound, or RequestError if several jobs match.
    """
    from mesh.client.blocking import Job

    jobs = mesh.jobs()
    try:
        return Job(mesh, find(name, jobs))
    except JobNotFound:
        listed = listed_as(mesh, name, jobs) if name and jobs else name
        if not any(name_key(listed) in _names(job) for job in jobs):
            raise
    return Job(mesh, find(listed, jobs))


def job_to_ask(mesh: Mesh, name: str) -> tuple[Job, SamplingOptions]:
    """Find a job as `job_named` does, or else by one of its adapters, with the options that choose that."""
    try:
        return job_named(mesh, name), {}
    except JobNotFound:
        if (found := job_with_adapter(mesh, name)) is None:
            raise
        return found


def job_with_adapter(mesh: Mesh, name: str) -> tuple[Job, SamplingOptions] | None:
    """Find a job that this user may use and that has the adapter `name` beside its model, as `job_to_ask`."""
    from mesh.client.blocking import Job

    for status in mesh.jobs():
        if status.state not in ENDED and name_key(name) in set(map(name_key, status.adapters)) - _names(status):
            with suppress(MeshError):
                (job := Job(mesh, status)).tokenize("?")
                return job, {"lora": name}
    return None


def listed_as(mesh: Mesh, typed: str, jobs: Iterable[JobStatus]) -> str:
    """Resolve `typed` (a short name, a URL or a path) to the model name under which its jobs are listed."""
    from mesh.names.resolver import KnownModel, NameResolver
    from mesh.weights.locate import shown

    served = [KnownModel(job.model, job.model, job.names) for job in jobs if job.state not in ENDED]
    try:
        return listed_name(shown(NameResolver(mesh.models().get("aliases") or {}, served).resolve(typed)))
    except ModelError:
        return typed


def find(name: str, jobs: Iterable[JobStatus]) -> JobStatus:
    """Select the job among `jobs` whose id, name or model is `name`. Ended jobs match only if no live job does."""
    known = list(jobs)
    for job in known:
        if job.id == name:
            return job
    called = [job for job in known if not name or name_key(name) in _names(job)]
    meant = [job for job in called if job.state not in ENDED] or (called if name else [])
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


def _names(job: JobStatus) -> set[str]:
    return {name_key(each) for each in (*job.names, job.model, job.model.rstrip("/").rpartition("/")[2])}
