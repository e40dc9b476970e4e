"""The memory of a stage of llama.cpp or JAX, or of a shard that has a `part` of one, as its worker counts it."""

from __future__ import annotations

import math
from functools import lru_cache
from typing import Final

from topology.cost.weights import cached_elements, states_by_layer
from topology.model import (
    CACHED_BYTES,
    GGML,
    HEAD_POSITIONS,
    LOGIT_BYTES,
    PREFILL_CHUNK,
    WHOLE,
    Format,
    Fractions,
    ModelSpec,
)

#: The worker reserves two logits buffers of this many rows (`mesh.worker.backends.contract.MAX_SEQUENCES`).
LOGIT_ROWS: Final = 128
#: The attention mask for each row and cached position, in float32 and in float16.
_MASK_BYTES: Final = 6
#: The results of a row's experts and their weighted copies take as much as this many times their columns, at most: a
#: hidden state is up to 4 times as wide as an expert, as in Qwen3-Next.
_ROUTED_COLUMNS: Final = 1 + 2 * 4 / 3


def position_bytes(model: ModelSpec, form: Format) -> int:
    """Bytes of one position in the KV cache of the mean layer."""
    table = model.unequal_caches
    width = 2 * model.kv_heads * model.head_dim if table is None else sum(table.widths) / model.layers
    return math.ceil(width * model.cached_bytes(form))


def weights_by_layer(model: ModelSpec, form: Format, part: Fractions = WHOLE) -> list[int]:
    """Bytes of the weights of each layer."""
    if (table := form.unequal_weights(model.layers)) is not None:
        return list(map(math.ceil, table.of_shard(part.attention, part.mlp)))
    if form.sharding is None:
        return [form.layer_bytes] * model.layers
    elsewhere = form.sharding.attention_bytes * (1 - part.attention) + form.sharding.mlp_bytes * (1 - part.mlp)
    return [form.layer_bytes - math.floor(elsewhere)] * model.layers


def experts_by_layer(form: Format, layers: int) -> tuple[int, ...]:
    """Bytes of the routed experts of each of a model's `layers`."""
    table = form.unequal_weights(layers)
    return (form.expert_bytes,) * layers if table is None else table.experts or (0,) * layers


@lru_cache(maxsize=1024)  # the search asks for the same few parts again and again
def memory_by_layer(
    model: ModelSpec, form: Format, context: int, requests: int = 1, part: Fractions = WHOLE
) -> tuple[int, ...]:
    """Bytes of each layer with its KV cache and its recurrent states."""
    element_bytes = model.cached_bytes(form) * part.attention
    kv = [math.ceil(elements * element_bytes) for elements in cached_elements(model, context, requests)]
    return tuple(map(sum, zip(weights_by_layer(model, form, part), kv, states_by_layer(model, requests), strict=True)))


def margin_bytes(model: ModelSpec, form: Format, context: int, requests: int, *, is_whole: bool) -> int:
    """The most bytes by which a stage's caches exceed those of mean layers, for a model that release 0.5 stored.

    That is 0 if the stage `is_whole` model.
    """
    if is_whole or model.unequal_caches is not None:
        return 0
    margin_per_position = math.ceil(model.cache_margin * model.cached_bytes(form))
    return margin_per_position * context * requests + model.state_margin_bytes * model.state_slots(requests)


def end_weight_bytes(model: ModelSpec, form: Format, part: Fractions, *, first: bool, last: bool) -> int:
    """Bytes of the embedding and the LM head. A stage that has both holds tied ones once."""
    has_head = last and not (first and model.tied_embeddings)
    return math.ceil((first * form.embedding_bytes + has_head * form.head_bytes) * part.vocabulary)


def offload_bytes(form: Format, *, first: bool) -> int:
    """The extra GPU memory needed when experts are offloaded to host memory.

    For prefill, llama.cpp copies a layer's expert tensors to the GPU one at a time. In some models the first layers are
    dense and have nothing to offload, which only a format that release 0.5 stored does not tell by layer.
    """
    return form.expert_bytes // 2 + (form.dense_bytes if first and form.layer_weights is None else 0)


