"""Decides whether a model is supported from config.json alone, so a rejection takes milliseconds and imports no torch.

Supported are the causal decoders of the installed transformers that can decode incrementally, and some encoders.
`docs/reference/models.md` lists which families can be split by layers across devices, and which also support
tensor parallelism.
"""

from __future__ import annotations

import importlib.util
import re
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any, Final

from mesh.errors import ModelError

#: Decoders with a standard layer, whose tensor names are known without building the model in transformers.
PLAIN: Final = frozenset({
    "apertus", "arcee", "cohere", "cohere2", "cwm", "ernie4_5", "exaone4", "gemma", "gemma2", "gemma3_text", "granite",
    "helium", "hyperclovax", "internlm3", "iquestcoder", "jais2", "llama", "ministral", "ministral3", "mistral",
    "olmo", "qwen2", "qwen3", "seed_oss", "smollm3", "vaultgemma",
})  # fmt: skip
#: Families that have a tensor-parallel plan, but whose shards do not yet reproduce the unsharded model's tokens.
UNCUT: Final = frozenset({
    "doge", "glm5_next_text", "inkling_text", "jamba", "llama4_text", "mistral_large4_text", "muse_spark_text",
    "qwen4_exp_text", "qwen4_moe_text", "qwen4_text", "step3p5",
})  # fmt: skip
#: Decoders that are missing from transformers' table of causal models, mostly as they lie inside a multimodal class.
#: That class is built and maps the checkpoint's names, and its encoders are not loaded.
MULTIMODAL: Final = frozenset({
    "aria", "cohere_compass", "cosmos3_edge", "cosmos3_omni", "deepseek_ocr2", "glm46v", "glm4v", "glm4v_moe",
    "glm5_next", "glm_ocr", "glmga", "granite4_vision", "granite_docling", "hunyuan_vl", "kimi_k25", "lfm2_vl",
    "lfm3_vl", "minimax_m3_vl", "mistral3", "mistral4", "mistral_large4", "muse_glimmer", "muse_spark",
    "paddleocr_vl", "qwen2_5_vl", "qwen2_vl", "qwen3_vl", "qwen3_vl_moe", "step3p7",
})  # fmt: skip
_OTHER_LAYOUT: Final = "its files hold matrices in a layout that is not read"
_BEHIND_PADDING: Final = "it counts positions from its padding token on"
#: Causal decoders by transformers' table that are not served, and why.
REFUSED: Final = {
    "blt": "it takes bytes in patches",
    "camembert": _BEHIND_PADDING,
    "cpmant": "it puts a prompt of its own before every step",
    "data2vec-text": _BEHIND_PADDING,
    "falcon_h1": "its states give no finite numbers step by step",
    "gemma4_assistant": "it drafts from the states of another model",
    "gemma4_unified_assistant": "it drafts from the states of another model",
    "inkling2_loop_text": _OTHER_LAYOUT,
    "inkling2_text": _OTHER_LAYOUT,
    "lara_mini": _OTHER_LAYOUT,
    "minimax": "it keeps its states in a cache of its own",
    "moshi": "it makes sound besides text",
    "musicgen": "it makes sound",
    "musicgen_melody": "it makes sound",
    "openai-gpt": "it keeps nothing of a sequence",
    "param2moe": _OTHER_LAYOUT,
    "prophetnet": "it takes no more than one token at a time",
    "recurrent_gemma": "its modules keep the state of one sequence",
    "reformer": "it keeps its states in a cache of its own",
    "roberta": _BEHIND_PADDING,
    "roberta-prelayernorm": _BEHIND_PADDING,
    "roformer": "it numbers the positions of every step anew",
    "rwkv": "it keeps its states in a cache of its own",
    "sarvam_moe": _OTHER_LAYOUT,
    "xlm": "it keeps nothing of a sequence",
    "xlm-roberta": _BEHIND_PADDING,
    "xlm-roberta-xl": _BEHIND_PADDING,
    "xlnet": "it keeps its states in a cache of its own",
    "xlstm": "it keeps its states in a cache of its own",
    "xmod": "its layers ask for a language",
}
#: Quantised checkpoints that are read (`mesh.models.quantised.formats`), by transformers' names.
DEQUANTISED: Final = ("awq", "compressed-tensors", "fp8", "gptq", "mxfp4")
#: Encoders, which become decoders where their settings say `is_decoder`.
_ENCODERS: Final = frozenset({
    "bert", "bert-generation", "big_bird", "camembert", "data2vec-text", "electra", "ernie", "megatron-bert", "rembert",
    "roberta", "roberta-prelayernorm", "roc_bert", "roformer", "xlm-roberta", "xlm-roberta-xl", "xmod",
})  # fmt: skip
#: Encoders that produce embeddings or scores, each run as one stage (`mesh.worker.backends.pytorch.encoder`). True if
#: position ids start after the padding token's id.
SERVED_ENCODERS: Final = {
    "bert": False, "camembert": True, "distilbert": False, "electra": False, "mpnet": True, "roberta": True,
    "xlm-roberta": True,
}  # fmt: skip
#: Suffixes of class names that indicate a language-model head, besides the classes in transformers' table.
_HEADS: Final = ("ForCausalLM", "LMHeadModel", "ForConditionalGeneration")

