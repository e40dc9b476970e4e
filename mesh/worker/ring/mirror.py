"""Hot standbys: a standby receives the same inputs as a stage and fills its own KV caches, slightly behind.

The previous stage sends its stored outputs; the first stage sends token ids to its own standby. Inputs travel as bulk,
and only once they contain no unverified draft. They go in pieces, each a batch over all sequences, which the standby
acknowledges after computing it. Only full pieces and forks are sent without waiting for that acknowledgement. A standby
spends at most a quarter of its time on small pieces; many rows at once cost it little more than one. No KV cache
crosses the wire, so a standby may use another backend, and one device may mirror a stage of several. It tracks
sequences like a stage that survives an epoch (`mesh.worker.ring.cache.caches`).

A standby holds a sequence for as long as its stage does, so it also has the stage's prefixes, and it saves them to its
own site's disk tier. Before a ring moves, its new stages are standbys too. They may have several shards, and each feeds
the next, so the two rings need not divide their layers alike.
"""

from __future__ import annotations

import math
import time
from array import array
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import chain
from typing import Any, Final, Protocol

from mesh.protocol.assignment import Assignment
from mesh.protocol.images import chunk_end
from mesh.protocol.worker import ProtocolError, ResumeRequest
from mesh.worker.backends.contract import MAX_SEQUENCES, Backend, BatchSlice
from mesh.worker.measures.pace import StepLog
from mesh.worker.ring.cache.caches import SequenceTable
from mesh.worker.ring.cache.prefix_cache import CachedPrefix
from mesh.worker.ring.cache.rewinding import snapshots_of
from mesh.worker.ring.disk.messages import Save, decode, encode
from mesh.worker.ring.disk.store import EntryStore, OpenStore
from mesh.worker.ring.frames import EndFrame, Fork, FrameKind, ResultFrame, SampledTokens, SamplingSetup, StepFrame
from mesh.worker.ring.group import OpenGroup, open_group
from mesh.worker.ring.image_files import ImageSender, with_files
from mesh.worker.ring.links import Follower, RingChannels
from mesh.worker.ring.scheduling.chunks import CHUNK
from mesh.worker.ring.stage import ComputedStep, StageRunner, rows_of
from topology.model import recurrent_sequences
from transport import Message, TransportError

#: Min and max rows of a piece. A memory-bound device takes hardly longer for 16 rows than for one, and 128 rows are 2
#: MB for a 70B model in 16 bits.
MIN_ROWS, MAX_PIECE_ROWS = 16, 128
#: Max pieces in flight. The sender runs only between two prefill chunks, so it must send a whole chunk each time while
#: the standby still computes the previous one.
WINDOW: Final = 2 * CHUNK // MAX_PIECE_ROWS
#: A piece below `MIN_ROWS` may be sent once the standby has idled this many times as long as the last such piece took.
REST: Final = 3
#: A standby has caught up when it is fewer rows behind than this.
NEAR: Final = 2 * MIN_ROWS
#: The `array` type code of token ids on the wire.
_TOKEN: Final = "I"


class FrameChannel(Protocol):
    """The channel interface between a standby and its source. `EpochChannel` implements it."""

    def send(self, meta: bytes, payload: Any = b"", *, kind: int, bulk: bool = False) -> object:
        """Queue one message without blocking; at low priority if `bulk`. See `transport.Channel.send`."""

    def poll(self) -> Message | None:
        """Return the next received message without blocking, or None."""


class StageInputs(Protocol):
    """A source of a stage's inputs for its standby: `mesh.worker.ring.cache.outputs.ActivationStore` or
    `TokenInputs`.
    """

    def positions(self, seq_id: int) -> int:
        """Return how many positions of a sequence's inputs are available."""

    def of(self, part: BatchSlice) -> bytes:
        """Return the input bytes for a slice of a sequence."""


