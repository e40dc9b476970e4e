"""The worker process, `python -m mesh.worker.process`. A peer's daemon starts one for each job and device.

Workers of other workloads use the same process with a different loop: see `serve`. Stdin and stdout carry the daemon's
protocol (`mesh.protocol.worker`); anything printed goes to stderr. There are three threads:

    control   reads commands, answers pings, sends a heartbeat twice a second, and exits the process when the
              daemon is gone, whatever the other threads are doing
    outbox    writes batches of tokens: see `mesh.worker.outbox`
    step      (the main thread) owns the model, the fabrics and the channels: see `mesh.worker.ring.step_loop`

The control thread starts before torch is imported, so that a worker answers within a fraction of a second.

The worker detects the daemon's death by EOF on stdin or, if another process holds that pipe open, by a changed parent
process id. The kernel's parent-death signal only triggers that check early. It fires when the *thread* that spawned the
worker exits, and trio spawns from a pool thread that exits after ten idle seconds, so a fatal signal would kill healthy
workers.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import sys
import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, NoReturn, Protocol

from mesh.processes.libraries import set_up_libraries
from mesh.processes.orphans import adopt_orphans, end_descendants, signal_when_orphaned
from mesh.protocol.serialization import Decoder
from mesh.protocol.worker import AliveEvent, CommandReply, Emit, ProtocolError, WorkerPing
from mesh.worker.inbox import CommandQueue
from mesh.worker.log import tell
from mesh.worker.measures.cores import CoreWatch
from mesh.worker.outbox import EventQueue

if TYPE_CHECKING:
    from mesh.protocol.worker import Epoch
    from mesh.worker.measures.pace import StepLog

#: Heartbeat interval. The owner expects a heartbeat once a second.
ALIVE_S = 0.5
_READ_BYTES = 1 << 16


class Loop(Protocol):
    """The interface of the compute loop on the main thread. `mesh.worker.ring.epochs.EpochLoop` implements it."""

    epoch: Epoch

    @property
    def steps(self) -> int: ...
    @property
    def layers(self) -> int: ...
    @property
    def step_log(self) -> StepLog: ...
    @property
    def caught_up(self) -> bool: ...
    @property
    def threads(self) -> int: ...
    def run(self) -> None: ...


class Control:
    """The control thread: reads commands, answers pings and sends heartbeats. `loop` is None until it is
    imported.
    """

    def __init__(self, descriptor: int, alarm: int, inbox: CommandQueue, outbox: EventQueue, parent: int) -> None:
        self.loop: Loop | None = None
        self._descriptor = descriptor
        self._alarm = alarm
        self._inbox = inbox
        self._outbox = outbox
        self._parent = parent
        self._decoder = Decoder.commands()
        self._cores: CoreWatch | None = None

    def run(self) -> None:
        """Run until the daemon is gone, then exit the process from this thread, as the step thread may be deep in a
        step.
        """
        try:
            self._run()
        except ProtocolError as error:
            tell(f"the daemon sent nonsense: {error}")
            _end(2)
        except BaseException as error:
            tell(f"control thread: {type(error).__name__}: {error}")
            _end(2)

    def _run(self) -> None:
        # The timeout of `select` stands still while a process is stopped, so a throttled worker would report late.
        pipes = select.poll()
        pipes.register(self._descriptor, select.POLLIN)
        pipes.register(self._alarm, select.POLLIN)
        due = 0.0
        while True:
            now = time.monotonic()
            if now >= due:
                due = now + ALIVE_S
                self._say_alive()
                self._look_at_cores()
            readable = dict(pipes.poll(1e3 * (due - now)))
            if os.getppid() != self._parent:
                _end(0)
            if self._alarm in readable:
                os.read(self._alarm, 64)
            if self._descriptor in readable:
                data = os.read(self._descriptor, _READ_BYTES)
                if not data:
                    _end(0)
                for command in self._decoder.feed(data):
                    if isinstance(command, WorkerPing):
                        self._answer(command)
                    else:
                        self._inbox.put(command)

    def _say_alive(self) -> None:
        loop = self.loop
        if loop is not None:
            self._outbox.offer(AliveEvent(loop.epoch, loop.steps, loop.step_log.take(), loop.layers, loop.caught_up))
        else:
            self._outbox.offer(AliveEvent((0, ""), 0))

    def _look_at_cores(self) -> None:
        """On a worker with several CPU threads, check whether other processes compete for its cores."""
        if self.loop is not None and self.loop.threads > 1:
            self._cores = self._cores or CoreWatch(say=tell)
            self._cores.look()

    def _answer(self, ping: WorkerPing) -> None:
        loop = self.loop
        steps, epoch = (0, (0, "")) if loop is None else (loop.steps, loop.epoch)
        self._outbox.offer(CommandReply(ping.id, body={"steps": steps, "epoch": list(epoch), "pid": os.getpid()}))


def main() -> None:
    """Run an inference worker, which holds one shard of a model."""

    def make(inbox: CommandQueue, emit: Emit) -> Loop:
        from mesh.worker.ring.step_loop import StepLoop

        return StepLoop(inbox, emit)

    serve(make)


def serve(make: Callable[[CommandQueue, Emit], Loop]) -> NoReturn:
    """Take over stdin and stdout, start the control thread, then run the loop that `make` returns in this one.

    `make` is called late, because it may import torch.
    """
    parent = os.getppid()
    commands, events = _take_pipes()
    # Ctrl-C in a terminal reaches the whole process group; the daemon decides what it means.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    alarm = _watch_parent()
    set_up_libraries()
    inbox, outbox = CommandQueue(), EventQueue(events, lambda: _end(0))
    threading.Thread(target=outbox.run, name="outbox", daemon=True).start()
    control = Control(commands, alarm, inbox, outbox, parent)
    threading.Thread(target=control.run, name="control", daemon=True).start()

    control.loop = loop = make(inbox, outbox.put)
    loop.run()
    # Skip interpreter shutdown: torch and UCX take seconds for it, and there is nothing left to save.
    _end(0)


def _take_pipes() -> tuple[int, int]:
    """Return private descriptors for commands and events, and redirect stdin to /dev/null and stdout to stderr."""
    sys.stdout.flush()
    commands, events = os.dup(0), os.dup(1)
    null = os.open(os.devnull, os.O_RDONLY)
    os.dup2(null, 0)
    os.close(null)
    os.dup2(2, 1)
    return commands, events


def _watch_parent() -> int:
    """A descriptor that turns readable when the kernel signals the parent's death (on Linux; elsewhere silent)."""
    alarm, bell = os.pipe()
    os.set_blocking(alarm, False)
    os.set_blocking(bell, False)
    signal.signal(signal.SIGUSR1, lambda *_: None)
    signal.set_wakeup_fd(bell, warn_on_full_buffer=False)
    with contextlib.suppress(OSError):
        signal_when_orphaned(signal.SIGUSR1)
        adopt_orphans()  # the fork server would kill them when any other worker ends
    return alarm


def _end(code: int) -> NoReturn:
    with contextlib.suppress(Exception):
        end_descendants()
        sys.stderr.flush()
    os._exit(code)


if __name__ == "__main__":
    main()
