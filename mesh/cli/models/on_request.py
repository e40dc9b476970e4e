"""Gives `mesh chat` and `mesh generate` a job for a name, and loads a held model as an HTTP request does."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mesh.cli.interrupt import INTERRUPT
from mesh.cli.models.chat_hold import ChatHold
from mesh.cli.progress import drop, load_or_drop, submitting
from mesh.errors import MeshError, NotAllowed
from mesh.protocol.job_states import ENDED

if TYPE_CHECKING:
    from mesh.client.blocking import Job, Mesh
    from mesh.protocol.values import JobStatus
    from mesh.sampling import SamplingOptions


def hold_named(mesh: Mesh, name: str, timeout_s: float | None = None) -> tuple[ChatHold[Job], SamplingOptions]:
    """Find the job that answers this user for `name`, or load the model. The caller releases the hold.

    The options choose an adapter of that name. Raises as `served_job` if the peer does not load such a model on
    request, and any error of the submission.
    """
    from mesh.cli.named import held_as, job_with_adapter, jobs_named, served_job
    from mesh.client.blocking import Job
    from mesh.client.job_names import one_of

    submitted: dict[str, float] = {}

    def acquire(called: list[JobStatus]) -> Job:
        known = mesh.models() if name and all(job.id != name for job in called) else {}
        if not held_as(name, known.get("on_request", ()), known.get("aliases", {})):
            return served_job(mesh, name, called)
        live = [job for job in called if job.state not in ENDED and not job.workload]
        if usable := [job for job in live if _may_use(Job(mesh, job))]:
            return Job(mesh, one_of(name, usable))
        INTERRUPT.handle_termination()
        with submitting(name, kept=False):
            job = mesh.submit(name, foreground=True)
        load_or_drop(job, timeout_s, known["keep_alive_s"])
        submitted[job.id] = known["keep_alive_s"]
        return job

    def release(job: Job) -> None:
        if job.id in submitted:
            drop(job, submitted.pop(job.id))

    choice: SamplingOptions = {}
    jobs = mesh.jobs()
    called = jobs_named(mesh, name, jobs)
    if all(job.state in ENDED for job in called) and (adapted := job_with_adapter(mesh, name, jobs)):
        name, called, choice = adapted[0].id, [adapted[0].last], adapted[1]
    first = acquire(called)
    name = name or first.id  # it may not stay the only job
    return ChatHold(first, acquire=lambda: acquire(jobs_named(mesh, name, mesh.jobs())), release=release), choice


def _may_use(job: Job) -> bool:
    try:
        job.tokenize("?")
    except MeshError as error:
        return not isinstance(error, NotAllowed)
    return True
