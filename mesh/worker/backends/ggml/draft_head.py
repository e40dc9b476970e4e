"""Draft heads as llama.cpp computes them, each in a context of its own: what all share, and a model's MTP layer.

See `mesh.worker.backends.contract.DraftHead`.
"""

from __future__ import annotations

import ctypes
import functools
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from ctypes import c_bool, c_void_p
from typing import Any, Final, NamedTuple

import numpy as np

from mesh.errors import WorkerError
from mesh.worker.backends.contract import HeadRows
from mesh.worker.backends.ggml.batch import BatchArrays
from mesh.worker.backends.ggml.library import Library, advice
from mesh.worker.backends.ggml.sequence_slots import SequenceSlots
from topology.model import HEAD_DRAFTS, HEAD_POSITIONS

#: `LLAMA_CONTEXT_TYPE_MTP`.
MTP_CONTEXT: Final = 1


class NextnFunctions(NamedTuple):
    """llama.cpp's functions for the hidden states that a draft head reads."""

    #: Takes a context, whether it is to give these states, and whether only for the rows that get logits.
    enable: Any
    #: Takes a context, and returns the address of its last batch's states.
    get: Any


@functools.cache
def nextn_functions(lib: Library) -> NextnFunctions:
    """Raises WorkerError if the library has none. They are not part of llama.h yet, and so have names of C++."""
    found = []
    for name, suffix, result, arguments in (
        ("llama_set_embeddings_nextn", "bb", None, (c_void_p, c_bool, c_bool)),
        ("llama_get_embeddings_nextn", "", c_void_p, (c_void_p,)),
    ):
        spellings = (name, f"_Z{len(name)}{name}P13llama_context{suffix}")
        function = next((getattr(lib.call, each) for each in spellings if hasattr(lib.call, each)), None)
        if function is None or not hasattr(lib.call.llama_model_default_params(), "load_mtp"):
            raise WorkerError(f"{lib.path} computes no draft heads; {advice()}")
        function.restype, function.argtypes = result, arguments
        found.append(function)
    return NextnFunctions(*found)


