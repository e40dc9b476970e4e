"""The quickest way to serve a client, from the true workers, disks and lines. It asks no planner.

There are three ways:

1. A ring that is *loaded*: all its workers live, and reach each other and the client.
2. *Workers that can stay*: such a ring, in which free devices replace the lost ones. They fetch what their disks lack.
3. *Weights on a disk*: a new ring of free devices, each of which takes as many layers of its site's disk as fit.

Each way is sure to work, and none need be the best. So the result is an upper bound, or infinite.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Final, NamedTuple

from mesh.weights.transfer.fetching import HUB
from simulations.peers.oracle.true_state import TrueState
from simulations.peers.stand_ins import named
from simulations.peers.weights.world import blocks_of
from topology.errors import TopologyError
from topology.model import ModelSpec
from topology.plan import Shard, Stage
from topology.snapshot import Snapshot
from topology.step_cost import StageCost, stage_cost

#: A new stage takes at most this share of its device's free memory. The buffers of llama.cpp are known, and counted.
_SURE_SHARE, _SURE_SHARE_WITH_BUFFERS = 0.7, 0.95
#: A new ring has room for a text of at least so many tokens.
_MIN_CONTEXT: Final = 4096

Ring = tuple[Stage, ...]


class Demand(NamedTuple):
    """What a client at `site` waits for."""

    site: str
    #: The tokens so far of each open request of the job, all of which a ring may have to prefill first.
    texts: Sequence[int] = ()
    #: The tokens that other clients' requests still ask for. The client may have to queue behind them.
    queued_tokens: int = 0


class WayBack(NamedTuple):
    """A way in words, and the seconds until the client would have a token."""

    seconds: float
    words: str
    ring: Ring = ()


NO_WAY: Final = WayBack(math.inf, "no way")


class WaysBack:
    """The ways of a job whose `model` has served on these `rings`. Unless it `may_move`, no other device counts.

    Unless it `may_reshape`, its user has fixed its stages or shards, and the third way does not count.

    `snapshot` has the true devices, and the links between the shards of any stage.
    """

    def __init__(
        self,
        state: TrueState,
        snapshot: Snapshot,
        model: ModelSpec,
        rings: Sequence[Ring],
        *,
        may_move: bool,
        may_reshape: bool,
    ) -> None:
        assert state.mesh.world.weights is not None
        self._state = state
        self._world = state.mesh.world.weights
        self._snapshot = snapshot
        self._model = model
        self._file_layers = named(self._world.models, model.name).layers
        self._rings = rings
        self._may_move = may_move
        self._may_reshape = may_reshape
        self._costs: dict[Stage, StageCost | None] = {}

    def quickest(self, demand: Demand) -> WayBack:
        """The quickest of the three ways; one of infinite time if none is sure."""
        state = self._state
        devices = [key for key in state.free_bytes if state.route(demand.site, _site(key))]
        rings = [self._with_lost_replaced(ring, devices) for ring in self._rings]
        if self._may_move and self._may_reshape:
            by_site = ([key for key in devices if _site(key) == site] for site in dict.fromkeys(map(_site, devices)))
            rings += (self._on_disks(some, max([_MIN_CONTEXT, *demand.texts])) for some in (devices, *by_site))
        ways = (self._way(ring, demand) for ring in rings if ring)
        return min(ways, key=lambda way: way.seconds, default=NO_WAY)

    def has_served(self, way: WayBack) -> bool:
        """Whether the job has served on just the devices of a way."""
        return _devices(way.ring) in map(_devices, self._rings)

    def is_faster(self, ring: Ring, way: WayBack, demand: Demand) -> bool:
        """Whether a ring on other devices than those of a way would decode faster, once both serve."""
        if _devices(ring) == _devices(way.ring) or not self._works(ring, demand) or not self._works(way.ring, demand):
            return False
        return self._pass_s(ring, demand, 1, 0) < self._pass_s(way.ring, demand, 1, 0)

    def _way(self, ring: Ring, demand: Demand) -> WayBack:
        stays = [self._is_loaded(stage, shard) for stage in ring for shard in stage.shards]
        way = "the loaded ring" if all(stays) else "the workers that can stay" if any(stays) else "a load from disk"
        devices = ", ".join(shard.key for stage in ring for shard in stage.shards)
        return WayBack(self._seconds(ring, demand), f"{way} on {devices}", ring)

    # -- the first two ways

    def _with_lost_replaced(self, ring: Ring, devices: Sequence[str]) -> Ring:
        """A ring with each device that is not among `devices` replaced by one that is; empty if that fails."""
        used = {shard.key for stage in ring for shard in stage.shards}
        stages = []
        for stage in ring:
            shards = []
            for shard in stage.shards:
                others = [key for key in devices if self._may_move and key not in used]
                if stage.is_group:  # its one worker is lost with any of its GPUs
                    others = []
                elif len(stage.shards) > 1:  # its all-reduces need the same links
                    others = [key for key in others if _site(key) == shard.site]
                keys = [shard.key] if shard.key in devices and self._fits(stage, shard) else others
                places = [place for key in keys if self._fits(stage, place := _moved(shard, key))]
                if not places:
                    return ()
                shards.append(min(places, key=lambda place: self._arrival_s(stage, place)))
                used.add(shards[-1].key)
            stages.append(replace(stage, shards=tuple(shards)))
        return tuple(stages)

    def _fits(self, stage: Stage, shard: Shard) -> bool:
        has_room = self._state.free_bytes[shard.key] >= shard.memory_bytes - shard.spare_bytes
        return has_room and self._cost(replace(stage, shards=(shard,))) is not None

    def _arrival_s(self, stage: Stage, shard: Shard) -> float:
        return -1.0 if self._is_loaded(stage, shard) else self._fetch_s(shard.site, range(stage.start, stage.end))

    def _is_loaded(self, stage: Stage, shard: Shard) -> bool:
        start, end = self._model.file_layer(stage.start), self._model.file_layer(stage.end)
        held = self._state.loaded.get(shard.key, ())
        if stage.is_group:
            return any((each.start, each.end, 1 + len(each.members)) == (start, end, shard.group_size) for each in held)
        return any((each.start, each.end, each.shard.columns) == (start, end, shard.columns) for each in held)

    # -- the third way

    def _on_disks(self, devices: Sequence[str], context: int) -> Ring:
        """A ring of some of these devices that needs no transfer; empty if they do not hold the model."""
        stages: list[Stage] = []
        left = list(devices)
        while (start := stages[-1].end if stages else 0) < self._model.layers:
            longest = max((self._stage(key, start, context) for key in left), key=lambda each: each.end, default=None)
            if longest is None or longest.end == start:
                return ()
            stages.append(longest)
            left.remove(longest.rank0.key)
        return tuple(stages)

    def _stage(self, device: str, start: int, context: int) -> Stage:
        """The longest stage from the layer `start` that a device can load from its site's disk. It may be empty."""
        model, served = self._model, self._rings[-1][0].rank0
        form = model.format(served.held)
        if form is None:
            room_bytes = _SURE_SHARE * self._state.free_bytes[device] - 2 * model.embedding_bytes
            layer_bytes, head_bytes = model.layer_bytes, 0
        else:
            room_bytes = _SURE_SHARE_WITH_BUFFERS * self._state.free_bytes[device] - form.stage_bytes
            room_bytes -= 0 if start else form.embedding_bytes
            cache_bytes = context * model.kv_bytes_per_token(1) // model.element_bytes * form.cached_bytes
            layer_bytes, head_bytes = form.layer_bytes + cache_bytes, form.head_bytes
        disk, end = self._world.disks[_site(device)], start
        while end < model.layers and disk.has_layers([self._file_layers[end]]):
            if (end + 1 - start) * layer_bytes + head_bytes * (end + 1 == model.layers) > room_bytes:
                break
            end += 1
        shard = Shard(
            site=_site(device),
            device=device.partition("/")[2],
            kv_heads=(0, model.kv_heads),
            columns=(0, model.intermediate),
            vocabulary=(0, model.vocab * (end == model.layers)),
            memory_bytes=0,
            dtype=served.dtype,
            backend=served.backend,
            format=served.format,
        )
        stage = Stage(start, end, (shard,))
        return stage if end > start and self._cost(stage) is not None else replace(stage, end=start)

    # -- the time of a way

    def _seconds(self, ring: Ring, demand: Demand) -> float:
        """The time to fetch a ring's missing layers, to load them, and to compute the client's next token."""
        if not self._works(ring, demand):
            return math.inf
        missing: dict[str, set[int]] = {}
        read_bytes: Counter[str] = Counter()
        for stage, shard in self._unloaded(ring):
            layers = range(stage.start, stage.end)
            missing.setdefault(shard.site, set()).update(layers)
            read_bytes[shard.site] += self._size_bytes(layers) // len(stage.shards)
        fetch_s = sum(self._fetch_s(site, sorted(layers)) for site, layers in missing.items())
        load_s = max(read_bytes.values(), default=0) / self._state.mesh.floor.read_bytes_per_s
        prefill_s = sum(self._pass_s(ring, demand, tokens, 0) for tokens in demand.texts)
        queue_s = demand.queued_tokens * self._pass_s(ring, demand, 1, max(demand.texts, default=0))
        return fetch_s + load_s + prefill_s + queue_s

    def _works(self, ring: Ring, demand: Demand) -> bool:
        return all(self._state.route(*hop) for hop in _hops(ring, demand)) and None not in map(self._cost, ring)

    def _unloaded(self, ring: Ring) -> Iterator[tuple[Stage, Shard]]:
        return ((stage, shard) for stage in ring for shard in stage.shards if not self._is_loaded(stage, shard))

    def _pass_s(self, ring: Ring, demand: Demand, tokens: int, cached: int) -> float:
        """The time in which some tokens pass all stages, one stage after the other."""
        costs = filter(None, map(self._cost, ring))
        compute_s = sum(sum(cost.step([(tokens, cached)], 1)) for cost in costs)
        sizes_bytes = [0, *[tokens * self._model.activation_bytes] * (len(ring) - 1), 0]
        hops = _hops(ring, demand)
        return compute_s + sum(self._state.travel_s(*hop, size) for hop, size in zip(hops, sizes_bytes, strict=True))

    def _fetch_s(self, site: str, layers: Sequence[int]) -> float:
        """The time to fetch those of some layers that a site lacks, one by one, each from its best source."""
        world, state = self._world, self._state
        missing = [layer for layer in layers if not world.disks[site].has_layers([self._file_layers[layer]])]
        if 2 * self._size_bytes(missing) > world.space(site).free:
            return math.inf
        sources = [each for each in state.sites if missing and len(state.route(each, site)) == 2]
        hub = [HUB] if named(world.models, self._model.name).is_at_hub else []
        seconds = 0.0
        for layer in missing:
            holders = [*hub, *(each for each in sources if world.disks[each].has_layers([self._file_layers[layer]]))]
            rate = max((world.bandwidth(each, site) for each in holders), default=0.0)
            seconds += self._size_bytes([layer]) / rate if rate else math.inf
        return seconds

    def _size_bytes(self, layers: Sequence[int]) -> int:
        return self._world.size_bytes(blocks_of(self._file_layers[layer] for layer in layers))

    def _cost(self, stage: Stage) -> StageCost | None:
        """What the simulated workers of a stage would take; None if one of its devices cannot compute it."""
        if stage not in self._costs:
            try:
                self._costs[stage] = stage_cost(self._snapshot, self._model, stage)
            except TopologyError:
                self._costs[stage] = None
        return self._costs[stage]


def _hops(ring: Ring, demand: Demand) -> list[tuple[str, str]]:
    return list(pairwise([demand.site, *(stage.rank0.site for stage in ring), ring[0].rank0.site]))


def _devices(ring: Ring) -> set[str]:
    return {shard.key for stage in ring for shard in stage.shards}


def _site(device: str) -> str:
    return device.partition("/")[0]


def _moved(shard: Shard, device: str) -> Shard:
    site, name = device.split("/")
    return replace(shard, site=site, device=name)
