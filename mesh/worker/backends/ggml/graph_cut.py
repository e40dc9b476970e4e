"""Cuts a stage out of the whole model's graph, and moves the states that cross its two ends.

A row between two stages holds each tensor that crosses the cut, in the order of their creation, and then zeros up to
the width of the model's widest cut. For most architectures that is just the hidden state.
"""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, Final, NamedTuple

import numpy as np

from mesh.errors import WorkerError
from mesh.protocol.assignment import Assignment
from mesh.worker.backends.ggml.abi import FLAG_OUTPUT, GgmlTensor
from mesh.worker.backends.ggml.all_reduce import GraphSums
from mesh.worker.backends.ggml.batch import AXES
from mesh.worker.backends.ggml.files.slices import layer_of
from mesh.worker.backends.ggml.graph import ComputeGraph, GraphHook, storage_of
from mesh.worker.backends.ggml.library import Library, advice
from mesh.worker.backends.ggml.outline import CrossingState, GraphOutline
from mesh.worker.backends.ggml.placeholders import leaving_out, untouched_outputs
from mesh.worker.backends.ggml.taps import GraphTaps

#: ggml wants tensors at multiples of this many bytes.
_ALIGNMENT: Final = 64


class BatchRules(NamedTuple):
    """What llama.cpp demands of a batch that it is to compute as one graph. It would split and reorder any other."""

    #: Recurrent layers compute sequences together only if they have equally many rows.
    equal_lengths: bool = False
    consecutive_ids: bool = False
    one_sequence: bool = False
    #: Older releases give a sequence no more than one row of logits while the context has a `GraphHook`.
    one_output: bool = False

    def breaks(self, sequences: np.ndarray, outputs: np.ndarray) -> list[int]:
        """The rows, but the first, with which a new batch must begin. A sequence's rows are adjacent."""
        if not any(self):
            return []
        same = sequences[1:] == sequences[:-1]
        inner = np.flatnonzero(same & outputs[1:] & outputs[:-1] & self.one_output) + 1
        starts = np.union1d(np.flatnonzero(~same) + 1, inner)
        lengths, steps = np.diff([0, *starts, len(sequences)]), sequences[starts] - sequences[starts - 1]
        apart = (steps == 0) | (self.equal_lengths & (np.diff(lengths) != 0)) | (self.consecutive_ids & (steps != 1))
        found: list[int] = starts[apart | self.one_sequence].tolist()
        return found


