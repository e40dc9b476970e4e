"""Background work for a serving ring: plans standbys, and looks for better paths, placements and cache sizes.

On finding an improvement, it ends the epoch at a good moment with a `PathChange` or a `PlanChange`.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from itertools import combinations
from typing import Final, NoReturn

import trio

from mesh.common.concurrency import first_of
from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.owner.deployment.deploy import Deployment, release, release_unused
from mesh.daemon.owner.deployment.detours import Detours, compare_transports, next_move
from mesh.daemon.owner.deployment.live_epoch import PING_DEADLINE_S, LiveEpoch
from mesh.daemon.owner.deployment.migration import (
    Migration,
    displaced_standbys,
    finish_answers,
    prepare_migration,
    taken_over_by_mirrors,
)
from mesh.daemon.owner.deployment.outcomes import (
    PathChange,
    PlanChange,
)
from mesh.daemon.owner.deployment.readiness import LOOK_S, NewWorkers, is_urgent
from mesh.daemon.owner.deployment.routes import Routes
from mesh.daemon.owner.deployment.standbys import Addresses, Standbys
from mesh.daemon.owner.planning.capacity import answering
from mesh.daemon.owner.planning.estimates import estimate
from mesh.daemon.owner.planning.moves import DRAIN, Cause, Moves
from mesh.daemon.owner.planning.planning import RingPlanner
from mesh.daemon.owner.planning.trials import devices_of
from mesh.daemon.owner.recovery import Detection, Recovery
from mesh.daemon.owner.ring_state import RingState, wire_epoch
from mesh.daemon.owner.rings.context import JobContext
from mesh.daemon.owner.rings.spares import MirrorHistory, Spares
from mesh.errors import MeshError
from topology import Plan
from topology.cache_size import CacheSize, resized
from topology.plan import Redundancy

logger = logging.getLogger(__name__)

#: Standbys wait no longer than this for the first token after a recovery: its request may have ended without one.
STAND_BY_S: Final = 30.0
#: A planned end of an epoch waits at most this long for a token. Even a pass across continents takes less.
TOKEN_S: Final = 1.0
#: A site that is leaving stays for a load of up to this time.
LEAVING_LOAD_S: Final = 10.0
#: The pause after a migration that replaced files rule out.
STAY_S: Final = 10.0


class Maintenance:
    """Runs a ring's background tasks in each epoch: standbys, KV cache resizing, rerouting and migration."""

    def __init__(self, context: JobContext, planning: RingPlanner, moves: Moves, detours: Detours) -> None:
        self._context = context
        self._planning = planning
        self._moves = moves
        self._detours = detours
        self._mirror_history = MirrorHistory()
        #: Those of the epoch that `run` maintains.
        self.spares: Spares | None = None

    async def run(self, live: LiveEpoch, deployment: Deployment, info: ModelInfo) -> None:
        """Let spares start, and reroute or migrate the ring when needed, while it serves the model `info`.

        Runs until cancelled.
        """
        ring = live.ring
        standbys = Standbys(
            live.view,
            live.plan,
            ring,
            deployment.addresses,
            ring.dials,
            resumed=deployment.resumed,
            holdings=live.holdings,
        )
        async with trio.open_nursery() as nursery:
            spares = self.spares = Spares(self._context, live, standbys, self._mirror_history, nursery)
            try:
                nursery.start_soon(self._plan_standbys, live, standbys, spares, info)
                nursery.start_soon(self._change_paths, live)
                nursery.start_soon(compare_transports, live.view, self._detours.paths)
                if ring.counter > 1:
                    await _release_unused(live)  # before a migration loads anything that this would end
                while True:
                    await self._try_move(live, standbys, spares, info)
            finally:
                self.spares = None

    async def _try_move(self, live: LiveEpoch, standbys: Standbys, spares: Spares, info: ModelInfo) -> None:
        """Wait for a reason to move, and move. Returns only if the ring serves on, because a new worker was lost."""
        async with trio.open_nursery() as mirroring:
            mirroring.start_soon(_allow_mirrors, live.ring, spares)
            following, cause = await self._next_move(live, info)
            mirroring.cancel_scope.cancel()
        with live.ring.moving(cause.change, following):
            await _switch_to_mirrors(live, cause)
            self._moves.unfinished = cause
            await spares.yield_to(following)
            lost = await self._migrate(live, standbys, following, cause)
        logger.warning(
            "job %s stays for now although %s: it lacks %s", live.ring.id, cause.why, ", ".join(sorted(lost))
        )
        self._moves.note_lost(cause, lost)
        spares.take_back()

    async def _next_move(self, live: LiveEpoch, info: ModelInfo) -> tuple[Plan, Cause]:
        """Wait for a reason to migrate, and for the weights. A ring with replaced files stays, unless it is drained.

        If spares are ready for the sites that leave, the ring switches to them instead.
        """
        while True:
            plan, cause = await self._moves.wait(info)
            await _switch_to_mirrors(live, cause, _standbys_at_risk(live, plan))
            with live.ring.moving(cause.change, plan):
                if cause.how != DRAIN and not await self._context.control.can_reload():
                    await trio.sleep(STAY_S)
                elif await self._moves.fetch(info, plan, cause):
                    return plan, cause

    async def resize_caches(self, live: LiveEpoch) -> None:
        """Wait until the ring's KV caches should have another size, and then end the epoch, even if it is still
        loading.

        With replaced files the ring keeps its size, unless a site reclaims the memory. Then the job finishes its
        requests first, because it goes on only if some site has a copy.
        """
        sizing, context = self._planning.sizing, self._context
        while True:
            plan = await sizing.wait(lambda: live.plan)
            if not live.ring.is_ready or await context.control.can_reload():
                break
            if sizing.is_reclaimed and (live.ring.is_covered or context.control.drain()):
                break
        logger.info(
            "job %s resizes its KV caches to context %d and concurrency %d",
            live.ring.id,
            plan.context,
            plan.concurrency,
        )
        live.end(PlanChange(plan))

    async def _plan_standbys(self, live: LiveEpoch, standbys: Standbys, spares: Spares, info: ModelInfo) -> None:
        """Let the standbys start once requests have resumed, because standbys' work would delay them.

        If a standby has taken over a stage, the planner chooses a replacement.
        """
        ring, former = live.ring, live.plan
        means = ring.job.redundancy
        with trio.move_on_after(STAND_BY_S):
            await wait_recovered(ring)
        await _probe_routes(live, standbys.addresses)
        if len(live.plan.standbys) < ring.wanted.standbys:
            renewed = await self._planning.renewed(info, live.plan)
            if CacheSize.of(renewed) != CacheSize.of(live.plan):
                await _wait_for_token(live)
                live.end(PlanChange(renewed))
                return
            live.plan = standbys.plan = self._planning.compromised(renewed, "", has_served=True)
            ring.amend_plan(live.plan)
            self._context.control.on_change()
            await release(live.view, former, live.plan, job=ring.id, epoch=wire_epoch(ring), lost=())
        spares.allow_standbys()
        with suppress(MeshError):  # the channels are opened after a loss then
            await standbys.bypass()
        await self._follow_means(live, info, means)

    async def _follow_means(self, live: LiveEpoch, info: ModelInfo, means: Redundancy | None) -> None:
        """Wait until the job's goal has other `means`, and end the epoch if they give the ring other standbys."""
        ring = live.ring
        is_mirrored = ring.wanted.mirror
        while ring.job.asked.survive and not ring.job.asked.standbys and not ring.is_scaled:
            while ring.job.redundancy is means:
                await ring.job.changed()
            means = ring.job.redundancy
            renewed = await self._planning.renewed(info, live.plan)
            before, after = ({standby.key for standby in plan.standbys} for plan in (live.plan, renewed))
            if before != after or (after and is_mirrored != ring.wanted.mirror):
                await _wait_for_token(live)
                live.end(PlanChange(renewed))
                return

    async def _change_paths(self, live: LiveEpoch) -> None:
        """Wait until the ring has better network paths available, and then end the epoch to switch to them."""
        move = await next_move(live.view, self._detours, live.serving)
        await _wait_for_token(live)
        live.end(PathChange(move))

    async def _migrate(self, live: LiveEpoch, standbys: Standbys, following: Plan, cause: Cause) -> set[str]:
        """Migrate the ring off drained sites or to a better placement, and end the epoch once the new plan is prepared.

        Returns only if new workers are missing, and names them. The others are released then.
        """
        ring = live.ring
        must = cause.how == DRAIN
        shrunk = partial(self._planning.sizing.shrunk, live.plan, *CacheSize.of(following))
        if must and not devices_of(live.plan).isdisjoint(devices_of(following)) and (smaller := shrunk()):
            # Live layer migration needs KV caches of the same size in both plans, and free memory for the layers.
            await finish_answers(live, Migration(smaller, frozenset(stage.rank0.key for stage in smaller.stages)))
            await _wait_for_token(live)
            self._moves.unfinished = None
            live.end(PlanChange(shrunk() or live.plan))  # longer requests may have begun meanwhile
            await trio.sleep_forever()
        logger.info("job %s migrates because %s", ring.id, cause.why)
        # Each step brings the ring closer to the target. After the last step, the rest loads while requests wait.
        steps = sum(each.failed == cause.why for each in ring.recovery_log.last)
        in_steps = must and steps < len(live.plan.stages)
        new = NewWorkers(live.view, ring.id, live.plan)
        async with trio.open_nursery() as nursery:
            prepared = await prepare_migration(standbys, following, new, nursery, in_steps=in_steps, must=must)
            await first_of(partial(_wait_for_switch, live, prepared, new), new.wait_missing)
            if not (lost := new.missing()):
                self._moves.unfinished, plan = None, prepared.plan
                # An intermediate plan has other layer ranges than both ends, and so other spare bytes.
                await _switch(live, plan if plan.elastic is None else resized(plan, CacheSize.of(plan)), cause)
            nursery.cancel_scope.cancel()
        with trio.move_on_after(PING_DEADLINE_S):
            await release(live.view, ring.target or following, live.plan, job=ring.id, epoch=wire_epoch(ring), lost=())
        if new.migrated:  # only a new epoch makes a worker drop the layers that it has gained
            await _wait_for_token(live)
            live.end(PlanChange(live.plan))
        return lost


