"""Builds the planner's `ModelSpec`: a model's shape, and the size of its layers by how they are sharded."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any

import torch
from torch import nn

from mesh.errors import ModelError
from mesh.worker.loader.cuts import ShardingRules
from mesh.worker.loader.recurrent_state import state_bytes
from mesh.worker.loader.structure import ModelStructure
from topology.layer_sizes import LayerCaches, LayerWeights
from topology.model import PREFILL_CHUNK, Extras, ModelSpec, active_share, longest_context, uncut_extras


def spec_of(
    model: Any, parts: ModelStructure, plan: ShardingRules, *, name: str, dtype: str, tied: bool, where: str
) -> ModelSpec:
    """Build the planner's `ModelSpec` of a model. Raises ModelError if its config lacks a decoder's shape.

    Layers that cannot be sharded are given one head, so that no plan splits them across devices. A model that cannot be
    split between layers is given one layer. If layers differ, tables give the sizes of each.
    """
    config = model.config.get_text_config(decoder=True)
    try:
        hidden, vocab = int(config.hidden_size), int(config.vocab_size)
        matrix = hidden * vocab
        layers = [_of_layer(layer, plan) for layer in parts.layers]
        idle = [idle_elements(layer, config) for layer in parts.layers]
        kept = [kept_per_token(layer, config) for layer in parts.layers]
        states = [state_bytes(layer) for layer in parts.layers]
        outside = {
            path: sum(each.numel() for each in _own(model.get_submodule(path)).values()) for path in parts.outside
        }
        if parts.whole:
            total = sum(outside.values()) + sum(sum(each) for each in layers)
            layers, kept, idle = [(0, 0, 0, 0, total - (1 if tied else 2) * matrix)], [sum(kept)], [sum(idle)]
            start = end = 0
        else:
            start = sum(outside[path] for path in parts.before) - matrix
            end = sum(outside[path] for path in parts.after) - matrix
        head_dim = max(1, math.ceil(max(kept) / 2 / plan.kv_heads))
        by_head, by_kv_head, by_column, rank0, whole = (max(sizes) for sizes in zip(*layers, strict=True))
        everywhere = 0 if parts.whole else sum(outside[path] for path in parts.everywhere)
        whole += everywhere
        if plan.why:
            columns = int(getattr(config, "intermediate_size", None) or 4 * hidden)
            extras = uncut_extras(whole, hidden, head_dim, columns, start=start, end=end)
            sizes = [each[-1] for each in layers]
        else:
            columns, each = plan.columns, 2 * hidden * head_dim  # what the planner counts for a head of either kind
            matrices, by_column = divmod(by_column, hidden)
            extras = Extras(matrices, by_head - each, by_kv_head - each, by_column, rank0, whole, end, start)
            sizes = [columns * each[2] for each in layers]
        return ModelSpec(
            name=name,
            layers=len(layers),
            hidden=hidden,
            heads=plan.heads,
            kv_heads=plan.kv_heads,
            head_dim=head_dim,
            intermediate=columns,
            vocab=vocab,
            tied_embeddings=tied,
            dtype=dtype,
            context=_context(config),
            extras=extras,
            active=active_share(sizes, idle, columns * (extras.mlp_matrices * hidden + extras.by_column)),
            state_bytes=sum(states) if parts.whole else max(states),
            layer_weights=_layer_weights(layers, plan, everywhere),
            layer_caches=None if parts.whole else _layer_caches(parts.layers, config, states),
            boundary_elements=0 if parts.boundary.elements == hidden else parts.boundary.elements,
            boundary_exact_bytes=parts.boundary.exact_bytes,
            boundary_has_tokens=any(each.argument is not None for each in parts.boundary.states),
        )
    except (AttributeError, TypeError, ValueError) as error:
        raise ModelError(f"{where}: its settings lack a decoder's shape ({error})") from error


def _layer_weights(layers: list[tuple[int, ...]], plan: ShardingRules, everywhere: int) -> LayerWeights | None:
    """The elements of layers that differ, from the results of `_of_layer`. Each also counts those held `everywhere`."""
    attention = [plan.heads * by_head + plan.kv_heads * by_kv_head for by_head, by_kv_head, *_ in layers]
    mlp = [plan.columns * by_column for _, _, by_column, _, _ in layers]
    rest = [rank0 + whole + everywhere for *_, rank0, whole in layers]
    return LayerWeights.if_unequal(list(map(sum, zip(attention, mlp, rest, strict=True))), attention, mlp)


def _layer_caches(layers: Iterable[nn.Module], config: Any, states: list[int]) -> LayerCaches | None:
    """What layers that differ keep of a sequence. Beside states, only a layer that attends has a KV cache."""
    if not any(states):
        return LayerCaches.if_unequal([kept_per_token(layer, config) for layer in layers], states)
    widths = (kept_per_token(layer, config, with_state=False) if _attends(layer) else 0 for layer in layers)
    return LayerCaches(tuple(widths), tuple(states))


def _attends(layer: nn.Module) -> bool:
    """Whether a layer has attention that is not recurrent. `A_log` is the decay of a recurrent state."""
    attentions = (module for module in layer.modules() if "Attention" in type(module).__name__)
    return any(not any(name.endswith("A_log") for name, _ in module.named_parameters()) for module in attentions)


def _context(config: Any) -> int:
    """Return the model's context length, or 2**20 if the config has none, as for recurrent models."""
    length = getattr(config, "max_position_embeddings", None)
    return longest_context(int(length), getattr(config, "rope_parameters", None)) if length else 1 << 20


