"""Hot standbys: a standby receives the same inputs as a stage and fills its own KV caches, slightly behind.

The previous stage sends its stored outputs; the first stage sends token ids to its own standby. Inputs travel as bulk,
and only once they contain no unverified draft. They go in pieces, each a batch over all sequences, which the standby
acknowledges after computing it. Only full pieces and forks are sent without waiting for that acknowledgement. A standby
spends at most a quarter of its time on small pieces; many rows at once cost it little more than one. No KV cache
crosses the wire, so a standby may use another backend, and one device may mirror a stage of several. It tracks
sequences like a stage that survives an epoch (`mesh.worker.ring.cache.caches`).
"""

from __future__ import annotations

import math
import time
from array import array
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Protocol

from mesh.protocol.assignment import Assignment
from mesh.protocol.images import chunk_end
from mesh.protocol.worker import ProtocolError
from mesh.worker.backends.contract import Backend, BatchSlice
from mesh.worker.measures.pace import StepLog
from mesh.worker.ring.cache.caches import SequenceTable
from mesh.worker.ring.frames import EndFrame, Fork, FrameKind, ResultFrame, SampledTokens, SamplingSetup, StepFrame
from mesh.worker.ring.image_files import ImageSender, with_files
from mesh.worker.ring.links import RingChannels
from mesh.worker.ring.scheduling.chunks import CHUNK
from mesh.worker.ring.stage import ComputedStep, StageRunner
from transport import Message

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
    """The first stage's inputs, which are token ids. `text` returns a sequence's tokens, or none for an unknown id."""

    def __init__(self, text: Callable[[int], Sequence[int]]) -> None:
        self._text = text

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

    def tick(self, min_rows: int = MIN_ROWS, *, urgent: bool = False) -> bool:
        """Send the standby its next inputs. Returns whether any were sent. Raises TransportError if the standby is
        gone.

        A piece is sent if none is in flight and a sequence lags by `min_rows` rows. Full pieces and forks are sent as
        far as the window allows. A standby that has idled long enough also gets smaller pieces, unless `urgent`: the
        ring is broken and the standby may take over. It then computes those rows with the next token, and a piece would
        only delay its commands.
        """
        while (answer := self._channel.poll()) is not None:
            self._in_flight = max(0, self._in_flight - 1)
            rest_s = REST * ResultFrame.decode(answer.meta).slowest_s if self._rows < MIN_ROWS else 0.0
            self._rests_until = self._clock() + rest_s
        if self._clock() >= self._rests_until and not urgent:
            min_rows = 1
        self._end()
        before = self._in_flight
        while self._in_flight < WINDOW and (
            self._fork() or self._step(self._max_rows if self._in_flight else min_rows)
        ):
            self._in_flight += 1
        return self._in_flight > before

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
        """Send one batch of rows over all sequences, starting with the sequences that lag most."""
        sequences = [each for each in self._sequences() if self._forked(each[0].seq_id) is None]
        sequences.sort(key=lambda each: -self._num_missing(each[0].seq_id))
        if not sequences or self._num_missing(sequences[0][0].seq_id) < min_rows:
            return False
        parts, budget = [], self._max_rows
        for last, request in sequences:
            if (count := min(self._num_missing(last.seq_id), budget)) > 0:
                parts.append((_piece(last, self._sent.get(last.seq_id, 0), count), request))
                budget -= parts[-1][0].num_tokens
        self._send(parts, [])
        return True

    def _send(self, rows: Sequence[tuple[BatchSlice, str]], forks: list[Fork]) -> None:
        """Send the standby one step frame with the inputs of `rows`, which are (batch slice, request id) pairs."""
        parts = [part._replace(num_logits=0, pooled=False) for part, _ in rows]
        named = [
            SamplingSetup(p.seq_id, request, 0, 0, b"", [], p.prompt_len)
            for p, request in rows
            if p.seq_id not in self._sent
        ]
        self._sent |= {part.seq_id: part.position + part.num_tokens for part in parts}
        lag_rows = sum(max(0, self._num_missing(last.seq_id)) for last, _ in self._caches.sequences())
        step = StepFrame(parts, named, forks=forks, lag_rows=lag_rows)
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


class HotStandby:
    """What a standby runs instead of a `Ring`: it computes the inputs from `channel` and forwards nothing."""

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
    ) -> None:
        self.broken = False
        #: Whether the standby lagged by fewer than `NEAR` rows according to the last piece.
        self.caught_up = False
        self._clock = clock
        self._first = assignment.first
        self._channel = channel
        self._caches = caches
        self._stage = StageRunner(assignment, backend, links, caches=caches, step_log=step_log, clock=clock)

    @property
    def steps(self) -> int:
        """Forward passes so far."""
        return self._stage.steps

    def close(self) -> None:
        """Do nothing: the standby does not own its channel."""

    def tick(self) -> bool:
        """Process one received frame. Returns False if none has arrived. Raises TransportError and ProtocolError."""
        message = self._channel.poll()
        if message is None:
            return False
        if message.kind == FrameKind.END:
            self._stage.drop(EndFrame.decode(message.meta).seq_id)
        elif message.kind == FrameKind.STEP:
            step, began = StepFrame.decode(message.meta), self._clock()
            given: Any = memoryview(message.payload).cast("B")
            if self._first:
                size = step.rows * array(_TOKEN).itemsize
                step, given = with_files(step, given[size:]), given[:size].cast(_TOKEN).tolist()
            for found in self._stage.compute(step, given):
                if not isinstance(found, ComputedStep):
                    self._stage.drop(found.seq_id)
                elif found.output.states is not None:
                    self._caches.outputs.add(found.step.parts, found.output.states)
            self._channel.send(
                ResultFrame([SampledTokens(step.seq_ids[0])], self._clock() - began).encode(), kind=FrameKind.RESULT
            )
            self.caught_up = step.lag_rows < NEAR
        else:
            raise ProtocolError(f"a standby was sent a frame of kind {message.kind}")
        return True
