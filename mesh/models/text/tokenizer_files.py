"""Reads a model's tokenizer files: special tokens, chat templates, end tokens and the vocabulary size.

The rules follow transformers' `from_pretrained`. Imports neither torch nor transformers.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer

from mesh.errors import ModelError, RequestError, one_line
from mesh.models.files import FLAT_TOOL_TEMPLATE, TEMPLATES, file_in, read_json, too_large
from mesh.models.text.chat_template import DEFAULT, WITH_TOOLS
from mesh.models.text.markup import END
from mesh.sampling import MODEL_DEFAULTS, SamplingParams

SETTINGS, SPECIAL_TOKENS = "tokenizer_config.json", "special_tokens_map.json"
PROCESSOR_TEMPLATE = "chat_template.json"
#: The largest published tokenizer.json has 32 MiB; the library takes some ten times that to load it.
MAX_TOKENIZER_BYTES = 64 << 20
#: Published chat templates have some ten thousand characters, and a model one or a few of them.
MAX_TEMPLATE_BYTES, MAX_TEMPLATES = 1 << 20, 64
#: Published models name up to ten end tokens.
MAX_EOS = 256
#: What ends an answer in Harmony. `END` only ends one of its messages there, such as the reasoning.
HARMONY_ENDS = ("<|return|>", "<|call|>")


def tokenizer_of(folder: Path, settings: Mapping[str, Any]) -> Tokenizer:
    """Load the tokenizer in a model's folder, with truncation disabled. Raises ModelError."""
    path = folder / "tokenizer.json"
    if not path.is_file():
        raise ModelError(f"{folder} has no tokenizer.json")
    check_size(path, MAX_TOKENIZER_BYTES)
    try:
        tokenizer = Tokenizer.from_file(str(path))
    except Exception as error:  # the library raises plain Exception for a damaged file
        raise ModelError(f"{path} is damaged: {one_line(error)[:200]}") from error
    tokenizer.no_truncation()
    tokenizer.no_padding()
    tokenizer.encode_special_tokens = bool(settings.get("split_special_tokens"))
    return tokenizer


def settings_of(folder: Path) -> dict[str, Any]:
    """Read a model's tokenizer_config.json, merged with special_tokens_map.json for old models that need it."""
    settings = read(folder / SETTINGS)
    if "added_tokens_decoder" not in settings:
        settings |= read(folder / SPECIAL_TOKENS)
    return settings


def special_tokens(settings: Mapping[str, Any]) -> dict[str, str]:
    """The special tokens by name, such as `bos_token`."""
    extra = settings.get("extra_special_tokens")
    named = dict(settings) | (dict(extra) if isinstance(extra, Mapping) else {})
    return {
        key: token
        for key, value in named.items()
        if (key.endswith("_token") or (isinstance(extra, Mapping) and key in extra))
        if (token := content_of(value))
    }


def templates_of(folder: Path, settings: Mapping[str, Any]) -> str | dict[str, str] | None:
    """Read a model's chat template, or its named templates if it has several. Raises ModelError.

    Separate template files take precedence over tokenizer_config.json.
    """
    found = {}
    try:
        files = {path.name.removesuffix(".jinja"): path for path in sorted((folder / TEMPLATES).glob("*.jinja"))}
        if (for_tools := file_in(folder, FLAT_TOOL_TEMPLATE)).is_file():
            files[WITH_TOOLS] = for_tools
        beside = folder / "chat_template.jinja"
        if beside.is_file():
            files[DEFAULT] = beside
        if len(files) > MAX_TEMPLATES:
            raise ModelError(f"{folder} has {len(files)} chat templates: a model has at most {MAX_TEMPLATES}")
        for name, path in files.items():
            check_size(path, MAX_TEMPLATE_BYTES)
            found[name] = path.read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError) as error:
        raise ModelError(f"a chat template of {folder} cannot be read: {error}") from error
    if found:
        return found
    # The processors of vision-language models used to keep their template in a file of its own.
    given = settings.get("chat_template") or read(folder / PROCESSOR_TEMPLATE).get("chat_template")
    if isinstance(given, list):
        try:
            return {str(entry["name"]): str(entry["template"]) for entry in given}
        except (KeyError, TypeError) as error:
            raise ModelError(f"{folder / 'tokenizer_config.json'}: chat_template is not a list of templates") from error
    if isinstance(given, dict):
        return {str(name): str(template) for name, template in given.items()}
    return str(given) if given else None


