"""Builds the planner's `ModelSpec` of a model that both llama.cpp and PyTorch can run, without importing PyTorch.

Tests hold it equal to what `mesh.worker.loader.model_spec` reads from transformers' modules, so that a job's owner and
its successor plan alike, whichever of them has PyTorch.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from mesh.models.gguf_header import Header
from topology.model import DTYPE_BYTES, Extras, ModelSpec, active_share, longest_context


def gguf_spec(headers: Sequence[Header], config: Mapping[str, Any], name: str) -> ModelSpec:
    """Build the spec from the result of `config_of`, which has checked that all layers have the same tensors."""
    return decoder_spec({key: each.shape for header in headers for key, each in header.tensors.items()}, config, name)


def default_dtype(config: Mapping[str, Any], stored: Iterable[str]) -> str:
    """The dtype to run a checkpoint in: that of its config, else the first of its tensors' that is one of
    `DTYPE_BYTES`. Any other, such as float64, gives "float32".
    """
    named = config.get("dtype") or config.get("torch_dtype")
    names = (each.removeprefix("torch.") for each in ([named] if isinstance(named, str) else stored))
    return next((each for each in names if each in DTYPE_BYTES), "float32")


def decoder_spec(shapes: Mapping[str, tuple[int, ...]], config: Mapping[str, Any], name: str) -> ModelSpec:
    """Build the spec in float32, from a complete config and the `shapes` of the tensors by llama.cpp's names."""
    hidden, heads, kv_heads = (config[key] for key in ("hidden_size", "num_attention_heads", "num_key_value_heads"))
    first = {key.removeprefix("blk.0."): shape for key, shape in shapes.items() if key.startswith("blk.0.")}
    routed = first.get("ffn_down_exps.weight")
    experts, columns = (routed[0], routed[-1]) if routed else (1, config["intermediate_size"])
    mlp = 3 * experts * columns * hidden
    idle = mlp * max(1 - config["num_experts_per_tok"] / experts, 0.0) if routed else 0.0

    def elements(*suffixes: str) -> int:
        return sum(math.prod(shape) for key, shape in first.items() if key.endswith(suffixes))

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
            mlp_matrices=3 * experts,
            by_head=elements("attn_q.bias") // heads,
            by_kv_head=elements("attn_k.bias", "attn_v.bias") // kv_heads,
            by_column=elements("ffn_gate.bias", "ffn_up.bias") // columns,
            rank0=elements("attn_output.bias", "ffn_down.bias"),
            whole=elements("norm.weight", "ffn_gate_inp.weight", "_shexp.weight"),
            end=hidden,
        ),
        active=active_share([mlp], [idle], mlp),
    )
