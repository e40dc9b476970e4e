"""The step between a job's first plan and its deployment, for a model that is still at the hub."""

from __future__ import annotations

from collections.abc import Callable

import trio

from mesh.daemon.jobs.fetch import FetchListener, HubDownloads
from mesh.daemon.jobs.progress import LoadProgress, LoadStep, weight_sizes
from mesh.daemon.owner.job import OwnedJob
from mesh.protocol.assignment import Assignment, assignments
from mesh.weights.locate import shown
from topology.plan import Plan


async def download_for(
    job: OwnedJob, plan: Plan, hub: HubDownloads, progress: Callable[[LoadProgress, str], None]
) -> LoadProgress:
    """Have the plan's sites download the model, and return the loading progress so far. Raises ModelError.

    The `progress` callback also gets what a site waits for, if anything.
    """
    load = LoadProgress(job.owner, weight_sizes(plan), trio.current_time)
    parts = assignments(plan, job=job.id, epoch=job.epoch, model=shown(job.model), content=job.content)
    by_site: dict[str, list[Assignment]] = {}
    for shard in plan.shards:
        if shard.key in parts:
            by_site.setdefault(shard.site, []).append(parts[shard.key])
    waits: dict[str, str] = {}

    def listener_for(site: str) -> FetchListener:
        keys = [key for key in parts if key.partition("/")[0] == site]

        def listener(done: int, total: int, waiting: str = "") -> None:
            for key in keys:
                load.report(key, done // len(keys), total // len(keys), LoadStep.RECEIVING)
            if not keys:  # the owner reads files for sites that cannot
                load.report(next(iter(parts)), done, total, LoadStep.HASHING)
            waits[site] = waiting and f"{waiting} (at {site})"
            progress(load, next(filter(None, waits.values()), ""))

        return listener

    await hub.download(job.content, by_site, listener_for)
    return load