def _own(module: nn.Module) -> dict[str, torch.Tensor]:
    """Return a module's direct parameters and persistent buffers by name, without those of submodules."""
    buffers = {name: each for name, each in module._buffers.items() if name not in module._non_persistent_buffers_set}
    return {name: each for name, each in {**module._parameters, **buffers}.items() if each is not None}


def _of_layer(layer: nn.Module, plan: ShardingRules) -> tuple[int, ...]:
    """Count a layer's weights: per query head, per KV head, per column, on rank 0 only, and replicated."""
    found = dict.fromkeys(("heads", "kv_heads", "columns", "rank0", "whole"), 0)
    for path, module in layer.named_modules():
        for name, tensor in _own(module).items():
            way = plan.way(f"{path}.{name}".removeprefix("."), tuple(tensor.shape))
            for part in way.parts:
                found[part.by] += tensor.numel() // tensor.shape[way.dim] * (part.size // plan.count(part.by))
            if not way.parts:
                # Tables of integers, such as DeepSeek-V4's routes, keep their width in a model of 16 bits.
                elements = tensor.numel() if tensor.is_floating_point() else -(-tensor.nbytes // 2)
                found["rank0" if way.rank0 else "whole"] += elements
    return tuple(found.values())


def idle_elements(layer: nn.Module, config: Any) -> float:
    """Return the mean number of a layer's expert weights that a token is not routed to."""
    modules = dict(layer.named_modules())
    routers = (getattr(module, "top_k", None) for module in modules.values())
    chosen = next((each for each in routers if isinstance(each, int)), getattr(config, "top_k_experts", None))
    idle = 0.0
    for path, module in modules.items():
        count = getattr(module, "num_experts", None)
        if path.rpartition(".")[2] == "experts" and isinstance(count, int) and isinstance(chosen, int):
            idle += sum(each.numel() for each in module.parameters()) * max(1 - chosen / count, 0.0)
    return idle


def kept_per_token(layer: nn.Module, config: Any, *, with_state: bool = True) -> int:
    """Return the elements that a layer caches per token: keys and values, or the latent from which they are computed.

    `with_state` adds a recurrent state, spread over the tokens of one prefill chunk, for where no table counts it.
    """
    paths = dict(layer.named_modules())
    sparse = [path for path in paths if path.endswith((".indexer", ".compressor"))]
    own = {path.rpartition(".")[2]: module for path, module in paths.items() if not path.startswith(tuple(sparse))}
    kept = _kept_by_attention(layer, own, config, with_state=with_state)
    return kept + sum(_kept_by_indexer(paths[path]) for path in sparse)


def _kept_by_indexer(module: Any) -> int:
    """Return the elements per token that an indexer or a compressor of sparse attention caches."""
    size = int(getattr(module, "index_head_dim", None) or getattr(module, "head_dim", None) or 0)
    if hasattr(module, "kv_proj"):  # what it compresses, the gates for that, and the result
        return size + 2 * int(module.kv_proj.out_features)
    if hasattr(module, "index_kpool"):  # likewise
        return 3 * size
    if hasattr(module, "compress_ratio"):  # the key, its rotary cosines and sines at most, and the result
        return 4 * size
    return size


def _kept_by_attention(layer: nn.Module, modules: dict[str, nn.Module], config: Any, *, with_state: bool) -> int:
    if "forget_gate" in modules and hasattr(config, "linear_num_heads"):  # keys and values update a state in float32
        return math.ceil(2 * int(config.linear_num_heads * config.linear_head_dim**2) / PREFILL_CHUNK)
    named = [modules[name] for name in ("kv_a_proj_with_mqa", "k_proj", "v_proj") if name in modules]
    if "kv_a_proj_with_mqa" in modules:
        named = named[:1]
    elif "k_proj" in modules and "v_proj" not in modules:  # values come from the keys, and are cached all the same
        named *= 2
    kept = sum(int(getattr(module, "out_features", 0)) for module in named)
    words = ("num_value_heads", "key_head_dim", "value_head_dim")
    linear = [int(getattr(config, f"linear_{word}", None) or 0) for word in words]
    inner = int((getattr(config, "mamba_expand", None) or getattr(config, "expand", None) or 0) * config.hidden_size)
    states = [getattr(config, f"{word}", None) for word in ("mamba_d_state", "state_size", "ssm_state_size")]
    if any(name in modules for name in ("linear_attn", "mamba", "mixer")) or "A_log" in dict(layer.named_parameters()):
        state = math.prod(linear) if all(linear) else inner * max((int(each) for each in states if each), default=0)
        kept += math.ceil(state / PREFILL_CHUNK) if with_state else 0
    if kept or (with_state and not any("attn" in name or "attention" in name for name in modules)):
        return kept
    heads = int(config.num_attention_heads)
    size = int(getattr(config, "head_dim", None) or config.hidden_size // heads)
    return 2 * size * int(getattr(config, "num_key_value_heads", None) or heads)
