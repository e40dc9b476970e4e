"""A ring of real step loops, with their scheduler, sampler and frames, over emulated links in virtual time.

    with EmulatedRing(counting(), [linear(0.03, 0.002)] * 3, EmulatedLink(0.04)) as ring:
        (answer,) = ring.generate([list(range(2000))], 16)

The workers' own code takes no time: a step's cost has to include it.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple, Self, cast

from benchmarks.emulated.backend import EmulatedModel, StepCost, TimedBackend, TimedHead
from benchmarks.emulated.virtual_time import VirtualProcess, VirtualTime
from mesh.errors import WorkerError
from mesh.protocol.assignment import Assignment
from mesh.protocol.worker import (
    CommandReply,
    Connect,
    FailureEvent,
    Neighbour,
    Prepare,
    Shutdown,
    StartGeneration,
    TokenEvent,
    WorkerRequest,
)
from mesh.sampling import SamplingParams
from mesh.worker.inbox import CommandQueue
from mesh.worker.ring.epoch_channel import EpochChannel
from mesh.worker.ring.links import RingChannels
from mesh.worker.ring.step_loop import StepLoop
from topology.model import MAX_DRAFTED
from transport import Channel, Message
from transport.place import LOOPBACK

_EPOCH: Final = (1, "emulated")


class EmulatedLink(NamedTuple):
    """A link between two stages. A message takes its bytes at the link's rate, after those before it, and the delay."""

    one_way_s: float
    bytes_per_s: float = math.inf


class EmulatedDraft(NamedTuple):
    """A draft model, which shares the first stage's device, or as a draft head the last stage's."""

    model: EmulatedModel
    cost: StepCost
    is_head: bool = False


class RingCosts(NamedTuple):
    """The times of a ring's stages, draft model and links. A row has `row_bytes` on every link but the last."""

    stages: Sequence[StepCost]
    draft: StepCost
    link: EmulatedLink
    row_bytes: int


@dataclass(slots=True)
class TimedAnswer:
    """A request's output, and the virtual times at which it was submitted and each of its tokens was sampled."""

    began_s: float
    tokens: list[int] = field(default_factory=list)
    times_s: list[float] = field(default_factory=list)


class _Wire:
    """Both ends of a channel in one direction, with what the ring uses of `EpochChannel`."""

    name, takes_device = "an emulated neighbour", False

    def __init__(self, time: VirtualTime, link: EmulatedLink, receiver: VirtualProcess) -> None:
        self._time, self._link, self._receiver = time, link, receiver
        self._arrived: deque[Message] = deque()
        self._free_s = 0.0

    def send(self, meta: bytes, payload: Any = b"", *, kind: int, bulk: bool = False) -> None:
        message = Message(kind, meta, memoryview(payload))
        self._free_s = max(self._free_s, self._time()) + (len(meta) + message.payload.nbytes) / self._link.bytes_per_s
        self._time.at(self._free_s + self._link.one_way_s, lambda: self._arrive(message))

    def poll(self) -> Message | None:
        return self._arrived.popleft() if self._arrived else None

    def _arrive(self, message: Message) -> None:
        self._arrived.append(message)
        self._receiver.wake()


class _SendingEnd(NamedTuple):
    """The end of a wire at which nothing arrives."""

    wire: _Wire
    name: str = _Wire.name
    takes_device: bool = False

    def send(self, meta: bytes, payload: Any = b"", *, kind: int, bulk: bool = False) -> None:
        self.wire.send(meta, payload, kind=kind)

    def poll(self) -> None:
        return None


class _WiredChannels(RingChannels):
    """A worker's channels, which are wires that need no listener and no handshake."""

    def __init__(self, process: VirtualProcess, previous: _Wire, onward: _Wire) -> None:
        super().__init__()
        self._process, self._ends = process, (previous, _SendingEnd(onward))

    def listen(self, backends: Iterable[str], place: Any) -> dict[str, bytes]:
        return {}

    def open(self, neighbours: Iterable[Neighbour], counter: int = 0) -> None:
        if any(neighbours):
            self.previous, self.next = cast("tuple[EpochChannel, EpochChannel]", self._ends)

    @property
    def channels(self) -> list[Channel]:
        return []

    def spare_lines(self, onward_bytes_per_s: float) -> None:
        """Do nothing: a wire has no router's queue."""

    def end_epoch(self) -> None:
        self.previous = self.next = None

    def wait(self, timeout_s: float) -> None:
        self._process.wait()

    def wake(self) -> None:
        self._process.wake()

    def accused(self, error: Exception) -> str:
        return ""


