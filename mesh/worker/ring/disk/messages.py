"""The disk tier's messages around the ring, which are the payload of a DISK frame. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import msgpack

from mesh.protocol.disk_tier import KEY_BYTES, MODEL_BYTES
from mesh.protocol.worker import ProtocolError
from mesh.worker.ring.disk.keys import NAME_BYTES, ROWS, Entry, Segment

_FOLDER: Final = re.compile(f"[0-9a-f]{{{2 * MODEL_BYTES}}}/[0-9a-f]{{{2 * NAME_BYTES}}}")
#: In place of a `Fetch`'s source or target, once that stage has done its part.
DONE: Final = -1


class Inventory(NamedTuple):
    """What a stage with the layers `first` to `stop` has on disk. Its `layout` is empty if it has no disk tier."""

    first: int
    stop: int
    layout: str
    rows_layout: str
    is_sharded: bool
    #: The size of each file in bytes, by `Entry.name`.
    files: Mapping[str, int]

    def entry(self, segment: Segment, kind: str) -> Entry:
        """Return the entry of this kind that the stage reads and writes for a segment."""
        if kind == ROWS:
            return segment.entry(kind, self.rows_layout, self.stop - 1, self.stop)
        return segment.entry(kind, self.layout, self.first, self.stop)


class Lookup(NamedTuple):
    """A request to each stage to append its inventory of some `Segment.folder`s."""

    seq_id: int
    folders: list[str]
    inventories: list[Inventory]


class Save(NamedTuple):
    """A request to each shard to save segments of a sequence, which all stages have computed."""

    seq_id: int
    segments: list[Segment]
    #: Whether entries that exist are written anew, because loading them has failed.
    overwrites: bool


class Fetch(NamedTuple):
    """A request to copy an entry's `layers` from the disk of stage `source` to that of stage `target`."""

    seq_id: int
    segment: Segment
    entry: Entry
    source: int
    target: int
    layers: list[bytes]


class Load(NamedTuple):
    """Part of a step whose rows are one segment: the `stages` that load the segment in place of computing it."""

    segment: Segment
    stages: list[int]
    #: Whether no stage computes the segment.
    is_whole: bool


DiskMessage = Lookup | Save | Fetch


def encode(message: DiskMessage) -> bytes:
    """Serialise a message."""
    packed: bytes = msgpack.packb((type(message).__name__, *message))
    return packed


def decode(payload: bytes | memoryview, stages: int) -> DiskMessage:
    """Parse a message of a ring with so many `stages`. Raises ProtocolError."""
    try:
        fields = msgpack.unpackb(payload)
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise _malformed("frame") from error
    match fields:
        case ["Lookup", int(seq_id), list(folders), list(inventories), *_] if len(inventories) <= stages:
            return Lookup(seq_id, [*map(_folder, folders)], [*map(_inventory, inventories)])
        case ["Save", int(seq_id), list(segments), bool(overwrites), *_]:
            return Save(seq_id, [*map(_segment, segments)], overwrites)
        case ["Fetch", int(seq_id), segment, list(named), int(source), int(target), list(layers), *_]:
            entry = Entry.parse("-".join(map(str, named)))
            in_ring = DONE <= source < stages and DONE <= target < stages
            if entry is not None and in_ring and all(isinstance(each, bytes) for each in layers):
                return Fetch(seq_id, _segment(segment), entry, source, target, layers)
    raise _malformed("frame")


def read_load(value: Any) -> Load:
    """Parse a step's `Load`. Raises ProtocolError."""
    match value:
        case [segment, list(stages), bool(is_whole), *_]:
            return Load(_segment(segment), stages, is_whole)
    raise _malformed("load")


def _segment(value: Any) -> Segment:
    match value:
        case [int(end), folder, bytes(key), bool(has_state), *_] if end > 0 and len(key) == KEY_BYTES:
            return Segment(end, _folder(folder), key, has_state)
    raise _malformed("segment")


def _folder(value: Any) -> str:
    if not (isinstance(value, str) and _FOLDER.fullmatch(value)):
        raise _malformed("folder")
    return value


def _inventory(value: Any) -> Inventory:
    match value:
        case [int(first), int(stop), str(layout), str(rows_layout), bool(is_sharded), dict(files), *_]:
            sizes = all(isinstance(name, str) and isinstance(size, int) for name, size in files.items())
            if sizes and 0 <= first < stop <= 1 << 20:
                return Inventory(first, stop, layout, rows_layout, is_sharded, files)
    raise _malformed("inventory")


def _malformed(what: str) -> ProtocolError:
    return ProtocolError(f"a malformed {what} of the disk tier")
