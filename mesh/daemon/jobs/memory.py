"""Who yields a device's memory to whom. Pure.

Every use of memory is a `Claim`. A `Claimant` wants memory, and `victims` lists the claims that yield to it, in order.
The planner evicts no more of them than it needs (`topology.explain.eviction`).

A job is *held* while a user's submission keeps it running. A model that a request has loaded is not held: it stays only
until its keep-alive ends. A ring is *idle* once it has had no request for twice as long as it took to load, and at
least for 5 s. A *parked* worker keeps its weights while its job waits out an outage.

1. What costs nobody an answer goes first: free memory, then the spare parts of KV caches with automatic mirrors, and
   then parked workers, the longest parked first. These yield to every job, training and task, so sites publish their
   memory as free. A job whose files were replaced finishes its requests first, since it cannot load again.
2. Task processes yield to every job and training, because a task is tried again. The longest unused goes first, then
   the lowest priority, then the latest started. A task may evict only unused processes, and its own user's tasks of a
   lower priority.
3. A job evicts only jobs and trainings of a lower priority. A site sets the priorities of its own jobs, so against
   another site's a priority counts as 0 at most. A training evicts no job.
4. Models that are not held, and replicas that follow load, have the `LOWEST` priority, since requests bring them back.
   Idle replicas go first, and then the least recently used model. A busy replica goes after the idle models, because
   its answers continue on another ring. A model with `keep_alive: -1` goes last.
5. A user's models make room in the user's quota in the same order, after those that the new plan evicts anyway.
6. A new job waits for the answers that a model of the `LOWEST` priority has accepted. That model accepts no further
   request meanwhile, so that the job gets its turn. A held job that recovers or has a positive priority does not wait.
7. Memory that nobody submitted a job for evicts only the `LOWEST`, and waits for no turn. A longer context evicts
   what has no request. A replica, or the recovery of a model that is not held, evicts only what is idle.
8. A longer context or a replica is its callers' claim, so it evicts no job if it exceeds their memory quota.
9. A guest loads nothing, so guests' requests start no replica. They may lengthen a context in free memory, because
   they would be refused otherwise, and evict nothing for that.

For example, a full device has the submitted job S, and the models A and B that requests have loaded. A is idle, and B
is answering. A request for the model C evicts A. If that is not enough, C waits for B's answer and evicts B too. If C
needed the memory of S as well, it would be refused, and A and B would stay.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from enum import Enum, IntEnum, auto
from typing import Final, NamedTuple

from mesh.identity.users.quota import Quota
from topology.constraints import PRIORITIES

LOWEST: Final = PRIORITIES[0]
_MAX_REMOTE_PRIORITY: Final = 0
#: A model is idle once it has had no request for this many times as long as it took to load, and at least so long.
IDLE_LOADS, MIN_IDLE_S = 2.0, 5.0


class Rank(IntEnum):
    """The kinds of claim, in the order in which they yield."""

    SPARE = auto()
    PARKED = auto()
    TASK = auto()
    JOB = auto()


class Claim(NamedTuple):
    """One use of memory. A job's owner publishes the job's claim, and a device's site knows those of lower rank."""

    id: str
    #: The site that owns a job, or the user of a task.
    owner: str
    priority: int = 0
    is_replica: bool = False
    is_idle: bool = False
    is_pinned: bool = False
    #: When it was last used, on one clock for each rank; for a running task, when that began. Owners publish the Unix
    #: time, up to `MIN_IDLE_S` behind, and those of 0.3 None.
    used_s: float | None = None
    rank: Rank = Rank.JOB


class Purpose(Enum):
    """What memory is wanted for."""

    #: The first ring of a job that somebody holds, and its later rings.
    START = auto()
    RECOVERY = auto()
    CONTEXT = auto()
    #: A replica that follows load, or a ring of a model that nobody holds.
    OPTIONAL = auto()
    #: What guests ask for, or other callers beyond their quotas.
    GUEST = auto()
    #: A worker of a job or training that is placed already.
    WORKER = auto()
    TASK = auto()


class Claimant(NamedTuple):
    """A job or task that wants memory, with the `priority` that its user gave. For `owner` see `Claim`."""

    id: str
    owner: str
    purpose: Purpose
    priority: int = 0

    @property
    def evicting_priority(self) -> int:
        """The priority by which it evicts."""
        if self.purpose in (Purpose.START, Purpose.RECOVERY):
            return self.priority
        return LOWEST + 1 if self.purpose in (Purpose.CONTEXT, Purpose.OPTIONAL) else LOWEST

    def spares_answers(self, priority: int) -> bool:
        """Whether it leaves a job of this priority alone while that has requests."""
        is_urgent = self.purpose is Purpose.RECOVERY or self.evicting_priority > 0
        return priority == LOWEST and not is_urgent


