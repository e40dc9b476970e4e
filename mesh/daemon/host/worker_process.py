"""One worker process: sends it commands, waits for replies, and passes its events on."""

from __future__ import annotations

import itertools
import logging
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import trio

from mesh.daemon.host.worker_messages import WorkerEvent
from mesh.errors import DeadlineExceeded, MeshError, WorkerError
from mesh.processes import liveness
from mesh.processes.child import EXIT_S, Child
from mesh.processes.forking import OpenProcess
from mesh.protocol.assignment import Assignment
from mesh.protocol.serialization import Decoder, encode
from mesh.protocol.worker import (
    LOG_PREFIX,
    Abort,
    AliveEvent,
    Command,
    CommandReply,
    Epoch,
    Event,
    FailureEvent,
    LoadProgressEvent,
    Shutdown,
    WorkerPing,
)

logger = logging.getLogger(__name__)

OnProgress = Callable[[int, int], None]
Report = Callable[["WorkerProcess", WorkerEvent], None]


class _Call:
    """A command that was sent to a worker process and is waiting for its reply."""

    def __init__(self, on_progress: OnProgress | None) -> None:
        self.on_progress = on_progress
        self.scope = trio.CancelScope()
        self.done = trio.Event()
        self.reply: CommandReply | None = None
        self.error: MeshError | None = None
        self.deadline_s = math.inf

    def progress(self, event: LoadProgressEvent) -> None:
        """Forward a progress event from the worker, and restart the timeout."""
        self.scope.deadline = trio.current_time() + self.deadline_s
        if self.on_progress is not None:
            self.on_progress(event.loaded_bytes, event.total_bytes)


