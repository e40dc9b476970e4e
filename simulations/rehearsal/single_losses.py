"""The losses that a sweep tries, and the scenario and the requests of each. Pure.

A sweep loses each region of several sites, each site, and each device that the jobs use at first. Devices are *alike*
if they are at one site, have the same figures, and work for the same rings and standbys. One of them stands for all.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from simulations.rehearsal import figures
from simulations.rehearsal.observations import Observations, ObservedJob, ObservedRequest
from simulations.rehearsal.words import clock_time, listed, span
from topology.scenario import FaultAction, MeshScenario, TimedFault
from topology.slots import device_of
from topology.snapshot import Snapshot

#: For a file without `lose`: when a loss begins, how long it lasts, and how long the run goes on after it at least.
DEFAULT_AT_S, DEFAULT_FOR_S, DEFAULT_AFTER_S = 120.0, 300.0, 180.0
#: What is lost, as `SingleLoss.kind` says it.
REGION: Final = "region"
SITE: Final = "site"
DEVICE: Final = "device"


@dataclass(frozen=True)
class SingleLoss:
    """What one row of a sweep loses.

    Attributes:
        target: Its name as `lose` takes it, such as "eu-central-1", "fra" or "fra/gpu0".
        kind: "region", "site" or "device".
        sites: The sites that it hits, or the device's site.
        also: What else the row stands for: the region of which the site is the only one, or the devices like this one.
        roles: "owner" if it takes a job's owner with it, and "relay" if it takes a relay that a job uses at first.
    """

    target: str
    kind: str
    sites: tuple[str, ...]
    also: tuple[str, ...] = ()
    roles: tuple[str, ...] = ()

    def __str__(self) -> str:
        if self.kind == DEVICE:
            return self.target + (f" (or {listed(key.partition('/')[2] for key in self.also)})" if self.also else "")
        details = self.sites if self.kind == REGION else self.also
        return self.target + (f" ({listed(details)})" if details else "")


def single_losses(snapshot: Snapshot, jobs: Collection[ObservedJob]) -> Iterator[SingleLoss]:
    """Yield the losses of a mesh on which these jobs serve."""
    holders = {"owner": {job.owner for job in jobs}, "relay": {site for job in jobs for site in job.relays}}

    def roles(sites: Sequence[str]) -> tuple[str, ...]:
        return tuple(role for role, names in holders.items() if not names.isdisjoint(sites))

    regions: dict[str, list[str]] = defaultdict(list)
    for site in snapshot.sites:
        regions[site.region].append(site.name)
    for region, names in regions.items():
        if region and len(names) > 1:
            yield SingleLoss(region, REGION, tuple(sorted(names)), roles=roles(names))
    for site in snapshot.sites:
        is_region = site.region not in ("", site.name) and len(regions[site.region]) == 1
        yield SingleLoss(site.name, SITE, (site.name,), (site.region,) if is_region else (), roles([site.name]))
    uses = _uses(jobs)
    for site in snapshot.sites:
        alike: dict[str, list[str]] = defaultdict(list)
        for device in site.devices:
            if (key := f"{site.name}/{device.name}") in uses:
                alike[repr((replace(device, name="", free_bytes=0, held=()), sorted(uses[key])))].append(key)
        yield from (SingleLoss(first, DEVICE, (site.name,), tuple(others)) for first, *others in alike.values())


def _uses(jobs: Collection[ObservedJob]) -> dict[str, set[tuple[str, int]]]:
    """By `site/device`: the jobs that use it, each with the number of the ring, or -1 for a standby or host memory."""
    uses: dict[str, set[tuple[str, int]]] = defaultdict(set)
    for job in jobs:
        assert job.plan is not None, "a job that serves has a plan"
        rings = [job.plan.stages, *(replica.stages for replica in job.plan.replicas)]
        keys = [{device_of(shard.key) for stage in stages for shard in stage.shards} for stages in rings]
        for key in job.plan.memory_bytes:
            uses[key].update([(job.job, ring) for ring, own in enumerate(keys) if key in own] or [(job.job, -1)])
    return uses


def with_one_loss(scenario: MeshScenario) -> MeshScenario:
    """The scenario with the fault that each row aims at its own target, and with what a sweep assumes."""
    first = next((fault for fault in scenario.faults if fault.action == FaultAction.LOSE), None)
    if first is None:
        at_s, for_s, why = DEFAULT_AT_S, DEFAULT_FOR_S, "because the file has no `lose`"
        scenario = replace(scenario, duration_s=max(scenario.duration_s, at_s + for_s + DEFAULT_AFTER_S))
    else:
        at_s, for_s, why = first.at_s, first.for_s, "like the file's first `lose`"
    lasts = f"lasts {span(for_s)}" if for_s < math.inf else "does not end"
    assumed = f"each loss begins at {clock_time(at_s)} and {lasts}, {why}"
    fault = TimedFault(FaultAction.LOSE, "", (), at_s, for_s)
    return replace(scenario, faults=(fault,), assumptions=(*scenario.assumptions, assumed))


def losing(scenario: MeshScenario, loss: SingleLoss) -> MeshScenario:
    """A scenario from `with_one_loss`, with its fault aimed at a target."""
    device = loss.target.partition("/")[2] if loss.kind == DEVICE else ""
    return replace(scenario, faults=(replace(scenario.faults[0], target=loss.target, sites=loss.sites, device=device),))


def without_lost_clients(scenario: MeshScenario, seen: Observations) -> tuple[Observations, list[ObservedRequest]]:
    """Take the requests that were open at a site while it was lost out of a row's observations, and return both."""
    (fault,) = scenario.faults
    kept: list[ObservedRequest] = []
    left_out: list[ObservedRequest] = []
    for request in seen.requests:
        is_there = not fault.device and scenario.loads[request.load].site in fault.sites
        is_then = request.began_s < fault.at_s + fault.for_s and figures.end_s(request, seen) >= fault.at_s
        (left_out if is_there and is_then else kept).append(request)
    return replace(seen, requests=kept), left_out
