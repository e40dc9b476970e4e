"""A backend's table of cached sequences by id. Steps continue them, and new sequences fork from them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol, Self

from mesh.errors import RequestError
from mesh.worker.backends.contract import BatchSlice


class Sequence(Protocol):
    """The KV cache, or other layer state, of one sequence."""

    #: Positions that are valid. The stage sets it after a step, so a step that failed has changed nothing.
    filled: int
    #: How many tokens the prompt has, on which some rotary embeddings depend.
    prompt: int

    @property
    def max_len(self) -> int:
        """The sequence's capacity in positions."""

    @property
    def nbytes(self) -> int:
        """Bytes in use: for the filled positions rather than the capacity, where the two differ."""

    def cut(self, position: int) -> None:
        """Truncate the sequence to `position` positions, which is at most `filled`.

        A model that cannot rewind must still support 0, its snapshots, and the start of the last step, because a failed
        batch is recomputed. It raises RequestError for any other position.
        """

    def fork(self, position: int, max_len: int, *, move: bool) -> Self:
        """Return a sequence with capacity `max_len` that starts with the first `position` positions of this one.

        With `move`, this sequence is not used afterwards and its memory may be taken over. The stage sets `prompt`.
        """

    def close(self) -> None:
        """Free the sequence's memory. It is not used afterwards."""


class Sequences[Kind: Sequence]:
    """One shard's cached sequences by id. `open(max_len)` creates an empty one; none may exceed `context` positions."""

    def __init__(self, open: Callable[[int], Kind], context: int) -> None:
        self._open = open
        self._context = context
        self._held: dict[int, Kind] = {}

    @property
    def nbytes(self) -> int:
        """Bytes that all sequences use."""
        return sum(sequence.nbytes for sequence in self._held.values())

    def get(self, seq_id: int) -> Kind | None:
        """Return a sequence, or None for an unknown id."""
        return self._held.get(seq_id)

    def continued(self, part: BatchSlice) -> Kind:
        """Return the KV cache for a batch slice: created if new, else truncated to the slice's first position.

        Raises RequestError if the slice leaves a gap or exceeds the sequence's capacity.
        """
        seq_id, position = part.seq_id, part.position
        sequence = self._held.get(seq_id)
        filled = 0 if sequence is None else sequence.filled
        max_len = self._max_len(part.max_len) if sequence is None else sequence.max_len
        if position > filled:
            raise RequestError(f"sequence {seq_id}: position {position} given, but only {filled} are filled")
        if position + part.num_tokens > max_len:
            raise RequestError(
                f"sequence {seq_id}: {position + part.num_tokens} positions exceed its capacity of {max_len}"
            )
        if sequence is None:
            sequence = self._held[seq_id] = self._open(max_len)
            sequence.prompt = part.num_tokens
        else:
            sequence.cut(position)
        sequence.prompt = part.prompt_len or sequence.prompt
        return sequence

    def fork(self, seq_id: int, source: int, position: int, *, max_len: int, move: bool) -> None:
        """Start sequence `seq_id` from the first `position` cached positions of `source`. Raises RequestError.

        With `move`, `source` is removed.
        """
        old = self._held.get(source)
        if old is None or position > old.filled:
            filled = 0 if old is None else old.filled
            raise RequestError(f"sequence {source}: {position} positions are to be taken over, but {filled} are filled")
        max_len = self._max_len(max_len)
        if position > max_len:
            raise RequestError(f"sequence {seq_id}: {position} positions exceed its capacity of {max_len}")
        if seq_id != source:
            self.drop(seq_id)
        new = old.fork(position, max_len, move=move)
        new.prompt = old.prompt
        if move:
            del self._held[source]
        self._held[seq_id] = new

    def adopt(self, others: Sequences[Kind], change: Callable[[Kind], Kind]) -> None:
        """Take over the sequences of `others`, converting each with `change`."""
        self._held = {seq_id: change(sequence) for seq_id, sequence in others._held.items()}
        others._held = {}

    def drop(self, seq_id: int) -> None:
        """Free a sequence. Unknown ids are ignored."""
        sequence = self._held.pop(seq_id, None)
        if sequence is not None:
            sequence.close()

    def drop_all(self) -> None:
        """Free all sequences."""
        for seq_id in list(self._held):
            self.drop(seq_id)

    def _max_len(self, max_len: int) -> int:
        return min(max_len or self._context, self._context)
