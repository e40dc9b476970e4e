"""Reads from a GGUF header whether its model is an encoder, and how it gives embeddings or scores."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from mesh.errors import ModelError
from mesh.models.gguf_header import Header

#: llama.cpp's architectures in which every position attends to all others.
ENCODERS: Final = (
    "bert", "eurobert", "gemma-embedding", "gemma-embedding2", "jina-bert-v2", "jina-bert-v3", "llama-embed",
    "modern-bert", "neo-bert", "nomic-bert", "nomic-bert-moe", "t5encoder",
)  # fmt: skip
#: A reranker's pooling, whose result is a score.
RANK: Final = "rank"
#: By `llama_pooling_type`, the names that sentence-transformers has.
POOLINGS: Final = {1: "mean", 2: "cls", 3: "lasttoken", 4: RANK}


def is_gguf_encoder(fields: Mapping[str, Any]) -> bool:
    """Whether a GGUF header's fields are those of an encoder, or of a decoder that was trained to pool as one."""
    family = fields.get("general.architecture")
    return family in ENCODERS or (
        fields.get(f"{family}.attention.causal") is False and f"{family}.pooling_type" in fields
    )


def pooling_of(header: Header) -> str:
    """The pooling that a GGUF header names; empty if it names none.

    llama.cpp's converter names none for most cross-encoders, which are known by their classifier.
    """
    found = header.fields.get(f"{header.fields.get('general.architecture')}.pooling_type")
    if isinstance(found, int) and found > 0:
        return POOLINGS.get(found, f"type {found}")
    return RANK if _classifies(header) and is_gguf_encoder(header.fields) else ""


def check_classifier(headers: Sequence[Header]) -> None:
    """Raise ModelError for a reranker without its whole classifier. llama.cpp would give scores that mean nothing."""
    first = headers[0]
    if pooling_of(first) != RANK:
        return
    if not any(map(_classifies, headers)):
        raise ModelError(f"{first.path} is a reranker without its classifier, cls.output.weight: convert it again")
    if first.fields.get("general.architecture") == "bert" and not any("cls.weight" in it.tensors for it in headers):
        raise ModelError(
            f"{first.path} would give wrong scores, because llama.cpp's converter has left out BERT's pooler layer: "
            "serve this reranker from its safetensors"
        )


def _classifies(header: Header) -> bool:
    return "cls.weight" in header.tensors or "cls.output.weight" in header.tensors


def pools_in_graph(header: Header) -> bool:
    """Whether layers follow the pooling, so that llama.cpp has to pool: a classifier, or EmbeddingGemma's two."""
    return pooling_of(header) == RANK or (bool(pooling_of(header)) and "dense_2.weight" in header.tensors)


def pooling_defaults(header: Header) -> dict[str, Any]:
    """The content of `mesh.models.files.POOLING_DEFAULTS` for a GGUF model; empty if it needs none."""
    found = {
        "pooling_mode": pooling_of(header),
        "fixed_pooling": pools_in_graph(header),
        "rerank_template": header.fields.get("tokenizer.chat_template.rerank") if pooling_of(header) == RANK else "",
    }
    return {key: value for key, value in found.items() if value}
