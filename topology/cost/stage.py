"""What a stage costs: seconds a token, seconds of prefill, bytes of memory. Pure arithmetic on measured figures.

A stage of n shards, with all-reduces after attention and after the MLP, takes for one layer and one token

    max over shards (attention bytes / speed) + max over shards (MLP bytes / speed) + 2 all-reduces + overhead

There are two maxima because every shard waits for the slowest at the all-reduce between them. A shard with one KV-head
group too many cannot make up for it with fewer MLP columns. `speed` is the roofline at a batch of one, min(memory
bandwidth, FLOP/s * bytes of a weight / 2). An all-reduce is a one-shot exchange: the slowest one-way latency in the
group, plus n-1 vectors through the narrowest path. The KV cache is read at half of the planned context, its mean while
it fills, or as far as the typical answer lies if that is farther. Prefill uses the same roofline, for `PREFILL_TOKENS`
tokens.

Shards of llama.cpp (`topology.cost.ggml_shards`) sum in float32, and have one all-reduce a layer if they replicate
attention. A GPU group (`topology.cost.gpu_groups`) has even shares, and sums at its own speed.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Final

from topology.cost.computing import PREFILL_TOKENS, overhead_s, prefill_s, sampling_s, sums_with_nccl
from topology.cost.ggml_shards import ShardedStage, cache_read_s, whole_prefill_s
from topology.cost.gpu_groups import forms_group, sums_s
from topology.cost.kernels import chunk_s, routing_s
from topology.cost.layer_room import LayerRoom, Place
from topology.cost.memory import activation_bytes, copies_bytes, ends_bytes
from topology.cost.shares import width
from topology.cost.stage_shares import stage_shares
from topology.cost.weights import (
    Share,
    Spans,
    attention_bytes,
    head_kv_bytes,
    kv_bytes,
    memory_by_layer,
    mlp_read_bytes,
    rescaled,
)
from topology.cost.whole_memory import WholeMemory, scaled_room, whole_memory
from topology.errors import TopologyError
from topology.model import DTYPE_BYTES, LOGIT_BYTES, Format, Fractions, ModelSpec, Sharding
from topology.network.network_model import NetworkModel, Node, Path
from topology.network.nodes import Offload

#: Bytes that the last stage sends to the first: a token id, not a hidden state. Measured with framing and encryption,
#: in a ring of three stages (`make bench`).
TOKEN_BYTES: Final = 62

#: What a stage takes to receive a batch from another stage and to send it on, beside the link and its own computing.
#: From `python -m benchmarks.jobs.truth`, with llama.cpp on two Skylake cores.
HOP_OVERHEAD_S: Final = 1e-3

#: How work is split within a group. "speed": minimum decode time, as far as memory allows; "prefill": minimum prefill
#: time (`topology.cost.stage_split`). "memory": in proportion to memory, for models that fit no other way. "roomy": as
#: "memory", with the largest device as rank 0.
POLICIES: Final = ("speed", "memory", "roomy")
#: The size of the cache of `Fit` results, which take a few kilobytes each.
REMEMBERED: Final = 16_384
#: A link with a shorter round trip is a cable. Its jitter is that of the peers' event loops, which answer the probes
#: and which an all-reduce does not pass.
WIRED_RTT_S: Final = 1.5e-3
#: On a longer link, so much of the jitter is theirs. Emulated links without any were measured to have 0.6 to 4 ms.
PEERS_JITTER_S: Final = 2e-3
#: The share of its computing time that a shard on a CPU loses to a later one, such as one that its daemon interrupts.
#: Where half a token of a 1.7B model took 107 ms, two equal shards took 130 ms on loopback, and waited 19 to 22 ms
#: beyond the time of emulated links.
LATE_SHARE: Final = 0.2


@dataclass(frozen=True, slots=True)
class Fit:
    """The cost of running one pipeline stage on a group of devices.

    It holds each shard's slice of the weights, the time and bytes per layer, and how many layers fit.
    """

    nodes: tuple[Node, ...]
    policy: str
    #: Empty for shards of llama.cpp.
    heads: tuple[tuple[int, int], ...]
    kv_heads: tuple[tuple[int, int], ...]
    columns: tuple[tuple[int, int], ...]
    vocabulary: tuple[tuple[int, int], ...]
    #: The room for layers with their KV caches, by shard. With experts in host memory, the GPU's own room follows.
    rooms: tuple[LayerRoom, ...]
    #: Embedding, LM head and activations, by shard.
    fixed_bytes: tuple[int, ...]
    #: The maximum number of layers that fit at the stage's `Place`.
    capacity: int
    #: Compute time per layer and token; `layer_network_s` is the time of its all-reduces.
    layer_s: float
    layer_network_s: float
    #: Compute time of the LM head, once per token on the last stage; `head_network_s` is the time of the
    #: collectives outside the layers.
    head_s: float
    head_network_s: float
    #: Like `layer_s`, for a prefill of `PREFILL_TOKENS` tokens.
    prefill_layer_s: float
    prefill_layer_network_s: float
    #: The cached positions that `layer_s` reads.
    positions: float
    #: The part of `prefill_layer_s` that each chunk of a prompt takes again (`topology.cost.prefill`).
    chunk_share: float = 0.0
    #: Whether the layers are alike, so that `capacity` of them fit from any start.
    is_even: bool = True
    #: Whether the devices are a GPU group (`topology.cost.gpu_groups`).
    is_group: bool = False
    #: Set if the stage's GPU keeps experts in host memory. The times include what that costs.
    offload: Offload | None = None

    @property
    def group_size(self) -> int:
        """The number of GPUs in the stage's GPU group, or 0 if each device has a worker of its own."""
        return len(self.nodes) if self.is_group else 0

    @property
    def sharding(self) -> Sharding | None:
        """How the stage is split if it has shards of llama.cpp; otherwise None."""
        return _sharding(self.nodes)

    @property
    def mean_layers(self) -> float:
        """How many of the model's mean layers fit. Stages that hold the model have as many together as it has."""
        room = self.rooms[0]
        return self.capacity if self.is_even else room.layers * room.free_bytes / room.sums[-1]

    def holds(self, start: int, count: int) -> bool:
        """Whether `count` layers from `start` fit."""
        if self.is_even:
            return count <= self.capacity
        return self.latest_end(start) >= start + count

    def latest_end(self, start: int) -> int:
        """The end of the longest run of layers from `start` that fits."""
        if len(self.rooms) == 1:
            return self.rooms[0].latest_end(start)
        return min(room.latest_end(start) for room in self.rooms)

    def earliest_start(self, end: int) -> int:
        """The start of the longest run of layers up to `end` that fits."""
        return max(room.earliest_start(end) for room in self.rooms)

    def spans(self, model: ModelSpec, rank: int) -> Spans:
        """A shard's ranges, as `topology.plan.Shard.spans` gives them."""
        if (sharding := self.sharding) is None:
            return self.kv_heads[rank], self.heads[rank], self.columns[rank]
        return rescaled(model, sharding, self.kv_heads[rank], self.columns[rank])


