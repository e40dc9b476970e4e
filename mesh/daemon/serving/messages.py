"""What a job's owner and its request servers tell each other. Pure.

The owner sends a `JobConfig` whenever it changes, and a server streams a `Report` whenever that does. Both are states,
not changes, so a lost message or a new owner costs nothing but the next message. Neither contains a user's text.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, NamedTuple

from msgspec import Meta, Struct

from mesh.common.codec import Finite, Natural
from mesh.daemon.jobs.model_document import InfoDocument
from mesh.daemon.jobs.rights import User
from mesh.daemon.serving.affinity import CachedPrefix
from mesh.daemon.serving.context_need import ContextNeed
from mesh.daemon.serving.pace import Pace, PaceFigures
from mesh.daemon.serving.pass_log import PassLog
from mesh.daemon.serving.timeline import Seconds
from mesh.errors import BY_CODE, MeshError
from mesh.protocol.job_states import JobState
from mesh.protocol.limits import MAX_TOKENS
from mesh.protocol.prefixes import MAX_SENT

#: The most requests that a ring admits at once. A worker caches no more sequences.
MAX_ADMITTED: Final = 256
#: The most requests of one job that a server holds. A further one gets PeerBusy.
MAX_REQUESTS: Final = 4096

_Name = Annotated[str, Meta(max_length=256)]
_Text = Annotated[str, Meta(max_length=4096)]
_Tokens = Annotated[int, Meta(ge=0, le=MAX_TOKENS)]
_Count = Annotated[int, Meta(ge=0, le=1 << 40)]
_Figure = bool | int | Finite | str
_Prefixes = Annotated[list[CachedPrefix], Meta(max_length=MAX_SENT)]


class Failure(Struct, frozen=True):
    """A MeshError in a message."""

    code: _Name
    message: _Text
    field: _Name = ""
    reason: _Name = ""
    retry_after_s: Natural = 0

    @classmethod
    def of(cls, error: MeshError) -> Failure:
        """Describe an error."""
        details = {name: value for name, value in vars(error).items() if name in _DETAILS}
        return cls(error.code, str(error), **details)

    def error(self) -> MeshError:
        """A new error of the same class."""
        error = BY_CODE.get(self.code, MeshError)(self.message)
        vars(error).update({name: getattr(self, name) for name in _DETAILS if hasattr(error, name)})
        return error


_DETAILS: Final = ("field", "reason", "retry_after_s")


# ---------------------------------------------------------------- from the owner


class RingLoad(Struct, frozen=True):
    """What other servers need to know of a ring to send it requests."""

    #: The names of the admitted requests, how many others wait, and how many of both have no result yet.
    running: Annotated[tuple[_Name, ...], Meta(max_length=MAX_ADMITTED)] = ()
    waiting: _Count = 0
    starting: _Count = 0
    #: The positions of KV cache that are reserved.
    reserved: _Count = 0
    #: The counter of the epoch that began the ring's prefix cache.
    cached_since: Natural = 0
    pace: Pace | None = None


class RingConfig(Struct, frozen=True):
    """A ring, and the `site` that serves its requests. Most fields are those of `RingState`."""

    id: _Name
    site: _Name
    state: JobState = JobState.PLANNING
    counter: Natural = 0
    #: A key of `JobConfig.plans`, now or earlier; empty without a plan.
    plan: _Name = ""
    #: Whether that is only the plan which the ring had before a restart, or would get with sleeping sites.
    is_expected: bool = False
    is_placed: bool = False
    is_failing_over: bool = False
    waiting: _Text = ""
    #: What it recovers from, in words for users.
    cause: _Text = ""
    #: Rises while weights load or workers compute without giving a token.
    progress: Natural = 0
    slowdown: Annotated[float, Meta(gt=0, le=1e9)] = 1.0
    #: The context of new requests while the ring waits to shrink; else 0.
    context_limit: Natural = 0
    #: Whether new requests wait in the queue, because the ring finishes its answers before it moves.
    is_finishing: bool = False
    load: RingLoad = RingLoad()


class JobDescription(Struct, frozen=True):
    """The parts of a job that seldom change."""

    model: _Text
    constraints: dict[str, Any]
    submitter: _Name
    granted: list[_Name]
    is_inherited: bool
    #: None until the owner has opened the model.
    info: InfoDocument | None
    #: See `SiteWeights.offer`. Empty unless the server has asked for it, or the owner had one.
    offer: bytes


class CountLoss(Struct, frozen=True, tag=True):
    """See `RequestManager.lost`."""

    ring: _Name
    reason: _Text
    cause: _Text
    is_blameless: bool
    is_external: bool


class Acquit(Struct, frozen=True, tag=True):
    """See `RequestManager.acquit`."""

    ring: _Name


class Remeasure(Struct, frozen=True, tag=True):
    """Forget a ring's pace, or its `passes`."""

    ring: _Name
    passes: bool


