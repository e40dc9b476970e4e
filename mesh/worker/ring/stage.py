"""Runs a step on all shards of one stage, and handles its failure.

Rank 0 sends the step to the other shards, and all compute and all-reduce together. A failed batch is retried one
sequence at a time, so that only the request at fault ends: the fault may be anywhere in the batch and on any shard.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple

from mesh.errors import RequestError
from mesh.protocol.assignment import Assignment
from mesh.protocol.worker import ProtocolError
from mesh.worker.backends.contract import Backend, BatchOutput, attended_cells, head_of, intake_of
from mesh.worker.backends.extended_stage import ExtendedStage
from mesh.worker.blame import fault_of_request
from mesh.worker.measures.pace import StepLog
from mesh.worker.ring.cache.caches import SequenceTable
from mesh.worker.ring.cache.rewinding import has_replayed
from mesh.worker.ring.cache.shard_disk import ShardDisk
from mesh.worker.ring.disk.messages import DiskMessage, Save, encode
from mesh.worker.ring.disk.store import EntryStore, OpenStore
from mesh.worker.ring.frames import EndFrame, FailureFrame, Fork, FrameKind, StepFrame
from mesh.worker.ring.group import OpenGroup, open_group
from mesh.worker.ring.links import RingChannels
from transport import Message

#: How long rank 0 waits for the error report of a shard that contributed NaN. The report is already in flight by then.
_REASON_S: Final = 0.5


class ComputedStep(NamedTuple):
    """A step that this stage computed, with its output. It took `busy_s` here, including `network_s` in collectives."""

    step: StepFrame
    output: BatchOutput
    busy_s: float
    network_s: float


class SequenceFault(NamedTuple):
    """A failure caused by one request, which ends only that request."""

    seq_id: int
    reason: str


class StageRunner:
    """Runs this shard's share of each step of its stage."""

    def __init__(
        self,
        assignment: Assignment,
        backend: Backend,
        links: RingChannels,
        *,
        caches: SequenceTable,
        step_log: StepLog,
        collective_s: float | None = None,
        clock: Callable[[], float] = time.monotonic,
        open_group: OpenGroup = open_group,
        open_store: OpenStore = EntryStore,
    ) -> None:
        self.steps = 0
        #: Sequences that failed on this or an earlier stage and have not ended yet.
        self.failed: set[int] = set()
        self.caches = caches
        self._a = assignment
        self._backend, self._intake = backend, intake_of(backend)
        #: Whether the last forward pass has skipped a prefiller's layers.
        self._was_prefilled = False
        self.disk = ShardDisk(assignment, backend, caches, open_store, clock)
        self._links = links
        self._clock = clock
        self._step_log = step_log
        #: When the last forward pass ended.
        self._computed_at = -math.inf
        self._collective_s = collective_s
        self._group = open_group(assignment, links, clock)
        self._followers = list(links.shards.values()) if assignment.rank0 else []

    def meet(self) -> None:
        """Initialise the collectives with the stage's other GPUs up front, so that no request waits for it.

        CPU shards initialise during their first step. That takes no time, and until then they answer every command.
        """
        if self._group is not None and self._a.all_on_gpus:
            self._group.meet()

    def close(self) -> None:
        """Release the collective group. The channels stay open: the stage does not own them."""
        self.disk.close()
        if self._group is not None:
            self._group.close()

    def compute(self, step: StepFrame, data: Any) -> Iterator[ComputedStep | SequenceFault]:
        """On rank 0: compute `step` with the stage's other shards, from token ids or received hidden states.

        Yields one `ComputedStep` for the batch or, if some sequences fail, a `ComputedStep` or `SequenceFault` for each
        sequence. Raises TransportError, ProtocolError, and the errors of a lost device.
        """
        began = self._clock()
        self._check(step)
        if self._followers:
            meta = step.encode()
            for channel in self._followers:
                channel.send(meta, kind=FrameKind.STEP)
        found = self._run(step, data)
        reason = found if isinstance(found, str) else self._reason(step) if found.non_finite else ""
        if reason and len(step.parts) == 1:
            yield SequenceFault(step.parts[0].seq_id, reason)
        elif reason or isinstance(found, str):
            for index in range(len(step.parts)):
                yield from self.compute(step.alone(index), rows_of(step, data, index))
        else:
            network_s = 0.0 if self._group is None else self._group.spent_s
            self.caches.sample.note(step.parts, found, self.caches.request_of)
            step = step._replace(is_prefilled=True) if self._was_prefilled else step
            yield from self._sorted(ComputedStep(step, found, self._clock() - began, network_s))

    def load(self, step: StepFrame, *, needs_rows: bool = False) -> bytes | SequenceFault:
        """Load a step's segment from disk, on all shards. Returns the rows that this stage once sent for it, if any."""
        assert step.load is not None
        (part,) = step.parts
        if part.seq_id not in self.failed:
            self._check(step)
        for channel in self._followers:
            channel.send(step.encode(), kind=FrameKind.STEP)
        try:
            for fork in step.forks:
                self._fork(step, fork)
            self.caches.enter(step)
            rows = self.disk.load(part, step.load.segment, needs_rows=needs_rows)
        except Exception as error:
            return SequenceFault(part.seq_id, self._fault(step, error))
        self.caches.computed(step)
        self.caches.outputs.add(step.parts, rows or None)
        self.steps += 1
        return rows

    def handle(self, message: DiskMessage) -> DiskMessage:
        """Do this stage's part of a message of the disk tier, and return the message for the next stage."""
        if isinstance(message, Save):
            if message.seq_id in self.failed:
                return message
            for channel in self._followers:
                channel.send(b"", encode(message), kind=FrameKind.DISK)
        return self.disk.handle(message)

    def follow(self, step: StepFrame) -> None:
        """On a rank other than 0: compute this shard's share of the step that rank 0 sent."""
        if step.is_loaded_at(self._a.stage):
            if isinstance(found := self.load(step), SequenceFault):
                self._report_failure(step, found.reason)
            return
        if not self.failed.isdisjoint(step.seq_ids):
            self._report_failure(step, "it failed in an earlier step")
            for fork in step.forks:  # rank 0 makes them, and a recurrent model's passes depend on that
                with suppress(RequestError):
                    self._fork(step, fork)
            self._backend.skip(step.parts_with_drafts, group=self._group, timeout_s=self._collective_s)
            return
        self._check(step)
        self._run(step, None, lambda reason: self._report_failure(step, reason))

    def drop(self, seq_id: int) -> None:
        """Free a sequence on this shard and on the stage's other shards."""
        self.disk.release(seq_id)
        self._backend.drop(seq_id)
        self.caches.drop(seq_id)
        for channel in self._followers:
            channel.send(EndFrame(seq_id).encode(), kind=FrameKind.END)

    def read_failure(self, message: Message) -> FailureFrame | None:
        """Decode another shard's failure report on rank 0. Returns None if its sequences have already ended here."""
        if message.kind != FrameKind.FAILED:
            raise ProtocolError(f"a shard sent its rank 0 a frame of kind {message.kind}")
        failed = FailureFrame.decode(message.meta)
        return failed if self.caches.any(failed.seq_ids) else None

    def _check(self, step: StepFrame) -> None:
        """Raise ProtocolError unless the step continues the cached positions: a gap would silently change the
        output.
        """
        forked = {fork.seq_id: fork.position for fork in step.forks}
        for part in step.parts:
            filled = self.caches.filled(part.seq_id) or forked.get(part.seq_id, 0)
            if part.position > filled or part.position + part.num_tokens > self._a.context:
                raise ProtocolError(
                    f"request {part.seq_id}: positions {part.position} to {part.position + part.num_tokens} arrived "
                    f"where {filled} were filled of {self._a.context}"
                )

    def _run(
        self, step: StepFrame, data: Any, report: Callable[[str], None] = lambda reason: None
    ) -> BatchOutput | str:
        """Return the step's output, or the reason if a request made it fail. `report` gets the reason before other
        shards see NaN.
        """
        try:
            for fork in step.forks:
                self._fork(step, fork)
        except Exception as error:
            reason = self._fault(step, error)
            report(reason)
            if self._group is not None:
                self._backend.skip(step.parts_with_drafts, group=self._group, timeout_s=self._collective_s)
            return reason
        try:
            return self._forward(step, data)
        except Exception as error:
            reason = self._fault(step, error)
            report(reason)
            self._backend.forfeit()
            return reason

    def _fork(self, step: StepFrame, fork: Fork) -> None:
        if self.caches.filled(fork.seq_id):
            return  # already forked: this is the retry of one sequence of a failed batch
        if not self.caches.filled(fork.source):
            raise RequestError("the request with which it shares a prefix has failed")
        max_len = next(part.max_len for part in step.parts if part.seq_id == fork.seq_id)
        if fork.move:
            self.disk.release(fork.source, fork.seq_id, fork.position)
        self._backend.fork(fork.seq_id, fork.source, fork.position, max_len=max_len, move=fork.move)
        self.caches.fork(fork)
        if (head := head_of(self._backend)) is not None:
            with suppress(Exception):  # the sequence then only gets worse drafts
                head.fork(fork.seq_id, fork.source, fork.position, move=fork.move)

    def _forward(self, step: StepFrame, data: Any) -> BatchOutput:
        if self._group is not None:
            self._group.spent_s = 0.0
        first = self._a.rank0 and self._a.first
        onward = self._links.next if self._a.rank0 and not self._a.last else None
        mirrored = any(each.stage == self._a.stage + 1 for each in self._links.followers)  # they need a copy
        on_device = onward is not None and onward.takes_device and not mirrored
        # A step that skips layers or replays rows does other work than its shape says. Its time would make a healthy
        # device look slow, at once or in later steps.
        is_partial = isinstance(self._backend, ExtendedStage) and self._backend.skips_layers(step.parts)
        taken_rows = self._intake.taken_rows if self._intake else 0
        self.caches.enter(step)
        began = self._clock()
        with self._links.overlapping(step.rows):
            output = self._backend.forward(
                step.parts_with_drafts,
                tokens=data if first else None,
                states=None if first else data,
                group=self._group,
                timeout_s=self._collective_s,
                on_device=on_device or self._a.last,  # the ring samples before it computes again
            )
        self.caches.computed(step)
        self.steps += 1
        self._was_prefilled = self._intake is not None and self._intake.taken_rows > taken_rows
        pause_s = began - self._computed_at
        self._computed_at = self._clock()
        has_finished = not on_device or self._a.device == "cpu"  # an accelerator may still compute what stays on it
        if has_finished and not (is_partial or self._was_prefilled or has_replayed(self._backend)):
            waited_s = 0.0 if self._group is None else self._group.spent_s
            self._step_log.add(step.parts, self._computed_at - began - waited_s, pause_s, attended_cells(self._backend))
        return output

    def _reason(self, step: StepFrame) -> str:
        """Wait briefly for another shard to report why the output is NaN. Returns its reason, or an empty string."""
        deadline = self._clock() + _REASON_S
        while self._followers and self._clock() < deadline:
            for channel in self._followers:
                message = channel.poll()
                failed = None if message is None else self.read_failure(message)
                if failed is not None and failed.seq_ids == step.seq_ids:
                    return failed.reason
            self._links.wait(0.02)
        return ""

    def _sorted(self, computed: ComputedStep) -> Iterator[ComputedStep | SequenceFault]:
        """Yield the batch whole or, if some sequences produced NaN, a result or a fault for each sequence."""
        step, output = computed.step, computed.output
        if not output.non_finite:
            yield computed
            return
        for index, part in enumerate(step.parts):
            if index in output.non_finite:
                reason = "the model gives numbers that are not finite: damaged weights, or try dtype float32"
                yield SequenceFault(part.seq_id, self.located(step, part.seq_id, reason))
            else:
                yield computed._replace(step=step.alone(index), output=_alone(step, output, index))

    def _report_failure(self, step: StepFrame, reason: str) -> None:
        if len(step.parts) == 1:
            self.failed.add(step.parts[0].seq_id)
        self._links.shards[0].send(FailureFrame(step.seq_ids, reason).encode(), kind=FrameKind.FAILED)

    def _fault(self, step: StepFrame, error: Exception) -> str:
        """Return the reason for a failed step if a request caused it; otherwise re-raise the error."""
        reason = fault_of_request(error)
        if reason is None:
            raise error
        return self.located(step, step.parts[0].seq_id, reason)

    def located(self, step: StepFrame, seq_id: int, reason: str) -> str:
        """Prefix `reason` with the stage, shard, layers and position at which the request failed."""
        a = self._a
        position = next(part.position for part in step.parts if part.seq_id == seq_id)
        shard = f", shard {a.rank + 1} of {a.size}" if a.size > 1 else ""
        return f"stage {a.stage + 1} of {a.stages}{shard}, layers {a.start}:{a.end}, position {position}: {reason}"


def rows_of(step: StepFrame, data: Any, index: int) -> Any:
    """Slice one part's rows out of a batch's token ids, hidden states, or other data with a fixed size per row."""
    if data is None:
        return None
    size = len(data) // step.rows
    first = sum(part.num_tokens for part in step.parts[:index])
    return data[first * size : (first + step.parts[index].num_tokens) * size]


def _alone(step: StepFrame, output: BatchOutput, index: int) -> BatchOutput:
    first = sum(part.num_logits for part in step.parts[:index])
    logits = None if output.logits is None else output.logits[first : first + step.parts[index].num_logits]
    states, final_states = rows_of(step, output.states, index), output.final_states[index : index + 1]
    return BatchOutput(states, logits, final_states=final_states, head_states=output.head_states)
