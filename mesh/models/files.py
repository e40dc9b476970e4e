"""Reads a model folder's config and finds its weight files. Imports neither torch nor transformers."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from mesh.errors import ModelError, one_line
from mesh.models.families import text_part

#: Where transformers keeps chat templates beside the default one.
TEMPLATES = "additional_chat_templates"
#: An empty file which marks a copy of tokenizer files as a GGUF model's (`mesh.weights.texts`).
FROM_GGUF = ".from-gguf"
#: Where sentence-transformers saves its defaults for requests, beside versions and prompts that are not read here.
POOLING_DEFAULTS = "config_sentence_transformers.json"
#: The keys of that file that change results. The inspector writes the last for a GGUF file that names its pooling.
_DEFAULT_KEYS = ("activation_fn", "default_prompt_name", "truncate_dim", "pooling_mode")
#: The settings of sentence-transformers: its modules, the longest input, those defaults, and the pooling.
POOLING_FILES = ("modules.json", "sentence_bert_config.json", POOLING_DEFAULTS, "1_Pooling/config.json")
#: The settings of a vision-language model's image processor. The first that has them counts, as in transformers.
IMAGE_FILES = ("processor_config.json", "preprocessor_config.json")
#: The files of a LoRA adapter that peft has saved.
PEFT_CONFIG, PEFT_WEIGHTS = "adapter_config.json", "adapter_model.safetensors"
#: The name of the pooling's file in a manifest and in the weight cache, which have no subfolders.
FLAT_POOLING = "1_Pooling.config.json"
#: Likewise for the chat template for tools, the only one in `TEMPLATES` that a request can choose.
FLAT_TOOL_TEMPLATE = f"{TEMPLATES}.tool_use.jinja"
_NESTED = {FLAT_POOLING: POOLING_FILES[-1], FLAT_TOOL_TEMPLATE: f"{TEMPLATES}/tool_use.jinja"}
#: The files that earlier releases left out of a manifest. They come last in it: see `mesh.models.blocks.former`.
LATER_FILES = (POOLING_DEFAULTS, FLAT_TOOL_TEMPLATE)
#: The small files that are read: configs, vocabularies, templates. Other files, such as a README, are not transferred
#: and do not affect the model's identity. For one more, see `has_pooling_defaults`.
SMALL_NAMES = frozenset({
    "config.json", "generation_config.json", "tokenizer.json", "tokenizer_config.json", "special_tokens_map.json",
    "added_tokens.json", "chat_template.json", "vocab.json", "vocab.txt", "merges.txt", "tekken.json",
    "model.safetensors.index.json", *POOLING_FILES[:2], FLAT_POOLING, *IMAGE_FILES,
})  # fmt: skip
SMALL_SUFFIXES = (".model", ".jinja", ".tiktoken")
MAX_SMALL_BYTES = 64 << 20
#: Settings of published models have at most some megabytes. Parsed, hostile JSON takes 25 times its size.
MAX_JSON_BYTES = 16 << 20
#: An index takes 100 bytes a tensor: the 208,215 tensors of Kimi K2 in INT4 make 19.5 MiB.
MAX_INDEX_BYTES = 64 << 20
#: The daemon itself parses `POOLING_DEFAULTS`, which has some hundred bytes.
_MAX_DEFAULTS_BYTES = 256 << 10


def flat_name(folder: Path, path: Path) -> str:
    """The name in the manifest of a file of the model in `folder`."""
    return next((name for name, nested in _NESTED.items() if path == folder / nested), path.name)


def file_in(folder: Path, name: str) -> Path:
    """The path of a model's file whose `flat_name` is `name`."""
    return folder / _NESTED[name] if name in _NESTED and (folder / _NESTED[name]).is_file() else folder / name


def has_pooling_defaults(folder: Path) -> bool:
    """Whether a model's `POOLING_DEFAULTS` may change its results. Raises OSError.

    Only then is the file part of the model's content, so that all other models have the root hash of release 0.2.
    """
    path = folder / POOLING_DEFAULTS
    if not path.is_file():
        return False
    if (size := path.stat().st_size) > _MAX_DEFAULTS_BYTES:
        return size <= MAX_SMALL_BYTES
    try:
        found = read_json(path)
    except ModelError:
        return True  # every site then refuses the same requests
    return isinstance(found, dict) and any(map(found.get, _DEFAULT_KEYS))


def read_json(path: Path) -> Any:
    """Parse one of a model's small JSON files. Raises ModelError; an oversized file is rejected without reading it."""
    try:
        size = path.stat().st_size
        max_bytes = MAX_INDEX_BYTES if path.name.endswith(".index.json") else MAX_JSON_BYTES
        if size > max_bytes:
            raise too_large(path, size, max_bytes)
        return json.loads(path.read_bytes())
    except (ValueError, RecursionError) as error:
        raise ModelError(f"{path} is damaged ({one_line(error)[:200]}): fetch it again") from error
    except OSError as error:
        raise ModelError(f"{path} cannot be read: {error.strerror}") from error


def too_large(path: Path, size: int, max_bytes: int) -> ModelError:
    """Build the error for a file that exceeds its size limit."""
    from topology.units import format_bytes  # brings in the planner, which takes a while

    return ModelError(f"{path} has {format_bytes(size)}: such a file has at most {format_bytes(max_bytes)}")


def weight_files(folder: Path) -> list[Path]:
    """The model's .safetensors files: one, or those of an index, as transformers chooses. Raises ModelError."""
    single, index = folder / "model.safetensors", folder / "model.safetensors.index.json"
    if single.is_file():
        paths = [single]
    elif index.is_file():
        try:
            names = sorted(set(read_json(index)["weight_map"].values()))
            paths = [folder / name for name in names]
        except (KeyError, AttributeError, TypeError) as error:
            raise ModelError(f"{index} is damaged: fetch it again") from error
        if any(path.name != name for path, name in zip(paths, names, strict=True)):
            raise ModelError(f"{index} names files of other folders: put the whole model into one")
    else:
        paths = sorted(folder.glob("*.safetensors"))
    if not paths:
        raise ModelError(f"{folder} holds no .safetensors files; weights in other formats are not read")
    for path in paths:
        try:
            there = path.is_file()
        except OSError as error:  # a name too long
            raise ModelError(f"{path.name} cannot be read: {error.strerror}") from error
        if not there:
            raise ModelError(f"{path} is missing: fetch the model again")
    return paths


def read_config(folder: Path) -> dict[str, Any]:
    """Parse the config.json in a model's folder. Raises ModelError."""
    path = folder / "config.json"
    if not path.is_file():
        raise ModelError(f"{folder} is not a model: it has no config.json")
    config = read_json(path)
    if not isinstance(config, dict) or not isinstance(config.get("model_type"), str):
        raise ModelError(f"{path} names no model_type")
    if config["model_type"] == "mistral" and "layer_types" in config:
        config["model_type"] = "ministral"  # as in transformers: only that family honours `layer_types`
    return text_part(config)
