"""The compute time of one device: decode, prefill, and the fixed overhead per layer."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

from topology.cost.gpu_groups import forms_group
from topology.cost.weights import attention_bytes, mlp_bytes, mlp_read_bytes
from topology.model import ModelSpec
from topology.network.nodes import GRAPH_KINDS, Node

#: Prompt length behind `Predicted.first_token_ms`.
PREFILL_TOKENS: Final = 512
#: The fixed time per layer (Python, dispatch, kernel launches) on devices without a measured `Node.layer_s`. Measured:
#: 200 us at best and 234 us in the median for a Llama layer of hidden size 32 (transformers 5, torch 2.13, one thread
#: of an AMD EPYC).
LAYER_OVERHEAD_S: Final = 200e-6
#: Sampling with top-k and top-p, for each logit: 0.3 ms at 152,000.
SAMPLING_S: Final = 2e-9


def overhead_s(nodes: Sequence[Node], read_bytes: float = 0.0, *, may_group: bool = True) -> float:
    """The fixed seconds per layer, independent of the shard's size, on the slowest of the nodes.

    Shards of a group run without captured graphs, so the host's time to launch kernels is added. With NCCL the host
    only queues the all-reduces, and so goes on launching while the GPUs read the layer's `read_bytes`. A GPU group
    (`topology.cost.gpu_groups`) adds nothing but its sums.
    """
    alone_s = max(LAYER_OVERHEAD_S if node.layer_s is None else node.layer_s for node in nodes)
    if len(nodes) == 1 or (may_group and forms_group(nodes)):
        return alone_s
    launch_s = max(node.launch_s for node in nodes)
    if launch_s and sums_with_nccl(nodes):
        launch_s -= read_bytes / sum(node.speed for node in nodes)
    return max(alone_s, launch_s)


def sums_with_nccl(nodes: Sequence[Node]) -> bool:
    """Whether these are PyTorch's shards on one vendor's GPUs at one site."""
    first = nodes[0]
    return first.kind in GRAPH_KINDS and all(
        (node.site, node.kind, node.format) == (first.site, first.kind, None) for node in nodes
    )


def sampling_s(model: ModelSpec, node: Node) -> float:
    """Seconds to sample a token. 0 for an uncalibrated device, where the error of `LAYER_OVERHEAD_S` would dwarf it."""
    return 0.0 if node.layer_s is None else SAMPLING_S * model.vocab


def decode_s(model: ModelSpec, speed: float) -> float:
    """Seconds to decode one token on a single device that holds the whole model and reads `speed` bytes/s."""
    return (model.layers * model.read_bytes + model.embedding_bytes) / speed


def prefill_s(
    model: ModelSpec, node: Node, kv_heads: int, columns: int, tokens: int, *, heads: int | None = None
) -> float:
    """Seconds to prefill `tokens` through a slice of one layer: the longer of compute and weight read time."""
    count = kv_heads * model.heads // model.kv_heads if heads is None else heads
    weights = attention_bytes(model, kv_heads, count) + mlp_bytes(model, columns)
    operations = attention_operations(model, kv_heads, count, tokens)
    operations += 2 * mlp_read_bytes(model, columns) / model.weight_bytes * tokens
    return max(operations / node.flops, weights / node.speed)


def least_prefill_s(model: ModelSpec, nodes: Sequence[Node], tokens: int) -> float:
    """A lower bound on the seconds in which these devices prefill `tokens`: all multiply weights at the same time."""
    operations = 2 * model.layers * model.read_bytes / model.weight_bytes * tokens
    return operations / sum(node.flops for node in nodes) if nodes else math.inf


def attention_operations(model: ModelSpec, kv_heads: int, heads: int, tokens: int) -> float:
    """Floating-point operations of the attention of one layer, over a prompt of `tokens`."""
    # Scores and their product with the values, over the lower triangle: 2 * 2 * T^2/2 operations a head element.
    scores = 2 * tokens**2 * heads * model.head_dim
    return 2 * attention_bytes(model, kv_heads, heads) / model.weight_bytes * tokens + scores
