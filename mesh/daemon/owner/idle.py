"""Unloads a job without submissions some time after its last request, like Ollama's `keep_alive`."""

from __future__ import annotations

from typing import Final

import trio

from mesh.daemon.owner.job import MAX_KEEP_ALIVE_S, OwnedJob
from mesh.daemon.owner.timing import TICK_S
from mesh.daemon.owner.workload import Workload

#: The minimum polling interval: a tiny `keep_alive_s` must not keep the daemon's loop busy.
POLL_S: Final = TICK_S / 2


def is_pinned(job: OwnedJob) -> bool:
    """Whether only `keep_alive: -1` keeps the job."""
    return not job.held and job.keep_alive_s >= MAX_KEEP_ALIVE_S


def is_idle(coordinator: Workload) -> bool:
    """Whether a job has no request, and neither loads nor recovers."""
    return not coordinator.requests.is_busy and (coordinator.job.is_ready or coordinator.job.is_asleep)


async def is_surely_idle(coordinator: Workload) -> bool:
    """As `is_idle`, after asking the job's servers. No request begins before the caller next waits."""
    return is_idle(coordinator) and await coordinator.requests.confirm_idle() and is_idle(coordinator)


async def unload_when_idle(coordinator: Workload) -> None:
    """Unload a job as soon as it is idle. Returns then, or when it has ended."""
    while not (coordinator.job.ended or await is_surely_idle(coordinator)):
        with trio.move_on_after(POLL_S):
            await coordinator.job.changed()
    coordinator.unload()


def ends_in_s(coordinator: Workload) -> float:
    """The seconds until a job that nobody holds is unloaded, if no further request comes."""
    job = coordinator.job
    if job.held or job.is_unloaded or not is_idle(coordinator):
        return job.keep_alive_s
    return job.keep_alive_s - (trio.current_time() - max(job.used_at_s, job.kept_at_s))


async def end_when_idle(coordinator: Workload) -> None:
    """Unload the job once it has had no submissions and no requests for `keep_alive_s`. Returns when it has ended."""
    job = coordinator.job
    job.kept_at_s = trio.current_time()  # a successor does not know when it was used
    while not job.ended:
        if (left_s := ends_in_s(coordinator)) <= 0 and await is_surely_idle(coordinator):
            if ends_in_s(coordinator) <= 0:
                coordinator.unload()
            continue
        was_kept = job.held or not (job.is_ready or job.is_asleep)
        with trio.move_on_after(max(POLL_S, left_s)):
            await job.changed()
        if was_kept:
            job.kept_at_s = trio.current_time()
