"""Describes a job's status in words and suggests the user's next step, for `mesh explain` and the web page."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from mesh.errors import JobFailed, ModelError, PlanError, QuotaExceeded, WorkerError
from mesh.protocol.job_states import JobState

if TYPE_CHECKING:
    from mesh.protocol.values import JobStatus

#: What to do about a failed job, by the code of its error.
_REMEDIES: Final = {
    ModelError.code: "check the model's name and files: `mesh list` shows what the sites have",
    PlanError.code: "ask for less, or add a site: `mesh plan MODEL` says what would fit",
    QuotaExceeded.code: "end another of your jobs, or wait",
    WorkerError.code: "see `mesh logs` at the site that it names, then submit the model again",
    JobFailed.code: "submit the model again: `mesh ps` shows who has the devices",
}


def happening(status: JobStatus, progress: Callable[[dict[str, Any]], str] = lambda report: "it trains") -> str:
    """Describe what the job is doing or waiting for. `progress` formats the report of a training job."""
    if status.state == JobState.FETCHING:
        return f"{status.owner} downloads the model from its hub: {_loaded(status)}"
    if status.state == JobState.PLANNING:
        return f"{status.owner} reads the model's shape and plans; the devices are not touched yet"
    if status.state == JobState.LOADING:
        if status.waiting_for:
            return f"it waits for {status.waiting_for}"
        if receiving := [each["site"] for each in status.progress if each["step"] == "receiving"]:
            return f"weights are on their way to {', '.join(receiving)}: {_loaded(status)}"
        doing = "its sites hash their own files, to see whether they are the same model" if status.verifying else ""
        return doing or f"its sites load their layers: {_loaded(status)}"
    if status.waiting_for:
        return f"it waits for {status.waiting_for}; requests wait, and go on with their next token"
    if status.state == JobState.RECOVERING and not status.workload:
        return (
            f"a site, a worker or a path was lost, and the job is deployed anew: {_loaded(status)}; requests wait, and "
            f"go on with their next token"
        )
    if status.state == JobState.FAILED:
        return status.error or "it failed without a reason"
    if status.state == JobState.CANCELLED:
        return "a user ended it, or it was unloaded while idle"
    if status.workload:
        return progress(status.report)
    if status.keep_alive_s:
        return f"it serves requests, and ends after {status.keep_alive_s / 60:g} min without any: nobody else holds it"
    return "it serves requests"


def next_step(status: JobStatus) -> str:
    """Suggest what the user can do next, given the job's state."""
    if status.workload and status.state in (JobState.READY, JobState.FINISHED):
        return f"`mesh publish {status.id} NAME` makes a model of what it has learnt"
    if status.state == JobState.READY:
        return f"`mesh run {status.id}`"
    if status.state == JobState.FAILED:
        return _REMEDIES.get(status.error_code, "submit the model again")
    if status.state == JobState.CANCELLED and status.workload:
        return f"`mesh train ... --resume {status.id}` goes on from its last checkpoint"
    if status.state == JobState.CANCELLED:
        return f"`mesh submit {status.model}` begins anew"
    return f"wait; `mesh explain {status.id} --watch` shows every change"


def _loaded(status: JobStatus) -> str:
    from topology.units import format_bytes

    if not status.total_bytes:
        return "nothing has been reported yet"
    return f"{format_bytes(status.loaded_bytes)} of {format_bytes(status.total_bytes)} are in place"
