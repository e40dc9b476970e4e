"""The first stage's accounting of the ring's KV cache capacity. Pure.

Requests allocate positions as they grow. The remaining space holds finished sequences as a prefix cache
(`mesh.worker.ring.cache.prefix_cache`), which is evicted first when space is needed.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType
from typing import Final

from mesh.protocol.images import shared_length
from mesh.protocol.sequences import common
from mesh.protocol.worker import ResumeRequest
from mesh.worker.backends.contract import MAX_SEQUENCES
from mesh.worker.ring.cache.prefix_cache import MIN_PREFIX_TOKENS, CachedPrefix, PrefixCache, RestorePoint
from mesh.worker.ring.frames import Fork
from mesh.worker.ring.scheduling.sequence import SequenceState

#: A prompt waits for another prompt's prefill if they share a prefix this long. With a shorter one, both are computed
#: in one step, which reads the weights once.
_MIN_SHARED_TOKENS: Final = 32


class KVCacheManager:
    """Allocates a KV cache of `positions` positions to running requests and the prefix cache.

    `running` maps sequence ids to the running requests. `drop` is called for each sequence that all stages must free.
    `can_rewind` and `prefix_ttl_rows` come from the backend (`mesh.worker.backends.contract.Backend`). `resumed` is
    what is still cached from an earlier epoch. At most `max_sequences` are running or cached. For `restore_point` and
    `texts` see `PrefixCache`.
    """

    def __init__(
        self,
        positions: int,
        running: Mapping[int, SequenceState],
        drop: Callable[[int], None],
        *,
        can_rewind: bool = True,
        max_sequences: int = MAX_SEQUENCES,
        restore_point: RestorePoint | None = None,
        prefix_ttl_rows: float = math.inf,
        resumed: Sequence[ResumeRequest] = (),
        texts: Mapping[int, CachedPrefix] = MappingProxyType({}),
    ) -> None:
        self._positions = positions
        self._running = running
        self._drop = drop
        self._rewinds = can_rewind
        self._max_sequences = max_sequences
        self._prefix_cache = PrefixCache(resumed, prefix_ttl_rows, restore_point, texts)
        self._num_allocated = 0
        #: The part of `_num_allocated` that the branches of a draft tree have.
        self._num_lent = 0
        self._make_space(0)  # with their slack, the resumed prefixes may count for more than there is

    @property
    def prefixes(self) -> Mapping[int, CachedPrefix]:
        """The sequences in the prefix cache, by id."""
        return self._prefix_cache.prefixes

    def can_admit(self, seq: SequenceState) -> bool:
        """Whether a request fits next to the running ones, with space for a good part of its output."""
        expected = sum(each.expected_len for each in (seq, *self._running.values()))
        return not self._running or (expected <= self._positions and len(self._running) < self._max_sequences)

    def resumed(self, seq: SequenceState) -> ResumeRequest | None:
        """Take what an earlier epoch left cached for a request; None if there is nothing usable."""
        return None if seq.needs_all_rows else self._prefix_cache.resumed(seq.request_id, len(seq.tokens))

    def begin(self, seq: SequenceState) -> None:
        """Allocate space for a request's tokens, and find a sequence that has computed or is computing its prefix."""
        seq.prefix_donor = self._find_donor(seq)
        size = max(len(seq.tokens), self._adopt_prefix(seq))
        while len(self._running) + len(self._prefix_cache.prefixes) >= self._max_sequences:
            self._evict()
        self._make_space(size)
        self._resize(seq, size)

    def allocate(self, seq: SequenceState, positions: int) -> bool:
        """Grow a request's allocation to `positions`. Returns False if that would need a preemption."""
        if not self._make_space(positions - seq.num_allocated):
            return False
        self._resize(seq, positions)
        return True

    def lend(self, positions: int, sequences: int) -> bool:
        """Set aside so many positions and sequences in all for the branches of a draft tree. Returns whether they fit.

        They have to be given back before another request begins.
        """
        if len(self._running) + sequences > self._max_sequences or not self._make_space(positions - self._num_lent):
            return False
        while len(self._running) + len(self._prefix_cache.prefixes) + sequences > self._max_sequences:
            self._evict()
        self._num_allocated += positions - self._num_lent
        self._num_lent = positions
        return True

    def make_room(self, positions: int) -> bool:
        """Free so many positions and a sequence until the next step, if evicting prefixes does. Returns whether."""
        if self._num_lent or len(self._running) >= self._max_sequences or not self._make_space(positions):
            return False
        while len(self._running) + len(self._prefix_cache.prefixes) >= self._max_sequences:
            self._evict()
        return True

    def cache_prefix(self, seq: SequenceState) -> None:
        """Put a finished request's sequence into the prefix cache, or drop it if unsuitable. Call `free` afterwards."""
        if self._rewinds and seq.num_computed_tokens >= MIN_PREFIX_TOKENS and not seq.params.uncached:
            cached = seq.tokens[: seq.num_computed_tokens]
            prefix = CachedPrefix(seq.scope, cached, seq.num_allocated, seq.request.images)
            self._prefix_cache.insert(seq.seq_id, prefix)
        else:
            self._drop(seq.seq_id)

    def free(self, seq: SequenceState) -> None:
        """Release the allocation of a request that no longer runs."""
        self.give_up_fork(seq)
        self._resize(seq, 0)

    def give_up_fork(self, seq: SequenceState) -> None:
        """Drop the cached sequence that a request would take over when it enters the ring, if there is one."""
        if seq.fork is not None:
            self._drop(seq.fork.source)
            seq.fork = None

    def discard(self, seq_id: int) -> None:
        """Drop a sequence, if it is in the prefix cache."""
        if self._prefix_cache.discard(seq_id):
            self._drop(seq_id)

    def drop_prefixes(self) -> None:
        """Drop the sequences of all finished requests."""
        for seq_id in [seq_id for seq_id, prefix in self.prefixes.items() if prefix.tokens]:
            self.discard(seq_id)

    def in_memory(self, seq: SequenceState) -> int:
        """Return the position at which a request's prefill would begin if it entered the ring now."""
        fork = seq.fork or self.fork(seq, peeks=True)
        return seq.position if fork is None else fork.position

    def computed(self, rows: int) -> None:
        """Count `rows` newly computed rows, and drop the cached prefixes that expire as a result."""
        for seq_id in self._prefix_cache.expire(rows):
            self._drop(seq_id)

    def fork(self, seq: SequenceState, *, peeks: bool = False) -> Fork | None:
        """Return a `Fork` that starts a new request from the best matching cached prefix, or None without one."""
        if not self._rewinds or seq.needs_all_rows or seq.num_computed_tokens or seq.misses:
            return None
        running = {
            seq_id: CachedPrefix(other.scope, other.tokens[: other.num_computed_tokens], 0, other.request.images)
            for seq_id, other in self._running.items()
            if other.num_computed_tokens >= MIN_PREFIX_TOKENS
        }
        spare = self._positions - self._num_allocated - max(0, len(seq.tokens) - seq.num_allocated)
        scope, images = seq.scope, seq.request.images
        return self._prefix_cache.match(
            seq.seq_id, scope, seq.tokens, running, seq.num_resumed, images=images, spare=spare, peeks=peeks
        )

    def _find_donor(self, seq: SequenceState) -> tuple[int, int] | None:
        if not self._rewinds or seq.needs_all_rows or seq.num_computed_tokens:
            return None
        best = (0, _MIN_SHARED_TOKENS - 1)
        for other in self._running.values():
            if other.scope == seq.scope:
                length = common(other.tokens, seq.tokens, len(seq.tokens) - 1)
                length = shared_length(other.request.images, seq.request.images, length)
                if length > max(best[1], other.num_computed_tokens):
                    best = (other.seq_id, length)
        return best if best[0] else None

    def _adopt_prefix(self, seq: SequenceState) -> int:
        """Give a request the cached sequence that it continues, before eviction makes space for the rest of it.

        Returns the number of positions taken over.
        """
        if seq.prefix_donor is not None:
            return 0
        before, fork = self._prefix_cache.positions, self.fork(seq)
        seq.fork = fork if fork is not None and fork.move else None
        return before - self._prefix_cache.positions

    def _make_space(self, positions: int) -> bool:
        """Evict cached prefixes until `positions` more positions fit. Returns False if they cannot fit."""
        if self._num_allocated + positions > self._positions:
            return False
        while self._num_allocated + self._prefix_cache.positions + positions > self._positions:
            self._evict()
        return True

    def _evict(self) -> bool:
        seq_id = self._prefix_cache.evict()
        if seq_id is not None:
            self._drop(seq_id)
        return seq_id is not None

    def _resize(self, seq: SequenceState, positions: int) -> None:
        self._num_allocated += positions - seq.num_allocated
        seq.num_allocated = positions
