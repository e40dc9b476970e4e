"""Maps the ring's sequence ids to llama.cpp's, and tracks how far each sequence's KV cache is filled.

All sequences share one pool of cache cells. A fork references its source's cells, which are freed once no sequence uses
them. Also in a cache of full size, llama.cpp reuses the cells that have left a sequence's last sliding window, unless a
second sequence references them. So a sequence that goes back, as after rejected drafts, may have lost a part of it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import pairwise
from typing import Final

import msgpack

from mesh.errors import RequestError
from mesh.protocol.sequences import is_branch
from mesh.worker.backends.contract import LOST_PREFIX, BatchSlice, Prefilled
from mesh.worker.backends.ggml.context import Context
from mesh.worker.backends.ggml.sequence_slots import SequenceSlots

#: For so many steps after its own, a sequence with unverified drafts keeps its earlier window. Then it counts as idle.
_DRAFT_STEPS: Final = 64


class SequenceCache(SequenceSlots):
    """The sequences in the KV cache of one llama.cpp context."""

    def __init__(self, context: Context) -> None:
        super().__init__(context.call, context.memory, context.sequences)
        self._context, self._copies_whole = context, context.copies_whole
        #: The sliding window that is kept for rewinding; 0 for a model that rewinds by snapshots, or only drafts.
        self.window = 0 if context.recurrent or context.copies_whole else context.window
        #: How many of the context's sequence ids the ring must leave free.
        self.borrowed_ids = int(bool(self.window))
        self._steps = 0
        #: By sequence id, the position of its first unverified draft, and its last step.
        self._drafted: dict[int, tuple[int, int]] = {}

    def enter(self, part: BatchSlice) -> int:
        """Prepare a sequence's KV cache for a batch slice, and return llama.cpp's id for the sequence.

        Truncates the cache to the slice's first position. Raises RequestError if the slice starts beyond the cached
        positions, or its sliding window is lost.
        """
        self._check(part.seq_id, part.position)
        if self.window:
            self._check_window(part.seq_id, part.position)
        if part.seq_id not in self._sequences:
            self._sequences[part.seq_id] = self._take()
        self._cut(part.seq_id, part.position)
        self._filled[part.seq_id] = part.position + part.num_tokens
        return self._sequences[part.seq_id]

    def keeping_windows(self, parts: Sequence[BatchSlice]) -> AbstractContextManager[None]:
        """While the entered `parts` are computed, keep the windows that sequences need if their drafts are rejected.

        The branches of a tree need nothing: they share their trunk's window.
        """
        self._steps += 1
        if not self.window:
            return nullcontext()
        for part in parts:
            self._drafted[part.seq_id] = part.position + part.num_tokens - part.num_drafts, self._steps
        self._drafted = {
            seq_id: (position, step)
            for seq_id, (position, step) in self._drafted.items()
            if position < self._filled.get(seq_id, 0) and self._steps - step < _DRAFT_STEPS and not is_branch(seq_id)
        }
        # llama.cpp finds a batch's cells before it adds the batch, so a lone slice cannot overwrite its own window.
        is_alone = len(parts) == 1 and all(
            seq_id == parts[0].seq_id and position >= parts[0].position
            for seq_id, (position, _) in self._drafted.items()
        )
        return nullcontext() if is_alone or not self._drafted else self._keeping_drafted()

    @contextmanager
    def _keeping_drafted(self) -> Iterator[None]:
        """Within the block, llama.cpp reuses no cell of the windows before unverified drafts."""
        if not (self._drafted and self._free):
            yield
            return
        with self._scratch() as scratch:
            for seq_id, (position, _) in self._drafted.items():
                if (own := self._sequences.get(seq_id)) is not None:
                    self._call.llama_memory_seq_cp(self._memory, own, scratch, max(0, position - self.window), position)
            yield

    def rewind(self, part: BatchSlice) -> None:
        """Undo `enter`: remove a batch slice's positions from its sequence's KV cache."""
        self._cut(part.seq_id, part.position)
        self._filled[part.seq_id] = part.position

    def fork(self, seq_id: int, source: int, position: int, *, move: bool) -> None:
        """Start sequence `seq_id` from the first `position` cached positions of `source`. `move` removes `source`."""
        self._check(source, position)
        if self._context.has_short_windows and not move:
            raise RequestError(LOST_PREFIX)  # llama.cpp never reuses shared cells, so the windows would run out of them
        if self.window or self._copies_whole:
            self._check_window(source, position)
        self.drop(seq_id)
        if move:
            self._sequences[seq_id], self._filled[seq_id] = self._sequences.pop(source), self._filled.pop(source)
            self._cut(seq_id, position)
        else:
            self._sequences[seq_id] = self._take()
            end = -1 if self._copies_whole else position
            self._call.llama_memory_seq_cp(self._memory, self._sequences[source], self._sequences[seq_id], 0, end)
            self._filled[seq_id] = self._filled[source] if self._copies_whole else position
            self._cut(seq_id, position)
        self._filled[seq_id] = position

    def export_cache(self, part: BatchSlice) -> list[bytes]:
        """See `mesh.worker.backends.contract.StoringBackend`."""
        self._check(part.seq_id, part.position + part.num_tokens)
        pieces = []
        for positions in self._pieces(part):
            with self._scratch() as scratch:
                if not self._share(self._sequences[part.seq_id], scratch, positions):
                    return []
                pieces.append(self._context.codec.export(scratch))
        return [msgpack.packb(layer) for layer in zip(*pieces, strict=True)]

    def import_cache(self, part: BatchSlice, records: Sequence[bytes]) -> None:
        """See `mesh.worker.backends.contract.StoringBackend`. llama.cpp only replaces a sequence, and cannot append."""
        own = self.enter(part)
        for positions, *layers in zip(self._pieces(part), *map(msgpack.unpackb, records), strict=True):
            with self._scratch() as scratch:
                self._context.codec.restore(scratch, layers, positions)
                self._call.llama_memory_seq_cp(self._memory, scratch, own, -1, -1)

    def overwrite(self, part: BatchSlice, prefilled: Prefilled) -> bool:
        """Fill the first layers of a slice that was just computed without them. Returns whether the records fit.

        Raises RequestError if no sequence id is free, and ValueError or TypeError for malformed records.
        """
        for positions, *layers in zip(self._pieces(part), *map(msgpack.unpackb, prefilled.records), strict=True):
            with self._scratch() as scratch:
                has_cells = self._share(self._sequences[part.seq_id], scratch, positions)
                if not (has_cells and self._context.codec.overwrite(scratch, layers)):
                    return False
        return True

    def _pieces(self, part: BatchSlice) -> list[range]:
        """Split a slice at the multiples of the sliding window: llama.cpp saves only a sequence's last window."""
        start, end, window = part.position, part.position + part.num_tokens, self._context.window
        inner = range(start // window * window + window, end, window) if window > 0 else ()
        return [range(*each) for each in pairwise((start, *inner, end))]

    def _share(self, source: int, target: int, positions: range) -> bool:
        """Give the empty `target` some keys and values of `source`. Returns False if a sliding window has lost them."""
        self._call.llama_memory_seq_cp(self._memory, source, target, positions.start, positions.stop)
        return bool(self._call.llama_memory_seq_pos_min(self._memory, target) == positions.start)

    @contextmanager
    def _scratch(self) -> Iterator[int]:
        """Lend the highest free id, which is the same at all stages. Raises RequestError if none is free."""
        if not self._free:
            raise RequestError("llama.cpp has no sequence left for the prefix cache")
        self._free.remove(scratch := max(self._free))
        try:
            yield scratch
        finally:
            self._release(scratch)

    def _cut(self, seq_id: int, position: int) -> None:
        """Truncate a sequence to `position` positions."""
        back = position < self._filled.get(seq_id, 0)
        if back and not self._call.llama_memory_seq_rm(self._memory, self._sequences[seq_id], position, -1):
            raise RuntimeError(f"llama.cpp cannot go back to position {position}")

    def _check_window(self, seq_id: int, position: int) -> None:
        """Raise RequestError if a sequence that goes back to `position` has lost a cell that it attends to there."""
        if (window := self._context.window) and 0 < position < self._filled.get(seq_id, 0):
            needed = position // window * window if self._context.is_chunked else position - window + 1
            if not 0 <= self._call.llama_memory_seq_pos_min(self._memory, self._sequences[seq_id]) <= max(0, needed):
                raise RequestError(LOST_PREFIX)

    def _check(self, seq_id: int, position: int) -> None:
        filled = self._filled.get(seq_id, 0)
        if position > filled:
            raise RequestError(f"sequence {seq_id} holds {filled} positions, and would go on at {position}")
