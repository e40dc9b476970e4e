"""The record of a job that its successors keep: the submission and the rings, but no request. Pure."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Final

from msgspec import Struct

from mesh.common.codec import decode, encode
from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.jobs.model_document import InfoDocument, info_document, read_info
from mesh.daemon.jobs.revisions import NAME_CHARACTERS, Revision
from mesh.daemon.owner.crashes import Fallbacks
from mesh.daemon.owner.job import MAX_IDEMPOTENCY_KEYS, OwnedJob
from mesh.daemon.owner.job_record import JobRecord, Quota, RingRecord, check_job, quota_document, read_quota
from mesh.weights.locate import shown
from topology import Plan

#: The maximum size of a packed job, with its plan and program: another site sends it, and parsing blocks the daemon.
MAX_JOB_BYTES: Final = 8 << 20


class _SentRing(Struct):
    """A `RingRecord` as successors get it."""

    id: str
    counter: int
    plan: dict[str, Any] | None
    is_placed: bool
    is_scaled: bool
    has_standbys: bool
    target: dict[str, Any] | None
    home: dict[str, Any] | None

    @classmethod
    def of(cls, ring: RingRecord) -> _SentRing:
        plan, target, home = (
            None if each is None else dict(each.to_dict()) for each in (ring.plan, ring.target, ring.home)
        )
        return cls(ring.id, ring.counter, plan, ring.is_placed, ring.is_scaled, ring.has_standbys, target, home)

    def read(self) -> RingRecord:
        plan, target, home = (
            replace(Plan.from_dict(each), replicas=()) if each else None for each in (self.plan, self.target, self.home)
        )
        return RingRecord(self.id, self.counter, plan, self.is_placed, self.is_scaled, self.has_standbys, target, home)


class _SentJob(Struct):
    """A job as its successors get it. Most fields are those of `JobRecord`."""

    id: str
    model: str
    strategy: str
    constraints: dict[str, Any]
    names: list[str]
    alone: bool
    submitter: str
    granted: list[str]
    submissions: dict[str, int]
    keep_alive_s: float
    claimed_bytes: int
    quota_bytes: Quota
    counter: int
    plan: dict[str, Any] | None
    dials: list[tuple[str, str, str]]
    successors: tuple[str, ...]
    info: InfoDocument | None
    workload: str
    work: bytes
    workers: dict[str, int]
    report: dict[str, Any]
    asked: tuple[str, ...]
    appointments: tuple[bytes, ...]
    weights: bytes
    foreground: dict[str, int]
    listed: tuple[str, str]
    fallbacks: Fallbacks
    rings: list[_SentRing]
    unloaded: bool
    term: int
    answered_in: dict[str, int]
    revisions: tuple[Revision, ...] = ()


def pack_job(job: OwnedJob, info: ModelInfo | None, appointment: bytes, weights: bytes = b"") -> bytes:
    """Serialise a job for a successor.

    `info` is the served model, if any, and `weights` the offer that identifies it (`SiteWeights.offer`). `appointment`
    is the signed statement that names the successors.
    """
    record = JobRecord.running(job, info)
    sent = _SentJob(
        id=record.id,
        model=shown(record.model),
        strategy=record.strategy,
        constraints=record.constraints,
        unloaded=record.is_unloaded,
        term=record.term,
        answered_in=record.answered_in,
        names=list(record.names),
        revisions=tuple(each.without_paths() for each in record.revisions),
        alone=record.alone,
        submitter=record.submitter,
        granted=sorted(record.granted),
        submissions=dict(record.submissions),
        keep_alive_s=record.keep_alive_s,
        claimed_bytes=record.claimed_bytes,
        quota_bytes=quota_document(record.quota_bytes),
        counter=record.counter,
        plan=None if record.plan is None else dict(record.plan.to_dict()),
        rings=list(map(_SentRing.of, record.rings)),
        dials=[(*pair, site) for pair, site in record.dials.items()],
        successors=record.successors,
        info=None if record.info is None else info_document(record.info),
        workload=record.workload,
        work=record.work,
        workers=record.workers,
        report=record.report,
        asked=record.idempotency_keys,
        appointments=(*record.appointments, appointment),
        weights=weights,
        foreground=dict(record.foreground),
        listed=(record.listed, record.listed_by),
        fallbacks=record.fallbacks,
    )
    return encode(sent)


@dataclass(frozen=True)
class RecordedJob:
    """A successor's copy of a `record`, as its owner last sent it, and the `job` that it describes.

    The last of the record's `appointments` is the one that makes this site a successor.
    """

    record: JobRecord
    job: OwnedJob

    @classmethod
    def read(cls, packed: bytes, job: str, owner: str) -> RecordedJob:
        """Parse the output of `pack_job` into the job as the site `owner` would own it. Raises ValueError.

        The priority is capped at 0, because a site could otherwise have its successors' jobs evicted.
        """
        if len(packed) > MAX_JOB_BYTES:
            raise ValueError(f"a job of {len(packed)} bytes")
        try:
            sent = decode(packed, _SentJob)
            if sent.id != job:
                raise ValueError("the record of another job")
            constraints = sent.constraints
            if constraints.get("priority", 0) > 0:
                del constraints["priority"]
            info = None if sent.info is None else read_info(sent.info)
            listed, listed_by = (each[:NAME_CHARACTERS] for each in sent.listed)
            record = JobRecord(
                job,
                sent.model,
                sent.strategy,
                constraints,
                owner,
                info=info,
                alone=sent.alone,
                names=tuple(sent.names),
                revisions=sent.revisions,
                submitter=sent.submitter,
                granted=frozenset(sent.granted),
                submissions=sent.submissions,
                foreground=sent.foreground,
                keep_alive_s=sent.keep_alive_s,
                claimed_bytes=sent.claimed_bytes,
                quota_bytes=read_quota(sent.quota_bytes),
                successors=sent.successors,
                appointments=sent.appointments,
                counter=sent.counter,
                plan=None if sent.plan is None else Plan.from_dict(sent.plan),
                rings=tuple(ring.read() for ring in sent.rings),
                dials={(one, other): site for one, other, site in sent.dials},
                workload=sent.workload,
                work=sent.work,
                workers=sent.workers,
                report=sent.report,
                idempotency_keys=sent.asked[:MAX_IDEMPOTENCY_KEYS],
                offer=sent.weights,
                listed=listed,
                listed_by=listed_by,
                is_unloaded=sent.unloaded,
                term=sent.term,
                answered_in=sent.answered_in,
                fallbacks=sent.fallbacks,
            )
            recorded = record.job(is_deployed=True)
            if (info is None) == (not recorded.workload) or not recorded.sites:
                raise ValueError("a job that neither serves nor does anything else")
            check_job(recorded)
            return cls(record, recorded)
        except (KeyError, TypeError, AttributeError, IndexError, OverflowError) as error:
            raise ValueError(f"not the record of a job: {error!r}") from None
