"""A stage that JAX computes: whole layers of the llama family, many sequences in one batch.

See `mesh.worker.backends.contract.Backend`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from mesh.errors import ModelError, WorkerError
from mesh.protocol.assignment import Assignment
from mesh.worker.backends.contract import BatchOutput, BatchSlice
from mesh.worker.backends.jax.device import open_device
from mesh.worker.backends.jax.passes import SHAPES, Pass, idle, passes
from mesh.worker.backends.kv.blocks import PagedSequence
from mesh.worker.backends.kv.sequences import Sequences
from mesh.worker.backends.whole_stage import WholeStage
from mesh.worker.blame import DeviceLost, describe
from mesh.worker.loader.llama import Shape, inverse_frequencies, shape_of
from mesh.worker.loader.source import open_model
from mesh.worker.measures.memory import check_memory


class JaxStage(WholeStage):
    """The JAX backend for one stage. Create it with `load`."""

    def __init__(self, a: Assignment, shape: Shape, weights: Any, device: Any) -> None:
        from mesh.worker.backends.jax import layers, pool

        super().__init__(a, shape.hidden, shape.vocab)
        self._weights, self._device = weights, device
        self._sizes = layers.LayerSizes(shape.heads, shape.kv_heads, shape.head_dim, shape.eps)
        self._frequencies = inverse_frequencies(shape).numpy()
        self._windows = [np.int32(window or a.context) for window in shape.windows[a.start : a.end]]
        size = a.end - a.start, 2 * shape.kv_heads, shape.head_dim
        self._pool = pool.JaxBlockPool(a.context * a.requests, size, a.dtype, device)
        self._sequences = Sequences(lambda max_len: PagedSequence(self._pool, max_len), a.context)
        self.numeric_class = f"jax {a.dtype}"
        self.weight_bytes: int = weights.nbytes

    @classmethod
    def load(
        cls,
        a: Assignment,
        progress: Callable[[int, int], None] = lambda done, total: None,
        *,
        ahead: bool = True,
    ) -> JaxStage:
        """Load a stage. `progress(done_bytes, total_bytes)` is called along the way. `ahead`: compile all programs now.

        Raises ModelError, and WorkerError where JAX, the device or memory is missing.
        """
        if a.size > 1:
            raise WorkerError(f"JAX computes whole stages here, not {a.size} shards of one: plan with pytorch")
        a = a.changed(dtype=a.format or a.dtype, wire_dtype=a.link.wire_dtype or a.dtype)
        device = open_device(a.device, a.threads)
        from mesh.worker.backends.jax.weights import read

        source = open_model(a.model)
        try:
            shape = shape_of(source.config)
            if shape is None:
                raise ModelError(f"{a.model}: JAX computes plain models of the llama family here: plan with pytorch")
            check_memory(a, shape.spec(a.dtype, tied=source.tied))
            stage = cls(a, shape, read(shape, source, a, device, progress), device)
        finally:
            source.close()
        if ahead:
            stage.compile()
        return stage

    def compile(self) -> None:
        """Compile all that a step may need, so that no stream waits for it: each program runs once, on one layer."""
        self._pool.layers = [self._pool.empty()]
        self._pool.copy_block(0, 0)
        for parts, width in SHAPES:
            step = idle((parts, width), context=self._a.context, beyond=self._pool.places)
            given = np.zeros(1 if self._a.first else (1, self.hidden), np.int32 if self._a.first else np.float32)
            for wanted in {parts, parts * width} if self._a.last else {0}:
                self._computed(step, given, np.arange(wanted))
        self._pool.release()

    @property
    def kv_bytes(self) -> int:
        """Bytes allocated for the KV cache: the whole pool, as long as any sequence is cached."""
        return self._pool.nbytes

    def forward(
        self,
        parts: Sequence[BatchSlice],
        *,
        tokens: Sequence[int] | None = None,
        states: memoryview | None = None,
        group: Any = None,
        timeout_s: float | None = None,
        on_device: bool = False,
    ) -> BatchOutput:
        """Run one step (see `Backend.forward`). Raises RequestError, ProtocolError for states of a wrong size, and
        MemoryError.
        """
        rows = self._rows(parts)
        given = self._given(tokens, states, len(rows.owners))
        if self._a.first:
            given = given.astype(np.int32)
        sequences = [self._sequences.continued(part) for part in parts]
        for part, sequence in zip(parts, sequences, strict=True):
            sequence.reserve(part.num_tokens)
        out = self._empty(rows)
        places = rows.wanted.cumsum() - 1
        for each in passes(parts, sequences, context=self._a.context, beyond=self._pool.places):
            kept = np.flatnonzero(each.real & rows.wanted[each.rows])
            found = self._computed(each, given, kept, pooled=rows.pooled)
            if len(kept):
                out[places[each.rows[kept]]] = found
        for part, sequence in zip(parts, sequences, strict=True):
            sequence.filled = part.position + part.num_tokens
        return self._output(out, rows)

    def fork(self, seq_id: int, source: int, position: int, *, max_len: int, move: bool) -> None:
        """Start a sequence from a prefix of `source`, sharing blocks with copy on write. Raises RequestError."""
        self._sequences.fork(seq_id, source, position, max_len=max_len, move=move)

    def drop(self, seq_id: int) -> None:
        """Free a sequence's KV cache."""
        self._sequences.drop(seq_id)

    def drop_all(self) -> None:
        """Free the KV caches of all sequences."""
        self._sequences.drop_all()

    def close(self) -> None:
        """Free weights and caches. Nothing can be computed afterwards."""
        self.drop_all()
        self._weights = None

    def _computed(self, step: Pass, given: np.ndarray, kept: np.ndarray, *, pooled: bool = False) -> np.ndarray:
        """Run one pass and return its `kept` rows in float32: hidden states, or logits on the last stage unless
        `pooled`.
        """
        import jax

        from mesh.worker.backends.jax import layers

        angles = step.positions[:, :, None, None] * self._frequencies
        dtype = jax.numpy.dtype(self._a.dtype)
        cos, sin = np.cos(angles).astype(dtype), np.sin(angles).astype(dtype)
        x = given[step.rows]
        if not self._a.first:
            x = x.astype(dtype)
        rows = layers.StepRows(step.positions, step.into, cos, sin, step.blocks, step.spans)
        x, rows = jax.device_put((x, rows), self._device)
        weights, pool = self._weights, self._pool
        try:
            if self._a.first:
                x = layers.embed(weights.embedding, x)
            for place in range(len(pool.layers)):
                layer, window = weights.layers[place], self._windows[place]
                x, pool.layers[place] = layers.layer(layer, pool.layers[place], x, rows, window, sizes=self._sizes)
                self.layers_computed += 1
            if pooled:
                x = layers.final_states(weights.norm, x, eps=self._sizes.eps)
            elif self._a.last and len(kept):
                # One row of each part, as nearly always, or else all: two programs for a shape.
                count = len(step.positions) if len(kept) <= len(step.positions) else len(step.rows)
                wanted = np.resize(kept, count).astype(np.int32)
                x = layers.logits(weights.norm, weights.head, x, wanted, eps=self._sizes.eps)
                kept = np.arange(len(kept))
            found: np.ndarray = np.asarray(x).astype(np.float32, copy=False)[kept]
            return found
        except RuntimeError as error:
            if pool.lost:
                raise DeviceLost(describe(error)) from error
            raise