def fit(
    network: NetworkModel,
    model: ModelSpec,
    context: int,
    group: tuple[Node, ...],
    policy: str,
    *,
    first: bool,
    last: bool,
    requests: int = 1,
    layers: int = 0,
    start: int | None = None,
    running: Sequence[Spans] = (),
    runs_as_group: bool = False,
) -> Fit | None:
    """Split a stage's work over a group of devices and compute its cost.

    Returns None if there are too many devices, they cannot reach each other, or fewer than `layers` layers (at least
    one) fit. A llama.cpp device can be grouped only with others of its format, and a JAX device with none. Memory
    includes `requests` KV caches of `context` tokens. Shards of llama.cpp that are `running` keep their ranges of
    KV heads, columns and vocabulary, and are a GPU group only if the stage `runs_as_group`. `start` is the stage's
    first layer, if that is known. A GPU keeps as few experts in host memory as `layers` need; without `layers`, as many
    as it may.
    """
    nodes = tuple(sorted(group, key=lambda node: (-node.usable_bytes, node.rank))) if policy == "roomy" else group
    count = len(nodes)
    place = Place(first, last, start)
    positions = max(context / 2, network.answer_depth)
    form = next((node.format for node in nodes if node.format is not None), None)
    if form is not None and (sharding := _sharding(nodes)) is not None:
        stage = ShardedStage(model, form, sharding, beside(nodes), context, requests, positions, *place)
        has_taps = model.head is not None and bool(model.head.taps)
        may_group = (runs_as_group or not running) and forms_group(nodes, is_whole=first and last and not has_taps)
        may_group &= not last or model.head is None or model.head.runs_in_group
        grouped = _grouped(stage, nodes, policy, layers) if may_group else None
        if runs_as_group or (grouped is not None and policy == "speed"):
            return grouped
        # Uneven shards hold more on GPUs whose free memory differs.
        sharded = _sharded(network, stage, nodes, policy, layers, running=running)
        return max(filter(None, (grouped, sharded)), key=lambda each: each.capacity, default=None)
    if form is not None:
        memory = whole_memory(model, form, nodes[0], place, context=context, requests=requests, layers=layers)
        whole = _whole(model, form, context, nodes[0], policy, place=place, memory=memory, positions=positions)
        return whole if count == 1 and whole.capacity >= max(layers, 1) else None
    worst = collective_path(network, nodes)
    if count > model.heads or count > model.intermediate or not worst.reachable or shares_memory(nodes):
        return None
    # Rename nodes so that equal devices share a cache entry across sites. Unequal devices should get different names,
    # because nodes are hashed by name.
    alike = tuple(
        replace(
            node,
            site="away" if node.launch_s and node.site != nodes[0].site else "",
            name=f"{node.usable_bytes} {node.speed}",
            hardware="",
        )
        for node in beside(nodes)
    )
    found = _computed(model, context, alike, policy, place=place, requests=requests, layers=layers, positions=positions)
    return None if found is None else _with_collectives(found, model, context, nodes, worst, last=last)


