"""Bytes of weights and of the KV cache for a shard's share. The planner and the workers use the same functions.

Arguments are numbers of query heads, KV heads, MLP columns and rows of the head.
"""

from __future__ import annotations

import math
from functools import lru_cache
from itertools import repeat
from operator import add, mul
from typing import NamedTuple

from topology.model import HEAD_POSITIONS, ModelSpec, Sharding

#: A shard's ranges of the model's KV heads, query heads and MLP columns. Those of llama.cpp may be fractional.
Spans = tuple[tuple[float, float], ...]


class Share(NamedTuple):
    """What a shard of PyTorch holds of each layer."""

    heads: int
    kv_heads: int
    columns: int
    rank0: bool = True

    @classmethod
    def whole(cls, model: ModelSpec) -> Share:
        """The share of a stage on one device."""
        return cls(model.heads, model.kv_heads, model.intermediate)


def attention_bytes(model: ModelSpec, kv_heads: float, heads: float | None = None) -> int:
    """Weight bytes of one layer's q, k, v and o for `kv_heads` and `heads` (None: all their query heads)."""
    count = kv_heads * model.heads // model.kv_heads if heads is None else heads
    matrices, more = 2 * model.hidden * model.head_dim, model.besides
    elements = count * (matrices + more.by_head) + kv_heads * (matrices + more.by_kv_head)
    return math.ceil(elements * model.weight_bytes)


def mlp_bytes(model: ModelSpec, columns: float) -> int:
    """Weight bytes of one layer's gate, up and down projections for `columns` MLP columns."""
    more = model.besides
    return math.ceil((more.mlp_matrices * model.hidden + more.by_column) * columns * model.weight_bytes)


def rescaled(model: ModelSpec, sharding: Sharding, kv_heads: tuple[int, int], columns: tuple[int, int]) -> Spans:
    """Convert the ranges of a shard of llama.cpp from the totals of `sharding` to those of the model."""
    scales = (
        (kv_heads, model.kv_heads / sharding.kv_heads),
        (kv_heads, model.heads / sharding.kv_heads),
        (columns, model.intermediate / sharding.columns),
    )
    return tuple((start * scale, stop * scale) for (start, stop), scale in scales)


def common_spans(one: Spans, other: Spans) -> Spans:
    """The ranges that two shards both hold. An empty one may end before it starts."""
    return tuple((max(a[0], b[0]), min(a[1], b[1])) for a, b in zip(one, other, strict=True))


def spanned_bytes(model: ModelSpec, spans: Spans) -> int:
    """Weight bytes of one layer within these ranges."""
    kv_heads, heads, columns = (max(stop - start, 0) for start, stop in spans)
    return attention_bytes(model, kv_heads, heads) + mlp_bytes(model, columns)


def mlp_read_bytes(model: ModelSpec, columns: int) -> int:
    """MLP weight bytes of one layer that a token reads. In a mixture of experts, only the routed experts count."""
    return math.ceil(mlp_bytes(model, columns) * model.active)


def kv_bytes(model: ModelSpec, kv_heads: int, tokens: int) -> int:
    """KV cache bytes of a typical layer for `kv_heads` and `tokens`. Sliding-window layers also keep every token."""
    return 2 * kv_heads * model.head_dim * model.element_bytes * tokens


def head_kv_bytes(model: ModelSpec, tokens: int) -> int:
    """Bytes of the KV cache of the model's draft head in PyTorch, which copies it to extend it; 0 without a head."""
    return 0 if model.head is None else 2 * model.head.cache_width * model.element_bytes * (tokens + HEAD_POSITIONS)


def uncut_bytes(model: ModelSpec, *, rank0: bool) -> int:
    """Weight bytes of one layer that are not split: norms on every shard, biases of all-reduced outputs on
    rank 0 only.
    """
    more = model.besides
    return math.ceil((more.whole + (more.rank0 if rank0 else 0)) * model.weight_bytes)


