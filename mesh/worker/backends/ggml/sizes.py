"""Computes the size of a model's weights in llama.cpp for the planner, as `GgufSlice.weight_bytes` does, without
reading them.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

from mesh.errors import ModelError, WorkerError
from mesh.models.gguf_header import Header
from mesh.protocol.assignment import Assignment
from mesh.worker.backends.ggml import support
from mesh.worker.backends.ggml.files.checkpoint import Checkpoint
from mesh.worker.backends.ggml.files.shards import Unsplittable
from mesh.worker.backends.ggml.files.slices import (
    EMBEDDING,
    GGUFModel,
    Model,
    is_expert,
    is_head,
    is_lookup_table,
    layer_of,
    without_weights,
)
from mesh.worker.backends.ggml.library import library
from mesh.worker.backends.ggml.sharding import sharding_of
from mesh.worker.backends.ggml.survey import sliding_layers
from topology.layer_sizes import LayerWeights, SlidingLayers
from topology.model import QUANTISED_CACHE, Format


def formats(
    settings: Mapping[str, Any], headers: Sequence[Header], folder: Path, starts: Sequence[int] = ()
) -> tuple[tuple[Format, ...], str]:
    """Return the weight formats in which llama.cpp can load a model and, if there are none, the reason.

    `settings` are a config.json or a GGUF header's fields. `headers` are those of GGUF files, and empty for a `folder`
    of safetensors. `starts` groups the layers (`GraphOutline.group_starts`). Raises ModelError for damaged files.
    """
    found: list[Format] = []
    quantised_cache = not support.cache_refusal(settings, QUANTISED_CACHE)
    for name in support.formats(settings):
        model: Model = GGUFModel(headers, name) if headers else Checkpoint(folder, name)
        try:
            if isinstance(model, Checkpoint) and not name and not model.repacks:
                continue  # its own dtype is listed under that dtype's name
            if name == "q8_0" and any(len(shape) > 1 and shape[-1] % 32 for shape in model.shapes.values()):
                continue  # not every row length is among the settings
            sliding = found[0].sliding if found else _sliding(model, str(folder), starts)
            form = _format(model, name, str(folder), starts)
            found.append(replace(form, quantised_cache=quantised_cache, sliding=sliding))
        finally:
            model.close()
    return tuple(found), support.refusal(settings)


def by_group(sizes: Mapping[str, int], starts: Sequence[int]) -> list[int]:
    """Add up the sizes of tensors, given by name, for each group of layers. Tensors outside the layers are left out."""
    groups = [0] * (len(starts) - 1)
    for name, size in sizes.items():
        if (layer := layer_of(name)) is not None:
            groups[min(bisect_right(starts, layer), len(groups)) - 1] += size
    return groups


def _sliding(model: Model, where: str, starts: Sequence[int]) -> SlidingLayers | None:
    """The sliding layers, by group. None also if llama.cpp is missing here, so that plans count whole caches."""
    if not support.may_slide(model.settings):
        return None
    try:
        sliding = sliding_layers(library(), model, where)
    except ModelError, WorkerError:
        return None
    if sliding is None or not starts:
        return sliding
    return replace(sliding, widths=tuple(sum(sliding.widths[start:end]) for start, end in pairwise(starts)))


def _format(model: Model, name: str, where: str, starts: Sequence[int]) -> Format:
    held = without_weights(model, where)
    sizes = {tensor.name: tensor.nbytes for tensor in held.stream.placeholders}
    starts = starts or range(held.layers + 1)
    layers = by_group(sizes, starts)
    experts = by_group({each: size for each, size in sizes.items() if is_expert(each)}, starts)
    tables, head = (sum(size for each, size in sizes.items() if is_it(each)) for is_it in (is_lookup_table, is_head))
    form = Format(
        name=name or held.kind.lower(),
        own=not name,
        layer_bytes=max(layers),
        embedding_bytes=tables,
        host_table_bytes=tables - sizes[EMBEDDING],
        head_bytes=head + (sizes[EMBEDDING] if held.tied else 0),
        stage_bytes=sum(sizes.values()) - sum(layers) - tables - head,
        expert_bytes=max(experts),
        layer_weights=LayerWeights.if_unequal(layers, experts=experts),
    )
    if not form.own or not isinstance(model, GGUFModel):
        return form
    try:
        sharding, *split = sharding_of(held, where, form.layer_bytes)
    except Unsplittable as error:
        return replace(form, no_sharding=str(error))
    attention, mlp = (by_group({name: sizes[name] for name in block.tensors}, starts) for block in split)
    weights = LayerWeights.if_unequal(layers, attention, mlp, experts)
    return replace(form, sharding=sharding, layer_weights=weights, groups=not support.group_refusal(model.settings))


def layers_of(model: str, start: int, end: int, *, stage: int, stages: int) -> Assignment:
    """Return a placeholder assignment of layers [start, end), with only the fields that `cut` reads filled in."""
    none = (0, 0)
    place: dict[str, Any] = {"stage": stage, "stages": stages, "start": start, "end": end, "rank": 0, "size": 1}
    ranges: dict[str, Any] = {"kv_heads": none, "columns": none, "vocabulary": none}
    memory: dict[str, Any] = {"threads": 1, "memory_bytes": 0, "context": 1}
    return Assignment.of(job="", epoch=(0, ""), model=model, dtype="float32", device="cpu", **place, **ranges, **memory)
