"""One shard's work in the ring during one epoch: handling frames, tokens and requests.

The first stage schedules batches, embeds them and sends hidden states on. Middle stages compute and forward. The last
stage samples tokens, sends them straight back to the first stage and then reports them to its daemon. The stage of a
one-stage ring is both first and last and feeds itself. Only rank 0 of a stage talks to other stages
(`mesh.worker.ring.stage`).

When a request resumes from an earlier epoch, replaced stages lack positions that other stages still cache. The
request's tokens go around the ring again in chunks, and each stage computes only what it lacks. A stage that already
caches a chunk resends its stored output if the next stage lacks the chunk. If both cache it, the frame has no payload.
A chunk that a stage loads from the prefix cache's disk tier counts as cached there.

A request whose step fails (`mesh.worker.blame`) ends without affecting others: FAILED travels on around the ring to the
first stage, which notifies its daemon and sends END around. Until END arrives, the stage where the request failed drops
its further rows.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

from mesh.errors import RequestError
from mesh.protocol.assignment import Assignment
from mesh.protocol.sequences import is_branch
from mesh.protocol.worker import Emit, Epoch, FailureEvent, ProtocolError, ResumeRequest, TokenEvent, WorkerRequest
from mesh.sampling import SamplingParams
from mesh.worker.backends.contract import MAX_SEQUENCES, Backend, BatchOutput, head_of, intake_of, shares_forks
from mesh.worker.log import tell
from mesh.worker.measures.pace import StepLog
from mesh.worker.ring import prefiller_check
from mesh.worker.ring.cache.caches import Resumption, SequenceTable
from mesh.worker.ring.cache.rewinding import snapshots_of
from mesh.worker.ring.disk.messages import DONE, DiskMessage, Fetch, Lookup, Save, decode, encode
from mesh.worker.ring.disk.store import EntryStore, OpenStore
from mesh.worker.ring.epoch_channel import EpochChannel
from mesh.worker.ring.frames import EndFrame, FailureFrame, FrameKind, ResultFrame, SampledTokens, StepFrame
from mesh.worker.ring.group import OpenGroup, open_group
from mesh.worker.ring.head_drafter import HeadDrafter
from mesh.worker.ring.links import Follower, RingChannels
from mesh.worker.ring.mirror import Mirrors, TokenInputs
from mesh.worker.ring.prefiller import PrefillerFeed
from mesh.worker.ring.sampler import SampleFunction, Sampler
from mesh.worker.ring.scheduling.disk_tier import DiskTier
from mesh.worker.ring.scheduling.priorities import BulkClassifier
from mesh.worker.ring.scheduling.scheduler import Scheduler
from mesh.worker.ring.stage import ComputedStep, SequenceFault, StageRunner, rows_of
from mesh.worker.ring.timing import FrameArrivals, StageTimes
from mesh.worker.speculative.model import DraftModel
from topology.model import GGML, TAP_BYTES
from transport import Channel, Message

_NOTHING: Final = memoryview(b"")
#: A channel, and the handler of its messages.
_Inlet = tuple[Channel | EpochChannel, Callable[[Message], None]]


def seq_id_base(epoch: Epoch, resumed: Sequence[ResumeRequest] = ()) -> int:
    """Return the id above which an epoch numbers its new sequences, clear of `resumed` and of other epoch counters.

    A new owner may repeat the last epoch's counter, and so resume sequences from the same range of ids.
    """
    base = epoch[0] % 2**30 << 32
    return max([base, *(each.seq_id for each in resumed if each.seq_id >> 32 == base >> 32)])


def _row_bytes(a: Assignment, backend: Backend) -> int:
    """Return roughly the bytes of one row's hidden state on the way to the next stage."""
    tap_bytes = TAP_BYTES * sum(layer <= a.end for layer in a.drafting.taps)
    return backend.hidden * (
        tap_bytes + (1 if a.link.code else 4 if (a.link.wire_dtype or a.dtype) == "float32" else 2)
    )


def _disk_tier(a: Assignment, backend: Backend) -> DiskTier | None:
    """Return the scheduler's disk tier; None on a shard without a scheduler, and in a ring that cannot have one."""
    if not (a.rank0 and a.first and a.cache.disk_tier and backend.can_rewind):
        return None
    snapshots = snapshots_of(backend)
    return DiskTier(None if snapshots is None else snapshots.restore_point, a.cache.fetch_bytes_per_row)


