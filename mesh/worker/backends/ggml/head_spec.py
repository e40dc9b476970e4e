"""Finds out whether llama.cpp computes a GGUF model's draft head, and what the head takes.

llama.cpp ends its process over a head that it cannot compute, and a model must not be refused for its head. So a
process of its own tries it, without weights: `python -m mesh.worker.backends.ggml.head_spec FILE` prints the elements
that a position takes in the head's KV cache.
"""

from __future__ import annotations

import math
import re
import resource
import sys
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from mesh.errors import MeshError, ModelError, WorkerError
from mesh.models.gguf_header import Header
from mesh.models.gguf_parts import parts_and_head
from mesh.models.head_files import TappingHeadFile, check_token_map, tapping_head_file
from mesh.processes.interpreter import python_module
from mesh.processes.replies import NoReply, answer, call
from mesh.worker.backends.ggml.draft_head import nextn_functions
from mesh.worker.backends.ggml.files.draft_head import head_slice, reads_embedding, with_head
from mesh.worker.backends.ggml.files.slices import EMBEDDING, HEAD, GGUFModel, is_expert, without_weights
from mesh.worker.backends.ggml.library import library
from mesh.worker.backends.ggml.survey import head_cache_width
from topology.model import DraftHeadSpec, ModelSpec

#: The architectures for which llama.cpp has the graph of an MTP layer. For any other it would build the main model's.
ARCHITECTURES: Final = frozenset({
    "bailingmoe3", "cohere2moe", "deepseek2", "deepseek32", "deepseek4", "glm-dsa", "glm4moe", "glm5-next", "hy_v3",
    "mimo2", "nemotron_h_moe", "qwen35", "qwen35moe", "qwen3next", "qwen4exp", "step35",
})  # fmt: skip
_TIMEOUT_S: Final = 60.0


def with_draft_head(spec: ModelSpec, headers: Sequence[Header], head: Header | None) -> ModelSpec:
    """Return the spec with the model's draft head, or with the reason why it cannot be used."""
    if head is None:
        return spec
    fields = headers[0].fields
    family = fields["general.architecture"]
    if family not in ARCHITECTURES:
        return replace(spec, no_head=f"llama.cpp does not compute that of the architecture {family}")
    try:
        return replace(spec, head=_mtp_spec(headers, head))
    except ModelError as error:
        return replace(spec, no_head=str(error))


def head_file_spec(headers: Sequence[Header], mtp: Header | None, name: str) -> ModelSpec:
    """Describe a file that holds only a draft head (`ModelSpec.only_head`). Raises ModelError if it cannot be used."""
    fields, path = headers[0].fields, headers[0].path
    family, file = fields["general.architecture"], tapping_head_file(headers)
    embedding = next((each.tensors[EMBEDDING] for each in headers if EMBEDDING in each.tensors), None)
    try:
        if file is not None:
            head, (layers, hidden, vocab) = _tapping_spec(file), (file.taps[-1], file.target_hidden, file.vocab)
        elif mtp is None or family not in ARCHITECTURES or embedding is None:
            raise ModelError(f"llama.cpp does not compute such a head of the architecture {family}")
        else:
            head, layers, (vocab, hidden) = _mtp_spec(headers, mtp), fields[f"{family}.block_count"], embedding.shape
    except (ModelError, WorkerError) as error:
        raise ModelError(f"{path} is no usable draft head: {error}") from None
    why = "it is a draft head for another model, not a decoder of text"
    return ModelSpec(
        name=name, layers=layers, hidden=hidden, heads=1, kv_heads=1, head_dim=1, intermediate=1, vocab=vocab,
        tied_embeddings=False, dtype="float32", context=1, no_ggml=why, no_pytorch=why, head=head, only_head=True,
    )  # fmt: skip


def _tapping_spec(file: TappingHeadFile) -> DraftHeadSpec:
    check_token_map(file)
    cache_width, fields = _probed(file.header.path), file.header.fields
    family = fields["general.architecture"]
    sizes = {name: each.nbytes for name, each in file.header.tensors.items()}
    return DraftHeadSpec(
        weight_bytes=sum(sizes.values()),
        read_bytes=_read_bytes({name: size for name, size in sizes.items() if name != EMBEDDING}, fields),
        cache_width=cache_width,
        reads_embedding=EMBEDDING in file.borrowed,
        reads_lm_head=HEAD in file.borrowed,
        taps=file.taps,
        block_drafts=file.block_drafts,
        layers=fields[f"{family}.block_count"],
        runs_in_group=file.runs_in_group,
    )


def _read_bytes(sizes: Mapping[str, int], fields: Mapping[str, Any]) -> int:
    """The bytes of tensors with these `sizes` that one token reads: of experts only those that it is routed to."""
    experts = sum(size for name, size in sizes.items() if is_expert(name))
    count, chosen = (fields.get(f"{fields['general.architecture']}.expert_{key}") for key in ("count", "used_count"))
    share = chosen / count if isinstance(chosen, int) and count else 1.0
    return sum(sizes.values()) - experts + math.ceil(share * experts)


def _mtp_spec(headers: Sequence[Header], head: Header) -> DraftHeadSpec:
    cache_width = _probed(headers[0].path)
    sizes = {name: each.nbytes for name, each in head.tensors.items()}
    stored = {name: each.nbytes for header in headers for name, each in header.tensors.items()}
    layer = {name: size for name, size in sizes.items() if not re.search(r"\.(embed_tokens|shared_head_head)\.", name)}
    read_bytes = _read_bytes(layer, headers[0].fields) + stored.get(HEAD, stored[EMBEDDING])
    return DraftHeadSpec(sum(sizes.values()), read_bytes, cache_width, reads_embedding(head))


def _probed(path: Path) -> int:
    """Run `cache_width_of` in a process of its own. Raises ModelError."""
    try:
        return call(python_module(__spec__.name, str(path)), dict[str, int], _TIMEOUT_S)["cache_width"]
    except MeshError as error:
        said = f"the process that tried it {error}" if isinstance(error, NoReply) else str(error)
        said = re.sub(r"^.*?\S+\.\w+:\d+: ", "llama.cpp: ", said)  # its assertions begin with a place in its source
        raise ModelError(said.replace(str(path), path.name)[:300]) from None


def cache_width_of(path: Path) -> int:
    """The elements of a position in the KV cache of a GGUF model's draft head. Raises MeshError, or aborts."""
    headers, head = parts_and_head(path)
    nextn_functions(lib := library())
    if (file := tapping_head_file(headers)) is not None:
        with closing(GGUFModel([file.header], "")) as files:
            return head_cache_width(lib, head_slice(file, files, real=False).weights, path.name)
    if head is None:
        raise ModelError(f"{path} has no draft head")
    model, own = GGUFModel(headers, ""), GGUFModel([head], "")
    try:
        tensors = [own.tensor(name, name) for name in own.shapes]
        held = with_head(without_weights(model, path.name), head, tensors, real=False)
        return head_cache_width(lib, held, path.name)
    finally:
        model.close()
        own.close()


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    sys.exit(answer(lambda: {"cache_width": cache_width_of(Path(sys.argv[1]))}))
