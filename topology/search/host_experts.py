"""Lets a GPU keep the experts of some layers in host memory, as llama.cpp's `--n-cpu-moe` does.

A token reads few of a layer's experts but all of its attention and KV cache. So where a mixture of experts does not fit
on a GPU, the experts are what costs least to leave to the CPU. Such a GPU becomes a larger node, and its host's CPU
loses the memory. A stage there leaves only those experts to the host that the GPU has no room for
(`topology.cost.whole_memory`).

llama.cpp keeps those experts in pinned memory, which cannot be swapped, and does not repack them for the CPU
(`make_cpu_buft_list`). The CPU's calibrated speeds still count: on one core of an EPYC with AVX-512, a native build
prefilled q4_k and q8_0 no slower without repacking, and decoded them at 0.96 of the rate or more.

The GPU also keeps the working memory for large prefill chunks, where those pay (`topology.offload`).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from topology.constraints import Constraints
from topology.cost import whole_stage
from topology.model import PREFILL_CHUNK, Format, ModelSpec
from topology.network.network_model import NetworkModel
from topology.network.nodes import Node, Offload
from topology.offload import LARGE_CHUNKS, OffloadCost
from topology.snapshot import Snapshot

#: A layer's hidden state goes to the host and back, with a wait for the GPU each time. An assumption.
TRANSFERS_S: Final = 60e-6
#: The bytes/s with which llama.cpp copies experts to the GPU. Pinned memory could fill PCIe 4.0 x16 with 25 GB/s, but
#: the one published rate of such a prefill (ik_llama.cpp's pull request 829) leaves room for no more than this.
BUS_BANDWIDTH: Final = 16e9
#: The share of a GPU that experts leave free for a longer default context (`topology.cache_size`).
CONTEXT_SHARE: Final = 0.05
#: The share of a GPU that large prefill chunks may take from the experts, and what they must gain over usual ones.
CHUNK_SHARE, CHUNK_GAIN = 0.1, 1.1
#: Covers the rounding between real bytes and those of the model's dtype.
_ROUNDING_BYTES: Final = 4096


def with_host_experts(
    network: NetworkModel, snapshot: Snapshot, model: ModelSpec, context: int, asked: Constraints
) -> NetworkModel:
    """A copy of the network in which each GPU too small for its share of the model offloads experts to host memory."""
    sites = {}
    for site in snapshot.sites:
        nodes = {node.name: node for node in network.nodes.get(site.name, ())}
        for name in sorted({device.host for device in site.devices} & nodes.keys()):
            form = nodes[name].format
            guests = [nodes[each.name] for each in site.devices if each.host == name and each.name in nodes]
            guests = [each for each in guests if each.format == form and each.name != name]
            if form is not None and form.expert_bytes and guests:
                nodes |= {each.name: each for each in _lent(nodes[name], guests, model, form, context, asked)}
        if usable := sorted((node for node in nodes.values() if node.usable_bytes > 0), key=lambda node: node.rank):
            sites[site.name] = tuple(usable)
    return replace(network, nodes=sites)


def _lent(  # noqa: PLR0917 - the devices, and what they are to hold
    host: Node, gpus: list[Node], model: ModelSpec, form: Format, context: int, requested: Constraints
) -> list[Node]:
    """Lend a host's memory to its GPUs for experts, and return the changed nodes.

    The model's layers and the host's memory are divided in proportion to the GPUs' own memory.
    """
    layer_bytes = whole_stage.memory_by_layer(model, form, context, requested.requests)
    experts = whole_stage.experts_by_layer(form, model.layers)
    tokens = context * requested.requests
    ends_bytes = whole_stage.fixed_bytes(model, form, first=True, last=True, tokens=tokens) + _ROUNDING_BYTES
    total = sum(each.usable_bytes for each in gpus)
    nodes, lent_bytes = [], 0
    for gpu in gpus:
        share = gpu.usable_bytes / total
        fixed_bytes = ends_bytes + whole_stage.scratch_bytes(model, form, gpu.kind, tokens, last=True)
        own_bytes = math.floor(gpu.usable_bytes * gpu.scale * (1 if requested.context else 1 - CONTEXT_SHARE))
        wanted = min(math.ceil(model.layers * share), model.layers)
        if fixed_bytes + sum(layer_bytes[_largest_run(layer_bytes, wanted)]) <= gpu.usable_bytes * gpu.scale:
            continue
        cost = offload_cost(gpu, host, model, form)
        rows = _prefill_rows(gpu, cost, model, requested, tokens)
        staging_bytes = whole_stage.offload_bytes(form, first=True)
        staging_bytes += whole_stage.large_chunk_bytes(model, form, rows, tokens)
        for layers in range(wanted, 0, -1):
            run = _largest_run(layer_bytes, layers)
            excess_bytes = fixed_bytes + staging_bytes + sum(layer_bytes[run]) - own_bytes
            gained_bytes, taken_bytes = _in_whole_layers(excess_bytes, experts)
            if excess_bytes <= sum(experts[run]) and taken_bytes <= host.usable_bytes * host.scale * share:
                break
        else:
            continue
        if excess_bytes > 0:
            lent_bytes += taken_bytes
            offload = Offload(host.name, own_bytes, cost, rows, cost.offload_rows)
            nodes.append(replace(gpu, usable_bytes=math.floor((own_bytes + gained_bytes) / gpu.scale), offload=offload))
    return [*nodes, replace(host, usable_bytes=host.usable_bytes - math.ceil(lent_bytes / host.scale))]


def _prefill_rows(gpu: Node, cost: OffloadCost, model: ModelSpec, requested: Constraints, tokens: int) -> int:
    """The largest prefill chunk that pays on a GPU that caches `tokens`, and fits its share; 0 for the usual one."""
    assert gpu.format is not None, "only llama.cpp keeps experts in host memory"
    for rows in LARGE_CHUNKS:
        pays = CHUNK_GAIN * cost.batch_s(rows) <= cost.prompt_s(rows, PREFILL_CHUNK)
        is_needed = rows // 2 < (requested.context or model.context)
        size_bytes = whole_stage.large_chunk_bytes(model, gpu.format, rows, tokens)
        if pays and is_needed and size_bytes <= CHUNK_SHARE * gpu.usable_bytes * gpu.scale:
            return rows
    return 0


def _largest_run(layer_bytes: Sequence[int], count: int) -> slice:
    """The `count` consecutive layers that take the most memory."""
    start = max(range(len(layer_bytes) - count + 1), key=lambda first: sum(layer_bytes[first : first + count]))
    return slice(start, start + count)


def _in_whole_layers(excess_bytes: int, experts: Sequence[int]) -> tuple[int, int]:
    """The bytes that a GPU gains if at least `excess_bytes` of experts leave it, and the most that its host then holds.

    A layer's experts leave together. If their sizes differ, the last ones to leave may overshoot by nearly a layer's.
    """
    largest = max(experts)
    if set(experts) <= {0, largest}:
        whole_bytes = math.ceil(excess_bytes / largest) * largest
        return whole_bytes, whole_bytes
    return excess_bytes, min(excess_bytes + largest, sum(experts))


def offload_cost(gpu: Node, host: Node, model: ModelSpec, form: Format) -> OffloadCost:
    """What a layer takes longer if its experts lie in host memory."""
    experts = sum(whole_stage.experts_by_layer(form, model.layers))
    # In bytes of the model's dtype, like the speeds.
    others = (sum(form.bytes_by_layer(model.layers)) - experts) * model.layer_bytes / form.layer_bytes
    read = max(model.layers * model.read_bytes - others, 0.0) * form.expert_bytes / max(experts, 1)
    every = form.expert_bytes * model.layer_bytes / form.layer_bytes
    byte_s = max(1 / host.speed - 1 / gpu.speed, 0.0)
    operation_s = max(1 / host.flops - 1 / gpu.flops, 0.0)
    return OffloadCost(
        row_s=TRANSFERS_S + read * byte_s,
        read_s=every * byte_s,
        compute_s=2 * read / model.weight_bytes * operation_s,
        copy_s=max(form.expert_bytes / BUS_BANDWIDTH, every / host.speed),
    )
