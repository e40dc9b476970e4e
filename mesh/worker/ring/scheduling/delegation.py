"""Decides which prompts a ring's prefiller computes the first layers of, and how long the ring waits for it. Pure.

The decision is made anew before each chunk, by `topology.cost.prefiller` and the times that were measured last. It
counts the positions that the prefiller lacks of the cached prefix, and the work that waits at both ends. If a chunk is
late, or waiting no longer pays, the ring computes that chunk itself, and uses the next one if that has arrived by then.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from mesh.worker.backends.contract import BatchSlice, Prefilled
from mesh.worker.ring.scheduling.chunks import TILE
from mesh.worker.ring.scheduling.sequence import SequenceState
from topology.cost.prefiller import MIN_PROMPT, PrefillTimes, chunk_rows, parts_s, saved_s

#: The chunks that are asked for and not yet used: one each in the ring, on the link and at the prefiller, and one more
#: because the ring asks only between its steps. A round trip adds those that it takes, up to `_MAX_WINDOW`.
_WINDOW, _MAX_WINDOW = 4, 32
#: An answer is late after so many times its expected time, and this much more. A planned time is less certain than a
#: measured one, and the first chunk also waits for cold caches and for TCP's slow start.
_LATE_FACTOR, _FIRST_LATE_FACTOR, _LATE_S = 1.5, 3.0, 0.3
#: Fewer rows say little about the time of one.
_TELLING_ROWS: Final = 32
#: A link that was slower than planned is tried again after this time. Only chunks show its rate.
_SLOW_LINK_S: Final = 600.0


@dataclass(slots=True)
class _Piece:
    """Rows that the prefiller was sent. If it is to return them, they are a chunk of `seq_id` from `position` on."""

    rows: int
    seq_id: int = 0
    position: int = 0
    is_answered: bool = False
    prefilled: Prefilled | None = None


class Delegation:
    """The scheduler's view of a prefiller that is expected to take `times`.

    `reach(seq_id)` is how many positions of a sequence the prefiller has been sent.
    """

    def __init__(self, times: PrefillTimes, reach: Callable[[int], int], clock: Callable[[], float]) -> None:
        #: The prompts that the prefiller works for, by sequence id and in the order in which it got them.
        self.prompts: dict[int, SequenceState] = {}
        self._times, self._reach, self._clock = times, reach, clock
        self._in_flight: deque[_Piece] = deque()
        #: By sequence id and position, the chunks that the ring has not reached or passed yet.
        self._chunks: dict[int, dict[int, _Piece]] = {}
        #: When the prefiller last answered, or got work while it had none.
        self._heard_at = -math.inf
        #: When the ring last looked for the next answer in vain, and when a chunk last showed the link's rate.
        self._missed_at = self._link_measured_at = -math.inf
        self._planned_link_s = times.link_s
        self._within_s = math.inf
        self._is_closed = self._is_measured = False

    # -- for the scheduler

    def holds_back(self, seq: SequenceState, others: Sequence[SequenceState], within_s: float) -> bool:
        """Whether a prompt waits for the prefiller. `others` are all prompts, and a chunk may take `within_s`."""
        self._within_s = within_s
        chunks = self._chunks.get(seq.seq_id, {})
        if not (seq.entered and (chunks or self._is_eligible(seq))):
            self.prompts.pop(seq.seq_id, None)
            return False
        chunk = chunks.get(seq.position)
        if chunk is None and self._reach(seq.seq_id) > seq.position:
            return False  # the ring is within a chunk that it has begun by itself
        if chunk is not None and chunk.is_answered:
            if seq.may_delegate and not self._is_closed:
                self.prompts[seq.seq_id] = seq  # a prefiller that was late has caught up
            return False
        if is_waiting := not (self._is_closed or self._is_late()) and self._pays(seq, chunk, others):
            self.prompts[seq.seq_id] = seq
        else:
            self.prompts.pop(seq.seq_id, None)
        return is_waiting

    def take(self, seq: SequenceState, size: int, *, is_new: bool) -> tuple[int, Prefilled | None]:
        """Return the rows of a prompt's next chunk, which would have `size`, and its first layers if they have arrived.

        A long prompt that `is_new` begins with one row, from which the prefiller learns of it and of its prefix.
        """
        if is_new and self._clock() > self._link_measured_at + _SLOW_LINK_S:
            self._times = replace(self._times, link_s=self._planned_link_s)
        if is_new:
            rows = len(seq.tokens) - seq.position
            is_promising = self._is_eligible(seq) and saved_s(self._times, rows, self._chunk_rows(seq)) > 0
            return 1 if is_promising and not self._is_late() else size, None
        chunks = self._chunks.get(seq.seq_id, {})
        chunk = chunks.pop(seq.position, None)
        if chunk is not None and chunk.prefilled is not None:
            return chunk.rows, chunk.prefilled
        return min([size, *(start - seq.position for start in chunks)]), None

    def took(self, rows: int, seconds: float, *, was_prefilled: bool) -> None:
        """Record the time of a chunk on the ring's slowest stage."""
        times = self._times
        expected_s = (rows + times.step_rows) * (times.ring_s if was_prefilled else times.alone_s)
        if rows >= _TELLING_ROWS and expected_s > 0:
            factor = (1 + seconds / expected_s) / 2
            self._times = replace(times, ring_s=factor * times.ring_s, alone_s=factor * times.alone_s)

    def forget(self, seq: SequenceState) -> None:
        """Forget a sequence that no longer runs, or whose prompt has entered the ring whole."""
        self.prompts.pop(seq.seq_id, None)
        self._chunks.pop(seq.seq_id, None)

    # -- for the channel

    def next_chunk(self, sent: Mapping[int, int]) -> tuple[int, int, int] | None:
        """Return the sequence id, the position and the rows of the chunk to ask for now, if any.

        `sent` is how many positions of each sequence the prefiller has been sent.
        """
        for seq in self.prompts.values():
            position = sent.get(seq.seq_id, -1)
            if position < seq.position:
                return None  # it catches up first
            if position < len(seq.tokens):
                size, left = self._chunk_rows(seq), len(seq.tokens) - position
                window = _WINDOW + self._times.rtt_s / max(*parts_s(self._times, size), 1e-9)
                if max(len(self._in_flight), sum(map(len, self._chunks.values()))) + 1 > min(window, _MAX_WINDOW):
                    return None
                size = left if left < size + min(size, TILE) else size  # a rest below a tile takes a slower kernel
                return seq.seq_id, position, seq.chunk(size, position)
        return None

    def sent(self, parts: Sequence[BatchSlice], *, is_prefilled: bool) -> None:
        """Record a piece that the prefiller was sent."""
        if not self._in_flight:
            self._heard_at = self._clock()
        self._in_flight.append(piece := _Piece(sum(part.num_tokens for part in parts)))
        if is_prefilled:
            piece.seq_id, piece.position = parts[0].seq_id, parts[0].position
            self._chunks.setdefault(piece.seq_id, {})[piece.position] = piece

    def check_fed(self) -> bool:
        """Give up the prompts if the prefiller could be sent nothing for them. Returns whether any were waiting so."""
        if not self.prompts or self._in_flight or any(self._chunks.values()):
            return False
        for seq in self.prompts.values():
            seq.may_delegate = False
        self.prompts.clear()
        return True

    def answered(self, seconds: float, prefilled: Prefilled | None) -> None:
        """Record the answer to the oldest piece in flight, which has taken the prefiller so many `seconds`."""
        if not self._in_flight:
            return
        piece, now = self._in_flight.popleft(), self._clock()
        if piece.seq_id and prefilled is None:
            if (seq := self.prompts.pop(piece.seq_id, None)) is not None:
                seq.may_delegate = False  # the prefiller has given it up
        elif piece.rows >= _TELLING_ROWS:
            self._measure(piece, seconds, now)
        piece.is_answered, piece.prefilled, self._heard_at = True, prefilled, now

    def _measure(self, piece: _Piece, seconds: float, now: float) -> None:
        times, link_s = self._times, self._times.link_s
        if piece.seq_id:  # the ring finds an answer only between its steps, so it knows just bounds of the link's time
            least_s = (self._missed_at - self._heard_at - seconds - times.rtt_s - times.states_s) / piece.rows
            link_s = max(self._planned_link_s, least_s, min(link_s, (now - self._heard_at) / piece.rows))
            self._link_measured_at = now
        prefiller_s = (times.prefiller_s + seconds / (piece.rows + times.step_rows)) / 2
        self._times, self._is_measured = replace(times, prefiller_s=prefiller_s, link_s=link_s), True

    def looked(self) -> None:
        """Record that the ring has taken all answers that have arrived by now."""
        self._missed_at = self._clock()

    def close(self) -> None:
        """Record that the prefiller is gone. The chunks that have arrived are still used."""
        self._is_closed = True
        self.prompts.clear()
        for chunks in self._chunks.values():
            for piece in self._in_flight:
                if chunks.get(piece.position) is piece:
                    del chunks[piece.position]

    def _is_eligible(self, seq: SequenceState) -> bool:
        is_plain = not (seq.request.images or seq.needs_all_rows or seq.bounds or seq.misses)
        is_long = len(seq.tokens) - seq.position >= MIN_PROMPT and all(start < seq.position for start in seq.loads)
        return is_plain and is_long and seq.may_delegate and not (self._is_closed or seq.next_load)

    def _chunk_rows(self, seq: SequenceState) -> int:
        return chunk_rows(self._times, len(seq.tokens) - seq.prefill_start, self._within_s)

    def _is_late(self) -> bool:
        if not self._in_flight:
            return False
        expected_s = sum(parts_s(self._times, self._in_flight[0].rows)[:2]) + self._times.rtt_s
        factor = _LATE_FACTOR if self._is_measured else _FIRST_LATE_FACTOR
        return self._clock() > self._heard_at + factor * expected_s + _LATE_S

    def _pays(self, seq: SequenceState, chunk: _Piece | None, others: Sequence[SequenceState]) -> bool:
        """Whether the rest of a prompt is computed sooner if the ring waits for its next `chunk`, or asks for one."""
        times, ahead_rows = self._times, max(0, seq.position - self._reach(seq.seq_id))
        for piece in self._in_flight:
            if piece is chunk:
                break
            ahead_rows += piece.rows
        for other in self.prompts.values() if chunk is None else ():
            if other is seq:
                break
            ahead_rows += len(other.tokens) - self._reach(other.seq_id)
        done_s = self._clock() - self._heard_at if self._in_flight else 0.0
        queue_s = sum(
            (len(other.tokens) - other.position) * (times.ring_s if other.seq_id in self.prompts else times.alone_s)
            for other in others
            if other.preemption_order < seq.preemption_order
        )
        rows, behind_s = len(seq.tokens) - seq.position, ahead_rows * times.prefiller_s - done_s
        return saved_s(times, rows, self._chunk_rows(seq), behind_s=behind_s, ring_queue_s=queue_s) > 0
