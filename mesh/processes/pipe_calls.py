"""RPC to a child process over its pipes, in msgpack. Each request has an id, which its reply repeats.

{"id": n, "op": name, "body": ...} -> {"id": n, "ok": ...} or {"id": n, "error": ...}, after any events of id n

The child's messages without an id go to the callback `on_news`.
"""

from __future__ import annotations

import itertools
import logging
import math
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any

import msgpack
import trio

from mesh.common.codec import encode
from mesh.errors import DeadlineExceeded, MeshError, WorkerError
from mesh.processes import liveness
from mesh.processes.child import Child
from mesh.processes.forking import OpenProcess
from topology.units import format_bytes

logger = logging.getLogger(__name__)

#: The longest single value in a child's message. msgpack parses a list as it arrives, so the whole may be longer.
MAX_MESSAGE_BYTES = 64 << 20

Message = dict[str, Any]


class CpuExceeded(DeadlineExceeded):
    """A call has used up its processor time. Unlike a timeout, that is not the fault of a busy machine."""


class NotStarted(WorkerError):
    """The child process could not be started, so it has not seen the call."""


class _Call:
    """A request to the child process that awaits its reply."""

    def __init__(self, on_event: Callable[[Message], None], renews: bool) -> None:
        self.on_event = on_event
        self.renews = renews
        #: The time from which the deadline counts.
        self.since = trio.current_time()
        self.done = trio.Event()
        self.answer: Message = {}


