"""Finds the job that a user names: by its id, a name that it was given, or its model's name."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from mesh.client.job_names import jobs_called, listed_model, name_keys, one_of
from mesh.errors import JobCancelled, JobNotFound, MeshError, ModelError
from mesh.names.forms import name_key
from mesh.protocol.job_states import ENDED, JobState

if TYPE_CHECKING:
    from mesh.client.blocking import Job, Mesh
    from mesh.protocol.values import JobStatus
    from mesh.sampling import SamplingOptions


def job_named(mesh: Mesh, name: str) -> Job:
    """Find a job by its id, its name or its model's name. An empty `name` selects the only live job.

    Raises JobNotFound, or RequestError if several jobs match.
    """
    from mesh.client.blocking import Job

    return Job(mesh, one_of(name, jobs_named(mesh, name, mesh.jobs())))


def served_job(mesh: Mesh, name: str, called: Sequence[JobStatus]) -> Job:
    """As `one_of`, but raises JobCancelled with the way to load it for the name of a model that was unloaded."""
    from mesh.client.blocking import Job

    job = Job(mesh, one_of(name, called))
    if job.id != name and job.last.state == JobState.CANCELLED and not job.last.workload:
        raise JobCancelled(f"{name} is not served any more: `mesh run {job.model}` loads it")
    return job


def job_to_ask(mesh: Mesh, name: str) -> Job:
    """Find a job as `served_job` does, or else by one of its adapters."""
    jobs = mesh.jobs()
    try:
        return served_job(mesh, name, jobs_named(mesh, name, jobs))
    except (JobNotFound, JobCancelled):
        if (found := job_with_adapter(mesh, name, jobs)) is None:
            raise
        return found[0]


def job_with_adapter(mesh: Mesh, name: str, jobs: Iterable[JobStatus]) -> tuple[Job, SamplingOptions] | None:
    """Find a job that this user may use and that has the adapter `name`, with the options that choose the adapter."""
    from mesh.client.blocking import Job

    for status in jobs:
        if status.state not in ENDED and name_key(name) in set(map(name_key, status.adapters)) - name_keys(status):
            with suppress(MeshError):
                (job := Job(mesh, status)).tokenize("?")
                return job, {"lora": name}
    return None


def jobs_named(mesh: Mesh, name: str, jobs: list[JobStatus]) -> list[JobStatus]:
    """The job whose id is `name`, or else all jobs of that name or model. An empty `name` means the live jobs."""
    if not name:
        return [job for job in jobs if job.state not in ENDED]
    return jobs and (jobs_called(name, jobs) or jobs_called(listed_as(mesh, name, jobs), jobs))


def held_as(typed: str, held: Collection[str], aliases: Mapping[str, str]) -> str | None:
    """The one of the `held` models that `typed` names, or None."""
    if not held:
        return None
    from mesh.names.resolver import KnownModel, NameResolver

    try:
        name = NameResolver(aliases, held=[KnownModel(each, each) for each in held]).resolve(typed)
    except ModelError:
        return None
    return next((each for each in held if name_key(each) == name_key(name)), None)


def listed_as(mesh: Mesh, typed: str, jobs: Iterable[JobStatus]) -> str:
    """Resolve `typed` (a short name, a URL or a path) to the model name under which its jobs are listed."""
    return listed_model(typed, jobs, mesh.models())
