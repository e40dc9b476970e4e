"""Which checkpoints in safetensors llama.cpp computes, by converting them as it loads. All others need PyTorch."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from mesh.errors import ModelError
from mesh.models.files import read_config

#: llama.cpp's architectures by transformers' `model_type`.
FAMILIES: Final[Mapping[str, str]] = {
    "gemma": "gemma",
    "gemma2": "gemma2",
    "gemma3_text": "gemma3",
    "llama": "llama",
    "mistral": "llama",
    "mixtral": "llama",
    "olmo2": "olmo2",
    "phi3": "phi3",
    "qwen2": "qwen2",
    "qwen2_moe": "qwen2moe",
    "qwen3": "qwen3",
    "qwen3_moe": "qwen3moe",
}
#: Whether the chosen experts' weights are made to add up to 1.
_EXPERTS_NORMED: Final = {"qwen2moe": False, "qwen3moe": True}


def why_pytorch(folder: Path, config: Mapping[str, Any]) -> str:
    """Why it takes PyTorch and transformers to serve the checkpoint in `folder`; empty if it does not."""
    return unconverted(config) or ("" if (folder / "tokenizer.json").is_file() else "it has no tokenizer.json")


def is_converted(folder: Path) -> bool:
    """Whether a folder holds a checkpoint that runs without PyTorch. Reads the disk."""
    try:
        return not why_pytorch(folder, read_config(folder))
    except ModelError, OSError, LookupError, TypeError, AttributeError:  # config.json may hold anything
        return False


def rope_of(config: Mapping[str, Any], kind: str = "full_attention") -> dict[str, Any]:
    """Return a config.json's RoPE parameters for the layer type `kind`, from the current or the legacy keys."""
    given = config.get("rope_scaling") or config.get("rope_parameters") or {}
    theta = config.get("rope_theta", 10000.0)
    if kind != "full_attention" and kind not in given:
        given, theta = {}, config.get("rope_local_base_freq", theta)
    given = given.get(kind, given)
    return {"rope_theta": theta, **given, "rope_type": given.get("rope_type", given.get("type", "default"))}


def unconverted(config: Mapping[str, Any]) -> str:
    """Name a config.json setting that llama.cpp would silently ignore; empty if there is none."""
    family = FAMILIES.get(config["model_type"], "")
    gemma = family.startswith("gemma")
    act = config.get("hidden_activation") or config.get("hidden_act")
    rope, local = (rope_of(config, kind)["rope_type"] for kind in ("full_attention", "sliding_attention"))
    windows = family in ("gemma2", "gemma3") or not config.get("use_sliding_window", not family.startswith("qwen"))
    window = None if windows else config.get("sliding_window")
    scalar, step = config.get("query_pre_attn_scalar"), config.get("decoder_sparse_step", 1)
    part = rope_of(config).get("partial_rotary_factor", config.get("partial_rotary_factor")) or 1
    normed = bool(config.get("norm_topk_prob"))
    for key, value, known in (
        ("model_type", config["model_type"], family),
        ("hidden_act", act, act == ("gelu_pytorch_tanh" if gemma else "silu")),
        ("rope_type", rope, rope in ("default", "linear", "llama3")),
        ("rope_type", local, not gemma or local == "default" or family != "gemma3"),
        ("sliding_window", window, window is None or window >= config["max_position_embeddings"]),
        ("query_pre_attn_scalar", scalar, scalar is None or scalar == config.get("head_dim")),
        ("partial_rotary_factor", part, part == 1),
        ("norm_topk_prob", normed, normed == _EXPERTS_NORMED.get(family, normed)),
        ("decoder_sparse_step", step, step == 1 and not config.get("mlp_only_layers")),
        ("use_bidirectional_attention", True, not config.get("use_bidirectional_attention")),
    ):
        if not known:
            return f"{key} {value} is not converted for llama.cpp"
    return ""
