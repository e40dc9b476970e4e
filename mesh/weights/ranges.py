"""Computes which blocks of a model a shard needs. Pure.

The rules mirror what `mesh.worker` reads. In plain layers, one of several shards needs only its own rows of q, k, v,
gate and up. o and down are split by columns, so all of their blocks are needed. Tensor names follow transformers and
llama.cpp. Other layers, and tensors with unknown names, are fetched whole: too much is only slow.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator

from mesh.models.blocks.manifest import BLOCK_BYTES, SETTINGS, Manifest, TensorRange
from mesh.models.files import IMAGE_FILES
from mesh.models.gguf_names import PROJECTOR
from mesh.models.vision.projector import OUTLINES
from mesh.protocol.assignment import Assignment

_LAYER = re.compile(r"(?:^|\.)(?:layers|blk|h|blocks)\.(\d+)\.")
_BY_HEADS = re.compile(r"\.(?:self_attn\.|attn_)([qkv])(?:_proj)?\.(?:weight|bias)$")
_BY_COLUMNS = re.compile(r"\.(?:mlp\.(?:gate|up)_proj|ffn_(?:gate|up))\.(?:weight|bias)$")
_STACKED = re.compile(r"(blk\.\d+\.ffn_)(?:gate|up)_exps\.weight")
_PLAIN = re.compile(
    r"norm|\.(?:self_attn\.[qkvo]_proj|attn_(?:[qkv]|output)|(?:mlp\.|ffn_)(?:gate|up|down)(?:_proj)?)\."
)
_EMBEDDING = re.compile(r"(?:^|\.)(?:embed_tokens|token_embd|wte)\.weight$")
#: The modules of vision encoders (`mesh.models.vision.families`), whose layers are not the decoder's.
_VISION = re.compile(r"(?:model\.)?(?:visual|vision_tower|vision_model|multi_modal_projector|embed_vision|connector)\.")
_HEAD = re.compile(r"^(?:lm_head|output)\.(?:weight|bias)$")
#: A draft head's copies of the embedding and the LM head in safetensors. transformers takes the model's own.
_UNREAD_COPY = re.compile(r"\d\.(?:embed_tokens|shared_head\.head)\.")
#: A draft head that is stored apart from the model's layers, as Qwen's is, and the modules of it that are read.
_MTP = re.compile(r"(?:model\.)?mtp\.")
_MTP_READ = re.compile(_MTP.pattern + r"(?:fc|norm|pre_fc_norm_\w+|layers\.0)\.")


def layer_of(name: str) -> int | None:
    """The layer a tensor belongs to, or None."""
    found = None if _VISION.match(name) or _MTP.match(name) else _LAYER.search(name)
    return int(found[1]) if found else None


def wanted(manifest: Manifest, part: Assignment | None, *, cut: bool = True) -> list[int]:
    """The sorted blocks that the shard `part` needs. With no shard, only the headers and the configuration files.

    With `cut=False`, all tensors of the shard's layers, and all tensors outside the layers, are taken whole.
    """
    needed = set(manifest.headers())
    if part is not None:
        for file, start, end in spans(manifest, part, cut=cut):
            needed.update(manifest.covering(file, start, end))
    return sorted(needed)


def read_by(manifest: Manifest, part: Assignment | None) -> list[int]:
    """The blocks that a shard's worker could read: settings and the unsliced weights. With no shard, every block.

    Tokenizer and template files are left out, because only the job's owner reads them.
    """
    if part is None:
        return list(range(manifest.blocks))
    read = {SETTINGS, *IMAGE_FILES, *OUTLINES, *manifest.weight_files}
    wanted_blocks = wanted(manifest, part, cut=False)
    return [block for block in wanted_blocks if manifest.files[manifest.place(block)[0]].name in read]


def suits(own: Manifest, part: Assignment | None, theirs: Manifest) -> bool:
    """Whether the worker of shard `part` would read identical bytes from the models `own` and `theirs`."""
    return own.weight_files == theirs.weight_files and all(
        theirs.found_in(own, block) is not None for block in read_by(theirs, part)
    )


def spans(manifest: Manifest, part: Assignment, *, cut: bool = True) -> Iterator[tuple[int, int, int]]:
    """Yield (file index, start, end) for each byte range of tensor data that the shard `part` reads."""
    tied = not any(_HEAD.search(tensor.name) for tensor in manifest.tensors)
    if cut and part.shard.totals:
        yield from _ggml_shard_spans(manifest, part, tied)
        return
    head = _draft_head(manifest, part)
    cuts_layers = cut and part.size > 1 and _is_plain(manifest)
    for tensor in manifest.tensors:
        if _VISION.match(tensor.name) and not (part.first and part.rank0):
            continue
        if tensor.name == PROJECTOR and not (part.first and part.images):
            continue
        if _MTP.match(tensor.name) and tensor.name not in head:
            continue
        is_cut = cut if layer_of(tensor.name) is None else cuts_layers
        rows = _rows(tensor, part, manifest, tied) if is_cut else _uncut(tensor, part)
        rows = (0, tensor.rows) if tensor.name in head else rows
        if rows is not None:
            first, end = (tensor.offset + row * tensor.size // tensor.rows for row in rows)
            yield tensor.file, first, end


def _ggml_shard_spans(manifest: Manifest, part: Assignment, tied: bool) -> Iterator[tuple[int, int, int]]:
    """`spans` for one of llama.cpp's shards: see `mesh.worker.backends.ggml.files.shards`."""
    (kv_heads, columns), names = part.shard.totals, {tensor.name for tensor in manifest.tensors}
    for tensor in manifest.tensors:
        name, matrices, total = tensor.name, 1, tensor.rows
        share = _uncut(tensor, part)
        if share is None or name == PROJECTOR:
            continue
        if name.endswith(".bias"):
            pass  # it is read whole
        elif _HEAD.search(name):
            share = part.shard.vocabulary if part.last else None
        elif name in ("token_embd.weight", "per_layer_token_embd.weight"):
            share = part.shard.vocabulary if part.first or (part.last and tied and _EMBEDDING.search(name)) else None
        elif _BY_HEADS.search(name):
            share, total = part.shard.kv_heads, kv_heads
        elif _BY_COLUMNS.search(name) and tensor.rows == columns:
            share = part.shard.columns
        elif _has_large_experts(tensor, names):
            share, total, matrices = part.shard.columns, columns, tensor.rows
        if share is not None:
            size = tensor.size // matrices
            first, end = (size * min(border, total) // max(total, 1) for border in share)
            for start in range(tensor.offset, tensor.offset + tensor.size, size or 1):
                yield tensor.file, start + first, start + end


def _has_large_experts(tensor: TensorRange, names: set[str]) -> bool:
    """Whether a tensor stacks the experts' gate or up projections, unfused, and each is larger than a block."""
    found = _STACKED.fullmatch(tensor.name)
    return found is not None and f"{found[1]}gate_exps.weight" in names and tensor.size > tensor.rows * BLOCK_BYTES


def _is_plain(manifest: Manifest) -> bool:
    """Whether a plan's heads and columns are those of the files.

    With experts, latent attention or MLPs of several widths, a plan counts in larger units.
    """
    inside = [tensor for tensor in manifest.tensors if layer_of(tensor.name) is not None]
    widths = {tensor.rows for tensor in inside if _BY_COLUMNS.search(tensor.name)}
    return len(widths) == 1 and all(_PLAIN.search(tensor.name) for tensor in inside)


def _draft_head(manifest: Manifest, part: Assignment) -> set[str]:
    """The tensors that a shard reads for the model's draft head: its layer, and an embedding."""
    if not (part.last and part.drafting.head):
        return set()
    layers = {tensor.name: layer_of(tensor.name) for tensor in manifest.tensors if not _MTP.match(tensor.name)}
    names = {name for name, layer in layers.items() if layer == part.end and not _UNREAD_COPY.search(name)}
    names |= {tensor.name for tensor in manifest.tensors if _MTP_READ.match(tensor.name)}
    if part.drafting.head_model:  # it is in a file of its own
        names = set()
    if any(_EMBEDDING.search(name) for name in names):
        return names
    return names | {name for name, layer in layers.items() if layer is None and _EMBEDDING.search(name)}


def _uncut(tensor: TensorRange, part: Assignment) -> tuple[int, int] | None:
    layer = layer_of(tensor.name)
    return (0, tensor.rows) if layer is None or part.start <= layer < part.end else None


def _rows(tensor: TensorRange, part: Assignment, manifest: Manifest, tied: bool) -> tuple[int, int] | None:
    """The range of a tensor's rows that the shard reads, or None if it does not read the tensor."""
    name, rows = tensor.name, tensor.rows
    layer = layer_of(name)
    if layer is not None:
        if not part.start <= layer < part.end:
            return None
        found = _BY_HEADS.search(name)
        if found is not None:
            queries = part.shard.heads if found[1] == "q" else None
            span, of = (part.shard.kv_heads, manifest.kv_heads) if queries is None else (queries, manifest.heads)
            return _within(span, of, rows) if of and rows % of == 0 else (0, rows)
        if _BY_COLUMNS.search(name) and rows >= part.shard.columns[1]:
            return part.shard.columns
        return 0, rows
    if _HEAD.search(name):
        return _vocabulary(part, rows)
    if name == "per_layer_token_embd.weight":
        return (0, rows) if part.first else None
    if _EMBEDDING.search(name):
        if part.first and part.rank0:
            return 0, rows
        return _vocabulary(part, rows) if tied else None
    return 0, rows


def _within(heads: tuple[int, int], of: int, rows: int) -> tuple[int, int]:
    each = rows // of
    return min(heads[0] * each, rows), min(heads[1] * each, rows)


def _vocabulary(part: Assignment, rows: int) -> tuple[int, int] | None:
    if not part.last or part.shard.vocabulary[0] >= part.shard.vocabulary[1]:
        return None
    return min(part.shard.vocabulary[0], rows), min(part.shard.vocabulary[1], rows)


def layers_present(manifest: Manifest, has: Callable[[int], bool]) -> list[tuple[int, int]]:
    """The ranges of layers `[start, end)` for which every weight block is stored locally."""
    whole: dict[int, bool] = {}
    for tensor in manifest.tensors:
        layer = layer_of(tensor.name)
        if layer is not None and whole.get(layer, True):
            blocks = manifest.covering(tensor.file, tensor.offset, tensor.offset + tensor.size)
            whole[layer] = all(has(block) for block in blocks)
    runs: list[tuple[int, int]] = []
    for layer in sorted(layer for layer, there in whole.items() if there):
        if runs and runs[-1][1] == layer:
            runs[-1] = (runs[-1][0], layer + 1)
        else:
            runs.append((layer, layer + 1))
    return runs
