"""Which models and weight formats the llama.cpp backend supports: see `formats` and `refusal`.

Only a model's settings are read. Neither llama.cpp's library nor torch or numpy is imported, so the daemon and the
planner can use this too. `mesh.worker.backends.ggml.library` checks whether a machine has the library.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from mesh.models.converted import unconverted
from mesh.models.gguf_pooling import ENCODERS

#: Architectures in which every layer attends and hands on one hidden state, so that their settings give their sizes.
#: Of all others llama.cpp is asked (`survey`).
PLAIN_ARCHITECTURES: Final = frozenset({
    "arcee", "bailingmoe", "bailingmoe2", "cohere2", "dbrx", "deepseek", "deepseek2", "dots1", "ernie4_5",
    "ernie4_5-moe", "exaone", "falcon", "gemma", "gemma2", "gemma3", "glm4", "glm4moe", "gpt-oss", "gpt2", "gptneox",
    "granite", "granitemoe", "hunyuan-dense", "hunyuan-moe", "internlm2", "llama", "minimax-m2", "mistral3", "nemotron",
    "olmo", "olmo2", "olmoe", "phi2", "phi3", "phimoe", "qwen2", "qwen2moe", "qwen3", "qwen3moe", "seed_oss",
    "stablelm", "starcoder2",
})  # fmt: skip
#: Architectures whose tiny models give one device's tokens in a GPU group. llama.cpp refuses some others, ends its
#: process over more, and gives the heads of ALiBi wrong slopes.
GROUP_ARCHITECTURES: Final = frozenset({
    "afmoe", "apertus", "arcee", "arctic", "bailingmoe", "bailingmoe2", "chatglm", "codeshell", "cohere2", "cohere2moe",
    "command-r", "dbrx", "deci", "deepseek", "deepseek2-ocr", "dots1", "ernie4_5", "ernie4_5-moe", "exaone",
    "exaone-moe", "exaone4", "falcon", "gemma", "gemma2", "gemma3", "gemma4", "glm4", "glm4moe", "gpt-oss", "gpt2",
    "gptneox", "granite", "granitemoe", "grovemoe", "hunyuan-dense", "hunyuan-moe", "hunyuan_vl", "hy_v3", "internlm2",
    "jais2", "laguna", "lfm2", "lfm2moe", "llama", "llama4", "maincoder", "maple", "mellum", "mimo2", "minicpm",
    "mistral3", "muse-glimmer", "nanbeige", "nemotron", "olmo", "openelm", "orion", "paddleocr", "pangu-embedded",
    "phi2", "phi3", "phimoe", "plamo", "plamo3", "qwen2", "qwen2moe", "qwen2vl", "qwen3", "qwen35", "qwen35moe",
    "qwen3moe", "qwen3next", "qwen3vl", "qwen3vlmoe", "seed_oss", "smallthinker", "smollm3", "spark2_5", "stablelm",
    "starcoder", "starcoder2", "step35", "xverse",
})  # fmt: skip
#: Those of them with Gated DeltaNet layers, and the number and length of those layers' key heads in all published
#: models. With other heads, or an uneven share of them, llama.cpp may end its process.
_DELTA_NETS, _DELTA_HEADS = ("qwen35", "qwen35moe", "qwen3next"), (16, 128)
#: What the architectures are that do not generate text on their own, one token after the other.
_NO_DECODERS: Final[Mapping[str, str]] = {
    **dict.fromkeys(ENCODERS, "an encoder"),
    "clef": "a classifier of its own kind",
    **dict.fromkeys(("dream", "llada", "llada-moe", "rnd1"), "a diffusion model"),
    **dict.fromkeys(("dflash", "eagle3", "gemma4-assistant"), "a draft head for another model"),
    **dict.fromkeys(("kokoro", "pockettts", "qwen3tts", "tiny-voca", "wavtokenizer-dec"), "a speech model"),
    "clip": "a projector for images or sound",
    "t5": "an encoder with a decoder",
}
#: Architectures that llama.cpp names and does not compute.
_BROKEN: Final = {
    "chameleon": "llama.cpp aborts on a batch of chameleon that needs no logits",
    "gptj": "llama.cpp has no graph for gptj",
    "plm": "llama.cpp aborts as it builds the graph of plm",
}
#: ggml's names of the formats that an assignment may ask for.
FORMATS: Final = {"float32": "F32", "bfloat16": "BF16", "float16": "F16", "q8_0": "Q8_0"}
#: ggml's names of the KV cache's formats. Its fast attention would convert a wider cache at every step.
CACHE_FORMATS: Final = {"": "F16", "q8_0": "Q8_0"}
#: Elements that Q8_0 stores together, with one scale.
_BLOCK: Final = 32


def is_plain(settings: Mapping[str, Any]) -> bool:
    """Whether a GGUF header's fields name one of `PLAIN_ARCHITECTURES`."""
    return str(settings.get("general.architecture")) in PLAIN_ARCHITECTURES


