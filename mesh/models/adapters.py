"""Recognises LoRA adapters: GGUF files of llama.cpp's converter, and folders that peft has saved. Reads only headers.

Workers and other sites open an adapter as they do a model, as a folder with a config.json. That is peft's own
configuration, or for a GGUF file one with the keys `peft_type` and `BASE`.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from mesh.errors import ModelError
from mesh.models.files import PEFT_CONFIG, PEFT_WEIGHTS, read_json
from mesh.models.gguf_header import Header, read_header
from mesh.models.gguf_parts import gguf_of
from mesh.models.safetensors_header import read_header as read_safetensors

#: The key of the model that an adapter was trained on.
BASE: Final = "base_model_name_or_path"
#: What the adapter of a training is called, after the name of its merged model.
PUBLISHED_SUFFIX: Final = "-lora"
#: A matrix in peft's files: the module that it adapts, and which of the two it is.
PEFT_TENSOR: Final = re.compile(r"(?:base_model\.model\.)?(.+)\.lora_([AB])\.weight")
_GGUF_TENSOR: Final = re.compile(r"(.+)\.lora_([ab])")
_LAYER: Final = re.compile(r"(?:^blk|\.layers|\.h)\.(\d{1,4})\.")
#: First matrices that take the hidden state in every architecture.
_READS_HIDDEN: Final = re.compile(r"\.(?:attn_[qkv]\.weight\.lora_a|self_attn\.[qkv]_proj\.lora_A\.weight)$")
#: Options of peft with which an adapter is more than scaled products of two matrices.
_VARIANTS: Final = ("use_dora", "use_qalora", "lora_bias", "alpha_pattern", "alora_invocation_tokens")


class AdapterShape(NamedTuple):
    """What an adapter needs of its model, and the memory that llama.cpp takes for it."""

    #: The model's hidden size; 0 if the adapter does not show it.
    hidden: int
    #: The fewest layers that the model can have.
    layers: int
    #: The size of its largest layer, and of what lies outside the layers.
    layer_bytes: int
    other_bytes: int


def adapter_config(path: Path) -> dict[str, Any] | None:
    """The config.json of the adapter in a folder; None if it holds no adapter. Raises ModelError."""
    file = next((file for name in ("config.json", PEFT_CONFIG) if (file := path / name).is_file()), None)
    config = None if file is None else read_json(file)
    return config if isinstance(config, dict) and "peft_type" in config else None


def gguf_adapter_config(header: Header) -> dict[str, Any] | None:
    """The config.json of the adapter in a GGUF file; None if it holds no adapter."""
    fields = header.fields
    if fields.get("general.type") != "adapter":
        return None
    return {
        "peft_type": str(fields.get("adapter.type", "")).upper(),
        BASE: fields.get("general.base_model.0.repo_url") or fields.get("general.base_model.0.name"),
        "alora_invocation_tokens": "adapter.alora.invocation_tokens" in fields,
    }


def adapter_shape(path: Path, config: Mapping[str, Any]) -> AdapterShape:
    """Check the adapter in a GGUF file or a folder, and measure it. Raises ModelError."""
    variant = config["peft_type"] if config["peft_type"] != "LORA" else next(filter(config.get, _VARIANTS), "")
    if variant != "":
        raise ModelError(f"{path} is an adapter with {variant!s:.40}, and only plain LoRA is served: merge it")
    if (file := path if path.is_file() else gguf_of(path)) is not None:
        stored = read_header(file).tensors.items()
        tensors = {name: (each.shape, each.nbytes) for name, each in stored if not name.endswith("_norm.weight")}
    else:
        peft_scale(config, path)
        entries = read_safetensors(path / PEFT_WEIGHTS).items()
        tensors = {name: (each.shape, 4 * math.prod(each.shape)) for name, each in entries}
    sizes: dict[int, int] = {}
    for name, (shape, size) in tensors.items():
        if len(shape) < 2 or not (_GGUF_TENSOR if file else PEFT_TENSOR).fullmatch(name):
            raise ModelError(f"{path} has the tensor {name:.120}, and only plain LoRA is served: merge it")
        layer = int(found[1]) if (found := _LAYER.search(name)) else -1
        sizes[layer] = sizes.get(layer, 0) + size
    if not sizes:
        raise ModelError(f"{path} has no tensors: fetch it again")
    hidden = next((shape[-1] for name, (shape, _) in tensors.items() if _READS_HIDDEN.search(name)), 0)
    other_bytes = sizes.pop(-1, 0)
    return AdapterShape(hidden, max(sizes, default=0) + 1, max(sizes.values(), default=0), other_bytes)


def peft_scale(config: Mapping[str, Any], where: Path) -> float:
    """The `alpha` of llama.cpp, which scales by alpha / rank, for one of peft's adapters. Raises ModelError."""
    alpha, rank = config.get("lora_alpha"), config.get("r")
    if not isinstance(alpha, int | float) or not isinstance(rank, int) or not (0 < alpha < 1e9 and rank > 0):
        raise ModelError(f"{where}: its lora_alpha and r must be positive numbers")
    if config.get("use_rslora") and config.get("rank_pattern"):
        raise ModelError(f"{where} is an adapter with use_rslora and rank_pattern, which is not served: merge it")
    return alpha * (math.sqrt(rank) if config.get("use_rslora") else 1.0)
