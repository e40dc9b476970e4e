"""Describes a job's status in words and suggests the user's next step, for `mesh explain` and the web page."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final

from mesh.errors import JobFailed, ModelError, PlanError, QuotaExceeded, WorkerError
from mesh.protocol.job_states import ASLEEP, DEGRADED, MOVING, RELOAD, JobState
from mesh.protocol.site_states import BY_TERMS, SiteState
from topology.units import format_bytes, format_duration

if TYPE_CHECKING:
    from mesh.protocol.values import JobStatus

#: How many sites are named as the cure for a job that waits.
_NAMED: Final = 3
#: What to do about a failed job, by the code of its error.
_REMEDIES: Final = {
    ModelError.code: "check the model's name and files: `mesh list` shows what the sites have",
    PlanError.code: "ask for less, or add a site: `mesh plan MODEL` says what would fit",
    QuotaExceeded.code: "end another of your jobs, or wait",
    WorkerError.code: "see `mesh logs` at the site that it names, then submit the model again",
    JobFailed.code: "submit the model again: `mesh ps` shows who has the devices",
}


def happening(
    status: JobStatus,
    progress: Callable[[dict[str, Any]], str] = lambda report: "it trains",
    sites: Mapping[str, Mapping[str, Any]] | None = None,
) -> str:
    """Describe what the job is doing or waiting for. `progress` formats the report of a training job."""
    if status.waiting_for == RELOAD:
        return f"it is unloaded, and a request loads it with the same constraints; `mesh stop {status.id}` ends it"
    if status.condition == ASLEEP:
        if refusal := _refusal(status, sites or {}):
            return f"its requests are refused: {refusal[0]}"
        can_wake = any(site.get("power", {}).get("waker") for site in (sites or {}).values())
        return "its sites sleep, and a request wakes them" if can_wake else "its sites sleep"
    if status.state == JobState.PLANNING and status.waiting_for:
        return f"it waits for {status.waiting_for}"
    if status.state == JobState.FETCHING:
        return f"{status.owner} downloads the model from its hub: {_loaded(status)}{_left(status.progress)}"
    if status.state == JobState.PLANNING:
        return f"{status.owner} reads the model's shape and plans; the devices are not touched yet"
    if status.condition == JobState.LOADING:
        if status.waiting_for:
            return f"it waits for {status.waiting_for}"
        if receiving := [each["site"] for each in status.progress if each["step"] == "receiving"]:
            return f"weights are on their way to {', '.join(receiving)}: {_loaded(status)}{_left(status.progress)}"
        doing = "its sites hash their own files, to see whether they are the same model" if status.verifying else ""
        return doing or f"its sites load their layers: {_loaded(status)}"
    if status.condition == DEGRADED:
        return f"it serves requests, but {lacks(status)}"
    if status.waiting_for:
        return f"it {'serves requests, and ' * (status.condition == JobState.READY)}waits for {status.waiting_for}"
    if status.condition == MOVING:
        why = f", because {status.recovering_from}" if status.recovering_from else ""
        return f"it moves to another plan{why}; requests wait, and go on with their next token"
    if status.state == JobState.RECOVERING and not status.workload:
        return (
            f"a site, a worker or a path was lost, and the job is deployed anew: {_loaded(status)}"
            f"{_left(status.progress)}; requests wait, and go on with their next token"
        )
    if status.state == JobState.FAILED:
        return status.error or "it failed without a reason"
    if status.state == JobState.CANCELLED:
        return "a user ended it, or it was unloaded while idle"
    if status.workload:
        return progress(status.report)
    if status.keep_alive_s:
        return f"it serves requests, and is unloaded after {status.keep_alive_s / 60:g} min without any"
    return "it serves requests"


def lacks(status: JobStatus) -> str:
    """What a job lacks, as a sentence without its subject. Empty if it lacks nothing."""
    return "; and it ".join(each["found"] for each in status.shortfalls)


def next_step(status: JobStatus, sites: Mapping[str, Mapping[str, Any]] | None = None) -> str:
    """Suggest what the user can do next, given the job's state, and each site's `state` and `cause`."""
    if status.condition == ASLEEP:
        refusal = _refusal(status, sites or {})
        return f"see `budget_per_day` at {refusal[1]}" if refusal else f"`mesh run {status.id}`"
    is_waking = any(site["state"] == SiteState.WAKING for site in (sites or {}).values())
    if (
        (status.condition == DEGRADED or (status.state == JobState.RECOVERING and status.waiting_for))
        and not is_waking
        and (cures := list(_cures(sites or {})))
    ):
        return ", or ".join(cures[:_NAMED])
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


def _refusal(status: JobStatus, sites: Mapping[str, Mapping[str, Any]]) -> tuple[str, str] | None:
    """Why no budget wakes a sleeping job's sites, and their waker. None if it does, or others may take their place."""
    sleeping = {name: site["power"] for name, site in sites.items() if site.get("power", {}).get("waker")}
    refused = {name: power for name, power in sleeping.items() if power.get("refusal")}
    own = set(status.plan.sites if status.plan else ())
    needed = [power for name, power in refused.items() if name in own or not own]
    if not needed or sleeping.keys() - refused.keys() - own:
        return None
    return needed[0]["refusal"].partition(";")[0], needed[0]["waker"]


def _cures(sites: Mapping[str, Mapping[str, Any]]) -> Iterator[str]:
    """Yield what would bring back the devices of each site that lends none, the easiest first."""
    for name, site in sites.items():
        if site["state"] == SiteState.PAUSED:
            is_by_terms = site["cause"] == BY_TERMS
            yield f"change the terms of {name} with `mesh lend` there" if is_by_terms else f"`mesh resume` at {name}"
    yield from (f"bring {name} back online" for name, site in sites.items() if site["state"] == SiteState.OFFLINE)


def transfers(steps: Iterable[Mapping[str, Any]]) -> str:
    """Describe the transfers among a job's `progress`: "fra has 2 GiB of 40 GiB, 3 h left". Empty without any."""
    return "; ".join(
        f"{each['site']} has {format_bytes(each['done_bytes'])} of {format_bytes(each['total_bytes'])}{_left([each])}"
        for each in steps
        if each["step"] == "receiving"
    )


def _left(steps: Iterable[Mapping[str, Any]]) -> str:
    left_s = max((each.get("left_s", 0.0) for each in steps), default=0.0)
    return f", {format_duration(left_s)} left" if left_s else ""


def _loaded(status: JobStatus) -> str:
    from topology.units import format_bytes

    if not status.total_bytes:
        return "nothing has been reported yet"
    return f"{format_bytes(status.loaded_bytes)} of {format_bytes(status.total_bytes)} are in place"
