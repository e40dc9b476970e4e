"""A simulated site's disk tier of the prefix cache. The real code decides what is saved, loaded, fetched and copied.

Only the files are replaced. An entry counts with the size that the model's keys and values would have, which is
`BYTE_WEIGHT` times that of its simulated records. No entry expires, because no drill is longer than their seven days.
"""

from __future__ import annotations

import math
import zlib
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import trio

from mesh.common.codec import decode, encode
from mesh.common.prefix_folder import HEADROOM, PrefixFolder
from mesh.daemon.host.prefixes import COPIES, PIECE_BYTES
from mesh.daemon.jobs.deadlines import COPY_PREFIXES_DEADLINE_S
from mesh.errors import MeshError, RequestError
from mesh.protocol.disk_keys import Entry, Segment
from mesh.protocol.disk_tier import MODEL_BYTES, derive
from mesh.wire.v1.peer_pb2 import PrefixPiece
from simulations.peers.tokens import BYTE_WEIGHT
from simulations.peers.virtual.network import PeerNetwork

#: Records are mostly padding, which the quickest compression removes.
_ZLIB_LEVEL: Final = 1


class PrefixFile(NamedTuple):
    """An entry's true size, and the compressed record that all its layers have."""

    size_bytes: int
    record: bytes


class PrefixFiles:
    """The entries on one disk by path, `MODEL/BLOCK/ENTRY`. The least recently used go first, as in `PrefixFolder`."""

    def __init__(self) -> None:
        self._files: OrderedDict[str, PrefixFile] = OrderedDict()
        self._folders: dict[str, dict[Entry, int]] = {}
        self._used_bytes = 0

    def entries(self, folder: str) -> dict[Entry, int]:
        """The entries in a `Segment.folder`, with their sizes."""
        return dict(self._folders.get(folder, {}))

    def use(self, path: str) -> PrefixFile | None:
        """Mark a file as just used, and return it; None if there is none."""
        if path in self._files:
            self._files.move_to_end(path)
        return self._files.get(path)

    def put(self, path: str, file: PrefixFile, max_bytes: int) -> None:
        """Store a file, and evict others to stay below `max_bytes`."""
        self.delete(path)
        if file.size_bytes > max_bytes / 2:
            return
        while self._used_bytes + file.size_bytes > (1 - HEADROOM) * max_bytes:
            self.delete(next(iter(self._files)))
        folder, entry = _parsed(path)
        self._files[path] = file
        self._folders.setdefault(folder, {})[entry] = file.size_bytes
        self._used_bytes += file.size_bytes

    def delete(self, path: str) -> None:
        """Delete a file, if it exists."""
        if (file := self._files.pop(path, None)) is not None:
            folder, entry = _parsed(path)
            self._used_bytes -= file.size_bytes
            del self._folders[folder][entry]
            if not self._folders[folder]:
                del self._folders[folder]

    def keep_only(self, models: tuple[str, ...]) -> int:
        """Delete the files of all but these models' folders, and return their bytes."""
        before_bytes = self._used_bytes
        for path in [path for path in self._files if not path.startswith(models)]:
            self.delete(path)
        return before_bytes - self._used_bytes


def _parsed(path: str) -> tuple[str, Entry]:
    folder, _, name = path.rpartition("/")
    entry = Entry.parse(name)
    assert entry is not None, path
    return folder, entry


class SimulatedPrefixes:
    """A peer's view of its site's `files`. It stands in for `mesh.daemon.host.prefixes.SitePrefixes`."""

    def __init__(self, site: str, files: PrefixFiles, max_bytes: int, network: PeerNetwork) -> None:
        self.for_workers = tuple(PrefixFolder(site, max_bytes, 0.0))
        self._site = site
        self._files = files
        self._max_bytes = max_bytes
        self._network = network

    def salt(self, user: str) -> bytes:
        """See `SitePrefixes.salt`. Each site has its own, so a client that turns to another peer finds no entries."""
        return derive(self._site, user)

    async def run(self) -> None:
        """Do nothing: no entry expires."""

    async def entries(self, folders: Sequence[str]) -> dict[str, int]:
        """See `SitePrefixes.entries`."""
        return {f"{each}/{entry.name}": size for each in folders for entry, size in self._files.entries(each).items()}

    async def read(self, path: str, offset: int) -> bytes:
        """Return a whole file for `copy`, with this site's name. Raises RequestError if there is none."""
        if (file := self._files.use(path)) is None:
            raise RequestError("the prefix cache has lost an entry")
        return encode((self._site, file))

    async def copy(self, paths: Sequence[str], read: Callable[[PrefixPiece], Awaitable[bytes]]) -> None:
        """See `SitePrefixes.copy`. One call brings a file, and then the time of its true pieces passes."""
        left = iter(paths)

        async def copy_some() -> None:
            with suppress(MeshError):
                for path in (path for path in left if self._files.use(path) is None):
                    source, file = decode(await read(PrefixPiece(path=path)), tuple[str, PrefixFile])
                    link = self._network.path(source, self._site)
                    round_trips_s = 2 * link.delay_s * (math.ceil(file.size_bytes / PIECE_BYTES) - 1)
                    await trio.sleep(max(round_trips_s, COPIES * file.size_bytes / link.bytes_per_s))
                    self._files.put(path, file, self._max_bytes)

        with trio.move_on_after(COPY_PREFIXES_DEADLINE_S):
            async with trio.open_nursery() as nursery:
                for _ in range(COPIES):
                    nursery.start_soon(copy_some)

    def clear(self) -> int:
        """Delete all entries, and return their bytes."""
        return self._files.keep_only(())

    def keep_only(self, roots: Collection[bytes]) -> int:
        """See `SitePrefixes.keep_only`."""
        return self._files.keep_only(tuple(root[:MODEL_BYTES].hex() for root in roots))


class SimulatedEntryStore:
    """A worker's view of its site's `files`. It stands in for `mesh.worker.ring.disk.store.EntryStore`.

    `wait_for` is told the bytes of each read. Writes take no time, because a real worker does not wait for them.
    """

    is_behind = False

    def __init__(self, files: PrefixFiles, max_bytes: int, wait_for: Callable[[int], None]) -> None:
        self.entries = files.entries
        self._files = files
        self._max_bytes = max_bytes
        self._wait_for = wait_for

    def close(self) -> None:
        """Do nothing: no write is pending."""

    def touch(self, segment: Segment, entry: Entry) -> bool:
        """See `EntryStore.touch`."""
        return self._files.use(f"{segment.folder}/{entry.name}") is not None

    def read(self, segment: Segment, wanted: Entry) -> list[bytes]:
        """See `EntryStore.read`."""
        records: list[bytes] = []
        for entry in wanted.cover(self.entries(segment.folder)) or ():
            file = self._files.use(f"{segment.folder}/{entry.name}")
            assert file is not None
            self._wait_for(file.size_bytes)
            records += [zlib.decompress(file.record)] * (min(entry.stop, wanted.stop) - wanted.first - len(records))
        return records

    def delete(self, segment: Segment, entry: Entry) -> None:
        """See `EntryStore.delete`."""
        self._files.delete(f"{segment.folder}/{entry.name}")

    def write(self, segment: Segment, entry: Entry, records: Sequence[bytes]) -> None:
        """See `EntryStore.write`."""
        file = PrefixFile(BYTE_WEIGHT * sum(map(len, records)), zlib.compress(records[0], _ZLIB_LEVEL))
        self._files.put(f"{segment.folder}/{entry.name}", file, self._max_bytes)

    write_soon = write