def placed(
    network: NetworkModel,
    model: ModelSpec,
    context: int,
    nodes: tuple[Node, ...],
    ranges: Sequence[tuple[tuple[int, int], ...]],
    *,
    first: bool,
    last: bool,
    is_group: bool = False,
) -> Fit:
    """The cost of a stage whose shards have these `ranges` of query heads, KV heads, columns and vocabulary.

    Raises TopologyError if the devices cannot hold a layer together.
    """
    if nodes[0].format is not None:
        running = [spans[1:] for spans in ranges]
        cost = fit(
            network, model, context, nodes, "speed", first=first, last=last, running=running, runs_as_group=is_group
        )
    else:
        shares = tuple(zip(*ranges, strict=True))
        cost = _computed(
            model,
            context,
            beside(nodes),
            "speed",
            place=Place(first, last),
            requests=1,
            layers=0,
            positions=context / 2,
            given=shares,
        )
        cost = cost and _with_collectives(cost, model, context, nodes, collective_path(network, nodes), last=last)
    if cost is None:
        raise TopologyError(f"{', '.join(node.key for node in nodes)} cannot hold a stage together")
    return cost


def _with_collectives(
    cost: Fit, model: ModelSpec, context: int, nodes: tuple[Node, ...], worst: Path, *, last: bool
) -> Fit:
    """Add the time of PyTorch's collectives over the group's `worst` path to the cost of its computation."""
    count = len(nodes)
    linked = replace(
        cost,
        nodes=nodes,
        layer_network_s=2 * _all_reduce_s(worst, count, model.hidden_bytes),
        head_network_s=worst.transfer_s(model.vocab * LOGIT_BYTES) if last and count > 1 else 0.0,
        prefill_layer_network_s=2 * _all_reduce_s(worst, count, min(PREFILL_TOKENS, context) * model.hidden_bytes),
    )
    return _with_late_shards(linked)


def _with_late_shards(cost: Fit) -> Fit:
    """Add the wait for the later shard to the all-reduces of CPUs, no two of which keep the same pace.

    For PyTorch within a site, the site's latency includes that wait (`mesh.devices.exchange`).
    """
    is_included = cost.sharding is None and len({node.site for node in cost.nodes}) == 1
    if is_included or all(node.kind != "cpu" for node in cost.nodes):
        return cost
    return replace(
        cost,
        layer_network_s=cost.layer_network_s + LATE_SHARE * cost.layer_s,
        prefill_layer_network_s=cost.prefill_layer_network_s + LATE_SHARE * cost.layer_s,
    )


