"""Whether a plan that was made earlier still fits the mesh."""

from __future__ import annotations

from topology.constraints import Constraints
from topology.network.reach import are_connected
from topology.placement import placement
from topology.plan import Plan
from topology.snapshot import Snapshot


def fits(plan: Plan, snapshot: Snapshot) -> bool:
    """Whether every device of a plan is present, accepts work, and has the memory that its shard needs."""
    sites = (site for site in snapshot.sites if not site.drained)
    free_bytes = {f"{site.name}/{device.name}": device.free_bytes for site in sites for device in site.devices}
    return all(free_bytes.get(key, -1) >= size for key, size in plan.needed_bytes.items())


def still_fits(plan: Plan, snapshot: Snapshot, asked: Constraints) -> bool:
    """Whether a plan `fits`, at sites that are still allowed and still reach each other."""
    allowed = placement(snapshot, asked).weights
    is_connected = are_connected(snapshot, plan.hops)
    return is_connected and allowed >= {*plan.sites, *(each.site for each in plan.standbys)} and fits(plan, snapshot)
