"""Taps: the hidden states at several depths of a model, which an EAGLE-3 or DFlash head reads at the last stage.

Tap L is the input of layer L, and so the result of layer L - 1. The stage that computes that layer appends it to each
row that it sends, and later stages pass it on. Taps travel as bfloat16, in which heads are trained, whatever the dtype
or quantisation of the states before them. They are rounded so on the last stage too, so that drafts do not depend on
the cuts.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from mesh.errors import WorkerError
from mesh.protocol.assignment import Assignment
from mesh.protocol.worker import ProtocolError
from mesh.worker.activation_quantisation import from_bfloat16, to_bfloat16
from mesh.worker.backends.ggml.abi import GgmlTensor
from mesh.worker.backends.ggml.graph import ComputeGraph, storage_of
from mesh.worker.backends.ggml.library import Library


class GraphTaps:
    """Reads the taps of these `layers` out of the graphs of a model with `depth` layers."""

    def __init__(self, lib: Library, layers: Sequence[int], hidden: int, depth: int) -> None:
        self._lib, self._layers, self._hidden, self._depth = lib, layers, hidden, depth
        #: Their elements for each token.
        self.width = len(layers) * hidden
        #: Of the graph that was built last, which is the one that llama.cpp computes.
        self.tensors: list[int] = []

    def find(self, graph: ComputeGraph) -> None:
        """Find the taps in a new graph. The caller keeps later nodes from overwriting them."""
        final = graph.named(b"h_nextn")  # to which some architectures rename the last layer's result
        found = (graph.cut_before(layer) or final * (layer == self._depth) for layer in self._layers)
        self.tensors = [tensor and storage_of(tensor) for tensor in found]

    def read(self, out: np.ndarray, start: int = 0) -> None:
        """Copy the taps of the last batch, which has ended, to float32 [rows, width]. Raises WorkerError.

        If the batch began at the layer `start`, the taps up to there are left out.

        Of several residual streams, as DeepSeek-V4 has them, heads read the mean.
        """
        rows, hidden = len(out), self._hidden
        for index, (layer, tensor) in enumerate(zip(self._layers, self.tensors, strict=True)):
            if layer <= start:
                continue
            shape = list(GgmlTensor.from_address(tensor).lengths) if tensor else [0] * 4
            streams = shape[1] if shape[2] == rows else 1
            is_float32 = tensor and self._lib.call.ggml_nbytes(tensor) == 4 * rows * streams * hidden
            if not is_float32 or shape not in ([hidden, rows, 1, 1], [hidden, streams, rows, 1]):
                raise WorkerError(f"llama.cpp does not give the states after layer {layer}, which the draft head reads")
            values = np.empty((rows, streams, hidden), np.float32)
            self._lib.call.ggml_backend_tensor_get(tensor, values.ctypes.data, 0, values.nbytes)
            out[:, index * hidden : (index + 1) * hidden] = values.mean(axis=1)


class CarriedTaps:
    """The taps at the end of the rows that the stage `a` receives and sends, as uint16 [rows, elements]."""

    def __init__(self, a: Assignment, hidden: int) -> None:
        self._incoming = hidden * sum(layer <= a.start for layer in a.drafting.taps)

    def split(self, payload: memoryview | None, rows: int) -> tuple[memoryview | None, np.ndarray]:
        """Separate received rows into their states and their taps. Raises ProtocolError."""
        if payload is None or not self._incoming:
            return payload, np.empty((rows, 0), np.uint16)
        size = 2 * self._incoming
        if payload.nbytes % rows or payload.nbytes // rows <= size:
            raise ProtocolError(f"{payload.nbytes} bytes arrived for {rows} positions with {size} bytes of taps each")
        table = np.frombuffer(payload, np.uint8).reshape(rows, -1)
        return table[:, :-size].copy().data.cast("B"), table[:, -size:].copy().view(np.uint16)

    @staticmethod
    def joined(states: memoryview, received: np.ndarray, own: np.ndarray) -> memoryview:
        """Append the `received` taps and the stage's `own`, float32 [rows, elements], to the rows that it sends."""
        if not received.size and not own.size:
            return states
        table = np.frombuffer(states, np.uint8).reshape(len(own), -1)
        taps = np.concatenate([received, to_bfloat16(own)], axis=1)
        return np.concatenate([table, taps.view(np.uint8)], axis=1).data.cast("B")

    @staticmethod
    def gathered(received: np.ndarray, own: np.ndarray) -> np.ndarray:
        """All taps at the last stage, by ascending layer: float32 [rows, taps * hidden]."""
        return from_bfloat16(np.concatenate([received, to_bfloat16(own)], axis=1))
