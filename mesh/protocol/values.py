"""A peer's replies as plain values: a job's status, a chunk of a stream, a finished generation."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any, Final, cast

from mesh.errors import BY_CODE, JobCancelled, JobFailed, MeshError
from mesh.protocol.documents import (
    CrashFallback,
    GenerationDict,
    JobStatusDict,
    LoadingStep,
    PassTimings,
    RecoveryReport,
    RevisionReport,
    RingReport,
    ShortfallReport,
    StandbyReport,
    SurvivalReport,
    Timings,
)
from mesh.protocol.job_states import ASLEEP, JobState, shown_condition
from mesh.wire.v1 import mesh_pb2 as pb

if TYPE_CHECKING:
    from topology.plan import Plan
    from topology.snapshot import Snapshot

#: How much of its text a generation shows at a prompt.
_SHOWN_CHARACTERS: Final = 60


@dataclass(frozen=True, slots=True)
class JobStatus:
    """A snapshot of a job's status."""

    #: The job's id, which is unique in the mesh.
    id: str
    #: The model's name as submitted.
    model: str
    #: One of fetching, planning, loading, ready, recovering, finished, failed or cancelled.
    state: str
    #: The site whose peer coordinates the job.
    owner: str
    #: Rises with every recovery.
    epoch: int
    #: How many of the `total_bytes` of weights are loaded. A weight counts partly once it has reached its site.
    loaded_bytes: int
    total_bytes: int
    #: A one-line message; empty unless the job failed.
    error: str
    #: The error's `MeshError.code`; empty unless the job failed.
    error_code: str
    #: The plan's JSON document; None until there is a plan.
    plan_document: dict[str, Any] | None = field(repr=False)
    #: Whether a submission was answered with this job, which already existed.
    shared: bool = False
    #: While loading: the byte counts refer to files that are being hashed, to check that they match the owner's.
    verifying: bool = False
    #: The user who submitted the job.
    submitter: str = ""
    #: The other users who may use the job.
    granted: tuple[str, ...] = ()
    #: The job's aliases, beside its model's name.
    names: tuple[str, ...] = ()
    #: The last recoveries, the oldest first.
    recoveries: tuple[RecoveryReport, ...] = ()
    #: What the job lacks, such as memory or sites. The job continues once that is available.
    waiting_for: str = ""
    #: The sites that take the job over if its owner is lost.
    successors: tuple[str, ...] = ()
    #: If no submission holds the job any more, it ends after this long without requests. 0 for other jobs.
    keep_alive_s: float = 0.0
    #: What the job runs if it serves no model: "training".
    workload: str = ""
    #: The progress of the `workload`, which `TrainingProgress.of` reads.
    report: dict[str, Any] = field(default_factory=dict)
    #: The standbys that are ready to take over a lost shard at once, by `site/device`.
    standing_by: tuple[str, ...] = ()
    #: The steps under way. A job that is ready may have transfers too.
    progress: tuple[LoadingStep, ...] = ()
    #: The cause of the recovery under way.
    recovering_from: str = ""
    #: Where the job has workers, if it is listed by a peer that is not its owner, and so without its plan.
    sites: tuple[str, ...] = ()
    #: The names of the LoRA adapters that its requests may choose, once it has a plan.
    adapters: tuple[str, ...] = ()
    #: What the job does without because its workers crashed repeatedly: each `suspect`, with the `cause`.
    fallbacks: tuple[CrashFallback, ...] = ()
    #: The `condition`, if the job's owner told one.
    told_condition: str = field(default="", repr=False)
    #: Whether requests grow its context, because it was given none. False in another peer's list of jobs.
    context_may_grow: bool = False
    #: What the loss of a site would cost. Empty if that is unknown.
    survival: SurvivalReport = field(default_factory=SurvivalReport)
    #: Each ring that the job has or should have, with its workers as their sites report them. The oldest is first.
    rings: tuple[RingReport, ...] = ()
    #: Likewise its standbys and automatic mirrors.
    standbys: tuple[StandbyReport, ...] = ()
    #: What it lacks: a ring, a standby, its goal or its owner.
    shortfalls: tuple[ShortfallReport, ...] = ()
    #: If this is only the last word of a lost owner: when that was lost, in seconds since 1970. Otherwise None.
    as_of: float | None = None
    #: Its revision of each service that it serves or has served, those that it has lost last.
    revisions: tuple[RevisionReport, ...] = ()

    @property
    def service(self) -> str:
        """The name of its first service; empty if it has none."""
        return self.revisions[0]["name"] if self.revisions else ""

    @property
    def revision(self) -> int:
        """The number of its revision of that service; 0 if it has none."""
        return self.revisions[0]["number"] if self.revisions else 0

    @property
    def condition(self) -> str:
        """The state as views show it: recovering may be waiting, moving or loading, and ready asleep or degraded."""
        is_told = self.state == JobState.RECOVERING or self.told_condition == ASLEEP
        return shown_condition((is_told and self.told_condition) or self.state, self.shortfalls)

    @property
    def plan(self) -> Plan | None:
        """The plan, None until the job is planned."""
        return None if self.plan_document is None else plan_from(self.plan_document)

    @property
    def position(self) -> object:
        """An opaque value that changes whenever the job makes progress towards being ready."""
        return self.state, self.epoch, self.loaded_bytes, self.progress

    @property
    def failure(self) -> MeshError | None:
        """The exception that describes a failed or cancelled job, as `wait` raises it; None in any other state."""
        if self.state == JobState.FAILED:
            return BY_CODE.get(self.error_code, JobFailed)(self.error or f"job {self.id} failed")
        if self.state == JobState.CANCELLED:
            return JobCancelled(f"job {self.id} was cancelled")
        return None

    def to_dict(self) -> JobStatusDict:
        """Convert the status for JSON.

        Returns:
            The fields and the `condition`, with the plan under `plan`, as `mesh ps --json` prints them.
        """
        document = asdict(self)
        document["plan"] = document.pop("plan_document")
        del document["told_condition"], document["context_may_grow"]
        document |= {"condition": self.condition, "service": self.service, "revision": self.revision}
        return cast(JobStatusDict, document)

    @classmethod
    def from_wire(cls, message: pb.JobStatus) -> JobStatus:
        """Read a peer's reply.

        Args:
            message: The protobuf message.

        Returns:
            The status.

        Raises:
            MeshError: A document in the message is not JSON.
        """
        observed = document_from(message.observed_json) if message.observed_json else {}
        return cls(
            id=message.job,
            model=message.model,
            state=message.state,
            owner=message.owner,
            epoch=message.epoch,
            loaded_bytes=message.loaded_bytes,
            total_bytes=message.total_bytes,
            error=message.error,
            error_code=message.error_code,
            plan_document=document_from(message.plan_json) if message.plan_json else None,
            shared=message.shared,
            verifying=message.verifying,
            submitter=message.submitter,
            granted=tuple(message.granted),
            names=tuple(message.names),
            recoveries=_list_from(message.recoveries_json),
            fallbacks=_list_from(message.fallbacks_json),
            waiting_for=message.waiting_for,
            told_condition=message.condition,
            context_may_grow=message.context_may_grow,
            successors=tuple(message.successors),
            keep_alive_s=message.keep_alive_s,
            workload=message.workload,
            report=document_from(message.report_json) if message.report_json else {},
            survival=cast(SurvivalReport, document_from(message.survival_json)) if message.survival_json else {},
            standing_by=tuple(message.standing_by),
            recovering_from=message.recovering_from,
            sites=tuple(message.sites),
            adapters=tuple(message.adapters),
            progress=tuple(_loading_steps(message)),
            rings=tuple(observed.get("rings", ())),
            standbys=tuple(observed.get("standbys", ())),
            shortfalls=tuple(observed.get("shortfalls", ())),
            as_of=observed.get("as_of"),
            revisions=_list_from(message.revisions_json),
        )


