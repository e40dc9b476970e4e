"""Snapshots of llama.cpp's recurrent states: see `mesh.worker.backends.contract.RecurrentBackend`.

A snapshot is a spare sequence id that shares the state of a live one. llama.cpp copies a shared state when it next
writes it, on the device. Its own rollback (`n_rs_seq`) is not used: few architectures have it, it reaches back a few
tokens only, and it multiplies the states of all sequences by that number.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from mesh.errors import RequestError
from mesh.worker.backends.contract import BatchSlice, Prefilled
from mesh.worker.backends.ggml.cache import SequenceCache
from mesh.worker.backends.ggml.context import Context


class RecurrentCache(SequenceCache):
    """The sequences of a llama.cpp context with recurrent layers, and their snapshots."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        #: By the ring's sequence id and position, llama.cpp's id of each snapshot.
        self._snapshots: dict[int, dict[int, int]] = {}

    def keep_snapshots(self, seq_id: int, positions: Collection[int]) -> None:
        """Free a sequence's snapshots except those at `positions`, and take one if its end is among them."""
        if seq_id not in self._sequences:
            return
        snapshots, end = self._snapshots.setdefault(seq_id, {}), self._filled[seq_id]
        for position in snapshots.keys() - positions:
            self._release(snapshots.pop(position))
        if end in positions and end not in snapshots:
            snapshots[end] = self._take()
            self._copy_state(self._sequences[seq_id], snapshots[end])

    def fork(self, seq_id: int, source: int, position: int, *, move: bool) -> None:
        """Start sequence `seq_id` from the end of `source` or from one of its snapshots. Raises RequestError."""
        state = self._state_at(source, position)
        self.drop(seq_id)
        if state is None:
            if move:
                self.drop(source)
        elif move:
            self._cut(source, position)
            self._sequences[seq_id], self._snapshots[seq_id] = (
                self._sequences.pop(source),
                self._snapshots.pop(source, {}),
            )
            self._filled[seq_id] = position
            del self._filled[source]
        else:
            own = self._sequences[seq_id] = self._take()
            if not self._copies_whole:
                self._call.llama_memory_seq_cp(self._memory, self._sequences[source], own, 0, position)
            self._copy_state(state, own)
            self._filled[seq_id] = position

    def drop(self, seq_id: int) -> None:
        """Free a sequence and its snapshots. Unknown ids are ignored."""
        self.keep_snapshots(seq_id, ())
        self._snapshots.pop(seq_id, None)
        super().drop(seq_id)

    def drop_all(self) -> None:
        """Free all sequences and snapshots."""
        super().drop_all()
        self._free += [own for snapshots in self._snapshots.values() for own in snapshots.values()]
        self._snapshots.clear()

    def export_state(self, seq_id: int, position: int) -> list[bytes]:
        """See `mesh.worker.backends.contract.StoringBackend`. A cache that is copied whole is saved whole."""
        state = self._state_at(seq_id, position)
        if state is None:
            return []
        if self._copies_whole:
            return self._context.codec.export(state)
        with self._scratch() as scratch:
            self._copy_state(state, scratch)
            return self._context.codec.export(scratch)

    def import_cache(self, part: BatchSlice, records: Sequence[bytes], states: Sequence[bytes] | None = None) -> None:
        """See `mesh.worker.backends.contract.StoringBackend`."""
        own = self.enter(part if self._copies_whole else part._replace(num_tokens=0))
        if not self._copies_whole:
            super().import_cache(part, records)
        if states is not None and self._copies_whole:
            self._context.codec.restore(own, states, range(part.position + part.num_tokens))
        elif states is not None:
            with self._scratch() as scratch:
                self._context.codec.restore(scratch, states, range(0))
                self._copy_state(scratch, own)

    def overwrite(self, part: BatchSlice, prefilled: Prefilled) -> bool:
        """See `SequenceCache.overwrite`. The state that the slice has left is the sequence's own, and no snapshot's."""
        if len(prefilled.states) != len(prefilled.records) or not super().overwrite(part, prefilled):
            return False
        with self._scratch() as scratch:
            self._copy_state(self._sequences[part.seq_id], scratch)
            return self._context.codec.overwrite(scratch, prefilled.states)

    def _share(self, source: int, target: int, positions: range) -> bool:
        if self._copies_whole:
            return True
        self._call.llama_memory_seq_cp(self._memory, source, target, positions.start, positions.stop)
        with self._scratch() as empty:
            self._copy_state(empty, target)  # takes away the state that came with the keys and values
        return not self._context.window or self._call.llama_memory_seq_pos_min(self._memory, target) == positions.start

    def _cut(self, seq_id: int, position: int) -> None:
        if position >= self._filled.get(seq_id, 0):
            return
        state = self._state_at(seq_id, position)
        self.keep_snapshots(seq_id, [at for at in self._snapshots.get(seq_id, ()) if at <= position])
        if state is None or self._copies_whole:
            self._call.llama_memory_seq_rm(self._memory, self._sequences[seq_id], -1, -1)
        if state is not None:
            self._copy_state(state, self._sequences[seq_id])
        if state is not None and not self._copies_whole:
            super()._cut(seq_id, position)  # the state ends before this position now, so only keys and values go

    def _state_at(self, seq_id: int, position: int) -> int | None:
        """Return llama.cpp's id that has a sequence's state at `position`; None for 0. Raises RequestError."""
        if not position:
            return None
        self._check(seq_id, position)
        if position == self._filled[seq_id]:
            return self._sequences[seq_id]
        if position not in self._snapshots.get(seq_id, ()):
            raise RequestError(f"a recurrent model cannot go back from position {self._filled[seq_id]} to {position}")
        return self._snapshots[seq_id][position]

    def _copy_state(self, source: int, target: int) -> None:
        """Give `target` the recurrent state of `source`, whatever the range of positions: an empty one leaves keys and
        values out. Some caches can only be copied whole.
        """
        self._call.llama_memory_seq_cp(self._memory, source, target, 0, -1 if self._copies_whole else 0)
