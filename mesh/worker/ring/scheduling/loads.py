"""Decides from the stages' inventories which segments each stage loads, and which layers are fetched first. Pure.

A stage that lacks a layer of a segment computes that segment. It needs the rows of the stage before for this, which
has them on disk or computes too.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby

from mesh.protocol.disk_keys import BLOCK, ROWS, STATE, Entry, KeyChain, Segment, name_of
from mesh.protocol.disk_tier import MIN_DISK_TOKENS
from mesh.worker.ring.disk.messages import Fetch, Inventory, Load
from mesh.worker.ring.scheduling.sequence import SequenceState

#: A stage's entries of one text with their sizes in bytes, by their segment's end.
_Entries = Mapping[int, Mapping[Entry, int]]


class LoadPlanner:
    """Plans the loads of one request, of which all stages have `cached` positions in memory."""

    def __init__(
        self, seq: SequenceState, keys: KeyChain, inventories: Sequence[Inventory], *, cached: int, recurrent: bool
    ) -> None:
        self._seq, self._keys, self._stages = seq, keys, inventories
        self._cached, self._recurrent = cached, recurrent
        self._resumed = seq.bounds or [0] * len(inventories)
        self._entries = [self._of_text(each.files) for each in inventories]
        #: What the stages can load from their own disks, by the first position.
        self.loads = self._plan(self._entries)

    def fetches(self, bytes_per_row: float) -> list[Fetch]:
        """Return the layers to copy between stages; none if computing is faster.

        `bytes_per_row` is what the ring's slowest link carries while the ring prefills one position.
        """
        if not all(each.layout for each in self._stages):
            return []  # such a stage computes anyway, and a private job's layers must not pass it
        pooled: dict[int, dict[Entry, int]] = defaultdict(dict)
        for entries in self._entries:
            for end, files in entries.items():
                pooled[end].update(files)
        best = self._plan(
            [own if each.is_sharded else pooled for each, own in zip(self._stages, self._entries, strict=True)]
        )
        copies = [each for load in best.values() if load.is_whole for each in self._copies(load)]
        gained = _whole_rows(best) - _whole_rows(self.loads)
        pays = gained > 0 and sum(size for _, size in copies) <= gained * bytes_per_row
        return [fetch for fetch, _ in copies] if pays else []

    def _of_text(self, files: Mapping[str, int]) -> _Entries:
        """Select the entries of the request's text. Its last token is left out, because that has to be computed."""
        found: dict[int, dict[Entry, int]] = defaultdict(dict)
        for name, size in files.items():
            entry = Entry.parse(name)
            if entry and entry.end < len(self._seq.tokens) and entry.tag == name_of(self._keys.segment(entry.end).key):
                found[entry.end][entry] = size
        return dict(found)

    def _plan(self, entries: Sequence[_Entries]) -> dict[int, Load]:
        ends = sorted({end for each in entries for end in each if end > self._cached}, reverse=True)
        if needs_prefix(self._seq, recurrent=self._recurrent):
            return {load.segment.start: load for load in self._prefix(ends, entries)}
        loads = [load for end in ends for load in self._loads([self._keys.segment(end)], entries)]
        return {load.segment.start: load for load in sorted(loads, key=lambda each: (each.is_whole, each.segment.end))}

    def _prefix(self, ends: Sequence[int], entries: Sequence[_Entries]) -> list[Load]:
        """Plan the longest run of segments from position 0 to one of the descending `ends`, if possible a whole one."""
        images, partial = self._seq.request.images, list[Load]()
        blocks = [self._keys.segment(end) for end in range(BLOCK, max(ends, default=0), BLOCK)]
        for end in ends:
            if self._cached and end - self._cached < MIN_DISK_TOKENS:
                break  # not worth loading again what is in memory
            has_state = any(entry.kind == STATE for each in entries for entry in each.get(end, ()))
            if has_state != self._recurrent or any(image.start < end < image.end for image in images):
                continue
            loads = self._loads([*blocks[: (end - 1) // BLOCK], self._keys.segment(end, has_state=has_state)], entries)
            if loads and loads[0].is_whole:
                return loads
            partial = partial or loads
        return [] if images or self._cached else partial

    def _loads(self, segments: Sequence[Segment], entries: Sequence[_Entries]) -> list[Load]:
        """Plan consecutive segments, of which each stage loads all or none. Returns nothing if no stage loads them."""
        start, end = segments[0].start, segments[-1].end
        if any(start < position < end for position in self._resumed):
            return []
        stages, computes, is_whole = [], False, True
        for index, stage in reversed([*enumerate(self._stages)]):
            if self._resumed[index] >= end:
                computes = False
            elif all(_has(stage, entries[index], each, rows=computes) for each in segments):
                stages.append(index)
                computes = False
            else:
                computes, is_whole = True, False
        return [Load(each, stages, is_whole) for each in segments] if stages else []

    def _copies(self, load: Load) -> Iterator[tuple[Fetch, float]]:
        """Yield the fetches that a load needs, each with its bytes."""
        for target in load.stages:
            stage = self._stages[target]
            for kind in load.segment.kinds:
                wanted = stage.entry(load.segment, kind)
                first = stage.first
                for (source, size), run in groupby(
                    self._holder(wanted, each, target) for each in range(first, stage.stop)
                ):
                    count = len([*run])
                    if source != target:
                        entry = wanted._replace(first=first, stop=first + count)
                        yield Fetch(self._seq.seq_id, load.segment, entry, source, target, []), size * count
                    first += count

    def _holder(self, wanted: Entry, layer: int, target: int) -> tuple[int, float]:
        """Return the stage with the fewest hops to `target` that has one layer of an entry, and the layer's bytes."""
        return next(
            (source, size / (entry.stop - entry.first))
            for source in ((target - hops) % len(self._stages) for hops in range(len(self._stages)))
            for entry, size in self._entries[source].get(wanted.end, {}).items()
            if entry[:4] == wanted[:4] and entry.first <= layer < entry.stop
        )


def needs_prefix(seq: SequenceState, *, recurrent: bool) -> bool:
    """Whether a request's loads must run from position 0 without a gap, as it cannot be computed from any block on."""
    return recurrent or bool(seq.request.images)


def _has(stage: Inventory, entries: _Entries, segment: Segment, *, rows: bool) -> bool:
    kinds = (*segment.kinds, ROWS) if rows else segment.kinds
    return all(stage.entry(segment, kind).cover(entries.get(segment.end, ())) for kind in kinds)


def _whole_rows(loads: Mapping[int, Load]) -> int:
    return sum(load.segment.length for load in loads.values() if load.is_whole)
