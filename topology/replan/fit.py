"""Whether a plan that was made earlier still fits the mesh."""

from __future__ import annotations

from topology.constraints import Constraints
from topology.network.reach import are_connected
from topology.placement import StageTrust, may_run_head, placement
from topology.plan import Plan
from topology.snapshot import Snapshot


def fits(plan: Plan, snapshot: Snapshot) -> bool:
    """Whether every device of a plan is present, accepts work, and has the memory that its shard needs."""
    sites = (site for site in snapshot.sites if not site.drained)
    free_bytes = {f"{site.name}/{device.name}": device.free_bytes for site in sites for device in site.devices}
    return all(free_bytes.get(key, -1) >= size for key, size in plan.needed_bytes.items())


def keeps_trust(plan: Plan, asked: Constraints, origin: str | None) -> bool:
    """Whether a plan meets rules 3, 4 and 6 of `topology.placement`, which an update may have narrowed since."""
    trust, last = StageTrust.of(asked, origin), len(plan.stages) - 1
    if trust.ends is None:
        return True
    for number, stage in enumerate(plan.stages):
        sites = {each.site for each in stage.shards} | {each.site for each in plan.standbys if each.stage == number}
        sees_tokens = plan.model.boundary_has_tokens and not sites <= trust.early
        if sees_tokens or not trust.may_hold(sites, stage.start, end=number in (0, last)):
            return False
    return plan.model.head is None or may_run_head(len(plan.stages), asked)


def still_fits(plan: Plan, snapshot: Snapshot, asked: Constraints) -> bool:
    """Whether a plan `fits`, at sites that are still allowed and still reach each other."""
    allowed = placement(snapshot, asked).weights
    is_connected = are_connected(snapshot, plan.hops)
    return is_connected and allowed >= {*plan.sites, *(each.site for each in plan.standbys)} and fits(plan, snapshot)