def rows_of(folder: Path, tokenizer: Tokenizer) -> int:
    """The number of the model's embeddings: `vocab_size` in config.json, or else the tokenizer's size."""
    config = read(folder / "config.json")
    nested = config.get("text_config")
    rows = config.get("vocab_size") or (nested.get("vocab_size") if isinstance(nested, dict) else None)
    if isinstance(rows, int) and rows > 0:
        return rows
    return size_of(tokenizer)


def size_of(tokenizer: Tokenizer) -> int:
    """The tokenizer's vocabulary size, counted as its highest token id plus one."""
    return max(tokenizer.get_vocab(with_added_tokens=True).values(), default=-1) + 1


def eos_ids(folder: Path, tokenizer: Tokenizer, special: Mapping[str, str]) -> list[int]:
    """The sorted ids that end a stream: from generation_config.json or else config.json, plus the tokenizer's EOS.

    A token's text is accepted in place of its id. Raises ModelError.
    """
    found: set[int] = set()
    for name in ("generation_config.json", "config.json"):
        found = set(_ids(folder / name, read(folder / name).get("eos_token_id"), tokenizer))
        if found:
            break
    if len(found) > MAX_EOS:
        raise ModelError(f"{folder} names {len(found)} end tokens: a model has at most {MAX_EOS}")
    own = tokenizer.token_to_id(special["eos_token"]) if "eos_token" in special else None
    found |= {own} if own is not None else set()
    harmony = [token for token in map(tokenizer.token_to_id, HARMONY_ENDS) if token is not None]
    if len(harmony) == len(HARMONY_ENDS):
        found = found.union(harmony).difference([tokenizer.token_to_id(END)])
    return sorted(found)


def sampling_defaults(folder: Path) -> dict[str, Any]:
    """The sampling options of generation_config.json, without invalid ones. Raises ModelError."""
    config = read(folder / "generation_config.json")
    if config.get("do_sample") is False:
        config["temperature"] = 0.0
    found = {}
    for name in config.keys() & MODEL_DEFAULTS:
        with suppress(RequestError):
            found[name] = getattr(SamplingParams.parse({name: config[name]}), name)
    return found


def read(path: Path) -> dict[str, Any]:
    """The document in a JSON file; empty if there is no such file. Raises ModelError."""
    if not path.is_file():
        return {}
    document = read_json(path)
    return document if isinstance(document, dict) else {}


def check_size(path: Path, most_bytes: int) -> None:
    """Raise ModelError for a file that is too large. Raises OSError."""
    size = path.stat().st_size
    if size > most_bytes:
        raise too_large(path, size, most_bytes)


def _ids(path: Path, given: Any, tokenizer: Tokenizer) -> Iterable[int]:
    for each in given if isinstance(given, list) else [given]:
        token = tokenizer.token_to_id(each) if isinstance(each, str) else each
        if isinstance(each, str) and token is None and each.isdecimal():
            token = int(each)
        if isinstance(token, bool) or not isinstance(token, int | None) or (token is None and each is not None):
            raise ModelError(f"{path}: eos_token_id {each!r:.80} is neither an id nor a token")
        if token is not None and token >= 0:  # some write -1 for none
            yield token


def content_of(token: Any) -> str:
    """The text of a token in tokenizer_config.json, given as a string or as a dict with "content"; otherwise empty."""
    if isinstance(token, Mapping):
        token = token.get("content")
    return token if isinstance(token, str) else ""
