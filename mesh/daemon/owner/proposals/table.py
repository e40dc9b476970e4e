"""The candidates of one ring, from their proposal until `decide` takes or drops them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

import trio

from mesh.daemon.owner.decision.candidates import Candidate
from mesh.daemon.owner.deployment.deploy import EpochSpec


@dataclass
class _Entry:
    spec: EpochSpec | None
    is_dropped: bool = False
    has_left: trio.Event = field(default_factory=trio.Event)


class CandidateTable:
    """A ring's candidates, the oldest first. Each change calls `reconcile`."""

    def __init__(self, reconcile: Callable[[], None]) -> None:
        self._reconcile = reconcile
        self._entries: dict[Candidate, _Entry] = {}

    def __iter__(self) -> Iterator[Candidate]:
        return iter(list(self._entries))

    def __len__(self) -> int:
        return len(self._entries)

    def spec(self, candidate: Candidate) -> EpochSpec | None:
        """What an epoch on the candidate reuses; None if the candidate has no wishes of its own."""
        return self._entries[candidate].spec

    def add(self, candidate: Candidate, spec: EpochSpec | None = None) -> None:
        """Propose a candidate."""
        self._entries[candidate] = _Entry(spec)
        self._reconcile()

    async def offer(self, candidate: Candidate, spec: EpochSpec | None = None) -> bool:
        """Propose a candidate, and wait until it has left the table. A cancellation withdraws it.

        Returns False if it was dropped, and True if the ring has begun or ended an epoch.
        """
        self.add(candidate, spec)
        entry = self._entries[candidate]
        try:
            await entry.has_left.wait()
        finally:
            self.remove(candidate)
        return not entry.is_dropped

    def remove(self, candidate: Candidate, *, is_dropped: bool = True) -> None:
        """Take a candidate out, unless it has left."""
        if (entry := self._entries.pop(candidate, None)) is not None:
            entry.is_dropped = is_dropped
            entry.has_left.set()
            self._reconcile()

    def clear(self) -> None:
        """Take all candidates out, because they were for a ring that has changed since."""
        for candidate in self:
            self.remove(candidate, is_dropped=False)
