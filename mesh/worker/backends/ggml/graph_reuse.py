"""Lets llama.cpp reuse a cut graph for a batch of other sequences, as it does without a `GraphHook`.

A context with a sampler reuses its graph only if each row has the sequence id that it had in the batch before. In a
pipeline the micro-batches take turns, so every step would build, cut and allocate a graph. The hook depends on no id.
So the ids that llama.cpp remembers are replaced by those of the next batch, and all its other conditions still apply.
"""

from __future__ import annotations

import ctypes
from ctypes import POINTER, c_int32, c_uint32, c_void_p
from typing import Final

import numpy as np

from mesh.worker.backends.ggml.library import Library

#: `llama_context::get_gf_res_prev` and `llama_context::get_sched`.
_METHODS: Final = ("_ZN13llama_context15get_gf_res_prevEv", "_ZNK13llama_context9get_schedEv")
_METHOD: Final = ctypes.CFUNCTYPE(c_void_p, c_void_p)
_MAX_OFFSET: Final = 1 << 17


class _GraphBatch(ctypes.Structure):
    """The pinned release's `llm_graph_params`, from `ubatch` to `sched`."""

    _fields_ = (
        *((name, c_uint32) for name in ("equal_seqs", "n_tokens", "n_seq_tokens", "n_seqs", "n_seqs_unq", "n_pos")),
        *((name, c_void_p) for name in ("token", "embd", "embd_state", "pos", "n_seq_id")),
        ("seq_id", POINTER(c_void_p)),
        *((name, c_void_p) for name in ("seq_id_unq", "seq_idx", "output", "type", "decision_order")),
        ("data", c_void_p * 2),
        ("gtype", c_int32),
        ("sched", c_void_p),
    )


class GraphReuse:
    """The remembered batch of a `context` that has just computed a graph. Does nothing in another release."""

    def __init__(self, lib: Library, context: int) -> None:
        self._context, self._ids = context, b""
        #: Where a `llm_graph_result` has the batch, which depends on the C++ library; 0 if unknown.
        self._offset = 0
        if lib.pinned and all(hasattr(lib.call, name) for name in _METHODS):
            self._last_graph, get_scheduler = (ctypes.cast(getattr(lib.call, name), _METHOD) for name in _METHODS)
            graph, scheduler = self._last_graph(context), get_scheduler(context)
            offsets = range(0, _MAX_OFFSET, ctypes.alignment(_GraphBatch))
            self._offset = next((at for at in offsets if _GraphBatch.from_address(graph + at).sched == scheduler), 0)

    def expect(self, sequences: np.ndarray) -> None:
        """Announce the sequence id of each row of the next batch, int32 [rows]."""
        before, self._ids = self._ids, sequences.tobytes()
        if self._offset and before != self._ids and len(before) == len(self._ids):
            batch = _GraphBatch.from_address(self._last_graph(self._context) + self._offset)
            if batch.n_tokens == len(sequences) and ctypes.string_at(batch.seq_id[0], len(before)) == before:
                ctypes.memmove(batch.seq_id[0], self._ids, len(before))
