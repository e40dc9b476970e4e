"""The record of a job that its successors keep: the submission, the rings, and the running requests. Pure.

A successor gets the requests only if it computes for the job (`mesh.daemon.owner.succession.replication`).

The owner sends deltas a few times a second, asynchronously to the clients' streams. So a successor's copy may lack the
last tokens. Those are recomputed, and come out the same.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import islice
from types import MappingProxyType
from typing import Any, Final, Protocol

from google.protobuf.message import DecodeError
from msgspec import Struct

from mesh.common.codec import decode, encode
from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.owner.crashes import Fallbacks
from mesh.daemon.owner.job import MAX_IDEMPOTENCY_KEYS, NAME_CHARACTERS, OwnedJob
from mesh.daemon.owner.job_record import (
    InfoDocument,
    JobRecord,
    Quota,
    RingRecord,
    check_job,
    info_document,
    quota_document,
    read_info,
    read_quota,
)
from mesh.daemon.owner.requests.affinity import MAX_HASHES, MAX_USER_CHARACTERS
from mesh.protocol.prefixes import HASH_BYTES, MAX_SENT
from mesh.sampling import SamplingParams
from mesh.weights.locate import shown
from mesh.wire.v1 import mesh_pb2, peer_pb2
from topology import Plan

#: The limits of a record: requests per job, bytes of a request message, and tokens of an answer. Requests beyond these
#: limits still resume if their client sends the tokens that it has received.
MAX_REQUESTS: Final = 256
MAX_REQUEST_BYTES: Final = 1 << 20
MAX_TOKENS: Final = 1 << 15
#: The bytes of new requests after which the others wait for the next delta. A successor takes 32 MiB at once.
DELTA_BYTES: Final = 8 << 20
#: The maximum size of a packed job, with its plan and program: another site sends it, and parsing blocks the daemon.
MAX_JOB_BYTES: Final = 8 << 20


class RecordedStream(Protocol):
    """The fields of a `RequestStream` that are replicated to a job's successors."""

    message: mesh_pb2.GenerateRequest
    user: str
    tokens: list[int]
    over: bool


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
    breaks: dict[str, tuple[int, int]]
    appointments: tuple[bytes, ...]
    weights: bytes
    foreground: dict[str, int]
    listed: tuple[str, str]
    fallbacks: Fallbacks
    rings: list[_SentRing]
    unloaded: bool
    term: int
    answered_in: dict[str, int]


def pack_job(job: OwnedJob, info: ModelInfo | None, appointment: bytes, weights: bytes = b"") -> bytes:
    """Serialise a job, without its requests, for a successor.

    `info` is the served model, if any, and `weights` the offer that identifies it (`SiteWeights.offer`). `appointment`
    is the signed statement that names the successors.
    """
    return pack_record(JobRecord.running(job, info), appointment, weights)


def pack_record(record: JobRecord, appointment: bytes, weights: bytes) -> bytes:
    """Serialise a record for another site. See `pack_job`."""
    sent = _SentJob(
        id=record.id,
        model=shown(record.model),
        strategy=record.strategy,
        constraints=record.constraints,
        unloaded=record.is_unloaded,
        term=record.term,
        answered_in=record.answered_in,
        names=list(record.names),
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
        breaks=dict(islice(record.breaks.items(), MAX_REQUESTS)),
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
                breaks=sent.breaks,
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


@dataclass
class _Sent:
    """What a successor has of one request."""

    stream: RecordedStream
    #: How many of its tokens; infinite if it is to get none.
    tokens: float
    ring: str = ""


class SuccessorCursor:
    """Tracks how much of a job's record one successor has been sent."""

    def __init__(self) -> None:
        self._job = b""
        self._sent: dict[str, _Sent] = {}

    def delta(
        self, job: bytes, streams: Iterable[RecordedStream], rings: Mapping[str, str] = MappingProxyType({})
    ) -> peer_pb2.JobRecord | None:
        """The changes to the job (`pack_job`) and its requests since the last call; None if there are none.

        `rings` has the id of the ring that runs each request.
        """
        record = peer_pb2.JobRecord(job=b"" if job == self._job else job)
        self._job = job
        live = {stream.message.request: stream for stream in streams if not stream.over and self._fits(stream)}
        # A client may ask again under the id of a request that has just ended. That is a new request.
        for request in [request for request, sent in self._sent.items() if live.get(request) is not sent.stream]:
            del self._sent[request]
            record.over.append(request)
        new_bytes = 0
        for request, stream in live.items():
            if is_new := request not in self._sent:
                if len(self._sent) >= MAX_REQUESTS or new_bytes >= DELTA_BYTES:
                    continue
                packed = stream.message.SerializeToString()
                new_bytes += len(packed)
                record.requests.add(id=request, user=stream.user, request=packed)
                self._sent[request] = _Sent(stream, math.inf if _is_scored(stream) else 0)
            sent = self._sent[request]
            if len(stream.tokens) > sent.tokens:
                entry = record.requests[-1] if is_new else record.requests.add(id=request)
                entry.tokens[:] = stream.tokens[int(sent.tokens) :]
                sent.tokens = len(stream.tokens)
            if (ring := rings.get(request, "")) and ring != sent.ring:
                sent.ring = record.requests.add(id=request).ring = ring
        return record if record.ByteSize() else None

    def has_sent(self, stream: RecordedStream) -> bool:
        """Whether the successor has this request."""
        return (sent := self._sent.get(stream.message.request)) is not None and sent.stream is stream

    def _fits(self, stream: RecordedStream) -> bool:
        """Whether a request fits into the record. One that was sent is not measured again: that serialises it."""
        if len(stream.tokens) > MAX_TOKENS:
            return False
        return self.has_sent(stream) or stream.message.ByteSize() <= MAX_REQUEST_BYTES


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
    #: The id of the ring that ran it; empty if the owner has not told.
    ring: str = ""


class RecordCopy:
    """A successor's copy of one job's replicated state: the job itself and its running requests."""

    def __init__(self) -> None:
        self.job = b""
        #: The latest prefixes that the job's rings have cached, so that a chat's next turn finds its ring.
        self.prefixes: deque[peer_pb2.CachedPrefix] = deque(maxlen=MAX_HASHES)
        self._requests: dict[str, RecordedRequest] = {}

    def apply(self, delta: peer_pb2.JobRecord) -> None:
        """Apply a delta from the owner. Raises ValueError if it is malformed or exceeds the limits."""
        if len(delta.job) > MAX_JOB_BYTES:
            raise ValueError(f"a job of {len(delta.job)} bytes")
        self.job = delta.job or self.job
        self.prefixes.extend(
            peer_pb2.CachedPrefix(
                user=each.user[:MAX_USER_CHARACTERS], prefix=each.prefix[:HASH_BYTES], ring=each.ring[:NAME_CHARACTERS]
            )
            for each in delta.prefixes[:MAX_SENT]
        )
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
            recorded.ring = entry.ring[:NAME_CHARACTERS] or recorded.ring

    def requests(self) -> Iterator[RecordedRequest]:
        """Yield the running requests, each with `message.received` advanced to the tokens that the owner had."""
        for recorded in self._requests.values():
            if len(recorded.tokens) > len(recorded.message.received):
                recorded.message.received[:] = recorded.tokens
            yield recorded