class PipeCalls:
    """An RPC client for a child process, which is started by the first call and restarted by the next if it dies.

    `what` is the process's name in errors. For `on_line` and `open_process` see `Child.spawn`.
    """

    def __init__(
        self,
        command: Sequence[str],
        what: str,
        *,
        on_news: Callable[[Message], None] = lambda message: None,
        on_line: Callable[[str], None] | None = None,
        open_process: OpenProcess = trio.lowlevel.open_process,
    ) -> None:
        self._open_process = open_process
        self._command = tuple(command)
        self._what = what
        self._on_event = on_news
        self._on_line = on_line
        self._calls: dict[int, _Call] = {}
        self._numbers = itertools.count(1)
        self._child: Child | None = None
        self._released: Child | None = None
        self._starting = trio.Lock()
        self._nursery: trio.Nursery | None = None

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Provide the nursery in which the child runs. Runs until cancelled, which kills the child."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                task_status.started()
                await trio.sleep_forever()
        finally:
            self._nursery = None

    @asynccontextmanager
    async def running(self) -> AsyncIterator[PipeCalls]:
        """Like `run`, for a child that does one piece of work: the end of the block kills it."""
        failure = None
        async with trio.open_nursery() as nursery:
            await nursery.start(self.run)
            try:
                yield self
            except MeshError as error:
                failure = error  # an error that crossed the nursery would come out in a group
            nursery.cancel_scope.cancel()
        if failure is not None:
            raise failure

    async def ensure_running(self) -> Child:
        """Start the process if it does not run. Raises WorkerError."""
        async with self._starting:
            if self._child is None or self._child.gone.is_set():
                if self._nursery is None:
                    raise NotStarted("this peer is stopping, or has not started yet")
                try:
                    self._child = await self._nursery.start(self._keep)
                except WorkerError as error:
                    raise NotStarted(str(error)) from error
            return self._child

    @property
    def runs(self) -> bool:
        """Whether the child process is running."""
        return self._child is not None and not self._child.gone.is_set()

    def release(self) -> None:
        """End the child process to free its memory, unless a call awaits it. The next call starts another."""
        if self._child is not None and not self._calls:
            self._released, self._child = self._child, None
            self._released.kill()

    def kill(self) -> trio.Event:
        """Kill the child process, as in a crash. Returns an event that is set once it has exited."""
        if self._child is None:
            gone = trio.Event()
            gone.set()
            return gone
        self._child.kill()
        return self._child.gone

    async def ask(
        self,
        message: Message,
        deadline_s: float,
        on_event: Callable[[Message], None] = lambda event: None,
        cancel: Callable[[int], Message] | None = None,
        *,
        renews: bool = False,
        cpu_s: float = math.inf,
    ) -> Message:
        """Send a request under a new id and return the reply, which has "ok" or "error".

        If the call is cancelled or times out, the child is sent the message `cancel(id)`. Raises WorkerError if the
        process dies or the message cannot be sent, DeadlineExceeded after `deadline_s`. With `renews`, each event of
        the request starts that time again. Raises CpuExceeded once the child and its own children have computed for
        `cpu_s`.
        """
        number = next(self._numbers)
        try:
            packed = encode({"id": number, **message})
        except (OverflowError, TypeError, ValueError) as error:  # a user's number may be too large for msgpack
            raise WorkerError(f"{self._what} cannot be sent {message['op']!r}: {error}") from None
        await trio.lowlevel.checkpoint_if_cancelled()
        child = self._child if self._child is not None and self.runs else await self.ensure_running()
        call = self._calls[number] = _Call(on_event, renews)
        taken = False
        try:
            child.send(packed)
            taken = await self._answered(call, child, deadline_s, cpu_s)
        except trio.BrokenResourceError:
            raise WorkerError(f"{self._what} is gone") from None
        finally:
            del self._calls[number]
            if not taken and cancel is not None:
                with suppress(trio.BrokenResourceError):  # nothing is left to cancel
                    child.send(encode({"id": next(self._numbers), **cancel(number)}))
        if not taken:
            raise DeadlineExceeded(f"{self._what} did not answer {message['op']!r} within {deadline_s:g} s")
        if "died" in call.answer:
            raise WorkerError(str(call.answer["died"]))
        return call.answer

    async def _answered(self, call: _Call, child: Child, deadline_s: float, cpu_s: float) -> bool:
        """Wait for the child's reply to `call`, and return whether it came in time. Raises CpuExceeded.

        A suspended child is killed, because it may never be resumed.
        """
        now = trio.current_time()
        halt, look_s = liveness.Halt(now), liveness.LOOK_S
        budget = liveness.CpuBudget(cpu_s, partial(liveness.family_cpu_s, child.process.pid))
        while now < (deadline := call.since + deadline_s):
            with trio.move_on_at(min(deadline, now + look_s)):
                await call.done.wait()
                return True
            now = trio.current_time()
            if budget.is_spent(now) and not call.done.is_set():
                raise CpuExceeded(f"it took {self._what} more than {cpu_s:g} s of processor time")
            if now < deadline and halt.lasts(liveness.looked_at(child.process.pid), now):
                logger.warning("%s was suspended: it was ended, and another one starts when needed", self._what)
                child.kill()
                look_s = deadline_s
        return False

    async def _keep(self, task_status: trio.TaskStatus[Child]) -> None:
        """Start the child and serve it until it exits, then fail all pending calls."""
        unpacker = msgpack.Unpacker(max_buffer_size=MAX_MESSAGE_BYTES)

        def hear(data: bytes | bytearray) -> None:
            try:
                unpacker.feed(data)
                for message in unpacker:
                    if isinstance(message, dict):  # text that a library prints at its import reads as numbers
                        self._take(message)
            except msgpack.UnpackException:
                raise ValueError(
                    f"{self._what} gave an answer of more than {format_bytes(MAX_MESSAGE_BYTES)}"
                ) from None

        child = await Child.spawn(
            self._command, hear, self._what, on_line=self._on_line, open_process=self._open_process
        )
        task_status.started(child)
        try:
            await child.run()
            if child is not self._released:
                logger.warning("%s", child.why)
        finally:
            if self._child is child:
                self._child = None
            for call in () if child is self._released else self._calls.values():
                call.answer = {"died": child.why}
                call.done.set()

    def _take(self, message: Message) -> None:
        if "id" not in message:
            self._on_event(message)
        elif (call := self._calls.get(message["id"])) is None:
            return
        elif "ok" in message or "error" in message:
            call.answer = message
            call.done.set()
        else:
            if call.renews:
                call.since = trio.current_time()
            call.on_event(message)
