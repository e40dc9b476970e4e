"""The messages between a daemon and its worker, sent over the worker's stdin and stdout. Pure.

Every command carries an `id` and gets exactly one `CommandReply` with that id. `mesh.protocol.serialization` encodes
the messages. The messages between workers are in `mesh.worker.ring.frames`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, ClassVar, NamedTuple

from mesh.errors import BY_CODE, MeshError, RequestError, WorkerError
from mesh.protocol.images import PromptImage
from mesh.protocol.work import TimedSteps
from transport.place import BindAddress

#: A job's totally ordered (counter, owner) pair.
Epoch = tuple[int, str]

#: The prefix of stderr lines that a worker writes for its daemon's log. Other lines there come from libraries.
LOG_PREFIX = "worker: "
#: The roles of neighbours that connect while the ring is serving: see `Neighbour`.
BACKGROUND_ROLES = frozenset(("shadow", "prefiller", "spare", "growth", "inputs"))


class ProtocolError(WorkerError):
    """A malformed message arrived: a length, a type or a name is wrong.

    `neighbour` names the channel that the message came over, if known.
    """

    def __init__(self, *message: object, neighbour: str = "") -> None:
        super().__init__(*message)
        self.neighbour = neighbour


@dataclass(frozen=True, slots=True)
class Neighbour:
    """The description of one channel that a worker is to open to another worker."""

    #: "next" or "previous": the adjacent stage. "shard": the shard `rank` of the same stage.
    #: "shadow": a hot standby that mirrors the stage `rank` (`mesh.worker.ring.mirror`).
    #: "prefiller": the first stage's prefiller (`mesh.worker.ring.prefiller`), to which that stage is "previous".
    #: "spare": a standby that becomes adjacent to this stage if it takes over; also this stage as that standby sees it.
    #: During a layer migration (`mesh.worker.ring.migration`), "growth" receives the hidden states that this stage will
    #: send in the next epoch, and "inputs" is their sender.
    role: str
    rank: int
    name: str
    backend: str
    #: Empty if the neighbour connects to this worker.
    address: bytes
    #: 32 bytes. Frames are encrypted if `seal` is true.
    key: bytes
    #: The channel's name.
    hello: bytes
    seal: bool = True
    #: Emulated one-way latency; 0 outside drills.
    delay_s: float = 0.0
    #: Whether the neighbour is a worker of the same peer, and so on this host.
    beside: bool = False
    #: Whether the channel of that name is still open from an earlier epoch.
    open: bool = False


@dataclass(frozen=True, slots=True)
class WorkerRequest:
    """A generation request to start or resume, as the first stage receives it."""

    request: str
    #: The prompt and all tokens generated so far. The next token has index `len(tokens) - prompt_tokens`.
    tokens: tuple[int, ...]
    prompt_tokens: int
    #: Counted from the end of the prompt.
    max_tokens: int
    #: A packed `mesh.sampling.SamplingParams`.
    sampling: bytes = b""
    #: The end-of-sequence ids; empty to ignore them.
    stop_tokens: tuple[int, ...] = ()
    #: Requests of different users share no cached prefixes.
    user: str = ""
    #: Waiting requests are admitted by highest priority, then by the `user` who has the least running.
    priority: int = 0
    #: Disables speculative decoding.
    undrafted: bool = False
    #: The images of the prompt, in order.
    images: tuple[PromptImage, ...] = ()
    #: The secret from which the keys of the disk tier are derived (`mesh.daemon.serving.cache_keys`), or empty.
    cache_key: bytes = field(default=b"", repr=False, compare=False)

    @property
    def index(self) -> int:
        """The index of the next token to sample."""
        return len(self.tokens) - self.prompt_tokens


class CachedRequest(NamedTuple):
    """The state of a request that a shard has cached from an earlier epoch."""

    request: str
    #: The request's sequence id in the ring.
    seq_id: int
    #: The number of positions in the KV cache.
    positions: int
    #: The draft tokens at the last cached positions. They may have been rejected since.
    drafted: tuple[int, ...] = ()
    #: For how many leading positions the shard also has the hidden states that it sent on.
    outputs: int = 0
    #: The counter of the last epoch in which the shard was connected. A standby may have missed an epoch, and so the
    #: tokens since.
    epoch: int = 0
    #: Whether the stage has taken over layers that have none of this cached.
    partial: bool = False


class ResumeRequest(NamedTuple):
    """A request that resumes from cached state in a new epoch: stage i computes from position `starts[i]` on.

    Some layers of stage i have the first `partial[i]` positions cached, and its other layers recompute them.
    """

    request: str
    seq_id: int
    starts: tuple[int, ...]
    partial: tuple[int, ...] = ()


# --- commands: daemon to worker -----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Prepare:
    """Command: load the shard in `assignment` (`Assignment.to_dict`), reusing loaded weights, and listen on `backends`.

    Reply: {"addresses": {backend: bytes}, "weight_bytes": int, "held": [CachedRequest], "channels": [bytes]}. Progress
    events carry the same id. KV caches are kept if the shard is unchanged. `channels` names the channels to other
    stages that are still open from earlier epochs.

    With `grows` the worker keeps serving the current epoch while it loads the missing layers
    (`mesh.worker.ring.migration`), and replies when the next epoch may begin.
    """

    name: ClassVar[str] = "prepare"
    id: int
    epoch: Epoch
    assignment: dict[str, Any]
    backends: tuple[str, ...]
    place: BindAddress
    grows: bool = False


@dataclass(frozen=True, slots=True)
class Connect:
    """Command: open the channels. The reply comes when every neighbour has answered, or an error after `timeout_s`.

    Of earlier epochs' requests, only those in `resumed` stay cached. For a channel between a stage and its standby, the
    stage is sent what the standby keeps.
    """

    name: ClassVar[str] = "connect"
    id: int
    epoch: Epoch
    neighbours: tuple[Neighbour, ...]
    timeout_s: float
    resumed: tuple[ResumeRequest, ...] = ()


@dataclass(frozen=True, slots=True)
class StartGeneration:
    """Command: start or resume a request, at rank 0 of the first stage. The reply confirms that it was accepted."""

    name: ClassVar[str] = "start"
    id: int
    epoch: Epoch
    request: WorkerRequest


@dataclass(frozen=True, slots=True)
class StopGeneration:
    """Command: end a request early, at rank 0 of the first stage. A request that has already ended is no error."""

    name: ClassVar[str] = "stop"
    id: int
    epoch: Epoch
    request: str


@dataclass(frozen=True, slots=True)
class GiveSample:
    """Command: return the first `rows` rows that this stage computed for the request of `mesh verify`.

    Reply: {"rows": bytes}. See `mesh.worker.checks.recorder`.
    """

    name: ClassVar[str] = "give_sample"
    id: int
    epoch: Epoch
    request: str
    rows: int


@dataclass(frozen=True, slots=True)
class Recompute:
    """Command: compute the stage in `assignment` for a packed `StageSample`, in a worker that does nothing else.

    Reply: {"distance": float, "tolerance": float}. Progress events carry the same id.
    """

    name: ClassVar[str] = "recompute"
    id: int
    epoch: Epoch
    assignment: dict[str, Any]
    sample: bytes


@dataclass(frozen=True, slots=True)
class TimeDevice:
    """Command: time decode steps through synthetic weights for `seconds`, in a worker that does nothing else.

    `format` is one of llama.cpp's, or empty for PyTorch in float32. The device is named as in an assignment.
    Reply: {"layers": int, "size_bytes": int, "step_s": float}.
    """

    name: ClassVar[str] = "time_device"
    id: int
    epoch: Epoch
    device: str
    ggml_device: str
    threads: int
    format: str
    free_bytes: int
    seconds: float


@dataclass(frozen=True, slots=True)
class Adopt:
    """Command: continue training from the state file `path`, which a `FetchEvent` requested.

    If the fetch failed, `why` has the reason, and the worker ends.
    """

    name: ClassVar[str] = "adopt"
    id: int
    epoch: Epoch
    path: str
    why: str = ""


@dataclass(frozen=True, slots=True)
class Abort:
    """Command: drop all requests and channels of this epoch and older ones, but keep the weights loaded."""

    name: ClassVar[str] = "abort"
    id: int
    epoch: Epoch
    #: Whether the KV caches stay too, so that a later epoch can resume the requests.
    keeps_caches: bool = False
    #: Whether the worker then obeys any epoch, as a new worker would.
    forgets_epoch: bool = False


@dataclass(frozen=True, slots=True)
class Shutdown:
    """Command: end the worker. Its process exits after the reply."""

    name: ClassVar[str] = "release"
    id: int
    epoch: Epoch


@dataclass(frozen=True, slots=True)
class WorkerPing:
    """A liveness check, which the control thread answers at once.

    Reply: {"steps": int, "epoch": [counter, owner], "pid": int}.
    """

    name: ClassVar[str] = "ping"
    id: int


Command = (
    Prepare
    | Connect
    | StartGeneration
    | StopGeneration
    | GiveSample
    | Recompute
    | TimeDevice
    | Adopt
    | Abort
    | Shutdown
    | WorkerPing
)


# --- events: worker to daemon -------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class CommandReply:
    """The answer to the command `id`. `code` is empty on success, else the code of a `MeshError` (`mesh.errors`)."""

    name: ClassVar[str] = "reply"
    id: int
    code: str = ""
    message: str = ""
    body: dict[str, Any] = field(default_factory=dict)
    #: The `reason` of a RequestError or a WorkerError.
    reason: str = ""

    @classmethod
    def of_error(cls, id: int, error: MeshError) -> CommandReply:
        """Build the reply that reports a command's failure with `error`."""
        return cls(id, error.code, str(error), reason=getattr(error, "reason", ""))

    def check(self) -> dict[str, Any]:
        """Return the reply's body, or raise its error as the same exception class that the worker raised."""
        if self.code == RequestError.code:
            raise RequestError(self.message, reason=self.reason)
        if self.code == WorkerError.code:
            raise WorkerError(self.message, reason=self.reason)
        if self.code:
            raise BY_CODE.get(self.code, WorkerError)(self.message)
        return self.body


