"""The record from which a job resumes, after a restart or at a successor. Pure.

It has two encodings: `restart.stored` for the owner's disk, and `succession.record` for other sites.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, Final, Self

from msgspec import Meta

from mesh.daemon.jobs.ids import job_of_ring
from mesh.daemon.jobs.memory import Purpose
from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.jobs.revisions import MAX_NAMES, NAME_CHARACTERS, Revision
from mesh.daemon.jobs.rights import Rights
from mesh.daemon.owner.crashes import CrashRecord, Fallbacks
from mesh.daemon.owner.job import MAX_KEEP_ALIVE_S, OwnedJob
from mesh.daemon.owner.ring_state import SCALED, WITHOUT_STANDBYS, RingState
from mesh.daemon.owner.state.ownership import Ownership
from mesh.daemon.owner.state.successors import Successors
from mesh.daemon.owner.workload_job import WorkloadJob
from mesh.gossip.config import MAX_COUNTER
from mesh.names.fingerprint import UNKNOWN
from mesh.protocol.job_states import JobState
from topology import Plan
from topology.constraints import GOAL_KEYS

#: The maximum memory of one device, the same bound as in gossip.
MAX_BYTES: Final = 1 << 46
#: A larger quota is recorded as this, which msgpack can carry.
_MAX_QUOTA_BYTES: Final = 1 << 62
#: The longest id of a ring.
_ID_CHARACTERS: Final = 64
#: None stands for no limit.
Quota = Annotated[int, Meta(ge=0, le=_MAX_QUOTA_BYTES)] | None


@dataclass(frozen=True)
class RingRecord:
    """What a successor needs to adopt a ring. Most fields are those of `RingState`."""

    id: str
    counter: int
    plan: Plan | None
    is_placed: bool = True
    is_scaled: bool = False
    #: Whether the job's standbys are this ring's.
    has_standbys: bool = True
    target: Plan | None = None
    #: Only while a replacement loads, which races the return of this plan's sites.
    home: Plan | None = None

    @classmethod
    def of(cls, ring: RingState) -> Self:
        """Describe a ring, with the automatic mirrors of the stages at the owner, which a successor promotes."""
        plan = ring.plan
        if plan is not None:
            added = ring.standbys.with_mirrors(plan, ready=True).standbys[len(plan.standbys) :]
            own = tuple(standby for standby in added if plan.ring[standby.stage] == ring.owner)
            plan = replace(plan, standbys=(*plan.standbys, *own))
        is_racing = plan is not None and ring.home is not None and not ring.is_ready and ring.home.stages != plan.stages
        home = ring.home if is_racing else None
        return cls(ring.id, ring.counter, plan, ring.is_placed, ring.is_scaled, not ring.overrides, ring.target, home)

    def ring(self, job: OwnedJob) -> RingState:
        """Rebuild the ring, as one of `job`."""
        return RingState(
            self.id,
            job,
            state=JobState.RECOVERING if self.plan else JobState.PLANNING,
            counter=self.counter,
            plan=self.plan,
            next_plan=self.target,
            home=self.home,
            is_placed=self.is_placed and self.plan is not None,
            overrides=SCALED if self.is_scaled else {} if self.has_standbys else WITHOUT_STANDBYS,
            scaled_for=Purpose.GUEST if self.is_scaled else None,  # its callers are unknown, so it evicts no job
        )


@dataclass(frozen=True)
class JobRecord:
    """What outlasts the owner of a job. Most fields are those of `OwnedJob`, its `Rights`, and `WorkloadJob`."""

    id: str
    model: str
    strategy: str
    constraints: dict[str, Any]
    owner: str
    alone: bool = False
    names: tuple[str, ...] = ()
    submitter: str = ""
    granted: frozenset[str] = frozenset()
    submissions: dict[str, int] = field(default_factory=dict)
    keep_alive_s: float = 0.0
    counter: int = 0
    successors: tuple[str, ...] = ()
    appointments: tuple[bytes, ...] = ()
    offer: bytes = b""
    listed: str = ""
    listed_by: str = ""
    plan: Plan | None = None
    #: The model's description, without file paths.
    info: ModelInfo | None = None
    quota_bytes: float = 0.0
    fallbacks: Fallbacks = field(default_factory=Fallbacks)
    #: The disk does not have this: a stored job is unloaded if its keep-alive has run out.
    is_unloaded: bool = False
    revisions: tuple[Revision, ...] = ()

    # Only a successor gets the following: they concern workers and calls, which do not outlast a restart.

    #: Empty if `plan` and `counter` say all, because the job has one ring.
    rings: tuple[RingRecord, ...] = ()
    #: After a restart the owner learns its term from the hosts.
    term: int = 0
    #: `RingState.answered_in`, by the ring's id.
    answered_in: dict[str, int] = field(default_factory=dict)
    foreground: dict[str, int] = field(default_factory=dict)
    claimed_bytes: int = 0
    dials: dict[tuple[str, str], str] = field(default_factory=dict)
    idempotency_keys: tuple[str, ...] = ()
    workload: str = ""
    work: bytes = b""
    workers: dict[str, int] = field(default_factory=dict)
    report: dict[str, Any] = field(default_factory=dict)

    @classmethod
    def lasting(cls, job: OwnedJob, info: ModelInfo | None) -> Self:
        """What outlasts a restart of a job. Foreground submissions, which end with their commands, are left out."""
        return cls(
            job.id,
            job.model,
            job.strategy,
            dict(job.constraints),
            job.owner,
            alone=job.alone,
            names=tuple(job.names),
            revisions=job.revisions,
            submitter=job.rights.submitter,
            granted=frozenset(job.rights.granted),
            submissions=dict(job.rights.lasting),
            keep_alive_s=job.keep_alive_s,
            counter=job.counter,
            successors=job.successors.sites,
            appointments=job.ownership.appointments,
            offer=job.offer,
            listed=job.listed,
            listed_by=job.listed_by,
            plan=job.plan,
            info=info,
            quota_bytes=job.quota_bytes,
            fallbacks=job.crashes.fallbacks,
        )

    @classmethod
    def running(cls, job: OwnedJob, info: ModelInfo | None) -> Self:
        """The whole record of a job whose workers and clients go on."""
        record = replace(
            cls.lasting(job, info),
            submissions=dict(job.rights.submissions),
            foreground=dict(job.rights.foreground),
            term=job.ownership.term,
            answered_in={ring.id: ring.answered_in for ring in job.rings},
            claimed_bytes=job.claimed_bytes,
            dials=job.dials,
            idempotency_keys=job.idempotency_keys,
            is_unloaded=job.is_unloaded,
        )
        if isinstance(job, WorkloadJob):
            return replace(record, workload=job.workload, work=job.work, workers=job.workers, report=job.report)
        rings = tuple(RingRecord.of(ring) for ring in job.rings if ring.plan is not None or not ring.is_scaled)
        if rings == (replace(rings[0], id=job.id, counter=job.counter, has_standbys=True, target=None, home=None),):
            return replace(record, plan=rings[0].plan and job.with_redundancy(rings[0].plan))
        return replace(record, rings=rings)

    def job(self, *, is_deployed: bool = False) -> OwnedJob:
        """Rebuild the job. Unless its workers still run (`is_deployed`), it is dormant, and has no plan yet."""
        job = (WorkloadJob if self.workload else OwnedJob)(
            self.id,
            self.model,
            self.strategy,
            dict(self.constraints),
            self.owner,
            alone=self.alone,
            names=list(self.names),
            revisions=self.revisions,
            rights=Rights(
                self.submitter, set(self.granted), Counter(self.submissions), foreground=Counter(self.foreground)
            ),
            keep_alive_s=self.keep_alive_s,
            state=JobState.RECOVERING if is_deployed or self.plan else JobState.PLANNING,
            counter=self.counter,
            successors=Successors(() if is_deployed else self.successors),  # a new owner appoints its own
            ownership=Ownership(self.appointments, self.term, dormant=not is_deployed),
            offer=self.offer,
            listed=self.listed,
            listed_by=self.listed_by,
            quota_bytes=self.quota_bytes,
            crashes=CrashRecord(self.fallbacks),
            plan=self.plan if is_deployed else None,
            content=self.info.content if is_deployed and self.info else "",
            fingerprint=self.info.fingerprint if self.info and self.info.spec.default_adapter is None else UNKNOWN,
            claimed_bytes=self.claimed_bytes,
            dials=dict(self.dials),
            idempotency_keys=self.idempotency_keys,
            is_unloaded=self.is_unloaded,
            workload=self.workload,
            redundancy=self.plan.redundancy if self.plan and self.constraints.keys() & GOAL_KEYS else None,
        )
        if isinstance(job, WorkloadJob):
            job.work, job.workers, job.report = self.work, self.workers, self.report
        elif is_deployed and self.rings:
            job.rings = tuple(ring.ring(job) for ring in self.rings)
        for ring in job.rings:
            ring.answered_in = self.answered_in.get(ring.id, 0)
        return job


def check_job(job: OwnedJob) -> None:
    """Raise ValueError if a received job has out-of-bounds values, before this site plans by it and publishes it."""
    _ = job.wanted
    for revision in job.revisions:
        revision.check()
    if max(len(job.names), len(job.revisions)) > MAX_NAMES or any(len(name) > NAME_CHARACTERS for name in job.names):
        raise ValueError("a job with more names, or longer ones, than it can have")
    are_counted = all(0 <= number < MAX_COUNTER for number in (job.counter, job.ownership.term))
    if not (are_counted and all(0 <= size <= MAX_BYTES for size in job.held_bytes.values())):
        raise ValueError("a job with an epoch or with memory that cannot be")
    ids = {
        ring.id for ring in job.rings if job_of_ring(ring.id) == job_of_ring(job.id) and len(ring.id) <= _ID_CHARACTERS
    }
    if len(ids) < len(job.rings) or not (job.workload or any(ring.plan for ring in job.listed_rings) or not job.plan):
        raise ValueError("a job with rings that cannot be its own")
    for ring in job.rings:
        plans = ring.plan, ring.next_plan, ring.home
        sizes = [size for plan in plans if plan for size in plan.needed_bytes.values()]
        if not (0 <= ring.counter <= job.counter and all(0 <= size <= MAX_BYTES for size in sizes)):
            raise ValueError("a ring with an epoch or with memory that cannot be")
    if not 0 <= job.keep_alive_s <= MAX_KEEP_ALIVE_S:
        raise ValueError(f"a job cannot stay for {job.keep_alive_s} s without requests")


def quota_document(quota_bytes: float) -> Quota:
    """Convert `OwnedJob.quota_bytes` to a record's value, which is None for no limit."""
    return None if math.isinf(quota_bytes) else min(int(quota_bytes), _MAX_QUOTA_BYTES)


def read_quota(value: Quota) -> float:
    """The inverse of `quota_document`."""
    return math.inf if value is None else float(value)
