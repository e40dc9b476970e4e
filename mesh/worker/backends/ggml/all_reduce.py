"""Puts all-reduces into a shard's compute graph, as custom operators that call back into Python.

ggml runs a custom operator on the CPU, and copies its operand there from any device. So shards of different makes
exchange the same float32 rows.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np

from mesh.protocol.assignment import Assignment
from mesh.worker.backends.ggml import abi
from mesh.worker.backends.ggml.abi import GgmlTensor
from mesh.worker.backends.ggml.dataflow import check_fused_views, partial_weights, products, sum_points
from mesh.worker.backends.ggml.files.slices import GgufSlice, is_lookup_table
from mesh.worker.backends.ggml.graph import ComputeGraph, array_at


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
        self._operator = abi.CUSTOM_OPERATOR(self._sum)

    def inspect(self, graph: ComputeGraph) -> None:
        """Find the split weights in a graph of all layers. Raises ModelError."""
        if not self._weights:
            check_fused_views(graph)
            stored = graph.stored()
            self._weights = partial_weights(stored, self._axes)
            self._tables = [address for address, name in stored.items() if is_lookup_table(name)]

    def insert(self, graph: ComputeGraph) -> None:
        """Add the all-reduces to the stage's graph."""
        self._views.clear()
        readers, biases = sum_points(graph, products(graph, self._weights))
        lookups = [node for node in graph.applying(self._tables) if graph.operation(node) == "GET_ROWS"]
        for node in () if self._a.rank0 else biases:
            graph.bypass(node)
        readers |= {node: np.flatnonzero((graph.sources == node).any(axis=1)).tolist() for node in lookups}
        graph.interpose(self._operator, readers, dict.fromkeys(lookups, 1))

    def own_tokens(self, tokens: np.ndarray) -> np.ndarray:
        """Translate the next batch's token ids to rows of this shard's embedding. Other shards' tokens add nothing."""
        first, end = self._a.vocabulary
        self._foreign = (tokens < first) | (tokens >= end)
        return np.where(self._foreign, 0, tokens - first)

    def check(self) -> None:
        """Raise what an all-reduce has raised since the last call."""
        error, self._error = self._error, None
        if error is not None:
            raise error

    def _sum(self, result: int, term: int, thread: int, _threads: int, is_lookup: int | None) -> None:
        if thread:
            return  # thread 0 is the caller of llama.cpp, which owns the channels
        try:
            values, target, source = self._views.get(result) or self._view(result, term)
            target[:] = source
            if is_lookup:
                values.reshape(len(self._foreign), -1)[self._foreign] = 0
            if self._error is None:
                self.reduce(values)
        except BaseException as error:
            self._error = error

    def _view(self, result: int, term: int) -> tuple[np.ndarray, memoryview, memoryview]:
        """Return an operator's result as an array, and the memory of that and of its operand."""
        tensors = [GgmlTensor.from_address(each) for each in (result, term)]
        values, given = (array_at(each.data, math.prod(each.lengths), np.float32) for each in tensors)
        self._views[result] = values, values.data, given.data
        return self._views[result]
