"""Asks llama.cpp where a model's graph can be cut, what crosses there, and what its layers cache.

The model is loaded with placeholders for all tensors, so no weight is read and any size takes a fraction of a second.
llama.cpp then builds its graph twice, for different numbers of tokens, positions and sequences. How a tensor grows from
the one to the other tells what it holds.

These layers stay on one device:

    glm-dsa, hy_v4                  a layer that chooses keys, and those that reuse its choice of that stage's cells
    gemma3n, small gemma4           the layers that share a KV cache, all of which would have to cross
    deepseek4                       the first layers, which choose experts by the ids that only the first stage has
    qwen3vl, qwen3vlmoe, qwen4exp   the first layers, which add further inputs that would widen every row
    graniteswitch                   all, because each reads the adapter that a router chose from the token ids
    hrm_text, nanbeige with loops   all, because the same weights run several times
"""

from __future__ import annotations

import ctypes
import math
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any, Final, NamedTuple

import numpy as np

from mesh.errors import ModelError
from mesh.worker.backends.ggml.abi import F32, GgmlTensor, set_present
from mesh.worker.backends.ggml.draft_head import MTP_CONTEXT
from mesh.worker.backends.ggml.files.slices import (
    EMBEDDING,
    GgufSlice,
    Model,
    is_lookup_table,
    layer_of,
    without_weights,
)
from mesh.worker.backends.ggml.graph import TOKENS, ComputeGraph, GraphHook, storage_of
from mesh.worker.backends.ggml.library import Library
from mesh.worker.backends.ggml.outline import CrossingState, GraphOutline
from mesh.worker.backends.ggml.placeholders import leaving_out
from mesh.worker.backends.ggml.support import attends_by_place
from mesh.worker.backends.ggml.weights import WeightPlacement, load_weights
from topology.layer_sizes import SlidingLayers

_CACHE_ELEMENT_BYTES: Final = 2
#: Later releases keep a constant matrix beside a layer's cache, and name it like one.
_ROTATION: Final = b"_rot_l"


class _Probe(NamedTuple):
    rows: int
    #: Enough that a cache which keeps one position in 4 needs no padding.
    positions: int
    sequences: int
    #: Whether layers with a sliding window cache all positions.
    full_windows: bool = True


#: The ratios of their fields, and the products of those, all differ.
_SMALL, _LARGE = _Probe(8, 1024, 1), _Probe(15, 2048, 3)
#: For recurrent models with separate caches. A window's cache has room for a batch, so these have a stage's rows.
_WINDOWED: Final = (_Probe(512, 1024, 1, full_windows=False), _Probe(510, 2048, 3, full_windows=False))
#: The shape of a tensor, innermost dimension first.
_Shape = tuple[int, ...]


class _Findings(NamedTuple):
    #: The shapes of what crosses before each layer at which nothing else forbids a cut.
    cuts: Mapping[int, list[_Shape]]
    #: The layer and the bytes of each cache tensor, in the order of their creation.
    caches: list[tuple[int, int]]


def survey(lib: Library, model: Model, where: str) -> GraphOutline:
    """Return a model's outline. Raises ModelError, with llama.cpp's message, if it does not take the model."""
    held = without_weights(model, where)
    layers = held.layers
    loaded = load_weights(lib, held, where, WeightPlacement(), lambda done, total: None)
    try:
        small, large = (_look(lib, loaded, probe, held, where) for probe in (_SMALL, _LARGE))
        widths, states, separate = _caches(small, large, layers)
        if separate and any(states):
            few, many = (_look(lib, loaded, probe, held, where) for probe in _WINDOWED)
            widths, states, _ = _caches(few, many, layers)
    finally:
        lib.call.llama_model_free(loaded)
    widths = _with_compressed(widths, held.stream.settings)
    found = {layer: _states(shapes, large.cuts.get(layer, [])) for layer, shapes in small.cuts.items()}
    cuts = {layer: crossing for layer, crossing in found.items() if crossing}
    return GraphOutline(_without_wide_start(cuts, layers), tuple(widths), tuple(states), separate)


