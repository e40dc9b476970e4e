"""The base of every worker's loop, whatever it computes: it runs commands, fences epochs and manages the channels.

    while not loop.ended:
        if not loop.tick():
            links.wait(...)

A worker is in one epoch at a time. It refuses commands of an older epoch. A command of a newer epoch cancels everything
in flight before it runs.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable

from mesh.errors import DeadlineExceeded, MeshError, WorkerError, superseded
from mesh.protocol.worker import (
    Abort,
    Command,
    CommandReply,
    Connect,
    Emit,
    Epoch,
    LoadProgressEvent,
    Prepare,
    Shutdown,
    WorkerPing,
)
from mesh.worker.blame import describe, device_died
from mesh.worker.inbox import CommandQueue
from mesh.worker.measures.pace import StepLog
from mesh.worker.ring.links import RingChannels
from transport import TransportError

#: An idle worker checks for commands this often, even if a wake-up was lost.
IDLE_S = 0.25
#: Progress is reported this often at most.
_PROGRESS_S = 0.1


class EpochLoop(ABC):
    """The base class of worker loops: handles commands, epochs and channels. One thread owns it.

    `emit` takes events and must not block for long.
    """

    def __init__(
        self, inbox: CommandQueue, emit: Emit, *, links: RingChannels | None, clock: Callable[[], float]
    ) -> None:
        self.step_log = StepLog()
        self.ended = False
        self.epoch: Epoch = (0, "")
        self.links = RingChannels(lambda: inbox.interrupted) if links is None else links
        self._inbox = inbox
        self._emit = emit
        self._clock = clock
        self._connect: tuple[Connect, float] | None = None
        inbox.wake = self.links.wake

    # -- what heartbeats report: see `mesh.protocol.worker.AliveEvent`

    @property
    @abstractmethod
    def steps(self) -> int:
        """The number of forward passes since the worker started."""

    @property
    def layers(self) -> int:
        """Layers computed, also in a step that is under way."""
        return 0

    @property
    def caught_up(self) -> bool:
        """Whether this worker is a hot standby whose KV cache has nearly caught up with the mirrored stage."""
        return False

    @property
    def threads(self) -> int:
        """How many threads of the CPU compute a step together; 0 before anything is loaded, and on an accelerator."""
        return 0

    # -- what a worker computes

    @abstractmethod
    def _work(self) -> bool:
        """Do the subclass's pending computation without blocking. Returns whether there was any."""

    @abstractmethod
    def _carry_out(self, command: Command) -> dict[str, object] | None:
        """Run a command of the current epoch. Returns the reply's body, or None if the reply is sent later."""

    @abstractmethod
    def _met(self, command: Connect) -> None:
        """Called once all channels of a `Connect` are open."""

    @abstractmethod
    def _end_epoch(self) -> None:
        """Cancel all work in flight."""

    # -- the loop

    def run(self) -> None:
        """Run the loop until the worker is shut down."""
        while not self.ended:
            if not self.tick() and not self._inbox:
                self.links.wait(self.max_wait_s)
        self.links.close()

    def tick(self) -> bool:
        """Handle commands, open channels and compute, all without blocking. Returns whether there was any work."""
        busy = False
        while (command := self._inbox.take()) is not None:
            self._obey(command)
            busy = True
        if self._connect is not None:
            busy = self._open_more() or busy
        return self._work() or busy

    @property
    def max_wait_s(self) -> float:
        """How long the loop may sleep after a tick that had nothing to do."""
        if self._connect is not None:
            return min(0.02, IDLE_S)  # a connecting channel may need polling although nothing arrives
        return IDLE_S

    # -- commands

    def _obey(self, command: Command) -> None:
        try:
            body = self._do(command)
        except Exception as error:
            self._refuse(command, error)
        else:
            if body is not None:
                self._emit(CommandReply(command.id, body=body))

    def _refuse(self, command: Command, error: Exception) -> None:
        """Reply to a command with an error."""
        if isinstance(error, MemoryError):
            error = WorkerError("out of memory; give the device less to hold")
        elif not isinstance(error, MeshError):
            self.ended = self.ended or device_died(error)  # only a new process can use the device again
            error = WorkerError(describe(error))
        self._emit(CommandReply.of_error(command.id, error))

    def _do(self, command: Command) -> dict[str, object] | None:
        if isinstance(command, WorkerPing):
            return {"steps": self.steps, "epoch": list(self.epoch)}
        self._fence(command.epoch)
        if isinstance(command, Abort):
            self._reset("aborted")
            self.links.drop()
            if command.forgets_epoch:
                self.epoch = self._inbox.fence = (0, "")
        elif isinstance(command, Shutdown):
            self._reset("released")
            self.ended = True
        elif isinstance(command, Prepare) and not command.grows:
            self.links.close_blocked()  # only here, because the reply tells the owner the new address
        return self._carry_out(command)

    def _fence(self, epoch: Epoch) -> None:
        if epoch < self.epoch:
            raise superseded(epoch, self.epoch)
        if epoch > self.epoch:
            self._reset(f"superseded by epoch {epoch[0]} of {epoch[1]}")
            if epoch[0] == self.epoch[0]:
                # A new owner that did not know of the last epoch. Frames carry only the counter, so old frames in
                # flight would be indistinguishable from new ones.
                self.links.drop()
            self.epoch = self._inbox.fence = epoch

    def _reset(self, why: str) -> None:
        """Cancel all work in flight. Weights, caches, listeners and channels to other stages stay."""
        if self._connect is not None:
            command, self._connect = self._connect[0], None
            self._emit(CommandReply.of_error(command.id, WorkerError(f"connecting was {why}")))
        self._end_epoch()
        self.links.end_epoch()

    def _progress_of(self, command: Command) -> Callable[[int, int], None]:
        """Return a callback that reports a command's loading progress to the daemon."""
        reported = -_PROGRESS_S

        def progress(done_bytes: int, total_bytes: int) -> None:
            nonlocal reported
            now = self._clock()
            if now - reported >= _PROGRESS_S or done_bytes >= total_bytes:
                reported = now
                self._emit(LoadProgressEvent(command.id, done_bytes, total_bytes))

        return progress

    # -- channels

    def _meet(self, command: Connect) -> None:
        """Start opening the channels to the neighbours in a `Connect`. The command is answered once all are open."""
        self._connect = (command, self._clock() + command.timeout_s)
        try:
            self.links.open(command.neighbours, command.epoch[0])
        except MeshError:
            self._stop_meeting(command)
            raise

    def _stop_meeting(self, command: Connect) -> None:
        self._connect = None
        self.links.drop()

    def _open_more(self) -> bool:
        assert self._connect is not None
        command, deadline = self._connect
        try:
            opened = self.links.opened()
            if not opened and self._clock() > deadline:
                missing = ", ".join(self.links.missing)
                raise DeadlineExceeded(f"no answer from {missing} within {command.timeout_s:g} s; is it reachable?")
        except (TransportError, MeshError) as error:
            self._stop_meeting(command)
            wrapped = error if isinstance(error, MeshError) else WorkerError(str(error))
            self._emit(CommandReply.of_error(command.id, wrapped))
            return True
        if not opened:
            return False
        self._connect = None
        self._met(command)
        self._emit(CommandReply(command.id))
        return True
