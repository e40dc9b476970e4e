"""A prefiller: a worker outside the ring that holds the model's first layers, and computes them for long prompts.

It follows the first stage's tokens as a mirror does (`mesh.worker.ring.mirror`), so it has the ring's prefixes and
answers in its own KV cache, and no entry travels to it. On a long prompt it runs ahead of the ring, and returns each
chunk's KV entries and rows. The first stage has all its layers and the tokens too, so it never depends on that answer.

`mesh.worker.ring.scheduling.delegation` decides which prompts the prefiller gets, and how long the ring waits for it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from mesh.common.codec import Malformed, decode, encode
from mesh.errors import WorkerError
from mesh.protocol.worker import ProtocolError, ResumeRequest
from mesh.worker.backends.contract import Backend, BatchSlice, Intake, Prefilled, intake_of
from mesh.worker.blame import fault_of_request
from mesh.worker.log import tell
from mesh.worker.ring import prefiller_check
from mesh.worker.ring.cache.caches import SequenceTable
from mesh.worker.ring.frames import FailureFrame, Fork, FrameKind, PrefillerHello, ResultFrame
from mesh.worker.ring.links import RingChannels
from mesh.worker.ring.mirror import MIN_ROWS, HotStandby, Mirror, TokenInputs
from mesh.worker.ring.scheduling.delegation import Delegation
from mesh.worker.ring.stage import ComputedStep
from topology.cost.prefiller import PrefillTimes
from transport import Message, TransportError

#: Pieces in flight while the prefiller only catches up. A new prompt waits behind them.
_CATCH_UP_WINDOW: Final = 2


class Prefiller(HotStandby):
    """What a prefiller's worker runs. The arguments are those of `HotStandby`."""

    _has_greeted = _is_accepted = False

    def tick(self) -> bool:
        """See `HotStandby.tick`. Raises WorkerError if the backend cannot be a prefiller."""
        if not self._has_greeted:
            self._has_greeted = True
            self._links.loaded = self._links.previous
            self._channel.send(b"", encode(self._hello()), kind=FrameKind.PREFILLER)
        return super().tick()

    def _hello(self) -> PrefillerHello:
        if (intake := intake_of(self._backend)) is None:
            raise WorkerError("llama.cpp does not give out parts of this model's KV cache")
        self._make_room_for(prefiller_check.POSITIONS)
        return PrefillerHello(intake.layout, PrefillTimes(*self._a.prefill_times), prefiller_check.trial(self._backend))

    def _make_room_for(self, positions: int) -> None:
        lengths, capacity = self._caches.lengths(), self._a.context * self._a.requests
        while lengths and (len(lengths) >= self._max_sequences or sum(lengths.values()) + positions > capacity):
            self._give_up(min(lengths))

    def _take(self, message: Message) -> None:
        if message.kind == FrameKind.FAILED:
            raise TransportError(FailureFrame.decode(message.meta).reason)
        if message.kind == FrameKind.PREFILLER:
            self._is_accepted = True
        else:
            super()._take(message)
        self.caught_up = self._is_accepted  # its owner waits for that, and the ring for nothing

    def _hand_on(self, computed: ComputedStep) -> bytes:
        step = computed.step
        prefilled = step.is_prefilled and prefiller_check.exported(self._backend, step.parts[0], computed.output)
        return encode(prefilled) if prefilled else b""