@dataclass(frozen=True, slots=True)
class LoadProgressEvent:
    """The loading progress of the `Prepare` command with this id."""

    name: ClassVar[str] = "progress"
    id: int
    loaded_bytes: int
    total_bytes: int


@dataclass(frozen=True, slots=True)
class TokenEvent:
    """An event that carries a request's generated token number `index`, sent by rank 0 of the last stage."""

    name: ClassVar[str] = "token"
    epoch: Epoch
    request: str
    index: int
    token: int
    #: "", "stop" or "length".
    finish_reason: str
    #: The times of this pass through the ring, since the previous token; empty for further tokens of the same pass.
    #: `stages`: for each stage, the seconds spent waiting, in the model, and in collectives between its shards.
    #: `links`: the seconds from each stage to the next, and from the last to the first; none in a ring of one stage.
    #: Several stages prefill chunks at once, so the sum may exceed the elapsed time.
    #: `cached`, with a first token: how many prompt tokens came from the prefix cache.
    #: `prefilled`, with a first token: for how many prompt tokens a prefiller has computed the first layers.
    #: `drafted`, `accepted`: the numbers of proposed and accepted draft tokens.
    #: `rejected`: 1 if the token before this pass had drafts, and all were wrong.
    #: `code_rms`, `code_worst`: the error of quantised hidden states (`activation_quantisation.QuantisationError`).
    #: `held_s`, with any token: how long it waited in the worker to be sent with others (`mesh.worker.outbox`).
    timings: dict[str, Any]
    #: If requested, token ids with their log probabilities: the sampled token, then the most probable ones.
    logprobs: list[list[float]] = field(default_factory=list)
    #: The same for each prompt token but the first, as msgpack. Sent with a request's first token.
    prompt_logprobs: bytes = b""
    #: In place of a token, the one result of a pooling request: float32, little-endian.
    output: bytes = b""


