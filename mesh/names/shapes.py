"""The shapes of the catalog's models, so that they can be planned without a download: `shapes.toml`.

A name means what it means to a running mesh. `llama-3-70b` is the makers' checkpoint in 16 bits, and
`llama-3-70b:Q4_K_M` is a GGUF file. `llama-3-70b:FP8` stands for any publisher's checkpoint in that quantisation.
"""

from __future__ import annotations

import re
import tomllib
from dataclasses import replace
from functools import cache
from importlib.resources import files
from typing import Final, NamedTuple

from mesh.errors import ModelError
from mesh.names.catalog import Q4, CatalogEntry, catalog, entry_called, untuned
from mesh.names.forms import last_part, split_quantisation
from topology.errors import TopologyError
from topology.model import ModelSpec
from topology.shapes.architecture import Architecture
from topology.shapes.jax import JAX_DTYPES, jax_format
from topology.shapes.packed import MAKERS_METHODS, METHODS, Method, with_packed_weights
from topology.shapes.quantisations import MIXES, mix_named
from topology.shapes.specs import checkpoint_spec, ggml_format, gguf_spec

#: The formats to which llama.cpp converts a checkpoint while it loads, each with the quantisation of the same sizes.
_CONVERTED: Final = {"float32": "F32", "float16": "F16", "bfloat16": "BF16", "q8_0": "Q8_0"}
#: The name of a quantised checkpoint. With a dash it is a repository's, unless it has no owner.
_PACKED: Final = re.compile(rf"(?:(.+):|([^/]+)-)({'|'.join(METHODS)})", re.IGNORECASE)


class KnownShape(NamedTuple):
    """An entry of `shapes.toml`, whose first lines explain the fields."""

    architecture: Architecture
    dtype: str = "bfloat16"
    is_llama: bool = False
    published_as: str = ""
    packed_as: str = ""


@cache
def known_shapes() -> dict[str, KnownShape]:
    """Load `shapes.toml`. The keys are short names."""
    table = tomllib.loads(files(__package__).joinpath("shapes.toml").read_text("utf-8"))
    shapes = {}
    for name, entry in table.items():
        if "like" in entry:
            table[name] = table[entry.pop("like")] | entry
        dimensions = dict(table[name])
        others = {key: dimensions.pop(key) for key in KnownShape._fields if key in dimensions}
        dimensions = {key: tuple(value) if isinstance(value, list) else value for key, value in dimensions.items()}
        shapes[name] = KnownShape(Architecture(**dimensions), **others)
    return shapes


def catalog_shape(name: str) -> ModelSpec | None:
    """The shape of a model by its short name or repository, with an optional `:QUANTISATION`; None if it is unknown.

    Raises ModelError for a known model in a quantisation whose sizes are not known.
    """
    base, quantisation = split_name(name)
    entry = entry_named(base)
    wanted = untuned(entry.names[0] if entry else base)
    known = next((shape for short, shape in known_shapes().items() if untuned(short) == wanted), None)
    if known is None:
        return None
    if not quantisation and entry and base.casefold() == entry.gguf.casefold():
        quantisation = Q4
    if quantisation in METHODS or (known.packed_as and not quantisation):
        return _packed_checkpoint(known, name, MAKERS_METHODS[quantisation or known.packed_as])
    if not (quantisation or known.published_as):
        spec = checkpoint_spec(known.architecture, name, known.dtype)
        if entry is None or entry.pytorch:
            spec = replace(spec, no_ggml=f"it needs a GGUF file of this family, such as {name}:Q8_0")
        return _with_conversions(spec, known)
    try:
        mix = mix_named(quantisation or known.published_as)
    except TopologyError as error:
        raise ModelError(f"{base}: {error}") from None
    if known.published_as:  # its experts keep their type in every file
        mix = mix._replace(routed=MIXES[known.published_as].routed)
    spec = gguf_spec(known.architecture, name if quantisation else f"{name}:{known.published_as}", mix)
    return _with_conversions(spec, known) if known.architecture.is_plain else spec


def split_name(name: str) -> tuple[str, str]:
    """Split a name into the model and its upper-case quantisation, of a file or a checkpoint, which may be empty."""
    packed = _PACKED.fullmatch(name.strip())
    return (packed[1] or packed[2], packed[3].upper()) if packed else split_quantisation(name.strip())


def _packed_checkpoint(known: KnownShape, name: str, method: Method) -> ModelSpec:
    spec = checkpoint_spec(known.architecture, name, known.dtype)
    spec = replace(spec, graphs=known.is_llama, no_ggml=f"it needs a GGUF file, such as {split_name(name)[0]}:Q8_0")
    return with_packed_weights(spec, known.architecture, method.quant_method, method.scheme_of)


def entry_named(name: str) -> CatalogEntry | None:
    """The catalog's entry with this short name or this repository; None if there is none."""
    if name == last_part(name):
        return entry_called(name)
    return next((entry for entry in catalog() if name.casefold() in (entry.model.lower(), entry.gguf.lower())), None)


def _with_conversions(spec: ModelSpec, known: KnownShape) -> ModelSpec:
    """Add the formats to which llama.cpp and JAX convert a model while they load it."""
    formats = [
        replace(ggml_format(known.architecture, MIXES[quantisation].type_of), name=held)
        for held, quantisation in _CONVERTED.items()
        if not spec.no_ggml
    ]
    formats += [jax_format(spec, dtype) for dtype in JAX_DTYPES if known.is_llama]
    return replace(spec, formats=(*spec.formats, *formats), graphs=known.is_llama)
