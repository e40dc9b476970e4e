"""Reads how a model's hidden states are pooled into embeddings or scores. Imports neither torch nor transformers.

The settings come from the files of sentence-transformers. Without them, an encoder uses mean pooling and a decoder the
last token, or what its GGUF header names.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from mesh.errors import ModelError
from mesh.models.families import encoder_positions, is_encoder, is_reranker
from mesh.models.files import FLAT_POOLING, POOLING_FILES, file_in, read_json
from mesh.models.gguf_pooling import RANK

_MODULES, _LIMITS, _DEFAULTS, _POOLING = POOLING_FILES
#: In the config.json that the inspector writes for a GGUF encoder: the most tokens of an input.
ENCODER_POSITIONS: Final = "encoder_positions"
#: transformers writes 1e30 for a tokenizer without a limit.
_NO_LIMIT: Final = 2**31
#: The ways of pooling, by their names in sentence-transformers: the values of `pooling_mode`, and older flags.
_MODES: Final = {
    **{"mean": "mean", "cls": "cls", "lasttoken": "last"},
    **{"pooling_mode_mean_tokens": "mean", "pooling_mode_cls_token": "cls", "pooling_mode_lasttoken": "last"},
}


class PoolingSettings(NamedTuple):
    """A model's settings for embedding and reranking requests."""

    #: "last", "mean" or "cls"; "score" for a reranker.
    pooling: str = "last"
    #: Whether the model is an encoder, which generates no text.
    encoder: bool = False
    #: The length at which the model's authors truncate an input; 0 if they give no limit.
    max_tokens: int = 0
    #: Whether a reranker's score goes through a sigmoid.
    sigmoid: bool = False
    #: Why the model's own embeddings or scores cannot be computed; empty if they can.
    unsupported: str = ""
    #: Whether the model is made for embeddings. Any other decoder gives them too.
    embeds: bool = False
    #: Whether a long input loses its beginning and not its end.
    truncates_left: bool = False
    #: Whether an input is put in lower case before it is tokenised.
    lower_case: bool = False
    #: The text that goes before each input, or before a reranker's query.
    prompt: str = ""
    #: The length to which an embedding is cut unless a request names one; 0 keeps all.
    dimensions: int = 0
    #: Whether layers follow the pooling, so that a request cannot choose another.
    fixed: bool = False
    #: A GGUF reranker's prompt, with `{query}` and `{document}`; empty if special tokens join the two.
    template: str = ""


def pooling_settings(folder: Path) -> PoolingSettings:
    """Read the pooling settings of the model in `folder`. Raises ModelError for a damaged config.json."""
    config = _document(folder / "config.json", dict)
    positions = encoder_positions(config) if is_encoder(config) else _within(config.get(ENCODER_POSITIONS), 0)
    encoder = is_encoder(config) or positions > 0
    tokenizer = _document(folder / "tokenizer_config.json", dict)
    left, longest = tokenizer.get("truncation_side") == "left", tokenizer.get("model_max_length")
    default = PoolingSettings("mean" if encoder else "last", encoder, positions, embeds=encoder, truncates_left=left)
    if is_reranker(config):
        default = default._replace(pooling="score", embeds=False)
    try:
        saved = _document(folder / _DEFAULTS, dict)
        default = default._replace(prompt=_prompt(saved), dimensions=_dimensions(saved, config))
        modules, limits = _document(folder / _MODULES, list), _document(folder / _LIMITS, dict)
        pooling = _document(file_in(folder, FLAT_POOLING), dict)
    except ModelError as error:  # such a model may still generate
        return default._replace(unsupported=str(error))
    # From release 5.4 on, sentence-transformers saves its limit as the tokenizer's.
    limit = limits.get("max_seq_length") or (longest if modules or encoder else None)
    default = default._replace(max_tokens=_within(limit, positions), lower_case=limits.get("do_lower_case") is True)
    kinds = {str(each.get("type")).rpartition(".")[2] for each in modules if isinstance(each, dict)}
    if others := kinds - {"Transformer", "Pooling", "Normalize"}:
        return default._replace(unsupported=f"its module {min(others):.40} is not computed")
    if is_reranker(config):
        activation = _activation(saved, config)
        why = "" if activation in ("Identity", "Sigmoid") else f"its activation {activation:.40} is not computed"
        return default._replace(sigmoid=activation == "Sigmoid", unsupported=why)
    if saved.get("pooling_mode") == RANK:  # llama-server applies no sigmoid
        return default._replace(pooling="score", embeds=False, template=str(saved.get("rerank_template", "")))
    default = default._replace(fixed=saved.get("fixed_pooling") is True)
    if "Pooling" in kinds and not pooling:
        return default._replace(unsupported=f"it lacks {_POOLING}; name the pooling in the request")
    return _with_pooling(default, saved if "pooling_mode" in saved else pooling)


def _with_pooling(default: PoolingSettings, pooling: Mapping[str, Any]) -> PoolingSettings:
    """Apply the settings of a model's module `Pooling`, which are empty if it has none."""
    modes = [key for key, value in pooling.items() if key.startswith("pooling_mode_") and value]
    mode = str(pooling.get("pooling_mode") or " and ".join(modes))
    if mode and mode not in _MODES:
        return default._replace(unsupported=f"it pools by {mode:.80}")
    found = default._replace(pooling=_MODES.get(mode, default.pooling), embeds=default.encoder or bool(pooling))
    if found.prompt and pooling.get("include_prompt") is False and found.pooling != "last":
        return found._replace(unsupported="it pools without the tokens of its default prompt")
    return found


def _prompt(saved: Mapping[str, Any]) -> str:
    """A model's default prompt; empty if it names none. Raises ModelError if it lacks the one that it names."""
    name, prompts = saved.get("default_prompt_name"), saved.get("prompts")
    if not name:
        return ""
    if not isinstance(prompts, dict) or str(name) not in prompts:
        raise ModelError(f"{_DEFAULTS} lacks its default prompt {name!r:.40}")
    return str(prompts[str(name)] or "")


def _dimensions(saved: Mapping[str, Any], config: Mapping[str, Any]) -> int:
    """The length to which a model's embeddings are cut; 0 if they are not."""
    length, hidden = saved.get("truncate_dim"), config.get("hidden_size") or config.get("dim")
    return _within(length, hidden if isinstance(hidden, int) else 0) if length else 0


def _within(limit: object, positions: int) -> int:
    """The smaller of a file's limit and the model's positions, of which either may be missing; 0 if both are."""
    return min(limit, positions or limit) if isinstance(limit, int) and 0 < limit < _NO_LIMIT else positions


def _activation(saved: Mapping[str, Any], config: Mapping[str, Any]) -> str:
    """The class of a reranker's activation. sentence-transformers has kept it in three places, and reads the newest."""
    settings = config.get("sentence_transformers")
    named = settings.get("activation_fn") if isinstance(settings, dict) else None
    named = saved.get("activation_fn") or named or config.get("sbert_ce_default_activation_function")
    return str(named or "Sigmoid").rpartition(".")[2]


def _document(path: Path, kind: type) -> Any:
    """Parse a JSON file; an empty `kind()` if the file is missing or holds another type. Raises ModelError."""
    found = read_json(path) if path.is_file() else None
    return found if isinstance(found, kind) else kind()