class Refuse(Struct, frozen=True, tag=True):
    """End the requests of some users."""

    users: list[User]
    failure: Failure


Command = CountLoss | Acquit | Remeasure | Refuse


class Resume(Struct, frozen=True, tag=True):
    """Begin the epoch `counter` of a ring: see `mesh.daemon.serving.resumption`."""

    ring: _Name
    counter: Natural
    #: Each worker's serialised `Held` messages.
    holdings: dict[str, list[bytes]]
    refused_counter: Natural
    answered_in: Natural
    #: How many requests come from the ring's former server, and the prefill that their KV caches save.
    awaited: _Count
    saved_s: Seconds


class Sample(Struct, frozen=True, tag=True):
    """Run the request of `mesh verify` on a ring, or the trial request of an update."""

    ring: _Name
    user: _Name
    is_trial: bool = False


class JobConfig(Struct, frozen=True):
    """A job as its servers need to know it. Most fields are those of `OwnedJob`."""

    #: Names the owner's connection to the server, within which the messages, commands and plans are numbered.
    session: _Name
    #: The lead first.
    rings: Annotated[tuple[RingConfig, ...], Meta(min_length=1, max_length=1024)]
    waiting: _Text = ""
    is_ready: bool = False
    is_asleep: bool = False
    context_may_grow: bool = False
    has_replaced_files: bool = False
    #: The tokens of a typical answer.
    answer_tokens: Annotated[float, Meta(ge=0, le=MAX_TOKENS)] = 1
    recovery_timeout_s: Annotated[float, Meta(ge=0)] = 0.0
    #: The error of a job that has ended, and that of one whose requests are not to wait.
    ended: Failure | None = None
    overdue: Failure | None = None
    #: Whether new requests wait, because another job may get this job's memory, and whether they are refused.
    holds_back: bool = False
    is_closing: bool = False
    #: Whether the owner needs this server no more.
    is_last: bool = False
    #: The answer to each of the server's `Report.asks` that has one.
    answers: dict[_Name, Failure | bool] = {}

    # The rest is sent until the server has confirmed it.

    description: JobDescription | None = None
    plans: dict[_Name, dict[str, Any]] = {}
    commands: list[tuple[Natural, Command]] = []
    prefixes: _Prefixes = []


class Configure(Struct, frozen=True):
    """One call to a server. It applies the `config` unless it has had a higher `number`, and then does the `task`."""

    number: Natural
    config: JobConfig
    task: Resume | Sample | None = None


# ---------------------------------------------------------------- from a server


class Grow(Struct, frozen=True, tag=True):
    """Asks for a longer context: see `ContextGrowth.for_request`."""

    user: User
    #: From the best down to the least.
    contexts: Annotated[list[_Tokens], Meta(min_length=1, max_length=8)]
    #: Whether an answer has filled its context, whether it goes on after a loss, and whether sites may be woken.
    is_answering: bool
    is_resumed: bool
    may_wake: bool


class MayHold(Struct, frozen=True, tag=True):
    """Asks whether the job may come to hold a `context`: see `WokenPlans.may_hold`."""

    context: _Tokens


class Charge(Struct, frozen=True, tag=True):
    """Counts a request and its `tokens` against its user's quota, for as long as it is reported."""

    user: User
    tokens: _Count


class Refresh(Struct, frozen=True, tag=True):
    """Asks only for the present configuration, which comes with every answer."""


Ask = Grow | MayHold | Charge | Refresh


class LiveRequest(NamedTuple):
    """An admitted request, in numbers of tokens."""

    name: _Name
    prompt_tokens: _Tokens
    tokens: _Tokens
    max_tokens: Natural
    #: Whether it runs in the present epoch, has had a token in that, and is a generation that goes on.
    is_started: bool
    is_decoding: bool
    is_resumable: bool
    is_finished: bool
    #: See `mesh.daemon.serving.quarantine`.
    breaks: _Count


