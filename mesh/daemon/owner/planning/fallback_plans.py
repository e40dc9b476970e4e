"""Keeps a job's fallback plans: one for each loss that would stop all its rings.

These are rule 5 of `topology.weights.rules`, and rules 10 and 11 of `topology.survival.rules`.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

import trio

from mesh.common.memo import LastResult
from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.owner.planning.capacity import free_units
from mesh.daemon.owner.planning.planning import RingPlanner
from mesh.daemon.owner.ring_state import RingState
from mesh.daemon.owner.timing import AGAIN_S, GOSSIP_S, TICK_S
from mesh.errors import MeshError
from topology.errors import TopologyError
from topology.plan import Plan
from topology.replan.fit import fits, still_fits
from topology.snapshot import Snapshot
from topology.survival.fallbacks import before_loss, beside_fallbacks, neighbours, obstacle_to_copies
from topology.survival.losses import Loss, devices_outside, without_devices
from topology.survival.rules import is_worth_spreading
from topology.weights.disks import Disks

logger = logging.getLogger(__name__)

#: A fallback plan that is no longer usable is made again after `AGAIN_S` if free memory or disk space has changed, and
#: at once if the sites or their paths have. A job without a plan that fits, or with a goal, waits only this long.
SOON_S = GOSSIP_S + TICK_S


class FallbackNeed(NamedTuple):
    """A loss for which a ring needs a fallback plan."""

    #: What is lost, and that with the sites that it cuts off.
    loss: Loss
    gone: Loss
    #: The sites that may get spare copies for it.
    takers: frozenset[str]
    is_for_goal: bool


@dataclass
class _Memo:
    """The last results for one loss. Most looks find the mesh as it was."""

    #: The usable sites, the free memory and the time when it was last planned.
    planned: tuple[object, object, float] | None = None
    #: The plan that would follow the loss without the spare copies of its fallback plan.
    uncopied: Plan | None = None
    fits: Callable[..., bool] = field(default_factory=lambda: LastResult(still_fits))
    obstacle: Callable[..., str] = field(default_factory=lambda: LastResult(obstacle_to_copies))


class FallbackPlans:
    """The fallback plans of the ring that `planning` plans, while it stays on the same devices."""

    def __init__(self, ring: RingState, planning: RingPlanner) -> None:
        self._ring = ring
        self._planning = planning
        self._plans = planning.fallback_plans
        self._plans.clear()
        self._memos: dict[Loss, _Memo] = defaultdict(_Memo)
        self._disks = LastResult(Disks)

    def keep_only(self, needs: list[FallbackNeed]) -> None:
        """Forget the plans for other losses than these."""
        for loss in self._plans.keys() - {need.loss for need in needs}:
            del self._plans[loss]
            self._memos.pop(loss, None)

    def fitting(self, need: FallbackNeed, snapshot: Snapshot) -> Plan | None:
        """The present plan for a loss, if it fits beside those of the jobs that go first."""
        known = self._plans.get(need.loss)
        room = beside_fallbacks(snapshot, need.loss, self._planning.rival_fallbacks(ahead_of=need.is_for_goal))
        return known if known and self._memos[need.loss].fits(known, room, self._ring.wanted) else None

    def uncopied(self, need: FallbackNeed, snapshot: Snapshot) -> Plan | None:
        """The plan that a recovery may prefer while the spare copies for a loss are incomplete, if it fits."""
        plan = self._memos[need.loss].uncopied
        room = beside_fallbacks(snapshot, need.loss, self._planning.rival_fallbacks())
        return plan if plan and fits(plan, room) else None

    def obstacle(self, need: FallbackNeed, fallback: Plan, snapshot: Snapshot) -> str:
        """Why a fallback plan's spare copies cannot be made now; empty if they can, or are in place."""
        return self._memos[need.loss].obstacle(fallback, snapshot, self._disks(snapshot, fallback.model), need.takers)

    async def renew(self, need: FallbackNeed, info: ModelInfo, plan: Plan, snapshot: Snapshot) -> None:
        """Plan for a loss of the ring `plan` again, unless its present plan will do, or nothing has changed."""
        known, memo = self.fitting(need, snapshot), self._memos[need.loss]
        if known and not self.obstacle(need, known, snapshot) and not self._planning.gives_up(known):
            return
        now = trio.current_time()
        disk_room = {site.name: site.disk.spare_room_bytes for site in snapshot.sites if site.disk}
        memory = free_units(snapshot), disk_room
        cut = {(link.source, link.target, link.via) for link in snapshot.links if not link.reachable}
        rivals = [each for job in self._planning.rival_fallbacks() for each in job if need.loss.hits(each.lost)]
        sites = set(memory[0]), snapshot.preliminary, cut, need.takers, rivals, self._ring.counter
        former_sites, former_memory, planned_at = memo.planned or (None, None, now)
        again_s = AGAIN_S if known and not need.is_for_goal else SOON_S
        if sites == former_sites and (memory == former_memory or now < planned_at + again_s):
            return
        memo.planned = sites, memory, now
        self._plans.pop(need.loss, None)
        memo.uncopied = None
        try:
            found = self._plans[need.loss] = await self._beside_rivals(need, info, plan, snapshot)
            if need.takers and self._disks(snapshot, found.model).transfer(found.stages).lacking_bytes:
                mesh = before_loss(snapshot, need.gone)
                with suppress(TopologyError):
                    memo.uncopied = await self._planning.fallback(info, plan, mesh, is_copied=False)
        except TopologyError as error:
            logger.debug("job %s would not survive the loss of %s: %s", self._ring.id, need.loss.name, error)
        except MeshError as error:
            logger.info("job %s has no plan for the loss of %s yet: %s", self._ring.id, need.loss.name, error)
            memo.planned = sites, None, now

    async def _beside_rivals(self, need: FallbackNeed, info: ModelInfo, plan: Plan, snapshot: Snapshot) -> Plan:
        """A plan beside the fallback plans of all other jobs, or else beside those of the jobs that go first."""
        beside_all = beside_fallbacks(snapshot, need.loss, self._planning.rival_fallbacks())
        beside_first = beside_fallbacks(snapshot, need.loss, self._planning.rival_fallbacks(ahead_of=need.is_for_goal))
        if beside_all != beside_first:
            with suppress(TopologyError):
                return await self._spread(need, info, plan, beside_all)
        return await self._spread(need, info, plan, beside_first)

    async def _spread(self, need: FallbackNeed, info: ModelInfo, plan: Plan, snapshot: Snapshot) -> Plan:
        """The best plan, or one whose spare copies are outside the lost site's region if that is worth it."""
        mesh = before_loss(snapshot, need.gone, need.takers)
        near = await self._planning.fallback(info, plan, mesh, is_copied=bool(need.takers))
        next_door = neighbours(snapshot, plan, need.loss)
        if need.is_for_goal or not need.takers or next_door.isdisjoint(near.sites):
            return near
        elsewhere = without_devices(mesh, devices_outside(mesh, {site.name for site in mesh.sites} - next_door))
        with suppress(TopologyError):
            far = await self._planning.fallback(info, plan, elsewhere, is_copied=True)
            is_possible = not (far.displaces or self._planning.gives_up(far) or self.obstacle(need, far, snapshot))
            if is_possible and is_worth_spreading(far, near):
                return far
        return near
