"""A stage's recent outputs, kept to feed the next stage's standby or replacement.

A replacement rebuilds its KV caches from these, so earlier stages recompute nothing. They are small compared with the
caches: 16 KB per position for a 70B model in 16 bits, where 20 of its layers cache 80 KB.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from mesh.worker.backends.contract import BatchSlice
from mesh.worker.ring.cache.spill import Spill

#: The most bytes in memory: 16,000 positions of a 70B model in 16 bits.
MAX_BYTES: Final = 256 << 20
#: Max fraction of the shard's memory. The planner leaves a fifth of each device free (`reserve`).
MAX_SHARE: Final = 1 / 8
#: The most bytes on disk: 128 such sequences of 2,048 positions. A large shard may take half as much as its memory,
#: because a position needs several times as much in its KV cache.
SPILLED_BYTES: Final = 4 << 30
#: Rows that are copied at a time, so that a long sequence is never in memory as a whole.
_COPIED: Final = 256


@dataclass(slots=True)
class _Rows:
    """One sequence's bytes: the first ones in `blocks` on disk, the `rest` in memory."""

    #: It grows when a stage gains layers whose states a draft head reads.
    row_bytes: int
    blocks: list[int] = field(default_factory=list)
    rest: bytearray = field(default_factory=bytearray)


class ActivationStore:
    """Stores the hidden states that a stage sent, by sequence and from position 0 on.

    Beyond `max_bytes` in memory (`nbytes` is the current size), the least recently stepped sequence goes to `spill` on
    disk. If that is full, the sequence is dropped, or stays in memory if the store is `lossless`.
    """

    def __init__(self, max_bytes: int = MAX_BYTES, spill: Spill | None = None, *, lossless: bool = False) -> None:
        self.nbytes = 0
        self._max_bytes = max_bytes
        self._lossless = lossless
        self._spill = Spill(0) if spill is None else spill
        self._rows: OrderedDict[int, _Rows] = OrderedDict()
        #: Sequences that a replacement is about to ask for.
        self._wanted: set[int] = set()

    def positions(self, seq_id: int) -> int:
        """Return how many positions of a sequence are stored, counted from position 0."""
        rows = self._rows.get(seq_id)
        return 0 if rows is None else (self._spilled(rows) + len(rows.rest)) // rows.row_bytes

    def add(self, parts: Sequence[BatchSlice], states: Any) -> None:
        """Store a batch's output `states`. States on a device are not stored, because the copy would delay the step."""
        if not isinstance(states, bytes | memoryview):
            for part in parts:
                self.drop(part.seq_id)
            return
        row_bytes = len(states) // sum(part.num_tokens for part in parts)
        first = 0
        for part in parts:
            end = first + part.num_tokens * row_bytes
            self._put(part.seq_id, part.position, states[first:end], row_bytes)
            first = end
        self._evict_excess()

    def of(self, part: BatchSlice) -> bytes:
        """Return the hidden states for a slice of a sequence. Raises KeyError if they are not stored."""
        if part.position + part.num_tokens > self.positions(part.seq_id):
            raise KeyError(part.seq_id)
        rows, size = self._rows[part.seq_id], self._spill.block_bytes
        start, end = part.position * rows.row_bytes, (part.position + part.num_tokens) * rows.row_bytes
        on_disk = b"".join(map(self._spill.read, rows.blocks[start // size : -(-end // size)]))
        spilled = self._spilled(rows)
        return on_disk[start % size :][: end - start] + rows.rest[max(0, start - spilled) : max(0, end - spilled)]

    def want(self, seq_ids: set[int]) -> None:
        """Protect these sequences from eviction until their next step."""
        self._wanted = seq_ids

    def fork(self, seq_id: int, source: int, position: int, *, move: bool = False) -> None:
        """Start sequence `seq_id` with the first `position` positions of `source`. With `move`, `source` is removed."""
        if source not in self._rows or position > self.positions(source):
            return
        self.drop(seq_id)
        row_bytes = self._rows[source].row_bytes
        if move:  # no copy, however long: typical for the next turn of a chat
            self._rows[seq_id] = self._rows.pop(source)
            self._put(seq_id, position, b"", row_bytes)
            return
        for first in range(0, position, _COPIED):
            part = BatchSlice(source, first, min(_COPIED, position - first))
            if part.position + part.num_tokens <= self.positions(source):  # eviction may have dropped the source
                self._put(seq_id, first, self.of(part), row_bytes)
                self._evict_excess()

    def take(self, seq_id: int, others: ActivationStore) -> None:
        """Move a sequence's states from the store `others` into this one, replacing what was stored here."""
        self.drop(seq_id)
        if positions := others.positions(seq_id):
            self._put(seq_id, 0, others.of(BatchSlice(seq_id, 0, positions)), others._rows[seq_id].row_bytes)
            others.drop(seq_id)

    def drop(self, seq_id: int) -> None:
        """Remove a sequence. Unknown ids are ignored."""
        self._wanted.discard(seq_id)
        if (rows := self._rows.pop(seq_id, None)) is not None:
            self.nbytes -= len(rows.rest)
            self._spill.free(rows.blocks)

    def clear(self) -> None:
        """Remove all sequences."""
        for seq_id in tuple(self._rows):
            self.drop(seq_id)

    def _spilled(self, rows: _Rows) -> int:
        return len(rows.blocks) * self._spill.block_bytes

    def _put(self, seq_id: int, position: int, new: bytes | memoryview, row_bytes: int) -> None:
        if seq_id in self._rows and self._rows[seq_id].row_bytes != row_bytes:
            self.drop(seq_id)
        if position > self.positions(seq_id):
            self.drop(seq_id)  # the prefix was dropped, and the rest is useless without it
            return
        self._wanted.discard(seq_id)
        rows = self._rows.setdefault(seq_id, _Rows(row_bytes))
        self._rows.move_to_end(seq_id)
        self.nbytes -= len(rows.rest)
        start = position * row_bytes
        if start < self._spilled(rows):
            block = start // self._spill.block_bytes
            rows.rest = bytearray(self._spill.read(rows.blocks[block]))
            self._spill.free(rows.blocks[block:])
            del rows.blocks[block:]
        del rows.rest[start - self._spilled(rows) :]
        rows.rest += new
        self.nbytes += len(rows.rest)

    def _evict_excess(self) -> None:
        while self.nbytes > self._max_bytes:
            if not self._spill_oldest():
                oldest = next((seq_id for seq_id in self._rows if seq_id not in self._wanted), None)
                if oldest is None or self._lossless:
                    return
                self.drop(oldest)

    def _spill_oldest(self) -> bool:
        """Move one block to disk. Returns False if no full block is in memory, or the spill file is full."""
        size = self._spill.block_bytes
        rows = next((rows for rows in self._rows.values() if len(rows.rest) >= size), None)
        if rows is None or (block := self._spill.write(rows.rest[:size])) is None:
            return False
        rows.blocks.append(block)
        del rows.rest[:size]
        self.nbytes -= size
        return True
