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
from transport.collectives.exchange import RowSum


class GraphSums:
    """The all-reduces of one llama.cpp context.

    Nothing can be raised through llama.cpp. After a failure the graph therefore runs to its end without waiting for any
    shard, and `check` raises.
    """

    def __init__(self, held: GgufSlice, a: Assignment) -> None:
        #: The shards' `Group.row_sum`, and its timeout. A context warms up before it has a group.
        self.row_sum: Callable[[int], RowSum] = lambda length: _keep_term
        self.timeout_s: float | None = None
        #: The all-reduce of each length of rows, during one batch.
        self._sums: dict[int, RowSum] = {}
        self._axes, self._a = held.split_axes, a
        self._weights: list[int] = []
        self._tables: list[int] = []
        # Kept while llama.cpp reuses its graph: the weights have emptied the CPU's caches, so each call is slow.
        self._views: dict[int, tuple[np.ndarray, np.ndarray, int, bool]] = {}
        self._foreign: list[bool] = []
        self._error: BaseException | None = None
        #: The present graph's all-reduces, and whether each sums rows of an embedding.
        self._nodes: dict[int, bool] = {}
        self._operator, self._evaluation = abi.CUSTOM_OPERATOR(self._sum), abi.EVALUATION(self._on_node)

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
        rows = [token - first if first <= token < end else None for token in tokens.tolist()]
        self._foreign = [row is None for row in rows]
        return np.array([row or 0 for row in rows], np.int32)

    def check(self) -> None:
        """End a batch, and raise what one of its all-reduces has raised."""
        self._sums.clear()
        error, self._error = self._error, None
        if error is not None:
            raise error

    def _on_node(self, node: int, asks: bool, _data: object) -> bool:
        if asks:
            return node in self._nodes
        self._sum(node)
        return True

    def _sum(self, node: int, _operand: int = 0, thread: int = 0, _threads: int = 1, _data: object = None) -> None:
        if thread:  # thread 0 is the caller of llama.cpp, which owns the channels
            return
        try:
            term, total, length, is_embedding = self._views.get(node) or self._view(node)
            if is_embedding and any(self._foreign):
                total[...] = term
                total.reshape(len(self._foreign), -1)[self._foreign] = 0
                term = total
            (self._sums.get(length) or self._choose_sum(length))(term, total, self.timeout_s)
        except BaseException as error:
            self._error = self._error or error
            self._sums.clear()
            if node in self._views:
                self._views[node][1].fill(0)  # stale memory could put NaN into the KV cache

    def _choose_sum(self, length: int) -> RowSum:
        self._sums[length] = self.row_sum(length) if self._error is None else _keep_term
        return self._sums[length]

    def _view(self, node: int) -> tuple[np.ndarray, np.ndarray, int, bool]:
        """Return a node's operand and its result as flat arrays, their length, and whether they are embeddings."""
        result = GgmlTensor.from_address(node)
        length = math.prod(result.lengths)
        term = array_at(GgmlTensor.from_address(result.sources[0]).data, length, np.float32)
        self._views[node] = term, array_at(result.data, length, np.float32), length, self._nodes[node]
        return self._views[node]


def _keep_term(term: np.ndarray, total: np.ndarray, _timeout_s: float | None) -> None:
    total[...] = term


def _is_computed(node: int) -> bool:
    """ggml skips empty nodes, and those of a branch that the batch does not take."""
    tensor = GgmlTensor.from_address(node)
    return bool(tensor.flags & abi.FLAG_COMPUTE) and all(tensor.lengths)