class TokenInputs:
    """The first stage's inputs, which are token ids. For `text` and `as_prefix` see `Scheduler`."""

    def __init__(
        self, text: Callable[[int], Sequence[int]], as_prefix: Callable[[int], CachedPrefix | None] = lambda _: None
    ) -> None:
        self._text = text
        self._as_prefix = as_prefix

    def users(self, seq_ids: Iterable[int]) -> list[tuple[int, str]]:
        """Return those of the sequences that may become prefixes, each with its user."""
        return [(seq_id, prefix.scope[0]) for seq_id in seq_ids if (prefix := self._as_prefix(seq_id)) is not None]

    def positions(self, seq_id: int) -> int:
        """Return how many tokens the sequence has."""
        return len(self._text(seq_id))

    def of(self, part: BatchSlice) -> bytes:
        """Return the token ids of a slice of a sequence, as bytes."""
        return array(_TOKEN, self._text(part.seq_id)[part.position : part.position + part.num_tokens]).tobytes()


class Mirror:
    """Sends a stage's inputs to its hot standby, in pieces of at most `max_rows` rows.

    `caches` is the sending stage's sequence table, which is ahead of the standby's. `held` maps sequence ids to the
    number of positions that the standby still caches from an earlier epoch.
    """

    def __init__(
        self,
        channel: FrameChannel,
        caches: SequenceTable,
        inputs: StageInputs,
        max_rows: int = MAX_PIECE_ROWS,
        clock: Callable[[], float] = time.monotonic,
        *,
        held: Mapping[int, int] | None = None,
    ) -> None:
        self._channel = channel
        self._caches = caches
        self._inputs = inputs
        self._images = ImageSender() if isinstance(inputs, TokenInputs) else None
        self._max_rows = max_rows
        self._clock = clock
        self._rests_until = math.inf
        self._sent = dict(held or {})
        self._in_flight = 0
        self._rows = 0
        #: What the stage has saved to disk, and the standby is yet to.
        self._saves: list[Save] = []
        self._takes_saves: bool | None = None

    def save(self, message: Save) -> None:
        """Have the standby save segments to its disk tier, once it has computed them."""
        if self._takes_saves is not False:
            self._saves.append(message)

    def tick(self, min_rows: int = MIN_ROWS, *, urgent: bool = False) -> bool:
        """Send the standby its next inputs. Returns whether any were sent. Raises TransportError if the standby is
        gone.

        A piece is sent if none is in flight and a sequence lags by `min_rows` rows. Full pieces and forks are sent as
        far as the window allows. A standby that has idled long enough also gets smaller pieces, unless `urgent`: the
        ring is broken and the standby may take over. It then computes those rows with the next token, and a piece would
        only delay its commands.
        """
        while (answer := self._channel.poll()) is not None:
            self._acknowledged(ResultFrame.decode(answer.meta))
        if self._clock() >= self._rests_until and not urgent:
            min_rows = 1
        if self._saves and not urgent:
            self._send_saves()
        self._end()
        before = self._in_flight
        while self._in_flight < WINDOW and (
            self._fork() or self._step(self._max_rows if self._in_flight else min_rows)
        ):
            self._in_flight += 1
        return self._in_flight > before

    def _acknowledged(self, result: ResultFrame) -> None:
        self._in_flight = max(0, self._in_flight - 1)
        self._takes_saves = result.takes_saves
        self._rests_until = self._clock() + (REST * result.slowest_s if self._rows < MIN_ROWS else 0.0)

    def _send_saves(self) -> None:
        """Pass on the saves whose rows were sent. Those of an ended sequence lapse: its next turn saves them again."""
        waiting = []
        for save in self._saves if self._takes_saves is not False else ():
            if self._takes_saves and all(each.end <= self._sent.get(save.seq_id, 0) for each in save.segments):
                self._channel.send(b"", encode(save), kind=FrameKind.DISK, bulk=True)
            elif self._caches.filled(save.seq_id):
                waiting.append(save)
        self._saves = waiting

    def _end(self) -> None:
        """Make the standby free ended sequences that no pending fork needs: new rows may need the space."""
        sources = {fork.source for seq_id, fork in self._caches.forks.items() if seq_id not in self._sent}
        for seq_id in [seq_id for seq_id in self._sent if not self._caches.filled(seq_id) and seq_id not in sources]:
            del self._sent[seq_id]
            if self._images is not None:
                self._images.drop(seq_id)
            self._channel.send(EndFrame(seq_id).encode(), kind=FrameKind.END, bulk=True)

    def _fork(self) -> bool:
        """Send the first rows of a sequence that shares a prefix with one that the standby caches."""
        for last, request in self._sequences():
            fork = self._forked(last.seq_id)
            if fork is None or (held := self._sent.get(fork.source, -1)) < min(fork.position, self._ready(fork.source)):
                continue  # wait until the standby has the shared prefix
            fork = fork._replace(position=min(fork.position, held))
            if (count := self._ready(last.seq_id) - fork.position) > 0:
                if fork.move:
                    del self._sent[fork.source]
                self._send([(_piece(last, fork.position, min(count, self._max_rows)), request)], [fork])
                return True
        return False

    def _sequences(self) -> list[tuple[BatchSlice, str]]:
        """The sequences to mirror. A first stage that took one over has its image files only after its next step."""
        found = self._caches.sequences()
        return found if self._images is None else [each for each in found if all(i.data for i in each[0].images)]

    def _forked(self, seq_id: int) -> Fork | None:
        """Return the fork of a sequence that is new to the standby, if the standby has or will get the fork's
        source.
        """
        fork = None if seq_id in self._sent else self._caches.forks.get(seq_id)
        return fork if fork is not None and (fork.source in self._sent or self._ready(fork.source)) else None

    def _step(self, min_rows: int) -> bool:
        """Send one batch of rows over all sequences, starting with the sequences that lag most.

        One sequence has to lag by `min_rows`. `NEAR` rows will do if all together fill a piece, as when several prompts
        share each chunk.
        """
        sequences = [each for each in self._sequences() if self._forked(each[0].seq_id) is None]
        sequences.sort(key=lambda each: -self._num_missing(each[0].seq_id))
        missing = [max(0, self._num_missing(last.seq_id)) for last, _ in sequences]
        if max(missing, default=0) < (min(min_rows, NEAR) if sum(missing) >= self._max_rows else min_rows):
            return False
        parts, budget = [], self._max_rows
        for last, request in sequences:
            if (count := min(self._num_missing(last.seq_id), budget)) > 0:
                parts.append((_piece(last, self._sent.get(last.seq_id, 0), count), request))
                budget -= parts[-1][0].num_tokens
        self._send(parts, [])
        return True

    def _send(self, rows: Sequence[tuple[BatchSlice, str]], forks: list[Fork], *, is_prefilled: bool = False) -> None:
        """Send the standby one step frame with the inputs of `rows`, which are (batch slice, request id) pairs."""
        parts = [part._replace(num_logits=0, pooled=False) for part, _ in rows]
        named = [
            SamplingSetup(p.seq_id, request, 0, 0, b"", [], p.prompt_len)
            for p, request in rows
            if p.seq_id not in self._sent
        ]
        self._sent |= {part.seq_id: part.position + part.num_tokens for part in parts}
        lag_rows = sum(max(0, self._num_missing(last.seq_id)) for last, _ in self._caches.sequences())
        users = self._inputs.users(each.seq_id for each in named) if isinstance(self._inputs, TokenInputs) else []
        step = StepFrame(parts, named, forks=forks, lag_rows=lag_rows, users=users, is_prefilled=is_prefilled)
        self._rows = step.rows
        files = b"" if self._images is None else self._images.pack(parts)
        self._channel.send(
            step.encode(), b"".join((*map(self._inputs.of, parts), files)), kind=FrameKind.STEP, bulk=True
        )

    def _num_missing(self, seq_id: int) -> int:
        """Return how many positions of a sequence are ready for the standby but not sent yet."""
        return self._ready(seq_id) - self._sent.get(seq_id, 0)

    def _ready(self, seq_id: int) -> int:
        """Return how many positions of a sequence are confirmed and have inputs available for a standby."""
        return min(self._caches.num_confirmed(seq_id), self._inputs.positions(seq_id))


