"""Which devices form a GPU group, and what its sums cost. Pure.

A *GPU group* is a stage of like GPUs of one machine in one worker, where llama.cpp itself splits each layer and sums
the parts. Other stages of several devices have a worker for each shard, and those of llama.cpp sum on the host.

Devices form a group if all of this holds:

1. Their site gives them one `GpuGroup` name, and none of them keeps experts in host memory.
2. llama.cpp can split the model's architecture, and each GPU gets some of the KV heads.
3. The stage is the whole model, or the site's build of llama.cpp can cut a group's graph. A draft head that reads
   inner layers needs that too.
4. An equal share fits on each GPU, because llama.cpp splits evenly.
5. The stage has no draft head that llama.cpp cannot compute in a group.

A group is always preferred to shards on the same devices. A job does without groups once one of its own has failed
(`mesh.daemon.owner.crashes`).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from topology.model import DTYPE_BYTES, MAX_GROUP, ModelSpec
from topology.network.nodes import Node

#: One after attention, and one after the MLP.
SUMS_PER_LAYER: Final = 2


def forms_group(nodes: Sequence[Node], *, is_whole: bool = True) -> bool:
    """Rules 1 to 3 for a stage on these devices, which `is_whole` model or a part of it."""
    first = nodes[0]
    if first.group is None or not 1 < len(nodes) <= MAX_GROUP:
        return False
    return all(
        node.group is not None
        and (node.site, node.group.name, node.dtype) == (first.site, first.group.name, first.dtype)
        and (is_whole or node.group.takes_stages)
        and node.sharding is not None
        and node.sharding.splits_attention(len(nodes))
        for node in nodes
    )


def sums_s(model: ModelSpec, nodes: Sequence[Node], tokens: int = 1) -> float:
    """The seconds that a group's all-reduces take in one layer, for a batch of `tokens`."""
    size_bytes = tokens * model.hidden * DTYPE_BYTES["float32"]
    return SUMS_PER_LAYER * max(node.group.all_reduce_s(len(nodes), size_bytes) for node in nodes if node.group)
