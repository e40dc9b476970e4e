"""Converts a GGUF header to the config.json with which transformers would load the model. Imports neither torch nor
transformers.

Every setting in a header must be supported or refused by name: an ignored one would change the tokens. Keys and tensors
are llama.cpp's (gguf-py's constants).
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from mesh.errors import ModelError
from mesh.models.gguf_header import GgufTensorInfo, Header, read_vector
from mesh.models.gguf_pooling import is_gguf_encoder, pools_in_graph

#: Architectures, with their `model_type` and class in transformers. llama.cpp stores their tensors as the checkpoint
#: does, but for the order of llama's q and k, and for the norms of Gemma, to which it adds 1.
ARCHITECTURES = {
    "gemma": ("gemma", "GemmaForCausalLM"),
    "gemma2": ("gemma2", "Gemma2ForCausalLM"),
    "gemma3": ("gemma3_text", "Gemma3ForCausalLM"),
    "llama": ("llama", "LlamaForCausalLM"),
    "qwen2": ("qwen2", "Qwen2ForCausalLM"),
    "qwen3": ("qwen3", "Qwen3ForCausalLM"),
}
#: Keys that have no effect here: metadata about the file, and values that the tensors give more exactly.
_IGNORED = {"vocab_size", "rope.scaling.finetuned", "attention.layer_norm_epsilon", "tensor_data_layout"}
#: Keys that would change the computation, with the values at which they have no effect.
_NEUTRAL: dict[str, tuple[Any, ...]] = {
    "attention.causal": (True,),
    "attention.clamp_kqv": (0.0,),
    "attention.max_alibi_bias": (0.0,),
    "attn_logit_softcapping": (0.0,),
    "embedding_scale": (0.0, 1.0),
    "expert_count": (0,),
    "expert_used_count": (0,),
    "final_logit_softcapping": (0.0,),
    "leading_dense_block_count": (0,),
    "logit_scale": (0.0, 1.0),
    "nextn_predict_layers": (0,),
    "pooling_type": (0, 1, 2, 3),  # a reranker's 4 is left to llama.cpp
    "residual_scale": (0.0, 1.0),
    "rope.scaling.yarn_ext_factor": (1.0,),
    "rope.scaling.yarn_log_multiplier": (0.0,),
    "use_parallel_residual": (False,),
}
#: Modules by the names that llama.cpp gives their tensors.
MODULES = {"token_embd": "model.embed_tokens", "output_norm": "model.norm", "output": "lm_head"}
LAYER_MODULES = {
    "attn_norm": "input_layernorm",
    "attn_q": "self_attn.q_proj",
    "attn_k": "self_attn.k_proj",
    "attn_v": "self_attn.v_proj",
    "attn_output": "self_attn.o_proj",
    "ffn_norm": "post_attention_layernorm",
    "ffn_gate": "mlp.gate_proj",
    "ffn_up": "mlp.up_proj",
    "ffn_down": "mlp.down_proj",
}
_HEAD_NORMS = {"attn_q_norm": "self_attn.q_norm", "attn_k_norm": "self_attn.k_norm"}
_NORMS_AFTER = {
    "post_attention_norm": "post_attention_layernorm",
    "ffn_norm": "pre_feedforward_layernorm",
    "post_ffw_norm": "post_feedforward_layernorm",
}
#: The additional or differently named layer modules of each architecture.
_MORE_MODULES = {"gemma2": _NORMS_AFTER, "gemma3": _NORMS_AFTER | _HEAD_NORMS, "qwen3": _HEAD_NORMS}
#: By default every Nth layer uses full attention, and the layers before it a sliding window.
_PERIODS = {"gemma2": 2, "gemma3": 6}
#: Models that scale attention by hidden_size / heads instead of head_dim, recognised by their layer count.
_SCALED_BY_HIDDEN = {"gemma2": 46, "gemma3": 62}
#: Types that hold numbers as they are, with numpy's names; the others are quantised.
PLAIN = {"F64": "<f8", "F32": "<f4", "F16": "<f2"}
_ATTENTION, _MLP = ("attn_q", "attn_k", "attn_v", "attn_output"), ("ffn_gate", "ffn_up", "ffn_down")
#: Divisors of the rotary frequencies, one per pair of dimensions: for all contexts, or for long and for short ones.
_FREQS, _LONG, _SHORT = "rope_freqs.weight", "rope_factors_long.weight", "rope_factors_short.weight"


def architecture(header: Header) -> str:
    """Return a GGUF header's `general.architecture`. Raises ModelError if that architecture is not supported."""
    found = header.fields.get("general.architecture")
    if found not in ARCHITECTURES:
        known = ", ".join(ARCHITECTURES)
        raise ModelError(f"{header.path}: GGUF files of architecture {found} are not read; known: {known}")
    return str(found)


