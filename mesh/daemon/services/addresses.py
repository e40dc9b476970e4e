"""Which site serves the requests of each ring, as far as this peer knows."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import trio

from mesh.daemon.jobs.published import Elsewhere, RingAddress
from mesh.daemon.owner.registry import Registry
from mesh.wire.v1 import peer_pb2

#: Within this time gossip has caught up with what an owner has said directly.
_TOLD_S: Final = 30.0
#: A server that hands a ring on ends its requests itself within this time: with a redirect, or with the job's error.
_HAND_ON_S: Final = 2.0


class _Told(NamedTuple):
    owner: str
    version: int
    addresses: tuple[RingAddress, ...]
    until: float


@dataclass
class _Watched:
    """The last known addresses of a job with open streams, and each stream's `close`, site and ring."""

    addresses: tuple[RingAddress, ...]
    streams: dict[Callable[[], None], tuple[str, Callable[[], str]]] = field(default_factory=dict)


class JobAddresses:
    """The addresses of the jobs of `site`'s `registry`, and of those that other peers own (`elsewhere`)."""

    def __init__(self, site: str, registry: Registry, elsewhere: Elsewhere) -> None:
        self._site = site
        self._registry = registry
        self._elsewhere = elsewhere
        self._told: dict[str, _Told] = {}
        self._watched: dict[str, _Watched] = {}
        #: The streams that their servers are to end: until when, of which job, and each one's `close`.
        self._note_due, self._due = trio.open_memory_channel[tuple[float, str, Callable[[], None]]](math.inf)

    def owner(self, job: str) -> str:
        """The site that owns a job, or last did; empty if the job is unknown."""
        return self._site if job in self._registry else self._elsewhere().get(job, ("",))[0]

    def of(self, job: str) -> tuple[RingAddress, ...]:
        """The address of each of a job's rings, the lead first. Empty if only its owner can say more."""
        if job in self._registry:
            own = self._registry.get(job).job
            return () if own.ended else own.addresses
        owner, entry = self._elsewhere().get(job, ("", None))
        told = self._told.get(job)
        is_newer = told and (entry is None or (told.owner == owner and told.version > entry.addresses_version))
        if told and is_newer and trio.current_time() < told.until:
            return told.addresses
        return () if entry is None else entry.addresses

    def take(self, request: peer_pb2.RerouteRequest) -> None:
        """Take the addresses that a job's owner sends after a loss. Those of any other site are ignored."""
        now = trio.current_time()
        self._told = {job: told for job, told in self._told.items() if now < told.until}
        former = self._told.get(request.job)
        is_older = former is not None and former.owner == request.owner and former.version >= request.version
        if request.owner == self.owner(request.job) and not is_older:
            rings = tuple(
                RingAddress(each.id, each.server, each.is_ready, each.is_mirrored, each.lost) for each in request.rings
            )
            self._told[request.job] = _Told(request.owner, request.version, rings, now + _TOLD_S)

    @contextmanager
    def watching(self, job: str, site: str, ring: Callable[[], str], close: Callable[[], None]) -> Iterator[None]:
        """Within the block, have `refresh` call `close` once `site` no longer serves the `ring()` of a job."""
        if job not in self._watched:
            self._watched[job] = _Watched(self.of(job))
        streams = self._watched[job].streams
        streams[close] = site, ring
        try:
            yield
        finally:
            del streams[close]
            if not streams:
                del self._watched[job]

    def refresh(self) -> None:
        """Close the streams from sites that have lost their rings. Call it whenever any job's addresses may change.

        Only a change counts, since a server's redirect may be newer than the addresses here. A job without addresses
        may only have lost its owner.
        """
        for job, watched in self._watched.items():
            present = self.of(job) or (watched.addresses if job not in self._registry else ())
            if present != watched.addresses:
                left = {each[:2] for each in watched.addresses} - {each[:2] for each in present}
                watched.addresses = present
                lost = {(each.ring, each.lost) for each in present}
                for close, (site, ring) in list(watched.streams.items()):
                    if (ring(), site) in left & lost:
                        close()
                    elif (ring(), site) in left:
                        self._note_due.send_nowait((trio.current_time() + _HAND_ON_S, job, close))

    async def run(self) -> None:
        """Close the streams that a former server has not ended in time. Runs until cancelled."""
        async for due_at, job, close in self._due:
            await trio.sleep_until(due_at)
            if job in self._watched and (stream := self._watched[job].streams.get(close)) is not None:
                site, ring = stream
                if (ring(), site) not in {each[:2] for each in self.of(job)}:
                    close()