class EndedRequest(Struct, frozen=True):
    """A request that has ended on a ring."""

    #: The site at which it entered the mesh.
    entry: _Name
    #: See `Request.report`.
    report: dict[_Name, _Figure | list[dict[_Name, _Figure]]]
    #: Whether it has its whole answer.
    is_complete: bool
    prompt_tokens: _Tokens
    cached_tokens: _Tokens
    answer_tokens: _Tokens
    recoveries: Annotated[int, Meta(ge=0, le=1000)]
    accepted_drafts: _Count
    missed_drafts: _Count

    def __post_init__(self) -> None:
        if not isinstance(self.report.get("decode_tokens_per_s", 0), int | float):
            raise ValueError("the speed is no number")


class Suspicion(NamedTuple):
    """A server's reason to end the epoch `counter`, and the `site` that it suspects."""

    counter: Natural
    site: _Name
    reason: _Text


class RingReport(Struct):
    """The requests of one ring at its server."""

    load: RingLoad = RingLoad()
    live: Annotated[list[LiveRequest], Meta(max_length=MAX_ADMITTED)] = []
    need: ContextNeed = ContextNeed()
    #: The last epoch that has given a result.
    answered_in: Natural = 0
    #: The last epoch whose break has made the quarantine end a request. Every later report has it, whichever is first.
    poisoned_in: Natural = 0
    #: The model's time in the pass that gave the epoch's first result.
    computed_s: Seconds = 0.0
    code_rms: Seconds = 0.0
    suspicion: Suspicion | None = None

    # The rest has happened since the last report.

    results: _Count = 0
    tokens: _Count = 0
    ended: Annotated[list[EndedRequest], Meta(max_length=2 * MAX_REQUESTS)] = []
    #: None without new tokens.
    passes: PassLog | None = None
    paces: PaceFigures | None = None


class Report(Struct):
    """A job's requests at one server."""

    number: Natural = 0
    #: The last command that the server has carried out.
    command: Natural = 0
    #: Whether it has loaded the tokenizer, or else why not.
    is_open: bool = False
    failure: Failure | None = None
    needs_offer: bool = False
    rings: dict[_Name, RingReport] = {}
    #: How many requests it holds that are not held back, and how many of them no ring is long enough for.
    calls: _Count = 0
    stranded: _Count = 0
    #: Their users, each with whether sites may be woken for it, and the sites at which they entered.
    users: Annotated[list[tuple[User, bool]], Meta(max_length=MAX_REQUESTS)] = []
    entries: Annotated[list[_Name], Meta(max_length=MAX_REQUESTS)] = []
    asks: Annotated[dict[_Name, Ask], Meta(max_length=2 * MAX_REQUESTS)] = {}
    uses_disk: bool = False

    # The rest has happened since the last report.

    #: The entry sites of the last new requests.
    arrivals: Annotated[list[_Name], Meta(max_length=64)] = []
    #: The requests that it has sent to other servers, less those that have come from others.
    in_transit: Annotated[int, Meta(ge=-(1 << 40), le=1 << 40)] = 0
    #: For each ring, how many requests that it had admitted at a former server have come here.
    resuming: Annotated[dict[_Name, _Count], Meta(max_length=1024)] = {}
    has_member_request: bool = False
    has_long_request: bool = False
    #: The tokens that the request of each former `Charge` has used.
    used: dict[_Name, _Count] = {}
    prefixes: _Prefixes = []


class Resumption(Struct, frozen=True):
    """The result of `Resume`."""

    #: Serialised `Resumed` messages: those of requests, and those of prefixes.
    requests: list[bytes]
    prefixes: list[bytes]
    #: The tokens of each text that goes on.
    lengths: Annotated[list[_Tokens], Meta(max_length=MAX_ADMITTED)]
    #: Whether requests start as soon as the first worker is connected.
    has_starts: bool


class SampleRun(Struct, frozen=True):
    """The result of `Sample`: the request's name, and the tokens of its prompt and of its answer."""

    name: _Name
    prompt: list[Natural]
    tokens: list[Natural]
    is_generation: bool


class Reply(Struct, frozen=True):
    """The reply to `Configure`."""

    report: Report
    resumption: Resumption | None = None
    sample: SampleRun | None = None