def layer_bytes(model: ModelSpec, *, heads: int, kv_heads: int, columns: int, rank0: bool) -> int:
    """Weight bytes of a shard's part of the largest layer."""
    cut = attention_bytes(model, kv_heads, heads) + mlp_bytes(model, columns)
    return cut + uncut_bytes(model, rank0=rank0)


def weights_by_layer(model: ModelSpec, share: Share) -> list[int]:
    """Weight bytes of a shard's part of each layer."""
    if (table := model.unequal_weights) is None:
        largest = layer_bytes(model, **share._asdict())
        if not model.packed:
            return [largest] * model.layers
        whole = model.layer_bytes
        return [-(-size * largest // whole) for size in model.bytes_by_layer]
    attention = attention_bytes(model, share.kv_heads, share.heads) / max(attention_bytes(model, model.kv_heads), 1)
    elements = table.of_shard(attention, share.columns / model.intermediate)
    if model.packed:
        layers = zip(model.bytes_by_layer, elements, table.total, strict=True)
        return [math.ceil(size * (held / max(total, 1))) for size, held, total in layers]
    return list(map(math.ceil, map(mul, elements, repeat(model.weight_bytes))))


def kv_by_layer(model: ModelSpec, kv_heads: int, context: int, requests: int) -> list[int]:
    """KV cache bytes of each layer for `kv_heads`, with `requests` sequences of `context` tokens."""
    if model.unequal_caches is None and model.windows is None:
        return [kv_bytes(model, kv_heads, context * requests)] * model.layers
    element_bytes = model.element_bytes * kv_heads / model.kv_heads
    return [math.ceil(elements * element_bytes) for elements in cached_elements(model, context, requests)]


def cached_elements(model: ModelSpec, context: int, requests: int) -> list[int]:
    """The elements of each layer's KV cache, with `requests` sequences of `context` tokens."""
    table, windows = model.unequal_caches, model.windows
    widths = (2 * model.kv_heads * model.head_dim,) * model.layers if table is None else table.widths
    positions = context * (model.state_slots(requests) if table is not None and table.is_per_slot else requests)
    if windows is None:
        return [width * positions for width in widths]
    forgotten = positions - windows.positions(context, requests)
    return [width * positions - sliding * forgotten for width, sliding in zip(widths, windows.widths, strict=True)]


def states_by_layer(model: ModelSpec, requests: int) -> list[int]:
    """Bytes of each layer's recurrent states and their snapshots, on each shard, for a concurrency of `requests`."""
    slots = model.state_slots(requests)
    if (table := model.unequal_caches) is None:
        return [model.state_bytes * slots] * model.layers
    return [size * slots for size in table.state_bytes]


@lru_cache(maxsize=1024)  # the search asks for the same shares again and again
def memory_by_layer(model: ModelSpec, share: Share, context: int, requests: int) -> tuple[int, ...]:
    """Bytes of a shard's part of each layer, with its KV cache and its recurrent states."""
    caches = map(
        add, kv_by_layer(model, share.kv_heads, context, requests), states_by_layer(model, requests), strict=True
    )
    return tuple(map(add, weights_by_layer(model, share), caches, strict=True))


def end_bytes(model: ModelSpec, rows: int, *, rank0: bool, first: bool, last: bool) -> int:
    """A shard's weight bytes outside the layers: embedding and draft model, final norm, and `rows` of the LM head.

    Rank 0 of the first stage holds the embedding, the draft model and the vision encoder. A tied head on that shard
    takes no extra memory. Rank 0 of the last stage holds the model's draft head, which needs the embedding too.
    """
    embeds = first and rank0
    size = model.embedding_bytes + model.beside_bytes + model.vision_bytes if embeds else 0
    if first:
        size += math.ceil(model.besides.start * model.end_weight_bytes)
    if last:
        size += math.ceil(model.besides.end * model.end_weight_bytes)
        if not (embeds and model.tied_embeddings):
            size += rows * model.row_bytes
        if rank0 and model.head is not None:
            size += model.head.elements * model.element_bytes
            size += 0 if first or model.tied_embeddings else model.embedding_bytes
    return size