def untranslated(header: Header) -> str:
    """Why a GGUF file cannot be converted to a transformers config, so that only llama.cpp can run it; else ""."""
    found = str(header.fields.get("general.architecture"))
    if found not in ARCHITECTURES:
        return f"GGUF files of architecture {found} are computed by llama.cpp alone"
    if header.fields.get(f"{found}.expert_count"):
        return "GGUF files with experts are computed by llama.cpp alone"
    if is_gguf_encoder(header.fields) or pools_in_graph(header):
        return "GGUF files of encoders and rerankers are computed by llama.cpp alone"
    return ""


def names(headers: Sequence[Header]) -> dict[str, str]:
    """Map each tensor's name in transformers to its name in the GGUF files."""
    family, layers = architecture(headers[0]), _layers(headers)
    parts = LAYER_MODULES | _MORE_MODULES.get(family, {})
    modules = {**MODULES}
    for layer in range(layers):
        modules |= {f"blk.{layer}.{short}": f"model.layers.{layer}.{module}" for short, module in parts.items()}
    stored = {name for header in headers for name in header.tensors}
    return {
        f"{module}.{kind}": f"{short}.{kind}"
        for short, module in modules.items()
        for kind in ("weight", "bias")
        if f"{short}.{kind}" in stored
    }


def config_of(headers: Sequence[Header]) -> dict[str, Any]:
    """Build a transformers config.json from the headers of a GGUF model's files.

    Raises ModelError, which names the unsupported key or tensor.
    """
    family = architecture(headers[0])
    given, path = _Settings(headers[0]), headers[0].path
    tensors = {name: stored for header in headers for name, stored in header.tensors.items()}
    layers = given.number("block_count", _layers(headers))
    heads, hidden = (given.number(key) for key in ("attention.head_count", "embedding_length"))
    kv_heads = given.number("attention.head_count_kv", heads)
    if heads % kv_heads:
        raise ModelError(f"{path}: {heads} query heads do not share {kv_heads} KV heads")
    head_dim = given.number("attention.key_length", hidden // heads)
    if given.number("attention.value_length", head_dim) != head_dim:
        raise given.refused("attention.value_length", f"other than attention.key_length, {head_dim},")
    if given.number("rope.dimension_count", head_dim) != head_dim:
        raise given.refused("rope.dimension_count", f"other than a head's length, {head_dim},")
    context = given.number("context_length")
    config = {
        "model_type": ARCHITECTURES[family][0],
        "architectures": [ARCHITECTURES[family][1]],
        "hidden_size": hidden,
        "intermediate_size": given.number("feed_forward_length"),
        "num_hidden_layers": layers,
        "num_attention_heads": heads,
        "num_key_value_heads": kv_heads,
        "head_dim": head_dim,
        "hidden_act": "silu",
        "max_position_embeddings": context,
        "rms_norm_eps": given.real("attention.layer_norm_rms_epsilon"),
        "rope_parameters": _rope(given, tensors, head_dim),
        "tie_word_embeddings": "output.weight" not in tensors,
        "bos_token_id": None,
        "eos_token_id": None,  # generation_config.json has all that the header names
        "dtype": "float32",
    }
    window = given.number("attention.sliding_window", 0)
    if family.startswith("gemma"):
        config |= _gemma(given, family, config, window)
    elif 0 < window < context:
        raise given.refused("attention.sliding_window", "of a model of this architecture")
    given.check_rest()
    _check_kinds(tensors)
    return config | _tensors(path, family, config, tensors)


def _gemma(given: _Settings, family: str, config: Mapping[str, Any], window: int) -> dict[str, Any]:
    """Gemma's additional config: sliding windows, logit soft-capping, and separate RoPE for sliding layers."""
    found: dict[str, Any] = {"hidden_act": "gelu_pytorch_tanh", "hidden_activation": "gelu_pytorch_tanh"}
    if family == "gemma":
        return found
    layers, rope = config["num_hidden_layers"], config["rope_parameters"]
    by_hidden = layers == _SCALED_BY_HIDDEN[family]
    head = config["hidden_size"] // config["num_attention_heads"] if by_hidden else config["head_dim"]
    caps = {"gemma2": (50.0, 30.0), "gemma3": (None, None)}[family]
    found |= {
        "query_pre_attn_scalar": head,
        "attn_logit_softcapping": given.cap("attn_logit_softcapping", caps[0]),
        "final_logit_softcapping": given.cap("final_logit_softcapping", caps[1]),
        "sliding_window": window or (4096 if family == "gemma2" else config["max_position_embeddings"]),
        "layer_types": given.windows("attention.sliding_window_pattern", _PERIODS[family], layers),
    }
    if family == "gemma3":
        local = {"rope_type": "default", "rope_theta": given.real("rope.freq_base_swa", 10000.0)}
        found["rope_parameters"] = {"full_attention": rope, "sliding_attention": local}
    return found


def _layers(headers: Sequence[Header]) -> int:
    """The header's layer count. Raises ModelError if it exceeds the number of tensors."""
    count, tensors = _Settings(headers[0]).number("block_count"), sum(len(header.tensors) for header in headers)
    if count > tensors:
        raise ModelError(f"{headers[0].path} names {count} layers and has {tensors} tensors: fetch it again")
    return count


class _Settings:
    """A typed reader for the architecture's keys in a GGUF header. Tracks the keys read, for `check_rest`."""

    def __init__(self, header: Header) -> None:
        self._path = header.path
        self._prefix = f"{header.fields['general.architecture']}."
        self._fields = header.fields
        self._asked: set[str] = set()

    def number(self, key: str, default: int | None = None) -> int:
        """Read an integer key. A per-layer list is accepted if all of its values are equal."""
        found = self._field(key, default)
        if isinstance(found, list) and len(set(found)) == 1:
            found = found[0]
        if isinstance(found, list):
            raise self.refused(key, "that differs from layer to layer")
        if isinstance(found, bool) or not isinstance(found, int) or found < (0 if default == 0 else 1):
            raise ModelError(f"{self._path}: {self._prefix}{key} is {found!r:.40}, not a whole number above 0")
        return found

    def real(self, key: str, default: float | None = None) -> float:
        """Read a key that must be a finite, positive number."""
        found = self._field(key, default)
        if isinstance(found, bool) or not isinstance(found, int | float) or not 0 < found < math.inf:
            raise ModelError(f"{self._path}: {self._prefix}{key} is {found!r:.40}, not a number above 0")
        return float(found)

    def cap(self, key: str, default: float | None) -> float | None:
        """Read a soft-capping key: a positive number, or None if the value is 0 (no cap)."""
        if self._fields.get(self._prefix + key, default or 0) == 0:
            self._asked.add(key)
            return None
        return self.real(key, default)

    def windows(self, key: str, period: int, layers: int) -> list[str]:
        """Read each layer's attention type (sliding or full), given as per-layer flags or as a period."""
        found = self._field(key, period)
        if isinstance(found, int) and not isinstance(found, bool) and found > 0:
            found = [layer % found < found - 1 for layer in range(layers)]
        if not isinstance(found, list) or len(found) < layers:
            raise self.refused(key, f"for {layers} layers")
        return ["sliding_attention" if each else "full_attention" for each in found[:layers]]

    def text(self, key: str, default: str) -> str:
        return str(self._field(key, default))

    def refused(self, key: str, reason: str) -> ModelError:
        value = self._fields.get(self._prefix + key)
        return ModelError(f"{self._path}: {self._prefix}{key} {reason} is not served (it is {value!r:.40})")

    def tensor_refused(self, name: str, reason: str) -> ModelError:
        return ModelError(f"{self._path}: tensor {name} {reason} is not served")

    def check_rest(self) -> None:
        """Raise ModelError if the GGUF header has a key that the conversion never read and that could change the
        model's output.
        """
        for full, value in self._fields.items():
            key = full.removeprefix(self._prefix)
            if key == full or key in self._asked or key in _IGNORED:
                continue
            if key not in _NEUTRAL or value not in _NEUTRAL[key]:
                raise self.refused(key, "changes the model in a way that" if key in _NEUTRAL else "is unknown here and")

    def _field(self, key: str, default: Any) -> Any:
        self._asked.add(key)
        found = self._fields.get(self._prefix + key, default)
        if found is None:
            raise ModelError(f"{self._path} does not say {self._prefix}{key}: convert the model again")
        return found


def _rope(given: _Settings, tensors: Mapping[str, GgufTensorInfo], head_dim: int) -> dict[str, Any]:
    """Build transformers' `rope_parameters`. Frequency factors stored as tensors are expressed as longrope."""
    theta, context = given.real("rope.freq_base", 10000.0), given.number("context_length")
    kind = given.text("rope.scaling.type", "linear")
    factor = given.real("rope.scaling.factor", given.real("rope.scale_linear", 1.0))
    original = given.number("rope.scaling.original_context_length", context)
    attention = given.real("rope.scaling.attn_factor", given.real("rope.scaling.yarn_attn_factor", 1.0))
    fast, slow = given.real("rope.scaling.yarn_beta_fast", 32.0), given.real("rope.scaling.yarn_beta_slow", 1.0)
    factors = {name: _factors(given, tensors[name], head_dim) for name in (_FREQS, _LONG, _SHORT) if name in tensors}
    if kind not in ("none", "linear", "yarn", "longrope"):
        raise given.refused("rope.scaling.type", "of this name")
    if (_LONG in factors) != (_SHORT in factors) or (kind == "longrope") != (_LONG in factors):
        raise given.refused("rope.scaling.type", f"beside the tensors {', '.join(factors) or 'without factors'}")
    if kind == "longrope":
        return _longrope(theta, factors[_SHORT], factors[_LONG], original, attention)
    if _FREQS in factors:
        if kind == "yarn":
            raise given.tensor_refused(_FREQS, "beside rope.scaling.type yarn")
        scaled = [each * factor if kind == "linear" else each for each in factors[_FREQS]]
        return _longrope(theta, scaled, scaled, context, 1.0)
    if kind == "yarn":
        # llama.cpp multiplies its factor by the YaRN paper's; transformers' `attention_factor` is the product.
        whole = attention * (0.1 * math.log(factor) + 1.0 if factor > 1 else 1.0)
        return {
            "rope_type": "yarn",
            "rope_theta": theta,
            "factor": factor,
            "original_max_position_embeddings": original,
            "attention_factor": whole,
            "beta_fast": fast,
            "beta_slow": slow,
        }
    if attention != 1.0:
        raise given.refused("rope.scaling.attn_factor", "without YaRN or longrope")
    if kind == "linear" and factor != 1.0:
        return {"rope_type": "linear", "rope_theta": theta, "factor": factor}
    return {"rope_type": "default", "rope_theta": theta}


def _longrope(theta: float, short: list[float], long: list[float], original: int, attention: float) -> dict[str, Any]:
    return {
        "rope_type": "longrope",
        "rope_theta": theta,
        "short_factor": short,
        "long_factor": long,
        "factor": 1.0,
        "original_max_position_embeddings": original,
        "attention_factor": attention,
    }


def _factors(given: _Settings, stored: GgufTensorInfo, head_dim: int) -> list[float]:
    if stored.shape != (head_dim // 2,):
        raise given.tensor_refused("of rotary factors", f"of shape {list(stored.shape)}, for heads of {head_dim},")
    found = read_vector(stored)
    if not all(0 < each < math.inf for each in found):
        raise ModelError(f"{stored.path}: its rotary factors are not numbers above 0: fetch it again")
    return found


def _check_kinds(tensors: Mapping[str, GgufTensorInfo]) -> None:
    """Raise ModelError if a GGUF tensor has a type that cannot be dequantised. Tries one block of each type."""
    import numpy as np
    from gguf import GGML_QUANT_SIZES, GGMLQuantizationType, dequantize

    for kind, (name, stored) in {stored.kind: (name, stored) for name, stored in tensors.items()}.items():
        known = GGMLQuantizationType[kind]
        try:
            if kind not in PLAIN:
                dequantize(np.zeros((1, GGML_QUANT_SIZES[known][1]), np.uint8), known)
        except NotImplementedError:
            raise ModelError(f"{stored.path}: tensor {name} is stored as {kind}, which is not dequantised") from None


def _tensors(
    path: Path, family: str, config: Mapping[str, Any], tensors: Mapping[str, GgufTensorInfo]
) -> dict[str, Any]:
    """Derive the config.json entries that a GGUF model's tensors imply.

    Raises ModelError for a missing, unknown or misshapen tensor.
    """
    hidden, columns, layers = (config[key] for key in ("hidden_size", "intermediate_size", "num_hidden_layers"))
    q, kv = (config[key] * config["head_dim"] for key in ("num_attention_heads", "num_key_value_heads"))
    rows = tensors["token_embd.weight"].shape[0] if "token_embd.weight" in tensors else 0
    shapes: dict[str, tuple[int, ...]] = {"token_embd.weight": (rows, hidden), "output_norm.weight": (hidden,)}
    if not config["tie_word_embeddings"]:
        shapes["output.weight"] = (rows, hidden)
    matrices = {
        **dict(zip(_ATTENTION, ((q, hidden), (kv, hidden), (kv, hidden), (hidden, q)), strict=True)),
        **dict(zip(_MLP, ((columns, hidden), (columns, hidden), (hidden, columns)), strict=True)),
    }
    biased: tuple[str, ...] = _ATTENTION[:3] if family == "qwen2" else ()
    settings: dict[str, Any] = {"vocab_size": rows}
    if family == "llama":
        settings = {**settings, "attention_bias": "blk.0.attn_q.bias" in tensors}
        settings["mlp_bias"] = "blk.0.ffn_gate.bias" in tensors
        biased = (*(_ATTENTION if settings["attention_bias"] else ()), *(_MLP if settings["mlp_bias"] else ()))
    elif family == "qwen2":
        settings |= {"use_sliding_window": False, "sliding_window": None}
    for layer in range(layers):
        at = f"blk.{layer}."
        shapes |= {f"{at}{name}.weight": shape for name, shape in matrices.items()}
        shapes |= {f"{at}{name}.bias": matrices[name][:1] for name in biased}
        more = _MORE_MODULES.get(family, {})
        for name in {"attn_norm", "ffn_norm", *more}:
            shapes[f"{at}{name}.weight"] = (config["head_dim"] if name in _HEAD_NORMS else hidden,)
    for name, shape in shapes.items():
        if name not in tensors:
            raise ModelError(f"{path} has no tensor {name}: it was not made by llama.cpp's converter, or not whole")
        if tensors[name].shape != shape:
            found = list(tensors[name].shape)
            raise ModelError(f"{path}: tensor {name} has shape {found}, which does not fit its header's {list(shape)}")
    extra = next((name for name in tensors if name not in shapes and name not in (_FREQS, _LONG, _SHORT)), None)
    if extra is not None:
        raise ModelError(f"{path}: tensor {extra} is not supported in a {family} model")
    return settings
