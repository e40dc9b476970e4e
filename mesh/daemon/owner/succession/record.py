"""The record of a job that its successors keep: the submission, the plan, and the running requests. Pure.

The owner sends deltas a few times a second, asynchronously to the clients' streams. So a successor's copy may lack the
last tokens. Those are recomputed, and come out the same.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path
from typing import Annotated, Any, Final, Protocol

from google.protobuf.message import DecodeError
from msgspec import Meta, Struct

from mesh.common.codec import decode, encode
from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.jobs.rights import Rights
from mesh.daemon.owner.job import MAX_IDEMPOTENCY_KEYS, MAX_KEEP_ALIVE_S, MAX_NAMES, NAME_CHARACTERS, OwnedJob
from mesh.daemon.owner.workload_job import WorkloadJob
from mesh.gossip.config import MAX_COUNTER
from mesh.protocol.job_states import JobState
from mesh.sampling import SamplingParams
from mesh.weights.locate import shown
from mesh.wire.v1 import mesh_pb2, peer_pb2
from topology import Constraints, Plan
from topology.model import ModelSpec

#: The limits of a record: requests per job, bytes of a request message, and tokens of an answer. Requests beyond these
#: limits still resume if their client sends the tokens that it has received.
MAX_REQUESTS: Final = 256
MAX_REQUEST_BYTES: Final = 1 << 20
MAX_TOKENS: Final = 1 << 15
#: The bytes of new requests after which the others wait for the next delta. A successor takes 32 MiB at once.
DELTA_BYTES: Final = 8 << 20
#: The maximum size of a packed job, with its plan and program: another site sends it, and parsing blocks the daemon.
MAX_JOB_BYTES: Final = 8 << 20
#: The maximum memory of one device, the same bound as in gossip.
MAX_BYTES: Final = 1 << 46
#: A larger quota is recorded as this, which msgpack can carry.
_MAX_QUOTA_BYTES: Final = 1 << 62


class RecordedStream(Protocol):
    """The fields of a `RequestStream` that are replicated to a job's successors."""

    message: mesh_pb2.GenerateRequest
    user: str
    tokens: list[int]
    over: bool


#: None stands for no limit.
Quota = Annotated[int, Meta(ge=0, le=_MAX_QUOTA_BYTES)] | None


class InfoDocument(Struct):
    """A `ModelInfo` without its local paths."""

    spec: dict[str, Any]
    eos: list[int]
    content: str
    draft: InfoDocument | None
    named: str


class _SentJob(Struct, kw_only=True):
    """A job as its successors get it. Most fields are those of `OwnedJob` and its `Rights`."""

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
    quota_bytes: Quota = 0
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
    breaks: dict[str, tuple[int, int]]
    appointments: tuple[bytes, ...]
    weights: bytes
    foreground: dict[str, int]
    listed: tuple[str, str]


def pack_job(job: OwnedJob, info: ModelInfo | None, appointment: bytes, weights: bytes = b"") -> bytes:
    """Serialise a job, without its requests, for a successor.

    `info` is the served model, if any, and `weights` the offer that identifies it (`SiteWeights.offer`). `appointment`
    is the signed statement that names the successors.
    """
    sent = _SentJob(
        id=job.id,
        model=shown(job.model),
        strategy=job.strategy,
        constraints=job.constraints,
        names=job.names,
        alone=job.alone,
        submitter=job.rights.submitter,
        granted=sorted(job.rights.granted),
        submissions=dict(job.rights.submissions),
        keep_alive_s=job.keep_alive_s,
        claimed_bytes=job.claimed_bytes,
        quota_bytes=quota_document(job.quota_bytes),
        counter=job.counter,
        plan=None if job.plan is None else _with_owners_mirrors(job, job.plan).to_dict(),
        dials=[(*pair, site) for pair, site in job.dials.items()],
        successors=job.successors.sites,
        info=None if info is None else info_document(info),
        workload=job.workload,
        work=job.work if isinstance(job, WorkloadJob) else b"",
        workers=job.workers if isinstance(job, WorkloadJob) else {},
        report=job.report if isinstance(job, WorkloadJob) else {},
        asked=job.idempotency_keys,
        breaks=dict(islice(job.breaks.items(), MAX_REQUESTS)),
        appointments=(*job.ownership.appointments, appointment),
        weights=weights,
        foreground=dict(job.rights.foreground),
        listed=(job.listed, job.listed_by),
    )
    return encode(sent)


