"""Decides where a recurrent model's sequences keep snapshots, and how a step gets back to its position. Pure.

A recurrent state cannot be truncated. To go back to a position, a stage restores the last snapshot before it and
replays the rows in between. So snapshots change the time that a step takes, never its result, and any may be evicted.

The plan depends on the calls alone, not on their outcome or on time: all shards of a stage must run the same passes.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from mesh.errors import RequestError
from mesh.worker.backends.contract import BatchSlice
from topology.model import PREFILL_CHUNK

#: Up to this many replayed rows join the step's own pass. More get a pass of their own, which reads the weights once
#: more, and ends in a snapshot: without one, every rejected draft would make the next replay longer.
MAX_JOINED_ROWS: Final = 8
#: Positions between the snapshots of a stream that decodes without drafts.
INTERVAL: Final = 32
#: The next turn of a chat usually diverges within this many positions before the end of the prompt: its template
#: drops the opening of the model's reasoning. So a prefill chunk ends here, if the prompt has `MIN_SPLIT_PROMPT`.
PROMPT_TAIL: Final = 16
MIN_SPLIT_PROMPT: Final = 4 * PROMPT_TAIL
#: How much more often a sequence goes back to that tail, or into its unverified drafts, than anywhere else.
_LIKELY: Final = 16


class SnapshotUpdate(NamedTuple):
    """An instruction to call `RecurrentBackend.keep_snapshots` with these arguments."""

    seq_id: int
    positions: tuple[int, ...]


class ReplayPass(NamedTuple):
    """An instruction to compute a slice from stored inputs, only for the state that it leaves."""

    part: BatchSlice


class StepPlan(NamedTuple):
    """How to run a step: first `before` in order, then one pass over `parts`, which may begin with replayed rows."""

    before: list[SnapshotUpdate | ReplayPass]
    parts: list[BatchSlice]


@dataclass(slots=True)
class _Timeline:
    """The positions of one sequence that its snapshots depend on."""

    #: Positions that the ring counts as cached, and those of them that hold no unverified draft.
    filled: int = 0
    confirmed: int = 0
    #: The position of the backend's live state. It is before `filled` between a fork and its first step.
    live: int = 0
    prompt_len: int = 0
    #: In ascending order.
    snapshots: list[int] = field(default_factory=list)
    #: The snapshot that the step being planned restores.
    restored: int = 0
    #: The result of `cheapest`, until the sequence changes.
    ranked: tuple[float, int] | None = None

    def restore_point(self, position: int) -> int:
        """Return the last position up to `position` at which the backend has a state; 0 is the empty one."""
        if self.live <= position:
            return self.live
        index = bisect_right(self.snapshots, position)
        return self.snapshots[index - 1] if index else 0

    def cheapest(self) -> tuple[float, int]:
        """Return the snapshot whose loss adds the fewest expected rows to replays, as (rows, position)."""
        if self.ranked is None:
            around = zip([0, *self.snapshots], self.snapshots, [*self.snapshots[1:], math.inf], strict=False)
            losses = (((at - before) * self._uses(at, after), at) for before, at, after in around)
            self.ranked = min(losses)
        return self.ranked

    def _uses(self, start: int, end: float) -> float:
        """Estimate how often the sequence goes back to a position in [start, end)."""
        if start > self.confirmed:
            return _LIKELY
        if self.confirmed < min(end, self.filled):
            return math.inf  # every rejected draft comes back here
        has_tail = start <= self.prompt_len - PROMPT_TAIL < end
        return _LIKELY * has_tail + _share(self.prompt_len, start, end) + _share(self.confirmed, start, end)


def _share(anchor: int, start: int, end: float) -> float:
    """Return the probability that a text which diverges before `anchor` does so in [start, end).

    Short distances are the most likely, and the tail is heavy: a system prompt may end anywhere.
    """
    nearer, farther = (1 / math.sqrt(1 + max(0, anchor - each) / PROMPT_TAIL) for each in (end, start))
    return nearer - farther


class SnapshotPlanner:
    """Plans the steps of a recurrent backend that has `slots` states, for its live sequences and their snapshots."""

    def __init__(self, slots: int) -> None:
        self._slots = slots
        self._timelines: dict[int, _Timeline] = {}

    def restore_point(self, seq_id: int, position: int) -> int:
        """Return the last position up to `position` from which a sequence continues without a replay."""
        timeline = self._timelines.get(seq_id)
        return 0 if timeline is None else timeline.restore_point(position)

    def snapshots(self, seq_id: int) -> SnapshotUpdate:
        """Return the snapshots that a sequence has."""
        return SnapshotUpdate(seq_id, tuple(self._timelines[seq_id].snapshots))

    def step(self, parts: Sequence[BatchSlice]) -> StepPlan:
        """Plan a step, and record it as computed. Raises RequestError if a slice leaves a gap."""
        for part in parts:
            self._check(part.seq_id, part.position)
        timelines = [self._timelines.setdefault(part.seq_id, _Timeline()) for part in parts]
        plan = StepPlan([*self._evict()], [])
        for part, timeline in zip(parts, timelines, strict=True):
            plan.parts.append(self._reach(part, timeline, plan.before))
        for timeline in timelines:
            timeline.restored = 0
        return plan

    def fork(self, seq_id: int, source: int, position: int, *, move: bool) -> tuple[list[SnapshotUpdate], int]:
        """Record a fork. Returns the snapshots to evict for it, and the position at which the backend forks.

        Raises RequestError if `source` is too short.
        """
        self._check(source, position)
        old = self._timelines.pop(source, _Timeline()) if move else self._timelines.get(source, _Timeline())
        new = self._timelines[seq_id] = _Timeline(position, position, prompt_len=old.prompt_len)
        evicted = [*self._evict()]
        new.live = old.restore_point(position)
        if move:
            new.snapshots = [at for at in old.snapshots if at <= new.live]
        return evicted, new.live

    def load(self, part: BatchSlice, *, has_state: bool) -> list[SnapshotUpdate]:
        """Record that a sequence up to the end of a slice came from disk. Returns the snapshots to evict for it."""
        end = part.position + part.num_tokens
        self._timelines[part.seq_id] = _Timeline(end, end, end if has_state else 0, part.prompt_len)
        return [*self._evict()]

    def drop(self, seq_id: int) -> None:
        """Forget a sequence. Unknown ids are ignored."""
        self._timelines.pop(seq_id, None)

    def drop_all(self) -> None:
        """Forget all sequences."""
        self._timelines.clear()

    def _check(self, seq_id: int, position: int) -> None:
        filled = self._timelines[seq_id].filled if seq_id in self._timelines else 0
        if position > filled:
            raise RequestError(f"sequence {seq_id}: position {position} given, but only {filled} are filled")

    def _reach(self, part: BatchSlice, timeline: _Timeline, before: list[SnapshotUpdate | ReplayPass]) -> BatchSlice:
        """Add to `before` what brings a sequence close to its slice. Returns the slice with the remaining replay."""
        start, end = timeline.restore_point(part.position), part.position + part.num_tokens
        timeline.filled, timeline.confirmed, timeline.ranked = end, end - part.num_drafts, None
        timeline.prompt_len = part.prompt_len or timeline.prompt_len
        if start < timeline.live:
            timeline.snapshots, timeline.restored = [at for at in timeline.snapshots if at <= start], start
            before.append(self.snapshots(part.seq_id))
        if part.position - start > (0 if part.pooled else MAX_JOINED_ROWS):
            while start < part.position:
                count = min(part.position - start, PREFILL_CHUNK)
                before += self._take(part.seq_id, start)
                before.append(ReplayPass(part._replace(position=start, num_tokens=count, num_logits=0, pooled=False)))
                start, timeline.restored = start + count, 0
        is_due = start - max(timeline.snapshots, default=0) >= INTERVAL or start == timeline.prompt_len
        if is_due or end - start > 1 or part.num_drafts:
            before += self._take(part.seq_id, start)
        timeline.live = end
        return part._replace(position=start, num_tokens=end - start)

    def _take(self, seq_id: int, position: int) -> list[SnapshotUpdate]:
        """Take a snapshot of a sequence's live state at `position`, unless all others are worth more."""
        timeline = self._timelines[seq_id]
        if not position or position in timeline.snapshots:
            return []
        timeline.snapshots.append(position)
        timeline.ranked = None
        # Evictions come first, because the new snapshot needs their slot.
        return [*self._evict(excluded=(seq_id,)), self.snapshots(seq_id)]

    def _evict(self, excluded: Collection[int] = ()) -> Iterator[SnapshotUpdate]:
        """Evict snapshots until all states have a slot. Yields the changes, except for the `excluded` sequences."""
        timelines = self._timelines
        for _ in range(sum(1 + len(each.snapshots) for each in timelines.values()) - self._slots):
            ranked = [(each.cheapest(), seq_id) for seq_id, each in timelines.items() if each.snapshots]
            found = min((each for each in ranked if each[0][1] != timelines[each[1]].restored), default=None)
            if found is None:
                return
            (_, position), seq_id = found
            timelines[seq_id].snapshots.remove(position)
            timelines[seq_id].ranked = None
            if seq_id not in excluded:
                yield self.snapshots(seq_id)
