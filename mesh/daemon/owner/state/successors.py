"""A job's backup owners, and how current their copies of its record are (`mesh.daemon.owner.succession`)."""

from __future__ import annotations

import math
from dataclasses import dataclass, field


@dataclass
class Successors:
    """The `sites` that take a job over if its owner is lost, in that order."""

    sites: tuple[str, ...] = ()
    #: By successor: the counter of the epoch whose record it has.
    _synced: dict[str, int] = field(default_factory=dict)
    #: By successor that is still obtaining the model: when it last reported that.
    _preparing_at: dict[str, float] = field(default_factory=dict)

    def in_sync(self, counter: int) -> tuple[str, ...]:
        """The successors that can take the job over, because they have the record of the epoch with that counter."""
        return tuple(site for site in self.sites if self._synced.get(site) == counter)

    def any_preparing(self, since: float) -> bool:
        """Whether a successor has reported after the time `since` that it is still obtaining the model."""
        return any(self._preparing_at.get(site, -math.inf) > since for site in self.sites)

    def note_preparing(self, site: str, now: float) -> None:
        """Record that a successor is still obtaining the model."""
        self._preparing_at[site] = now

    def note_synced(self, site: str, counter: int) -> bool:
        """Record that a successor has the model and the record of that epoch. Returns whether this is news."""
        self._preparing_at.pop(site, None)
        before, self._synced[site] = self._synced.get(site), counter
        return before != counter

    def note_unsynced(self, site: str) -> None:
        """Record that a successor no longer receives the job's record."""
        self._synced.pop(site, None)