@lru_cache(maxsize=REMEMBERED)
def _computed(
    model: ModelSpec,
    context: int,
    busy: tuple[Node, ...],
    policy: str,
    *,
    place: Place,
    requests: int,
    layers: int,
    positions: float,
    given: tuple[tuple[tuple[int, int], ...], ...] = (),
) -> Fit | None:
    """Compute the part of a stage's cost (`fit`) that does not depend on network links.

    Cached, because devices rarely change between plans. Shares that are `given` replace those of the policy.
    """
    first, last, _ = place
    copies = (copies_bytes(model, node.kind, model.kv_heads, context * requests) for node in busy)
    rest = tuple(
        replace(node, usable_bytes=max(node.usable_bytes - size, 1)) if size else node
        for node, size in zip(busy, copies, strict=True)
    )
    shares = given or stage_shares(
        model, context, rest, policy, first=first, last=last, requests=requests, layers=place.run(layers, model.layers)
    )
    if shares is None:
        return None
    heads, kv_heads, columns, vocabulary = shares
    layer_bytes = (
        memory_by_layer(model, Share(width(q), width(g), width(c), rank0=rank == 0), context, requests)
        for rank, (q, g, c) in enumerate(zip(heads, kv_heads, columns, strict=True))
    )
    fixed_bytes = tuple(
        ends_bytes(model, rank, width(rows), first=first, last=last)
        + activation_bytes(model, width(g), width(c), context, width(q))
        + copies_bytes(model, busy[rank].kind, width(g), context * requests)
        + (head_kv_bytes(model, context * requests) if last and not rank else 0)
        for rank, (rows, q, g, c) in enumerate(zip(vocabulary, heads, kv_heads, columns, strict=True))
    )
    rooms = tuple(
        LayerRoom.of(node.usable_bytes - fixed, sizes)
        for node, fixed, sizes in zip(busy, fixed_bytes, layer_bytes, strict=True)
    )
    capacity = min(room.capacity(place) for room in rooms)
    if capacity < max(layers, 1):
        return None
    ranks = range(len(busy))
    cached = [kv_bytes(model, width(g), context) * (positions / context) for g in kv_heads]
    read = [attention_bytes(model, width(g), width(q)) for g, q in zip(kv_heads, heads, strict=True)]
    attention_s = max((read[i] + cached[i]) / busy[i].speed for i in ranks)
    mlp_s = max(mlp_read_bytes(model, width(columns[i])) / busy[i].speed for i in ranks)
    head_s = max(width(vocabulary[i]) * busy[i].row_s for i in ranks) + sampling_s(model, busy[0]) if last else 0.0
    tokens = min(PREFILL_TOKENS, context)
    fixed_s = overhead_s(busy, model.shared_read_bytes)
    return Fit(
        nodes=busy,
        policy=policy,
        heads=heads,
        kv_heads=kv_heads,
        columns=columns,
        vocabulary=vocabulary,
        rooms=rooms,
        is_even=all(room.is_even for room in rooms),
        fixed_bytes=fixed_bytes,
        capacity=capacity,
        layer_s=attention_s + mlp_s + fixed_s,
        layer_network_s=0.0,
        head_s=head_s,
        head_network_s=0.0,
        prefill_layer_s=fixed_s
        + max(prefill_s(model, busy[i], width(kv_heads[i]), 0, tokens, heads=width(heads[i])) for i in ranks)
        + max(prefill_s(model, busy[i], 0, width(columns[i]), tokens) for i in ranks),
        prefill_layer_network_s=0.0,
        positions=positions,
    )


def _whole(
    model: ModelSpec,
    form: Format,
    context: int,
    node: Node,
    policy: str,
    *,
    place: Place,
    memory: WholeMemory,
    positions: float,
) -> Fit:
    """Compute the cost of an unsharded stage that llama.cpp or JAX runs on one device."""
    last = place.last
    fixed, rooms, offload = memory
    fixed_s = overhead_s((node,)) + routing_s(model, node) + (offload.cost.row_s if offload else 0.0)
    prompt_s = fixed_s + whole_prefill_s(model, node, context)
    prompt_s += offload.cost.batch_s(min(PREFILL_TOKENS, context)) if offload else 0.0
    return Fit(
        nodes=(node,),
        policy=policy,
        heads=((0, model.heads),),
        kv_heads=((0, model.kv_heads),),
        columns=((0, model.intermediate),),
        vocabulary=((0, model.vocab if last else 0),),
        rooms=rooms,
        is_even=all(room.is_even for room in rooms),
        fixed_bytes=(fixed,),
        capacity=min(room.capacity(place) for room in rooms),
        layer_s=fixed_s + model.read_bytes / node.speed + cache_read_s(model, form, node, positions),
        layer_network_s=0.0,
        head_s=model.vocab * node.row_s + sampling_s(model, node) if last else 0.0,
        head_network_s=0.0,
        prefill_layer_s=prompt_s,
        prefill_layer_network_s=0.0,
        positions=positions,
        chunk_share=min(chunk_s(model, node) / prompt_s, 1.0),
        offload=offload,
    )


