"""Follows split weights through a compute graph: whether the shards can compute it, and where they must all-reduce.

A tensor is of one of three kinds, as in PyTorch's DTensor. It is *replicated* if every shard has all of it, *split* if
each has a part along one axis, and *partial* if each has one term of a sum. A product with some rows of a matrix is
split, and the product of that with the matching columns of another matrix is partial. An operation for which there is
no rule here is refused, so an unknown architecture loses its shards and never its results.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

import numpy as np

from mesh.worker.backends.ggml.abi import GgmlTensor
from mesh.worker.backends.ggml.files.shards import COLUMNS, ROWS, Unsplittable
from mesh.worker.backends.ggml.files.slices import is_lookup_table
from mesh.worker.backends.ggml.graph import TOKENS, ComputeGraph, storage_of

_PRODUCTS: Final = ("MUL_MAT", "MUL_MAT_ID")
_VIEWS: Final = ("VIEW", "RESHAPE", "PERMUTE", "TRANSPOSE")
_ELEMENTWISE: Final = ("ADD", "ADD_ID", "SUB", "MUL", "DIV", "SCALE", "SQR", "CLAMP", "UNARY", "GLU")
#: Operations that mix the elements along axis 0.
_ROWWISE: Final = ("NORM", "RMS_NORM", "L2_NORM", "ROPE")
#: The axis of the heads in the operands of flash attention, and in its result.
_HEADS_IN, _HEADS_OUT = 2, 1

_tensor: Final = GgmlTensor.from_address


class SumPoints(NamedTuple):
    """Where a graph's partial tensors must be summed."""

    #: For each such tensor, the indices of the nodes that read its sum, ascending.
    readers: dict[int, list[int]]
    #: Nodes that add a bias to a partial tensor, which only one shard may do.
    biases: list[int]


def check_split(graph: ComputeGraph, axes: Mapping[str, int], *, heads: bool) -> None:
    """Raise Unsplittable unless shards can compute the graph with the named weights cut along these axes.

    `heads` is whether attention is among them. The graph is the whole model's, with flash attention.
    """
    stored = graph.stored()
    split = {address: axes[name] for address, name in stored.items() if name in axes}
    tokens = graph.named(TOKENS.encode())
    for node, sources in zip(graph.nodes.tolist(), graph.sources.tolist(), strict=True):
        operation = graph.operation(node)
        looks_up = operation == "GET_ROWS" and is_lookup_table(stored.get(sources[0], ""))
        if not tokens or (tokens in sources and not looks_up):
            raise Unsplittable("its layers read the token ids")
        given = [split.get(source) for source in sources]
        if all(axis is None for axis in given) and not (heads and operation == "FLASH_ATTN_EXT"):
            continue
        if operation in _PRODUCTS and given[:2] == [COLUMNS, 0] and sources[0] in stored:
            continue  # partial
        if (axis := _split_axis(operation, _tensor(node), given)) is None:
            what = operation.lower().replace("flash_attn_ext", "attention")
            raise Unsplittable(f"its graph has a step that needs all {'heads' if heads else 'columns'} ({what})")
        split[storage_of(node) if operation == "SET_ROWS" else node] = axis
    sum_points(graph, products(graph, partial_weights(stored, axes)))


def check_fused_views(graph: ComputeGraph) -> None:
    """Raise Unsplittable if a shard's graph looks for q, k or v beyond the end of their fused row.

    Some releases of llama.cpp take the hidden size for the width of q, which holds only for the whole model.
    """
    fused = set(graph.applying([each for each, name in graph.stored().items() if name.endswith("attn_qkv.weight")]))
    for node, source in zip(graph.nodes.tolist(), graph.sources[:, 0].tolist(), strict=True):
        if source in fused and graph.operation(node) in _ELEMENTWISE:
            fused.add(node)
        elif source in fused and graph.operation(node) == "VIEW":
            view, row_bytes = _tensor(node), _tensor(source).strides[1]
            steps = zip(view.lengths, view.strides, strict=True)
            if view.view_offset + sum((count - 1) * step for count, step in steps if step < row_bytes) >= row_bytes:
                raise Unsplittable("this site's llama.cpp is too old to split the heads of this model")