#: Modules that every layer of a plain decoder has.
NEEDED: Final = ("self_attn.q_proj", "self_attn.k_proj", "self_attn.v_proj", "self_attn.o_proj", "mlp.down_proj")
#: The RoPE types that transformers implements.
ROPE_TYPES: Final = ("default", "dynamic", "linear", "llama3", "longrope", "proportional", "yarn")


def check_served(document: Mapping[str, Any], where: Path | str) -> None:
    """Raise ModelError for the config.json of an unsupported model, with a line that names the reason."""
    family = document["model_type"]
    if document.get("quantization_config") and _method(document) not in DEQUANTISED:
        method = f" ({_method(document)})" if _method(document) else ""
        raise ModelError(f"{where} is quantised{method}; give the unquantised model or a GGUF file")
    if document.get("is_encoder_decoder"):
        raise ModelError(
            f"{where}: {family} is an encoder-decoder; {_kind(document)} is not a decoder-only language model"
        )
    if is_encoder(document):
        if document.get("quantization_config"):
            raise ModelError(f"{where} is a quantised encoder; give the unquantised model")
    elif family in MULTIMODAL:
        if document.get("architectures") and not (kind := _kind(document)).endswith(_HEADS):
            raise ModelError(f"{where}: {kind} is not a decoder-only language model")
    elif family not in PLAIN:
        _check_causal(document, where)
    _check_rope(document, where)
    _check_activation(document, where)


def is_encoder(document: Mapping[str, Any]) -> bool:
    """Whether a config.json is that of an encoder which gives embeddings, or of a reranker."""
    if str(document.get("model_type")) not in SERVED_ENCODERS or document.get("is_decoder"):
        return False
    if (kind := _kind(document)).endswith("ForSequenceClassification"):
        labels = document.get("id2label")
        return (len(labels) if isinstance(labels, Mapping) else document.get("num_labels")) == 1
    return kind.endswith(("Model", "ForMaskedLM")) and not kind.endswith(_HEADS)


def is_reranker(document: Mapping[str, Any]) -> bool:
    """Whether a config.json is that of a cross-encoder: one that gives a single score for a pair of texts."""
    return is_encoder(document) and _kind(document).endswith("ForSequenceClassification")


def encoder_positions(document: Mapping[str, Any]) -> int:
    """An encoder's maximum input length in tokens. Raises ModelError."""
    positions, padding = document.get("max_position_embeddings", 512), document.get("pad_token_id", 1)
    offset = SERVED_ENCODERS[document["model_type"]]
    if not isinstance(positions, int) or (offset and not isinstance(padding, int)):
        raise ModelError("config.json: max_position_embeddings and pad_token_id must be whole numbers")
    return positions - (padding + 1 if offset else 0)


def _check_causal(document: Mapping[str, Any], where: Path | str) -> None:
    """Raise ModelError unless the config describes a supported causal decoder with a language-model head."""
    family, kind = document["model_type"], _kind(document)
    head = causal().get(family)
    if not causal():  # without transformers only the name of the class tells what it is
        head = family
    if head is None:
        if _known(family):
            raise ModelError(f"{where}: {kind} is not a decoder-only language model")
        if document.get("auto_map"):
            raise ModelError(f"{where}: {family} needs code of its own (auto_map), which is not run")
        raise ModelError(f"{where}: architecture {family} is unknown to transformers; give a model of another one")
    if document.get("architectures") and kind != head and not kind.endswith(_HEADS):
        raise ModelError(f"{where}: {kind} is not a decoder-only language model")
    if family in _ENCODERS and not document.get("is_decoder"):
        raise ModelError(f"{where}: {kind} is not a decoder-only language model: its settings lack is_decoder")
    if family in REFUSED:
        raise ModelError(f"{where}: {family} is not served: {REFUSED[family]}")