def _sharding(nodes: Sequence[Node]) -> Sharding | None:
    """How llama.cpp splits a stage over these devices; None unless they are several that all take its shards."""
    are_alike = len(nodes) > 1 and all(node.sharding and node.dtype == nodes[0].dtype for node in nodes)
    return nodes[0].sharding if are_alike else None


def _sharded(
    network: NetworkModel,
    stage: ShardedStage,
    nodes: tuple[Node, ...],
    policy: str,
    layers: int,
    *,
    running: Sequence[Spans],
) -> Fit | None:
    """Compute the cost of a stage that llama.cpp runs on several devices; None if they cannot hold it together."""
    model, busy, path = stage.model, stage.nodes, collective_path(network, nodes)
    held = tuple(zip(*running, strict=True))
    if not path.reachable or shares_memory(nodes) or (found := held or stage.split(policy, layers)) is None:
        return None
    parts = [stage.sharding.fractions(spans, model.vocab) for spans in zip(*found, strict=True)]
    cost = _without_sums(stage, nodes, policy, found, parts, overhead_s(busy, may_group=False))
    if cost.capacity < max(layers, 1):
        return None
    # A step begins with a small all-reduce, and then one of the embedding or a broadcast of the input.
    start_s = path.one_way_s + _all_reduce_s(path, len(nodes), model.hidden * DTYPE_BYTES["float32"])
    gather_s = path.transfer_s((model.vocab - width(cost.vocabulary[0])) * LOGIT_BYTES) if stage.last else 0.0
    linked = replace(
        cost,
        layer_network_s=all_reduces_s(network, model, nodes, may_group=False),
        head_network_s=start_s + gather_s,
        prefill_layer_network_s=all_reduces_s(
            network, model, nodes, min(PREFILL_TOKENS, stage.context), may_group=False
        ),
    )
    return _with_late_shards(linked)


def _grouped(stage: ShardedStage, nodes: tuple[Node, ...], policy: str, layers: int) -> Fit | None:
    """Compute the cost of a stage on a GPU group; None if it holds fewer than `layers`."""
    stage = replace(stage, is_group=True)
    held = [stage.form.in_group(len(nodes), is_tied=stage.model.tied_embeddings)] * len(nodes)
    cost = _without_sums(stage, nodes, policy, stage.even_split(), held, overhead_s(stage.nodes))
    if cost.capacity < max(layers, 1):
        return None
    prefill_sums_s = sums_s(stage.model, nodes, min(PREFILL_TOKENS, stage.context))
    return replace(cost, layer_network_s=sums_s(stage.model, nodes), prefill_layer_network_s=prefill_sums_s)


def _without_sums(  # noqa: PLR0917 - the two callers differ in each
    stage: ShardedStage,
    nodes: tuple[Node, ...],
    policy: str,
    split: Sequence[tuple[tuple[int, int], ...]],
    held: Sequence[Fractions],
    fixed_s: float,
) -> Fit:
    """The memory and the compute time of llama.cpp's shards, which compute their `split` and keep the parts `held`."""
    model, busy = stage.model, stage.nodes
    kv_heads, columns, vocabulary = split
    parts = [stage.sharding.fractions(spans, model.vocab) for spans in zip(*split, strict=True)]
    fixed = tuple(math.ceil(stage.fixed_bytes(part, rank) / nodes[0].scale) for rank, part in enumerate(held))
    rooms = tuple(map(scaled_room, nodes, fixed, map(stage.memory_by_layer, held), strict=True))
    rows_s = max(model.vocab * part.vocabulary * node.row_s for part, node in zip(held, busy, strict=True))
    return Fit(
        nodes=nodes,
        policy=policy,
        heads=(),
        kv_heads=kv_heads,
        columns=columns,
        vocabulary=vocabulary,
        rooms=rooms,
        is_even=all(room.is_even for room in rooms),
        fixed_bytes=fixed,
        capacity=min(room.capacity(Place(stage.first, stage.last, stage.start)) for room in rooms),
        layer_s=stage.layer_s(parts) + fixed_s,
        layer_network_s=0.0,
        head_s=rows_s + sampling_s(model, busy[0]) if stage.last else 0.0,
        head_network_s=0.0,
        prefill_layer_s=stage.layer_s(parts, prefill=True) + fixed_s,
        prefill_layer_network_s=0.0,
        positions=stage.positions,
        is_group=stage.is_group,
    )


