"""Gives `mesh chat` and `mesh generate` a job for a name, and loads a held model as an HTTP request does."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from mesh.cli.interrupt import INTERRUPT
from mesh.cli.models.chat_hold import ChatHold
from mesh.cli.progress import drop, load_or_drop, submitting

if TYPE_CHECKING:
    from mesh.client.blocking import Job, Mesh
    from mesh.client.job_names import Lookup
    from mesh.sampling import SamplingOptions


def hold_named(mesh: Mesh, name: str, timeout_s: float | None = None) -> tuple[ChatHold[Job], SamplingOptions]:
    """Find the job that answers this user for `name`, or load the model. The caller releases the hold.

    The options choose an adapter of that name. Raises as `served_job` if the peer does not load such a model on
    request, and any error of the submission.
    """
    from mesh.cli.named import job_with_adapter, look_up, may_use, protected_job, served_job
    from mesh.client.blocking import Job
    from mesh.client.job_names import one_of
    from mesh.names.rules import is_model_name, job_name

    submitted: dict[str, float] = {}

    def acquire(lookup: Lookup) -> Job:
        if protected := protected_job(mesh, lookup):
            return protected
        called = lookup.called
        known: Mapping[str, Any] = mesh.models() if name and all(job.id != name for job in called) else {}
        is_startable = any(is_model_name(job_name(lookup.name), each) for each in known.get("on_request", ()))
        if not known or not (is_startable if lookup.serving or lookup.adapted else lookup.name):
            return served_job(mesh, name, called)
        if usable := [job for job in lookup.serving if may_use(Job(mesh, job))]:
            return Job(mesh, one_of(name, usable))
        INTERRUPT.handle_termination()
        with submitting(name, kept=False):
            job = mesh.submit(lookup.name if "/" in name else name, foreground=True)
        load_or_drop(job, timeout_s, known["keep_alive_s"])
        submitted[job.id] = known["keep_alive_s"]
        return job

    def release(job: Job) -> None:
        if job.id in submitted:
            drop(job, submitted.pop(job.id))

    choice: SamplingOptions = {}
    lookup = look_up(mesh, name)
    if adapted := job_with_adapter(mesh, lookup):
        name, choice = adapted[0].id, adapted[1]
        lookup = look_up(mesh, name)
    first = acquire(lookup)
    name = name or first.id  # it may not stay the only job
    return ChatHold(first, acquire=lambda: acquire(look_up(mesh, name)), release=release), choice