class PrefillerFeed(Mirror):
    """The first stage's end of `links.prefiller`. `resumed` is what the prefiller still caches from an earlier epoch.

    `delegation` is set once the prefiller has passed its check. No failure of the prefiller raises: it `is_over` then.
    """

    def __init__(
        self,
        links: RingChannels,
        caches: SequenceTable,
        tokens: TokenInputs,
        resumed: Sequence[ResumeRequest],
        clock: Callable[[], float],
    ) -> None:
        assert links.prefiller is not None
        held = {each.seq_id: min(each.starts, default=0) for each in resumed}
        super().__init__(links.prefiller, caches, tokens, clock=clock, held=held)
        self.delegation: Delegation | None = None
        #: The prefiller's first frame, until it is checked.
        self.hello: PrefillerHello | None = None
        self.is_over = False
        self._links, self._own_channel = links, links.prefiller

    def check(self, backend: Backend) -> None:
        """Check the `hello`, for which the KV cache must have room. Raises the error of a lost device."""
        hello, self.hello = self.hello, None
        assert hello is not None
        if why := _objection(backend, intake_of(backend), hello):
            tell(f"the prefiller {self._own_channel.name} is not used: {why}")
            self._guarded(lambda: self._channel.send(FailureFrame([0], why).encode(), kind=FrameKind.FAILED))
        else:
            self.delegation = Delegation(hello.times, self._reach, self._clock)
            self._links.loaded = self._own_channel
            self._guarded(lambda: self._channel.send(b"", kind=FrameKind.PREFILLER))

    def receive(self) -> bool:
        """Take all that has arrived. Returns whether there was anything."""
        return self._guarded(self._receive)

    def feed(self) -> bool:
        """Send the prefiller its next inputs. Returns whether there were any."""
        return self.delegation is not None and self._guarded(self._feed)

    def _guarded(self, work: Callable[[], Any]) -> bool:
        try:
            return not self.is_over and bool(work())
        except (TransportError, ProtocolError, Malformed) as error:
            tell(f"the ring goes on without its prefiller: {error}")
            if self.delegation is not None:
                self.delegation.close()
            if self._links.prefiller is self._own_channel:
                self._links.drop_prefiller()
            self.is_over = True
            return True

    def _receive(self) -> bool:
        has_received = False
        while (message := self._channel.poll()) is not None:
            has_received = True
            if self.delegation is None:
                self.hello = decode(message.payload, PrefillerHello)
                continue
            self._acknowledged(result := ResultFrame.decode(message.meta))
            prefilled = decode(message.payload, Prefilled) if message.payload.nbytes else None
            self.delegation.answered(result.slowest_s, prefilled)
            self._links.arrivals += 1  # a ring that waits while its prefiller catches up has not stalled
        if self.delegation is not None:
            self.delegation.looked()
        return has_received

    def _feed(self) -> bool:
        assert self.delegation is not None
        self._end()
        before, is_needed = self._in_flight, bool(self.delegation.prompts)
        min_rows = 1 if is_needed or self._clock() >= self._rests_until else MIN_ROWS
        while self._ask() or (
            self._in_flight < _CATCH_UP_WINDOW + 2 * is_needed
            and (self._fork() or self._step(self._max_rows if self._in_flight and not is_needed else min_rows))
        ):
            self._in_flight += 1
        return self.delegation.check_fed() or self._in_flight > before

    def _ask(self) -> bool:
        """Send the next chunk of a prompt, ahead of the ring."""
        assert self.delegation is not None
        if (chunk := self.delegation.next_chunk(self._sent)) is None:
            return False
        seq_id, position, rows = chunk
        last, request = next(each for each in self._caches.sequences() if each[0].seq_id == seq_id)
        self._send([(last._replace(position=position, num_tokens=rows), request)], [], is_prefilled=True)
        return True

    def _send(self, rows: Sequence[tuple[BatchSlice, str]], forks: list[Fork], *, is_prefilled: bool = False) -> None:
        assert self.delegation is not None
        super()._send(rows, forks, is_prefilled=is_prefilled)
        self.delegation.sent([part for part, _ in rows], is_prefilled=is_prefilled)

    def _sequences(self) -> list[tuple[BatchSlice, str]]:
        """The sequences to follow: while prompts wait, only those and their prefixes. It has no vision encoder."""
        needed = list(self.delegation.prompts) if self.delegation is not None else []
        for seq_id in needed:
            if (fork := self._forked(seq_id)) is not None:
                needed.append(fork.source)
        sequences = (each for each in self._caches.sequences() if not (each[0].images or each[0].pooled))
        return [each for each in sequences if not needed or each[0].seq_id in needed]

    def _forked(self, seq_id: int) -> Fork | None:
        fork = super()._forked(seq_id)
        if fork is None or fork.source in self._sent:
            return fork
        has_images = any(part.images for part, _ in self._caches.sequences() if part.seq_id == fork.source)
        return None if has_images else fork

    def _reach(self, seq_id: int) -> int:
        """How many positions of a sequence the prefiller has been sent, with those of the prefix that it will share."""
        fork = self._forked(seq_id)
        return self._sent.get(seq_id, 0) if fork is None else min(fork.position, self._reach(fork.source))


def _objection(backend: Backend, intake: Intake | None, hello: PrefillerHello) -> str:
    """Why a first stage cannot use a prefiller; empty if it can."""
    if intake is None or hello.trial is None:
        return "the ring's backend takes no parts of this model's KV cache"
    if hello.layout != intake.layout:
        return f"its KV cache is laid out as {hello.layout!r:.80}, and the ring's as {intake.layout!r}"
    try:
        return prefiller_check.fault(backend, intake, hello.trial)
    except Exception as error:
        if (reason := fault_of_request(error)) is None:
            raise
        return f"its check has failed: {reason}"
