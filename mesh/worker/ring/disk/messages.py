"""The disk tier's messages around the ring, which are the payload of a DISK frame. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final, NamedTuple, get_args

from msgspec import Meta

from mesh.common import codec
from mesh.protocol.disk_keys import ROWS, Entry, Folder, Segment
from mesh.protocol.worker import ProtocolError

#: In place of a `Fetch`'s source or target, once that stage has done its part.
DONE: Final = -1


class Inventory(NamedTuple):
    """What a stage with the layers `first` to `stop` has on disk. Its `layout` is empty if it has no disk tier."""

    first: codec.Natural
    stop: Annotated[int, Meta(le=1 << 20)]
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
    folders: list[Folder]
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
_KINDS: Final = {kind.__name__: kind for kind in get_args(DiskMessage)}


def encode(message: DiskMessage) -> bytes:
    """Serialise a message."""
    return codec.encode((type(message).__name__, *message))


def decode(payload: bytes | memoryview, stages: int) -> DiskMessage:
    """Parse a message of a ring with so many `stages`. Raises ProtocolError."""
    try:
        name, *fields = codec.decode(payload, list)
        message: DiskMessage = codec.convert(fields, _KINDS[name])
    except (ValueError, KeyError, TypeError) as error:
        raise ProtocolError(f"a malformed frame of the disk tier ({error!s:.200})") from error
    if not _fits(message, stages):
        raise ProtocolError("a malformed frame of the disk tier")
    return message


def _fits(message: DiskMessage, stages: int) -> bool:
    if isinstance(message, Lookup):
        return len(message.inventories) <= stages and all(each.first < each.stop for each in message.inventories)
    if isinstance(message, Fetch):
        in_ring = DONE <= message.source < stages and DONE <= message.target < stages
        return in_ring and Entry.parse(message.entry.name) is not None
    return True
