"""Keeps a plan's layers within the room on its sites' disks. Pure.

Disks are seldom the limit, so the search does not know them. If its plan overfills a disk, that site offers less
memory to the next search.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from topology.errors import NoFeasiblePlan
from topology.plan import Plan
from topology.slots import device_of
from topology.snapshot import Site, Snapshot
from topology.units import format_bytes
from topology.weights.disks import Disks

#: The most searches for one plan. Each takes at least one layer from every site that is too full.
_SEARCHES: Final = 12


def within_disks(snapshot: Snapshot, plan_on: Callable[[Snapshot], Plan]) -> Plan:
    """The best plan that the disks have room for. Raises what `plan_on(snapshot)` raises.

    If there is none, the best plan says which disk is too small: the site may have files that it does not announce.
    """
    best = plan = plan_on(snapshot)
    if not (excess := _excess_bytes(snapshot, plan)):
        return best
    lines = [f"the disk of {site} lacks {format_bytes(size)} for its layers" for site, size in excess.items()]
    for _ in range(_SEARCHES):
        disks = Disks(snapshot, plan.model)
        sites = (
            _reduced(each, plan, excess[each.name], disks) if each.name in excess else each for each in snapshot.sites
        )
        snapshot = replace(snapshot, sites=tuple(sites))
        try:
            plan = plan_on(snapshot)
        except NoFeasiblePlan:
            break
        if not (excess := _excess_bytes(snapshot, plan)):
            return replace(plan, why=(*plan.why, *(f"{line} of the best plan" for line in lines)))
    return replace(best, why=(*best.why, *(f"{line}: free disk space there, or raise weights_cache" for line in lines)))


def _excess_bytes(snapshot: Snapshot, plan: Plan) -> dict[str, int]:
    """By site, the bytes of a plan's weights for which its disk has no room."""
    rooms = {
        site.name: site.disk.room_bytes for site in snapshot.sites if site.disk and site.disk.room_bytes is not None
    }
    if not rooms:
        return {}
    disks, excess = Disks(snapshot, plan.model), dict[str, int]()
    standing_by = [replace(plan.stages[each.stage], shards=(plan.held_by(each),)) for each in plan.standbys]
    for stages in (plan.stages, standing_by, *(each.stages for each in plan.replicas)):
        for site, size in disks.transfer(stages, only=rooms).lacking_bytes.items():
            if size > rooms[site]:
                excess[site] = max(size - rooms[site], excess.get(site, 0))
    return excess


def _reduced(site: Site, plan: Plan, excess_bytes: int, disks: Disks) -> Site:
    """The site with the memory that `plan` takes there, less that of the layers for which its disk has no room."""
    own = [(stage, shard) for stage in plan.stages for shard in stage.shards if shard.site == site.name]
    layers = sum((stage.end - stage.start) * disks.shares(stage)[shard.key] for stage, shard in own)
    # Memory that does not shrink with the layers stays, so that the site gives up no more of them than it has to.
    share = min(1.0, math.ceil(excess_bytes / disks.layer_bytes) / layers) if own else 1.0
    free_bytes = {
        each.name: plan.memory_bytes.get(f"{site.name}/{each.name}", 0) * (share < 1) for each in site.devices
    }
    for stage, shard in own:
        layer_bytes = (plan.model.format(shard.held) or plan.model).layer_bytes * disks.shares(stage)[shard.key]
        free_bytes[device_of(shard.device)] -= math.ceil(share * (stage.end - stage.start) * layer_bytes)
    devices = (replace(each, free_bytes=max(0, free_bytes[each.name]), reserve=0.0) for each in site.devices)
    return replace(site, devices=tuple(devices))
