"""Exports the tokenizer that transformers loads from a folder, which may differ from the folder's tokenizer.json.

transformers chooses a tokenizer class from the config and the model's family. Many classes take only the vocabulary
from tokenizer.json, and add their own splitting and joining rules and the config's tokens. The result is written as a
tokenizer.json that needs no class. Use this module only in processes that may import transformers.
"""

from __future__ import annotations

import json
import tempfile
from pathlib import Path
from typing import Any

from mesh.common.temporary import temporary_folder
from mesh.errors import ModelError, one_line
from mesh.models.files import FLAT_TOOL_TEMPLATE
from mesh.models.text.tiktoken_file import is_kimi, kimi_tokenizer
from mesh.models.text.tokenizer_files import (
    SETTINGS,
    SPECIAL_TOKENS,
    read,
    settings_of,
    special_tokens,
    templates_of,
    tokenizer_of,
)

#: Files from which transformers can convert a tokenizer.
VOCABULARIES = ("tokenizer.model", "spiece.model", "vocab.json", "vocab.txt", "tekken.json", "tiktoken.model")
#: The class that takes tokenizer.json as it is.
_PLAIN = "PreTrainedTokenizerFast"
#: The settings that `Text.load` reads, beside special tokens and templates. A class may have its own defaults.
_KEPT = (
    "clean_up_tokenization_spaces",
    "clean_up_tokenization_spaces_for_bpe_even_though_it_will_corrupt_output",
    "model_max_length",
    "split_special_tokens",
    "truncation_side",
)


def check_there(path: Path) -> None:
    """Raise ModelError if a folder has no tokenizer. transformers would make an empty one for some families."""
    if not any((path / name).is_file() for name in ("tokenizer.json", *VOCABULARIES)):
        raise ModelError(f"{path} has no tokenizer: neither tokenizer.json nor {', '.join(VOCABULARIES)}")


def write_as_loaded(path: Path, folder: Path) -> bool:
    """Load the tokenizer at `path` with transformers, and write it to `folder` if it differs from the original files.

    Returns whether it was written. Raises ModelError if there is no readable tokenizer.
    """
    settings, whole = settings_of(path), (path / "tokenizer.json").is_file()
    own = tokenizer_of(path, settings) if whole else None
    check_there(path)
    kept = {key: settings[key] for key in _KEPT if key in settings}
    if is_kimi(path, settings):
        _write(
            folder,
            kimi_tokenizer(path, settings).to_str(),
            kept | special_tokens(settings),
            templates_of(path, settings),
        )
        return True
    try:
        loaded = _load(path)
    except Exception as error:  # converters raise whatever they stumble on
        if whole:
            return False  # a class that needs code of its own, or a library that is not here
        raise ModelError(f"{path} has no tokenizer that can be read: {one_line(error)[:200]}") from error
    named = dict(loaded.special_tokens_map)
    text = loaded.backend_tokenizer.to_str()
    if own is not None and named == special_tokens(settings) and text == own.to_str():
        return False
    kept |= {key: getattr(loaded, key) for key in _KEPT if hasattr(loaded, key)}
    is_fetched = (path / FLAT_TOOL_TEMPLATE).is_file()  # transformers does not know that name
    _write(folder, text, {**kept, **named}, templates_of(path, settings) if is_fetched else loaded.chat_template)
    return True


def _write(folder: Path, tokenizer: str, settings: dict[str, Any], template: object) -> None:
    (folder / "tokenizer.json").write_text(tokenizer, encoding="utf-8")
    document = {"tokenizer_class": _PLAIN, **settings, **({"chat_template": template} if template else {})}
    (folder / SETTINGS).write_text(json.dumps(document))


def _without_paths(path: Path, scratch: Path) -> Path:
    """Return a tokenizer folder whose settings contain no file paths, because transformers might open those.

    That is `path` itself, or a copy in `scratch` without the `*_file` and `*_files` keys.
    """
    named = False
    for name in (SETTINGS, SPECIAL_TOKENS):
        settings = read(path / name)
        kept = {key: value for key, value in settings.items() if not key.endswith(("_file", "_files"))}
        named |= len(kept) < len(settings)
        if (path / name).is_file():
            (scratch / name).write_text(json.dumps(kept))
    if not named:
        return path
    for each in path.iterdir():
        if each.name not in (SETTINGS, SPECIAL_TOKENS):
            (scratch / each.name).symlink_to(each.absolute())
    return scratch


def _load(path: Path) -> Any:
    from transformers import AutoTokenizer

    with tempfile.TemporaryDirectory(dir=temporary_folder()) as scratch:
        loaded = AutoTokenizer.from_pretrained(
            _without_paths(path, Path(scratch)), local_files_only=True, trust_remote_code=False
        )
    loaded.backend_tokenizer.no_truncation()
    loaded.backend_tokenizer.no_padding()
    return loaded
