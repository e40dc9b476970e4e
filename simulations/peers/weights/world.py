"""The models' blocks, the sites' disks, and the lines that all transfers share.

Layers are numbered through all models, one model after the other, and blocks through all layers.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Final, NamedTuple

from mesh.weights import eviction
from mesh.weights.transfer.fetching import HUB
from simulations.peers.stand_ins import stored_bytes
from simulations.peers.virtual.network import PeerNetwork
from topology.model import ModelSpec

#: Real blocks have 1 MiB, which would make a transfer cost more time than it simulates.
BLOCKS_PER_LAYER: Final = 16
#: The time between two steps of a transfer.
TICK_S: Final = 0.25
BYTES_PER_MBIT: Final = 1e6 / 8


@dataclass(frozen=True)
class WeightsSetup:
    """Where a scenario's model lies, and how fast it travels. Sites that a table omits have no such limit."""

    #: The sites that have the model's file.
    files_at: Sequence[str] = ()
    #: The Mbit/s at which Hugging Face sends the model to one site; 0 if it does not have it.
    hub_mbps: float = 0.0
    #: By site: the Mbit/s of its line in each direction, which all its transfers share, and its free disk space.
    up_mbps: Mapping[str, float] = field(default_factory=dict)
    down_mbps: Mapping[str, float] = field(default_factory=dict)
    disk_gib: Mapping[str, float] = field(default_factory=dict)
    #: The Mbit/s of any link between two sites.
    link_mbps: float = 10_000.0
    #: The sites with `spare_weights = false`.
    no_spares: Sequence[str] = ()
    #: Until these times a ring's weights, and spare copies, travel in no time. That stands for the days before a run.
    loaded_by_s: float = 0.0
    copied_by_s: float = 0.0

    @property
    def sites(self) -> set[str]:
        """All sites that it names."""
        return {*self.files_at, *self.up_mbps, *self.down_mbps, *self.disk_gib, *self.no_spares}


class SimulatedModel(NamedTuple):
    """The files of one model: its shape, its root hash, the numbers of its layers, and whether Hugging Face has it."""

    spec: ModelSpec
    root: bytes
    layers: range
    is_at_hub: bool

    @property
    def name(self) -> str:
        """The name by which jobs ask for the model."""
        return self.spec.name

    def between(self, start: int, end: int) -> range:
        """The layers between two cuts, which are numbered as in the model's files."""
        return self.layers[self.spec.layers_between(0, start) : self.spec.layers_between(0, end)]


@dataclass
class WeightsDisk:
    """What outlasts a site's restarts: its own files of models, and the blocks in its cache."""

    size_bytes: int
    #: The layers of its own files.
    own: set[int] = field(default_factory=set)
    blocks: set[int] = field(default_factory=set)
    #: When a ring last wanted each layer. Any other layer in the cache is a spare copy.
    used_at: dict[int, float] = field(default_factory=dict)

    def has(self, block: int) -> bool:
        """Whether the site can read a block."""
        return block in self.blocks or block // BLOCKS_PER_LAYER in self.own

    def has_layers(self, layers: Iterable[int]) -> bool:
        """Whether the site can load these layers."""
        return self.blocks.issuperset(blocks_of(layer for layer in layers if layer not in self.own))


class Flow(NamedTuple):
    """The blocks that one source sends for one `fetch`."""

    source: str
    target: str
    is_spare: bool
    fetch: int


def blocks_of(layers: Iterable[int]) -> list[int]:
    """The blocks of these layers."""
    return [layer * BLOCKS_PER_LAYER + each for layer in layers for each in range(BLOCKS_PER_LAYER)]