def _loading_steps(message: pb.JobStatus) -> Iterator[LoadingStep]:
    for sent in message.progress:
        step = LoadingStep(site=sent.site, step=sent.step, done_bytes=sent.done_bytes, total_bytes=sent.total_bytes)
        if sent.left_s:
            step["left_s"] = round(sent.left_s, 1)
        yield step


#: A token and its log probability, followed by the most probable tokens at that position with theirs.
Logprobs = list[tuple[str, float]]


@dataclass(frozen=True, slots=True)
class Chunk:
    """One piece of a streamed generation."""

    #: May be empty while a character is incomplete.
    text: str
    #: May hold several tokens.
    token_ids: list[int]
    #: With the option `timings`, the times of its pass through the ring. Empty for further tokens of the same pass.
    timings: PassTimings = field(default_factory=PassTimings)
    #: As in `Generation`.
    logprobs: list[Logprobs] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Generation:
    """The result of a generation request."""

    #: The answer, without the prompt.
    text: str
    #: The tokens of the answer.
    token_ids: list[int]
    #: "stop" or "length"; empty if the stream was not read to its end.
    finish_reason: str
    #: Where the time went.
    timings: Timings
    #: The length of the prompt, in tokens.
    prompt_tokens: int
    #: Gives another generation the same random numbers.
    seed: int
    #: The job's context length if "length" means that the context is full rather than `max_tokens` reached; else 0.
    full_context: int = 0
    #: With the option `logprobs`: one entry for every generated token.
    logprobs: list[Logprobs] = field(default_factory=list)
    #: With the option `prompt_logprobs`: one entry for every prompt token, empty for the first.
    prompt_logprobs: list[Logprobs] = field(default_factory=list)

    def to_dict(self) -> GenerationDict:
        """Convert the generation for JSON.

        Returns:
            The fields by their names, as `mesh generate --json` prints them.
        """
        return cast(GenerationDict, asdict(self))

    def __repr__(self) -> str:
        text = self.text if len(self.text) <= _SHOWN_CHARACTERS else self.text[:_SHOWN_CHARACTERS] + "..."
        facts = ["1 token" if len(self.token_ids) == 1 else f"{len(self.token_ids)} tokens"]
        if tokens_per_s := self.timings.get("decode_tokens_per_s"):
            facts.append(f"{tokens_per_s:.1f} tokens/s")
        facts.append(f"ended by {self.finish_reason}" if self.finish_reason else "unfinished")
        return f"<Generation {text!r}: {', '.join(facts)}>"


