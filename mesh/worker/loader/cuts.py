"""Shards a layer's tensors across a stage, following the tensor-parallel plans that transformers publishes.

A tensor is split along one dimension, in segments: a fused matrix has several in a row. Each segment is split by one of
the shard's ranges: its query heads, its KV heads, or its MLP columns. A shard's size and what it loads both follow from
this.

Where a plan gathers the heads' outputs before continuing, the heads stay sharded here. Where a plan omits attention,
the projections are split as in other plans. `benchmarks.families` checks all this against transformers' own tokens.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from torch import nn

from mesh.models.families import UNCUT
from mesh.worker.loader.packing import is_experts
from mesh.worker.loader.shard import Cut

if TYPE_CHECKING:
    from mesh.protocol.assignment import Assignment

Shape = tuple[int, ...]

_WHOLE: Final = (None, "replicated", "replicated_with_grad_allreduce", "replicate", "local_params")
_ROWS: Final = ("colwise", "colwise_gather_output", "packed_colwise")
_COLUMNS: Final = ("rowwise", "rowwise_split_input", "packed_rowwise")
#: Modules whose output is summed over the shards.
_SUMMED: Final = ("rowwise", "rowwise_split_input", "moe_tp_experts", "all_reduce")
_ATTENTION: Final = ("self_attn.", "attention.")
#: How attention is cut where a plan does not say it.
_USUAL: Final = {
    "q_proj": "colwise", "k_proj": "colwise", "v_proj": "colwise", "o_proj": "rowwise", "out_proj": "rowwise",
    "gate_proj": "colwise", "sinks": "colwise",
    "q_b_proj": "colwise", "kv_b_proj": "colwise", "kv_a_proj_with_mqa": "mla_kv_a_proj",
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class Segmentation:
    """A segment of a tensor: `size` rows or columns from `start` on, sharded `by` "heads", "kv_heads" or "columns"."""

    start: int
    size: int
    by: str


@dataclass(frozen=True, slots=True)
class Way:
    """How one tensor is sharded: along `dim`, in `parts`. Without parts it is replicated, or only on rank 0 if
    `rank0`.
    """

    dim: int = 0
    parts: tuple[Segmentation, ...] = ()
    rank0: bool = False


@dataclass(frozen=True, slots=True)
class ShardingRules:
    """The rules for sharding a model's layers: by `heads` query heads, `kv_heads`, and `columns`, a divisor of every
    MLP's width.
    """

    #: transformers' parallel style, such as "colwise", for each module or tensor of a layer.
    styles: dict[str, str]
    heads: int = 1
    kv_heads: int = 1
    columns: int = 1
    #: Why the layers cannot be sharded; empty if they can.
    why: str = ""

    def way(self, path: str, shape: Shape) -> Way:
        """Return how the tensor `path` of a layer is sharded. Raises ValueError for an unknown parallel style."""
        if self.why:
            return Way()
        module = path.rpartition(".")[0]
        named = path if path in self.styles else module
        style, name = self.styles.get(named), named.rpartition(".")[2]
        if name in ("q_norm", "k_norm") and len(shape) > 1:  # each head has its own row
            return Way(0, (Segmentation(0, shape[0], "heads" if name == "q_norm" else "kv_heads"),))
        if style in _WHOLE or path.startswith("linear_attn."):
            return Way()
        if style == "mla_kv_a_proj":
            return Way(0, (Segmentation(0, shape[0], "kv_heads"),))
        if style in _COLUMNS:
            return Way(len(shape) - 1, self._parts(path, name, style, shape[-1])) if len(shape) > 1 else Way(rank0=True)
        if style not in _ROWS:
            raise ValueError(f"transformers gives the tensor {path} the unsupported parallel style {style!r}")
        dim = max(len(shape) - 2, 0)
        return Way(dim, self._parts(path, name, style, shape[dim]))

    def _parts(self, path: str, name: str, style: str | None, size: int) -> tuple[Segmentation, ...]:
        if path.startswith(_ATTENTION):
            if name != "qkv_proj":
                return (Segmentation(0, size, "kv_heads" if name in ("k_proj", "v_proj") else "heads"),)
            each = size // (self.heads + 2 * self.kv_heads)
            queries, keys = self.heads * each, self.kv_heads * each
            return (
                Segmentation(0, queries, "heads"),
                *(Segmentation(queries + i * keys, keys, "kv_heads") for i in range(2)),
            )
        if name == "gate_up_proj" or str(style).startswith("packed"):
            return (Segmentation(0, size // 2, "columns"), Segmentation(size // 2, size // 2, "columns"))
        return (Segmentation(0, size, "columns"),)

    def count(self, by: str) -> int:
        """Return the model's number of "heads", "kv_heads" or "columns"."""
        return int(getattr(self, by))

    def cuts(self, path: str, shape: Shape, a: Assignment) -> tuple[Cut, ...] | None:
        """Return a shard's slices of a tensor, in order, or None if the shard has none of it."""
        way = self.way(path, shape)
        if way.rank0 and not a.rank0:
            return None  # a bias of a summed output is added only once
        spans = {
            "heads": a.query_heads(self.heads // self.kv_heads),
            "kv_heads": a.shard.kv_heads,
            "columns": a.shard.columns,
        }
        cuts = []
        for part in way.parts:
            each, (first, last) = part.size // self.count(part.by), spans[part.by]
            cuts.append(Cut(way.dim, part.start + first * each, part.start + last * each))
        return tuple(cuts) or (Cut(),)

    def summed(self, module: str) -> bool:
        """Whether the output of a layer's module is summed over the shards."""
        return not self.why and self.styles.get(module) in _SUMMED


def plan_of(config: Any, path: str, layers: nn.ModuleList) -> ShardingRules:
    """Derive a model's sharding rules. `layers` is its list of layers, at the module path `path`."""
    text = config.get_text_config(decoder=True)
    prefix = f"{path.rpartition('.')[2]}.*."
    published = getattr(text, "base_model_tp_plan", None) or {}
    styles = {key.removeprefix(prefix): value for key, value in published.items() if key.startswith(prefix)}
    if not styles:
        return ShardingRules({}, why="transformers publishes no tensor-parallel plan for it")
    if text.model_type in UNCUT:
        return ShardingRules({}, why="its tensor-parallel plan is not followed yet")
    modules = {name.partition(".")[2] for name, _ in (*layers.named_modules(), *layers.named_parameters())}
    if not any(key.startswith(_ATTENTION) for key in styles):
        usual = {name: _USUAL.get(name.rpartition(".")[2]) for name in modules if name.startswith(_ATTENTION)}
        styles |= {name: style for name, style in usual.items() if style}
    styles = dict(_expert_styles(layers)) | styles
    heads = int(text.num_attention_heads)
    latent = "self_attn.kv_a_proj_with_mqa" in modules  # its cache has one row for all heads
    kv_heads = 1 if latent else int(getattr(text, "num_key_value_heads", None) or heads)
    plan = ShardingRules(styles, heads, kv_heads)
    try:
        widths = set(_widths(plan, layers))
    except ValueError as error:
        return ShardingRules({}, why=str(error))
    return ShardingRules(styles, heads, kv_heads, math.gcd(*widths) if widths else 1)


def _expert_styles(layers: nn.ModuleList) -> Iterator[tuple[str, str]]:
    """Yield the styles that cut each expert like an MLP. transformers' own plans give each shard whole experts."""
    for layer in layers:
        for path, module in layer.named_modules():
            if not is_experts(module) or module.has_bias or module.has_post_expert_norm:
                continue
            if module.has_gate and module.is_concatenated:
                yield f"{path}.gate_up_proj", "packed_rowwise" if module.is_transposed else "packed_colwise"
                yield f"{path}.down_proj", "colwise" if module.is_transposed else "rowwise"
                yield path, "all_reduce"


def _widths(plan: ShardingRules, layers: nn.ModuleList) -> Iterator[int]:
    """Yield the sizes that are sharded by columns. Raises ValueError if the layers cannot all be sharded alike."""
    by_head = False
    for layer in layers:
        for path, tensor in layer.named_parameters():
            for part in plan.way(path, tuple(tensor.shape)).parts:
                if part.by == "columns":
                    yield part.size
                    continue
                by_head = True
                attention = layer.get_submodule(path.partition(".")[0])
                dim = getattr(attention, "head_dim", 1) if ".k_proj." in path else 1
                if part.size % (plan.count(part.by) * dim) or (dim > 1 and part.size != plan.count(part.by) * dim):
                    raise ValueError("its layers have different numbers of heads")
    if not by_head:
        raise ValueError("its plan leaves attention whole")
