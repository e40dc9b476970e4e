"""Remembers which ring of a job has computed which prefixes, so that the next turn of a chat goes there. Pure.

Workers do not report what they evict, so a match is only a hint. As in the workers' prefix caches, only requests of
the same user match.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Sequence
from itertools import islice, takewhile
from typing import Annotated, Final, NamedTuple

from msgspec import Meta

from mesh.protocol.prefixes import HASH_BYTES, MAX_SENT

#: How many hashes are kept for one job: those of the last few hundred long prompts, in some 4 MB.
MAX_HASHES: Final = 1 << 14

#: Identifies a ring's prefix cache: the ring's id, and the counter of the epoch that began the cache.
CacheId = tuple[Annotated[str, Meta(max_length=64)], int]


class CachedPrefix(NamedTuple):
    """The hash of a prefix (`mesh.protocol.prefixes`) that a ring has computed for a user."""

    cache: CacheId
    user: Annotated[str, Meta(max_length=256)]
    digest: Annotated[bytes, Meta(max_length=HASH_BYTES)]


class PrefixIndex:
    """An LRU set of the prefixes that a job's rings have cached."""

    def __init__(self) -> None:
        #: Counts the additions. Each hash has the number of its last one.
        self.version = 0
        self._known: OrderedDict[CachedPrefix, int] = OrderedDict()

    def add(self, cache: CacheId, user: str, hashes: Sequence[tuple[int, bytes]]) -> None:
        """Record that a ring computes a prompt."""
        for _, digest in hashes:
            self._add(CachedPrefix(cache, user, digest))

    def learn(self, prefixes: Iterable[CachedPrefix]) -> None:
        """Record prefixes that another site has reported. Known ones do not count as additions."""
        for each in prefixes:
            if each not in self._known:
                self._add(each)

    def _add(self, prefix: CachedPrefix) -> None:
        self.version += 1
        self._known[prefix] = self.version
        self._known.move_to_end(prefix)
        if len(self._known) > MAX_HASHES:
            self._known.popitem(last=False)

    def since(self, version: int) -> list[CachedPrefix]:
        """The newest `MAX_SENT` prefixes that were added after `version`, the oldest first."""
        newer = takewhile(lambda item: item[1] > version, reversed(self._known.items()))
        return [prefix for prefix, _ in islice(newer, MAX_SENT)][::-1]

    def cached(self, cache: CacheId, user: str, hashes: Sequence[tuple[int, bytes]]) -> int:
        """How many leading tokens of a prompt a ring is known to have computed."""
        return next((length for length, digest in reversed(hashes) if (cache, user, digest) in self._known), 0)
