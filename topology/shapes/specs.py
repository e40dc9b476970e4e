"""Builds the `ModelSpec` that inspecting a model's files would give (`mesh.worker.inspect`) from its dimensions."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Final

from topology.layer_sizes import LayerCaches, LayerWeights, SlidingLayers, mean_size
from topology.model import Attention, Extras, Format, ModelSpec, Sharding, active_share, plain_extras, uncut_extras
from topology.shapes.architecture import ATTENTION_ROLES, FULL, MLP_ROLES, SLIDING, Architecture, Matrix
from topology.shapes.quantisations import Mix, TensorType

#: Gives the type of a matrix, from the matrix, its layer and the number of layers.
TypeRule = Callable[[Matrix, int, int], TensorType]

#: llama.cpp's shards are cut at multiples of so many rows at least, and its quantised cache has blocks of as many.
_UNIT: Final = 32


def checkpoint_spec(shape: Architecture, name: str, dtype: str) -> ModelSpec:
    """The spec of a checkpoint that PyTorch runs in `dtype`. It has no formats of other backends."""
    spec = ModelSpec(
        name=name,
        layers=shape.layers,
        hidden=shape.hidden,
        heads=shape.heads,
        kv_heads=shape.kv_heads,
        head_dim=shape.head_dim,
        intermediate=shape.intermediate,
        vocab=shape.vocab,
        tied_embeddings=shape.tied_embeddings,
        dtype=dtype,
        context=shape.context,
        extras=None if shape.is_gated else plain_extras(shape.hidden, 2),
        boundary_elements=shape.streams * shape.hidden if shape.streams > 1 else 0,
    )
    if shape.is_plain:
        return spec
    if not (shape.has_plain_attention and shape.experts):
        return _uncut(spec, shape, in_ggml=False)
    columns = shape.expert_intermediate or shape.intermediate
    matrices = (3 if shape.is_gated else 2) * shape.experts
    whole = (2 + shape.experts + 3 * shape.shared_intermediate) * shape.hidden
    extras = Extras(matrices, by_head=0, by_kv_head=0, by_column=0, rank0=0, whole=whole, end=shape.hidden)
    active = _active(shape, matrices * columns * shape.hidden)
    return replace(
        spec,
        intermediate=columns,
        extras=extras,
        active=active,
        graphs=False,
        layer_weights=_weights(shape, is_split=True),
    )


def gguf_spec(shape: Architecture, name: str, mix: Mix) -> ModelSpec:
    """The spec of a GGUF file in the quantisation `mix`."""
    spec = checkpoint_spec(shape, name, "float32")
    if not shape.is_plain:
        spec = replace(
            _uncut(spec, shape, in_ggml=True), no_pytorch="GGUF files of this family are computed by llama.cpp alone"
        )
    return with_own_format(spec, shape, mix.type_of)


def with_own_format(spec: ModelSpec, shape: Architecture, type_of: TypeRule) -> ModelSpec:
    """A copy of `spec` that llama.cpp runs, whole or in shards, from a file whose tensors have these types."""
    form = ggml_format(shape, type_of)
    sharding = _sharding(shape, type_of, form.layer_bytes)
    attention = _layer_bytes(shape, type_of, ATTENTION_ROLES) if sharding and sharding.attention_bytes else ()
    table = LayerWeights.if_unequal(
        _layer_bytes(shape, type_of), attention, _layer_bytes(shape, type_of, MLP_ROLES), _routed_bytes(shape, type_of)
    )
    groups = sharding is not None and shape.has_plain_attention
    form = replace(form, own=True, sharding=sharding, layer_weights=table, groups=groups)
    return replace(spec, formats=(form,), attention=_attention(shape))


def ggml_format(shape: Architecture, type_of: TypeRule) -> Format:
    """The sizes of a model that llama.cpp converts to these types while it loads."""
    layers = _layer_bytes(shape, type_of)
    routed = _routed_bytes(shape, type_of)
    elements = Counter[str]()
    for _, matrix, kind in _tensors(shape, type_of):
        elements[kind.name] += matrix.elements
    head = Matrix("head", shape.vocab, shape.hidden)
    embedding = head if shape.tied_embeddings else head._replace(role="embedding")
    return Format(
        name=elements.most_common(1)[0][0],
        own=False,
        layer_bytes=max(layers),
        embedding_bytes=type_of(embedding, 0, shape.layers).size_bytes(embedding),
        head_bytes=type_of(head, 0, shape.layers).size_bytes(head),
        stage_bytes=4 * shape.hidden,
        expert_bytes=max(routed),
        quantised_cache=shape.head_dim % _UNIT == 0,
        layer_weights=LayerWeights.if_unequal(layers, experts=routed),
        sliding=_sliding(shape),
    )


def file_bytes(shape: Architecture, mix: Mix) -> int:
    """The bytes of all tensors of a GGUF file."""
    form = ggml_format(shape, mix.type_of)
    ends_bytes = form.embedding_bytes + (0 if shape.tied_embeddings else form.head_bytes)
    return ends_bytes + sum(kind.size_bytes(matrix) for _, matrix, kind in _tensors(shape, mix.type_of))


def _tensors(shape: Architecture, type_of: TypeRule) -> list[tuple[int, Matrix, TensorType]]:
    return [
        (layer, matrix, type_of(matrix, layer, shape.layers))
        for layer in range(shape.layers)
        for matrix in shape.matrices(layer)
    ]


def _layer_bytes(shape: Architecture, type_of: TypeRule, roles: Collection[str] = ()) -> list[int]:
    """The bytes of each layer's matrices of some `roles`; by default of all."""
    sizes = [0] * shape.layers
    for layer, matrix, kind in _tensors(shape, type_of):
        sizes[layer] += kind.size_bytes(matrix) if matrix.role in roles or not roles else 0
    return sizes


