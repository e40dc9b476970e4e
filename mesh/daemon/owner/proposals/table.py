"""The candidates of one ring, from their proposal until `decide` takes or drops them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from enum import Enum, auto

import trio

from mesh.daemon.owner.decision.candidates import Candidate
from mesh.daemon.owner.deployment.deploy import EpochSpec


class Fate(Enum):
    """Why a candidate has left the table. It is `OVER` if its ring has begun or ended an epoch."""

    DROPPED = auto()
    FETCHED = auto()
    FAILED = auto()
    OVER = auto()


@dataclass
class _Entry:
    spec: EpochSpec | None
    fate: Fate = Fate.OVER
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

    async def offer(self, candidate: Candidate, spec: EpochSpec | None = None) -> Fate:
        """Propose a candidate, and wait until it has left the table. A cancellation withdraws it."""
        self.add(candidate, spec)
        entry = self._entries[candidate]
        try:
            await entry.has_left.wait()
        finally:
            self.remove(candidate)
        return entry.fate

    def remove(self, candidate: Candidate, fate: Fate = Fate.DROPPED) -> None:
        """Take a candidate out, unless it has left."""
        if (entry := self._entries.pop(candidate, None)) is not None:
            entry.fate = fate
            entry.has_left.set()
            self._reconcile()

    def clear(self) -> None:
        """Take all candidates out, because they were for a ring that has changed since."""
        for candidate in self:
            self.remove(candidate, Fate.OVER)
