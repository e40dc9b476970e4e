"""The frames that the stages of a ring exchange, and the encoding of their metadata. Pure.

A frame's metadata is a small msgpack array, and its payload is hidden states. The first stage assigns a new sequence id
every time a request starts, so a frame from an earlier run of the request is never mistaken for a current one.

Unknown trailing fields are skipped, so a later release may append fields.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter
from typing import Annotated, Any, Final, NamedTuple, Self

from msgspec import Meta

from mesh.common.codec import Finite, Malformed, Natural, Share, decode, encode, trimmed
from mesh.protocol.images import read_images
from mesh.protocol.worker import ProtocolError
from mesh.worker.backends.contract import MAX_SEQUENCES, BatchSlice, Prefilled
from mesh.worker.ring.disk.messages import Load
from mesh.worker.ring.timing import StageTimes
from mesh.worker.speculative.tree import TreeDraft
from topology.cost.prefiller import PrefillTimes

_NUM_TOKENS: Final = attrgetter("num_tokens")


class FrameKind:
    """The frame types, sent as a channel message's `kind`. Collectives have their own lanes in `transport`."""

    PREFILLER = 1  # from a prefiller to the first stage with its `PrefillerHello`, and back if that is accepted
    STEP = 2  # from rank 0 of a stage to rank 0 of the next, and to the other shards of its own stage
    RESULT = 3  # last stage to first
    END = 5  # first stage around the ring, and rank 0 to its shards: drop a sequence
    FAILED = 6  # to the next stage, or from a shard to its rank 0: a request made its step fail
    DISK = 7  # around the ring, and from rank 0 to its shards and standbys: `mesh.worker.ring.disk.messages`


#: The most rows in one frame; a neighbour that announces more is broken.
MAX_ROWS: Final = 65536
#: How many fields of a step and of a slice are sent even if they are empty.
_ALWAYS_OF_STEP, _ALWAYS_OF_SLICE = 11, 6
_NO_DRAFTS: Final = BatchSlice._field_defaults["num_drafts"]


class SamplingSetup(NamedTuple):
    """A request's sampling settings, sent to the last stage with the request's first step."""

    seq_id: int
    request: str
    #: Index in the output of the first token to sample.
    ordinal: int
    max_tokens: int
    #: A packed `mesh.sampling.SamplingParams`.
    params: bytes
    stop_tokens: list[int]
    #: Length of the prompt. Any positions after it were sampled earlier.
    prompt_tokens: int = 0
    #: All tokens so far, if the sampling parameters depend on them or the ring has a draft head.
    history: list[int] = []  # noqa: RUF012 - never changed


class Fork(NamedTuple):
    """An instruction to start sequence `seq_id` from the first `position` cached positions of `source`, before the
    step.
    """

    seq_id: int
    source: int
    position: int
    #: Whether the cache is moved instead of copied, which ends `source`.
    move: bool


