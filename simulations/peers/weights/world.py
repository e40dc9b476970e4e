"""The model's blocks, the sites' disks, and the lines that all transfers share."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from mesh.weights import eviction
from mesh.weights.transfer.fetching import HUB
from simulations.peers.virtual.network import PeerNetwork
from topology.model import ModelSpec

#: The root hash of the only model.
ROOT: Final = bytes(range(32))
#: Real blocks have 1 MiB, which would make a transfer cost more time than it simulates.
BLOCKS_PER_LAYER: Final = 16
#: The time between two steps of a transfer.
TICK_S: Final = 0.25
_BYTES_PER_MBIT: Final = 1e6 / 8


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


@dataclass
class WeightsDisk:
    """What outlasts a site's restarts: its own file of the model, or the blocks in its cache."""

    size_bytes: int
    has_file: bool
    blocks: set[int] = field(default_factory=set)
    #: When a ring last wanted each layer. Any other layer in the cache is a spare copy.
    used_at: dict[int, float] = field(default_factory=dict)

    def has(self, block: int) -> bool:
        """Whether the site can read a block."""
        return self.has_file or block in self.blocks

    def has_layers(self, layers: Iterable[int]) -> bool:
        """Whether the site can load these layers."""
        return self.has_file or self.blocks.issuperset(blocks_of(layers))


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

    def __init__(self, setup: WeightsSetup, model: ModelSpec, network: PeerNetwork, sites: Iterable[str]) -> None:
        self.setup = setup
        self.model = model
        self.network = network
        self.disks = {
            site: WeightsDisk(int(setup.disk_gib.get(site, 1 << 20) * 2**30), site in setup.files_at) for site in sites
        }
        self.total_bytes = self.size_bytes(blocks_of(range(model.layers)))
        #: From this time on all weights travel in no time, so that a run ends.
        self.skips_from_s = math.inf
        #: The bytes that have travelled, by source, target, and whether they were for a spare copy.
        self.sent_bytes: Counter[tuple[str, str, bool]] = Counter()
        self._flowed_at: dict[Flow, float] = {}

    def block_bytes(self, block: int) -> int:
        """The size of a block. The first layer includes the embedding, and the last the LM head."""
        is_end = block // BLOCKS_PER_LAYER in (0, self.model.layers - 1)
        return (self.model.layer_bytes + is_end * self.model.embedding_bytes) // BLOCKS_PER_LAYER

    def size_bytes(self, blocks: Iterable[int]) -> int:
        """The size of some blocks."""
        counts = Counter(block - block % BLOCKS_PER_LAYER for block in blocks)
        return sum(count * self.block_bytes(first) for first, count in counts.items())

    def space(self, site: str) -> eviction.Disk:
        """The used and the free bytes of a site's disk."""
        used = self.size_bytes(self.disks[site].blocks)
        return eviction.Disk(used, self.disks[site].size_bytes - used)

    def bandwidth(self, source: str, target: str, uploads: int = 1, downloads: int = 1) -> float:
        """The bytes/s of one of a source's `uploads`, which is one of its target's `downloads`."""
        setup = self.setup
        up_mbps, down_mbps = setup.up_mbps.get(source, math.inf), setup.down_mbps.get(target, math.inf)
        link_mbps = setup.hub_mbps if source == HUB else setup.link_mbps
        return min(link_mbps, up_mbps / uploads, down_mbps / downloads) * _BYTES_PER_MBIT

    def allowance(self, flow: Flow) -> float:
        """The bytes that a flow carries in one `TICK_S`, beside the others on its lines."""
        now_s = self.network.clock.now_s
        if not (self.setup.copied_by_s if flow.is_spare else self.setup.loaded_by_s) <= now_s < self.skips_from_s:
            return math.inf
        self._flowed_at = {each: at for each, at in self._flowed_at.items() if at > now_s - 2 * TICK_S} | {flow: now_s}
        rivals = [each for each in self._flowed_at if flow.is_spare or not each.is_spare]
        uploads = sum(each.source == flow.source for each in rivals)
        downloads = sum(each.target == flow.target for each in rivals)
        narrowed = math.inf if flow.source == HUB else self.network.path(flow.source, flow.target).bytes_per_s
        return TICK_S * min(narrowed, self.bandwidth(flow.source, flow.target, uploads, downloads))