def _standbys_at_risk(live: LiveEpoch, following: Plan) -> list[str]:
    """The standbys that a move would give up for a load that is too long for a site that leaves."""
    displaced = [each.key for each in displaced_standbys(live.plan, following)]
    if not (displaced and is_urgent(live.view, live.plan)):
        return []
    load_s = estimate(live.view.recent(), live.ring, following, loaded=live.plan.stages).seconds
    return displaced if load_s > LEAVING_LOAD_S else []


async def _wait_for_switch(live: LiveEpoch, prepared: Migration, new: NewWorkers) -> None:
    """Wait for the best moment to switch. The new workers' sites are asked, since a silent one reports no loss."""
    await finish_answers(live, prepared)
    while not is_urgent(live.view, live.plan) and await answering(live.view, new.sites) != new.sites:  # noqa: ASYNC110
        await trio.sleep(LOOK_S)
    await _wait_for_token(live)


async def _switch_to_mirrors(live: LiveEpoch, cause: Cause, standbys: Collection[str] = ()) -> None:
    """Switch to the plan of `taken_over_by_mirrors`, just after a token. Returns if there is none by then."""
    if taken_over_by_mirrors(live, standbys) is not None:
        with live.ring.moving(cause.change):
            await _wait_for_token(live)
            if (plan := taken_over_by_mirrors(live, standbys)) is not None:
                await _switch(live, plan, cause)


