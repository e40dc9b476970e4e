"""EAGLE-3 and DFlash heads: models of their own that read a model's taps (`mesh.worker.backends.ggml.taps`).

One that has no embedding or LM head uses the stage's. See `mesh.worker.backends.contract.DraftHead`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import numpy as np

from mesh.errors import WorkerError
from mesh.models.head_files import TappingHeadFile
from mesh.worker.backends.contract import MAX_SEQUENCES, HeadRows
from mesh.worker.backends.ggml.draft_head import GgmlHead
from mesh.worker.backends.ggml.library import Library, advice
from topology.model import HEAD_DRAFTS

#: The logit of a token that a head cannot draft. llama.cpp gives minus infinity, which would pass for a fault.
_NEVER: Final = -1e6


class _TappingHead(GgmlHead):
    """`stage` is the context of the last stage, and the rest as for `GgmlHead`."""

    _SHIFT = 1

    def __init__(
        self, lib: Library, model: int, params: Any, file: TappingHeadFile, *, stage: int | None, positions: int
    ) -> None:
        if not hasattr(params, "ctx_other"):
            raise WorkerError(f"{lib.path} computes no {file.kind} heads; {advice()}")
        # llama.cpp reserves logits for all rows of a batch of these.
        params.ctx_other, params.n_batch, params.n_ubatch = stage, MAX_SEQUENCES, MAX_SEQUENCES
        params.n_seq_max = params.n_outputs_max = MAX_SEQUENCES
        super().__init__(lib, model, params, positions=positions, vocab=file.vocab)
        self._file = file
        self.width = len(file.taps) * file.target_hidden
        self._order = [file.taps.index(layer) for layer in file.target_layers]

    def _inputs(self, rows: Sequence[HeadRows]) -> np.ndarray:
        """The taps in the order in which the head reads them."""
        taps = super()._inputs(rows)
        return taps.reshape(len(taps), len(self._file.taps), -1)[:, self._order].reshape(len(taps), -1)


class EagleHead(_TappingHead):
    """EAGLE-3 (arXiv:2503.01840): a matrix fuses three taps, and one layer then drafts as an MTP layer does."""

    def forward(self, rows: Sequence[HeadRows]) -> tuple[np.ndarray, np.ndarray]:
        """See `DraftHead.forward`."""
        logits, states = super().forward(rows)
        return np.maximum(logits, _NEVER), states

    def _inputs(self, rows: Sequence[HeadRows]) -> np.ndarray:
        if rows[0].drafted:
            return np.concatenate([each.states for each in rows])
        taps, fused = super()._inputs(rows), []
        for span in self._batch.spans(np.zeros(len(taps), bool)):
            zeros = np.zeros(span.stop - span.start, np.int64)
            self._batch.fill(zeros, zeros, zeros, zeros + 1)
            batch = self._batch.with_states(taps[span], tokens=False)
            batch.pos = None  # unused, but llama.cpp would check them against the cache
            self._run(self._call.llama_encode, batch)
            fused.append(self._read(self._nextn.get, len(zeros), self._own_width))
        return np.concatenate(fused)


class DflashHead(_TappingHead):
    """DFlash (arXiv:2602.06036): taps become its keys and values, and one pass over mask tokens drafts a whole block.

    DSpark adds a bias from each draft to the next. DFlash2 scores pairs of each position's best tokens instead.
    """

    drafts_in_one_pass = True

    def __init__(
        self, lib: Library, model: int, params: Any, file: TappingHeadFile, *, stage: int | None, positions: int
    ) -> None:
        super().__init__(lib, model, params, file, stage=stage, positions=positions)
        self.max_drafts = min(HEAD_DRAFTS, file.block_drafts)
        self._call.llama_set_causal_attn(self._context, file.causal)
        #: By sequence id, the last block's outputs from that for the last draft on, [rows, elements].
        self._blocks: dict[int, np.ndarray] = {}

    def forward(self, rows: Sequence[HeadRows]) -> tuple[np.ndarray, np.ndarray]:
        """See `DraftHead.forward`. The head's own states are empty."""
        if not rows[0].drafted:
            self._cache_taps(rows)
            self._draft_blocks([each for each in rows if each.wanted])
        logits = [self._next_logits(each) for each in rows if each.wanted]
        found = np.maximum(np.array(logits, np.float32).reshape(len(logits), self._vocab), _NEVER)
        return found, np.empty((len(logits), 0), np.float32)

    def fork(self, seq_id: int, source: int, position: int, *, move: bool) -> None:
        """See `DraftHead.fork`. A row does not depend on its token, so the one after the prefix is shared too."""
        super().fork(seq_id, source, position + 1, move=move)
        if source in self._blocks:
            self._blocks[seq_id] = self._blocks[source]

    def _cache_taps(self, rows: Sequence[HeadRows]) -> None:
        tokens, positions, sequences, taps, _ = self._entered(rows)
        unwanted = np.zeros(len(tokens), bool)
        for span in self._batch.spans(unwanted):
            self._batch.fill(tokens[span], positions[span], sequences[span], unwanted[span])
            self._run(self._call.llama_decode, self._batch.with_states(taps[span], tokens=False))

    def _draft_blocks(self, rows: Sequence[HeadRows]) -> None:
        """Compute a block for each sequence: its last token, and then mask tokens. None of it stays in the cache."""
        self._blocks.clear()
        first = 0 if self._file.drafts_at_anchor else 1
        length, is_lattice = first + self.max_drafts, self._file.selector_tokens > 0
        for start in range(0, len(rows), MAX_SEQUENCES // length):
            group = rows[start : start + MAX_SEQUENCES // length]
            tokens = np.full((len(group), length), self._file.mask_token)
            tokens[:, 0] = [each.tokens[-1] for each in group]
            anchors = np.array([self._cell(self.filled(each.seq_id)) for each in group])
            sequences = np.array([self._sequences[each.seq_id] for each in group])
            positions = anchors[:, None] + np.arange(length)
            self._batch.fill(tokens.ravel(), positions.ravel(), sequences.repeat(length), np.ones(tokens.size, bool))
            self._run(self._call.llama_decode, self._batch.batch)
            getter = (self._nextn.get, self._own_width) if is_lattice else (self._call.llama_get_logits, self._vocab)
            blocks = self._read(getter[0], tokens.size, getter[1]).reshape(len(group), length, -1)
            for each, own, anchor, block in zip(group, sequences.tolist(), anchors.tolist(), blocks, strict=True):
                self._call.llama_memory_seq_rm(self._memory, own, anchor, -1)
                self._blocks[each.seq_id] = block[first:]

    def _next_logits(self, rows: HeadRows) -> np.ndarray:
        before = self._blocks[rows.seq_id]
        block = self._blocks[rows.seq_id] = before[1:] if rows.drafted else before
        if not (count := self._file.selector_tokens):
            logits: np.ndarray = block[0]
            return logits
        # A row of the lattice has its candidates, and then their scores after each candidate of the row before.
        earlier = int(np.argmax(before[0, :count] == rows.tokens[-1])) if rows.drafted else 0
        logits = np.full(self._vocab, _NEVER, np.float32)
        logits[block[0, :count].astype(np.int64)] = block[0, count * (1 + earlier) :][:count]
        return logits


def tapping_head(
    lib: Library, model: int, params: Any, file: TappingHeadFile, *, stage: int | None, positions: int
) -> GgmlHead:
    """Make the head of a loaded `llama_model`. Raises MemoryError and WorkerError."""
    kind = DflashHead if file.block_drafts else EagleHead
    return kind(lib, model, params, file, stage=stage, positions=positions)
