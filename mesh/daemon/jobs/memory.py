"""Who may evict whom from a device's memory, and in which order. Pure.

Terms:

- A *claim* is one use of memory, and a *claimant* is a job or task that wants memory. `victims` lists the claims that a
  claimant may evict, in order. The planner evicts no more of them than it needs, and none if the claimant would not fit
  anyway (`topology.explain.eviction`).
- A job is *held* while a user's submission keeps it running. Its *priority* lies between -100 and 100, by default 0.
- An *on-demand model* is a job that a request has loaded. Until it is ready, it is held like a submitted job of
  priority 0. From then on nobody holds it, and it stays until its keep-alive ends. A job that stays after its last
  submission was withdrawn counts as one too.
- A *scaled replica* is a further ring that a job has gained because its requests queued.
- A ring is *idle* once it has had no request for twice as long as it took to load, and at least for 5 s.
  Until then it is *active*, even between two requests.
- An *idle worker* is one that no ring uses. Its site keeps it for its weights.
- A *task* is a call of a user's function. Its process stays for the next task, and is *unused* until then.

Rules:

1. Memory whose loss interrupts no answer is taken first: free memory, then the spare parts of KV caches and automatic
   mirrors, and then idle workers, the longest idle first. Every job, training and task may take it, so sites
   publish it as free. A job shrinks its KV caches at once, for which its workers read the model's files again. If
   those files were replaced, that may fail, so the job keeps the spare memory until it has finished its requests.
2. Task processes go next. Every job and training may evict them, because a task is tried again. Unused processes go
   first, the longest unused first. Running tasks follow, the lowest priority first, and of equals the latest started,
   which loses the least work. A task may evict only unused processes, and its own user's tasks of a lower priority.
3. Jobs and trainings go last, the lowest priority first. A job may evict only those of a lower priority than its own.
   Against a job that another site owns, its priority counts as 0 at most, because any site can give its own jobs any
   priority. A training or a task evicts no job.
4. Loaded on-demand models and scaled replicas have the priority -100 (`LOWEST`), because requests bring them back. So
   a model that a request is loading, which still has the priority 0, may evict them. Idle replicas go first, and then
   the models, the least recently used first. An active replica goes after the idle models and before the active ones,
   because its answers continue on another ring. A model with `keep_alive: -1` goes after them all.
5. If a new job would exceed its user's memory quota, that user's on-demand models without requests make room. Those
   that the new plan evicts anyway go first, and the others follow in the order of rule 4.
6. A new job lets a model of priority -100 finish its answers before it evicts that model. Meanwhile the model starts no
   further request, or a model in constant use would never give way. A job does not wait if it has a positive priority,
   or if it is held and recovers from a loss.
7. Nobody has submitted a longer context, a scaled replica or the recovery of an on-demand model. So these evict a job
   or a replica only if its priority is exactly -100, whatever their own job's priority, and they hold back none of its
   requests. A longer context evicts such a job if it has no request at the moment. The other two evict it only if it
   is idle. Rules 1 and 2 still apply, so all three may evict running tasks.
8. A longer context or a scaled replica evicts no job if it exceeds the memory quota of the callers who cause it.
   Otherwise requests would be a way around the quota.
9. A guest may load nothing, so guests' requests start no replica. They may lengthen a context, because they would be
   refused otherwise, but they evict no job for that. They may evict tasks, even running ones (rule 2).

Example: a full device has the held job S of priority 0, and the on-demand models A and B. A is idle, and B is
answering. A request loads the model C, which has the priority 0 until it is ready, and so evicts A (rule 4). If that is
not enough, C waits for B's answer, and evicts B too (rule 6). If C needed the memory of S as well, it would be refused,
because their priorities are equal (rule 3), and A and B would stay.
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
IDLE_LOADS: Final = 2.0
MIN_IDLE_S: Final = 5.0


class Rank(IntEnum):
    """The kinds of claim, in the order in which they yield."""

    SPARE = auto()
    IDLE = auto()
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
    #: Whether it has `keep_alive: -1`.
    is_pinned: bool = False
    #: When it was last used, or when a running task began. Claims of one rank share a clock. For a job it is the Unix
    #: time, up to `MIN_IDLE_S` behind, or None if somebody holds it.
    used_s: float | None = None
    rank: Rank = Rank.JOB


class Purpose(Enum):
    """What memory is wanted for."""

    #: A new job's first ring.
    START = auto()
    #: A later ring of a held job.
    RECOVERY = auto()
    #: KV caches for a longer context.
    CONTEXT = auto()
    #: A scaled replica, or the recovery of an on-demand model.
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
        """The priority that counts against other jobs (rules 3 and 7 to 9). `LOWEST` evicts none."""
        if self.purpose in (Purpose.START, Purpose.RECOVERY):
            return self.priority
        return LOWEST + 1 if self.purpose in (Purpose.CONTEXT, Purpose.OPTIONAL) else LOWEST

    def spares_answers(self, priority: int) -> bool:
        """Whether the claimant lets a job of this priority finish its answers (rule 6)."""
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
    return _would_queue_alone([quota.allows_jobs for quota in quotas])


def replica_purpose(quotas: Sequence[Quota], ring_bytes: int) -> Purpose:
    """The purpose of a replica, given the quota of each request's caller (rule 8)."""
    return Purpose.OPTIONAL if _would_queue_alone([quota.covers(ring_bytes) for quota in quotas]) else Purpose.GUEST


def _would_queue_alone(counted: Sequence[bool]) -> bool:
    """Whether the counted requests would queue without the others. One request alone would not."""
    return sum(counted) > 1 or all(counted)


def quota_victims(site: str, claims: Iterable[Claim], displaced: Collection[str]) -> list[Claim]:
    """The order in which a user's models at `site` make room in the quota (rule 5).

    `displaced` has the ids of the jobs that the new plan evicts anyway.
    """
    new_job = Claimant(id="", owner=site, purpose=Purpose.START)
    return sorted(victims(new_job, claims), key=lambda claim: claim.id not in displaced)


def victims(claimant: Claimant, claims: Iterable[Claim]) -> list[Claim]:
    """The claims that `claimant` may evict, in the order in which it evicts them."""
    evictable = [claim for claim in claims if _may_evict(claimant, claim)]
    idle_jobs = [claim for claim in evictable if claim.is_idle and claim.rank is Rank.JOB]
    last_idle_s = max((claim.used_s or 0.0 for claim in idle_jobs), default=0.0)
    return sorted(evictable, key=lambda claim: (claim.rank, _order(claim, last_idle_s), claim.id))


def _may_evict(claimant: Claimant, claim: Claim) -> bool:
    if claim.rank is Rank.JOB:
        if claimant.purpose is Purpose.OPTIONAL and not claim.is_idle:  # rule 7
            return False
        return outranks(claimant.evicting_priority, claimant.owner, claim)  # rule 3
    if claim.rank is Rank.TASK and claimant.purpose is Purpose.TASK:  # rule 2
        return claim.is_idle or (claim.owner == claimant.owner and claim.priority < claimant.priority)
    return claim.id != claimant.id  # rules 1 and 2


def _order(claim: Claim, last_idle_s: float) -> tuple[float, ...]:
    """The sort key within a rank (rules 1 to 4). `last_idle_s` is the latest use of an idle model."""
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
