"""Gives `mesh generate` a job for a name, and loads a held model as an HTTP request does."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from mesh.cli.interrupt import INTERRUPT
from mesh.cli.progress import drop, load_or_drop, submitting

if TYPE_CHECKING:
    from mesh.client.blocking import Job, Mesh
    from mesh.sampling import SamplingOptions


@contextmanager
def named_job(mesh: Mesh, name: str, timeout_s: float | None) -> Iterator[tuple[Job, SamplingOptions]]:
    """Yield the job that answers this user for `name`, or load the model and hold it meanwhile.

    The options choose an adapter of that name. Raises as `served_job` if the peer does not load such a model on
    request, and any error of the submission.
    """
    from mesh.cli.named import job_with_adapter, look_up, may_use, protected_job, served_job
    from mesh.client.blocking import Job
    from mesh.client.job_names import one_of
    from mesh.names.rules import is_model_name, job_name

    choice: SamplingOptions = {}
    lookup = look_up(mesh, name)
    if adapted := job_with_adapter(mesh, lookup):
        name, choice = adapted[0].id, adapted[1]
        lookup = look_up(mesh, name)
    if protected := protected_job(mesh, lookup):
        yield protected, choice
        return
    known: Mapping[str, Any] = mesh.models() if name and all(job.id != name for job in lookup.called) else {}
    is_startable = any(is_model_name(job_name(lookup.name), each) for each in known.get("on_request", ()))
    if not known or not (is_startable if lookup.serving or lookup.adapted else lookup.name):
        yield served_job(mesh, name, lookup.called), choice
    elif usable := [job for job in lookup.serving if may_use(Job(mesh, job))]:
        yield Job(mesh, one_of(name, usable)), choice
    else:
        INTERRUPT.handle_termination()
        with submitting(name, kept=False):
            job = mesh.submit(lookup.name if "/" in name else name, foreground=True)
        load_or_drop(job, timeout_s, known["keep_alive_s"])
        try:
            yield job, choice
        finally:
            drop(job, known["keep_alive_s"])