class Verdict(Enum):
    """What a job does when another job asks for its memory."""

    YIELD = auto()
    REFUSE = auto()
    #: It finishes its answers, and goes on accepting requests.
    STAY_BUSY = auto()
    #: It finishes its answers, and holds new requests back for the other job's turn.
    HOLD_BACK = auto()


def is_idle(quiet_s: float, loaded_in_s: float = 0.0) -> bool:
    """Whether a ring that has had no request for `quiet_s` is idle."""
    return quiet_s >= max(MIN_IDLE_S, IDLE_LOADS * loaded_in_s)


def outranks(priority: int, owner: str, claim: Claim) -> bool:
    """Whether a job of the site `owner`, with this evicting priority, may evict `claim`."""
    return claim.priority < (priority if owner == claim.owner else min(priority, _MAX_REMOTE_PRIORITY))


def verdict_on(claim: Claim, *, is_busy: bool, priority: int, owner: str, spares_answers: bool) -> Verdict:
    """How the job with `claim` answers a job of the site `owner` with this evicting `priority` (rules 3, 6 and 7).

    Its own site asks this anew, because the other job has chosen its victims by gossip, which may be out of date.
    """
    if not outranks(priority, owner, claim):
        return Verdict.REFUSE
    if not (is_busy and spares_answers):
        return Verdict.YIELD
    return Verdict.HOLD_BACK if priority > LOWEST + 1 else Verdict.STAY_BUSY


def context_purpose(quota: Quota, more_bytes: int) -> Purpose:
    """The purpose of so many more bytes of KV cache, for a caller with this quota."""
    return Purpose.CONTEXT if quota.covers(more_bytes) else Purpose.GUEST


def may_add_replica(quotas: Sequence[Quota]) -> bool:
    """Whether the queue of requests whose callers have these quotas may start a replica (rule 9)."""
    return _make_the_queue([quota.allows_jobs for quota in quotas])


def replica_purpose(quotas: Sequence[Quota], ring_bytes: int) -> Purpose:
    """The purpose of a replica, given the quota of each request's caller (rule 8)."""
    return Purpose.OPTIONAL if _make_the_queue([quota.covers(ring_bytes) for quota in quotas]) else Purpose.GUEST


def _make_the_queue(counted: Sequence[bool]) -> bool:
    """Whether the counted requests would queue without the others. One request alone would not."""
    return sum(counted) > 1 or all(counted)


def quota_victims(site: str, claims: Iterable[Claim], displaced: Collection[str]) -> list[Claim]:
    """The order in which a user's unused models at `site` make room in the quota. A plan evicts the ids `displaced`."""
    return sorted(victims(Claimant("", site, Purpose.START), claims), key=lambda claim: claim.id not in displaced)


def victims(claimant: Claimant, claims: Iterable[Claim]) -> list[Claim]:
    """The claims that yield to `claimant`, in the order in which they do."""
    yielding = [each for each in claims if _yields(each, claimant)]
    last_idle_s = max((each.used_s or 0.0 for each in yielding if each.is_idle and each.rank is Rank.JOB), default=0.0)
    return sorted(yielding, key=lambda each: (each.rank, _order(each, last_idle_s), each.id))


def _yields(claim: Claim, to: Claimant) -> bool:
    if claim.rank is Rank.JOB:
        return outranks(to.evicting_priority, to.owner, claim) and (claim.is_idle or to.purpose is not Purpose.OPTIONAL)
    if claim.rank is Rank.TASK and to.purpose is Purpose.TASK:
        return claim.is_idle or (claim.owner == to.owner and claim.priority < to.priority)
    return claim.id != to.id


def _order(claim: Claim, last_idle_s: float) -> tuple[float, ...]:
    """The sort key within a rank. `last_idle_s` is the latest use of an idle model."""
    if claim.rank is Rank.TASK:
        since_s = claim.used_s or 0.0
        return (-math.inf, since_s) if claim.is_idle else (claim.priority, -since_s)
    if claim.is_replica:
        used_s = -math.inf if claim.is_idle else last_idle_s
    elif claim.used_s is None:
        used_s = 0.0 if claim.is_idle else math.inf
    else:
        used_s = claim.used_s
    return claim.priority, claim.is_pinned, used_s, claim.is_replica
