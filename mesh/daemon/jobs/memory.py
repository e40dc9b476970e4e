"""Which job yields its memory to which. Pure.

1. Free memory goes first, and with it the spare part of other jobs' KV caches (`mesh.daemon.host.spare_memory`),
   and then the memory of parked workers (`mesh.daemon.host.leases`).
2. A job evicts only jobs of a lower priority. A site sets the priorities of its own jobs, so against another site's
   jobs a priority counts as 0 at most. Models that nobody holds, and replicas that follow load, have the `LOWEST`.
3. Among those, idle replicas go first, and then the least recently used model. A busy replica goes after the idle
   models, because its answers continue on another ring. A model with `keep_alive: -1` goes last.
4. A request holds its model from the moment that the owner accepts it. A new job waits for those answers, and the model
   accepts no further request meanwhile, so that the job gets its turn. A held job that recovers, or has a positive
   priority, does not wait.
5. Memory that nobody submitted a job for evicts only the `LOWEST`, and waits for no turn. A longer context evicts
   what has no request. A replica, or the recovery of a model that nobody holds, evicts only what is idle.
6. Memory that guests' requests ask for evicts nothing.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from enum import Enum, auto
from typing import Final, NamedTuple

from topology.constraints import PRIORITIES

LOWEST: Final = PRIORITIES[0]
_MAX_REMOTE_PRIORITY: Final = 0
#: A model is idle once it has had no request for this many times as long as it took to load, and at least so long.
IDLE_LOADS, MIN_IDLE_S = 2.0, 5.0


class Claim(NamedTuple):
    """The memory that a running job or replica holds, as its owner publishes it."""

    id: str
    owner: str
    priority: int
    is_replica: bool = False
    is_idle: bool = False
    is_pinned: bool = False
    #: The Unix time of its last request, up to `MIN_IDLE_S` behind. None from owners of 0.3.
    used_s: float | None = None


class Purpose(Enum):
    """What memory is wanted for."""

    #: The first ring of a job that somebody holds, and its later rings.
    START = auto()
    RECOVERY = auto()
    CONTEXT = auto()
    #: A replica that follows load, or a ring of a model that nobody holds.
    OPTIONAL = auto()
    GUEST = auto()


class Claimant(NamedTuple):
    """A job that wants memory, with the `priority` of its constraints."""

    id: str
    owner: str
    purpose: Purpose
    priority: int = 0

    @property
    def evicting_priority(self) -> int:
        """The priority by which it evicts."""
        if self.purpose in (Purpose.START, Purpose.RECOVERY):
            return self.priority
        return LOWEST if self.purpose is Purpose.GUEST else LOWEST + 1

    def spares_answers(self, priority: int) -> bool:
        """Whether it leaves a job of this priority alone while that has requests."""
        is_urgent = self.purpose is Purpose.RECOVERY or self.evicting_priority > 0
        return priority == LOWEST and not is_urgent


def is_idle(quiet_s: float, loaded_in_s: float = 0.0) -> bool:
    """Whether a ring that has had no request for `quiet_s` is idle."""
    return quiet_s >= max(MIN_IDLE_S, IDLE_LOADS * loaded_in_s)


def outranks(priority: int, owner: str, claim: Claim) -> bool:
    """Whether a job of the site `owner`, with this evicting priority, may evict `claim`."""
    return claim.priority < (priority if owner == claim.owner else min(priority, _MAX_REMOTE_PRIORITY))


def takes_turns(priority: int) -> bool:
    """Whether a busy model holds new requests back for a job of this evicting priority."""
    return priority > LOWEST + 1


def victims(claimant: Claimant, claims: Iterable[Claim]) -> list[Claim]:
    """The claims that yield to `claimant`, in the order in which they do."""
    lower = [each for each in claims if outranks(claimant.evicting_priority, claimant.owner, each)]
    last_idle_s = max((each.used_s or 0.0 for each in lower if each.is_idle), default=0.0)

    def order(claim: Claim) -> tuple[int, bool, float, bool, str]:
        if claim.is_replica:
            used_s = -math.inf if claim.is_idle else last_idle_s
        else:
            used_s = claim.used_s or (0.0 if claim.is_idle else math.inf)
        return claim.priority, claim.is_pinned, used_s, claim.is_replica, claim.id

    return sorted((each for each in lower if each.is_idle or claimant.purpose is not Purpose.OPTIONAL), key=order)
