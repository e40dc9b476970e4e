"""Places mirrors on idle devices, for a running job whose long texts would take seconds to recompute after a loss.

Nobody has asked for these mirrors, so they must cost nothing that the user would notice. Each holds a whole stage on
one device, at a free site that the constraints allow, and all its memory is spare (`topology.cache_size`). The mirror
of a sharded stage has to match the speed of one of its devices: a loss breaks their group up in any case.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator
from dataclasses import replace
from typing import Final

from topology.cache_size import CacheSize, resized
from topology.constraints import DEFAULT_CODE, Constraints
from topology.cost.computing import PREFILL_TOKENS
from topology.cost.stage import TOKEN_BYTES
from topology.network.encodings import coded_bytes
from topology.network.network_model import Node
from topology.plan import Plan, Stage, Standby
from topology.recovery.mirror_offer import MirrorOffer
from topology.replan.keep import STAY
from topology.replan.standby import fit_alone
from topology.search.formats import held_by
from topology.search.rings.assembler import Assembler
from topology.search.rings.candidate import shards_of
from topology.slots import device_of
from topology.snapshot import Snapshot
from topology.solve import PlanRequest
from topology.units import format_bytes

#: A stage gets a mirror if recomputing its KV caches would take at least this long.
MIN_STALL_S: Final = 2.0
#: The most bytes of weights that a site may have to fetch for a mirror.
MAX_FETCHED_BYTES: Final = 256 << 20
#: How many times as long as its stage a mirror may take for a prefill. A slower one would not catch up.
MAX_SLOWDOWN: Final = 1.5


def idle_mirrors(
    snapshot: Snapshot, plan: Plan, constraints: Constraints, *, positions: int, idle: Collection[str], origin: str
) -> Iterator[MirrorOffer]:
    """Yield mirrors on the `idle` devices (`site/device`) for a ring that caches `positions` tokens.

    Stages that have a standby get none. The stage whose loss would cost most comes first, and no site comes twice.
    """
    sites = {*plan.sites, *(key.partition("/")[0] for key in idle)}
    snapshot = snapshot.computing_at(sites).with_freed(plan.memory_bytes)
    sized = replace(constraints, context=plan.context, concurrency=plan.concurrency)
    request = PlanRequest(snapshot, plan.model, plan.context, sized, origin=origin, typical=plan.typical)
    used = {*plan.sites, *(standby.site for standby in plan.standbys)}
    options = [
        option
        for index, stage in enumerate(plan.stages)
        if not stage.rank0.host_experts and plan.follower(index) is None
        for option in _MirroredStage(request, plan, index, idle).options(positions)
    ]
    covered: set[int] = set()
    for _, offer in sorted(options, key=lambda option: (option[1].positions, option[0], option[1].standby.key)):
        standby = offer.standby
        if standby.stage not in covered and standby.site not in used and len(used) < (sized.max_sites or math.inf):
            covered.add(standby.stage)
            used.add(standby.site)
            yield offer


class _MirroredStage:
    """Stage `index` of a plan, and the `idle` devices as they would hold it."""

    def __init__(self, request: PlanRequest, plan: Plan, index: int, idle: Collection[str]) -> None:
        self._plan, self._index, self._stage = plan, index, plan.stages[index]
        self._code_in = plan.stages[index - 1].code
        formats = held_by(plan)
        formats |= dict.fromkeys(idle, formats[device_of(self._stage.rank0.key)])
        self._network = request.look(request.constraints, reserve=True, dtypes=formats)
        self._assembler = Assembler(self._network, request.model, request.context, request.constraints)
        self._disks = request.disks
        self._snapshot = request.snapshot
        self._nodes = {node.key: node for each in self._network.nodes.values() for node in each}
        self._idle = [node for key, node in self._nodes.items() if key in idle]

    def options(self, positions: int) -> Iterator[tuple[float, MirrorOffer]]:
        """Yield the possible mirrors, each with the seconds that a token would take longer once it has taken over."""
        shard, layers = self._stage.rank0, self._stage.end - self._stage.start
        row_s = self._row_s(self._stage)
        if positions * row_s < MIN_STALL_S:
            return
        own = self._assembler.middle((self._nodes[device_of(shard.key)],))
        for node in self._idle:
            fit = self._assembler.middle((node,))
            if own is None or fit is None or (standby := self._standby_on(node)) is None:
                continue
            if not (self._may_hold(node, standby.memory_bytes) and self._is_fed_in_time(node)):
                continue
            longer_s = layers * (fit.layer_s - own.layer_s) + self._through_s(node.site) - self._through_s(shard.site)
            keeps_up = fit.prefill_layer_s <= MAX_SLOWDOWN * own.prefill_layer_s
            if keeps_up and longer_s <= STAY * self._plan.predicted.token_ms / 1e3:
                size, served = standby.memory_bytes, " + ".join(each.key for each in self._stage.shards)
                why = (
                    f"{node.key} mirrors {served} with {format_bytes(size)} of idle memory, given up for other "
                    f"jobs: its loss would have cost {positions * row_s:.1f} s to compute {positions} tokens again; "
                    f"-c mirror=false turns that off"
                )
                yield longer_s, MirrorOffer(replace(standby, spare_bytes=size), math.ceil(MIN_STALL_S / row_s), why)

    def _standby_on(self, node: Node) -> Standby | None:
        """A copy of the stage's only shard, or else the whole stage; None if `node` cannot hold that."""
        plan, stage, index = self._plan, self._stage, self._index
        depends_on_device = index == 0 and node.format is not None and node.format.host_table_bytes > 0
        if len(stage.shards) == 1 and not depends_on_device:
            return Standby(node.site, node.name, index, 0, stage.rank0.memory_bytes, kind=node.kind)
        alone = fit_alone(self._assembler, node, stage)
        if alone is None:
            return None
        (whole,) = shards_of(alone, stage.start, stage.end)
        standby = Standby(node.site, node.name, index, 0, whole.memory_bytes, whole, node.kind)
        # This sets the spare bytes that it will have as a stage.
        return resized(replace(plan, standbys=(standby,)), CacheSize.of(plan)).standbys[0]

    def _row_s(self, stage: Stage) -> float:
        """The seconds that a stage takes for one row of a prompt; 0 if one of its devices is unusable by now."""
        group = tuple(node for shard in stage.shards if (node := self._nodes.get(device_of(shard.key))))
        fit = self._assembler.middle(group) if len(group) == len(stage.shards) else None
        tokens = min(PREFILL_TOKENS, self._plan.context)
        return 0.0 if fit is None else (stage.end - stage.start) * fit.prefill_layer_s / tokens

    def _may_hold(self, node: Node, memory_bytes: int) -> bool:
        """Whether `node` is free of charge, trusted, of the stage's kind, and has the memory and nearly all weights."""
        stage = self._stage
        is_end = self._index in (0, len(self._plan.stages) - 1)
        return (
            not self._network.price_per_hour([node])
            and self._assembler.trust.may_hold([node.site], stage.start, end=is_end)
            and not (node.site in self._network.lossless_sites and DEFAULT_CODE in (self._code_in, stage.code))
            and node.kind == stage.rank0.kind
            and node.real_bytes(node.usable_bytes) >= memory_bytes
            and self._disks.lacking_bytes(node.site, range(stage.start, stage.end)) <= MAX_FETCHED_BYTES
        )

    def _is_fed_in_time(self, node: Node) -> bool:
        """Whether the stage before can send a prompt's states to both the stage and `node` as fast as the ring
        computes them.
        """
        source, served = self._plan.stages[max(self._index - 1, 0)].rank0, self._stage.rank0
        if source.site not in self._network.nodes or not self._network.path(source.site, node.site).reachable:
            return False
        if not self._index:
            return True  # the first stage sends its own token ids
        link = self._snapshot.link(source.site, served.site)
        if source.kind != "cpu" and link is not None and link.transport == "ucx":
            return False  # the states go from device to device, and a mirror would need a copy on the host
        paths = (self._network.path(source.site, site) for site in (served.site, node.site))
        send_s = sum(coded_bytes(self._plan.model, self._code_in) / path.bandwidth for path in paths)
        return send_s <= max(map(self._row_s, self._plan.stages))

    def _through_s(self, site: str) -> float:
        """The seconds of the two hops around the stage if it is at `site`."""
        ring, size = self._plan.ring, self._plan.model.activation_bytes
        if len(ring) == 1:
            return 0.0
        following = (self._index + 1) % len(ring)
        hops = ((ring[self._index - 1], site, self._index), (site, ring[following], following))
        if not all(hop[:2] in self._network.paths for hop in hops):
            return math.nan  # fails every comparison
        return sum(self._network.path(a, b).transfer_s(size if to else TOKEN_BYTES) for a, b, to in hops)
