"""Decides what the first stage sends into the ring next: a decode batch or a prefill chunk. Pure.

Continuous batching (Orca, OSDI 2022): requests join and leave at every step. Prompts enter in chunks (chunked prefill,
after Sarathi-Serve, arXiv:2403.02310), which alternate with the steps of streams (requests that are decoding). No
stream gets a second step while a chunk waits, and the chunks between two decode steps take a bounded total time. So:

- a chunk whose turn has come waits for at most one step of every stream, once the ring has capacity for it
- a decode step waits for at most three passes of the ring, over all stages together, if a chunk can be that short
  (`mesh.worker.ring.scheduling.chunks`)

While no request decodes, chunks may be longer, because short chunks take more time in total. A new request then waits
for six passes, or some seconds behind a prompt that had the ring to itself.

A request allocates KV cache as it grows. When none is left, cached prefixes are evicted first. Then the newest request
of the lowest priority is preempted and recomputed later (as in vLLM, arXiv:2309.06180). So no stage runs out of memory
in the middle of a stream, and only rounding can change a token, whose random number depends on the seed and its index.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType
from typing import Final, NamedTuple

from mesh.errors import RequestError
from mesh.protocol.admission import admission_rank
from mesh.protocol.disk_tier import MIN_DISK_TOKENS
from mesh.protocol.images import chunk_end
from mesh.protocol.sequences import PREFIX
from mesh.protocol.worker import ResumeRequest, WorkerRequest
from mesh.worker.backends.contract import LOST_PREFIX, MAX_SEQUENCES, BatchSlice, Prefilled
from mesh.worker.ring.cache.prefix_cache import CachedPrefix
from mesh.worker.ring.cache.snapshots import MIN_SPLIT_PROMPT, PROMPT_TAIL, SnapshotPlanner
from mesh.worker.ring.frames import ResultFrame, SampledTokens, SamplingSetup, StepFrame
from mesh.worker.ring.scheduling.chains import ChainSpeculation
from mesh.worker.ring.scheduling.chunks import CHUNK, SCORED_CHUNK, PrefillChunker
from mesh.worker.ring.scheduling.delegation import Delegation
from mesh.worker.ring.scheduling.disk_tier import DiskTier
from mesh.worker.ring.scheduling.kv_cache import KVCacheManager
from mesh.worker.ring.scheduling.micro_batches import MicroBatches
from mesh.worker.ring.scheduling.priorities import opening_rows
from mesh.worker.ring.scheduling.sequence import SequenceState, check
from mesh.worker.ring.scheduling.speculation import Speculation
from mesh.worker.ring.scheduling.trees import TreeSpeculation
from mesh.worker.speculative.model import DraftModel
from topology.model import recurrent_sequences

#: Time budget for the prefill chunks between two decode steps, in passes of the ring, over all stages together.
_CHUNK_PASSES: Final = 3.0
#: The same budget for one chunk while no request decodes. On a CPU, prefill takes twice as long in chunks of 16
#: positions as in chunks of 512, and a tenth longer in these chunks of about 100.
_IDLE_CHUNK_PASSES: Final = 6.0


class PlannedStep(NamedTuple):
    """A step to push through the ring, the token ids of its rows, and what a prefiller has computed of them."""

    step: StepFrame
    tokens: list[int]
    prefilled: Prefilled | None = None


class Scheduler:
    """The continuous-batching scheduler, which runs on the first stage.

    `context` is the max sequence length, and the KV caches hold `context * requests` positions. `stages` is the number
    of stages in the ring. `can_rewind` and `prefix_ttl_rows` come from the backend
    (`mesh.worker.backends.contract.Backend`). `vocabulary` is the number of rows of the model's embedding, which may
    differ from the tokenizer's size. `speculates` enables speculative decoding, and `drafts` is the draft model.
    `resumed` are requests of an earlier epoch that will be restarted, and its prefixes, which have these `texts`. New
    sequences get ids above `seq_id_base`. `snapshots` are this stage's, if the model is recurrent. `link_row_s` is the
    time of one row's hidden state on a link. `disk` is the prefix cache's disk tier, if the ring has one. `large_chunk`
    is `Assignment.prefill_rows`.
    """

    def __init__(
        self,
        *,
        context: int,
        stages: int = 1,
        requests: int = 1,
        chunk: int = CHUNK,
        large_chunk: int = 0,
        vocabulary: int = 2**31,
        can_rewind: bool = True,
        snapshots: SnapshotPlanner | None = None,
        max_sequences: int = MAX_SEQUENCES,
        prefix_ttl_rows: float = math.inf,
        speculates: bool = True,
        link_row_s: float = 0.0,
        drafts: DraftModel | None = None,
        resumed: Sequence[ResumeRequest] = (),
        texts: Mapping[int, CachedPrefix] = MappingProxyType({}),
        seq_id_base: int = 0,
        disk: DiskTier | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        #: Sequences that all stages are to drop before the next step.
        self.ended: list[int] = []
        #: Set while the ring has a prefiller.
        self.delegation: Delegation | None = None
        self._disk = disk
        self._context = context
        self._vocabulary = vocabulary
        self._link_row_s = link_row_s
        self._clock = clock
        # Enough chunks in flight to keep every stage busy, plus one on each link; fewer while requests decode.
        self._window, self._stages = 2 * stages + 2, stages
        self._chunks = PrefillChunker(longest=chunk, large=large_chunk, beside=stages, link_row_s=link_row_s)
        self._micro_batches = MicroBatches(stages)
        chains = ChainSpeculation(
            drafts,
            self._micro_batches,
            self._chunks,
            stages=stages,
            allowed=can_rewind and speculates,
            link_row_s=link_row_s,
            clock=clock,
        )
        self._splits_prompts = can_rewind and snapshots is not None
        self._chunks_in_flight = 0
        self._last_seq_id = seq_id_base
        self._arrivals = 0
        #: The sequences that are decoding; the slowest stage's time for the chunks since their last steps; and the
        #: number of decode steps since then.
        self._streams: set[int] = set()
        self._chunked_s = 0.0
        self._steps = 0
        self._waiting: list[SequenceState] = []
        self._running: dict[int, SequenceState] = {}
        self._cache = KVCacheManager(
            context * requests,
            self._running,
            self._drop,
            can_rewind=can_rewind,
            max_sequences=max_sequences if snapshots is None else min(max_sequences, recurrent_sequences(requests)),
            restore_point=None if snapshots is None else snapshots.restore_point,
            prefix_ttl_rows=prefix_ttl_rows,
            resumed=resumed,
            texts=texts,
        )
        trees = TreeSpeculation(drafts, self._cache, self._drop, seq_id_base=seq_id_base, clock=clock)
        self._speculation = Speculation(chains, trees, vocabulary=vocabulary)
        self._prefill: deque[SequenceState] = deque()
        self._ready: deque[SequenceState] = deque()
        #: The sequence whose chunk was the last step, and the sequence that got the most recent chunk.
        self._fed: SequenceState | None = None
        self._served: SequenceState | None = None

    # -- requests

    def enqueue(self, request: WorkerRequest) -> None:
        """Queue a request. An identical one that is already queued or running is a retry after a timeout, or brings
        a cache key that was not known at first.

        Raises RequestError if the request is malformed, or if a different request has the same id.
        """
        known = [seq for seq in (*self._waiting, *self._running.values()) if not seq.is_cancelled]
        if (same := next((seq for seq in known if seq.request == request), None)) is not None:
            same.request = request
            if self._disk is not None and self._running.get(same.seq_id) is same:
                self._disk.begin(same)
            return
        seq = SequenceState(request, self._arrivals + 1, self._context)
        if self._splits_prompts and request.prompt_tokens >= MIN_SPLIT_PROMPT and not seq.pooled:
            seq.tail_start = request.prompt_tokens - PROMPT_TAIL
        check(request, self._context, self._vocabulary, pooled=seq.pooled)
        if any(each.request_id == request.request for each in known):
            raise RequestError(f"request {request.request} is already under way")
        self._arrivals += 1
        self._waiting.append(seq)
        seq.ready_s = self._clock()
        self._ready += self._speculation.make_room()
        self._admit()

    def stop(self, name: str) -> int | None:
        """Cancel a request. Returns the sequence id that the ring must drop, or None if there is none.

        What was computed of a long text stays in the prefix cache, where a client that retries finds it. The name
        `PREFIX` empties that cache.
        """
        if name == PREFIX:
            self._cache.drop_prefixes()
        for seq in self._waiting:
            if seq.request_id == name:
                self._waiting.remove(seq)
                self._admit()  # those behind it may fit
                return None
        for seq in self._running.values():
            if seq.request_id == name and not seq.is_cancelled:
                if (
                    seq.position < MIN_DISK_TOKENS
                    or seq.pooled
                    or not seq.entered
                    or seq.position < max(seq.bounds, default=0)
                ):
                    self._remove(seq)
                    return seq.seq_id
                seq.is_cancelled = True
                if self.delegation is not None:
                    self.delegation.forget(seq)
                if not seq.chunks:
                    self._finish(seq)
                elif seq in self._prefill:  # a fork could overtake the chunks in flight
                    self._prefill.remove(seq)
                break
        return None

    def fail(self, seq_id: int, reason: str = "") -> str | None:
        """Remove a failed sequence. Returns its request id, or None if it has already ended or will be recomputed."""
        if (stream := self._speculation.fail(seq_id)) is not None:
            # Which of its steps in flight still give tokens is unknown, so it starts anew.
            self._preempt(stream)
            self._admit()
        seq = self._running.get(seq_id)
        if seq is None:
            self._cache.discard(seq_id)  # a step was still in flight when it ended
            return None
        # A stage drops a sequence as soon as it fails there, so a fork that was in flight found nothing to copy.
        lost_source = seq.forked_from and seq.forked_from not in self._running
        has_missed = self._disk is not None and seq_id not in self._streams and self._disk.may_have_missed(seq)
        has_missed |= reason.endswith(LOST_PREFIX) and not seq.misses
        if not (lost_source or has_missed or seq.is_cancelled):
            self._remove(seq)
            return seq.request_id
        seq.misses += has_missed
        self._preempt(seq)
        self._admit()
        return None

    def make_room(self, positions: int) -> bool:
        """See `KVCacheManager.make_room`. Sequences to drop are added to `ended`."""
        return self._cache.make_room(positions)

    def text(self, seq_id: int) -> Sequence[int]:
        """Return the tokens of a running or prefix-cached sequence; none for an unknown id."""
        seq = self._running.get(seq_id) or self._cache.prefixes.get(seq_id)
        return seq.tokens if seq is not None else ()

    def as_prefix(self, seq_id: int) -> CachedPrefix | None:
        """Return what a running or prefix-cached sequence offers to later requests; None if it offers nothing."""
        if (seq := self._running.get(seq_id)) is not None:
            return None if seq.pooled else CachedPrefix(seq.scope, seq.tokens, 0, seq.request.images)
        prefix = self._cache.prefixes.get(seq_id)
        return prefix if prefix is not None and prefix.tokens else None

    # -- results

    def take(self, result: ResultFrame, waited_s: float = 0.0) -> None:
        """Apply a step's result, which queued here for `waited_s`. Sequences to drop are added to `ended`."""
        now, chunked, prefilled = self._clock(), 0, 0
        for sampled in result.sampled:
            seq = self._running.get(sampled.seq_id)
            if seq is None:
                continue  # it was stopped meanwhile
            seq.forked_from = seq.moved_from = 0
            if seq.chunks:
                self._chunks_in_flight -= 1
                positions = seq.chunks.popleft()
                if seq.num_computed_tokens in seq.prefilled:
                    prefilled += positions
                elif seq.num_computed_tokens not in seq.loads:  # a load's time predicts no chunk's
                    chunked += positions
                seq.num_computed_tokens += positions
            else:
                self._micro_batches.end(sampled.seq_id, now, result.slowest_s, result.queued_s + waited_s)
            if seq.is_cancelled and not seq.chunks:
                self._finish(seq)
            elif sampled.tokens:
                self._append_tokens(seq, sampled, result)
                seq.ready_s -= waited_s
            elif sampled.finish_reason:  # a pooling request has its result
                self._drop(seq.seq_id)
                self._remove(seq)
            if self._disk is not None:
                self._disk.save(seq)
        if chunked:
            self._chunks.took(chunked, result.slowest_s)
        if self.delegation is not None and (chunked or prefilled):
            self.delegation.took(chunked + prefilled, result.slowest_s, was_prefilled=prefilled > 0)

    def _append_tokens(self, seq: SequenceState, sampled: SampledTokens, result: ResultFrame) -> None:
        if sampled.ordinal != seq.ordinal:
            return
        seq.tokens += sampled.tokens
        seq.ready_s = self._clock()
        seq.wants_prompt_logprobs, seq.forced = False, sampled.forced
        seq.num_computed_tokens = len(seq.tokens) - 1
        is_ready = self._speculation.take(seq, sampled, result)
        if sampled.finish_reason:
            self._finish(seq)
            return
        self._streams.add(seq.seq_id)
        if is_ready:
            self._ready.append(seq)

    def _finish(self, seq: SequenceState) -> None:
        """Remove a finished request, and keep its sequence in the prefix cache."""
        if self._disk is not None:
            self._disk.save(seq, is_last=True)
        self._cache.cache_prefix(seq)
        self._remove(seq)

    # -- steps

    def next(self) -> PlannedStep | None:
        """Return the next step, or None if all requests wait for the ring. Drop the `ended` sequences before running
        it.
        """
        if self._fed is not None:
            self._fed.ready_s, self._fed = self._clock(), None  # this stage has computed its chunk
        if (work := self._solo_step()) is not None:
            return work
        limit = self._stages if self._streams else self._window
        seq = self._next_prompt()
        is_free = seq is not None and not self._streams and seq.next_load is not None and seq.next_load.is_whole
        seq = seq if self._chunks_in_flight < limit or is_free else None  # such a load takes no room on a link
        if self._ready and not (seq is not None and self._steps >= len(self._streams)):
            work = self._decode()
            if work is not None:
                return work
        if seq is None or seq.seq_id not in self._running:  # a decode step may have preempted it
            return self._draft_only_step()
        # A stream that is still ready here lacks KV cache, which prompts may hold, so it does not count.
        if self._steps >= len(self._streams) - len(self._ready):
            self._steps, self._chunked_s = 0, 0.0
        longest_s = self._longest_s()
        if self._chunked_s > longest_s / 2:
            return self._draft_only_step()  # the remaining budget is hardly worth reading the weights for
        return self._chunk(seq, longest_s - self._chunked_s)

    def for_head(self, step: StepFrame) -> StepFrame:
        """Add to a step what the last stage's draft head needs: the tokens of new requests, and the ring's costs."""
        seqs = (self._running[each.seq_id] for each in step.sampling)
        sampling = [
            each if seq.pooled or seq.request.undrafted else each._replace(history=list(seq.tokens))
            for each, seq in zip(step.sampling, seqs, strict=True)
        ]
        return self._speculation.with_costs(step._replace(sampling=sampling), len(self._streams))

    def draft(self) -> bool:
        """Run the draft model once for each sequence where that pays off. Returns False if there was nothing to do.

        The draft model prefills a prompt as soon as the whole prompt has entered the ring.
        """
        entered = [
            seq
            for seq in self._running.values()
            if (seq.position >= len(seq.tokens) - 1 or seq.seq_id in self._streams) and not seq.pooled
        ]
        # Prompts count as the streams that they are about to be, or the draft model would prefill for a full ring.
        return self._speculation.draft(entered, sum(not seq.pooled for seq in self._running.values()))

    def _solo_step(self) -> PlannedStep | None:
        """Let speculation build the step of a stream that is alone, if it has a use for the whole ring."""
        if self._ready and len(self._running) + len(self._waiting) == 1 and self._speculation.take_over(self._ready[0]):
            self._ready.clear()
        if (found := self._speculation.step()) is None:
            return None
        step, tokens = found
        if step.waits:  # its first step, which always gives a token, keeps the time of a pass measured
            self._begin(step.parts, self._clock(), drafts_only=False)
        return PlannedStep(step, tokens)

    def _decode(self) -> PlannedStep | None:
        """Build a decode batch from as many ready streams as fit a micro-batch: one row each, plus their draft
        tokens.
        """
        max_streams = self._micro_batches.rows(len(self._streams))
        parts: list[BatchSlice] = []
        drafts: list[list[int]] = []
        tokens: list[int] = []
        waits: list[float] = []
        now = self._clock()
        for seq in list(self._ready):
            if len(parts) >= max_streams:
                break
            if seq.seq_id not in self._running or seq not in self._ready:
                continue  # preempted by an earlier stream of this batch
            drafted = self._speculation.window(seq, len(self._streams))
            if drafted is None:
                continue  # waiting for the draft model
            if not self._cache.allocate(seq, len(seq.tokens) + len(drafted)):
                drafted = []
                if not self._allocate_or_preempt(seq, len(seq.tokens)):
                    continue  # newer requests are in flight, and can be preempted when they return
            self._ready.remove(seq)
            unsent = seq.tokens[seq.position :]  # the last token, after any that were accepted on branches of a tree
            parts.append(self._part(seq, len(unsent) + len(drafted), wanted=1 + len(drafted)))
            waits.append(now - seq.ready_s)
            drafts.append(drafted)
            tokens += [*unsent, *drafted]
            seq.position += len(unsent) + len(drafted)
        if not parts:
            return None
        self._steps += len(parts)
        self._begin(parts, now, drafts_only=False)
        return PlannedStep(StepFrame(parts, drafts=drafts if any(drafts) else [], waits=waits), tokens)

    def _draft_only_step(self) -> PlannedStep | None:
        """Build a step of only draft tokens behind a stream's steps in flight, if the ring has capacity and it pays
        off.
        """
        if not self._micro_batches.has_capacity(len(self._streams)):
            return None
        for seq in [self._running[seq_id] for seq_id in self._streams]:
            drafts = self._speculation.another(seq, len(self._streams))
            if drafts and self._cache.allocate(seq, seq.position + len(drafts)):
                part = self._part(seq, len(drafts), wanted=len(drafts))
                step = StepFrame([part], drafts=[drafts], confirmed=seq.num_computed_tokens)
                seq.position += len(drafts)
                self._begin(step.parts, self._clock(), drafts_only=True)
                return PlannedStep(step, drafts)
        return None

    def _begin(self, parts: Sequence[BatchSlice], now: float, *, drafts_only: bool) -> None:
        seq_ids, rows = [part.seq_id for part in parts], [part.num_tokens for part in parts]
        row_s, delayed = self._chunks.position_s, self._chunks_in_flight > 0
        self._micro_batches.begin(seq_ids, now, rows, row_s, drafts_only=drafts_only, delayed=delayed)

    def _next_prompt(self, *, is_packed: bool = False) -> SequenceState | None:
        """Pick the sequence that gets the next prefill chunk, or that `is_packed` into the present step.

        None gets two in a row while others wait. The oldest gets every second one, because with equal turns a queue of
        long prompts would give all its first tokens at the end. For the same reason the other turns go to the one with
        the least left, after a first chunk for each new one in the order of arrival. A sequence whose prefix another
        sequence is still computing waits for that.
        """
        if not self._prefill:
            return None
        oldest = None if is_packed else min(self._prefill, key=lambda seq: seq.preemption_order)
        served, within_s = None, math.inf if len(self._running) == 1 else self._longest_s()

        def turn(seq: SequenceState) -> tuple[bool, int]:
            return seq is not oldest, len(seq.tokens) - seq.position if seq.entered else -1

        for seq in sorted(self._prefill, key=turn):
            if seq.prefix_donor is not None:
                seq_id, length = seq.prefix_donor
                other = self._running.get(seq_id)
                if other is not None and other.num_computed_tokens < length:
                    continue
                seq.prefix_donor = None
            if self._disk is not None and self._disk.holds_back(seq, self._cache.in_memory):
                continue
            if self.delegation is not None and self.delegation.holds_back(seq, self._prefill, within_s):
                continue
            if seq.chunks and self._must_drain(seq):
                continue
            if seq is not self._served:
                return seq
            served = seq
        return served

    def _longest_s(self) -> float:
        """Return the slowest stage's time budget for prefill between two decode steps; infinite before the
        first pass.
        """
        if self._stages > 1 and len(self._running) == 1 and not self._streams:
            return math.inf  # a prompt that has a pipeline to itself is cut for the pipeline alone
        turns = _CHUNK_PASSES if self._streams else _IDLE_CHUNK_PASSES
        return turns * self._micro_batches.pass_s / self._stages or math.inf

    def _chunk(self, seq: SequenceState, within_s: float) -> PlannedStep:
        """Build a prefill step from a prompt's next chunk, packed with whole short prompts that wait behind it."""
        rows = sum(len(each.tokens) - each.prefill_start for each in self._prefill)
        # A short text gains more from keeping all stages busy than from long chunks.
        if len(self._running) == 1 and (self._stages == 1 or len(seq.tokens) >= CHUNK):
            size = self._chunks.size_alone(self._micro_batches.slowest_s, rows, len(seq.tokens) - seq.position)
            if not self._waiting:
                size = self._chunks.size_large(len(seq.tokens) - seq.position) or size
        else:
            size = self._chunks.size(within_s, self._micro_batches.slowest_s, rows)
        self._micro_batches.delay()
        step = StepFrame([], [], [], [], [])
        packs = (not seq.entered or bool(seq.bounds)) and not seq.loads
        is_new, prefilled = not seq.entered, None
        self._enter(seq, step)
        if self.delegation is not None:
            size, prefilled = self.delegation.take(seq, size, is_new=is_new)
        if prefilled is not None:
            seq.prefilled.add(seq.position)
        # With `confirmed` a prompt may turn bulk. A resumed one must not: others' chunks travel in its steps.
        step = step._replace(load=seq.next_load, confirmed=0 if seq.bounds else seq.num_computed_tokens)
        tokens = self._add_chunk(seq, size, step)
        while packs and len(step.parts) < MAX_SEQUENCES:
            follower = self._next_prompt(is_packed=True)
            if follower is None or follower.seq_id in step.seq_ids or not follower.fits(size - len(tokens)):
                break
            if follower.pooled != seq.pooled:
                break
            self._enter(follower, step)
            tokens += self._add_chunk(follower, size, step)
        if self._streams:
            self._chunked_s += self._chunks.expected_s(len(tokens), self._micro_batches.slowest_s)
        return PlannedStep(step, tokens, prefilled)

    def _enter(self, seq: SequenceState, step: StepFrame) -> None:
        """Add to a request's first step its sampling settings, and the fork that it starts from."""
        if seq.entered:
            return
        request = seq.request
        seq.entered = True
        step.sampling.append(
            SamplingSetup(
                seq.seq_id,
                request.request,
                seq.ordinal,
                request.max_tokens,
                request.sampling,
                list(request.stop_tokens),
                request.prompt_tokens,
                list(seq.tokens) if seq.params.looks_back else [],
            )
        )
        if self._disk is not None and self._disk.replaces_fork(seq):
            self._cache.give_up_fork(seq)
            return
        fork, seq.fork = seq.fork or self._cache.fork(seq), None
        if fork is not None:
            step.forks.append(fork)
            seq.position = seq.num_computed_tokens = seq.prefill_start = fork.position
            seq.forked_from = fork.source if fork.source in self._running else 0
            seq.moved_from = fork.source if fork.move else 0

    def _add_chunk(self, seq: SequenceState, size: int, step: StepFrame) -> list[int]:
        self._prefill.remove(seq)
        self._served = seq
        size = min(size, self._opening_rows(seq) or size)
        if seq.wants_prompt_logprobs:
            size = min(size, SCORED_CHUNK)
        start = seq.position
        end = chunk_end(seq.request.images, start, start + seq.chunk(size))
        if step.load is not None:
            start, end = step.load.segment.start, step.load.segment.end
            seq.num_computed_tokens -= seq.position - start
            seq.position = start
            seq.prefill_start = end if step.load.is_whole else seq.prefill_start
        step.waits.append(self._clock() - seq.ready_s)
        if end < len(seq.tokens):
            self._prefill.append(seq)
            self._fed = seq
        elif self.delegation is not None:
            self.delegation.forget(seq)
        wanted = end - start if seq.wants_prompt_logprobs else int(end == len(seq.tokens) and not seq.pooled)
        step.parts.append(self._part(seq, end - start, wanted=wanted))
        seq.position = end
        seq.is_bulk |= bool(self._streams) and not (seq.chunks or step.forks)
        seq.chunks.append(end - start)
        self._chunks_in_flight += 1
        return seq.tokens[start:end]

    def _must_drain(self, seq: SequenceState) -> bool:
        """Whether a prompt's chunks in flight must come around the ring, so that its others may follow as bulk."""
        holds_up = self._streams and not (seq.bounds or seq.is_bulk)
        return bool(holds_up and opening_rows(len(seq.tokens) - seq.position, self._link_row_s))

    def _opening_rows(self, seq: SequenceState) -> int:
        """The rows of a fork that must come around the ring before its others may follow as bulk; 0 for none."""
        opens = self._streams and not seq.bounds and 0 < seq.prefill_start == seq.num_computed_tokens
        return opening_rows(len(seq.tokens) - seq.prefill_start, self._link_row_s) if opens else 0

    def _part(self, seq: SequenceState, count: int, *, wanted: int) -> BatchSlice:
        self._cache.computed(count)
        sizes = count, wanted, seq.max_len, seq.request.prompt_tokens
        return BatchSlice(seq.seq_id, seq.position, *sizes, seq.pooled, seq.request.images, seq.adapters)

    # -- admission and preemption

    def _admit(self) -> None:
        """Admit waiting requests, each user's in arrival order, and stop at the first that does not fit the KV
        cache.
        """
        while self._waiting:
            seq = min(self._waiting, key=self._rank)
            if not self._cache.can_admit(seq):
                return
            self._waiting.remove(seq)
            resumed = self._cache.resumed(seq)
            self._last_seq_id += 1
            seq.run(*((resumed.seq_id, resumed.starts) if resumed is not None else (self._last_seq_id,)))
            self._cache.begin(seq)
            if self._disk is not None:
                self._disk.begin(seq)
            self._running[seq.seq_id] = seq
            self._prefill.append(seq)

    def _rank(self, seq: SequenceState) -> tuple[int, int, int]:
        """Return the admission sort key, lowest first: priority, then the user's KV cache usage, then arrival."""
        user = seq.request.user
        held = sum(other.num_allocated for other in self._running.values() if other.request.user == user) if user else 0
        return *admission_rank(seq.request.priority, held), seq.arrival

    def _allocate_or_preempt(self, seq: SequenceState, positions: int) -> bool:
        """Grow a stream's KV cache to `positions`, preempting lower-ranked requests not in flight. Returns success."""
        while not self._cache.allocate(seq, positions):
            outside = (other for other in (*self._ready, *self._prefill) if not other.chunks)
            victim = max(outside, key=lambda other: other.preemption_order, default=seq)
            if victim.preemption_order <= seq.preemption_order:
                return False
            self._preempt(victim)
        return True

    def _preempt(self, seq: SequenceState) -> None:
        """Free a sequence's KV cache at all stages. It waits, and is recomputed when it is admitted again."""
        self._remove(seq, admit=False)
        self._drop(seq.seq_id)
        if not seq.is_cancelled:
            self._waiting.append(seq)

    def _drop(self, seq_id: int) -> None:
        self.ended.append(seq_id)  # not a bound `append`: the ring replaces the list when it drains it

    def _remove(self, seq: SequenceState, *, admit: bool = True) -> None:
        del self._running[seq.seq_id]
        if seq.moved_from:  # a first step that fails does not reach the later stages
            self._drop(seq.moved_from)
        if seq in self._prefill:
            self._prefill.remove(seq)
        if seq in self._ready:
            self._ready.remove(seq)
        self._streams.discard(seq.seq_id)
        self._micro_batches.forget(seq.seq_id)
        if self._disk is not None:
            self._disk.forget(seq)
        if self.delegation is not None:
            self.delegation.forget(seq)
        self._speculation.forget(seq)
        self._chunks_in_flight -= len(seq.chunks)
        seq.chunks.clear()
        self._cache.free(seq)
        if admit:
            self._admit()