class GgmlHead(SequenceSlots):
    """The base class of heads: a context on a loaded `llama_model`, with a KV cache for `positions` positions.

    `params` are those of the stage's own context, and are changed. Raises MemoryError and WorkerError.
    """

    max_drafts, drafts_in_one_pass = HEAD_DRAFTS, False
    #: How far llama.cpp's position of a row lies before that of its token.
    _SHIFT = 0

    def __init__(self, lib: Library, model: int, params: Any, *, positions: int, vocab: int) -> None:
        self._lib, self._nextn, self._vocab = lib, nextn_functions(lib), vocab
        #: Elements of the head's own state.
        self._own_width: int = lib.call.llama_model_n_embd_out(model)
        #: Elements of the model's states that it reads for each token.
        self.width = self._own_width
        #: Entered around each call of llama.cpp: see `mesh.worker.measures.native_progress`.
        self.progress: AbstractContextManager[None] = nullcontext()
        params.n_ctx, params.kv_unified, params.swa_full = positions + HEAD_POSITIONS, True, True
        params.samplers, params.n_samplers = None, 0
        self._batch = BatchArrays(params.n_batch, params.n_seq_max)
        self._context: int | None = lib.call.llama_init_from_model(model, params)
        if not self._context:
            raise MemoryError(f"the draft head's KV cache: {lib.last_errors()}")
        super().__init__(lib.call, lib.call.llama_get_memory(self._context), params.n_seq_max)
        self._nextn.enable(self._context, True, True)

    def filled(self, seq_id: int) -> int:
        """The position after a sequence's last cached one; 0 for an unknown sequence."""
        return self._filled.get(seq_id, 0)

    def forward(self, rows: Sequence[HeadRows]) -> tuple[np.ndarray, np.ndarray]:
        """See `DraftHead.forward`."""
        tokens, positions, sequences, given, wanted = self._entered(rows)
        # The wanted rows get a batch of their own, as in llama.cpp's server. Some architectures would return the states
        # of a batch's first rows for them.
        for chosen, outputs in ((np.flatnonzero(~wanted), False), (np.flatnonzero(wanted), True)):
            for span in self._batch.spans(np.zeros(len(chosen), bool)):
                own = chosen[span]
                self._batch.fill(tokens[own], positions[own], sequences[own], np.full(len(own), outputs))
                self._run(self._call.llama_decode, self._batch.with_states(given[own]))
        count = int(wanted.sum())
        logits = self._read(self._call.llama_get_logits, count, self._vocab)
        return logits, self._read(self._nextn.get, count, self._own_width)

    def fork(self, seq_id: int, source: int, position: int, *, move: bool) -> None:
        """See `DraftHead.fork`."""
        self.drop(seq_id)
        if source not in self._sequences:
            return
        if move:
            self._sequences[seq_id], self._filled[seq_id] = self._sequences.pop(source), self._filled.pop(source)
            self.truncate(seq_id, position)
        else:
            own = self._sequences[seq_id] = self._take()
            self._filled[seq_id] = min(position, self._filled[source])
            self._call.llama_memory_seq_cp(self._memory, self._sequences[source], own, 0, self._cell(position))

    def truncate(self, seq_id: int, position: int) -> None:
        """Discard what a sequence caches from `position` on."""
        if position < self.filled(seq_id):
            if self._call.llama_memory_seq_rm(self._memory, self._sequences[seq_id], self._cell(position), -1):
                self._filled[seq_id] = position
            else:
                self.drop(seq_id)

    def close(self) -> None:
        """Free the context. The weights are the caller's."""
        if self._context:
            self._call.llama_free(self._context)
        self._context = None

    def _cell(self, position: int) -> int:
        return max(0, position - self._SHIFT)

    def _inputs(self, rows: Sequence[HeadRows]) -> np.ndarray:
        """The states that the head's layers take for all rows, float32 [rows, elements]."""
        given = np.concatenate([each.states for each in rows], dtype=np.float32)
        if given.shape != (sum(len(each.tokens) for each in rows), self.width):
            raise ValueError(f"a head that reads {self.width} elements got states of the shape {given.shape}")
        return given

    def _entered(self, rows: Sequence[HeadRows]) -> list[np.ndarray]:
        """Prepare the caches for `rows`. Returns each row's token, position, sequence, state, and whether it is wanted.

        Positions and sequences are llama.cpp's. A row that would lie before position 0 is left out.
        """
        counts = np.array([len(each.tokens) for each in rows])
        sequences = np.repeat([self._enter(each) for each in rows], counts)
        tokens = np.concatenate([each.tokens for each in rows])
        positions = np.concatenate([each.position - self._SHIFT + np.arange(len(each.tokens)) for each in rows])
        wanted = np.zeros(len(tokens), bool)
        wanted[counts.cumsum() - 1] = [each.wanted for each in rows]
        columns = [tokens, positions, sequences, self._inputs(rows), wanted]
        return columns if positions.min() >= 0 else [column[positions >= 0] for column in columns]

    def _enter(self, rows: HeadRows) -> int:
        if rows.position > self.filled(rows.seq_id):
            self.drop(rows.seq_id)  # llama.cpp lets a sequence begin anywhere, but takes no gap
        self.truncate(rows.seq_id, rows.position)
        if rows.seq_id not in self._sequences:
            self._sequences[rows.seq_id] = self._take()
        self._filled[rows.seq_id] = rows.position + len(rows.tokens)
        return self._sequences[rows.seq_id]

    def _run(self, function: Any, batch: Any) -> None:
        with self.progress:
            code = function(self._context, batch)
        if code:
            raise RuntimeError(f"llama.cpp failed with {code}: {self._lib.last_errors()}")

    def _read(self, getter: Any, rows: int, width: int) -> np.ndarray:
        """Copy one of the last batch's outputs, whose address `getter` returns."""
        out = np.empty((rows, width), np.float32)
        if rows:
            if not (address := getter(self._context)):
                raise RuntimeError(f"llama.cpp gave no output: {self._lib.last_errors()}")
            ctypes.memmove(out.ctypes.data, address, out.nbytes)
        return out


class MtpHead(GgmlHead):
    """A model's multi-token-prediction (MTP) layer, which lies among the stage's weights."""

    def __init__(self, lib: Library, model: int, params: Any, *, positions: int, vocab: int) -> None:
        params.ctx_type = MTP_CONTEXT
        super().__init__(lib, model, params, positions=positions, vocab=vocab)
