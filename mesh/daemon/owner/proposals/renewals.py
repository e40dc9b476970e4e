"""Proposes the same ring with other KV caches, with other standbys, or over other paths.

Each function runs as a task of one epoch, until that ends.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from itertools import combinations

import trio

from mesh.daemon.owner.decision.candidates import Candidate, Kind
from mesh.daemon.owner.deployment.deploy import EpochSpec
from mesh.daemon.owner.deployment.detours import Detours, next_move
from mesh.daemon.owner.deployment.live_epoch import LiveEpoch
from mesh.daemon.owner.deployment.routes import Routes
from mesh.daemon.owner.deployment.standbys import Standbys
from mesh.daemon.owner.proposals.ring_context import RingContext
from mesh.errors import MeshError
from topology.cache_size import CacheSize
from topology.plan import Plan

logger = logging.getLogger(__name__)


def renewal(plan: Plan) -> Candidate:
    """The candidate that begins a new epoch on the workers of `plan`, just after a token."""
    return Candidate(plan, Kind.RENEWAL, trio.current_time())


async def propose_sizes(context: RingContext, live: LiveEpoch) -> None:
    """Propose other KV caches whenever the ring should have them, even while it loads.

    With replaced files the ring keeps its size, unless a site reclaims the memory. Then the job finishes its requests
    first, because it goes on only if some site has a copy.
    """
    ring, sizing, control = context.ring, context.planning.sizing, context.shared.control
    while True:
        plan = await sizing.wait(lambda: live.plan)
        may_reload = not ring.is_ready or await control.can_reload()
        if may_reload or (sizing.is_reclaimed and (ring.is_covered or control.drain())):
            size = CacheSize.of(plan)
            logger.info("job %s resizes its KV caches to context %d and concurrency %d", ring.id, *size)
            await context.candidates.offer(Candidate(plan, Kind.RESIZE, trio.current_time()))


async def propose_paths(context: RingContext, live: LiveEpoch, detours: Detours) -> None:
    """Propose the ring over better network paths whenever it has some."""
    while True:
        move = await next_move(live.view, detours, live.serving)
        logger.info("job %s continues over other paths: %s", context.ring.id, move)
        plan = await context.planning.renewed(context.model(), live.plan)
        await context.candidates.offer(renewal(plan), EpochSpec(move=move, reuse_channels=True))


async def complete_standbys(context: RingContext, live: LiveEpoch, standbys: Standbys) -> None:
    """Have the planner replace the standbys that have taken over a stage. Returns once the standbys may start."""
    ring, planning = context.ring, context.planning
    await _probe_routes(live, standbys)
    if len(live.plan.standbys) >= ring.wanted.standbys:
        return
    renewed = await planning.renewed(context.model(), live.plan)
    if CacheSize.of(renewed) != CacheSize.of(live.plan):
        await context.candidates.offer(renewal(renewed))
        return
    live.plan = standbys.plan = planning.compromised(renewed, "", has_served=True)
    ring.amend_plan(live.plan)
    context.shared.control.on_change()


async def propose_standbys(context: RingContext, live: LiveEpoch, has_started: trio.Event) -> None:
    """Propose other standbys whenever the job's goal has other means, or its specification asks for others."""
    ring, job = context.ring, context.ring.job
    means, wanted = job.redundancy, ring.wanted
    await has_started.wait()
    while not ring.is_scaled:
        has_other_means = job.redundancy is not means and job.asked.survive and not job.asked.standbys
        if not has_other_means and (ring.wanted.standbys, ring.wanted.mirror) == (wanted.standbys, wanted.mirror):
            await job.changed()
            continue
        was_mirrored, means, wanted = wanted.mirror, job.redundancy, ring.wanted
        renewed = await context.planning.renewed(context.model(), live.plan)
        before, after = ({standby.key for standby in plan.standbys} for plan in (live.plan, renewed))
        if before != after or (after and was_mirrored != wanted.mirror):
            await context.candidates.offer(renewal(renewed))


async def _probe_routes(live: LiveEpoch, standbys: Standbys) -> None:
    """Probe which site can connect to which for all pairs of stages, because a loss may make any pair adjacent."""
    ends, addresses = [stage.rank0 for stage in live.plan.stages], standbys.addresses
    with suppress(MeshError):
        await Routes(live.view, dials=live.ring.dials).look_ahead(
            (one.site, other.site, addresses[one.key], addresses[other.key]) for one, other in combinations(ends, 2)
        )
