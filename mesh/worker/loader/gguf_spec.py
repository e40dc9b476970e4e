"""Builds the planner's `ModelSpec` of a GGUF model that PyTorch can run too, without importing PyTorch.

A test holds it equal to what `mesh.worker.loader.model_spec` reads from transformers' modules.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from mesh.models.gguf_header import Header
from topology.model import Extras, ModelSpec, longest_context


def gguf_spec(headers: Sequence[Header], config: Mapping[str, Any], name: str) -> ModelSpec:
    """Build the spec from the result of `config_of`, which has checked that all layers have the same tensors."""
    hidden, heads, kv_heads, columns = (
        config[key] for key in ("hidden_size", "num_attention_heads", "num_key_value_heads", "intermediate_size")
    )
    first = {key: each.shape for header in headers for key, each in header.tensors.items() if key.startswith("blk.0.")}

    def elements(*suffixes: str) -> int:
        return sum(shape[0] for key, shape in first.items() if key.endswith(suffixes))

    return ModelSpec(
        name=name,
        layers=config["num_hidden_layers"],
        hidden=hidden,
        heads=heads,
        kv_heads=kv_heads,
        head_dim=config["head_dim"],
        intermediate=columns,
        vocab=config["vocab_size"],
        tied_embeddings=config["tie_word_embeddings"],
        dtype="float32",
        context=longest_context(config["max_position_embeddings"], config["rope_parameters"]),
        extras=Extras(
            mlp_matrices=3,
            by_head=elements("attn_q.bias") // heads,
            by_kv_head=elements("attn_k.bias", "attn_v.bias") // kv_heads,
            by_column=elements("ffn_gate.bias", "ffn_up.bias") // columns,
            rank0=elements("attn_output.bias", "ffn_down.bias"),
            whole=elements("norm.weight"),
            end=hidden,
        ),
    )
