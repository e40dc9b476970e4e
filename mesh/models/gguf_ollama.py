"""Translates the header of a GGUF file that ollama converted for its own engine into llama.cpp's layout.

Such a file has other names for some settings and tensors, lacks what ollama's code knows of the family, and holds the
encoders for images and sound. The decoder's weights are the same bytes, so the file is read where it is.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Any, Final

from mesh.models import gguf_templates

REFUSAL: Final = (
    "is in ollama's own layout, which is not read for this model: take its GGUF file from Hugging Face, with "
    "`mesh run PUBLISHER/MODEL-GGUF:Q4_K_M`"
)
_ARCHITECTURE, _TEMPLATE, _TOKENIZER = "general.architecture", "tokenizer.chat_template", "tokenizer.ggml."
_RENAMED: Final = {"gptoss": "gpt-oss", "qwen25vl": "qwen2vl"}
#: Settings that llama.cpp's converter never writes.
_MARKS: Final = ("rope.local.freq_base", "rope.global.freq_base")
#: The tensors and settings of the encoders, and Qwen's draft head, whose weights would have to be converted.
_LEFT_OUT: Final = ("v.", "a.", "mm.", "model.vision_tower.", "mtp.", "vision.", "audio.")
#: The layer counts of Gemma 3 4B, 12B and 27B, whose files do not say that their positions are scaled.
_SCALED_GEMMAS: Final = (34, 48, 62)
#: The tokens that Gemma 3 matches whole, which ollama stores as ordinary ones.
_GEMMA_WHOLE: Final = re.compile(r"\n+|\t+|\u2581{2,}|</?\w+>|\[multimodal\]")
_NORMAL, _USER_DEFINED = 1, 4


@dataclass
class _Model:
    """A header while it is translated. `settings` and `tokenizer` have their keys without the prefix."""

    settings: dict[str, Any]
    tokenizer: dict[str, Any]
    shapes: Mapping[str, tuple[int, ...]]
    #: The stored name of each tensor, by llama.cpp's name.
    names: dict[str, str]
    #: The chat template for a file that has none.
    template: str = ""

    def rename(self, pattern: str, new: str) -> None:
        self.names = {re.sub(pattern, new, name): stored for name, stored in self.names.items()}


def is_ollamas(fields: Mapping[str, Any], tensors: Collection[str]) -> bool:
    """Whether a header is in ollama's own layout."""
    family = str(fields.get(_ARCHITECTURE))
    has_encoder = {"blk", "v"} <= {name.partition(".")[0] for name in tensors}
    return has_encoder or family in _RENAMED or any(f"{family}.{key}" in fields for key in _MARKS)


def translate(
    fields: Mapping[str, Any], shapes: Mapping[str, tuple[int, ...]]
) -> tuple[dict[str, Any], dict[str, str]] | None:
    """Return llama.cpp's fields for a header of ollama's, and the stored name of each tensor by llama.cpp's name.

    Returns None for any other header, and for a family or a variant that is not known here.
    """
    family = str(fields.get(_ARCHITECTURE))
    if family not in _FAMILIES or not is_ollamas(fields, shapes):
        return None
    settings = {key: value for key, value in _below(fields, f"{family}.").items() if not key.startswith(_LEFT_OUT)}
    names = {name: name for name in shapes if not name.startswith(_LEFT_OUT)}
    model = _Model(settings, _below(fields, _TOKENIZER), shapes, names)
    try:
        if experts := shapes.get("blk.0.ffn_down_exps.weight"):
            settings["expert_feed_forward_length"] = experts[-1]
        for key in model.tokenizer.keys() & {"tokens", "scores", "token_type"}:  # an image's token may have no row
            model.tokenizer[key] = model.tokenizer[key][: shapes["token_embd.weight"][0]]
        is_known = _FAMILIES[family](model)
    except LookupError, TypeError, ValueError:  # a setting is missing, or is not as ollama writes it
        return None
    template, name = fields.get(_TEMPLATE) or model.template, _RENAMED.get(family, family)
    if not (is_known and template):
        return None
    found = {key: value for key, value in fields.items() if not key.startswith((f"{family}.", _TOKENIZER))}
    found |= {f"{name}.{key}": value for key, value in model.settings.items()}
    found |= {_TOKENIZER + key: value for key, value in model.tokenizer.items()}
    return found | {_ARCHITECTURE: name, _TEMPLATE: template}, model.names


