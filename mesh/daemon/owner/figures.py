"""A job's serving statistics as JSON documents. They contain no text of any request."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

import trio
from msgspec.structs import asdict

from mesh.daemon.owner.idle import ends_in_s
from mesh.protocol.advice import happening, next_step
from mesh.protocol.figures import ModelFigures, model_figures
from mesh.protocol.job_states import JobState
from mesh.protocol.values import JobStatus
from topology.explain.left_out import left_out

if TYPE_CHECKING:
    from mesh.daemon.owner.job import OwnedJob
    from mesh.daemon.owner.workload import Workload
    from topology.snapshot import Snapshot

#: How many finished requests are reported, newest first.
REQUESTS = 20
#: The constraints with paths, which are private.
_NOT_DESCRIBED = ("draft", "adapters")


def of_model(coordinator: Workload) -> ModelFigures:
    """A job's context, and its measured and predicted speed."""
    return model_figures(coordinator.job.plan, (report for _, report in coordinator.requests.reports[:REQUESTS]))


def serving(coordinator: Workload) -> dict[str, Any]:
    """A job's figures, total tokens, running and waiting requests, and the reserved share of its KV cache."""
    requests = coordinator.requests
    return {
        **of_model(coordinator),
        "tokens": requests.tokens_total,
        "running": requests.running,
        "waiting": requests.waiting,
        "cache": round(requests.cache_share, 3),
    }


def requests(coordinator: Workload, wall: Callable[[], float]) -> list[dict[str, Any]]:
    """The token counts and timings of a job's last finished requests.

    `ended_at` is in seconds since 1970, by the clock `wall`.
    """
    offset_s = wall() - trio.current_time()
    return [
        {**{key: _rounded(value) for key, value in account.items()}, "ended_at": round(ended_s + offset_s)}
        for ended_s, account in coordinator.requests.reports[:REQUESTS]
    ]


def advice(job: OwnedJob, sites: Mapping[str, Mapping[str, Any]] | None = None) -> dict[str, str] | None:
    """As `advice_for`, for a job of this peer. None if nothing is wrong with it."""
    if job.is_ready or (job.ended and job.state != JobState.FAILED):
        return None
    message = job.status()
    message.ClearField("plan_json")  # it is large, and not needed here
    return advice_for(JobStatus.from_wire(message), sites) | {"state": job.state}


def advice_for(status: JobStatus, sites: Mapping[str, Mapping[str, Any]] | None) -> dict[str, str]:
    """Why a job is not ready and what to do next, as `mesh explain` says it. `sites` are `Presence.states`."""
    return {"state": status.state, "reason": happening(status, sites=sites), "next": next_step(status, sites)}


def progress(job: OwnedJob) -> dict[str, Any]:
    """How far a job's weights are fetched or loaded, in all and in the step that is under way at each site."""
    shown = job.shown_progress
    steps = [] if job.ended else [step._asdict() for step in shown.steps]
    return {"loaded_bytes": shown.loaded_bytes, "total_bytes": shown.total_bytes, "progress": steps}


def slowness(job: OwnedJob) -> str:
    """What slows a job's slowest ring, and what is done about it, in one line. Empty if nothing does."""
    speeds = [ring.speed for ring in job.rings if ring.is_ready]
    slowest = max((speed for speed in speeds if speed.line), key=lambda speed: speed.slowdown, default=None)
    if slowest is None:
        return ""
    if any(speed.slowdown < slowest.slowdown for speed in speeds):
        return f"{slowest.line}; requests prefer a faster replica"
    return slowest.line if job.wanted.rebalance else f"{slowest.line}; rebalance=false keeps the job there"


def described(
    coordinator: Workload, snapshot: Snapshot, wall: Callable[[], float] = time.time, *, advises: bool = True
) -> str:
    """A job's plan, settings and statistics as JSON. `at` is when the tokens were counted, in seconds of any clock."""
    job = coordinator.job
    excluded, used = left_out(snapshot, job.wanted), job.held_bytes
    rest = {
        "at": trio.current_time(),
        "serving": serving(coordinator),
        "requests": requests(coordinator, wall),
        "advice": advice(job) if advises else None,
        **({} if job.held else {"ends_in_s": ends_in_s(coordinator)}),
        **progress(job),
        **({"slow": line} if (line := slowness(job)) else {}),
        "left_out": [each._asdict() for each in excluded if each.what not in used],
        "strategy": job.strategy,
        "recoveries": [recovery.to_dict() for recovery in job.recovery_log.last if recovery.is_over],
        "survival": job.survival and asdict(job.survival),
        "positions": job.recent_positions,
        "constraints": {key: value for key, value in job.constraints.items() if key not in _NOT_DESCRIBED},
        **({"withheld": True} if coordinator.info and coordinator.info.is_withheld else {}),
    }
    return f'{{"plan":{job.status().plan_json or "null"},{json.dumps(rest)[1:]}'


def _rounded(value: Any) -> Any:
    if isinstance(value, list):
        return [{key: _rounded(each) for key, each in item.items()} for item in value]
    return round(value, 4) if isinstance(value, float) else value