def partial_weights(stored: Mapping[int, str], axes: Mapping[str, int]) -> list[int]:
    """The weights, of a graph's `stored` tensors, that are cut by columns."""
    return [address for address, name in stored.items() if axes.get(name) == COLUMNS]


def products(graph: ComputeGraph, weights: Collection[int]) -> list[int]:
    """The nodes that multiply by one of `weights`."""
    return [node for node in graph.applying(weights) if graph.operation(node) in _PRODUCTS]


def sum_points(graph: ComputeGraph, terms: Collection[int], results: Collection[int] = ()) -> SumPoints:
    """Find where the partial tensors `terms` must be summed. Raises Unsplittable.

    A sum is put off past linear operations, so all routed and shared experts of a layer take one all-reduce. It is not
    put off past the stage's end: the `results` that leave the graph count as read by a node behind the last.
    """
    order = np.argsort(graph.sources, axis=None, kind="stable")
    operands, users = graph.sources.ravel()[order], order // graph.sources.shape[1]
    found, partial, pending = SumPoints({}, []), set[int](), list[int]()

    def add(tensor: int) -> None:
        partial.add(tensor)
        first, end = operands.searchsorted((tensor, tensor + 1))
        for index in users[first:end].tolist():
            heapq.heappush(pending, index)

    for term in terms:
        add(term)
    last = -1
    while pending:
        if last == (last := heapq.heappop(pending)):
            continue
        node, sources = int(graph.nodes[last]), graph.sources[last].tolist()
        operation, own = graph.operation(node), [source for source in sources if source in partial]
        if _is_linear(operation, _tensor(node), len(own)):
            add(node)
            found.biases.extend([node] if operation == "ADD_ID" else [])
            continue
        for source in own:
            if not graph.is_dense_float32(source):
                raise Unsplittable("its graph leaves a sum in a tensor that is not dense float32")
            found.readers.setdefault(source, []).append(last)
    for result in sorted(partial.intersection(results)):
        found.readers.setdefault(result, []).append(len(graph.nodes))
    return found


def _is_linear(operation: str, node: GgmlTensor, partial_operands: int) -> bool:
    if operation == "SCALE":
        return not node.parameters[1]  # its bias
    if operation == "ADD":
        return partial_operands == 2
    return partial_operands == 1 and operation in (*_VIEWS, "CONT", "MUL", "ADD_ID")


def _split_axis(operation: str, node: GgmlTensor, given: list[int | None]) -> int | None:
    """The axis along which a node's result is split, from those of its operands; None if a shard cannot compute it."""
    if operation in _PRODUCTS:
        return 0 if given[:2] == [ROWS, None] else None
    if operation == "FLASH_ATTN_EXT":
        has_alibi = node.parameters[1]  # a head's slope depends on its index and on the number of heads
        has_whole_sinks = node.sources[4] and given[4] is None
        return _HEADS_OUT if set(given[:3]) == {_HEADS_IN} and not has_alibi and not has_whole_sinks else None
    if operation in _ELEMENTWISE:
        axis = next(each for each in given if each is not None)
        operands = [(_tensor(source), own) for source, own in zip(node.sources[:2], given, strict=False) if source]
        fits = all(own == axis or (own is None and each.lengths[axis] == 1) for each, own in operands)
        return axis if fits else None
    if (first := given[0]) is None:
        return None
    if operation in _ROWWISE:
        return first or None
    if operation == "CONCAT":
        return first if given[1] == first != node.parameters[0] else None
    if operation == "SET_ROWS":
        return 0 if first == 0 else None
    source = _tensor(node.sources[0])
    if operation in ("CONT", "CPY"):
        return _outermost(node, math.prod(source.lengths[: first + 1]) * node.strides[0])
    return _outermost(node, source.strides[first] * source.lengths[first]) if operation in _VIEWS else None


def _outermost(view: GgmlTensor, extent_bytes: int) -> int | None:
    """The outermost axis of a view that lies within the bytes that the split axis of its source spans."""
    inner = [axis for axis in range(4) if view.lengths[axis] > 1 and view.strides[axis] < extent_bytes]
    return max(inner, key=lambda axis: view.strides[axis], default=None)
