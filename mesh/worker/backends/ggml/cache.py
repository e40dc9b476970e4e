"""Maps the ring's sequence ids to llama.cpp's, and tracks how far each sequence's KV cache is filled.

All sequences share one pool of cache cells. A fork references its source's cells, which are freed once no sequence uses
them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise

import msgpack

from mesh.errors import RequestError
from mesh.worker.backends.contract import LOST_PREFIX, BatchSlice
from mesh.worker.backends.ggml.context import Context
from mesh.worker.backends.ggml.sequence_slots import SequenceSlots


class SequenceCache(SequenceSlots):
    """The sequences in the KV cache of one llama.cpp context."""

    def __init__(self, context: Context) -> None:
        super().__init__(context.call, context.memory, context.sequences)
        self._context, self._copies_whole = context, context.copies_whole

    def enter(self, part: BatchSlice) -> int:
        """Prepare a sequence's KV cache for a batch slice, and return llama.cpp's id for the sequence.

        Truncates the cache to the slice's first position. Raises RequestError if the slice starts beyond the cached
        positions.
        """
        self._check(part.seq_id, part.position)
        if part.seq_id not in self._sequences:
            self._sequences[part.seq_id] = self._take()
        self._cut(part.seq_id, part.position)
        self._filled[part.seq_id] = part.position + part.num_tokens
        return self._sequences[part.seq_id]

    def rewind(self, part: BatchSlice) -> None:
        """Undo `enter`: remove a batch slice's positions from its sequence's KV cache."""
        self._cut(part.seq_id, part.position)
        self._filled[part.seq_id] = part.position

    def fork(self, seq_id: int, source: int, position: int, *, move: bool) -> None:
        """Start sequence `seq_id` from the first `position` cached positions of `source`. `move` removes `source`."""
        self._check(source, position)
        # Also in a cache of full size, llama.cpp reuses the cells that have left a sequence's last window.
        if (window := self._context.window) and position < self._filled[source]:
            first = self._call.llama_memory_seq_pos_min(self._memory, self._sequences[source])
            if first > max(0, position - window + 1):
                raise RequestError(LOST_PREFIX)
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
                pieces.append(self._context.export(scratch))
        return [msgpack.packb(layer) for layer in zip(*pieces, strict=True)]

    def import_cache(self, part: BatchSlice, records: Sequence[bytes]) -> None:
        """See `mesh.worker.backends.contract.StoringBackend`. llama.cpp only replaces a sequence, and cannot append."""
        own = self.enter(part)
        for positions, *layers in zip(self._pieces(part), *map(msgpack.unpackb, records), strict=True):
            with self._scratch() as scratch:
                self._context.restore(scratch, layers, positions)
                self._call.llama_memory_seq_cp(self._memory, scratch, own, -1, -1)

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

    def _check(self, seq_id: int, position: int) -> None:
        filled = self._filled.get(seq_id, 0)
        if position > filled:
            raise RequestError(f"sequence {seq_id} holds {filled} positions, and would go on at {position}")
