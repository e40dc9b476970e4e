"""Reads what lists of models show from a model's headers. Imports neither torch nor transformers."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from mesh.models.families import is_encoder
from mesh.models.files import read_config, weight_files
from mesh.models.gguf_parts import gguf_of, parts
from mesh.models.gguf_pooling import is_gguf_encoder
from mesh.models.safetensors_header import read_header

_MAX_CHARACTERS = 64


class ModelDetails(NamedTuple):
    """What a model is. A value that is unknown is empty or 0."""

    format: str = ""
    architecture: str = ""
    parameters: int = 0
    quantisation: str = ""
    context: int = 0
    hidden: int = 0
    is_encoder: bool = False


def read_details(path: str) -> ModelDetails:
    """Read the details of a model's folder or GGUF file. Raises ModelError."""
    file = Path(path) if Path(path).is_file() else gguf_of(Path(path))
    return _of_checkpoint(Path(path)) if file is None else _of_gguf(file)


def _of_gguf(file: Path) -> ModelDetails:
    from gguf import LlamaFileType  # it imports numpy

    headers = parts(file)
    fields, family = headers[0].fields, _text(headers[0].fields.get("general.architecture"))
    counts = _counts((each.kind, each.shape) for header in headers for each in header.tensors.values())
    stated = (each.name.partition("_")[2] for each in LlamaFileType if each == fields.get("general.file_type"))
    return ModelDetails(
        "gguf",
        family,
        counts.total(),
        next(stated, "") or _commonest(counts),
        _number(fields.get(f"{family}.context_length")),
        _number(fields.get(f"{family}.embedding_length")),
        is_gguf_encoder(fields),
    )


def _of_checkpoint(folder: Path) -> ModelDetails:
    config = read_config(folder)
    text, packing = config.get("text_config") or config, config.get("quantization_config")
    counts = _counts((each.dtype, each.shape) for file in weight_files(folder) for each in read_header(file).values())
    return ModelDetails(
        "safetensors",
        _text(config.get("model_type")),
        0 if packing else counts.total(),  # one packed element holds several weights
        _text(packing.get("quant_method")).upper() if packing else _commonest(counts),
        _number(text.get("max_position_embeddings")),
        _number(text.get("hidden_size")),
        is_encoder(config),
    )


def _counts(tensors: Iterable[tuple[str, tuple[int, ...]]]) -> Counter[str]:
    """The number of weights of each type."""
    counts: Counter[str] = Counter()
    for kind, shape in tensors:
        counts[kind] += math.prod(shape)
    return counts


def _commonest(counts: Counter[str]) -> str:
    return _text(max(counts, key=counts.__getitem__, default=""))


def _text(value: object) -> str:
    return value[:_MAX_CHARACTERS] if isinstance(value, str) and value.isprintable() else ""


def _number(value: object) -> int:
    return value if type(value) is int and 0 < value < 1 << 40 else 0