class WorkerProcess:
    """The daemon's handle on one worker process. Create it with `spawn`, and start `run` in a nursery at once.

    `report` is called for each event, and with a fatal failure if the worker exits unexpectedly.
    """

    def __init__(self, job: str, device: str, report: Report) -> None:
        self.job = job
        self.device = device
        self.epoch: Epoch = (0, "")
        self.releasing = False
        #: The inference shard that the worker has loaded, if any.
        self.shard: Assignment | None = None
        #: By the id of its command, each shard that it has yet to load, even if nobody waits for that any more.
        self.loads: dict[int, Assignment] = {}
        self.calls: dict[int, _Call] = {}
        self._report = report
        self._ids = itertools.count(1)
        self._decoder = Decoder.events()
        self._liveness = liveness.Liveness(trio.current_time())
        self._alive = AliveEvent(self.epoch, 0)
        self._dead = ""
        self._child: Child

    @classmethod
    async def spawn(
        cls,
        command: Sequence[str],
        job: str,
        device: str,
        report: Report,
        *,
        open_process: OpenProcess = trio.lowlevel.open_process,
    ) -> WorkerProcess:
        """Start a worker process and return its handle. Raises WorkerError if the operating system cannot start it."""
        worker = cls(job, device, report)

        def log(line: str) -> None:
            level = logging.INFO if line.startswith(LOG_PREFIX) else logging.DEBUG
            logger.log(level, "worker %s/%s: %s", job, device, line.removeprefix(LOG_PREFIX))

        try:
            # The job and the device are arguments only so that they show in `ps`.
            worker._child = await Child.spawn(
                [*command, job, device], worker._on_output, "the worker", on_line=log, open_process=open_process
            )
        except WorkerError as error:
            raise WorkerError(f"{device}: {error}") from error
        return worker

    @property
    def pid(self) -> int:
        """The worker's process id."""
        return self._child.process.pid

    @property
    def gone(self) -> trio.Event:
        """An event that is set when the process has exited."""
        return self._child.gone

    async def call(
        self, make: Callable[[int], Command], deadline_s: float, on_progress: OnProgress | None = None
    ) -> dict[str, Any]:
        """Send the command that `make(id)` builds, and return the reply's body. Raises the worker's error, or
        WorkerError.

        Every progress event restarts the timeout `deadline_s`, so that a slow command is not taken for a stuck one.
        """
        command = make(next(self._ids))
        if not isinstance(command, WorkerPing):
            self.epoch = max(self.epoch, command.epoch)
        call = self.calls[command.id] = _Call(on_progress)
        try:
            self._child.send(encode(command))
            call.deadline_s = deadline_s
            call.scope.deadline = trio.current_time() + deadline_s
            with call.scope:
                await call.done.wait()
            if call.scope.cancelled_caught:
                raise DeadlineExceeded(f"{self.device}: no answer to {command.name} within {deadline_s:g} s")
        except trio.BrokenResourceError:
            raise WorkerError(f"{self.device}: the worker is gone") from None
        finally:
            self.calls.pop(command.id, None)
        if call.error is not None:
            raise call.error
        assert call.reply is not None
        try:
            return call.reply.check()
        except MeshError as error:
            raise error.within(self.device) from None

    def kill(self) -> None:
        """Kill the process at once, as a crash would."""
        self._child.kill()

    def doubt(self) -> None:
        """Note that output from this worker is overdue, so that a suspended process is declared dead sooner."""
        self._liveness.doubt(trio.current_time())

    def suspend(self, *, forgets: bool) -> None:
        """Have the worker drop its work and its channels. If it `forgets`, it drops its KV caches and its epoch too."""
        with suppress(trio.BrokenResourceError):  # the next command finds the worker gone
            self._child.send(encode(Abort(next(self._ids), self.epoch, not forgets, forgets)))
        if forgets:
            self.epoch = (0, "")

    async def end(self, *, at_once: bool = False) -> None:
        """Send `Shutdown`, and kill the process `at_once`, or if it has not exited within `EXIT_S`."""
        self.releasing = True
        try:
            self._child.send(encode(Shutdown(next(self._ids), self.epoch)))
            with trio.move_on_after(0 if at_once else EXIT_S):
                await self.gone.wait()
                return
        except trio.BrokenResourceError:
            pass
        finally:
            self._child.kill()
        with trio.CancelScope(shield=True):
            await self.gone.wait()

    async def run(self) -> None:
        """Exchange commands and events with the worker over its pipes, until it exits or this task is cancelled.

        The process is gone afterwards.
        """
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._watch)
                await self._child.run()
                nursery.cancel_scope.cancel()
        finally:
            self._forget(self._dead or self._child.why)

    async def _watch(self) -> None:
        """Kill the worker if its process exists but is unresponsive: see `mesh.processes.liveness`."""
        while True:
            await trio.sleep(liveness.LOOK_S)
            now = trio.current_time()
            if self._liveness.look(now) and not self.gone.is_set():
                self._dead = self._liveness.dead(liveness.looked_at(self.pid), now)
                if self._dead:
                    self._child.kill()
                    return
                if self.pid and self._liveness.worked_at(now):  # a worker on another machine cannot be observed
                    self._vouch(now)

    def _vouch(self, now: float) -> None:
        """Report a heartbeat with progress on behalf of a worker that is too busy to send one.

        A native call that holds the GIL, such as building a grammar's vocabulary, blocks the heartbeat thread. Only
        this site can distinguish that from a hang, and `liveness.DEAF_S` limits how long it may last.
        """
        self._alive = replace(self._alive, epoch=self.epoch, layers=self._alive.layers + 1)
        self._report(self, self._alive)
        for call in self.calls.values():
            call.scope.deadline = max(call.scope.deadline, now + call.deadline_s)

    def _on_output(self, data: bytes | bytearray) -> None:
        self._liveness.record_message(trio.current_time())
        for event in self._decoder.feed(data):
            self._take(event)

    def _take(self, event: Event) -> None:
        if isinstance(event, CommandReply):
            self.loads.pop(event.id, None)
            call = self.calls.get(event.id)
            if call is not None:
                call.reply = event
                call.done.set()
        elif isinstance(event, LoadProgressEvent):
            # A load waits for those before it, such as the one that a former owner has begun.
            for number in self.calls.keys() & (self.loads.keys() if event.id in self.loads else {event.id}):
                self.calls[number].progress(event)
        else:
            if isinstance(event, AliveEvent):
                self._alive = event
            self._report(self, event)

    def _forget(self, why: str) -> None:
        """After the process has exited, fail all pending calls with the reason `why`."""
        for call in self.calls.values():
            call.error = WorkerError(f"{self.device}: {why}")
            call.done.set()
        if not self.releasing:
            logger.warning("worker %s/%s: %s", self.job, self.device, why)
            self._report(self, FailureEvent(self.epoch, "", why, fatal=True))
