"""Builds the simulated sites, links and disks that a scenario describes."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final, TypedDict

import networkx as nx

from mesh.common.prefix_folder import DEFAULT_BYTES, DEFAULT_SHARE
from mesh.config import PeerConfig
from mesh.config.values import NO_DEVICE
from mesh.errors import ConfigError
from simulations.clock import VirtualClock
from simulations.peers.settings import TOY_KEYS, SimulatorSettings, read_settings
from simulations.peers.simulated_mesh import SimulatedMesh
from simulations.peers.virtual.network import Note, PeerNetwork
from simulations.peers.virtual.process import chance_of
from simulations.peers.weights.world import BYTES_PER_MBIT, WeightsSetup, WeightsWorld, blocks_of
from simulations.peers.workers.overheads import MEASURED
from simulations.rehearsal.virtual_updates import versions_of
from topology.model import ModelSpec
from topology.network.encodings import LINE_RTT_S
from topology.network.paths import UNMEASURED_BANDWIDTH
from topology.scenario import FaultAction, MeshScenario
from topology.snapshot import Link, Site, Snapshot
from topology.weights.disks import Disks, layers_by_site
from topology.weights.estimate import READ_BYTES_PER_S

#: A packet takes up to this share longer than its link's latency.
JITTER: Final = 0.03
#: A toy draws its one-way latencies from this range, and its jitter up to this share.
TOY_LATENCY_S, TOY_JITTER = (0.001, 0.08), 0.3
#: The settings that real peers have by default.
_REGION: Final = PeerConfig.model_fields["region"].default
_RELAY_MBPS: Final = PeerConfig.model_fields["relay_mbps"].default


class Layout(TypedDict):
    """The arguments of `SimulatedMesh`."""

    network: PeerNetwork
    sites: Sequence[Site]
    hub: str
    joins: Mapping[str, Sequence[str]]


def settings_of(scenario: MeshScenario) -> SimulatorSettings:
    """A scenario's settings for the simulator. Raises ConfigError if they do not suit its sites and jobs."""
    try:
        settings = read_settings(scenario.simulator)
    except ConfigError as error:
        raise error.within("simulator") from None
    if absent := settings.sites - {site.name for site in scenario.snapshot.sites}:
        raise ConfigError(f"simulator: no site is named {', '.join(sorted(absent))}")
    if scenario.jobs and (keys := sorted(scenario.simulator.keys() & TOY_KEYS)):
        raise ConfigError(f"simulator: {keys[0]} is for a scenario without jobs")
    open_sites = [name for name in first_sites(scenario) if name not in settings.routers]
    if not open_sites or (scenario.jobs and scenario.jobs[0].owner not in open_sites):
        hub = f"{scenario.jobs[0].owner}, the first job's owner," if scenario.jobs else "one site"
        raise ConfigError(f"{hub} has to be there from the beginning, and behind no router")
    return settings


def first_sites(scenario: MeshScenario) -> list[str]:
    """The sites that are there from the beginning. The others join later."""
    later = {name for fault in scenario.faults if fault.action is FaultAction.JOIN for name in fault.sites}
    return [site.name for site in scenario.snapshot.sites if site.name not in later]


def layout_of(scenario: MeshScenario, settings: SimulatorSettings, seed: int, note: Note | None) -> Layout:
    """The sites of a scenario, their network, and how they find each other."""
    chance, sites = chance_of(seed, "network"), [_as_started(site) for site in scenario.snapshot.sites]
    names = [site.name for site in sites]
    open_sites = [name for name in first_sites(scenario) if name not in settings.routers]
    if scenario.jobs:
        links, hub = _open_links(scenario.snapshot), scenario.jobs[0].owner
        latency_s = {pair: link.rtt_s / 2 for pair, link in links.items()}
        network = PeerNetwork(VirtualClock(), chance, latency_s, jitter=JITTER, note=note)
        network.bandwidths = {pair: link.bandwidth for pair, link in links.items()}
        network.losses = {pair: link.loss for pair, link in links.items() if link.loss}
        # Every site joins by its neighbour on the way to the hub.
        graph: nx.Graph[str] = nx.Graph(list(links))
        graph.add_node(hub)
        parents = {child: parent for parent, child in nx.bfs_edges(graph, hub)}
        joins = {name: [parents.get(name, hub)] for name in names}
    else:
        latency_s = {(a, b): chance.uniform(*TOY_LATENCY_S) for a in names for b in names if a < b}
        latency_s |= {(b, a): seconds for (a, b), seconds in latency_s.items()}
        network = PeerNetwork(VirtualClock(), chance, latency_s, jitter=chance.uniform(0.0, TOY_JITTER), note=note)
        hub, joins = open_sites[0], dict.fromkeys(names, open_sites[:2])
    network.routers = settings.routers
    return Layout(network=network, sites=sites, hub=hub, joins=joins)