class StepFrame(NamedTuple):
    """The metadata of a batch that travels through the ring. The payload is the hidden states of the rows in
    `parts`.
    """

    parts: Annotated[list[BatchSlice], Meta(min_length=1, max_length=MAX_SEQUENCES)]
    #: Settings of the requests that start with this step.
    sampling: list[SamplingSetup] = []  # noqa: RUF012 - never changed
    #: For each part, the draft tokens in its last rows, which the last stage verifies; empty if no part has any. A part
    #: made only of drafts follows a step that is still in flight, and is useless if that step samples another token.
    drafts: list[list[Natural]] = []  # noqa: RUF012 - never changed
    forks: list[Fork] = []  # noqa: RUF012 - never changed
    #: For each part, the seconds it waited for this step at the first stage.
    waits: list[Finite] = []  # noqa: RUF012 - never changed
    #: The step's times at each stage so far.
    spent: list[StageTimes] = []  # noqa: RUF012 - never changed
    #: Send time by the sender's clock.
    sent_s: Finite = 0.0
    #: With `code_worst`, the largest errors of activation quantisation last measured at the stages so far
    #: (`mesh.worker.activation_quantisation.QuantisationError`).
    code_rms: Finite = 0.0
    code_worst: Finite = 0.0
    #: For a standby: how many rows it still lags after this step.
    lag_rows: Natural = 0
    #: For a draft-only step or a chunk: how many positions of its sequence were confirmed when it entered the ring.
    confirmed: Natural = 0
    #: For the last stage's draft head: the seconds of a pass, and of one more row in it. Not sent if empty.
    draft_costs: list[Finite] = []  # noqa: RUF012 - never changed
    #: Whether the first stage can draft trees, and all stages so far can hold their branches. Not sent if false.
    takes_trees: bool = False
    #: For a step with one part: the stages that load its positions from disk. Not sent if None.
    load: Load | None = None
    #: For the draft head: the least seconds between two windows of a stream. 0, and not sent, if only one fits.
    window_gap_s: Finite = 0.0
    #: For a standby of the first stage: each new sequence that may become a prefix, with its user. Not sent if empty.
    users: list[tuple[Natural, str]] = []  # noqa: RUF012 - never changed
    #: For a step with one part: whether a prefiller is to compute its first layers, or has. Not sent if false.
    is_prefilled: bool = False

    def is_loaded_at(self, stage: int) -> bool:
        """Whether a stage loads this step from disk in place of computing it."""
        return self.load is not None and stage in self.load.stages

    @property
    def rows(self) -> int:
        """Total number of rows in the batch."""
        return sum(map(_NUM_TOKENS, self.parts))

    @property
    def slowest_s(self) -> float:
        """Seconds that the slowest stage so far spent on this step."""
        return max((each.compute_s + each.network_s for each in self.spent), default=0.0)

    @property
    def queued_s(self) -> float:
        """Seconds that this step queued at busy stages after the first."""
        return sum(each.waited_s for each in self.spent[1:])

    @property
    def seq_ids(self) -> list[int]:
        """The ids of the sequences in the batch."""
        return [part.seq_id for part in self.parts]

    @property
    def parts_with_drafts(self) -> list[BatchSlice]:
        """The parts as a backend gets them: with `BatchSlice.num_drafts` set."""
        if not self.drafts:
            return self.parts
        return [
            part._replace(
                num_drafts=len(drafts)
                + (max(0, part.position - self.confirmed) if len(drafts) == part.num_tokens else 0)
            )
            for part, drafts in zip(self.parts, self.drafts, strict=True)
        ]

    def alone(self, index: int) -> StepFrame:
        """Return a copy of the step with only the part at `index`."""
        return self.only([index])

    def only(self, indices: Sequence[int]) -> StepFrame:
        """Return a copy of the step with only the parts at `indices`."""
        seq_ids = {self.parts[index].seq_id for index in indices}
        return self._replace(
            parts=[self.parts[index] for index in indices],
            sampling=[each for each in self.sampling if each.seq_id in seq_ids],
            drafts=[self.drafts[index] for index in indices] if self.drafts else [],
            forks=[each for each in self.forks if each.seq_id in seq_ids],
            waits=[self.waits[index] for index in indices] if self.waits else [],
        )

    def encode(self) -> bytes:
        """Serialise the frame's metadata."""
        return encode(trimmed((list(map(_sent, self.parts)), *self[1:]), _ALWAYS_OF_STEP))

    @classmethod
    def decode(cls, meta: bytes) -> StepFrame:
        """Parse a step frame's metadata. Raises ProtocolError if a field is missing, mistyped or out of bounds."""
        step = _read(cls, meta)
        step.parts[:] = map(_checked, step.parts)
        if len(step.draft_costs) not in (0, 2) or len(step.waits) not in (0, len(step.parts)):
            raise ProtocolError("step frame with malformed figures")
        if step.load and [part[1:4] for part in step.parts] != [(step.load.segment.start, step.load.segment.length, 0)]:
            raise ProtocolError("step frame whose rows are not those of its load")
        if any(part.pooled != step.parts[0].pooled or (part.pooled and part.num_logits) for part in step.parts):
            raise ProtocolError("step frame that mixes pooling and sampling")
        if step.rows > MAX_ROWS:
            raise ProtocolError(f"step frame of {step.rows} rows: 1 to {MAX_ROWS} are allowed")
        if step.drafts and (
            len(step.drafts) != len(step.parts)
            or any(len(drafts) > part.num_tokens for part, drafts in zip(step.parts, step.drafts, strict=True))
        ):
            raise ProtocolError("step frame with malformed drafts")
        return step