def head_cache_bytes(model: ModelSpec, form: Format, tokens: int) -> int:
    """Bytes of the KV cache of the model's draft head, on a last stage that caches `tokens`; 0 without a head."""
    if model.head is None:
        return 0
    return math.ceil(model.head.cache_width * model.cached_bytes(form)) * (tokens + HEAD_POSITIONS)


def head_weight_bytes(model: ModelSpec, form: Format, *, first: bool) -> int:
    """The weights that the model's draft head adds to a last stage, which may also be the `first`."""
    if model.head is None:
        return 0
    lacks_embedding = model.head.reads_embedding and not (first or model.tied_embeddings)
    return model.head.weight_bytes + lacks_embedding * form.embedding_bytes


def fixed_bytes(
    model: ModelSpec,
    form: Format,
    *,
    first: bool,
    last: bool,
    tokens: int = 0,
    part: Fractions = WHOLE,
    rank0: bool = True,
) -> int:
    """A stage's bytes besides its layers: embedding, LM head, logits, working memory for a prefill chunk, and the
    model's draft head with a KV cache for `tokens`.
    """
    size = form.stage_bytes + end_weight_bytes(model, form, part, first=first, last=last)
    size += model.beside_bytes + model.vision_bytes if first and rank0 else 0
    logits = math.ceil(2 * LOGIT_ROWS * LOGIT_BYTES * model.vocab * (1 if rank0 else part.vocabulary))
    working = PREFILL_CHUNK * _row_bytes(model, model.intermediate) + (logits if last else 0)
    if last and model.head is not None:  # it has working memory and logits of its own
        size += head_weight_bytes(model, form, first=first) + head_cache_bytes(model, form, tokens) + working
    return size + working


def scratch_bytes(
    model: ModelSpec, form: Format, kind: str, tokens: int, *, last: bool, part: Fractions = WHOLE
) -> int:
    """The working memory that grows with a KV cache of `tokens`, which llama.cpp reserves on a GPU of this `kind`.

    That is a chunk's attention masks, and a float16 copy of one layer's keys and values. GPUs make that copy of a
    quantised cache (`fattn.cu`, `ggml-vulkan.cpp`), and Metal reserves it for any cache (`ggml-metal-ops.cpp`). The
    draft head of a `last` stage has working memory of its own. A CPU copies nothing, and takes pages only as it goes.
    """
    if form.backend != GGML or kind in ("", "cpu"):
        return 0
    caches = model.unequal_caches
    widths = [part.attention * (2 * model.kv_heads * model.head_dim if caches is None else max(caches.widths))]
    if last and model.head is not None:
        widths.append(model.head.cache_width / model.head.layers)
    masks = len(widths) + (form.sliding is not None and model.windows is None)
    copied = sum(widths) if model.kv_cache or kind == "mps" else 0
    return math.ceil(tokens * CACHED_BYTES * (masks * PREFILL_CHUNK + copied))


def large_chunk_bytes(model: ModelSpec, form: Format, rows: int, tokens: int) -> int:
    """The bytes beyond `fixed_bytes` that chunks of so many `rows` take on a stage that caches `tokens`.

    `fixed_bytes` counts the columns of all experts, although a row has only those of its own. That leaves room.
    """
    if rows <= PREFILL_CHUNK:
        return 0
    routed = _row_bytes(model, math.ceil(model.active * model.intermediate * _ROUTED_COLUMNS))
    size = rows * (routed + _MASK_BYTES * tokens) - PREFILL_CHUNK * _row_bytes(model, model.intermediate)
    if model.windows is not None:  # they have cells for a batch beside the windows
        size += math.ceil((rows - PREFILL_CHUNK) * sum(model.windows.widths) * model.cached_bytes(form))
    return max(size, 0)


def _row_bytes(model: ModelSpec, columns: int) -> int:
    """The working memory of one row, in float32, if it passes so many `columns` of an MLP."""
    return 4 * (4 * model.hidden + 2 * (model.heads + 2 * model.kv_heads) * model.head_dim + 3 * columns)
