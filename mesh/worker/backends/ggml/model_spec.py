"""Builds the planner's `ModelSpec` for a GGUF model that only llama.cpp can run, from its metadata and tensors.

`mesh.worker.loader.model_spec` does the same for models that transformers builds.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

from mesh.errors import ModelError, WorkerError
from mesh.models.gguf_config import untranslated
from mesh.models.gguf_header import Header
from mesh.worker.backends.ggml.files.slices import EMBEDDING, HEAD, GGUFModel, layer_of, without_weights
from mesh.worker.backends.ggml.library import library
from mesh.worker.backends.ggml.outline import GraphOutline, plain_outline
from mesh.worker.backends.ggml.sizes import by_group, formats
from mesh.worker.backends.ggml.support import is_plain
from mesh.worker.backends.ggml.survey import check_loadable, survey
from topology.layer_sizes import LayerCaches, LayerWeights, mean_size
from topology.model import ModelSpec, active_share, uncut_extras


def spec_of(headers: Sequence[Header], path: Path) -> ModelSpec:
    """Build the `ModelSpec` of a GGUF model. Raises ModelError, with the reason, if llama.cpp cannot run it."""
    fields, family = headers[0].fields, headers[0].fields.get("general.architecture")
    outline = _outline(headers, str(path))
    starts = outline.group_starts
    tensors = {name: stored.shape for header in headers for name, stored in header.tensors.items()}
    sizes = {name: math.prod(shape) for name, shape in tensors.items()}
    layers = by_group(sizes, starts)
    experts = by_group({name: size for name, size in sizes.items() if "_exps." in name}, starts)
    outside = sum(size for name, size in sizes.items() if layer_of(name) is None and name not in (EMBEDDING, HEAD))
    group_widths = _by_group(outline.cache_widths, starts)
    group_states = _by_group(outline.state_bytes, starts)
    states = mean_size(group_states)
    vocab, hidden = tensors[EMBEDDING]
    # With separate caches, each slot for a state has room for a whole context.
    is_per_slot = outline.separate_caches and states > 0
    head_dim = max(1, math.ceil(mean_size(group_widths) / 2))
    columns = _largest(fields.get(f"{family}.feed_forward_length")) or 4 * hidden
    extras = uncut_extras(max(layers), hidden, head_dim, columns, end=outside)
    count, chosen = (_largest(fields.get(f"{family}.expert_{key}")) for key in ("count", "used_count"))
    idle = max(1 - chosen / count, 0.0) if count and chosen else 0.0
    mlp = columns * (extras.mlp_matrices * hidden + extras.by_column)
    return ModelSpec(
        name=path.stem if path.is_file() else path.name,
        layers=len(layers),
        hidden=hidden,
        heads=1,
        kv_heads=1,
        head_dim=head_dim,
        intermediate=columns,
        vocab=vocab,
        tied_embeddings=HEAD not in tensors,
        dtype="float32",
        context=fields[f"{family}.context_length"],
        extras=extras,
        active=active_share(layers, [idle * each for each in experts], mlp),
        formats=formats(fields, headers, path, starts)[0],
        no_pytorch=untranslated(headers[0]),
        boundary_elements=outline.width if outline.width > hidden else 0,
        state_bytes=states,
        group_starts=starts if len(layers) < starts[-1] else (),
        layer_weights=LayerWeights.if_unequal(layers),
        layer_caches=LayerCaches.if_unequal(group_widths, group_states, is_per_slot=is_per_slot),
    )


def _by_group(sizes: Sequence[int], starts: Sequence[int]) -> list[int]:
    return [sum(sizes[start:end]) for start, end in pairwise(starts)]


def _outline(headers: Sequence[Header], where: str) -> GraphOutline:
    """Raises ModelError if llama.cpp rejects the model.

    A plain decoder can be planned without a local llama.cpp, which leaves that check to the sites that have one.
    """
    model = GGUFModel(headers, "")
    try:
        held = without_weights(model, where)
        try:
            lib = library()
        except WorkerError as error:
            if is_plain(model.settings):
                return plain_outline(model.settings)
            raise ModelError(f"{where}: only llama.cpp knows the sizes of this architecture, and {error}") from None
        if not is_plain(model.settings):
            return survey(lib, model, where)
        check_loadable(lib, held, where)
        return plain_outline(model.settings)
    finally:
        model.close()


def settings_of(spec: ModelSpec, header: Header) -> Mapping[str, Any]:
    """Return a minimal config.json for a GGUF model: its type, vocabulary size and dtype."""
    return {"model_type": header.fields["general.architecture"], "vocab_size": spec.vocab, "dtype": spec.dtype}


def _largest(value: Any) -> int:
    return max(value, default=0) if isinstance(value, list) else int(value or 0)