def _piece(last: BatchSlice, position: int, count: int) -> BatchSlice:
    """A slice of about `count` rows from `position` on, of the sequence of `last`, that cuts no bidirectional image."""
    return last._replace(position=position, num_tokens=chunk_end(last.images, position, position + count) - position)


class Mirrors:
    """The `Mirror` of each standby that a worker feeds. `caches` is the worker's sequence table."""

    def __init__(self, links: RingChannels, caches: SequenceTable, clock: Callable[[], float]) -> None:
        self._links, self._caches, self._clock = links, caches, clock
        self._mirrors: dict[Follower, Mirror] = {}

    def add(self, follower: Follower, inputs: StageInputs, resumed: Sequence[ResumeRequest]) -> None:
        """Start sending a standby its `inputs`. `resumed` is what it still caches from an earlier epoch."""
        held = {each.seq_id: min(each.starts, default=0) for each in resumed}
        channel = self._links.followers[follower]
        self._mirrors[follower] = Mirror(channel, self._caches, inputs, clock=self._clock, held=held)

    def clear(self) -> None:
        """Stop feeding all standbys."""
        self._mirrors = {}

    def save(self, message: Save) -> None:
        """See `Mirror.save`."""
        for mirror in self._mirrors.values():
            mirror.save(message)

    def tick(self, *, urgent: bool = False) -> bool:
        """See `Mirror.tick`. Losing a standby is no error."""
        fed = False
        for follower, mirror in tuple(self._mirrors.items()):
            try:
                fed = mirror.tick(urgent=urgent) or fed
            except TransportError:
                del self._mirrors[follower]
                self._links.drop_standby(follower)
        return fed


