"""Finds the memory for the new job of an update: beside the job that serves, in place of a ring of it, or of all."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

from mesh.daemon.owner.updates.changes import one_ring
from mesh.daemon.owner.updates.revising import Base
from mesh.errors import PlanError
from topology import Plan

#: The values of `Room.way`, which `UpdatePreview` shows to users.
BESIDE: Final = "beside"
BY_RING: Final = "by ring"
PAUSE: Final = "pause"

#: Plans the new job with some constraints, as if so many bytes by `site/device` were free too. Raises PlanError.
Planner = Callable[[dict[str, Any], Mapping[str, int]], Awaitable[Plan]]


class Room(NamedTuple):
    """The way in which a new job fits, with its plan, and the constraints with which it begins."""

    way: str
    plan: Plan
    constraints: dict[str, Any]


async def find_room(base: Base, constraints: dict[str, Any], planned: Planner, jobs: Collection[str]) -> Room:
    """The way that disturbs a service least. `jobs` has the ids of its jobs. Raises PlanError if there is none."""

    def evicts_own(plan: Plan) -> bool:
        return any(job in jobs for job in plan.displaces)

    with suppress(PlanError):
        if not evicts_own(plan := await planned(constraints, {})):
            return Room(BESIDE, plan, constraints)
    # The update has to fit alone, or the service would end up with less than was asked for.
    alone = await planned(constraints, base.held_bytes if base.is_exclusive else {})
    ways: dict[str, Mapping[str, int]] = {BESIDE: {}} if alone.replicas or alone.standbys else {}
    if len(base.ring_bytes) > 1:
        ways[BY_RING] = base.ring_bytes[-1]
    for way, freed in ways.items() if base.is_exclusive else ():
        with suppress(PlanError):
            plan = await planned(one_ring(constraints), freed)
            # A ring that is spread over what is left on many devices would keep the further rings off those.
            if not evicts_own(plan) and len(plan.shards) <= len(alone.shards):
                return Room(way, plan, one_ring(constraints))
    return Room(PAUSE, alone, constraints)
