"""Splits a stage of llama.cpp over several devices, and counts the bytes and the compute time of each shard.

Shares are cut in the units of the weight format (`topology.model.Sharding`). Every shard holds and computes the parts
of a layer that are not split.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from topology.cost import whole_stage
from topology.cost.computing import PREFILL_TOKENS
from topology.cost.kernels import attended, kernels_of, other_experts_s, reached_share, routing_s, score_s
from topology.cost.layer_room import Place
from topology.cost.shares import largest_remainder, ranges
from topology.cost.stage_split import StageDemand, share
from topology.cost.weights import attention_bytes, mlp_bytes, mlp_read_bytes
from topology.model import VOCABULARY_UNIT, WHOLE, Format, Fractions, ModelSpec, Sharding
from topology.network.nodes import Node

#: The least part of the MLP that a token is taken to read. `ModelSpec.active` counts weights, not quantised bytes.
_MIN_ACTIVE: Final = 0.01
#: What rounding up may add to the bytes of a layer, and to those of the rest of a shard.
_ROUNDING_BYTES: Final = 8

Spans = tuple[tuple[int, int], ...]


class LayerTimes(NamedTuple):
    """The seconds that one device takes for the parts of a whole layer."""

    attention_s: float
    mlp_s: float
    rest_s: float


@dataclass(frozen=True, slots=True)
class ShardedStage:
    """A stage in the format `form` on the devices `nodes`, with KV caches for `requests` times `context` tokens."""

    model: ModelSpec
    form: Format
    sharding: Sharding
    nodes: Sequence[Node]
    context: int
    requests: int
    #: The cached positions that a token reads.
    positions: float
    first: bool
    last: bool
    #: See `Place.start`.
    start: int | None = None
    #: Whether the devices are a GPU group, each of whose GPUs computes all of the shared experts.
    is_group: bool = False

    def split(self, policy: str, layers: int) -> tuple[Spans, Spans, Spans] | None:
        """The ranges of KV heads, MLP columns and vocabulary by shard; None if `layers` layers do not fit.

        The policies that go by memory give the fastest split that holds as many of the model's layers as any.
        """
        if policy not in ("speed", "prefill"):
            counts = range(1, self.model.layers + 1)
            layers = max(layers, bisect_left(counts, True, key=lambda n: share(self._demand(policy, n)) is None))
        found = share(self._demand(policy, layers))
        if found is None:
            return None
        sharding, count = self.sharding, len(self.nodes)
        kv_heads = ranges(found[0], sharding.kv_head_unit, sharding.kv_heads)
        return (
            kv_heads if sharding.splits_attention(count) else ((0, sharding.kv_heads),) * count,
            ranges(found[1], sharding.column_unit, sharding.columns),
            ranges(found[2], VOCABULARY_UNIT, self.model.vocab),
        )

    def even_split(self) -> tuple[Spans, Spans, Spans]:
        """The ranges of `split` for a GPU group. llama.cpp gives the larger shares to each GPU in turn."""
        sharding = self.sharding

        def evenly(total: int, unit: int) -> Spans:
            return ranges(largest_remainder(-(-total // unit), [1.0] * len(self.nodes)), unit, total)

        return (
            evenly(sharding.kv_heads, sharding.kv_head_unit),
            evenly(sharding.columns, sharding.column_unit),
            evenly(self.model.vocab if self.first or self.last else 0, VOCABULARY_UNIT),
        )

    def memory_by_layer(self, part: Fractions) -> tuple[int, ...]:
        """A shard's bytes for each layer."""
        return whole_stage.memory_by_layer(self.model, self.form, self.context, self.requests, part)

    def fixed_bytes(self, part: Fractions, rank: int) -> int:
        """A shard's bytes besides its layers."""
        is_whole = self.first and self.last
        margin = whole_stage.margin_bytes(self.model, self.form, self.context, self.requests, is_whole=is_whole)
        # Each GPU of a group reserves the scratch memory of the unsplit cache.
        scratch = whole_stage.scratch_bytes(
            self.model,
            self.form,
            self.nodes[rank].kind,
            self.context * self.requests,
            last=self.last and self.is_group,
            part=WHOLE if self.is_group else part,
        )
        return (
            margin
            + scratch
            + whole_stage.fixed_bytes(
                self.model,
                self.form,
                first=self.first,
                last=self.last,
                tokens=self.context * self.requests * self.is_group,
                part=part,
                rank0=rank == 0,
            )
        )

    def layer_s(self, parts: Sequence[Fractions], *, prefill: bool = False) -> float:
        """The compute seconds of a layer, in which every shard waits for the slowest at each all-reduce."""
        pairs = [(self._times(node, prefill=prefill), part) for node, part in zip(self.nodes, parts, strict=True)]
        before = [times.rest_s + times.attention_s * part.attention for times, part in pairs]
        after = [times.mlp_s * part.mlp for times, part in pairs]
        if self.sharding.splits_attention(len(self.nodes)):
            return max(before) + max(after)
        return max(a + b for a, b in zip(before, after, strict=True))

    def _times(self, node: Node, *, prefill: bool) -> LayerTimes:
        """Divide the time of an unsharded layer among its parts, by the bytes that a token reads of each."""
        model, form, sharding = self.model, self.form, self.sharding
        idle = form.layer_bytes * (1 - model.read_bytes / model.layer_bytes)
        repeated = form.shared_expert_bytes if self.is_group else 0
        mlp = max(sharding.mlp_bytes - idle - repeated, _MIN_ACTIVE * sharding.mlp_bytes, 1.0)
        rest = max(form.layer_bytes - sharding.attention_bytes - sharding.mlp_bytes, 0) + repeated
        if prefill:
            whole_s, cache_s = whole_prefill_s(model, node, self.context), 0.0
        else:
            whole_s = model.read_bytes / node.speed
            cache_s = cache_read_s(model, form, node, self.positions)
        attention = max(sharding.attention_bytes, 1)
        byte_s = whole_s / (attention + mlp + rest)
        return LayerTimes(attention * byte_s + cache_s, mlp * byte_s, rest * byte_s + routing_s(model, node))

    def _demand(self, policy: str, layers: int) -> StageDemand:
        """Describe the stage for `topology.cost.stage_split`. Replicated attention is an empty group a shard."""
        sharding, nodes = self.sharding, self.nodes
        splits = sharding.splits_attention(len(nodes))
        groups = sharding.kv_heads // sharding.kv_head_unit if splits else len(nodes)
        columns = sharding.columns // sharding.column_unit
        least = Fractions(0.0 if splits else 1.0, 0.0, 0.0)
        run = Place(self.first, self.last, self.start).run(layers, self.model.layers)
        unsplit, with_attention, with_mlp = (
            sum(self.memory_by_layer(part)[run])
            for part in (least, least._replace(attention=1.0), least._replace(mlp=1.0))
        )
        fixed = [self.fixed_bytes(least, rank) for rank in range(len(nodes))]
        room = [
            node.usable_bytes * node.scale - size - unsplit - (layers + 1) * _ROUNDING_BYTES
            for node, size in zip(nodes, fixed, strict=True)
        ]
        times = [self._times(node, prefill=policy == "prefill") for node in nodes]
        row = least._replace(vocabulary=VOCABULARY_UNIT / self.model.vocab)
        scratch_bytes = self.fixed_bytes(least._replace(attention=1.0), 0) - fixed[0]
        return StageDemand(
            layers=layers,
            groups=groups,
            columns=columns,
            rows=-(-self.model.vocab // VOCABULARY_UNIT) if self.first or self.last else 0,
            group_s=[each.attention_s / groups for each in times],
            column_s=[each.mlp_s / columns for each in times],
            # A token looks up a single row of the embedding, so its rows may go wherever there is memory.
            row_s=[node.row_s * VOCABULARY_UNIT / (1 if self.last else self.model.vocab) for node in nodes],
            room=room,
            group_bytes=(with_attention - unsplit + scratch_bytes) / groups,
            column_bytes=max(with_mlp - unsplit, layers) / columns,
            row_bytes=[self.fixed_bytes(row, rank) - size for rank, size in enumerate(fixed)],
        )


def whole_prefill_s(model: ModelSpec, node: Node, context: int) -> float:
    """The seconds that one device takes to prefill through a whole layer, without the layer's fixed overhead."""
    tokens = min(PREFILL_TOKENS, context)
    scores_s = tokens * attended(model, tokens / 2) * score_s(model, node)
    byte_s = 2 * tokens / model.weight_bytes / node.flops
    attention = attention_bytes(model, model.kv_heads)
    attention_s = max(attention * byte_s + scores_s, attention / node.speed)
    mlp = mlp_read_bytes(model, model.intermediate)
    if not kernels_of(node).expert_cost:
        return attention_s + max(mlp * byte_s, mlp_bytes(model, model.intermediate) / node.speed)
    return attention_s + mlp * max(byte_s, 1 / node.speed) + other_experts_s(model, node) * reached_share(model, tokens)


def cache_read_s(model: ModelSpec, form: Format, node: Node, positions: float) -> float:
    """The seconds that one device takes to read a whole layer's KV cache of so many `positions`."""
    bandwidth = node.speed * form.layer_bytes / model.layer_bytes  # of real bytes
    read_bytes = whole_stage.position_bytes(model, form) * attended(model, positions)
    return read_bytes * kernels_of(node).cache_cost / bandwidth