async def _switch(live: LiveEpoch, plan: Plan, cause: Cause) -> NoReturn:
    """End an epoch, record that as a move to `plan`, and wait for the cancellation that follows."""
    ring = live.ring
    migration = Recovery(ring.counter + 1, cause.why, (), Detection(cause.how, ring.owner), is_move=True)
    ring.recovery_log.begin(live.plan, migration, trio.current_time())
    live.end(PlanChange(plan))
    await trio.sleep_forever()


async def _allow_mirrors(ring: RingState, spares: Spares) -> None:
    await wait_recovered(ring)  # their work would delay the requests that resume
    spares.allow_mirrors()


async def _release_unused(live: LiveEpoch) -> None:
    """Release the workers that earlier epochs have left behind."""
    with trio.move_on_after(TOKEN_S):
        await wait_recovered(live.ring)
    with trio.move_on_after(PING_DEADLINE_S):
        await release_unused(live.view, live.plan, job=live.ring.id, epoch=wire_epoch(live.ring))


async def _probe_routes(live: LiveEpoch, addresses: Addresses) -> None:
    """Probe which site can connect to which for all pairs of stages, because a loss may make any pair adjacent."""
    ends = [stage.rank0 for stage in live.plan.stages]
    with suppress(MeshError):
        await Routes(live.view, dials=live.ring.dials).look_ahead(
            (one.site, other.site, addresses[one.key], addresses[other.key]) for one, other in combinations(ends, 2)
        )


async def _wait_for_token(live: LiveEpoch) -> None:
    """Wait until just after a token, when ending the epoch discards the least work on the next token."""
    with trio.move_on_after(TOKEN_S):
        await live.serving.next_token()


async def wait_recovered(ring: RingState) -> None:
    """Wait until no recovery is under way: a request has its next token, or none waits for one."""
    while ring.recovery_log.ongoing is not None:
        await ring.changed()