class SampledTokens(NamedTuple):
    """The tokens that one step sampled for one sequence. `tokens` is empty when a prefill chunk completed."""

    seq_id: Natural
    #: Index in the output of the first of `tokens`.
    ordinal: Natural = 0
    tokens: list[Natural] = []  # noqa: RUF012 - never changed
    #: Applies to the last token, as in `TokenEvent`.
    finish_reason: str = ""
    #: Tokens that the request's grammar forces next. The first stage sends them as drafts.
    forced: list[Natural] = []  # noqa: RUF012 - never changed
    #: The tokens that the model's draft head expects next, and its probability for each. Not sent if empty.
    drafts: list[Natural] = []  # noqa: RUF012 - never changed
    confidences: list[Share] = []  # noqa: RUF012 - never changed
    #: Those drafts and the head's other choices, if the step `takes_trees`. Not sent if empty.
    tree: list[TreeDraft] = []  # noqa: RUF012 - never changed


class ResultFrame(NamedTuple):
    """The result of a step, sent from the last stage to the first.

    `slowest_s` is the slowest stage's time for the step, and `queued_s` its queueing time at the stages after the
    first. `sent_s` is the send time by the sender's clock.
    """

    sampled: list[SampledTokens]
    slowest_s: Finite
    queued_s: Finite = 0.0
    sent_s: Finite = 0.0
    #: The step's `takes_trees` after all stages. Not sent if false.
    takes_trees: bool = False
    #: From a standby: whether it takes the disk tier's `Save`. Not sent if false.
    takes_saves: bool = False

    def encode(self) -> bytes:
        """Serialise the frame's metadata."""
        return encode(trimmed(([trimmed(each, 5) for each in self.sampled], *self[1:]), 4))

    @classmethod
    def decode(cls, meta: bytes) -> ResultFrame:
        """Parse a result frame's metadata. Raises ProtocolError if a field is missing, mistyped or out of bounds."""
        result = _read(cls, meta)
        if any(draft.parent > index for each in result.sampled for index, draft in enumerate(each.tree)):
            raise ProtocolError("result frame with a malformed tree")
        return result


class PrefillerHello(NamedTuple):
    """The first frame of a prefiller, as its payload."""

    #: See `mesh.worker.backends.contract.Intake.layout`.
    layout: str
    times: PrefillTimes
    #: What it has computed for `mesh.worker.ring.prefiller_check`.
    trial: Prefilled | None


class EndFrame(NamedTuple):
    """The END frame, which announces that a sequence has ended."""

    seq_id: Natural
    #: Whether bulk steps of the sequence, and then a second END, are still in flight. The receiver drops them all.
    more: bool = False

    def encode(self) -> bytes:
        """Serialise the frame's metadata."""
        return encode(self)

    @classmethod
    def decode(cls, meta: bytes) -> Self:
        """Parse an END frame's metadata. Raises ProtocolError if a field is missing or malformed."""
        return _read(cls, meta)


class FailureFrame(NamedTuple):
    """The FAILED frame: the sequences that failed, and a one-line reason."""

    seq_ids: Annotated[list[Natural], Meta(min_length=1)]
    reason: str

    def encode(self) -> bytes:
        """Serialise the frame's metadata."""
        return encode(self)

    @classmethod
    def decode(cls, meta: bytes) -> FailureFrame:
        """Parse a FAILED frame's metadata. Raises ProtocolError if a field is missing or malformed."""
        return _read(cls, meta)


def _sent(part: BatchSlice) -> tuple[Any, ...]:
    """The fields of a slice on the wire. Those from `pooled` on are left out unless they are set."""
    if part.images:
        part = part._replace(images=[image.for_later_stages for image in part.images])  # type: ignore[arg-type]
    return trimmed(part[:-1], _ALWAYS_OF_SLICE)


def _checked(part: BatchSlice) -> BatchSlice:
    if part.num_logits > part.num_tokens:
        raise ProtocolError("step frame with a malformed part")
    if not part.images and part.num_drafts is _NO_DRAFTS:
        return part
    try:
        return part._replace(images=part.images and read_images(part.images), num_drafts=0)
    except Malformed as error:
        raise ProtocolError(f"step frame with {error}") from error


def _read[T](kind: type[T], meta: bytes) -> T:
    try:
        return decode(meta, kind)
    except Malformed as error:
        raise ProtocolError(f"ring frame that no stage sends ({error})") from error
