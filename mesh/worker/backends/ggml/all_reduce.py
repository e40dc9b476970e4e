"""Puts all-reduces into a shard's compute graph, as custom operators that call back into Python.

ggml runs a custom operator on the CPU, and copies its operand there from any device. So shards of different makes
exchange the same float32 rows.
"""

from __future__ import annotations

import ctypes
import math
from collections.abc import Callable, Collection
from typing import Any

import numpy as np

from mesh.protocol.assignment import Assignment
from mesh.worker.backends.ggml import abi
from mesh.worker.backends.ggml.abi import GgmlTensor
from mesh.worker.backends.ggml.dataflow import check_fused_views, partial_weights, products, sum_points
from mesh.worker.backends.ggml.files.slices import GgufSlice, is_lookup_table
from mesh.worker.backends.ggml.graph import ComputeGraph, array_at
from mesh.worker.backends.ggml.library import Library


class GraphSums:
    """The all-reduces of one llama.cpp context. `reduce` sums a flat float32 array over the shards, in place.

    Nothing can be raised through llama.cpp. After a failure the graph therefore runs to its end without waiting for any
    shard, and `check` raises.
    """

    def __init__(self, held: GgufSlice, a: Assignment) -> None:
        #: Does nothing at first, for the step with which a context warms up.
        self.reduce: Callable[[np.ndarray], object] = lambda values: None
        self._axes, self._a = held.split_axes, a
        self._weights: list[int] = []
        self._tables: list[int] = []
        # Kept while llama.cpp reuses its graph: the weights have emptied the CPU's caches, so each call is slow.
        self._views: dict[int, tuple[np.ndarray, memoryview, memoryview]] = {}
        self._foreign = np.zeros(0, bool)
        self._error: BaseException | None = None
        #: The present graph's all-reduces, and whether each sums rows of an embedding.
        self._nodes: dict[int, bool] = {}
        self._operator, self._evaluation = abi.CUSTOM_OPERATOR(self._on_operator), abi.EVALUATION(self._on_node)

    def sum_between_nodes(self, lib: Library, params: Any) -> None:
        """Have the context of these `params` sum in ggml's evaluation callback, which only one thread calls.

        Every thread of a CPU calls a custom operator, and they enter Python one by one, in 15 to 20 us each.
        """
        self._operator = ctypes.cast(lib.call.ggml_nbytes, abi.CUSTOM_OPERATOR)  # a C function without any effect
        params.cb_eval = ctypes.cast(self._evaluation, ctypes.c_void_p)

    def inspect(self, graph: ComputeGraph) -> None:
        """Find the split weights in a graph of all layers. Raises ModelError."""
        if not self._weights:
            check_fused_views(graph)
            stored = graph.stored()
            self._weights = partial_weights(stored, self._axes)
            self._tables = [address for address, name in stored.items() if is_lookup_table(name)]

    def insert(self, graph: ComputeGraph, results: Collection[int]) -> dict[int, int]:
        """Add the all-reduces to the stage's graph. Returns the sum of each of its `results` that is only a term."""
        self._views.clear()
        readers, biases = sum_points(graph, products(graph, self._weights), results)
        lookups = [node for node in graph.applying(self._tables) if graph.operation(node) == "GET_ROWS"]
        for node in () if self._a.rank0 else biases:
            graph.bypass(node)
        readers |= {node: np.flatnonzero((graph.sources == node).any(axis=1)).tolist() for node in lookups}
        sums = dict(zip(readers, graph.interpose(self._operator, readers), strict=True))
        self._nodes = {node: term in lookups for term, node in sums.items() if _is_computed(node)}
        return {term: node for term, node in sums.items() if term in results}

    def own_tokens(self, tokens: np.ndarray) -> np.ndarray:
        """Translate the next batch's token ids to rows of this shard's embedding. Other shards' tokens add nothing."""
        first, end = self._a.shard.vocabulary
        self._foreign = (tokens < first) | (tokens >= end)
        return np.where(self._foreign, 0, tokens - first)

    def check(self) -> None:
        """Raise what an all-reduce has raised since the last call."""
        error, self._error = self._error, None
        if error is not None:
            raise error

    def _on_operator(self, node: int, _operand: int, thread: int, _threads: int, _data: object) -> None:
        if not thread:  # thread 0 is the caller of llama.cpp, which owns the channels
            self._sum(node)

    def _on_node(self, node: int, asks: bool, _data: object) -> bool:
        if asks:
            return node in self._nodes
        self._sum(node)
        return True

    def _sum(self, node: int) -> None:
        try:
            values, target, source = self._views.get(node) or self._view(node)
            target[:] = source
            if self._nodes[node]:
                values.reshape(len(self._foreign), -1)[self._foreign] = 0
            if self._error is None:
                self.reduce(values)
        except BaseException as error:
            self._error = error

    def _view(self, node: int) -> tuple[np.ndarray, memoryview, memoryview]:
        """Return a node's result as an array, and the memory of that result and of the node's operand."""
        result = GgmlTensor.from_address(node)
        tensors = result, GgmlTensor.from_address(result.sources[0])
        values, given = (array_at(each.data, math.prod(each.lengths), np.float32) for each in tensors)
        self._views[node] = values, values.data, given.data
        return self._views[node]


def _is_computed(node: int) -> bool:
    """ggml skips empty nodes, and those of a branch that the batch does not take."""
    tensor = GgmlTensor.from_address(node)
    return bool(tensor.flags & abi.FLAG_COMPUTE) and all(tensor.lengths)
