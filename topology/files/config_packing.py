"""Reads from the `quantization_config` of a config.json which matrices are packed, and how."""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from topology.files.config_layers import count_of
from topology.files.document import FormatError, inside, shown
from topology.model import INT4_GROUPS, ModelSpec
from topology.shapes.architecture import ATTENTION_ROLES, MLP_ROLES, Architecture, Matrix
from topology.shapes.packed import FP8, INT4, METHODS, MXFP4, NVFP4, Method, Scheme, SchemeRule, with_packed_weights

_SECTION: Final = "quantization_config"
#: The values of `quant_method` that workers read (`mesh.models.quantised.formats`).
READ_METHODS: Final = ("awq", "compressed-tensors", "fp8", "gptq", "mxfp4")
#: What families call the list of layers, and one module of each kind in a layer.
_LAYER_LISTS: Final = ("model.layers", "model.language_model.layers", "language_model.model.layers", "backbone.layers")
_ATTENTION: Final = ("self_attn.o_proj", "mixer.o_proj")
_LINEAR: Final = ("linear_attn.out_proj", "mixer.out_proj", "self_attn.o_proj")
_ROUTED: Final = (
    "mlp.experts.0",
    "block_sparse_moe.experts.0",
    "feed_forward.experts.0",
    "mixer.experts.0",
    "experts.0",
)
_SHARED: Final = ("mlp.shared_experts", "mlp.shared_expert", "feed_forward.shared_expert", "mixer.shared_experts")
_DENSE: Final = ("mlp", "feed_forward")
_ONE_LAYER: Final = re.compile(r"layers\.(\d{1,6})(?:\.|$)")


class _Modules:
    """A list of modules, each a name, a pattern with stars, or a regular expression after "re:"."""

    def __init__(self, listed: Any) -> None:
        if not isinstance(listed or [], list) or not all(isinstance(entry, str) for entry in listed or ()):
            raise FormatError("", f"must list names of modules, not {shown(listed)}")
        #: By layer; under None those that may name any.
        self._patterns: dict[int | None, list[re.Pattern[str]]] = {}
        for entry in listed or ():
            layer = None if entry.startswith("re:") else _ONE_LAYER.search(entry)
            self._patterns.setdefault(int(layer[1]) if layer else None, []).append(_pattern(entry))

    def has(self, matrix: Matrix, layer: int) -> bool:
        """Whether a matrix is listed, under any of its usual names."""
        patterns = [*self._patterns.get(None, ()), *self._patterns.get(layer, ())]
        names = (f"{layers}.{layer}.{module}" for layers in _LAYER_LISTS for module in _modules(matrix))
        return any(pattern.match(name) for name in names for pattern in patterns)


def _pattern(entry: str) -> re.Pattern[str]:
    if entry == "Linear":
        return re.compile("")
    try:
        if entry.startswith("re:"):
            return re.compile(entry[3:])
        return re.compile("|".join(fnmatch.translate(f"{a}{entry}{b}") for a in ("", "*.") for b in ("", ".*")))
    except re.error, OverflowError, RecursionError:
        raise FormatError("", f"{shown(entry)} is no regular expression") from None


def _modules(matrix: Matrix) -> tuple[str, ...]:
    if matrix.role in MLP_ROLES:
        parents = _ROUTED if matrix.is_routed else _SHARED if matrix.is_shared else _DENSE
        return tuple(f"{parent}.{matrix.role}_proj" for parent in parents)
    return _ATTENTION if matrix.role in (*ATTENTION_ROLES, "latent", "indexer") else _LINEAR


def with_quantisation(spec: ModelSpec, shape: Architecture, config: Mapping[str, Any]) -> ModelSpec:
    """A copy of `spec` with the packed weights that `config` describes, if any. Raises FormatError."""
    section = config.get(_SECTION)
    if not isinstance(section, Mapping):
        return spec
    method = str(section.get("quant_method") or "modelopt")[:40]  # NVIDIA's older checkpoints name none
    with inside(_SECTION):
        packed = _rule(section, method, has_fp4_experts=config.get("expert_dtype") == "fp4")
        kept = [
            _Modules(section.get(key))
            for key in ("ignore", "modules_to_not_convert", "ignored_layers", "exclude_modules")
        ]
    if method not in READ_METHODS:
        counted = f"its weights count as {spec.dtype}" if packed is None else "it counts like compressed-tensors"
        spec = replace(spec, guess=f"workers do not read quant_method {method!r}, and {counted}")
    if packed is None:
        return spec

    def scheme_of(matrix: Matrix, layer: int) -> Scheme | None:
        return None if any(modules.has(matrix, layer) for modules in kept) else packed(matrix, layer)

    return with_packed_weights(spec, shape, method, scheme_of)


def _rule(section: Mapping[str, Any], method: str, *, has_fp4_experts: bool) -> SchemeRule | None:
    """The schemes of the matrices that are not left out; None for an unknown method."""
    if method == "fp8":
        scheme = FP8._replace(group_bytes=2) if has_fp4_experts else FP8  # those files have powers of two as scales
        return Method(method, MXFP4 if has_fp4_experts else scheme, scheme).scheme_of
    if method == "mxfp4":
        return Method(method, MXFP4, None).scheme_of
    if method in ("awq", "gptq"):
        group = 0 if section.get("group_size") == -1 else count_of(section, "group_size") or INT4.group
        scheme = _integers(count_of(section, "bits") or INT4.bits, group)._replace(has_order=method == "gptq")
        return Method(method, scheme, scheme).scheme_of
    groups = section.get("config_groups")
    if not isinstance(groups, Mapping):
        named = METHODS.get(str(section.get("quant_algo")))
        return None if named is None else named.scheme_of
    weighted = [group for group in groups.values() if isinstance(group, Mapping) and group.get("weights")]
    weighted.sort(key=lambda group: group.get("targets") == ["Linear"])  # a group that names a module goes first
    targets = [(_Modules(group.get("targets") or ["Linear"]), _scheme(group["weights"])) for group in weighted]
    return lambda matrix, layer: next((scheme for modules, scheme in targets if modules.has(matrix, layer)), None)


def _scheme(weights: Any) -> Scheme:
    """The scheme of one of compressed-tensors' `config_groups`."""
    if not isinstance(weights, Mapping):
        raise FormatError("config_groups", f"{shown(weights)} does not describe weights")
    bits = count_of(weights, "num_bits") or 8
    group = 0 if weights.get("group_size") == -1 else count_of(weights, "group_size")
    if weights.get("type") != "float":
        return _integers(bits, group)
    if bits == 4:
        return NVFP4._replace(group=group or NVFP4.group)
    return FP8 if weights.get("block_structure") else Scheme(bits, group, 4)


def _integers(bits: int, group: int) -> Scheme:
    is_int4 = bits == 4 and group in INT4_GROUPS
    return Scheme(bits, group, 4 if is_int4 else 3, is_int4)
