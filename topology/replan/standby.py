"""Chooses standbys: devices that hold a shard's weights and take over when its device is lost.

The largest shards are covered first. A standby should be at a site that the ring does not use, so that one failure does
not take out both. Among those sites it should be where the ring would slow down least. All devices are matched to
shards at once (the assignment problem, with scipy's solver).

A standby goes to another region than its shard if that costs no more and keeps half of the speed. With the constraint
`survive` it takes the cheapest device outside its shard's domain. These are rules 10 and 5 of
`topology.survival.rules`.

A standby holds an exact copy of a shard if it can, because then the output stays bit-identical. It holds the whole
stage instead if it has another backend, if it must mirror a stage of several devices, if the stage is a GPU group, or
if it is too far from shards of llama.cpp to sum with them.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from topology.constraints import DEFAULT_CODE, REGION, SITE
from topology.cost.stage import TOKEN_BYTES, Fit, fit
from topology.network.network_model import NetworkModel, Node
from topology.plan import Stage, Standby
from topology.replan.inventory import Inventory
from topology.replan.keep import TOLERANCE
from topology.replan.loaded import LoadedWeights
from topology.search.rings.assembler import Assembler
from topology.search.rings.candidate import Candidate, shards_of

#: How many times as long a token may take, so that a standby or a ring is in another domain.
SPREAD_SLOWDOWN: Final = 2.0
#: Penalties in seconds per token for a standby at its shard's site, in its region, or at another site of the ring. They
#: exceed the latency of any real ring.
SAME_SITE_S: Final = 1e6
SAME_REGION_S: Final = 1e4
SAME_RING_S: Final = 1e3
#: Penalties for a standby that cannot mirror although `mirror` is set, and for one that is not an exact copy.
UNMIRRORED_S: Final = 1e2
OTHER_WAY_S: Final = 1e1
#: With a goal: the penalties for a standby that is lost with its shard, and for each rank of its price.
SAME_DOMAIN_S: Final = 1e10
DEARER_S: Final = 1e7
#: The cost of a device that cannot be a standby for the shard.
_IMPOSSIBLE_S: Final = 1e12


class _Option(NamedTuple):
    """A possible standby, with the seconds that a token would take longer on it, and its penalties."""

    standby: Standby
    slower_s: float
    #: For its way of computing, and for its place.
    way_s: float = 0.0
    place_s: float = 0.0

    @property
    def cost_s(self) -> float:
        """All of that together."""
        return self.slower_s + self.way_s + self.place_s


def place(
    assembler: Assembler,
    network: NetworkModel,
    ring: Candidate,
    count: int,
    taken: Collection[str],
    *,
    workers: Inventory,
) -> tuple[Standby, ...] | None:
    """Choose `count` standbys among the devices of `network` that are not `taken`; None if too few fit.

    The result is in shard order. `assembler` must be the one that built the ring. Each standby is at a site that the
    trust constraints allow for its stage. Among devices that are about as good, it stays with the one of the
    `workers` that has its weights.
    """
    from scipy.optimize import linear_sum_assignment  # only plans with standbys wait for its import

    shards = [
        _Covered(assembler, network, ring, index, rank)
        for index, stage in enumerate(ring.stages)
        for rank in range(len(stage.shards))
    ]
    # One standby may hold a whole stage, so such a stage gets one before any gets a second.
    whole = [assembler.constraints.mirror or each.sharding is not None for each in ring.fits]
    shards.sort(key=lambda each: (whole[each.index] and each.rank > 0, -each.memory_bytes))
    free = [n for name in network.sites for n in network.nodes[name] if n.key not in taken]
    loaded = LoadedWeights(assembler.model, workers)

    def cost_s(option: _Option) -> float:
        standby, stage = option.standby, ring.stages[option.standby.stage]
        shard = standby.whole or replace(stage.shards[standby.rank], site=standby.site, device=standby.device)
        return option.cost_s - TOLERANCE * ring.token_s * loaded.kept_share([replace(stage, shards=(shard,))])

    found: list[Standby] = []
    while len(found) < count:
        nodes = [node for node in free if node.key not in {each.key for each in found}]
        if not nodes:
            return None
        options = [each.options_on(nodes) for each in shards[: count - len(found)]]
        cost = [[_IMPOSSIBLE_S if option is None else cost_s(option) for option in row] for row in options]
        pairs = zip(*linear_sum_assignment(cost), strict=True)
        matched = [option.standby for i, j in pairs if (option := options[i][j])]
        if not matched:
            return None
        found += matched
    return tuple(sorted(found, key=lambda each: (each.stage, each.rank, each.key)))


@dataclass(frozen=True, slots=True)
class _Covered:
    """A shard that needs a standby: shard `rank` of stage `index`. Computes what each possible standby would cost."""

    assembler: Assembler
    network: NetworkModel
    ring: Candidate
    index: int
    rank: int

    @property
    def memory_bytes(self) -> int:
        """The memory that the shard needs."""
        return self.ring.stages[self.index].shards[self.rank].memory_bytes

    def options_on(self, nodes: Sequence[Node]) -> list[_Option | None]:
        """The best standby for this shard on each of the `nodes`, with the penalties for its domain and its price."""
        options = [self._best_on(node) for node in nodes]
        possible = [(option, node) for option, node in zip(options, nodes, strict=True) if option]
        if not possible:
            return options
        nearest, nearest_node = min(possible, key=lambda pair: pair[0].cost_s)
        prices = sorted({self._price(node) for _, node in possible})
        site = self.ring.stages[self.index].shards[self.rank].site
        regions, token_s, level = self.network.regions, self.ring.token_s, self.assembler.constraints.survive

        def penalised(option: _Option, node: Node) -> _Option:
            is_outside = regions.get(node.site) != regions.get(site)
            keeps_speed = token_s + option.slower_s <= SPREAD_SLOWDOWN * (token_s + nearest.slower_s)
            is_as_good = option.way_s <= nearest.way_s and self._price(node) <= self._price(nearest_node)
            place_s = option.place_s + (0.0 if is_outside and keeps_speed and is_as_good else SAME_REGION_S)
            if level:
                is_inside = (level == REGION and not is_outside) or (level == SITE and node.site == site)
                place_s += SAME_DOMAIN_S * is_inside + DEARER_S * prices.index(self._price(node))
            return option._replace(place_s=place_s)

        return [option and penalised(option, node) for option, node in zip(options, nodes, strict=True)]

    def _price(self, node: Node) -> float:
        """What a device adds to the ring's hourly price."""
        return node.price_per_hour if node.site in self.ring.sites else self.network.price_per_hour([node])

    def _best_on(self, node: Node) -> _Option | None:
        """The cheapest standby for this shard on `node`, or None. Sites that the ring already uses are penalised."""
        stages = self.ring.stages
        stage = stages[self.index]
        if not self.assembler.trust.may_hold([node.site], stage.start, end=self.index in (0, len(stages) - 1)):
            return None
        if node.site in self.network.lossless_sites and DEFAULT_CODE in (stages[self.index - 1].code, stage.code):
            return None
        options = [each for each in (self._copy(node), self._whole(node)) if each is not None]
        if not options:
            return None
        best = min(options, key=lambda option: option.cost_s)
        slower_s = best.slower_s + self._detour_s(node)
        if not math.isfinite(slower_s):
            return None
        if node.site == stage.shards[self.rank].site:
            return best._replace(slower_s=slower_s, place_s=SAME_SITE_S)
        return best._replace(slower_s=slower_s, place_s=SAME_RING_S if node.site in self.ring.sites else 0.0)

    def _needs_more_at(self, node: Node) -> bool:
        """Whether `node` would have to hold embeddings that the serving GPU leaves to its host."""
        return self.index == 0 and node.host_table_bytes < self.ring.fits[0].nodes[0].host_table_bytes

    def _copy(self, node: Node) -> _Option | None:
        group, layers = self.ring.fits[self.index], self.ring.counts[self.index]
        served = group.nodes[self.rank]
        if node.real_bytes(node.usable_bytes) < self.memory_bytes or node.format != served.format:
            return None
        if node.offload or served.offload:  # how many experts lie in host memory depends on the device
            return None
        if group.is_group or self._needs_more_at(node) or (group.sharding and not node.sharding):
            return None
        others = [each.site for each in group.nodes if each is not served]
        cost_s = layers * group.layer_s * max(served.speed / node.speed - 1, 0.0)
        cost_s += sum(2 * layers * self.network.path(other, node.site).one_way_s for other in others)
        standby = Standby(node.site, node.name, self.index, self.rank, self.memory_bytes, kind=node.kind)
        return _Option(standby, cost_s, UNMIRRORED_S if others and self.assembler.constraints.mirror else 0.0)

    def _whole(self, node: Node) -> _Option | None:
        group, layers, requested = self.ring.fits[self.index], self.ring.counts[self.index], self.assembler.constraints
        copies = node.format == group.nodes[0].format and not (node.offload or group.nodes[0].offload)
        copies = copies and group.sharding is None and not self._needs_more_at(node)
        if self.rank > 0 or (copies and not (requested.mirror and len(group.nodes) > 1)):
            return None
        stage = self.ring.stages[self.index]
        alone = fit_alone(self.assembler, node, stage)
        if alone is None:
            return None
        (shard,) = shards_of(alone, stage.start, stage.end)
        cost_s = layers * max(alone.layer_s - group.layer_s - group.layer_network_s, 0.0)
        way_s = 0.0 if group.sharding and node.format == group.nodes[0].format else OTHER_WAY_S
        return _Option(
            Standby(node.site, node.name, self.index, 0, shard.memory_bytes, shard, node.kind), cost_s, way_s
        )

    def _detour_s(self, node: Node) -> float:
        """The extra network seconds per token if `node` takes over the shard."""
        stages = self.ring.stages
        if self.rank > 0 or len(stages) == 1:
            return 0.0
        following = (self.index + 1) % len(stages)
        before, served, behind = (stages[each].rank0.site for each in (self.index - 1, self.index, following))
        sizes = [
            TOKEN_BYTES if each == 0 else self.assembler.model.activation_bytes for each in (self.index, following)
        ]

        def through_s(site: str) -> float:
            paths = self.network.path(before, site), self.network.path(site, behind)
            return sum(path.transfer_s(size) for path, size in zip(paths, sizes, strict=True))

        return through_s(node.site) - through_s(served)


def fit_alone(assembler: Assembler, node: Node, stage: Stage) -> Fit | None:
    """The layers of a stage on `node` alone; None if it lacks the memory."""
    return fit(
        assembler.network,
        assembler.model,
        assembler.context,
        (node,),
        "speed",
        first=not stage.start,
        last=stage.end == assembler.model.layers,
        requests=assembler.constraints.requests,
        layers=stage.end - stage.start,
        start=stage.start,
    )