def _with_owners_mirrors(job: OwnedJob, plan: Plan) -> Plan:
    """The plan with the automatic mirrors of the stages at the owner's site, which a successor promotes."""
    added = job.standbys.with_mirrors(plan, ready=True).standbys[len(plan.standbys) :]
    own = tuple(standby for standby in added if plan.ring[standby.stage] == job.owner)
    return replace(plan, standbys=(*plan.standbys, *own))


def info_document(info: ModelInfo) -> InfoDocument:
    """Describe a model without its local paths, for a successor or the disk."""
    draft = None if info.draft is None else info_document(info.draft)
    return InfoDocument(
        info.spec.to_dict(), sorted(info.eos), info.content, draft, shown(info.named) if info.named else ""
    )


def read_info(document: InfoDocument) -> ModelInfo:
    """The inverse of `info_document`. The result has no local paths: `SiteWeights.adopt` finds those."""
    draft = None if document.draft is None else read_info(document.draft)
    spec, eos = ModelSpec.from_dict(document.spec), frozenset(document.eos)
    return ModelInfo(spec, Path(), eos, content=document.content, draft=draft, named=document.named)


@dataclass(frozen=True)
class RecordedJob:
    """A successor's copy of a job, as its owner last sent it.

    The last of the `appointments` is the one that makes this site a successor.
    """

    job: OwnedJob
    info: ModelInfo | None
    successors: tuple[str, ...]
    appointments: tuple[bytes, ...]
    weights: bytes

    @classmethod
    def read(cls, packed: bytes, job: str, owner: str) -> RecordedJob:
        """Parse the output of `pack_job` into the job as the site `owner` would own it. Raises ValueError.

        The priority is capped at 0, because a site could otherwise have its successors' jobs evicted.
        """
        try:
            sent = decode(packed, _SentJob)
            if sent.id != job:
                raise ValueError("the record of another job")
            constraints = sent.constraints
            if constraints.get("priority", 0) > 0:
                del constraints["priority"]
            info = None if sent.info is None else read_info(sent.info)
            rights = Rights(
                sent.submitter, set(sent.granted), Counter(sent.submissions), foreground=Counter(sent.foreground)
            )
            listed, listed_by = (each[:NAME_CHARACTERS] for each in sent.listed)
            recorded = (WorkloadJob if sent.workload else OwnedJob)(
                job,
                sent.model,
                sent.strategy,
                constraints,
                owner,
                content="" if info is None else info.content,
                alone=sent.alone,
                names=sent.names,
                rights=rights,
                keep_alive_s=sent.keep_alive_s,
                claimed_bytes=sent.claimed_bytes,
                quota_bytes=read_quota(sent.quota_bytes),
                state=JobState.RECOVERING,
                counter=sent.counter,
                plan=None if sent.plan is None else Plan.from_dict(sent.plan),
                dials={(one, other): site for one, other, site in sent.dials},
                workload=sent.workload,
                idempotency_keys=sent.asked[:MAX_IDEMPOTENCY_KEYS],
                breaks=sent.breaks,
                offer=sent.weights,
                listed=listed,
                listed_by=listed_by,
            )
            if isinstance(recorded, WorkloadJob):
                recorded.work, recorded.workers, recorded.report = sent.work, sent.workers, sent.report
            if (info is None) == (not recorded.workload) or not recorded.sites:
                raise ValueError("a job that neither serves nor does anything else")
            check_job(recorded)
            return cls(recorded, info, sent.successors, sent.appointments, sent.weights)
        except (KeyError, TypeError, AttributeError, IndexError, OverflowError) as error:
            raise ValueError(f"not the record of a job: {error!r}") from None


def check_job(job: OwnedJob) -> None:
    """Raise ValueError if a received job has out-of-bounds values, before this site plans by it and publishes it."""
    Constraints.parse(job.constraints)
    if len(job.names) > MAX_NAMES or any(len(name) > NAME_CHARACTERS for name in job.names):
        raise ValueError("a job with more names, or longer ones, than it can have")
    if not (0 <= job.counter < MAX_COUNTER and all(0 <= size <= MAX_BYTES for size in job.held_bytes.values())):
        raise ValueError("a job with an epoch or with memory that cannot be")
    if not 0 <= job.keep_alive_s <= MAX_KEEP_ALIVE_S:
        raise ValueError(f"a job cannot stay for {job.keep_alive_s} s without requests")