def attends_by_place(settings: Mapping[str, Any]) -> bool:
    """Whether a model's sparse attention picks blocks by their place in the KV cache.

    llama.cpp then attends to everything instead, unless it has flash attention and a cache for each sequence.
    """
    return settings.get("general.architecture") == "minimax-m3"


def may_slide(settings: Mapping[str, Any]) -> bool:
    """Whether the model with these GGUF fields may have layers with a sliding window. Only llama.cpp knows which."""
    family = settings["general.architecture"]
    return family in ("gemma2", "llama4") or bool(settings.get(f"{family}.attention.sliding_window"))


def formats(settings: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the weight formats in which llama.cpp can run stages of a model, with "" for the file's own; none if
    unsupported.
    """
    return tuple(format for format in ("", *FORMATS) if not refusal(settings, format))


def refusal(settings: Mapping[str, Any], format: str = "") -> str:
    """Why llama.cpp cannot compute stages of a model with weights in `format`, in one line; empty where it can.

    `settings` are those of a config.json (`mesh.models.files.read_config`), or for a GGUF file the fields of its header
    (`mesh.models.gguf_header.Header.fields`). `format` is one of FORMATS, or empty for that of the file.
    """
    if format and format not in FORMATS:
        return f"weights in {format} are none of llama.cpp's; known: {', '.join(FORMATS)}"
    if "general.architecture" in settings:
        name = str(settings["general.architecture"])
        wrong = f"architecture {name} is {_NO_DECODERS[name]}, not a decoder of text" if name in _NO_DECODERS else ""
        wrong = wrong or _BROKEN.get(name, "")
        if format and not wrong and not is_plain(settings):
            wrong = f"weights of architecture {name} are held only as its file has them"
        widths = [settings.get(f"{name}.{key}") for key in ("embedding_length", "feed_forward_length")]
    else:
        wrong = unconverted(settings)
        heads = (settings.get("num_attention_heads") or 0) * (settings.get("head_dim") or 0)
        names = ("hidden_size", "intermediate_size", "moe_intermediate_size", "shared_expert_intermediate_size")
        widths = [heads, *(settings.get(name) for name in names)]
    uneven = [width for width in widths if isinstance(width, int) and width % _BLOCK]
    if not wrong and format == "q8_0" and uneven:
        return f"rows of {uneven[0]} elements cannot be stored as q8_0"
    return wrong


def group_refusal(settings: Mapping[str, Any], gpus: int = 2) -> str:
    """Why a group of so many `gpus` cannot compute the model with these GGUF fields, in one line; else empty."""
    name = str(settings["general.architecture"])
    if name not in GROUP_ARCHITECTURES:
        return f"llama.cpp's tensor split is not known to compute {name}"
    kv_heads = settings.get(f"{name}.attention.head_count_kv") or settings.get(f"{name}.attention.head_count") or 0
    if any(0 < each < gpus for each in (kv_heads if isinstance(kv_heads, list) else [kv_heads])):
        return f"a layer has fewer KV heads than the {gpus} GPUs"  # llama.cpp may end its process over an empty part
    heads = settings.get(f"{name}.ssm.group_count"), settings.get(f"{name}.ssm.state_size")
    if name in _DELTA_NETS and (heads != _DELTA_HEADS or _DELTA_HEADS[0] % gpus):
        return f"llama.cpp does not split the recurrent layers of this model over {gpus} GPUs"
    return ""


def cache_refusal(settings: Mapping[str, Any], format: str) -> str:
    """Return a one-line reason why llama.cpp cannot keep a model's KV cache in `format`, or "" if it can.

    `settings` are a config.json or a GGUF header's fields. `format` is one of CACHE_FORMATS.
    """
    if format not in CACHE_FORMATS:
        return f"a KV cache in {format} is none of llama.cpp's; known: float16, q8_0"
    if not format:
        return ""
    if "general.architecture" in settings:
        name = settings["general.architecture"]
        keys = ("embedding_length", "attention.head_count", "attention.key_length", "attention.value_length")
        hidden, heads, *lengths = (settings.get(f"{name}.{key}") for key in keys)
    else:
        hidden, heads, *lengths = (settings.get(key) for key in ("hidden_size", "num_attention_heads", "head_dim"))
    default = (hidden or 0) // ((heads[0] if isinstance(heads, list) else heads) or 1)
    uneven = [length or default for length in lengths if (length or default) % _BLOCK]
    return f"heads of {uneven[0]} elements cannot be cached as {format}" if uneven else ""
