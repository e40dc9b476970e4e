"""The roles that the files of named drills have in place of sites, and which real site gets which. No I/O."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import replace
from enum import StrEnum, auto
from typing import Final

from simulations.rig.faults import hits_whole_sites
from topology.plan import Plan
from topology.scenario import FaultAction, MeshScenario, TimedFault


class Role(StrEnum):
    """The part that a site plays in a job."""

    OWNER = auto()
    #: The last stage, and the one before it. Neither is the owner's.
    LAST = auto()
    OTHER = auto()
    #: A stage that a standby follows, and not the owner's.
    MIRRORED = auto()
    STANDBY = auto()
    #: All sites that the fault does not name otherwise.
    REST = auto()
    #: The router and the relay of `LAST`.
    ROUTER = auto()
    RELAY = auto()


OF_ROUTERS: Final = frozenset({Role.ROUTER, Role.RELAY})


def cast(plan: Plan, owner: str) -> dict[str, str]:
    """Map roles to the plan's sites, omitting roles that no site has."""
    others = [site for site in dict.fromkeys(reversed(plan.ring)) if site != owner]
    followed = {plan.ring[standby.stage] for standby in plan.standbys}
    candidates = {
        Role.OWNER: [owner],
        **dict.fromkeys((Role.LAST, *OF_ROUTERS), others),
        Role.OTHER: others[1:],
        Role.MIRRORED: [site for site in others if site in followed],
        Role.STANDBY: [standby.site for standby in plan.standbys],
    }
    return {role: sites[0] for role, sites in candidates.items() if sites}


def named_roles(scenario: MeshScenario) -> set[str]:
    """The roles for which a file needs a site."""
    of_faults = {role for fault in scenario.faults for role in fault.sites}
    return of_faults.union(load.site for load in scenario.loads) - {Role.REST}


def aimed(fault: TimedFault, roles: Mapping[str, str], sites: Iterable[str]) -> TimedFault:
    """A file's fault for the real `sites`."""
    hit = [roles[role] for role in fault.sites if role != Role.REST]
    if Role.REST in fault.sites:
        hit += [site for site in sites if site not in hit]
    target = ", ".join(hit)
    if fault.device:
        target = f"{target}/{fault.device}"
    elif fault.is_link:
        target = target.replace(", ", " -> ", 1)
    elif fault.target in OF_ROUTERS:
        target = f"a {fault.target}"
    return replace(fault, target=target, sites=tuple(hit))


def most_lost(faults: Iterable[TimedFault]) -> int:
    """The most sites that a file's faults, one after the other, keep out of service at the same time."""
    gone: set[str] = set()
    most = 0
    for fault in faults:
        out = set(fault.sites) - OF_ROUTERS
        if fault.action is FaultAction.ONE_WAY:
            out = {fault.sites[0]}
        elif fault.action in (FaultAction.SLOW, FaultAction.FILL_DISK) or not hits_whole_sites(fault):
            continue
        most = max(most, len(gone | out))
        if fault.for_s == math.inf:
            gone |= out
    return most
