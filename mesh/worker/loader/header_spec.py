"""Builds the planner's `ModelSpec` of a model that both llama.cpp and PyTorch can run, without importing PyTorch.

Tests hold it equal to what `mesh.worker.loader.model_spec` reads from transformers' modules, so that a job's owner and
its heir plan alike, whichever of them has PyTorch.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from mesh.errors import WorkerError
from mesh.models.converted import rope_of
from mesh.models.files import weight_files
from mesh.models.gguf_header import Header
from mesh.models.safetensors_header import read_header
from topology.model import DTYPE_BYTES, Extras, ModelSpec, active_share, longest_context

#: PyTorch's names of the dtypes of safetensors that a model can run in.
_DTYPES: Final = {"F32": "float32", "BF16": "bfloat16", "F16": "float16"}


def gguf_spec(headers: Sequence[Header], config: Mapping[str, Any], name: str) -> ModelSpec:
    """Build the spec from the result of `config_of`, which has checked that all layers have the same tensors."""
    return _spec({key: each.shape for header in headers for key, each in header.tensors.items()}, config, name)


def checkpoint_spec(folder: Path, config: Mapping[str, Any]) -> ModelSpec:
    """Build the spec of safetensors that llama.cpp converts. Raises ModelError if the files do not fit the config."""
    from mesh.worker.backends.ggml.files.checkpoint import Checkpoint
    from mesh.worker.backends.ggml.files.slices import HEAD, without_weights
    from mesh.worker.backends.ggml.library import library
    from mesh.worker.backends.ggml.survey import check_loadable

    with closing(Checkpoint(folder, "")) as model:
        held = without_weights(model, str(folder))
        with suppress(WorkerError):  # without a llama.cpp here, the sites that compute check it
            check_loadable(library(), held, str(folder))
    family = model.settings["general.architecture"]
    complete = {
        **config,
        "num_key_value_heads": model.settings[f"{family}.attention.head_count_kv"],
        "head_dim": model.settings[f"{family}.attention.key_length"],
        "vocab_size": held.vocab,
        "tie_word_embeddings": HEAD not in model.shapes,
        "rope_parameters": None if family == "gemma3" else rope_of(config),  # its length includes the scaling
    }
    stored = {name: entry.dtype for file in weight_files(folder) for name, entry in read_header(file).items()}
    dtype = default_dtype(config, (_DTYPES.get(stored[name], "") for name in sorted(stored)))
    return replace(_spec(model.shapes, complete, folder.name), dtype=dtype)


def default_dtype(config: Mapping[str, Any], stored: Iterable[str]) -> str:
    """The dtype to run a checkpoint in: that of its config, else the first of its tensors' that is one of
    `DTYPE_BYTES`. Any other, such as float64, gives "float32".
    """
    named = config.get("dtype") or config.get("torch_dtype")
    names = (each.removeprefix("torch.") for each in ([named] if isinstance(named, str) else stored))
    return next((each for each in names if each in DTYPE_BYTES), "float32")


def _spec(shapes: Mapping[str, tuple[int, ...]], config: Mapping[str, Any], name: str) -> ModelSpec:
    """`shapes` has the tensors by llama.cpp's names."""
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