class _HostInputs:
    """A ggml buffer with an array of float32 for each of the `widths`, from which graphs read up to `max_rows` rows."""

    def __init__(self, lib: Library, widths: Sequence[int], max_rows: int) -> None:
        sizes = [-(-4 * max_rows * width // _ALIGNMENT) * _ALIGNMENT for width in widths]
        self.buffer = lib.call.ggml_backend_buft_alloc_buffer(lib.call.ggml_backend_cpu_buffer_type(), sum(sizes) + 1)
        if not self.buffer:
            raise MemoryError(f"{sum(sizes)} bytes for hidden states: {lib.last_errors()}")
        base = lib.call.ggml_backend_buffer_get_base(self.buffer)
        self.arrays = [
            np.frombuffer(memoryview((ctypes.c_char * size).from_address(base + sum(sizes[:index]))), np.float32)
            for index, size in enumerate(sizes)
        ]


class GraphCut:
    """Makes one llama.cpp context compute only a stage's layers. Close it after that context is freed.

    Each call of `llama_decode` must be one graph, with the rows in the order of the batch (`BatchRules`).
    """

    def __init__(
        self,
        lib: Library,
        a: Assignment,
        outline: GraphOutline,
        max_rows: int,
        taps: GraphTaps,
        *,
        sums: GraphSums | None,
        mrope: bool = False,
    ) -> None:
        """With `mrope` the rotary embedding reads the positions of `write_positions`, and not those of the batch."""
        self._lib, self._a, self._taps, self._sums = lib, a, taps, sums
        self._cuts, self._outgoing, self._max_rows = outline.cuts, outline.cuts.get(a.end, ()), max_rows
        self._hook = GraphHook(lib, self._edit)
        self._context: int | None = None
        self._allocating = ExitStack()  # until the first graph: the caches exist by then
        # Of the graph that was built last, which is the one that llama.cpp computes.
        self._results: list[int] = []
        self._rows = 0
        #: By the number of its rows, the layer with which the last such batch began. llama.cpp may reuse its graph.
        self._starts: dict[int, int] = {}
        #: By the layer with which they begin, the memory from which graphs read their incoming states.
        self._inputs: dict[int, _HostInputs] = {}
        self._positions = _HostInputs(lib, [AXES], max_rows) if mrope else None
        self._begin_at(a.start)

    def _begin_at(self, layer: int) -> None:
        if layer not in self._inputs:
            widths = [state.width for state in self._cuts.get(layer, ())]
            self._inputs[layer] = _HostInputs(self._lib, widths, self._max_rows)
        self._start, self._incoming = layer, self._cuts.get(layer, ())

    def expect(self, rows: int, start: int) -> None:
        """Announce the next batch's `rows`, and the layer with which it begins. Raises MemoryError."""
        if start != self._start:
            self._begin_at(start)
        if self._starts.setdefault(rows, start) != start:
            assert self._context is not None
            self._hook.rebuild(self._context)
            self._starts = {rows: start}

    @contextmanager
    def creating(self, params: Any, gpus: Sequence[int]) -> Iterator[None]:
        """Create the context from `params` within this block, so that only the stage's layers get caches."""
        call = self._lib.call
        devices = [call.ggml_backend_dev_buffer_type(gpu) for gpu in gpus] or [call.ggml_backend_cpu_buffer_type()]
        outputs = host_buffer_type(self._lib, gpus[0] if gpus else None)
        self._hook.add_to(params)
        with self._allocating:
            for device in devices:
                self._allocating.enter_context(leaving_out(self._lib, device, device, self._is_needed))
            self._allocating.enter_context(untouched_outputs(self._lib, outputs))
            yield

    def start(self, context: int) -> None:
        """Begin to cut the context's graphs. Raises WorkerError if this llama.cpp builds another graph than expected.

        While the context was created they stayed whole: llama.cpp then chooses its kernels by where the nodes of all
        layers would run.
        """
        self._hook.check()
        self._context = context
        self._hook.rebuild(context)

    def write(self, rows: np.ndarray) -> None:
        """Set the next batch's incoming states from float32 [rows, width]."""
        arrays = self._inputs[self._start].arrays
        if _fills_rows(self._incoming, rows):
            arrays[0][: rows.size] = rows.ravel()
            return
        first = 0
        for state, memory in zip(self._incoming, arrays, strict=True):
            own = rows[:, first : first + state.width].reshape(len(rows), state.outer, state.inner)
            memory[: own.size].reshape(state.outer, len(rows), state.inner)[:] = own.swapaxes(0, 1)
            first += state.width

    def write_positions(self, positions: np.ndarray) -> None:
        """Set the next batch's time, row and column, [3, rows].

        llama.cpp's cache thus keeps one position for each row, by which a sequence is forked, cut back and saved.
        """
        assert self._positions is not None
        axes = self._positions.arrays[0].view(np.int32)[: AXES * positions.shape[1]].reshape(AXES, -1)
        axes[:-1], axes[-1] = positions, 0

    def check(self, rows: int) -> None:
        """Raise WorkerError unless the last batch, of `rows` rows, ran as one graph."""
        self._hook.check()
        if self._rows != rows:
            raise self._unexpected(f"computes {self._rows} of {rows} rows at a time")

    def read(self, out: np.ndarray) -> None:
        """Wait for the last batch, and copy its outgoing states to float32 [rows, width]."""
        self._lib.call.llama_synchronize(self._context)
        if _fills_rows(self._outgoing, out):
            target = ctypes.addressof(ctypes.c_char.from_buffer(out.data))  # far cheaper than `out.ctypes`
            self._lib.call.ggml_backend_tensor_get(self._results[0], target, 0, out.nbytes)
            return
        first = 0
        for state, tensor in zip(self._outgoing, self._results, strict=True):
            values = np.empty((state.outer, len(out), state.inner), np.float32)
            self._lib.call.ggml_backend_tensor_get(tensor, values.ctypes.data, 0, values.nbytes)
            out[:, first : first + state.width] = values.swapaxes(0, 1).reshape(len(out), -1)
            first += state.width
        out[:, first:] = 0

    def close(self) -> None:
        """Free the hook and the memory for incoming states."""
        self._hook.close()
        for inputs in filter(None, (*self._inputs.values(), self._positions)):
            self._lib.call.ggml_backend_buffer_free(inputs.buffer)
        self._inputs, self._positions = {}, None

    def _is_needed(self, tensor: GgmlTensor) -> bool:
        layer = layer_of(tensor.name.decode())
        return layer is None or (self._a.start <= layer and (layer < self._a.end or self._a.last))

    def _edit(self, graph: ComputeGraph) -> None:
        self._allocating.close()
        self._rows = graph.rows
        after, incoming = self._crossing(graph, self._start, self._incoming) if self._start else (0, [])
        until, outgoing = (sys.maxsize, []) if self._a.last else self._crossing(graph, self._a.end, self._outgoing)
        if self._sums is not None:
            self._sums.inspect(graph)
        if self._context is None:
            return
        self._taps.find(graph)
        fed, results = _storage(incoming), _storage(outgoing)
        views = [tensor for tensor in incoming if tensor not in fed]
        inputs = self._inputs[self._start]
        copies = {
            each: graph.feed(each, inputs.buffer, rows.ctypes.data)
            for each, rows in zip(fed, inputs.arrays, strict=True)
        }
        for tensor in views:
            graph.reduce_to_view(tensor)
        self._results = [copies.get(tensor, tensor) for tensor in results]
        if self._positions is not None:
            graph.feed_positions(AXES * self._rows, self._positions.buffer, self._positions.arrays[0].ctypes.data)
        graph.keep([*copies.values(), *views], after, until)
        if self._sums is not None:
            sums = self._sums.insert(graph, {*self._results, *self._taps.tensors})
            for tensors in (self._results, self._taps.tensors):
                tensors[:] = [sums.get(tensor, tensor) for tensor in tensors]
        for tensor in filter(None, (*self._results, *self._taps.tensors)):
            GgmlTensor.from_address(tensor).flags |= FLAG_OUTPUT  # so that no later node overwrites it

    def _crossing(self, graph: ComputeGraph, layer: int, states: Sequence[CrossingState]) -> tuple[int, list[int]]:
        """Find the cut before `layer` and the tensors that cross it. Raises WorkerError unless they are `states`."""
        cut = graph.cut_before(layer)
        tensors = graph.crossing(cut) if cut else []
        sizes = [self._lib.call.ggml_nbytes(tensor) for tensor in _storage(tensors)]
        if not cut or sizes != [4 * self._rows * state.width for state in states]:
            raise self._unexpected(f"hands on other states before layer {layer} of {self._a.model}")
        return cut, tensors

    def _unexpected(self, what: str) -> WorkerError:
        return WorkerError(f"{self._lib.path} {what}; {advice()}")


def host_buffer_type(lib: Library, gpu: int | None) -> int:
    """The buffer type in which llama.cpp keeps the outputs of a context on `gpu`, or on the CPU."""
    pinned = gpu is not None and lib.call.ggml_backend_dev_host_buffer_type(gpu)
    return int(pinned or lib.call.ggml_backend_cpu_buffer_type())


def _fills_rows(states: Sequence[CrossingState], rows: np.ndarray) -> bool:
    """Whether one tensor crosses the cut, laid out as `rows` are."""
    return len(states) == 1 and states[0].outer == 1 and states[0].inner == rows.shape[1]


def _storage(tensors: Sequence[int]) -> list[int]:
    return sorted({storage_of(tensor) for tensor in tensors})
