"""One shard's side of the disk tier: it moves segments between its backend and its site's disk."""

from __future__ import annotations

from contextlib import suppress
from typing import Final, cast

from mesh.common.prefix_folder import PrefixFolder
from mesh.errors import RequestError
from mesh.protocol.assignment import Assignment
from mesh.protocol.disk_keys import KV, ROWS, STATE, Entry, Segment, name_of
from mesh.worker.backends.contract import Backend, BatchSlice, StoringBackend, cache_layout
from mesh.worker.blame import fault_of_request
from mesh.worker.ring.cache.caches import SequenceTable
from mesh.worker.ring.disk.messages import DONE, DiskMessage, Fetch, Inventory, Lookup, Save
from mesh.worker.ring.disk.store import EntryStore

#: Raised whenever a backend's records change their form. Entries of another version are misses, and expire.
_FORMAT: Final = 1


class ShardDisk:
    """The disk tier of the shard with the assignment `a`. It holds nothing if the job or the site has turned it off."""

    def __init__(self, a: Assignment, backend: Backend, caches: SequenceTable) -> None:
        self._a, self._caches = a, caches
        self._backend = cast("StoringBackend", backend)
        self._store: EntryStore | None = None
        layout = ""
        if a.cache.disk_tier and a.cache.prefix_folder and cache_layout(backend):
            self._store = EntryStore(PrefixFolder(*a.cache.prefix_folder))
            share = (a.shard.kv_heads, a.shard.heads, a.shard.columns) if a.size > 1 else ()
            layout = name_of(_FORMAT, backend.numeric_class, cache_layout(backend), share)
        rows_layout = name_of(layout, a.link.wire_dtype or a.dtype, a.link.code, a.drafting.taps, a.images)
        self._own = Inventory(a.start, a.end, layout, rows_layout, a.size > 1, {})

    def close(self) -> None:
        """Let the pending writes finish in the background."""
        if self._store is not None:
            self._store.close()

    def handle(self, message: DiskMessage) -> DiskMessage:
        """Do this shard's part of a message, and return it for the next stage. Raises a lost device's error."""
        match message:
            case Lookup():
                return message._replace(inventories=[*message.inventories, self._inventory(message)])
            case Fetch():
                return self._fetch(message)
            case Save():
                for segment in message.segments:
                    self._save(message.seq_id, segment, overwrites=message.overwrites)
                return message

    def load(self, part: BatchSlice, segment: Segment, *, needs_rows: bool) -> bytes:
        """Fill a slice's positions from disk. Returns the rows that this stage sent for them, if it has those.

        Raises RequestError if an entry is missing or does not fit, and a lost device's error.
        """
        if not cache_layout(self._backend):
            raise RequestError("this backend has no prefix cache on disk")
        records = {kind: self._read(segment, self._own.entry(segment, kind)) for kind in segment.kinds}
        try:
            # Also without records: all shards of a recurrent model must plan the same snapshots.
            self._backend.import_cache(part, records[KV], records.get(STATE))
        except Exception as error:
            if self._store is not None and not isinstance(error, MemoryError) and all(records.values()):
                for kind in records:
                    self._store.delete(segment, self._own.entry(segment, kind))
            raise
        rows = b"".join(self._read(segment, self._own.entry(segment, ROWS))) if self._sends_rows else b""
        if needs_rows and not rows:
            raise RequestError("the prefix cache has lost an entry")
        return rows

    @property
    def _sends_rows(self) -> bool:
        return self._a.rank0 and not self._a.last

    def _read(self, segment: Segment, entry: Entry) -> list[bytes]:
        return [] if self._store is None else self._store.read(segment, entry)

    def _inventory(self, lookup: Lookup) -> Inventory:
        found = () if self._store is None else map(self._store.entries, lookup.folders)
        files = {entry.name: size for entries in found for entry, size in entries.items()}
        return self._own._replace(files=files)

    def _fetch(self, fetch: Fetch) -> Fetch:
        segment, entry = fetch.segment, fetch.segment.entry(*fetch.entry[2:])  # only its key reaches an entry
        if fetch.source == self._a.stage:
            return fetch._replace(source=DONE, layers=self._read(segment, entry))
        if fetch.source != DONE or fetch.target != self._a.stage:
            return fetch
        if self._store is not None and len(fetch.layers) == entry.stop - entry.first:
            self._store.write(segment, entry, fetch.layers)
        return fetch._replace(target=DONE, layers=[])

    def _save(self, seq_id: int, segment: Segment, *, overwrites: bool) -> None:
        if self._store is None or self._caches.filled(seq_id) < segment.end:
            return
        part = BatchSlice(seq_id, segment.start, segment.length)
        for kind in (*segment.kinds, *[ROWS] * self._sends_rows):
            entry = self._own.entry(segment, kind)
            if (self._store.touch(segment, entry) and not overwrites) or self._store.is_behind:
                continue
            try:
                if records := self._records(part, kind):
                    self._store.write_soon(segment, entry, records)
            except Exception as error:
                if fault_of_request(error) is None:
                    raise

    def _records(self, part: BatchSlice, kind: str) -> list[bytes]:
        if kind == KV:
            return self._backend.export_cache(part)
        if kind == STATE:
            return self._backend.export_state(part.seq_id, part.position + part.num_tokens)
        with suppress(KeyError):
            return [self._caches.outputs.of(part)]
        return []
