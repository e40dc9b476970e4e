"""Fits a scenario to one machine, or refuses it. No I/O.

Every device becomes one thread of the CPU. A model without a local GGUF file is replaced by a small one, the
*stand-in*, and all memory shrinks by as much as the jobs' needs do. So if a 70B takes 48 GB on two GPUs of 80 GB, and
the stand-in takes 240 MB on two devices, each of them gets 400 MB, and the same losses leave enough memory.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Final

import networkx as nx

from mesh.devices.spec import NAME as DEVICE_NAME
from mesh.errors import ConfigError, PlanError
from mesh.identity.certificate import NAME as SITE_NAME
from simulations.rig.faults import hits_whole_sites, needs_links
from simulations.rig.ground import roomy_snapshot
from simulations.wide_area import MAX_RTT_S
from topology import Constraints, ModelSpec, Site, partition
from topology.errors import TopologyError
from topology.model import GGML
from topology.scenario import COMMON_ACTIONS, FaultAction, MeshScenario, ScenarioJob
from topology.units import format_bytes

#: With the observer's, their namespaces are all that `wide_area.c` has.
MAX_SITES, MAX_LOADS = 8, 4
MAX_DEVICES: Final = 16
MAX_JOBS: Final = 4
MAX_STREAMS: Final = 32
MAX_REQUESTS_PER_S: Final = 5
MAX_DURATION_S: Final = 3600
#: What a daemon takes with its helper processes, and a worker beside its weights and caches, rounded up.
PEER_BYTES, WORKER_BYTES = 300 << 20, 100 << 20
#: Bytes/s between peers on loopback, where nothing limits them.
LOOPBACK_BANDWIDTH: Final = 125e6
#: Constraints that mean the file's hardware, and those that mean its model.
_OF_HARDWARE: Final = frozenset({"vendors", "max_token_latency_ms", "max_first_token_ms", "min_tokens_per_s"})
_OF_MODEL: Final = frozenset({"dtype", "backend", "formats", "adapters", "images", "draft"})
_ADVICE: Final = "make the file smaller, or leave out --real to simulate it"


def check_limits(scenario: MeshScenario) -> None:
    """Raise ConfigError for a scenario that real peers on one machine cannot run, whatever its models."""
    sites = scenario.snapshot.sites
    longest_rtt_s = max((link.rtt_s for link in scenario.snapshot.links if link.reachable), default=0.0)
    for count, limit, what in (
        (len(sites), MAX_SITES, "sites"),
        (sum(len(site.devices) for site in sites), MAX_DEVICES, "devices"),
        (len(scenario.jobs), MAX_JOBS, "jobs"),
        (len(scenario.loads), MAX_LOADS, "loads"),
        (sum(load.streams for load in scenario.loads), MAX_STREAMS, "streams"),
        (sum(load.requests_per_s * load.turns for load in scenario.loads), MAX_REQUESTS_PER_S, "requests a second"),
        (scenario.duration_s, MAX_DURATION_S, "seconds"),
        (longest_rtt_s + sum(fault.delay_s for fault in scenario.faults), MAX_RTT_S, "seconds of delay"),
    ):
        if count > limit:
            raise ConfigError(f"--real takes at most {limit:g} {what}, and the file has {count:g}: {_ADVICE}")
    if not scenario.jobs:
        raise ConfigError("the file has no job to run: add one under [[jobs]]")
    for name in (name for site in sites for name in (site.name, site.region) if name):
        if not SITE_NAME.fullmatch(name):
            raise ConfigError(f"--real: a peer cannot take the name {name!r}: use letters, digits, '.', '_' and '-'")
    for fault in scenario.faults:
        if fault.action not in COMMON_ACTIONS or fault.strength:
            raise ConfigError(f"--real cannot play this fault of the simulator: {fault.action} {fault.target}")
        if fault.action in (FaultAction.STOP, FaultAction.DRAIN) and not hits_whole_sites(fault):
            raise ConfigError(f"--real can {fault.action} only whole sites, not {fault.target}")
        if fault.slowdown < 1:
            raise ConfigError(f"--real cannot make {fault.target} faster than it is")
    graph = nx.complete_graph([site.name for site in sites])
    graph.remove_edges_from((min(pair), max(pair)) for pair in unlinked_pairs(scenario))
    if apart := set(graph) - nx.node_connected_component(graph, sites[0].name):
        raise ConfigError(f"--real: no links lead from {sites[0].name} to {min(apart)}, so they cannot form one mesh")


def unlinked_pairs(scenario: MeshScenario) -> set[frozenset[str]]:
    """The pairs of sites that have no direct link."""
    names = [site.name for site in scenario.snapshot.sites]
    links = scenario.snapshot.links
    stated = {frozenset((link.source, link.target)) for link in links}
    blocked = {frozenset((link.source, link.target)) for link in links if not link.reachable or link.loss >= 1}
    return ({frozenset((one, other)) for one in names for other in names if one != other} - stated) | blocked


def on_loopback(scenario: MeshScenario) -> MeshScenario:
    """The scenario without what only network namespaces emulate. Raises ConfigError for a fault of links."""
    if fault := next(filter(needs_links, scenario.faults), None):
        raise ConfigError(
            f'the fault {fault.action} = "{fault.target}" needs network namespaces: run it without --loopback, on '
            "Linux with a C compiler, as root or after `unshare -rmn`"
        )
    links = tuple(replace(link, bandwidth=LOOPBACK_BANDWIDTH, loss=0.0) for link in scenario.snapshot.links)
    assumed = "the sites ran on loopback, where bandwidth has no limit and calls between peers are not delayed"
    snapshot = replace(scenario.snapshot, links=links)
    return replace(scenario, snapshot=snapshot, lines={}, assumptions=(*scenario.assumptions, assumed))


def fitted(scenario: MeshScenario, stand_ins: Mapping[str, ModelSpec], free_bytes: int) -> MeshScenario:
    """The scenario for a machine with `free_bytes` of memory, on which the jobs named in `stand_ins` run those models.

    Raises ConfigError if the memory is too small, and PlanError if a job does not fit the file's own mesh.
    """
    assumed = ["each device was one thread of this machine's CPU"]
    jobs = tuple(_fitted_job(scenario, job, stand_ins.get(job.name), assumed) for job in scenario.jobs)
    needs = [_needs(scenario, stated, job) for stated, job in zip(scenario.jobs, jobs, strict=True)]
    needed_bytes = sum(real_bytes for _, real_bytes in needs)
    scale = needed_bytes / sum(stated_bytes for stated_bytes, _ in needs)
    if stand_ins:
        assumed.append(f"memory and disks were scaled by {scale:.2g}, like the models, and bandwidths were not")
    devices = [device for site in scenario.snapshot.sites for device in site.devices]
    overhead_bytes = PEER_BYTES * len(scenario.snapshot.sites) + WORKER_BYTES * len(devices)
    # With twice what all jobs need, a device holds them beside its reserve. More would only grow their caches.
    cap_bytes = max(2 * needed_bytes, (free_bytes - overhead_bytes) // (2 * len(devices)))
    if any(device.free_bytes * scale > cap_bytes for device in devices):
        assumed.append(f"no device had more than {format_bytes(cap_bytes)}, which holds all jobs")
    sites = tuple(_fitted_site(site, scale, cap_bytes) for site in scenario.snapshot.sites)
    total_bytes = overhead_bytes + sum(device.memory_bytes for site in sites for device in site.devices)
    if total_bytes > free_bytes:
        raise ConfigError(
            f"--real needs {format_bytes(total_bytes)} of memory, and {format_bytes(free_bytes)} are free: {_ADVICE}"
        )
    names = {site.name: _device_names(site) for site in scenario.snapshot.sites}
    return replace(
        scenario,
        snapshot=replace(scenario.snapshot, sites=sites),
        jobs=jobs,
        disk_bytes={site: round(size_bytes * scale) for site, size_bytes in scenario.disk_bytes.items()},
        faults=tuple(replace(fault, device=names[fault.sites[0]].get(fault.device, "")) for fault in scenario.faults),
        assumptions=(*scenario.assumptions, *assumed),
    )


def _fitted_job(
    scenario: MeshScenario, job: ScenarioJob, stand_in: ModelSpec | None, assumed: list[str]
) -> ScenarioJob:
    """The job as it is submitted. What changes is added to `assumed`."""
    dropped = job.constraints.keys() & (_OF_HARDWARE | _OF_MODEL if stand_in else _OF_HARDWARE)
    if job.constraints.get("draft") == "off":
        dropped.discard("draft")
    constraints = {key: value for key, value in job.constraints.items() if key not in dropped}
    if stand_in is not None:
        assumed.append(f"{stand_in.name} ran in place of {job.model.name}, which is no local GGUF file")
        if "context" in constraints:
            constraints["context"] = min(Constraints.parse(constraints).context or stand_in.context, stand_in.context)
    model = stand_in or job.model
    for load in scenario.loads:
        if load.job == job.name and (tokens := load.longest_text) > model.context:
            raise ConfigError(
                f"--real: {model.name} takes {model.context} tokens, and requests have {tokens}: {_ADVICE}"
            )
    if dropped:
        assumed.append(f"{job.name} ran without its constraints {', '.join(sorted(dropped))}")
    if not job.weights_at:
        assumed.append(f"every site had the weights of {job.name}, because the peers do not reach Hugging Face")
    weights_at = job.weights_at or tuple(site.name for site in scenario.snapshot.sites)
    return replace(job, model=model, constraints=constraints, weights_at=weights_at, plan=None)


def _needs(scenario: MeshScenario, stated: ScenarioJob, real: ScenarioJob) -> tuple[int, int]:
    """The bytes that one ring of a job takes in the file's mesh, and with its real model on as many devices."""
    try:
        plan = partition(
            scenario.snapshot, stated.model, stated.constraints, strategy=stated.strategy, origin=stated.owner
        )
        keys = {shard.key for stage in plan.stages for shard in stage.shards}
        stated_bytes = sum(plan.memory_bytes[key] for key in keys)
        if real.model == stated.model:
            return stated_bytes, stated_bytes
        sizes = {key: value for key, value in real.constraints.items() if key in ("context", "concurrency")}
        constraints = {**sizes, "stages": len(keys), "backend": GGML}
        small = partition(roomy_snapshot(real.model, len(keys)), real.model, constraints, strategy="pipeline")
    except TopologyError as error:
        raise PlanError(f"{stated.name}: {error}") from error
    return stated_bytes, sum(small.memory_bytes.values())


def _fitted_site(site: Site, scale: float, cap_bytes: int) -> Site:
    names = _device_names(site)
    devices = []
    for device in site.devices:
        size_bytes = max(1 << 20, min(round(device.free_bytes * scale), cap_bytes))
        devices.append(replace(device, name=names[device.name], memory_bytes=size_bytes, free_bytes=size_bytes))
    disk = site.disk and replace(site.disk, copies=(), hub_bandwidth=None)
    if disk is not None and disk.room_bytes is not None:
        disk = replace(
            disk, room_bytes=round(disk.room_bytes * scale), spare_room_bytes=round(disk.spare_room_bytes * scale)
        )
    return replace(site, devices=tuple(devices), disk=disk)


def _device_names(site: Site) -> dict[str, str]:
    """The peer's name for each device of a site. It is the file's, if a peer accepts all of those."""
    if all(DEVICE_NAME.fullmatch(device.name) for device in site.devices):
        return {device.name: device.name for device in site.devices}
    return {device.name: f"cpu{number}" for number, device in enumerate(site.devices)}