def _below(fields: Mapping[str, Any], prefix: str) -> dict[str, Any]:
    return {key.removeprefix(prefix): value for key, value in fields.items() if key.startswith(prefix)}


def _gemma3(model: _Model) -> bool:
    settings, tokenizer = model.settings, model.tokenizer
    settings.setdefault("attention.layer_norm_rms_epsilon", 1e-6)
    settings.setdefault("rope.freq_base", settings.pop("rope.global.freq_base", 1e6))
    settings.setdefault("rope.freq_base_swa", settings.pop("rope.local.freq_base", 1e4))
    settings.pop("final_logit_softcapping", None)  # early files have Gemma 2's by mistake
    if settings["block_count"] in _SCALED_GEMMAS:
        settings |= {"rope.scaling.type": "linear", "rope.scaling.factor": 8.0}
    tokenizer["add_space_prefix"] = False
    tokenizer.pop("merges", None)  # the scores give them
    tokens, kinds = tokenizer["tokens"], tokenizer["token_type"]
    for at, token in enumerate(tokens):
        if kinds[at] == _NORMAL and _GEMMA_WHOLE.fullmatch(token):
            tokens[at], kinds[at] = token.replace("\u2581", " "), _USER_DEFINED
    model.template = "" if "<start_function_call>" in tokens else gguf_templates.GEMMA3  # FunctionGemma has another
    # Rnj-1 and EmbeddingGemma go by this architecture too.
    return tokenizer["model"] == "llama" and "dense.0.weight" not in model.shapes


def _gemma4(model: _Model) -> bool:
    model.tokenizer["model"] = "gemma4"
    model.rename(r"ffn_gate_inp\.per_expert_scale", "ffn_down_exps.scale")
    is_small = model.settings.get("embedding_length_per_layer_input")
    model.template = gguf_templates.GEMMA4_SMALL if is_small else gguf_templates.GEMMA4
    return "rope_freqs.weight" in model.shapes


def _gpt_oss(model: _Model) -> bool:
    model.settings["rope.scaling.type"] = "yarn"
    model.tokenizer["pre"] = "gpt-4o"
    model.rename(r"attn_out\b", "attn_output")
    model.rename("attn_sinks$", "attn_sinks.weight")
    model.rename("ffn_norm", "post_attention_norm")
    model.template = gguf_templates.HARMONY
    return {"blk.0.attn_q.weight", "blk.0.ffn_gate_exps.weight"} <= model.shapes.keys()  # early files fuse them


def _qwen25_vl(model: _Model) -> bool:
    return _qwen(model, "qwen2", [16, 24, 24])


def _qwen3_vl(model: _Model) -> bool:
    return _qwen(model, "qwen2", [24, 20, 20])


def _qwen35(model: _Model) -> bool:
    settings = model.settings
    if isinstance(heads := settings["attention.head_count_kv"], list):  # with 0 for recurrent layers
        settings["attention.head_count_kv"] = max(heads)
    model.rename("ssm_dt$", "ssm_dt.bias")
    return _qwen(model, "qwen35", [11, 11, 10]) and bool(settings.get("ssm.v_head_reordered", True))


def _qwen(model: _Model, pre: str, sections: list[int]) -> bool:
    """Set the pre-tokenizer, and M-RoPE's sections: the file's, or else the family's."""
    model.tokenizer["pre"] = pre
    model.settings["rope.dimension_sections"] = [*(model.settings.get("rope.mrope_section") or sections), 0][:4]
    return "rope.scaling.type" not in model.settings  # ollama drops YaRN's original context


#: By ollama's architecture, a function that translates a header in place, and returns whether it knows the variant.
_FAMILIES: Final[Mapping[str, Callable[[_Model], bool]]] = {
    "gemma3": _gemma3,
    "gemma4": _gemma4,
    "gptoss": _gpt_oss,
    "qwen25vl": _qwen25_vl,
    **dict.fromkeys(("qwen3vl", "qwen3vlmoe"), _qwen3_vl),
    **dict.fromkeys(("qwen35", "qwen35moe"), _qwen35),
}
