"""The keys and names of the disk tier's entries. Pure.

A segment's key is a hash of the request's cache key and of all tokens and images up to the segment's end. No site
stores it, and a name on disk is a hash of a key. So only a request with the same text finds or opens an entry.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Annotated, Final, NamedTuple

from msgspec import Meta

from mesh.common.codec import Positive
from mesh.protocol.disk_tier import KEY_BYTES, MODEL_BYTES, derive
from mesh.protocol.images import Images

#: A text that diverges from a saved one recomputes half a block on average.
BLOCK: Final = 128
#: The kinds of entries: keys and values, recurrent states at a segment's end, and the rows that a stage sent on.
KV, STATE, ROWS = "kv", "state", "rows"
NAME_BYTES: Final = 16
_ENTRY: Final = re.compile(r"(\d{1,9})-([0-9a-f]{32})-(kv|state|rows)-([0-9a-f]{32})-(\d{1,6})-(\d{1,6})", re.ASCII)
FOLDER: Final = re.compile(rf"\A[0-9a-f]{{{2 * MODEL_BYTES}}}/[0-9a-f]{{{2 * NAME_BYTES}}}\Z")
Folder = Annotated[str, Meta(pattern=FOLDER.pattern)]


def name_of(*values: object) -> str:
    """Return a hash of `values` for a file's name."""
    return derive("name", *values)[:NAME_BYTES].hex()


def block_start(end: int) -> int:
    """Return the first position of the segment that ends at `end`."""
    return (end - 1) // BLOCK * BLOCK


class Segment(NamedTuple):
    """A text's positions from the start of a block up to `end`, which is at most the end of that block."""

    end: Positive
    #: `MODEL/BLOCK`. It depends on the text before the block alone, so a listing shows where saved segments end.
    folder: Folder
    key: Annotated[bytes, Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)]
    #: Whether the recurrent states at `end` belong to it.
    has_state: bool = False

    @property
    def start(self) -> int:
        """The segment's first position."""
        return block_start(self.end)

    @property
    def length(self) -> int:
        """The number of its positions."""
        return self.end - self.start

    @property
    def kinds(self) -> tuple[str, ...]:
        """The kinds of entries that each layer needs."""
        return (KV, STATE) if self.has_state else (KV,)

    def entry(self, kind: str, layout: str, first: int, stop: int) -> Entry:
        """Return the segment's entry for the layers from `first` to `stop`."""
        return Entry(self.end, name_of(self.key), kind, layout, first, stop)


class Entry(NamedTuple):
    """One file of a segment, with a record for each layer from `first` to `stop`."""

    end: int
    tag: str
    kind: str
    #: A hash of what decides the records' values and form at a shard.
    layout: str
    first: int
    stop: int

    @property
    def name(self) -> str:
        """The file's name."""
        return "-".join(map(str, self))

    @classmethod
    def parse(cls, name: str) -> Entry | None:
        """Return the entry that a file's name stands for; None for any other file."""
        if (found := _ENTRY.fullmatch(name)) is None:
            return None
        entry = cls(int(found[1]), found[2], found[3], found[4], int(found[5]), int(found[6]))
        return entry if entry.end and entry.first < entry.stop else None

    def cover(self, entries: Iterable[Entry]) -> list[Entry] | None:
        """Return the fewest of `entries` that hold this entry's layers together; None if a layer is missing."""
        alike = [each for each in entries if each[:4] == self[:4]]
        if self in alike:
            return [self]
        found, layer = [], self.first
        while layer < self.stop:
            best = max((each for each in alike if each.first <= layer), key=lambda each: each.stop, default=None)
            if best is None or best.stop <= layer:
                return None
            found.append(best)
            layer = best.stop
        return found


class KeyChain:
    """Derives the segments of one request from its `WorkerRequest.cache_key`. `tokens` may grow."""

    def __init__(self, cache_key: bytes, tokens: Sequence[int], images: Images = ()) -> None:
        self._model = cache_key[:MODEL_BYTES].hex()
        self._tokens, self._images = tokens, images
        #: The hash of the text before each block. They stay at the first stage: with one, tokens could be guessed.
        self._hashes = [cache_key]

    def segment(self, end: int, *, has_state: bool = False) -> Segment:
        """Return the segment that ends at `end`."""
        block = block_start(end) // BLOCK
        while len(self._hashes) <= block:
            self._hashes.append(self._hash(len(self._hashes) * BLOCK))
        return Segment(end, f"{self._model}/{name_of(self._hashes[block])}", derive("key", self._hash(end)), has_state)

    def _hash(self, end: int) -> bytes:
        start = block_start(end)
        images = [(each.layout, each.digest) for each in self._images if start <= each.start < end]
        return derive(self._hashes[start // BLOCK], self._tokens[start:end], images)