@cache
def causal() -> dict[str, str]:
    """Map each model family to its causal LM class in transformers. Parses the source, as importing takes seconds."""
    found = importlib.util.find_spec("transformers")
    if found is None or found.origin is None:
        return {}
    table = (Path(found.origin).parent / "models" / "auto" / "modeling_auto.py").read_text("utf-8")
    start = table.find("MODEL_FOR_CAUSAL_LM_MAPPING_NAMES = ")
    return dict(re.findall(r'\("([^"]+)", "([^"]+)"\)', table[start : table.find("\n)", start)]))


def text_part(document: dict[str, Any]) -> dict[str, Any]:
    """Extract the language model's config from a multimodal config, if transformers has a separate class for it.

    A decoder that transformers knows under another type gets that one. Any other config is returned unchanged.
    """
    family, inner = document["model_type"], document.get("text_config")
    if family == "kimi_k2":
        return {**document, "model_type": "deepseek_v3", "published_type": family}
    if family == "step3p5":
        kept = {key: each for key, each in document.items() if key in ("dtype", "torch_dtype", "quantization_config")}
        text = {key: value for key, value in document.items() if key != "quantization_config"}
        return {"model_type": "step3p7", "text_config": text, **kept}
    if family in causal() or not isinstance(inner, dict):
        return document
    if str(inner.get("model_type")) not in (PLAIN if family in MULTIMODAL else causal()):
        return document
    outer = {key: document[key] for key in ("dtype", "torch_dtype", "tie_word_embeddings") if key in document}
    quantised = {"quantization_config": document["quantization_config"]} if "quantization_config" in document else {}
    return {**inner, **outer, **quantised}


def _check_rope(document: Mapping[str, Any], where: Path | str) -> None:
    """Raise ModelError for an unknown scaling of the rotary embedding. Different kinds of layers may have their own."""
    rope = document.get("rope_scaling") or document.get("rope_parameters")
    if not isinstance(rope, Mapping):
        return
    for each in (rope, *(value for value in rope.values() if isinstance(value, Mapping))):
        kind = each.get("rope_type", each.get("type", "default"))
        if kind not in ROPE_TYPES and not (kind == "mrope" and document["model_type"] in MULTIMODAL):
            raise ModelError(f"{where}: rope_type {kind!r:.40} is not served; known: {', '.join(ROPE_TYPES)}")


def _check_activation(document: Mapping[str, Any], where: Path | str) -> None:
    """Raise ModelError if transformers lacks the activation function. Parses its source, as importing takes seconds."""
    name = document.get("hidden_activation") or document.get("hidden_act")
    found = importlib.util.find_spec("transformers")
    if isinstance(name, str) and found is not None and found.origin is not None:
        table = Path(found.origin).with_name("activations.py").read_text("utf-8")
        if f'"{name}":' not in table:
            raise ModelError(f"{where}: hidden_act {name!r:.40} is unknown to transformers; fetch config.json again")


def _kind(document: Mapping[str, Any]) -> str:
    """The first class in the config's `architectures`, or else its `model_type`."""
    classes = document.get("architectures")
    return str(classes[0]) if isinstance(classes, list) and classes else str(document["model_type"])


def _method(document: Mapping[str, Any]) -> str:
    found = document["quantization_config"]
    return str(found.get("quant_method") or "") if isinstance(found, Mapping) else ""


def _known(family: str) -> bool:
    """Whether transformers implements this model family. Looks at its folders, because importing it would take
    seconds.
    """
    found = importlib.util.find_spec("transformers")
    places = found.submodule_search_locations if found is not None else None
    name = family.replace("-", "_")
    names = {name, name.removesuffix("_text"), name.removesuffix("_text").removesuffix("_moe")}
    return any(
        (Path(place) / "models" / each).is_dir()
        for place in places or ()
        for each in names
        if each.isidentifier() and len(each) < 100
    )
