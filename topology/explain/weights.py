"""Explains where a plan's weight or KV cache format differs from the model file's, and names the alternative."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from topology.constraints import Constraints
from topology.model import DTYPE_BYTES, GGML, ModelSpec
from topology.network.eligible import WARNING
from topology.network.nodes import Node, multiplies_packed
from topology.search.formats import quantised
from topology.search.rings.candidate import Candidate
from topology.slots import device_of
from topology.units import format_bytes

_GGUF: Final = "a GGUF file of this model would stay quantised"


def weight_reasons(chosen: Candidate, model: ModelSpec, asked: Constraints) -> list[str]:
    """Sentences on dequantised weights, experts offloaded to host memory, and a quantised KV cache."""
    lines = widened((node for each in chosen.fits for node in each.nodes), model, asked)
    lines = [line if _is_requested(asked) else WARNING + line for line in lines]
    lines += _packed([node for each in chosen.fits for node in each.nodes if node.format is None], model)
    for stage in chosen.stages:
        if (shard := stage.rank0).host_experts:
            lines.append(
                f"{shard.key} keeps the experts of {shard.host_experts} of its {stage.end - stage.start} layers in "
                f"the memory of {shard.host} ({format_bytes(shard.host_bytes)}); host_experts=false forbids that"
            )
        if shard.prefill_rows:
            lines.append(
                f"{shard.key} prefills a lone prompt in chunks of up to {shard.prefill_rows} tokens, because its "
                f"experts cross the bus once for each chunk; the CPU computes them for fewer than {shard.offload_rows}"
            )
    if model.kv_cache and asked.kv_cache == "auto":
        lines.append(
            f"{WARNING}the KV cache is in {model.kv_cache}, which changes results a little: in float16 the model "
            f"would not fit on the accelerators; kv_cache=float16 forbids that"
        )
    return lines


def widened(nodes: Iterable[Node], model: ModelSpec, asked: Constraints) -> list[str]:
    """Warn if some of these devices hold a quantised model at more bytes per weight than its file has.

    Returns a list of one sentence, or an empty list.
    """
    own = quantised(model)
    file_bytes = own.layer_bytes / model.layer_parameters if own else model.file_bytes_per_weight
    if not file_bytes:
        return []
    wide = [node for node in nodes if _bytes_per_weight(node, model) > 1.5 * file_bytes]
    if not wide:
        return []
    keys = list(dict.fromkeys(f"{node.site}/{device_of(node.name)}" for node in wide))
    names = ", ".join(keys[:3]) + (f" and {len(keys) - 3} more" if len(keys) > 3 else "")
    held = wide[0].format.name if wide[0].format else wide[0].dtype or model.dtype
    if model.packing is not None and asked.dtype not in (None, "auto"):
        instead = "without dtype they stay packed"
    elif model.packing is not None and own is None and wide[0].format is None and not model.packed:
        instead = f"CPUs keep them packed only where they do not fit so; {_GGUF}"
    elif own is None:
        instead = _GGUF
    elif _is_requested(asked):
        instead = f"llama.cpp would keep them in {own.name}: leave out backend, dtype, formats and shards"
        instead += f" (it cannot shard this file: {own.no_sharding})" if asked.shards and own.no_sharding else ""
    elif all(node.kind == "cpu" for node in wide):  # the installed wheel is for CPUs
        instead = f"llama.cpp would keep them in {own.name}: `mesh plan` with backend=ggml says what it lacks"
    else:
        instead = f"llama.cpp would keep them in {own.name}: `mesh kernels` there installs the library"
    factor = _bytes_per_weight(wide[0], model) / file_bytes
    return [f"on {names} the weights are widened to {held}, {factor:.1f} times the file's bytes; {instead}"]


def _packed(nodes: Sequence[Node], model: ModelSpec) -> list[str]:
    """A sentence for the plan's reasons if PyTorch keeps quantised weights packed on these devices; otherwise empty."""
    if not nodes or not model.packed or model.packing is None:
        return []
    line = f"PyTorch keeps the {model.packing.method} weights packed, {8 * model.weight_bytes:.1f} bits each"
    if all(multiplies_packed(model, node.kind) for node in nodes):
        return [line]
    faster = f"a GGUF file is faster, and so is dtype={model.dtype}"
    if any(each.backend == GGML and each.name == "q8_0" for each in model.formats):
        faster = f"formats=q8_0 is faster with llama.cpp, and so is dtype={model.dtype}"
    factor = model.element_bytes / model.weight_bytes
    return [f"{line}, and unpacks them for each step; {faster}, in {factor:.1f} times the memory"]


def _is_requested(requested: Constraints) -> bool:
    """Whether the user's constraints determine the weight format, instead of leaving it to the planner."""
    other_backend = bool(requested.backends) and GGML not in requested.backends
    return (
        other_backend
        or requested.dtype not in (None, "auto")
        or requested.formats is not None
        or requested.shards is not None
    )


def _bytes_per_weight(node: Node, model: ModelSpec) -> float:
    if node.format is not None:
        return node.format.layer_bytes / model.layer_parameters
    return DTYPE_BYTES[node.dtype] if node.dtype else model.weight_bytes