class HotStandby:
    """What rank 0 of a standby runs instead of a `Ring`: it computes the inputs from `channel`, and samples nothing.

    Its KV cache may be smaller than that of the stage which it follows. It then does without the oldest sequences.
    """

    def __init__(
        self,
        assignment: Assignment,
        backend: Backend,
        links: RingChannels,
        channel: FrameChannel,
        *,
        caches: SequenceTable,
        step_log: StepLog,
        clock: Callable[[], float] = time.monotonic,
        open_group: OpenGroup = open_group,
        open_store: OpenStore = EntryStore,
    ) -> None:
        self.broken = False
        #: Whether the standby lagged by fewer than `NEAR` rows according to the last piece.
        self.caught_up = False
        self._a, self._backend = assignment, backend
        self._clock = clock
        self._links = links
        self._channel = channel
        self._caches = caches
        self._stage = StageRunner(
            assignment,
            backend,
            links,
            caches=caches,
            step_log=step_log,
            clock=clock,
            open_group=open_group,
            open_store=open_store,
        )
        self._mirrors = Mirrors(links, caches, clock)
        self._max_sequences: int = getattr(backend, "max_sequences", MAX_SEQUENCES)
        if snapshots_of(backend) is not None:
            self._max_sequences = min(self._max_sequences, recurrent_sequences(assignment.requests))
        #: The sequences that have failed here or do not fit. Their further rows are ignored.
        self._given_up: set[int] = set()

    @property
    def steps(self) -> int:
        """Forward passes so far."""
        return self._stage.steps

    def close(self) -> None:
        """Release the stage's collective group. The channels stay open: the standby does not own them."""
        self._stage.close()

    def mirror(self, follower: Follower, resumed: Sequence[ResumeRequest] = ()) -> None:
        """Start sending this standby's outputs to the standby for the layers after its own. See `Mirrors.add`."""
        self._mirrors.add(follower, self._caches.outputs, resumed)

    def tick(self) -> bool:
        """Process one received frame. Returns False if there was no work. Raises TransportError and ProtocolError."""
        self._stage.meet()
        if (message := self._channel.poll()) is not None:
            self._take(message)
        for channel in self._links.shards.values():
            failed = None if (report := channel.poll()) is None else self._stage.read_failure(report)
            if failed is not None and len(failed.seq_ids) == 1:  # a failed batch is retried one sequence at a time
                self._give_up(failed.seq_ids[0])
        fed = self._mirrors.tick()
        return self._stage.disk.save_next(busy=message is not None) or message is not None or fed

    def _take(self, message: Message) -> None:
        if message.kind == FrameKind.END:
            seq_id = EndFrame.decode(message.meta).seq_id
            self._given_up.discard(seq_id)
            self._stage.drop(seq_id)
        elif message.kind == FrameKind.STEP:
            step, began = StepFrame.decode(message.meta), self._clock()
            payload = self._compute(step, memoryview(message.payload).cast("B"))
            result = ResultFrame([SampledTokens(step.seq_ids[0])], self._clock() - began, takes_saves=True)
            self._channel.send(result.encode(), payload, kind=FrameKind.RESULT)
            self.caught_up = step.lag_rows < NEAR
        elif message.kind == FrameKind.DISK and isinstance(save := decode(message.payload, self._a.stages), Save):
            self._stage.handle(save)
            self._mirrors.save(save)
        else:
            raise ProtocolError(f"a standby was sent a frame of kind {message.kind}")

    def _compute(self, step: StepFrame, given: Any) -> bytes:
        """Compute a step. Returns the payload of its result."""
        if self._a.first:
            size = step.rows * array(_TOKEN).itemsize
            step, given = with_files(step, given[size:]), given[:size].cast(_TOKEN).tolist()
        self._make_room(step)
        kept = [index for index, seq_id in enumerate(step.seq_ids) if seq_id not in self._given_up]
        if not kept:
            return b""
        if len(kept) < len(step.parts):
            rows = [rows_of(step, given, index) for index in kept]
            step, given = step.only(kept), [*chain(*rows)] if self._a.first else memoryview(b"".join(rows))
        texts = self._texts_after(step, given) if self._a.first else {}  # before a fork moves its source
        payload = b""
        for found in self._stage.compute(step, given):
            if isinstance(found, ComputedStep):
                payload = self._hand_on(found)
            else:
                self._give_up(found.seq_id)
        self._caches.texts |= {seq_id: text for seq_id, text in texts.items() if seq_id not in self._given_up}
        return payload

    def _hand_on(self, computed: ComputedStep) -> bytes:
        """Store a step's output for the next stage, and return what the source of the inputs gets of it: nothing."""
        if computed.output.states is not None:
            self._caches.outputs.add(computed.step.parts, computed.output.states)
        return b""

    def _make_room(self, step: StepFrame) -> None:
        """Give up sequences until the others fit into the KV cache after a step."""
        lengths = {**self._caches.lengths(), **{part.seq_id: part.position + part.num_tokens for part in step.parts}}
        for fork in step.forks:
            if fork.move:
                lengths.pop(fork.source, None)
        for seq_id in sorted(lengths):
            if seq_id in self._given_up or lengths[seq_id] > self._a.context:
                self._give_up(seq_id)
                del lengths[seq_id]
        while len(lengths) > self._max_sequences or sum(lengths.values()) > self._a.context * self._a.requests:
            self._give_up(oldest := min(lengths))
            del lengths[oldest]
        for fork in step.forks:
            if fork.source in self._given_up or fork.seq_id in self._given_up:
                self._give_up(fork.seq_id)
                if fork.move:  # no END follows for it
                    self._stage.drop(fork.source)
                    self._given_up.discard(fork.source)

    def _give_up(self, seq_id: int) -> None:
        if seq_id not in self._given_up:
            self._given_up.add(seq_id)
            self._stage.drop(seq_id)

    def _texts_after(self, step: StepFrame, tokens: Sequence[int]) -> dict[int, CachedPrefix]:
        """Return the texts of a step's sequences with its tokens, for those whose user and beginning are known."""
        known, users, texts = self._caches.texts, dict(step.users), {}
        sources = {fork.seq_id: fork.source for fork in step.forks}
        for index, part in enumerate(step.parts):
            text = known.get(sources.get(part.seq_id, part.seq_id))
            if part.seq_id in users:
                beginning, images = (text.tokens[: part.position], text.images) if text else ([], ())
                text = CachedPrefix((users[part.seq_id], part.adapters), beginning, 0, images)
            elif part.seq_id in sources:
                continue
            if text is not None and part.position <= len(text.tokens):
                text.tokens[part.position :] = rows_of(step, tokens, index)
                # An image's hash comes only once, with its file.
                hashed = {each.layout: each for each in (*text.images, *part.images) if each.digest}
                images = tuple(hashed.get(each.layout, each)._replace(data=b"") for each in part.images)
                texts[part.seq_id] = text._replace(images=images)
        return texts