def equip(mesh: SimulatedMesh, scenario: MeshScenario, settings: SimulatorSettings) -> None:
    """Give a mesh its models, disks and peers' settings, before any peer runs."""
    mesh.floor.recurrent = settings.recurrent
    mesh.floor.draft_model = settings.draft_model
    if scenario.jobs:
        _equip_as_described(mesh, scenario)
        return
    mesh.floor.models = [settings.model]
    if (setup := settings.weights) is not None:
        mesh.world.weights = WeightsWorld(setup, mesh.network, mesh.sites)
        mesh.world.weights.add(settings.model, setup.files_at, is_at_hub=bool(setup.hub_mbps))


def _equip_as_described(mesh: SimulatedMesh, scenario: MeshScenario) -> None:
    sites, network, links = mesh.floor.sites.values(), mesh.network, _open_links(scenario.snapshot)
    mesh.planner.rounds = False
    mesh.planner.local_bandwidths = {site.name: site.local_bandwidth for site in sites if len(site.devices) > 1}
    jobs = [
        replace(job, model=model, plan=job.plan if model is job.model else None)
        for job in scenario.jobs
        for model in versions_of(scenario, job)
    ]
    mesh.floor.models = list({job.model.name: plain(job.model) for job in jobs}.values())
    mesh.floor.overheads = MEASURED
    mesh.floor.repeats = False
    mesh.floor.computing_until_s = {}
    if any(load.turns > 1 for load in scenario.loads):  # other prompts share no prefix
        free_bytes = {site.name: scenario.disk_bytes.get(site.name, math.inf) for site in sites}
        caps = {name: round(min(DEFAULT_BYTES, DEFAULT_SHARE * free)) for name, free in free_bytes.items()}
        mesh.floor.prefix_cache_bytes = caps
    mesh.floor.read_bytes_per_s = READ_BYTES_PER_S
    mesh.world.weights = _disks(scenario, network)
    mesh.world.weights.beside_lines = {pair for pair, link in links.items() if link.rtt_s < LINE_RTT_S}
    for model in mesh.floor.models:
        _store(mesh.world.weights, replace(scenario, jobs=tuple(jobs)), model)
    for site in sites:
        mesh.sites[site.name].settings = {
            "device": () if site.devices else NO_DEVICE,
            "price_per_hour": site.price_per_hour,
            "relay_mbps": (site.relay_bandwidth / BYTES_PER_MBIT or _RELAY_MBPS) if site.relays else 0,
            "spare_weights": None if site.disk is None else site.disk.shares_spares,
        }


def plain(model: ModelSpec) -> ModelSpec:
    """A model without the further files that simulated workers cannot run: draft model, draft head and adapters."""
    return replace(model, drafting=None, head=None, adapters=())


def _as_started(site: Site) -> Site:
    """A site as its peer finds it at its start."""
    devices = tuple(replace(device, held=(), preliminary=False) for device in site.devices)
    return replace(site, region=site.region or _REGION, devices=devices)


def _open_links(snapshot: Snapshot) -> dict[tuple[str, str], Link]:
    """The links that carry traffic, by source and target. A link that is known in one direction holds for both."""
    links = {(link.target, link.source): link for link in snapshot.links}
    links |= {(link.source, link.target): link for link in snapshot.links}
    return {pair: link for pair, link in links.items() if link.reachable}


def _disks(scenario: MeshScenario, network: PeerNetwork) -> WeightsWorld:
    disks = {site.name: site.disk for site in scenario.snapshot.sites if site.disk is not None}
    sizes = {name: disk.room_bytes for name, disk in disks.items() if disk.room_bytes is not None}
    setup = WeightsSetup(
        hub_mbps=UNMEASURED_BANDWIDTH / BYTES_PER_MBIT,
        up_mbps={name: line.up / BYTES_PER_MBIT for name, line in scenario.lines.items()},
        down_mbps={name: line.down / BYTES_PER_MBIT for name, line in scenario.lines.items()},
        disk_gib={name: size / 2**30 for name, size in {**sizes, **scenario.disk_bytes}.items()},
        link_mbps=math.inf,
    )
    world = WeightsWorld(setup, network, [site.name for site in scenario.snapshot.sites])
    world.hub_rates = {name: disk.hub_bandwidth or 0.0 for name, disk in disks.items() if disk.hub_bandwidth != 0}
    return world


def _store(world: WeightsWorld, scenario: MeshScenario, model: ModelSpec) -> None:
    """Put a model's files, and the layers that a saved mesh had of it, on the simulated disks."""
    jobs = [job for job in scenario.jobs if job.model.name == model.name]
    files_at = {site for job in jobs for site in job.weights_at}
    disks = (site.disk for site in scenario.snapshot.sites if site.disk is not None)
    at_hub = [copy.is_at_hub for disk in disks for copy in disk.copies if copy.model == model.name]
    stored = world.add(model, files_at, is_at_hub=any(at_hub) or not (at_hub or files_at))
    held = [(site, set(layers)) for site, layers in Disks(scenario.snapshot, model).layers.items()]
    held += (item for job in jobs if job.plan for item in layers_by_site(job.plan).items())
    for site, layers in held:
        if site in world.disks and site not in files_at:
            disk = world.disks[site]
            blocks = set(blocks_of(stored.layers[layer] for layer in layers)) - disk.blocks
            disk.blocks |= blocks
            disk.size_bytes += world.size_bytes(blocks)  # a snapshot states the room beside them
