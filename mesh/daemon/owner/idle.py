"""Ends idle jobs that have no submissions left, like Ollama's `keep_alive`."""

from __future__ import annotations

from typing import Final

import trio

from mesh.daemon.owner.coordinator import Coordinator
from mesh.daemon.owner.workload import Workload

#: The minimum polling interval: a tiny `keep_alive_s` must not keep the daemon's loop busy.
POLL_S: Final = 0.5
#: The maximum, because a request may shorten a long `keep_alive_s`.
MAX_POLL_S: Final = 30.0


def ends_in_s(coordinator: Workload) -> float:
    """The seconds until a job that nobody holds ends, if no further request comes."""
    job, requests = coordinator.job, coordinator.requests
    if requests.running or not job.is_ready:
        return job.keep_alive_s
    used_at_s = max([job.used_at_s, *(ended_s for ended_s, _ in requests.reports[:1])])
    return job.keep_alive_s - (trio.current_time() - used_at_s)


async def end_when_idle(coordinator: Coordinator) -> None:
    """Cancel the job once it has had no submissions and no requests for `keep_alive_s`. Returns when the job has ended.

    The cancellation may be late by a tenth of that time, or by half a second if that is longer.
    """
    job, requests = coordinator.job, coordinator.requests
    answered_s = -1.0
    while not job.ended:
        await requests.idle()
        now_s = trio.current_time()
        if job.held or not job.is_ready or requests.answered_s > answered_s:
            answered_s, job.used_at_s = requests.answered_s, now_s
        elif ends_in_s(coordinator) <= 0:
            coordinator.cancel()
            return
        await trio.sleep(min(max(POLL_S, job.keep_alive_s / 10), MAX_POLL_S))
