"""The time of any batch on a stage of a plan, by the planner's cost model (`topology.cost.batch`)."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from topology.cost.batch import StageCost, StepTime, row_cost
from topology.cost.computing import PREFILL_TOKENS
from topology.cost.kernels import attended
from topology.cost.stage import Fit, placed, slowest_path
from topology.errors import TopologyError
from topology.model import ModelSpec
from topology.network.network_model import NetworkModel, Node
from topology.network.nodes import node_of
from topology.network.paths import paths_between
from topology.offload import OffloadCost
from topology.plan import Shard, Stage
from topology.search.host_experts import offload_cost
from topology.slots import device_of
from topology.snapshot import Snapshot

__all__ = ["StageCost", "StepTime", "stage_cost"]

#: Memory that holds any stage.
_AMPLE_BYTES: Final = 2**56


def stage_cost(snapshot: Snapshot, model: ModelSpec, stage: Stage) -> StageCost:
    """Price a stage on the snapshot's devices, whatever memory they have free. `model` is that of the stage's plan.

    Raises TopologyError if the snapshot lacks one of the devices, or its backend.
    """
    nodes = tuple(_node(snapshot, model, shard, shard.device) for shard in stage.shards)
    sites = sorted({node.site for node in nodes})
    network = NetworkModel({}, paths_between(snapshot, sites, True, []), ())
    ranges = [(shard.query_heads(model), shard.kv_heads, shard.columns, shard.vocabulary) for shard in stage.shards]
    layers = stage.end - stage.start

    def priced(*, last: bool) -> Fit:
        return placed(
            network, model, PREFILL_TOKENS, nodes, ranges, first=not stage.start, last=last, is_group=stage.is_group
        )

    whole = priced(last=stage.end >= model.layers)
    body = whole if stage.is_group else priced(last=False)
    rows = row_cost(model, PREFILL_TOKENS, whole, slowest_path(network, nodes).bandwidth)
    first_row_s = body.layer_s - attended(model, PREFILL_TOKENS / 2) * rows.position_s
    return StageCost(
        model=model,
        first_row=StepTime(layers * first_row_s, layers * body.layer_network_s + body.head_network_s),
        next_row=StepTime(layers * rows.next_row.compute_s, layers * rows.next_row.all_reduce_s),
        first_logits=StepTime(whole.head_s, whole.head_network_s - body.head_network_s),
        next_logits=rows.next_logits,
        position_s=layers * rows.position_s,
        score_s=layers * rows.score_s,
        experts_s=layers * rows.experts_s,
        offload=_offload(snapshot, model, stage.rank0, nodes[0]),
        waking_s=max(node.waking_s for node in nodes),
    )


def _node(snapshot: Snapshot, model: ModelSpec, shard: Shard, name: str) -> Node:
    """The device `name` of a shard's site, with the shard's format and memory for anything."""
    held = shard.held or model.dtype
    for site in (site for site in snapshot.sites if site.name == shard.site):
        for device in (device for device in site.devices if device.name == device_of(name)):
            ample = replace(device, memory_bytes=_AMPLE_BYTES, free_bytes=_AMPLE_BYTES)
            node = node_of(site, ample, model, reserve=False, notes=[], dtype=held)
            if node is not None:
                return node
    raise TopologyError(f"the snapshot has no device {shard.site}/{name} that computes in {held}")


def _offload(snapshot: Snapshot, model: ModelSpec, shard: Shard, gpu: Node) -> OffloadCost | None:
    """What a shard's experts in host memory cost; None without any."""
    if not shard.host_experts or gpu.format is None:
        return None
    host = _node(snapshot, model, shard, shard.host)
    return offload_cost(gpu, host, model, gpu.format).times(shard.host_bytes / gpu.format.expert_bytes)
