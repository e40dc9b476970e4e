"""Releases the workers that sites report for a ring beyond its plan. Best effort."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

import trio

from mesh.daemon.jobs.peers import ClusterView, hosts_of
from mesh.daemon.owner.deployment.deploy import release_at
from mesh.daemon.owner.deployment.live_epoch import PING_DEADLINE_S
from mesh.daemon.owner.deployment.readiness import reported
from mesh.daemon.owner.ring_state import RingSet, RingState, wire_epoch
from mesh.wire.v1 import peer_pb2
from topology.placement import is_confined, to_leave
from topology.plan import Plan, Shard, Standby
from topology.survival.losses import site_of
from topology.workers import WorkerState

#: How often a confined job looks for its workers at excluded sites.
_LOOK_S: Final = 1.0


async def release_strays(view: ClusterView, ring: RingState, plan: Plan) -> None:
    """Let the workers at the sites of `plan` become idle that it does not name, such as those of an interrupted move.

    The epoch's subscriptions would keep them in use, so the plan could take neither their weights nor their memory.
    """
    named = {worker.key for worker in _kept(ring, plan)}
    found = reported(view, ring.id, set(plan.sites))
    strays = (key for key, worker in found.items() if worker.state is not WorkerState.IDLE and key not in named)
    await _release(view, ring, plan, set(map(site_of, strays)))


async def renew_idle_workers(view: ClusterView, ring: RingState, plan: Plan) -> None:
    """Restart the timer of a ring's idle workers, and leave those of `plan` in use."""
    found = reported(view, ring.id, hosts_of(view, ring.job.id))
    await _release(view, ring, plan, {site_of(key) for key, each in found.items() if each.state is WorkerState.IDLE})


async def end_excluded_workers(view: ClusterView, job: RingSet) -> None:
    """End a job's workers at the sites that its constraints come to forbid, because their caches have its texts.

    Runs until cancelled, or returns if the constraints forbid no site.
    """
    while is_confined(job.wanted):
        await trio.sleep(_LOOK_S)
        excluded = to_leave(hosts_of(view, job.id), view.recent(), job.wanted, view.trusts)
        for ring in job.rings if excluded and not job.ownership.dormant else ():
            request = peer_pb2.ReleaseRequest(job=ring.id, epoch=wire_epoch(ring), ends=True, all_rings=True)
            with trio.move_on_after(PING_DEADLINE_S):
                await release_at(view, excluded, request)


async def _release(view: ClusterView, ring: RingState, plan: Plan, sites: Collection[str]) -> None:
    if sites:
        request = peer_pb2.ReleaseRequest(job=ring.id, epoch=wire_epoch(ring))
        with trio.move_on_after(PING_DEADLINE_S):
            await release_at(view, sites, request, _kept(ring, plan))


def _kept(ring: RingState, plan: Plan) -> list[Shard | Standby]:
    return [*plan.workers, *ring.standbys.with_mirrors(plan).standbys]
