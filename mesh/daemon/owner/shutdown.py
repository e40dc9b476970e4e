"""Graceful shutdown of a peer's jobs: each goes to a successor, or ends after its last requests."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

import trio

from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.timing import GOSSIP_S, TICK_S
from mesh.daemon.owner.workload import Workload
from topology.placement import may_change_owner

#: How often to check whether a job is still busy.
POLL_S: Final = TICK_S / 2
#: Within this time a site that has rejoined becomes a job's successor and receives its record.
SYNC_S: Final = GOSSIP_S + TICK_S


async def hand_over_or_end(
    jobs: Iterable[Workload],
    grace_s: float,
    *,
    site: str,
    is_alone: Callable[[], bool],
    hand_over: Callable[[Workload], None],
) -> None:
    """Hand the jobs of `site` over to their successors. A busy job first migrates its stages off this site.

    Jobs without a successor end once their live requests have finished. Each wait lasts up to `grace_s` seconds.
    `is_alone` says whether this is the only site of the mesh.
    """

    async def one(coordinator: Workload) -> None:
        job = coordinator.job
        if may_change_owner(job.wanted) and not is_alone():
            await _wait_for_sync(job, grace_s)
        if job.successors.in_sync(job.counter):
            with trio.move_on_after(grace_s):
                while coordinator.requests.running and not _has_migrated_off(job, site):
                    with trio.move_on_after(POLL_S):  # its requests may end meanwhile
                        await job.changed()
                if coordinator.requests.running:  # so that clients do not wait for both changes back to back
                    await trio.sleep(POLL_S)
            await _wait_for_sync(job, grace_s)
            if job.successors.sites and not job.ended:  # the others may have left meanwhile, too
                hand_over(coordinator)
                return
        coordinator.requests.close()
        with trio.move_on_after(grace_s):
            await coordinator.requests.idle()
        coordinator.cancel()
        with trio.move_on_after(grace_s):
            await coordinator.wait_released()

    async with trio.open_nursery() as nursery:
        for coordinator in jobs:
            if not coordinator.job.ended:
                nursery.start_soon(one, coordinator)


async def _wait_for_sync(job: OwnedJob, grace_s: float) -> None:
    """Wait until a successor has the job's current record, which a site that has just rejoined still lacks.

    Successors that are still obtaining the model get `grace_s` seconds, because they may need this site's files.
    """
    began = trio.current_time()
    with trio.move_on_after(max(grace_s, SYNC_S)):
        while not job.ended:
            now = trio.current_time()
            preparing = job.successors.any_preparing(since=now - SYNC_S)
            if not preparing and (job.successors.in_sync(job.counter) or now >= began + SYNC_S):
                return
            with trio.move_on_after(POLL_S):
                await job.changed()


def _has_migrated_off(job: OwnedJob, site: str) -> bool:
    """Whether all rings that have devices serve without this site, and their requests have resumed."""
    placed = [ring for ring in job.rings if ring.is_placed]
    have_moved = (ring.plan is not None and site not in ring.plan.sites for ring in placed)
    have_resumed = (ring.is_ready and ring.recovery_log.ongoing is None for ring in placed)
    return bool(placed) and all(have_moved) and all(have_resumed)