def quota_document(quota_bytes: float) -> Quota:
    """Convert `OwnedJob.quota_bytes` to a record's value, which is None for no limit."""
    return None if math.isinf(quota_bytes) else min(int(quota_bytes), _MAX_QUOTA_BYTES)


def read_quota(value: Quota) -> float:
    """The inverse of `quota_document`."""
    return math.inf if value is None else float(value)


class SuccessorCursor:
    """Tracks how much of a job's record one successor has been sent."""

    def __init__(self) -> None:
        self._job = b""
        self._tokens: dict[str, float] = {}

    def delta(self, job: bytes, streams: Iterable[RecordedStream]) -> peer_pb2.JobRecord | None:
        """The changes to the job (`pack_job`) and its requests since the last call; None if there are none."""
        record = peer_pb2.JobRecord(job=b"" if job == self._job else job)
        self._job = job
        live = {stream.message.request: stream for stream in streams if not stream.over and _fits_record(stream)}
        for request in self._tokens.keys() - live.keys():
            del self._tokens[request]
            record.over.append(request)
        new_bytes = 0
        for request, stream in live.items():
            known = self._tokens.get(request)
            if known is None:
                if len(self._tokens) >= MAX_REQUESTS or new_bytes >= DELTA_BYTES:
                    continue
                packed = stream.message.SerializeToString()
                new_bytes += len(packed)
                record.requests.add(id=request, user=stream.user, request=packed)
                known = math.inf if _is_scored(stream) else 0
            if len(stream.tokens) > known:
                entry = record.requests[-1] if request not in self._tokens else record.requests.add(id=request)
                entry.tokens[:] = stream.tokens[int(known) :]
                known = len(stream.tokens)
            self._tokens[request] = known
        return record if record.ByteSize() else None


def _fits_record(stream: RecordedStream) -> bool:
    return len(stream.tokens) <= MAX_TOKENS and stream.message.ByteSize() <= MAX_REQUEST_BYTES


def _is_scored(stream: RecordedStream) -> bool:
    """Whether a request asks for log probabilities.

    A successor recomputes such a request's answer, because log probabilities are not replicated.
    """
    sampling = SamplingParams.unpack(stream.message.sampling)
    return max(sampling.logprobs, sampling.prompt_logprobs) >= 0


@dataclass
class RecordedRequest:
    """A successor's copy of a running request, with the tokens that the job's owner had generated for it."""

    user: str
    message: mesh_pb2.GenerateRequest
    tokens: list[int] = field(default_factory=list)


class JobRecord:
    """A successor's copy of one job's replicated state: the job itself and its running requests."""

    def __init__(self) -> None:
        self.job = b""
        self._requests: dict[str, RecordedRequest] = {}

    def apply(self, delta: peer_pb2.JobRecord) -> None:
        """Apply a delta from the owner. Raises ValueError if it is malformed or exceeds the limits."""
        if len(delta.job) > MAX_JOB_BYTES:
            raise ValueError(f"a job of {len(delta.job)} bytes")
        self.job = delta.job or self.job
        for request in delta.over:
            self._requests.pop(request, None)
        for entry in delta.requests:
            recorded = self._requests.get(entry.id)
            if recorded is None:
                if len(self._requests) >= MAX_REQUESTS or len(entry.request) > MAX_REQUEST_BYTES:
                    raise ValueError("more requests, or longer ones, than a record has")
                try:
                    message = mesh_pb2.GenerateRequest.FromString(entry.request)
                except DecodeError as error:
                    raise ValueError(f"no request: {error}") from None
                recorded = self._requests[entry.id] = RecordedRequest(entry.user, message)
            if len(recorded.tokens) + len(entry.tokens) > 2 * MAX_TOKENS:
                raise ValueError("more tokens than a record has")
            recorded.tokens += entry.tokens

    def requests(self) -> Iterator[RecordedRequest]:
        """Yield the running requests, each with `message.received` advanced to the tokens that the owner had."""
        for recorded in self._requests.values():
            if len(recorded.tokens) > len(recorded.message.received):
                recorded.message.received[:] = recorded.tokens
            yield recorded