def _routed_bytes(shape: Architecture, type_of: TypeRule) -> list[int]:
    sizes = [0] * shape.layers
    for layer, matrix, kind in _tensors(shape, type_of):
        sizes[layer] += kind.size_bytes(matrix) if matrix.is_routed else 0
    return sizes


def _weights(shape: Architecture, *, is_split: bool) -> LayerWeights | None:
    """The elements of layers that differ. If PyTorch splits them, every shard still has the shared experts."""
    layers = [shape.matrices(layer) for layer in range(shape.layers)]
    if not is_split:
        return LayerWeights.if_unequal(_layer_elements(shape))
    attention = [sum(matrix.elements for matrix in layer if matrix.role in ATTENTION_ROLES) for layer in layers]
    dense = [sum(matrix.elements for matrix in layer if matrix.role in MLP_ROLES) for layer in layers]
    mlp = [routed or whole for routed, whole in zip(_layer_elements(shape, only_routed=True), dense, strict=True)]
    return LayerWeights.if_unequal(_layer_elements(shape), attention, mlp)


def _layer_elements(shape: Architecture, *, only_routed: bool = False) -> list[int]:
    return [
        sum(matrix.elements for matrix in shape.matrices(layer) if matrix.is_routed or not only_routed)
        for layer in range(shape.layers)
    ]


def _active(shape: Architecture, mlp_elements: int) -> float:
    idle = 1 - shape.active_experts / shape.experts if shape.experts else 0.0
    unread = [idle * routed for routed in _layer_elements(shape, only_routed=True)]
    return active_share(_layer_elements(shape), unread, mlp_elements)


def _uncut(spec: ModelSpec, shape: Architecture, *, in_ggml: bool) -> ModelSpec:
    """Describe a model with one head, as the planner expects of those whose layers PyTorch does not shard."""
    widths = [shape.cache_width(layer, in_ggml=in_ggml) for layer in range(shape.layers)]
    states = [shape.state_bytes(layer, in_ggml=in_ggml) for layer in range(shape.layers)]
    head_dim = max(math.ceil(mean_size(widths) / 2), 1)
    extras = uncut_extras(max(_layer_elements(shape)), shape.hidden, head_dim, shape.intermediate, end=shape.hidden)
    return replace(
        spec,
        heads=1,
        kv_heads=1,
        head_dim=head_dim,
        intermediate=shape.intermediate,
        extras=extras,
        active=_active(shape, shape.intermediate * (extras.mlp_matrices * shape.hidden + extras.by_column)),
        graphs=False,
        state_bytes=mean_size(states),
        layer_weights=_weights(shape, is_split=False),
        layer_caches=LayerCaches.if_unequal(widths, states, is_per_slot=in_ggml and bool(shape.compress_ratios)),
    )


def _sliding(shape: Architecture) -> SlidingLayers | None:
    widths = [shape.cache_width(layer, in_ggml=True) * (shape.mixer(layer) == SLIDING) for layer in range(shape.layers)]
    return SlidingLayers(shape.window, tuple(widths)) if shape.window and any(widths) else None


def _attention(shape: Architecture) -> Attention | None:
    if shape.is_plain and not shape.window:
        return None
    width = shape.heads * (shape.kv_rank + shape.rope_dim // 2 if shape.kv_rank else shape.head_dim)
    mixers = Counter(map(shape.mixer, range(shape.layers)))
    attending = mixers[FULL] + mixers[SLIDING]
    return Attention(width * attending // shape.layers, shape.window, mixers[SLIDING] / max(attending, 1))


def _sharding(shape: Architecture, type_of: TypeRule, layer_bytes: int) -> Sharding | None:
    """How llama.cpp splits the layers: between the blocks of the matrices that lead out of attention and the MLP."""
    sizes = Counter[str]()
    mlp_cuts = []
    head_pieces = 1 if shape.kv_rank else math.gcd(shape.kv_heads, shape.full_kv_heads)
    for _, matrix, kind in _tensors(shape, type_of):
        sizes[matrix.role] += kind.size_bytes(matrix)
        unit = math.lcm(kind.block, _UNIT)
        pieces = 1 if matrix.columns % unit else matrix.columns // unit
        if matrix.role == "output":
            head_pieces = math.gcd(head_pieces, pieces)
        elif matrix.role == "down" and pieces > 1:
            mlp_cuts.append((pieces, matrix.columns))
    if not mlp_cuts:
        return None
    pieces, columns = min(mlp_cuts)
    attention_bytes = sum(sizes[role] for role in ATTENTION_ROLES) if head_pieces > 1 else 0
    return Sharding(
        kv_heads=shape.kv_heads,
        kv_head_unit=shape.kv_heads // head_pieces,
        columns=columns,
        column_unit=columns // pieces,
        attention_bytes=layer_bytes * attention_bytes // sizes.total(),
        mlp_bytes=layer_bytes * sum(sizes[role] for role in MLP_ROLES) // sizes.total(),
        why_replicated="" if head_pieces > 1 else "its KV cache cannot be cut between heads",
    )
