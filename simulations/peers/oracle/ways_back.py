"""The quickest way to serve a client, from the true workers, disks and lines. It asks no planner.

There are three ways:

1. A ring that is *loaded*: all its workers live, and reach each other and the client. A drained site's workers count
   for as long as another ring could load beside them.
2. *Workers that can stay*: such a ring, in which free devices replace the lost ones. They fetch what their disks lack.
3. A *new ring* of free devices, each of which takes as many layers as fit: only those on its site's disk, or any.

Each way is sure to work, and none need be the best. So the result is an upper bound, or infinite.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise, product
from typing import Any, Final, NamedTuple

from simulations.peers.oracle.true_state import Ring, TrueState, devices_of, site_of
from simulations.peers.stand_ins import named
from simulations.peers.weights.world import blocks_of
from topology.errors import TopologyError
from topology.model import ModelSpec
from topology.plan import Shard, Stage
from topology.snapshot import Snapshot
from topology.step_cost import StageCost, stage_cost

#: A new stage takes at most this share of its device's free memory. The buffers of llama.cpp are known, and counted.
_SURE_SHARE, _SURE_SHARE_WITH_BUFFERS = 0.7, 0.95
#: A new stage has room for a text of at least so many tokens.
_MIN_CONTEXT: Final = 4096
#: With one of these constraints a job may not use every device. Only a like device of the same site replaces one.
_CONFINING: Final = frozenset(
    {"sites", "exclude_sites", "regions", "exclude_regions", "max_sites", "private", "trusted_only", "trusted_sites"}
    | {"vendors", "needs", "max_price_per_hour", "max_token_latency_ms", "max_first_token_ms", "min_tokens_per_s"}
)
#: With one of these its user has fixed the shape of its ring, so no new ring counts.
_SHAPING: Final = frozenset({"stages", "shards"})


class Demand(NamedTuple):
    """What a client at `site` waits for."""

    site: str
    #: The tokens so far of each open request of the job, all of which a ring may have to prefill first.
    texts: Sequence[int] = ()
    #: The tokens that other clients' requests still ask for. The client may have to queue behind them.
    queued_tokens: int = 0
    #: The tokens that the KV cache needs for the client's longest request.
    context: int = 0


class WayBack(NamedTuple):
    """A way in words, and the seconds until the client would have a token."""

    seconds: float
    words: str
    ring: Ring = ()
    is_loaded: bool = False


NO_WAY: Final = WayBack(math.inf, "no way")


class StageCosts(dict[Stage, StageCost | None]):
    """What the simulated workers of each stage of a `model` take; None if one of its devices cannot compute it.

    `snapshot` has the true devices, and the links between the shards of any stage.
    """

    def __init__(self, snapshot: Snapshot, model: ModelSpec) -> None:
        super().__init__()
        self.model = model
        self._snapshot = snapshot

    def __missing__(self, stage: Stage) -> StageCost | None:
        try:
            self[stage] = stage_cost(self._snapshot, self.model, stage)
        except TopologyError:
            self[stage] = None
        return self[stage]


class WaysBack:
    """The ways of a job with these `constraints`, which has had these `rings`, each with room for so many tokens."""

    def __init__(
        self, state: TrueState, costs: StageCosts, rings: Mapping[Ring, int], constraints: Mapping[str, Any]
    ) -> None:
        assert state.mesh.world.weights is not None
        self._state = state
        self._world = state.mesh.world.weights
        self._costs = costs
        self._model = costs.model
        self._files = named(self._world.models, costs.model.name)
        self._rings = rings
        self._may_move = _CONFINING.isdisjoint(constraints)
        self._may_unshard = "shards" not in constraints
        self._may_reshape = self._may_move and _SHAPING.isdisjoint(constraints)

    def quickest(self, demand: Demand) -> WayBack:
        """The quickest of the three ways; one of infinite time if none is sure."""
        state, context = self._state, max(_MIN_CONTEXT, demand.context)
        entries = state.entries(demand.site)
        reached = [key for key in state.free_bytes if any(state.route(entry, site_of(key)) for entry in entries)]
        devices = [key for key in reached if site_of(key) not in state.drained]
        known = [ring for ring, room in self._rings.items() if room >= demand.context]
        rings = [self._with_lost_replaced(ring, devices, context) for ring in known]
        if self._may_reshape:
            usable = [key for key in devices if site_of(key) not in state.closed]
            sites = dict.fromkeys(map(site_of, usable))
            groups = [usable, *([key for key in usable if site_of(key) == site] for site in sites)]
            rings += (self._new_ring(some, context, fetches) for some, fetches in product(groups, (False, True)))
        ways = [way for ring in dict.fromkeys(rings) if ring and (way := self.along(ring, demand)).seconds < math.inf]
        loads = [{shard.key for _, shard in self._unloaded(way.ring)} for way in ways]
        leaving = (ring for ring in known if any(devices_of(ring).isdisjoint(each) for each in loads))
        ways += (self.along(ring, demand) for ring in leaving if not any(self._unloaded(ring)))
        return min(ways, key=lambda way: way.seconds, default=NO_WAY)

    def along(self, ring: Ring, demand: Demand) -> WayBack:
        """The way that ends with this ring; of infinite time if the ring cannot serve."""
        stays = [self._is_loaded(stage, shard) for stage in ring for shard in stage.shards]
        way = "the loaded ring" if all(stays) else "the workers that can stay" if any(stays) else "a load from disk"
        devices = ", ".join(shard.key for stage in ring for shard in stage.shards)
        seconds = self._load_s(ring) + self.prefill_s(ring, demand) if self.has_room(ring) else math.inf
        is_served = self._passes(ring, demand) is not None
        return WayBack(seconds if is_served else math.inf, f"{way} on {devices}", ring, all(stays))

    def has_room(self, ring: Ring) -> bool:
        """Whether a ring's devices work, and other jobs leave the memory for the shards that it has yet to load."""
        state = self._state
        return devices_of(ring) <= state.free_bytes.keys() and all(
            shard.site not in state.closed and state.free_bytes[shard.key] >= shard.memory_bytes
            for _, shard in self._unloaded(ring)
        )

    # -- the first two ways

    def _with_lost_replaced(self, ring: Ring, devices: Sequence[str], context: int) -> Ring:
        """A ring with each device that is not among `devices` replaced by one that is; empty if that fails."""
        stages: list[Stage] = []
        for stage in ring:
            used = devices_of((*ring, *stages))
            free = [key for key in devices if key not in used]
            mended = self._mended(stage, devices, free, context)
            options = [mended] if mended else list(self._elsewhere(stage, free, context))
            if not options:
                return ()
            stages.append(min(options, key=lambda each: self._load_s((each,))))
        return tuple(stages)

    def _mended(self, stage: Stage, devices: Sequence[str], free: Sequence[str], context: int) -> Stage | None:
        """A stage whose shards stay if they are among `devices`, and else get `free` ones; None if that fails."""
        shards: list[Shard] = []
        for shard in stage.shards:
            same = self._placed(stage, shard, shard.key, context) if shard.key in devices else None
            taken = {each.key for each in shards}
            others = (key for key in free if key not in taken and self._may_replace(stage, shard, key))
            places = [same] if same else [*filter(None, (self._placed(stage, shard, key, context) for key in others))]
            if not places:
                return None
            shards.append(min(places, key=lambda place: self._fetch_s(place.site, range(stage.start, stage.end))))
        return replace(stage, shards=tuple(shards))

    def _elsewhere(self, stage: Stage, free: Sequence[str], context: int) -> Iterator[Stage]:
        """Yield a stage of several shards on the `free` devices of each site, and a GPU group on each single device."""
        if not self._may_move or len(stage.shards) == 1:
            return
        for site in dict.fromkeys(map(site_of, free)):
            keys = (key for key in free if site_of(key) == site)
            placed = (self._placed(stage, shard, key, context) for shard, key in zip(stage.shards, keys, strict=False))
            moved = replace(stage, shards=tuple(filter(None, placed)))
            if len(moved.shards) == len(stage.shards) and self._are_alike(devices_of((moved,))) and self._costs[moved]:
                yield moved
        for key in free if stage.is_group and self._may_unshard else ():
            whole = self._stage(key, stage.start, context, stage.rank0, range(stage.start, stage.end))
            if whole and whole.end == stage.end:
                yield whole

    def _may_replace(self, stage: Stage, shard: Shard, device: str) -> bool:
        """Whether a device may take a shard's place. The shards of one stage need the links that they had."""
        if stage.is_group or not self._may_move:
            return site_of(device) == shard.site and self._are_alike({device, shard.key})
        return len(stage.shards) == 1 or site_of(device) == shard.site

    def _are_alike(self, devices: Collection[str]) -> bool:
        sites = self._state.mesh.floor.sites.values()
        chosen = (each for site in sites for each in site.devices if f"{site.name}/{each.name}" in devices)
        return len({(each.kind, each.vendor, each.memory_bytes) for each in chosen}) == 1

    def _placed(self, stage: Stage, shard: Shard, device: str, context: int) -> Shard | None:
        """A shard on a device, with as much memory as it had or as is sure to do; None if neither fits."""
        site, name = device.split("/")
        placed = replace(shard, site=site, device=name)
        if device == shard.key and self._is_loaded(stage, shard):
            return shard
        if site in self._state.closed or (not stage.is_group and self._costs[replace(stage, shards=(placed,))] is None):
            return None
        if self._state.free_bytes[device] >= shard.memory_bytes:
            return placed
        is_whole = len(stage.shards) == 1 and not shard.host_experts
        longest = self._stage(device, stage.start, context, shard, range(stage.start, stage.end)) if is_whole else None
        return longest.rank0 if longest and longest.end == stage.end else None

    def _is_loaded(self, stage: Stage, shard: Shard) -> bool:
        """Whether a worker has a shard's weights. That of a GPU group is lost with any of its GPUs."""
        workers = stage.shards if stage.is_group else (shard,)
        wanted = stage.start, stage.end, {(each.key, each.columns) for each in workers}
        held = self._state.loaded.get(shard.key, ())
        return any((each.start, each.end, {(own.key, own.columns) for own in each.shards}) == wanted for each in held)

    def _unloaded(self, ring: Ring) -> Iterator[tuple[Stage, Shard]]:
        return ((stage, shard) for stage in ring for shard in stage.shards if not self._is_loaded(stage, shard))

    # -- the third way

    def _new_ring(self, devices: Sequence[str], context: int, fetches: bool) -> Ring:
        """A ring of some of these devices; empty if they do not hold the model, or their disks unless it `fetches`."""
        stages: list[Stage] = []
        left, served, layers = list(devices), [*self._rings][-1][0].rank0, range(self._model.layers)
        at_hand = {site: layers if fetches else self._on_disk(site, layers) for site in set(map(site_of, devices))}
        while (start := stages[-1].end if stages else 0) < self._model.layers:
            possible = filter(None, (self._stage(key, start, context, served, at_hand[site_of(key)]) for key in left))
            if (longest := max(possible, key=lambda stage: stage.end, default=None)) is None:
                return ()
            stages.append(longest)
            left.remove(longest.rank0.key)
        return tuple(stages)

    def _stage(self, device: str, start: int, context: int, like: Shard, layers: Sequence[int]) -> Stage | None:
        """The longest stage of `layers`, from `start` and in the format of `like`, that is sure to fit a device."""
        model, free_bytes = self._model, self._state.free_bytes[device]
        if (form := model.format(like.held)) is None:
            share, fixed_bytes, head_bytes = _SURE_SHARE, 2 * model.embedding_bytes, 0
            layer_bytes = model.layer_bytes + context * model.kv_bytes_per_token(1)
        else:
            share, head_bytes = _SURE_SHARE_WITH_BUFFERS, form.head_bytes
            fixed_bytes = form.stage_bytes + (0 if start else form.embedding_bytes)
            cache_bytes = context * model.kv_bytes_per_token(1) // model.element_bytes * form.cached_bytes
            layer_bytes = form.layer_bytes + cache_bytes

        def needed_bytes(end: int) -> int:
            return math.ceil((fixed_bytes + (end - start) * layer_bytes + head_bytes * (end == model.layers)) / share)

        end = start
        while end in layers and needed_bytes(end + 1) <= free_bytes:
            end += 1
        shard = Shard(
            site=site_of(device),
            device=device.partition("/")[2],
            kv_heads=(0, model.kv_heads),
            columns=(0, model.intermediate),
            vocabulary=(0, model.vocab * (end == model.layers)),
            memory_bytes=needed_bytes(end),
            dtype=like.dtype,
            backend=like.backend,
            format=like.format,
        )
        stage = Stage(start, end, (shard,))
        return stage if end > start and self._costs[stage] is not None else None

    # -- the time of a way

    def _load_s(self, ring: Ring) -> float:
        """The time to fetch a ring's missing layers, and to load them."""
        missing: dict[str, set[int]] = {}
        read_bytes: Counter[str] = Counter()
        for stage, shard in self._unloaded(ring):
            layers = range(stage.start, stage.end)
            missing.setdefault(shard.site, set()).update(layers)
            read_bytes[shard.site] += self._size_bytes(layers) // len(stage.shards)
        fetch_s = sum(self._fetch_s(site, sorted(layers)) for site, layers in missing.items())
        return fetch_s + max(read_bytes.values(), default=0) / self._state.mesh.floor.read_bytes_per_s

    def prefill_s(self, ring: Ring, demand: Demand) -> float:
        """The time from a ring's load to the client's next token; 0 if the ring cannot serve the client."""
        if (hops := self._passes(ring, demand)) is None:
            return 0.0
        prefill_s = sum(self._pass_s(ring, hops, tokens, 0) for tokens in demand.texts)
        return prefill_s + demand.queued_tokens * self._pass_s(ring, hops, 1, max(demand.texts, default=0))

    def _passes(self, ring: Ring, demand: Demand) -> list[tuple[str, str]] | None:
        """The hops from a peer of the client around a ring; None if one has no route, or a stage cannot compute."""
        state, sites = self._state, [stage.rank0.site for stage in ring]
        inner = ((stage.rank0.site, shard.site) for stage in ring for shard in stage.shards)
        if any(self._costs[stage] is None for stage in ring) or not all(state.route(*pair) for pair in inner):
            return None
        paths = (list(pairwise([entry, *sites, sites[0]])) for entry in state.entries(demand.site))
        return next((hops for hops in paths if all(state.route(*hop) for hop in hops)), None)

    def _pass_s(self, ring: Ring, hops: Sequence[tuple[str, str]], tokens: int, cached: int) -> float:
        """The time in which some tokens pass all stages, one stage after the other."""
        slowdowns = self._state.mesh.floor.slowdowns
        compute_s = sum(
            sum(cost.step([(tokens, cached)], 1)) * max(slowdowns.get(shard.key, 1.0) for shard in stage.shards)
            for stage in ring
            if (cost := self._costs[stage]) is not None
        )
        sizes_bytes = [0, *[tokens * self._model.activation_bytes] * (len(ring) - 1), 0]
        return compute_s + sum(self._state.travel_s(*hop, size) for hop, size in zip(hops, sizes_bytes, strict=True))

    def _fetch_s(self, site: str, layers: Sequence[int]) -> float:
        """The time to fetch those of some layers that a site lacks, one by one, each from its best source."""
        world, state = self._world, self._state
        missing = sorted(set(layers).difference(self._on_disk(site, layers)))
        if not missing:
            return 0.0
        if state.mesh.sites[site].disk.full or 2 * self._size_bytes(missing) > world.space(site).free:
            return math.inf
        rates = dict.fromkeys(missing, world.hub_bandwidth(site) if self._files.is_at_hub else 0.0)
        for source in (each for each in state.sites if len(state.route(each, site)) == 2):
            rate = min(world.bandwidth(source, site), state.mesh.network.direct_path(source, site).bytes_per_s)
            rates |= {layer: max(rate, rates[layer]) for layer in self._on_disk(source, missing)}
        return sum(self._size_bytes([layer]) / rate if rate else math.inf for layer, rate in rates.items())

    def _on_disk(self, site: str, layers: Sequence[int]) -> list[int]:
        return [layer for layer in layers if self._world.disks[site].has_layers([self._files.layers[layer]])]

    def _size_bytes(self, layers: Sequence[int]) -> int:
        return self._world.size_bytes(blocks_of(self._files.layers[layer] for layer in layers))