class Ring:
    """One shard's part of the pipeline during one epoch.

    `tick` raises TransportError or ProtocolError if a channel to a neighbour fails or delivers an invalid frame.
    """

    def __init__(
        self,
        assignment: Assignment,
        backend: Backend,
        links: RingChannels,
        emit: Emit,
        sample: SampleFunction,
        *,
        epoch: Epoch,
        caches: SequenceTable,
        resumed: Sequence[ResumeRequest] = (),
        step_log: StepLog | None = None,
        drafts: Backend | None = None,
        collective_s: float | None = None,
        clock: Callable[[], float] = time.monotonic,
        open_group: OpenGroup = open_group,
        open_store: OpenStore = EntryStore,
    ) -> None:
        """Set up this shard's part of the pipeline for an epoch.

        `drafts` is the draft model that runs next to the first stage.
        `caches` tracks what this shard still caches of the `resumed` requests.
        """
        self.broken = False
        self._a = assignment
        self._backend = backend
        self._links = links
        self._emit = emit
        self._epoch = epoch
        self._caches = caches
        self._resumption = Resumption(resumed)
        self._stage = StageRunner(
            assignment,
            backend,
            links,
            caches=caches,
            step_log=step_log or StepLog(),
            collective_s=collective_s,
            clock=clock,
            open_group=open_group,
            open_store=open_store,
        )
        self._sampler = Sampler(sample, assignment.context, clock, assignment.model)
        head = head_of(backend) if assignment.drafting.head else None
        self._head = None if head is None else HeadDrafter(head, sample, context=assignment.context, clock=clock)
        # PyTorch's shards may differ in whether they share forks.
        alike = assignment.size == 1 or assignment.backend == GGML
        #: Whether this stage can hold the branches of a draft tree.
        self._takes_trees = alike and shares_forks(backend)
        #: Whether this stage has sent a branch in this epoch.
        self._has_branched = False
        self._priorities = BulkClassifier(assignment.link.onward_bytes_per_s)
        #: Ended sequences for which the previous stage still has steps in flight.
        self._ended: set[int] = set()
        self._mirrors = Mirrors(links, caches, clock)
        self._prefiller: PrefillerFeed | None = None
        self._scheduler: Scheduler | None = None
        self._drafts = self._draft_model(drafts, sample, clock)
        self._disk = _disk_tier(assignment, backend)
        if assignment.rank0 and assignment.first:
            self._scheduler = Scheduler(
                context=assignment.context,
                requests=assignment.requests,
                stages=assignment.stages,
                large_chunk=assignment.prefill_rows,
                vocabulary=backend.vocab,
                can_rewind=backend.can_rewind,
                snapshots=snapshots_of(backend),
                # The disk tier of a llama.cpp stage borrows a sequence.
                max_sequences=min(getattr(backend, "max_sequences", MAX_SEQUENCES), MAX_SEQUENCES - bool(self._disk)),
                disk=self._disk,
                prefix_ttl_rows=backend.prefix_ttl_rows,
                speculates=assignment.drafting.drafts,
                link_row_s=assignment.link.link_row_s
                or _row_bytes(assignment, backend) / (assignment.link.onward_bytes_per_s or math.inf),
                drafts=self._drafts,
                resumed=resumed,
                texts=caches.texts,
                seq_id_base=seq_id_base(epoch, resumed),
                clock=clock,
            )
        self._inlets = self._listen_to()
        self._clock = clock
        self._arrivals = FrameArrivals()
        #: Whether the last tick had work, and when the current run of busy ticks began.
        self._busy = False
        self._busy_since = clock()

    def _draft_model(
        self, backend: Backend | None, sample: SampleFunction, clock: Callable[[], float]
    ) -> DraftModel | None:
        draft = self._a.draft
        if backend is None or draft is None:
            return None
        vocabulary, positions = self._backend.vocab, draft.context * draft.requests
        return DraftModel(
            backend, sample, vocabulary=vocabulary, streams=draft.requests, positions=positions, clock=clock
        )

    def _listen_to(self) -> list[_Inlet]:
        if not self._a.rank0:
            return [(self._links.shards[0], self._from_rank_0)]
        inlets: list[_Inlet] = []
        if self._links.previous is not None:
            inlets.append((self._links.previous, self._from_last if self._a.first else self._from_previous))
        if self._links.next is not None:
            inlets.append((self._links.next, self._from_next))
        inlets.extend((channel, self._from_shard) for channel in self._links.shards.values())
        return inlets

    @property
    def steps(self) -> int:
        """Forward passes so far."""
        return self._stage.steps

    @property
    def tokens(self) -> TokenInputs | None:
        """The token ids that the first stage embeds; None on any shard but rank 0 of that stage."""
        return None if self._scheduler is None else TokenInputs(self._scheduler.text, self._scheduler.as_prefix)

    def close(self) -> None:
        """Leave the sequences' texts to the next epoch, and release the stage's collective group.

        The channels stay open: the ring does not own them.
        """
        if self._scheduler is not None:
            texts = {seq_id: self._scheduler.as_prefix(seq_id) for seq_id in self._caches.lengths()}
            self._caches.texts |= {seq_id: text for seq_id, text in texts.items() if text is not None}
        self._stage.close()
        self._inlets = []  # break a cycle that would keep migrated weights alive until garbage collection

    def enqueue(self, request: WorkerRequest) -> None:
        """Start or resume a request. Raises RequestError, or ProtocolError unless this is rank 0 of the first stage."""
        if request.images and not self._a.images:
            raise RequestError("this ring runs no vision encoder: serve the model with `-c images=true`")
        if any(index >= len(self._a.adapters) for index, _ in SamplingParams.unpack(request.sampling).adapters):
            raise RequestError(f"this ring has only {len(self._a.adapters)} adapters")
        self._first().enqueue(request)

    def stop(self, request: str) -> None:
        """Cancel a request. An unknown request counts as already finished."""
        seq_id = self._first().stop(request)
        if seq_id is not None:
            self._end(seq_id)

    def rest(self) -> None:
        """Use idle time to warm up the sampler, on rank 0 of the last stage."""
        if self._a.last and self._a.rank0 and self.steps:
            self._sampler.get_ready()

    def mirror(self, follower: Follower, resumed: Sequence[ResumeRequest] = ()) -> None:
        """Start sending a standby the inputs of the stage that it mirrors: the next stage, or this one if it is the
        first. `resumed` is what the standby still caches from an earlier epoch.
        """
        inputs = self.tokens if follower.stage == self._a.stage else self._caches.outputs
        if inputs is None:
            raise ProtocolError("only rank 0 of the first stage has the tokens for a standby")
        self._mirrors.add(follower, inputs, resumed)

    def use_prefiller(self, resumed: Sequence[ResumeRequest] = ()) -> None:
        """Start using the worker at the end of `links.prefiller`, which still caches `resumed` of an earlier epoch."""
        if (tokens := self.tokens) is None:
            raise ProtocolError("only rank 0 of the first stage has a prefiller")
        self._prefiller = PrefillerFeed(self._links, self._caches, tokens, resumed, self._clock)
        self._first().delegation = None

    def detach_standbys(self) -> None:
        """Stop feeding all standbys, because this stage's state may be corrupt."""
        self._mirrors.clear()

    def feed_standbys(self, *, urgent: bool = False) -> bool:
        """Send standbys the inputs they lack (see `Mirror.tick`). Returns whether anything was sent."""
        return self._mirrors.tick(urgent=urgent)

    def tick(self) -> bool:
        """Handle one message from each channel and run one scheduled step. Returns whether there was any work."""
        self._stage.meet()
        if not self._busy:
            self._busy_since = self._clock()
        # Steps and results come through the first inlet. The others only report failures, and delay no step.
        busy = self._receive(self._inlets[:1])
        busy = self._hear_prefiller() or busy
        busy = self._schedule() or busy
        self._busy = self._receive(self._inlets[1:]) or busy
        fed = self._mirrors.tick()
        fed = (self._prefiller is not None and self._prefiller.feed()) or fed
        return self._stage.disk.save_next(busy=self._busy) or self._busy or fed

    def _receive(self, inlets: list[_Inlet]) -> bool:
        """Handle at most one message of each inlet. Returns whether there was any."""
        has_received = False
        for channel, take in inlets:
            message = channel.poll()
            if message is not None:
                has_received = True
                try:
                    take(message)
                except ProtocolError as error:
                    raise ProtocolError(f"{channel.name}: {error}", neighbour=channel.name) from error
        return has_received

    def _hear_prefiller(self) -> bool:
        """Take the prefiller's frames, and check a new prefiller. Returns whether there was any work."""
        if (prefiller := self._prefiller) is None:
            return False
        has_received = prefiller.receive()
        if prefiller.hello is None or not self._first().make_room(prefiller_check.POSITIONS):
            return has_received
        self._clear_up()
        prefiller.check(self._backend)
        self._first().delegation = prefiller.delegation
        return True

    def _clear_up(self) -> bool:
        """Carry out what the scheduler wants done before its next step. Returns whether there was anything."""
        uses_disk = self._disk is not None and bool(self._disk.outbox)
        while self._disk is not None and self._disk.outbox:  # before a sequence to save is dropped or moved
            self._pass_on(self._disk.outbox.pop(0))
        # Drop ended sequences first: the next step may need their KV cache.
        scheduler = self._first()
        ended, scheduler.ended = scheduler.ended, []
        for seq_id in ended:
            self._end(seq_id)
        return bool(ended) or uses_disk

    def _schedule(self) -> bool:
        if self._scheduler is None:
            return False
        work = self._scheduler.next()
        has_cleared = self._clear_up()
        if work is None:
            return self._scheduler.draft() or has_cleared
        if work.prefilled is not None and (intake := intake_of(self._backend)) is not None:
            intake.offer(work.step.parts[0], work.prefilled)
        takes_trees = self._takes_trees and (self._drafts is not None or (self._a.drafting.head and not self._a.last))
        step, tokens = work.step._replace(spent=[StageTimes()], takes_trees=takes_trees), work.tokens
        if step.forks and not self._has_branched and any(is_branch(fork.seq_id) for fork in step.forks):
            self._has_branched = True
            tell("rows are cheap in this ring: a request that is alone gets draft trees")
        step = self._scheduler.for_head(step) if self._a.drafting.head else step
        lacking, held = self._resumption.sorted(step, self._a.stage)
        if not held:
            self._step(step, tokens)
            return True
        self._replay_cached(step.only(held))
        if lacking:
            self._step(step.only(lacking), [token for index in lacking for token in rows_of(step, tokens, index)])
        return True

    # -- frames in

    def _from_previous(self, message: Message) -> None:
        if message.kind == FrameKind.STEP:
            self._arrived(StepFrame.decode(message.meta), message.payload)
        elif message.kind == FrameKind.END:
            about = EndFrame.decode(message.meta)
            self._stage.failed.discard(about.seq_id)
            if about.seq_id in self._ended:
                self._ended.discard(about.seq_id)
                return
            if about.more:
                self._ended.add(about.seq_id)
            self._end(about.seq_id)
        elif message.kind == FrameKind.FAILED:
            self._failed(message)
        elif message.kind == FrameKind.DISK:
            self._pass_on(decode(message.payload, self._a.stages))
        else:
            raise ProtocolError(f"the stage before sent a frame of kind {message.kind}")

    def _arrived(self, step: StepFrame, payload: memoryview) -> None:
        """Compute a received step, skipping sequences that have ended or failed and drafts behind a rejected token."""
        lacking, _ = self._resumption.sorted(step, self._a.stage)
        if payload.nbytes % step.rows or bool(payload.nbytes) != bool(lacking):
            raise ProtocolError(f"{payload.nbytes} bytes of hidden states arrived for {step.rows} rows")
        now = self._clock()
        step = step._replace(spent=self._arrivals.add(step.spent, step.sent_s, now, now - self._busy_since))
        if lacking and not (step.drafts or self._ended or self._stage.failed):
            self._step(step, payload)
            return
        over = self._ended | self._stage.failed
        useful = [
            index
            for index, seq_id in enumerate(step.seq_ids)
            if seq_id not in over and not (self._a.last and not self._sampler.follows(step, index))
        ]
        if useful and not lacking:
            self._replay_cached(step.only(useful))
        elif len(useful) == len(step.parts):
            self._step(step, payload)
        elif useful:
            rows = b"".join(rows_of(step, payload, index) for index in useful)
            self._step(step.only(useful), memoryview(rows))

    def _from_last(self, message: Message) -> None:
        if message.kind == FrameKind.RESULT:
            result, now = ResultFrame.decode(message.meta), self._clock()
            arrived = self._arrivals.add((), result.sent_s, now, now - self._busy_since)
            self._first().take(result, arrived[-1].waited_s)
        elif message.kind == FrameKind.FAILED:
            self._failed(message)
        elif message.kind == FrameKind.DISK:
            self._came_back(decode(message.payload, self._a.stages))
        else:
            raise ProtocolError(f"the last stage sent a frame of kind {message.kind}")

    def _from_rank_0(self, message: Message) -> None:
        if message.kind == FrameKind.STEP:
            self._stage.follow(StepFrame.decode(message.meta))
        elif message.kind == FrameKind.END:
            seq_id = EndFrame.decode(message.meta).seq_id
            self._stage.failed.discard(seq_id)
            self._stage.drop(seq_id)
        elif message.kind == FrameKind.DISK:
            self._stage.handle(decode(message.payload, self._a.stages))
        else:
            raise ProtocolError(f"rank 0 of the stage sent a frame of kind {message.kind}")

    def _from_next(self, message: Message) -> None:
        raise ProtocolError(f"the stage after sent a frame of kind {message.kind} against the ring")

    def _from_shard(self, message: Message) -> None:
        failed = self._stage.read_failure(message)
        # A failed batch is retried one sequence at a time, whichever shard reported the failure first.
        if failed is not None and len(failed.seq_ids) == 1:
            self._fail(SequenceFault(failed.seq_ids[0], failed.reason))

    def _failed(self, message: Message) -> None:
        failed = FailureFrame.decode(message.meta)
        for seq_id in failed.seq_ids:
            self._fail(SequenceFault(seq_id, failed.reason))

    # -- the disk tier

    def _pass_on(self, message: DiskMessage) -> None:
        """Do this stage's part of a message, and send it to the next stage."""
        message = self._stage.handle(message)
        if isinstance(message, Save):
            self._mirrors.save(message)
            if self._a.last:
                return
        if self._links.next is None:
            self._came_back(message)
        else:
            bulk = isinstance(message, Fetch) and bool(message.layers)
            self._links.next.send(b"", encode(message), kind=FrameKind.DISK, bulk=bulk)

    def _came_back(self, message: DiskMessage) -> None:
        """On the first stage: take a message that has gone around. A fetch for an earlier stage goes around again."""
        is_short = isinstance(message, Lookup) and len(message.inventories) != self._a.stages
        if self._disk is None or isinstance(message, Save) or is_short:
            raise ProtocolError("the last stage sent a frame of the disk tier that nobody asked for")
        if isinstance(message, Fetch) and message.target != DONE:
            self._pass_on(message)
        else:
            self._disk.take(message)

    # -- a step

    def _step(self, step: StepFrame, data: Any) -> None:
        """Compute a step with the stage's shards, then sample or forward the output. End the requests that fail."""
        if self._a.last:
            self._begin(step)
        for found in self._stage.compute(step, data):
            if isinstance(found, SequenceFault):
                self._fail(found)
            elif self._a.last:
                self._sample_and_emit(self._timed(found), found.output)
            else:
                try:
                    self._send_output(self._timed(found), found.output)
                finally:  # the replacement of a next stage that has just died needs these rows too
                    self._caches.outputs.add(found.step.parts, found.output.states)

    def _begin(self, step: StepFrame) -> None:
        """On the last stage: register the requests that start with a step."""
        self._sampler.begin(step)
        if self._head is not None:
            self._head.begin(step.sampling)

    def _timed(self, computed: ComputedStep) -> StepFrame:
        """Return the step with this stage's compute, collective and link times added to its queueing time."""
        step, _, busy_s, network_s = computed
        *before, here = step.spent
        here = StageTimes(here.waited_s, busy_s - network_s, network_s, self._a.link.onward_s)
        return step._replace(spent=[*before, here], takes_trees=step.takes_trees and self._takes_trees)

    def _replay_cached(self, step: StepFrame) -> None:
        """Handle a step that this stage caches from an earlier epoch or on disk: resend the stored outputs that the
        next stage lacks.
        """
        lacking, held = ([], []) if self._a.last else self._resumption.sorted(step, self._a.stage + 1)
        loaded = self._stage.load(step, needs_rows=bool(lacking)) if step.is_loaded_at(self._a.stage) else b""
        if isinstance(loaded, SequenceFault):
            self._fail(loaded)
            return
        step = self._timed(ComputedStep(step, BatchOutput(), 0.0, 0.0))
        if self._a.last:
            self._begin(step)
            self._send_result(step, [SampledTokens(seq_id) for seq_id in step.seq_ids])
            return
        if lacking:
            onward = step.only(lacking)
            self._send(onward, memoryview(loaded or b"".join(self._caches.outputs.of(part) for part in onward.parts)))
        if held:
            self._send(step.only(held))

    def _send_output(self, step: StepFrame, output: BatchOutput) -> None:
        rms, worst = self._backend.quantisation_error
        if rms or worst:
            step = step._replace(code_rms=max(rms, step.code_rms), code_worst=max(worst, step.code_worst))
        lacking, held = self._resumption.sorted(step, self._a.stage + 1)
        if not held:
            self._send(step, output.states)
            return
        self._send(step.only(held))
        for index in lacking:
            self._send(step.alone(index), rows_of(step, output.states, index))

    def _send(self, step: StepFrame, states: Any = _NOTHING) -> None:
        """Send a step to the next stage. `states` is empty if that stage already caches these positions."""
        assert self._links.next is not None
        step = step._replace(sent_s=self._clock())
        bulk = self._priorities.bulk(step, states.nbytes)
        self._links.next.send(step.encode(), states, kind=FrameKind.STEP, bulk=bulk)

    def _sample_and_emit(self, step: StepFrame, output: BatchOutput) -> None:
        def send(sampled: list[SampledTokens]) -> None:
            if self._head is not None:
                sampled = self._head.draft(step, output.head_states, sampled)
            if sampled:
                self._send_result(step, sampled, takes_trees=step.takes_trees)

        # The ring first: the daemon can wait, the next step cannot.
        _, tokens, failed = self._sampler.take(step, output.logits, output.final_states, on_sampled=send)
        for seq_id, reason in failed.items():
            self._fail(SequenceFault(seq_id, self._stage.located(step, seq_id, reason)))
        if tokens:
            self._emit(*(TokenEvent(self._epoch, *token) for token in tokens))

    def _send_result(self, step: StepFrame, sampled: list[SampledTokens], *, takes_trees: bool = False) -> None:
        result = ResultFrame(sampled, step.slowest_s, step.queued_s, self._clock(), takes_trees)
        if self._scheduler is None:
            assert self._links.next is not None
            self._links.next.send(result.encode(), kind=FrameKind.RESULT)
        else:
            self._scheduler.take(result)

    def _fail(self, fault: SequenceFault) -> None:
        """Fail a request: notify the first stage, which ends it on all stages and reports to its daemon."""
        seq_id, reason = fault
        if self._scheduler is not None:
            request = self._scheduler.fail(seq_id, reason)
            if request is not None:
                self._end(seq_id)
                self._emit(FailureEvent(self._epoch, "", reason, fatal=False, request=request))
        elif seq_id not in self._ended and seq_id not in self._stage.failed:
            self._stage.failed.add(seq_id)
            self._drop(seq_id)
            assert self._links.next is not None
            self._links.next.send(FailureFrame([seq_id], reason).encode(), kind=FrameKind.FAILED)

    def _drop(self, seq_id: int) -> None:
        self._stage.drop(seq_id)
        self._sampler.drop(seq_id)
        if self._head is not None:
            self._head.drop(seq_id)

    def _end(self, seq_id: int) -> None:
        """Free a sequence on this shard, on the stage's other shards and on the following stages."""
        self._drop(seq_id)
        if self._a.last:
            return
        assert self._links.next is not None
        if self._priorities.end(seq_id):
            self._links.next.send(EndFrame(seq_id, more=True).encode(), kind=FrameKind.END)
            self._links.next.send(EndFrame(seq_id).encode(), kind=FrameKind.END, bulk=True)
        else:
            self._links.next.send(EndFrame(seq_id).encode(), kind=FrameKind.END)

    def _first(self) -> Scheduler:
        if self._scheduler is None:
            raise ProtocolError("requests begin and end at rank 0 of the first stage; this shard is not it")
        return self._scheduler