class WeightsWorld:
    """The disks and lines of a simulation's `sites`."""

    def __init__(self, setup: WeightsSetup, network: PeerNetwork, sites: Iterable[str]) -> None:
        self.setup = setup
        self.network = network
        self.models: list[SimulatedModel] = []
        self.disks = {site: WeightsDisk(int(setup.disk_gib.get(site, 1 << 20) * 2**30)) for site in sites}
        #: The bytes/s from Hugging Face, of the sites for which the setup's rate does not hold. 0 bars a site.
        self.hub_rates: dict[str, float] = {}
        #: The ordered pairs of sites whose link does not pass their lines, such as a cable between them.
        self.beside_lines: set[tuple[str, str]] = set()
        #: Until these times a ring's weights, and spare copies, travel in no time.
        self.loaded_by_s = setup.loaded_by_s
        self.copied_by_s = setup.copied_by_s
        #: From this time on all weights travel in no time, so that a run ends.
        self.skips_from_s = math.inf
        #: The bytes that have travelled, by source, target, and whether they were for a spare copy.
        self.sent_bytes: Counter[tuple[str, str, bool]] = Counter()
        self._flowed_at: dict[Flow, float] = {}
        self._skipped_s: dict[Flow, float] = {}
        self._block_bytes: list[int] = []

    def add(self, spec: ModelSpec, files_at: Iterable[str], *, is_at_hub: bool) -> SimulatedModel:
        """Add a model, of which the sites `files_at` have files of their own."""
        first = len(self._block_bytes) // BLOCKS_PER_LAYER
        model = SimulatedModel(spec, sha256(spec.name.encode()).digest(), range(first, first + spec.layers), is_at_hub)
        self.models.append(model)
        for layer in range(spec.layers):
            self._block_bytes += [math.ceil(stored_bytes(spec, [layer]) / BLOCKS_PER_LAYER)] * BLOCKS_PER_LAYER
        for site in files_at:
            self.disks[site].own.update(model.layers)
        return model

    @property
    def model(self) -> ModelSpec:
        """The shape of the first model, which is the only one of a drawn scenario."""
        return self.models[0].spec

    def block_bytes(self, block: int) -> int:
        """The size of a block."""
        return self._block_bytes[block]

    def size_bytes(self, blocks: Iterable[int]) -> int:
        """The size of some blocks."""
        return sum(map(self._block_bytes.__getitem__, blocks))

    def space(self, site: str) -> eviction.Disk:
        """The used and the free bytes of a site's disk."""
        used = self.size_bytes(self.disks[site].blocks)
        return eviction.Disk(used, self.disks[site].size_bytes - used)

    def bandwidth(self, source: str, target: str, uploads: int = 1, downloads: int = 1) -> float:
        """The bytes/s of one of a source's `uploads`, which is one of its target's `downloads`."""
        setup = self.setup
        up_mbps, down_mbps = setup.up_mbps.get(source, math.inf), setup.down_mbps.get(target, math.inf)
        if source == HUB:
            link = self.hub_rates.get(target, setup.hub_mbps * BYTES_PER_MBIT)
        else:
            link = min(setup.link_mbps * BYTES_PER_MBIT, self.network.bandwidths.get((source, target), math.inf))
            if (source, target) in self.beside_lines:
                return link
        return min(link, up_mbps / uploads * BYTES_PER_MBIT, down_mbps / downloads * BYTES_PER_MBIT)

    def hub_bandwidth(self, site: str) -> float:
        """The bytes/s from Hugging Face to a site."""
        return self.bandwidth(HUB, site)

    @property
    def flows(self) -> list[Flow]:
        """The flows that carry bytes now."""
        return [flow for flow, at_s in self._flowed_at.items() if at_s > self.network.clock.now_s - 2 * TICK_S]

    def skip(self, seconds: float) -> None:
        """Have each running flow carry the bytes of so many further seconds in its next tick."""
        self._skipped_s = dict.fromkeys(self._flowed_at, seconds)

    def allowance(self, flow: Flow) -> float:
        """The bytes that a flow carries in one `TICK_S`, beside the others on its lines."""
        now_s = self.network.clock.now_s
        if not (self.copied_by_s if flow.is_spare else self.loaded_by_s) <= now_s < self.skips_from_s:
            return math.inf
        self._flowed_at = {each: at for each, at in self._flowed_at.items() if at > now_s - 2 * TICK_S} | {flow: now_s}
        rivals = [each for each in self._flowed_at if flow.is_spare or not each.is_spare]
        uploads = sum(each.source == flow.source for each in rivals)
        downloads = sum(each.target == flow.target for each in rivals)
        narrowed = math.inf if flow.source == HUB else self.network.path(flow.source, flow.target).bytes_per_s
        on_link = sum((each.source, each.target) == (flow.source, flow.target) for each in rivals)
        link = min(narrowed, self.bandwidth(flow.source, flow.target))
        seconds = TICK_S + self._skipped_s.pop(flow, 0.0)
        return seconds * min(link / on_link, self.bandwidth(flow.source, flow.target, uploads, downloads))