def shares_memory(nodes: Sequence[Node]) -> bool:
    """Whether a CPU and an accelerator among the nodes read the same memory. Shards on both would read no faster."""
    sites = {node.site for node in nodes if node.shared_memory}
    return bool(sites) and any(node.kind == "cpu" and node.site in sites for node in nodes)


def beside(nodes: tuple[Node, ...]) -> tuple[Node, ...]:
    """Copies of the devices with their speeds reduced for contention with the others that are at the same site.

    Devices of sites on the same hardware take turns.
    """
    sites = Counter(node.site for node in nodes)
    processors = Counter(node.processor for node in nodes if node.hardware)
    return tuple(
        _slowed(
            node, node.together if sites[node.site] > 1 else 1.0, processors[node.processor] if node.hardware else 1
        )
        for node in nodes
    )


def _slowed(node: Node, together: float, turns: int) -> Node:
    if (factor := together * turns) == 1:
        return node
    layer_s = None if node.layer_s is None else node.layer_s * factor
    return replace(
        node, speed=node.speed / factor, flops=node.flops / turns, layer_s=layer_s, row_s=node.row_s * factor
    )


def slowest_path(network: NetworkModel, nodes: tuple[Node, ...]) -> Path:
    """The path that limits a collective among the nodes: the worst one-way latency and the least bandwidth.

    Inside a site only NCCL gets the bandwidth of the devices' link. Other sums pass the host.
    """
    if len(nodes) < 2:
        return Path(0.0, float("inf"), 0.0)
    sites = Counter(node.site for node in nodes)  # devices of a site share its paths, and there are many
    paths = [network.path(a, b) for a in sites for b in sites if a != b or sites[a] > 1]
    is_nccl = sums_with_nccl(nodes)
    bandwidth = min(path.bandwidth if is_nccl else path.host_sum_bandwidth or path.bandwidth for path in paths)
    if len(sites) == 1 and (is_nccl or paths[0].host_sum_bandwidth):
        bandwidth *= len(nodes) / 2  # each shard sums a slice, and so receives 2 (n - 1) / n vectors, not n - 1
    return Path(
        max(path.one_way_s for path in paths),
        bandwidth,
        max(path.rtt_s for path in paths),
        all(path.measured for path in paths),
    )


def collective_path(network: NetworkModel, nodes: tuple[Node, ...]) -> Path:
    """The path of a collective among the shards of a stage.

    A site's local latency is that of an all-reduce between two busy workers (`mesh.devices.exchange`): mostly the call,
    and the wait for the later shard. A group across sites pays that on top of its link.
    """
    worst = slowest_path(network, nodes)
    sites = {node.site for node in nodes}
    if len(sites) == 1 or not worst.reachable:
        return worst
    jittered_s = worst.one_way_s - PEERS_JITTER_S / 2 if worst.rtt_s >= WIRED_RTT_S else 0.0
    local_s = max(network.path(site, site).one_way_s for site in sites)
    return replace(worst, one_way_s=max(worst.rtt_s / 2, jittered_s) + local_s)


def all_reduces_s(
    network: NetworkModel, model: ModelSpec, nodes: tuple[Node, ...], tokens: int = 1, *, may_group: bool = True
) -> float:
    """Seconds of the all-reduces of one layer over a tensor-parallel group."""
    if may_group and forms_group(nodes):
        return sums_s(model, nodes, tokens)
    if (sharding := _sharding(nodes)) is not None:
        each_s = _all_reduce_s(
            collective_path(network, nodes), len(nodes), tokens * model.hidden * DTYPE_BYTES["float32"]
        )
        return sharding.all_reduces(len(nodes)) * each_s
    return 2 * _all_reduce_s(collective_path(network, nodes), len(nodes), tokens * model.hidden_bytes)


def _all_reduce_s(worst: Path, count: int, size_bytes: int) -> float:
    return worst.transfer_s((count - 1) * size_bytes) if count > 1 else 0.0