class EmulatedRing:
    """A ring with a stage for each of `costs`, joined by equal links. Use it as a context manager.

    `cores` is how many stages can compute at full speed at once. `drafts=False` turns speculative decoding off.
    With `trees=False` the backends say that forks are copies, which leaves chains. `requests` sequences of `context`
    tokens fit the KV caches.
    """

    def __init__(
        self,
        model: EmulatedModel,
        costs: Sequence[StepCost],
        link: EmulatedLink,
        *,
        draft: EmulatedDraft | None = None,
        drafts: bool = True,
        trees: bool = True,
        cores: float = math.inf,
        context: int = 8192,
        requests: int = 16,
    ) -> None:
        self.time = VirtualTime(cores)
        #: Each stage's process and backend.
        self.processes = [self.time.process() for _ in costs]
        self.backends: list[TimedBackend] = []
        self._inboxes = [CommandQueue() for _ in costs]
        self._answers: dict[str, TimedAnswer] = {}
        self._errors: list[str] = []
        wires = [_Wire(self.time, link, each) for each in self.processes]
        whole = _whole(context, requests)
        known_bytes_per_s = link.bytes_per_s if math.isfinite(link.bytes_per_s) else 0.0
        for stage, (cost, process) in enumerate(zip(costs, self.processes, strict=True)):
            assignment = whole.changed(stage=stage, stages=len(costs), start=stage, end=stage + 1, drafts=drafts)
            assignment = assignment.changed(onward_s=link.one_way_s, onward_bytes_per_s=known_bytes_per_s)
            backends = {whole.model: TimedBackend(assignment, model, cost, process.compute)}
            self.backends.append(backends[whole.model])
            self.backends[-1].shares_forks &= trees
            if draft is not None and draft.is_head:
                assignment = assignment.changed(head=True)
                self.backends[-1].head = (
                    TimedHead(draft.model, draft.cost, process.compute) if assignment.last else None
                )
            elif draft is not None and assignment.first:
                small = replace(whole, model="draft", requests=min(requests, MAX_DRAFTED))
                backends[small.model] = TimedBackend(small, draft.model, draft.cost, process.compute)
                assignment = replace(assignment, draft=small)
            self._start(assignment, backends, _WiredChannels(process, wires[stage], wires[(stage + 1) % len(costs)]))
        self.finish()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for inbox in self._inboxes:
            inbox.put(Shutdown(0, _EPOCH))
        self.time.run()

    def generate(self, prompts: Sequence[Sequence[int]], max_tokens: int) -> list[TimedAnswer]:
        """Submit all `prompts` at once, and return their greedy answers. Raises WorkerError."""
        answers = [self.submit(prompt, max_tokens) for prompt in prompts]
        self.finish()
        return answers

    def submit(self, prompt: Sequence[int], max_tokens: int) -> TimedAnswer:
        """Submit a request at the present time. Its answer grows during `finish`."""
        name = f"request {len(self._answers)}"
        request = WorkerRequest(name, tuple(prompt), len(prompt), max_tokens, SamplingParams(temperature=0).pack())
        self._inboxes[0].put(StartGeneration(0, _EPOCH, request))
        return self._answers.setdefault(name, TimedAnswer(self.time()))

    def finish(self) -> None:
        """Run until all submitted requests have ended. Raises WorkerError."""
        self.time.run()
        if self._errors:
            raise WorkerError(f"the emulated ring failed: {self._errors[0]}")

    def _start(self, assignment: Assignment, backends: dict[str, TimedBackend], links: RingChannels) -> None:
        inbox = self._inboxes[assignment.stage]
        loop = StepLoop(inbox, self._take, links=links, load=lambda a, *_: backends[a.model], clock=self.time)
        roles = ("previous", "next") if assignment.stages > 1 else ()
        inbox.put(Prepare(0, _EPOCH, assignment.to_dict(), (), LOOPBACK))
        inbox.put(Connect(0, _EPOCH, tuple(Neighbour(role, 0, role, "", b"", b"", b"") for role in roles), 1.0))
        self.processes[assignment.stage].start(loop.run)

    def _take(self, *events: object) -> None:
        for event in events:
            if isinstance(event, TokenEvent):
                self._answers[event.request].tokens.append(event.token)
                self._answers[event.request].times_s.append(self.time())
            elif isinstance(event, FailureEvent) or (isinstance(event, CommandReply) and event.code):
                self._errors.append(str(event))


def _whole(context: int, requests: int) -> Assignment:
    """Return the assignment of one device that holds a whole model."""
    shard: dict[str, Any] = {"rank": 0, "size": 1, "kv_heads": (0, 0), "columns": (0, 0), "vocabulary": (0, 0)}
    place: dict[str, Any] = {"stage": 0, "stages": 1, "start": 0, "end": 1, "device": "cpu", "threads": 1}
    memory: dict[str, Any] = {"memory_bytes": 0, "context": context, "requests": requests}
    return Assignment.of(job="emulated", epoch=_EPOCH, model="target", dtype="float16", **shard, **place, **memory)
