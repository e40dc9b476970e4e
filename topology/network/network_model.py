"""The network model: usable devices with their memory and speed, and the path between every two sites.

The numbers in a snapshot come from other peers, so each is checked against bounds. A device with an impossible number
is left out, and a link with one counts as not measured. `NetworkModel.notes` names both. So one faulty or lying peer
cannot stop the others from planning.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property

from topology.constraints import Constraints
from topology.model import GGML, ModelSpec
from topology.network.eligible import computes
from topology.network.needs import meeting
from topology.network.nodes import Group, Node, node_of, plausible_devices, within
from topology.network.paths import Path, Paths, paths_between
from topology.network.trips import Trips
from topology.placement import placement
from topology.snapshot import MAX_PRICE, Snapshot
from topology.typical_request import DEFAULT_REQUEST, TypicalRequest

__all__ = ["Group", "NetworkModel", "Node", "Path", "build_network_model"]


@dataclass(frozen=True)
class NetworkModel:
    """The planner's view of the mesh: the usable devices and the paths between sites."""

    #: Usable devices by site, fastest first.
    nodes: Mapping[str, tuple[Node, ...]]
    #: By (source, target) site, including the path inside each site.
    paths: Paths
    #: Sentences on what was left out or assumed.
    notes: tuple[str, ...]
    #: The site where the job was submitted, if known.
    origin: str | None = None
    site_prices: Mapping[str, float] = field(default_factory=dict)
    #: See `topology.snapshot.Site.lossless`.
    lossless_sites: frozenset[str] = frozenset()
    #: The job's requests, and their trips. None if nobody knows where they enter.
    typical: TypicalRequest = DEFAULT_REQUEST
    trips: Trips | None = None
    #: See `topology.typical_request.answer_depth`.
    answer_depth: float = 0.0
    #: The region of each site, in lower case; empty for a site without one.
    regions: Mapping[str, str] = field(default_factory=dict)

    @cached_property
    def sites(self) -> tuple[str, ...]:
        """Sites with at least one usable device, sorted."""
        return tuple(sorted(self.nodes))

    def path(self, source: str, target: str) -> Path:
        """The path from one site to another."""
        path = self._used_paths.get((source, target))
        if path is None:
            path = self._used_paths[source, target] = self.paths[source, target]
        return path

    @cached_property
    def _used_paths(self) -> dict[tuple[str, str], Path]:
        """The paths that were asked for. The searches' inner loops read a plain dict faster than `paths`."""
        return {}

    def trip_s(self, first: str, last: str) -> float:
        """See `topology.network.trips.Trips.seconds`."""
        return 0.0 if self.trips is None else self.trips.seconds(first, last)

    def are_within(self, sites: Collection[str], rtt_s: float) -> bool:
        """Whether every two of these sites were measured to have a shorter round trip."""
        paths = (self.path(*pair) for pair in itertools.permutations(sites, 2))
        return all(path.measured and path.rtt_s < rtt_s for path in paths)

    def waking_s(self, site: str) -> float:
        """The extra seconds that a stage with rank 0 at `site` needs to wake up after waiting for other stages."""
        return self.waking.get(site, 0.0)

    @cached_property
    def waking(self) -> Mapping[str, float]:
        """By site, the extra seconds that a step takes after an idle pause, on the site's slowest device to wake up."""
        return {name: max(node.waking_s for node in nodes) for name, nodes in self.nodes.items()}

    def without(self, keys: Collection[str]) -> NetworkModel:
        """A copy of the network model without the devices that are named, as `site/device`."""
        kept = {name: tuple(node for node in nodes if node.key not in keys) for name, nodes in self.nodes.items()}
        return replace(self, nodes={name: nodes for name, nodes in kept.items() if nodes})

    def price_per_hour(self, nodes: Iterable[Node]) -> float:
        """The hourly price of using these devices and their sites."""
        used = list(nodes)
        sites = {node.site for node in used}
        return math.fsum([n.price_per_hour for n in used] + [self.site_prices.get(name, 0.0) for name in sites])

    @property
    def usable_bytes(self) -> int:
        """The memory of all usable devices together."""
        return sum(node.usable_bytes for nodes in self.nodes.values() for node in nodes)


def build_network_model(
    snapshot: Snapshot,
    model: ModelSpec,
    constraints: Constraints,
    *,
    reserve: bool = True,
    ignore_unreachable: bool = False,
    origin: str | None = None,
    dtypes: Mapping[str, str] | None = None,
) -> NetworkModel:
    """Build the network model of the devices that the constraints allow.

    `dtypes` gives the weight format by `site/device`; a device that was not measured in its format is left out.
    `reserve` keeps each device's reserve free. `ignore_unreachable` treats unreachable pairs as unmeasured, to find out
    whether they prevent a plan. Raises TopologyError if the snapshot names a site or a device twice.
    """
    may_hold, allowed, _ = placement(snapshot, constraints, origin, states_have_tokens=model.boundary_has_tokens)
    notes = [f"{name} left out: every stage of this model sees the token ids" for name in sorted(may_hold - allowed)]
    sites = [site for site in snapshot.sites if site.name in allowed]
    sound = [(site, device) for site in sites for device in plausible_devices(site, constraints, notes)]
    if constraints.needs:
        met, remarks = meeting(sound, snapshot.links, constraints.needs, model.dtype)
        sound = [(site, device) for site, device in sound if (site.name, device.name) in met]
        notes += remarks
    if model.adapters:
        why = "its llama.cpp loads no LoRA adapters (unset `llama_library` there, and run `mesh kernels`)"
        notes += [f"{site.name}/{each.name} left out: {why}" for site, each in sound if each.no_adapters]
        sound = [(site, each) for site, each in sound if not each.no_adapters]
    notes += [f"{site.name}/{each.name} computes whole models only" for site, each in sound if each.whole_models]
    nodes: dict[str, tuple[Node, ...]] = {}
    for site, own in itertools.groupby(sound, key=lambda pair: pair[0]):
        found = (
            node_of(site, device, model, reserve, notes, held)
            for _, device in own
            if computes(device, held := (dtypes or {}).get(f"{site.name}/{device.name}", model.dtype), constraints)
        )
        able = (
            node for node in found if node is not None and (not model.has_short_caches or node.dtype.startswith(GGML))
        )
        usable = tuple(sorted(able, key=lambda node: node.rank))
        if usable:
            nodes[site.name] = usable
    prices = {site.name: site.price_per_hour for site in sites if within(site.price_per_hour, MAX_PRICE, zero=True)}
    paths = paths_between(snapshot, sorted(nodes), ignore_unreachable, notes)
    lossless = frozenset(site.name for site in sites if site.lossless)
    regions = {site.name: site.region.casefold() for site in sites}
    return NetworkModel(nodes, paths, tuple(notes), origin, prices, lossless, regions=regions)
