"""Finds the job that a user names: by its id, a name that it was given, or its model's name."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from mesh.client.job_names import Lookup, one_of
from mesh.errors import JobCancelled, MeshError, ModelError, NotAllowed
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

    lookup = look_up(mesh, name)
    # What `mesh ps` lists can be stopped by that name, even if requests for the name go elsewhere.
    listed = [] if "/" in name else [job for job in lookup.listed if job.state not in ENDED]
    return Job(mesh, one_of(name, listed or lookup.called))


def served_job(mesh: Mesh, name: str, called: Sequence[JobStatus]) -> Job:
    """As `one_of`, but raises JobCancelled with the way to load it for the name of a model that was unloaded."""
    from mesh.client.blocking import Job

    job = Job(mesh, one_of(name, called))
    if job.id != name and job.last.state == JobState.CANCELLED and not job.last.workload:
        raise JobCancelled(f"{name} is not served any more: `mesh run {job.model}` loads it")
    return job


def job_to_ask(mesh: Mesh, name: str) -> Job:
    """Find a job as `served_job` does, or else by one of its adapters."""
    lookup = look_up(mesh, name)
    adapted = job_with_adapter(mesh, lookup)
    return adapted[0] if adapted else served_job(mesh, name, lookup.called)


def job_with_adapter(mesh: Mesh, lookup: Lookup) -> tuple[Job, SamplingOptions] | None:
    """For a name that only adapters have: a job with one that this user may use, and the options that choose it."""
    from mesh.client.blocking import Job

    for status in () if lookup.serving else lookup.adapted:
        with suppress(MeshError):
            (job := Job(mesh, status)).tokenize("?")
            return job, {"lora": lookup.name}
    return None


def protected_job(mesh: Mesh, lookup: Lookup, *, wants_own: bool = False) -> Job | None:
    """The protected job that has to answer for a name; None if a command may load the model without protection.

    Raises ModelError if that job has failed, or if it is this user's and the command `wants_own` settings.
    """
    from mesh.client.blocking import Job

    if lookup.protected and not (wants_own or lookup.tie) and may_use(job := Job(mesh, lookup.protected)):
        return job
    if lookup.protection:
        raise ModelError(lookup.tie or lookup.protection)
    return None


def protects(constraints: Mapping[str, Any]) -> bool:
    """Whether a command's constraints keep anything from any site. Its user has then said where the model may go."""
    if not constraints:
        return False  # without importing the planner's package
    from topology.constraints import Constraints
    from topology.placement import is_protective

    return is_protective(Constraints.parse(constraints))


def may_use(job: Job) -> bool:
    """Whether a job's owner, who alone knows all its grants, has no objection to this user."""
    try:
        job.tokenize("?")
    except MeshError as error:
        return not isinstance(error, NotAllowed)
    return True


def look_up(mesh: Mesh, name: str) -> Lookup:
    """As `Mesh.lookup`, but an empty `name` means all live jobs."""
    if name:
        return mesh.lookup(name)
    return Lookup([job for job in mesh.jobs() if job.state not in ENDED], listed=[], adapted=[], name="", tie="")