@dataclass(frozen=True, slots=True)
class FailureEvent:
    """A worker's report that the ring cannot continue in this epoch, or that one request has failed."""

    name: ClassVar[str] = "failure"
    epoch: Epoch
    #: The neighbour that stopped responding; empty if the worker itself failed.
    neighbour: str
    reason: str
    #: Whether the process has exited. Otherwise the worker keeps its weights and waits for a higher epoch.
    fatal: bool
    #: If set, only this request has failed, by a fault of its own, and the ring keeps serving.
    request: str = ""


@dataclass(frozen=True, slots=True)
class AliveEvent:
    """A worker's heartbeat, sent at least once a second. The owner detects stalls by its counters `steps` and
    `layers`.
    """

    name: ClassVar[str] = "alive"
    epoch: Epoch
    #: The forward passes so far.
    steps: int
    #: The steps since the last heartbeat, from which the daemon tracks the device's speed.
    timed: tuple[TimedSteps, ...] = ()
    #: The layers computed so far. This also grows during a step, and while its rows arrive: each may take a minute.
    layers: int = 0
    #: Whether the worker mirrors a stage and has nearly all of that stage's cached state.
    caught_up: bool = False


@dataclass(frozen=True, slots=True)
class HoldsEvent:
    """A worker's cached requests and open channels, as in the reply to `Prepare` but without draft positions.

    With `Assignment.tells_held` the worker sends this a few times a second while it changes. So a standby can take over
    without the owner querying the workers first.
    """

    name: ClassVar[str] = "holds"
    epoch: Epoch
    held: tuple[CachedRequest, ...]
    channels: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class ReportEvent:
    """A report to the job's owner from a worker that does not serve a model. The workload defines the contents."""

    name: ClassVar[str] = "report"
    epoch: Epoch
    report: dict[str, Any]


@dataclass(frozen=True, slots=True)
class FetchEvent:
    """Requests a training state that the worker lacks: hash `root`, at most `most_bytes`, available at `sites`.

    The daemon fetches the state and then sends `Adopt`.
    """

    name: ClassVar[str] = "fetch"
    epoch: Epoch
    training: str
    root: bytes
    sites: tuple[str, ...]
    most_bytes: int


Event = (
    CommandReply | LoadProgressEvent | TokenEvent | FailureEvent | AliveEvent | HoldsEvent | ReportEvent | FetchEvent
)
#: A callback that sends events to the daemon. The events of one call arrive together.
Emit = Callable[..., None]
