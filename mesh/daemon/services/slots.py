"""Limits the number of concurrent calls: slots by kind of caller and kind of call, with a share for each caller.

Members, users, unauthenticated callers and users of this machine have separate slots, and so have the kinds of calls.
So a thousand idle watchers block nobody else. One member or one user gets a quarter of its kind's slots. A further call
gets PeerBusy before its request is read, which never counts as a sign of death. An open stream holds a slot as long as
it exists, a quick call for a millisecond.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from types import MappingProxyType
from weakref import WeakValueDictionary

from mesh.daemon.trust.guard import Caller, CallerKind, kind_of
from mesh.errors import PeerBusy
from topology.snapshot import MAX_SITE_DEVICES

#: Slots by kind of call, for each kind of caller. A slot only costs memory: some 30 KiB for an idle stream.
SIZES: Mapping[str, int] = MappingProxyType(
    {
        "watchers": 128,
        "generations": 8192,
        "plans": 32,  # each waits for a helper, or for workers to end
        "users": 64,
        "owners": 512,  # one subscriber for each job that has workers here
        "servers": 1024,
        # An owner loads all shards of a job at once, and their channels only open if all are connected at once.
        "shards": 8 * MAX_SITE_DEVICES,
        "peers": 128,
        "control": 128,
        "strangers": 8,
    }
)
#: One member or user may use 1/`SHARE` of its kind's slots.
SHARE = 4
#: How many requests of one caller are read at a time; others wait.
READING = 8
#: Bytes of large requests that calls in progress may hold, for one caller and for all.
HELD_BYTES, ALL_HELD_BYTES = 64 << 20, 256 << 20
#: Smaller requests are not counted.
LARGE_BYTES = 64 << 10

_METHODS: Mapping[str, tuple[str, ...]] = {
    "watchers": ("Mesh/Watch", "Mesh/Verify", "Mesh/Logs", "Mesh/Events"),
    "generations": ("Mesh/Generate", "Mesh/Abandon", "Tasks/Attend"),
    "plans": (
        *("Mesh/Plan", "Mesh/Submit", "Mesh/Train", "Mesh/Publish", "Mesh/Cancel", "Mesh/Models", "Mesh/Remove"),
        *("Mesh/Preview", "Mesh/Revision", "Mesh/Revise"),
    ),
    "shards": ("Peer/Prepare", "Peer/Connect"),
    "owners": ("Peer/HubFiles", "Peer/Publish", "Peer/Events", "Peer/Follow", "Peer/Wake"),
    "servers": ("Peer/Configure", "Peer/Reports", "Peer/Results"),
    "control": ("Peer/Ping", "Peer/Owns", "Peer/Gossip", "Peer/Keys", "Identity/Renew"),
    "strangers": ("Identity/Enrol", "Identity/Reissue"),
}
_LANE_OF = {f"/mesh.wire.v1.{method}": lane for lane, methods in _METHODS.items() for method in methods}

#: Kind and name of a caller.
_Who = tuple[str, str]


class CallSlot:
    """One admitted call's share of the limits on concurrent calls and on their requests' bytes."""

    def __init__(self, slots: Slots, who: _Who, reading: asyncio.Semaphore) -> None:
        self._slots = slots
        self._who = who
        self._held_bytes = 0
        #: To be held while the request is read.
        self.reading = reading

    def hold(self, size_bytes: int) -> None:
        """Count the request's bytes until the call ends. Raises PeerBusy if the calls in progress hold too many."""
        if size_bytes <= LARGE_BYTES:
            return
        held = self._slots.held_bytes
        if held[self._who] + size_bytes > HELD_BYTES or held.total() + size_bytes > ALL_HELD_BYTES:
            raise PeerBusy("this peer has all the large requests that it can hold; try again later")
        held[self._who] += size_bytes
        self._held_bytes = size_bytes

    def free(self) -> None:
        """Release the bytes that `hold` counted, at the end of the call."""
        self._slots.held_bytes[self._who] -= self._held_bytes


class Slots:
    """Limits concurrent calls by counting those in progress. Use from one thread.

    `refused` counts refusals by kind of call.
    """

    def __init__(self, sizes: Mapping[str, int] = SIZES) -> None:
        self.refused: Counter[str] = Counter()
        self.held_bytes: Counter[_Who] = Counter()
        self._sizes = sizes
        self._taken: Counter[tuple[str, ...]] = Counter()
        self._reading: WeakValueDictionary[_Who, asyncio.Semaphore] = WeakValueDictionary()

    @contextmanager
    def take(self, method: str, caller: Caller | None) -> Iterator[CallSlot]:
        """A slot for a call of `method`; `caller` is None if unauthenticated. Raises PeerBusy if there is none."""
        lane, kind, name = lane_of(method), _kind(caller), "" if caller is None else caller.name
        size = self._sizes[lane]
        shared = kind in (CallerKind.MEMBER, "user")
        counts: dict[tuple[str, ...], int] = {(lane, kind): size}
        if shared:
            counts[lane, kind, name] = max(1, size // SHARE)
        if any(self._taken[key] >= limit for key, limit in counts.items()):
            self.refused[lane] += 1
            what = method.rpartition("/")[2]
            raise PeerBusy(f"this peer cannot take {what}: it serves as many as it can; try again later")
        reading = self._reading.setdefault((kind, name), asyncio.Semaphore(READING))
        slot = CallSlot(self, (kind, name), reading)
        self._taken.update(counts.keys())
        try:
            yield slot
        finally:
            slot.free()
            for key in counts:
                self._taken[key] -= 1
                if not self._taken[key]:
                    del self._taken[key]


def lane_of(method: str) -> str:
    """Return the limit class that a gRPC method counts against, such as "peers" or "users", given its full name."""
    return _LANE_OF.get(method) or ("peers" if method.startswith("/mesh.wire.v1.Peer/") else "users")


def _kind(caller: Caller | None) -> str:
    """Classify a caller for the concurrency limits: stranger, member, local or user. Users' roles make no
    difference.
    """
    if caller is None:
        return CallerKind.STRANGER
    kind = kind_of(caller)
    return kind if kind in (CallerKind.MEMBER, CallerKind.LOCAL) else "user"
