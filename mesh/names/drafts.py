"""Which models may draft tokens for another, judging by their names and sizes: its own family, or the catalog's choice.

A candidate's tokenizer may still differ. The job's owner compares it before it uses one.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from difflib import SequenceMatcher
from functools import cache
from itertools import islice
from pathlib import Path
from typing import Final

from mesh.models.gguf_names import GGUF_GLOB, HEAD_MARK, QUANTISATION, first_part, is_accessory, is_gguf, without_gguf
from mesh.models.gguf_parts import part_files
from mesh.names.catalog import CatalogEntry, ListedHead, catalog

#: The minimum likeness of two names without their sizes and formats. Qwen3 and Qwen3-Coder-Instruct score 0.44,
#: Llama-3.2-Instruct and Meta-Llama-3.1-Instruct 0.82, Llama-3.2 and SmolLM2 0.29.
_ALIKE: Final = 0.4
#: The most entries of a folder that are looked at.
_MAX_ENTRIES: Final = 1000
#: The GGUF format of a downloaded draft model. Small models lose much in four bits, and every publisher has this one.
DOWNLOADED_FORMAT: Final = "Q8_0"
#: The most that is downloaded from the hub without being asked for.
MAX_DOWNLOAD_BYTES: Final = 4 << 30
_SIZE: Final = re.compile(r"(?<![a-z0-9])(?:\d+x|[ae])?(\d+(?:\.\d+)?)([bm])(?![a-z0-9])")
_FORMAT: Final = re.compile(rf"(?<![a-z0-9])(?:{QUANTISATION}|gguf|\d{{5}}-of-\d{{5}})(?![a-z0-9])", re.IGNORECASE)
#: The end of the names of the quantised checkpoints on which QLoRA trains.
_BITSANDBYTES: Final = re.compile(r"(?:-unsloth)?-bnb-[48]bit$")
#: Relatives with the same tokenizer that do not continue a text.
_NO_WRITER: Final = re.compile(r"embed|rerank|guard|reward|eagle|dflash|dspark|lora")


def likeness(model: str, other: str) -> float:
    """How surely `other` is of the family of `model`, from 0 for not at all to 1. Both are names or paths."""
    one, two = _family(model), _family(other)
    if _NO_WRITER.search(one) or _NO_WRITER.search(two):
        return 0.0
    if (listed := listed_draft(model)) is not None and entry_of(other) == listed:
        return 1.0
    ratio = SequenceMatcher(None, one, two).ratio()
    return ratio if ratio >= _ALIKE and (_brand(one) in two or _brand(two) in one) else 0.0


def billions_of(name: str) -> float | None:
    """The number of parameters that a model's name states, in billions: 0.135 for SmolLM2-135M."""
    found = _SIZE.search(_stem(name))
    return None if found is None else float(found[1]) / (1 if found[2] == "b" else 1000)


def is_same_model(one: str, other: str) -> bool:
    """Whether two names mean the same weights, whatever their publisher and format."""
    return _makers_name(one) == _makers_name(other) != ""


def _makers_name(name: str) -> str:
    """A model's name as its makers have it, without punctuation. ollama's llama3.2:3b is Llama-3.2-3B-Instruct."""
    stem = _BITSANDBYTES.sub("", _stem(name)).rstrip("-_.:")
    return _plain(_catalog_stems().get(stem, stem)).replace("metallama", "llama")


@cache
def _catalog_stems() -> dict[str, str]:
    """The catalog's models by their short names, and by the names of their GGUF files."""
    return {
        _stem(name).rstrip("-"): _stem(entry.model)
        for entry in catalog()
        for name in filter(None, (*entry.names, entry.gguf, entry.model.replace("/", "_")))
    }


def listed_draft(model: str) -> CatalogEntry | None:
    """The catalog's draft model for a model's name or path; None if it has none."""
    entry = entry_of(model)
    return next((each for each in catalog() if entry is not None and entry.draft in each.names), None)


def listed_head(model: str) -> ListedHead | None:
    """The catalog's draft head for a model's name or path; None if it has none that may be downloaded unasked."""
    head = entry.head if (entry := entry_of(model)) else None
    return head if head is not None and head.size_bytes <= MAX_DOWNLOAD_BYTES else None


def beside(model: Path) -> list[Path]:
    """The other models in the folder that holds `model`: GGUF files, and folders with a config.json. Blocks on disk."""
    try:
        paths = sorted(islice(model.parent.iterdir(), _MAX_ENTRIES))
    except OSError:
        return []
    return [path for path in paths if path != model and _is_model(path)]


def heads_beside(model: Path) -> list[Path]:
    """The GGUF files beside `model` whose names are those of its draft heads, the likeliest first. Blocks on disk."""
    try:
        paths = sorted(islice(model.parent.iterdir(), _MAX_ENTRIES))
    except OSError:
        return []
    files = (path for path in paths if path != model and is_gguf(path.name) and first_part(path.name) == path.name)
    alike = {path: _head_likeness(model.name, path.name) for path in files}
    return sorted(filter(alike.get, alike), key=lambda path: -alike[path])


def _head_likeness(model: str, head: str) -> float:
    """How surely the file `head` is a draft head for `model`, from 0 to 1. One may be called just eagle3-Q8_0.gguf."""
    rest, marks = HEAD_MARK.subn("", _stem(head))
    sizes = {billions_of(model), billions_of(rest)} - {None}
    if not marks or len(sizes) > 1:
        return 0.0
    return likeness(model, rest) if _family(rest) else _ALIKE


def source_of(path: Path) -> Path:
    """The GGUF file that an inspector's folder of symlinks stands for; any other path as it is. Blocks on disk.

    Such a folder is in the peer's cache and is named by a hash, so neither its name nor its neighbours say anything.
    """
    try:
        links = sorted(each for each in path.glob("model*.gguf") if each.is_symlink())
        target = links[0].readlink() if links and (path / "config.json").is_file() else path
    except OSError:
        return path
    return target if target.is_absolute() and is_gguf(target.name) else path


def weight_bytes(path: Path) -> int:
    """The bytes of a model's weights; 0 where they cannot be read. Blocks on disk."""
    try:
        files = part_files(path) if is_gguf(path.name) else [*path.glob("*.safetensors")] or path.glob(GGUF_GLOB)
        return _total_bytes(files)
    except OSError:
        return 0


def _total_bytes(files: Iterable[Path]) -> int:
    return sum(file.stat().st_size for file in files)


def _is_model(path: Path) -> bool:
    if is_gguf(path.name):
        return first_part(path.name) == path.name and not is_accessory(path.name)
    try:
        return (path / "config.json").is_file()
    except OSError:
        return False


def _stem(name: str) -> str:
    """A model's name in lower case, without its folder or publisher, revision, format and part number."""
    return _FORMAT.sub("", without_gguf(name.rstrip("/").rpartition("/")[2].partition("@")[0])).lower()


def _family(name: str) -> str:
    return _plain(_SIZE.sub("", _stem(name)))


def _plain(text: str) -> str:
    return "".join(filter(str.isalnum, text))


def _brand(family: str) -> str:
    """The first letters of a family's name, which "-Instruct" at the end of two names must not stand in for."""
    return family[:4]


def entry_of(name: str) -> CatalogEntry | None:
    """The catalog's entry whose name is part of this one: publishers of GGUF files add words to both ends."""
    plain = _plain(_stem(name))
    found = (each for each in catalog() if _plain(_stem(each.model)) in plain)
    return max(found, key=lambda each: len(_stem(each.model)), default=None)
