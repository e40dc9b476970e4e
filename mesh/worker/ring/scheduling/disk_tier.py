"""The scheduler's side of the disk tier: when a request's segments are looked up, fetched and saved. Pure."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from mesh.protocol.disk_keys import BLOCK, KeyChain
from mesh.protocol.disk_tier import KEY_BYTES, MIN_DISK_TOKENS, MODEL_BYTES
from mesh.worker.ring.cache.prefix_cache import RestorePoint
from mesh.worker.ring.disk.messages import DiskMessage, Fetch, Lookup, Save
from mesh.worker.ring.scheduling.loads import LoadPlanner, needs_prefix
from mesh.worker.ring.scheduling.sequence import SequenceState

#: Positions between the recurrent states that a prefill saves. One state is as large as thousands of keys and values.
STATE_INTERVAL: Final = 2048
#: Fetches in flight for one request.
_WINDOW: Final = 8
#: After so many misses a request loads nothing. Each miss deletes a damaged entry, and the others may be whole.
_MAX_MISSES: Final = 3


@dataclass(slots=True)
class _Progress:
    """What the tier has done for one running sequence."""

    seq: SequenceState
    keys: KeyChain
    may_fetch: bool
    #: The positions that were in memory when its prefill could begin; None until then.
    cached: int | None = None
    #: Its messages that have yet to come back, and the fetches that have yet to leave.
    in_flight: int = 0
    fetches: list[Fetch] = field(default_factory=list)
    saved: int = 0


class DiskTier:
    """Produces the tier's messages in `outbox`, and sets `SequenceState.loads` from those that come back.

    `restore_point` is the first stage's, if the model is recurrent. For `fetch_bytes_per_row` see `Assignment`.
    """

    def __init__(self, restore_point: RestorePoint | None = None, fetch_bytes_per_row: float = 0.0) -> None:
        self.outbox: list[DiskMessage] = []
        self._restore_point = restore_point
        self._recurrent = restore_point is not None
        self._fetch_bytes_per_row = fetch_bytes_per_row
        self._running: dict[int, _Progress] = {}

    def begin(self, seq: SequenceState) -> None:
        """Register an admitted request. One without a cache key does not use the tier."""
        if len(seq.request.cache_key) == MODEL_BYTES + KEY_BYTES and not (seq.pooled or seq.params.uncached):
            keys = KeyChain(seq.request.cache_key, seq.tokens, seq.request.images)
            self._running.setdefault(seq.seq_id, _Progress(seq, keys, may_fetch=not seq.misses))

    def forget(self, seq: SequenceState) -> None:
        """Forget a sequence that no longer runs."""
        self._running.pop(seq.seq_id, None)

    def holds_back(self, seq: SequenceState, in_memory: Callable[[SequenceState], int]) -> bool:
        """Whether a prefill has to wait for the tier. The first call looks up what lies beyond `in_memory(seq)`."""
        if (progress := self._running.get(seq.seq_id)) is None:
            return False
        if progress.cached is None and not seq.entered:
            progress.cached = in_memory(seq)
            is_long = len(seq.tokens) - progress.cached >= MIN_DISK_TOKENS
            if is_long and not seq.needs_all_rows and seq.misses < _MAX_MISSES:
                self._look_up(progress)
        return progress.in_flight > 0

    def replaces_fork(self, seq: SequenceState) -> bool:
        """Whether a request's loads take the place of the prefix that is in memory."""
        return bool(seq.loads) and needs_prefix(seq, recurrent=self._recurrent)

    def may_have_missed(self, seq: SequenceState) -> bool:
        """Whether a failure may be a cache miss, after which the request is computed again.

        A load may find its entry gone, and a recurrent model may have to go back into positions that were loaded.
        """
        reuses_states = self._recurrent and not seq.misses and bool(seq.prefill_start or seq.bounds)
        return bool(seq.loads) or reuses_states

    def take(self, message: Lookup | Fetch) -> None:
        """Apply a message that has come back around the ring."""
        progress = self._running.get(message.seq_id)
        if progress is None or not progress.in_flight:
            return
        progress.in_flight -= 1
        if isinstance(message, Lookup):
            seq, cached = progress.seq, progress.cached or 0
            planner = LoadPlanner(seq, progress.keys, message.inventories, cached=cached, recurrent=self._recurrent)
            progress.fetches = planner.fetches(self._fetch_bytes_per_row) if progress.may_fetch else []
            progress.may_fetch, seq.loads = False, planner.loads
        elif not (progress.fetches or progress.in_flight):
            self._look_up(progress)
        while progress.fetches and progress.in_flight < _WINDOW:
            self._send(progress, progress.fetches.pop())

    def save(self, seq: SequenceState, *, is_last: bool = False) -> None:
        """Save the blocks that all stages have newly computed, and the places where a later request may go on.

        Those are the end of the prompt, for the same prompt again, and with `is_last` the end of the sequence.
        """
        progress, end = self._running.get(seq.seq_id), seq.num_computed_tokens
        if progress is None or end < max(MIN_DISK_TOKENS, progress.saved):
            return
        start, progress.saved = progress.saved, end
        prompt_end = seq.tail_start or seq.request.prompt_tokens - 1
        ends = [prompt_end] * (start < prompt_end <= end) + [end] * is_last
        if self._restore_point is not None:
            ends += [end] * (start // STATE_INTERVAL < end // STATE_INTERVAL)
            ends = [self._restore_point(seq.seq_id, each) for each in ends]
        if not ends and start // BLOCK == end // BLOCK:
            return
        if is_last and needs_prefix(seq, recurrent=self._recurrent):
            start = 0  # the blocks are useless without the first ones, so those are the last to be touched
        if segments := [
            progress.keys.segment(each, has_state=self._recurrent and each in ends)
            for each in sorted({*ends, *range(start // BLOCK * BLOCK + BLOCK, end + 1, BLOCK)} - {0}, reverse=is_last)
        ]:
            self.outbox.append(Save(seq.seq_id, segments, overwrites=seq.misses >= _MAX_MISSES))

    def _look_up(self, progress: _Progress) -> None:
        seq = progress.seq
        first = 0 if needs_prefix(seq, recurrent=self._recurrent) else (progress.cached or 0) // BLOCK * BLOCK
        folders = [progress.keys.segment(start + 1).folder for start in range(first, len(seq.tokens) - 1, BLOCK)]
        self._send(progress, Lookup(seq.seq_id, folders, []))

    def _send(self, progress: _Progress, message: Lookup | Fetch) -> None:
        progress.in_flight += 1
        self.outbox.append(message)