@dataclass(slots=True)
class Collected:
    """Accumulates the events of one response stream, in order, into a `Generation`."""

    seed: int
    text: list[str] = field(default_factory=list)
    token_ids: list[int] = field(default_factory=list)
    finish_reason: str = ""
    timings: Timings = field(default_factory=Timings)
    prompt_tokens: int = 0
    full_context: int = 0
    logprobs: list[Logprobs] = field(default_factory=list)
    prompt_logprobs: list[Logprobs] = field(default_factory=list)
    #: The results of a pooling request, by the index of their input.
    outputs: dict[int, pb.PooledOutput] = field(default_factory=dict)
    #: If the prompt has opened the model's reasoning, the mark that ends it.
    reasoning_end: str = ""

    def add(self, event: pb.GenerateEvent) -> Chunk | None:
        """Accumulate `event` and return its chunk; None if the event has neither text nor tokens."""
        if event.HasField("output"):
            self.outputs[event.output.index] = event.output
        self.prompt_tokens = event.prompt_tokens or self.prompt_tokens
        if event.reasoning:
            self.reasoning_end = event.reasoning_end or "</think>"
        if event.timings_json:
            self.timings = cast(Timings, document_from(event.timings_json))
        self.finish_reason = event.finish_reason or self.finish_reason
        self.full_context = event.full_context or self.full_context
        self.prompt_logprobs += [_logprobs(each.tokens) for each in event.prompt_logprobs]
        ids = list(event.token_ids)
        if not ids and not event.text:
            return None
        self.token_ids += ids
        self.text.append(event.text)
        logprobs = [_logprobs(event.logprobs)] if event.logprobs else []
        self.logprobs += logprobs
        timings = cast(PassTimings, document_from(event.turn_json) if event.turn_json else {})
        return Chunk(text=event.text, token_ids=ids, timings=timings, logprobs=logprobs)

    def generation(self) -> Generation:
        """Build a `Generation` from the text and tokens received so far."""
        return Generation(
            text="".join(self.text),
            token_ids=list(self.token_ids),
            finish_reason=self.finish_reason,
            timings=self.timings,
            prompt_tokens=self.prompt_tokens,
            seed=self.seed,
            full_context=self.full_context,
            logprobs=list(self.logprobs),
            prompt_logprobs=list(self.prompt_logprobs),
        )


def _logprobs(tokens: Iterable[pb.Logprob]) -> Logprobs:
    return [(each.text, each.logprob) for each in tokens if not math.isnan(each.logprob)]


def document_from(text: str) -> dict[str, Any]:
    """Parse a JSON object that a peer sent. Raises MeshError for anything else."""
    try:
        document = json.loads(text)
    except ValueError:
        document = None
    if not isinstance(document, dict):
        raise MeshError(f"the peer sent a document that is not a JSON object: {text[:60]!r}")
    return document


def _list_from(text: str) -> tuple[Any, ...]:
    """Parse a JSON list of objects that a peer sent; empty input gives none. Raises MeshError for invalid JSON."""
    return tuple(document_from(f'{{"list": {text}}}')["list"]) if text else ()


def plan_from(document: Mapping[str, Any]) -> Plan:
    """Parse a `Plan` that a peer sent. Raises MeshError if it is invalid, as from a peer of another version."""
    from topology.plan import Plan

    try:
        return Plan.from_dict(document)
    except (KeyError, TypeError, IndexError) as error:
        raise MeshError(f"the peer sent a plan this version cannot read: {error!r}") from None


def snapshot_from(document: dict[str, Any]) -> Snapshot:
    """Parse a `Snapshot` that a peer sent. Raises MeshError if it is invalid, as from a peer of another version."""
    from topology.snapshot import Snapshot

    try:
        return Snapshot.from_dict(document)
    except (KeyError, TypeError, AttributeError) as error:
        raise MeshError(f"the peer sent a topology this version cannot read: {error!r}") from None