def sliding_layers(lib: Library, model: Model, where: str) -> SlidingLayers | None:
    """Find the layers of which llama.cpp can keep only a window, by how their caches shrink. Raises ModelError.

    Returns None if there are none, and for a model with states or separate caches, whose workers decide that alone.
    """
    held = without_weights(model, where)
    loaded = load_weights(lib, held, where, WeightPlacement(), lambda done, total: None)
    try:
        window = lib.call.llama_model_n_swa(loaded)
        if window <= 0 or lib.call.llama_model_is_hybrid(loaded) or attends_by_place(held.stream.settings):
            return None
        probe = _Probe(_SMALL.rows, _SMALL.positions * (2 * window // _SMALL.positions + 1), 1)
        whole, short, doubled = (
            _build(lib, loaded, each, held, where, read=lambda graph: None)[1]
            for each in (probe, probe._replace(full_windows=False), probe._replace(sequences=2))
        )
    finally:
        lib.call.llama_model_free(loaded)
    widths = [0] * held.layers
    for (layer, size), (_, smaller) in zip(whole, short, strict=True):
        widths[layer] += size // _CACHE_ELEMENT_BYTES // probe.positions if smaller < size else 0
    return SlidingLayers(window, tuple(widths)) if any(widths) and doubled == whole else None


def read_graph[Found](lib: Library, held: GgufSlice, where: str, read: Callable[[ComputeGraph], Found]) -> Found:
    """Return what `read` finds in the graph of a slice without weights. Raises ModelError, and what `read` raises."""
    loaded = load_weights(lib, held, where, WeightPlacement(), lambda done, total: None)
    try:
        return _build(lib, loaded, _SMALL, held, where, read=read)[0]
    finally:
        lib.call.llama_model_free(loaded)


def check_loadable(lib: Library, held: GgufSlice, where: str) -> None:
    """Raise ModelError, with llama.cpp's message, if it rejects the settings or shapes of a slice without weights."""
    lib.call.llama_model_free(load_weights(lib, held, where, WeightPlacement(), lambda done, total: None))


def head_cache_width(lib: Library, held: GgufSlice, where: str) -> int:
    """Return the elements that a position takes in the KV cache of a slice's MTP layer, or of a slice that is a head.

    llama.cpp builds the head's graph for this, and aborts if it cannot. Raises ModelError.
    """
    sizes: dict[int, int] = {}  # ggml asks for a tensor's size several times

    def record(tensor: GgmlTensor) -> bool:
        if tensor.name.startswith(b"cache_") and _cached_layer(tensor) is not None:
            sizes[ctypes.addressof(tensor)] = lib.call.ggml_nbytes(ctypes.addressof(tensor))
        return True

    loaded = load_weights(lib, held, where, WeightPlacement(), lambda done, total: None)
    params, cpu = lib.call.llama_context_default_params(), lib.call.ggml_backend_cpu_buffer_type()
    params.n_ctx, params.kv_unified, params.flash_attn_type = _SMALL.positions, True, 1
    if held.has_head:
        params.ctx_type = MTP_CONTEXT
    params.n_batch = params.n_ubatch = _SMALL.rows
    with leaving_out(lib, cpu, cpu, record):
        context = lib.call.llama_init_from_model(loaded, params)
    lib.call.llama_free(context)
    lib.call.llama_model_free(loaded)
    if not context:
        raise ModelError(f"llama.cpp does not take it: {lib.last_errors()}")
    return math.ceil(sum(sizes.values()) / _CACHE_ELEMENT_BYTES / _SMALL.positions)


def _cached_layer(tensor: GgmlTensor) -> int | None:
    return None if _ROTATION in tensor.name else layer_of(tensor.name.decode())


def _caches(small: _Findings, large: _Findings, layers: int) -> tuple[list[int], list[int], bool]:
    """Return `cache_widths`, `state_bytes` and `separate_caches` of a `GraphOutline`."""
    widths, states, separate = [0] * layers, [0] * layers, False
    for (layer, size), (_, larger) in zip(small.caches, large.caches, strict=True):
        if larger in (size, size * _LARGE.sequences):
            states[layer] += size
        else:
            widths[layer] += math.ceil(size / _CACHE_ELEMENT_BYTES / _SMALL.positions)
            separate |= larger > size * _LARGE.sequences
    return widths, states, separate


def _with_compressed(widths: list[int], settings: Mapping[str, Any]) -> list[int]:
    """Add the caches that merge so many positions that the probes see only their padding, as DeepSeek-V4's do."""
    attention = f"{settings['general.architecture']}.attention"
    ratios, key_length = settings.get(f"{attention}.compress_ratios") or (), settings.get(f"{attention}.key_length", 0)
    merged = [math.ceil(key_length / ratio) if ratio > 0 else 0 for ratio in ratios]
    return [width or (merged[layer] if layer < len(merged) else 0) for layer, width in enumerate(widths)]


def _look(lib: Library, model: int, probe: _Probe, held: GgufSlice, where: str) -> _Findings:
    def read(graph: ComputeGraph) -> dict[int, list[_Shape]]:
        return _cuts(graph, held.layers) if graph.rows else {}

    return _Findings(*_build(lib, model, probe, held, where, read=read))


def _build[Found](
    lib: Library, model: int, probe: _Probe, held: GgufSlice, where: str, *, read: Callable[[ComputeGraph], Found]
) -> tuple[Found, list[tuple[int, int]]]:
    """Have llama.cpp build the probe's graph. Returns what `read` finds in it, and `_Findings.caches`."""
    layers = held.layers
    found: list[Found] = []
    caches: list[tuple[int, int]] = []

    def on_graph(graph: ComputeGraph) -> None:
        allocating.close()  # the caches exist by now
        if not found and graph.rows in (0, probe.rows):
            found.append(read(graph))

    def record(tensor: GgmlTensor) -> bool:
        if (layer := _cached_layer(tensor)) is None:
            return True
        caches.append((min(layer, layers - 1), lib.call.ggml_nbytes(ctypes.addressof(tensor))))
        return False

    params = lib.call.llama_context_default_params()
    params.n_seq_max, params.kv_unified = probe.sequences, not attends_by_place(held.stream.settings)
    params.n_ctx = probe.positions * (1 if params.kv_unified else probe.sequences)
    params.n_batch = params.n_ubatch = probe.rows
    params.swa_full = probe.full_windows
    params.flash_attn_type, params.n_threads, params.n_threads_batch = 1, 1, 1
    set_present(params, n_outputs_max=probe.sequences)
    hook, cpu = GraphHook(lib, on_graph), lib.call.ggml_backend_cpu_buffer_type()
    hook.add_to(params)
    with ExitStack() as allocating:
        allocating.enter_context(leaving_out(lib, cpu, cpu, record))
        context = lib.call.llama_init_from_model(model, params)
    remembers = context and lib.call.llama_get_memory(context)
    lib.call.llama_free(context)
    hook.close()
    hook.check()
    if not context:
        raise ModelError(f"llama.cpp does not take {where}: {lib.last_errors()}")
    if not remembers or not found:
        raise ModelError(f"{where}: llama.cpp does not generate text with this model, one token after the other")
    return found[0], caches


def _cuts(graph: ComputeGraph, layers: int) -> dict[int, list[_Shape]]:
    """Find the shapes that cross each cut. A cut is left out if anything but float32 results would have to cross."""
    marks = {layer: cut for layer in range(1, layers) if (cut := graph.cut_before(layer))}
    users, slots = np.nonzero(graph.is_stored(graph.sources) | (graph.sources == graph.named(TOKENS.encode())))
    for node, used in zip(graph.nodes[users].tolist(), graph.sources[users, slots].tolist(), strict=True):
        name = GgmlTensor.from_address(used).name.decode()
        # Only the first stage has the token ids. A tied embedding is also the last stage's.
        owner = 0 if name == TOKENS or (is_lookup_table(name) and name != EMBEDDING) else layer_of(name)
        if owner is not None:
            marks = {layer: cut for layer, cut in marks.items() if (owner < layer) == (node <= cut)}
    found = {}
    for layer, cut in marks.items():
        storage = sorted({storage_of(tensor) for tensor in graph.crossing(cut)})
        tensors = [GgmlTensor.from_address(each) for each in storage if not graph.is_stored(each)]
        if len(tensors) == len(storage) and all(tensor.kind == F32 for tensor in tensors):
            found[layer] = [tuple(tensor.lengths) for tensor in tensors]
    return found


def _states(small: list[_Shape], large: list[_Shape]) -> tuple[CrossingState, ...]:
    """Describe the tensors that cross a cut. Returns none unless each has the same size for every token."""
    if len(small) != len(large):
        return ()
    states = []
    for few, many in zip(small, large, strict=True):
        if math.prod(few) * _LARGE.rows != math.prod(many) * _SMALL.rows:
            return ()
        tokens_end = max(axis for axis in range(len(few)) if few[axis] != many[axis]) + 1
        outer = math.prod(few[tokens_end:])
        states.append(CrossingState(outer, math.prod(few) // outer // _SMALL.rows))
    return tuple(states)


def _without_wide_start(
    cuts: dict[int, tuple[CrossingState, ...]], layers: int
) -> dict[int, tuple[CrossingState, ...]]:
    """Leave out cuts among the first layers that would widen the rows of all others.

    Vision models, for example, add further inputs to their first few layers.
    """
    widths = {layer: sum(state.width for state in states) for layer, states in cuts.items()}
    usual = max((width for layer, width in widths.items() if layer > layers // 4), default=math.inf)
    return {layer: states for layer, states in cuts.items() if widths[layer] <= usual}
