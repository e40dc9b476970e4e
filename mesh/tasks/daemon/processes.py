"""Starts task processes, sends them tasks and receives the outcomes."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple

import psutil
import trio

from mesh.common.resources import Resources, overlap
from mesh.devices.local import LocalDevice
from mesh.errors import WorkerError
from mesh.processes.child import Child
from mesh.processes.forking import OpenProcess, end_all
from mesh.processes.interpreter import python_module
from mesh.rpc.channel import Connection
from mesh.tasks.accelerators import part_of
from mesh.tasks.daemon.calls import Calls
from mesh.tasks.daemon.dispatcher import (
    Dispatcher,
    GiveBack,
    ProcessState,
    QueuedTask,
    RunTasks,
    StartProcess,
    StopProcess,
)
from mesh.tasks.daemon.objects import Objects
from mesh.tasks.daemon.process_messages import ProcessMessages
from mesh.tasks.folders import end_of, remove
from mesh.tasks.messages import (
    MAX_FUNCTIONS,
    OUTPUT_BYTES,
    OUTPUT_FILE,
    SPENT,
    Settings,
    TaskEnd,
    TaskFailure,
    TaskOrder,
    TaskOutcome,
    pack,
    read_outcomes,
)

logger = logging.getLogger(__name__)

#: The max backlog of RPC replies that a process has not read. The peer buffers as many bytes of requests per caller.
MAX_UNREAD_BYTES = 64 << 20
#: How long a killed process may take to close its devices.
RELEASED_S = 30.0

#: Called with a task and how it ended.
OnEnd = Callable[[QueuedTask, TaskOutcome], None]


class TaskResources(NamedTuple):
    """The resources that one machine offers to tasks."""

    name: str
    cores: int
    memory_bytes: int
    #: FLOP/s of one core.
    speed: float
    #: Whether tasks are sandboxed: see `mesh.processes.sandbox`.
    confined: bool
    #: The accelerators, by name.
    devices: Mapping[str, LocalDevice] = MappingProxyType({})
    #: Starts processes on the machine, with `sandbox.environment`. None means the local machine.
    open_process: OpenProcess | None = None
    #: What the site's operator declares, and by name the patterns of the files that its holders may open.
    resources: Resources = ()
    resource_files: Mapping[str, Sequence[str]] = MappingProxyType({})


@dataclass(eq=False)
class TaskProcess:
    """The daemon's handle for the OS process behind a `ProcessState`."""

    process: ProcessState
    machine: TaskResources
    folder: Path
    child: Child | None = None
    calls: Calls | None = None
    outbox: list[bytes] = field(default_factory=list)
    functions: set[bytes] = field(default_factory=set)
    answered: bool = False
    ending: bool = False
    #: Whether its current task has left subprocesses, so that the process ends with them after that task.
    is_spent: bool = False
    #: The end to report for the running task, if the daemon kills the process on purpose.
    why: TaskEnd | None = None
    data: bytes = b""

    def send(self, message: object) -> None:
        """Send a message to the process, or buffer it until the process has started."""
        if self.child is None:
            self.outbox.append(pack(message))
            return
        try:
            self.child.send(pack(message))
        except trio.BrokenResourceError:
            pass  # the process has exited, which `_keep` reports

    def end(self, why: TaskEnd | None = None, data: bytes = b"") -> None:
        """Kill the process. `why` and `data` go into its task's outcome; `data` defaults to how the process exited."""
        self.why, self.data, self.ending = why, data, True
        if self.child is not None:
            self.child.kill()


class Processes:
    """Carries out the dispatcher's actions on real processes, in the daemon's `nursery`."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        objects: Objects,
        nursery: trio.Nursery,
        open_process: OpenProcess,
        *,
        peer: Callable[[QueuedTask], Connection | None],
        on_end: OnEnd,
        data: Path | None,
    ) -> None:
        """`open_process` starts local processes. `peer` gives the connection for a task's RPCs. Tasks may read
        `data`.
        """
        #: The dispatcher's machines, by name.
        self.machines: Mapping[str, TaskResources] = {}
        self._dispatcher = dispatcher
        self._objects = objects
        self._nursery = nursery
        self._open_process = open_process
        self._peer = peer
        self._on_end = on_end
        self._data = data
        self._running: dict[int, TaskProcess] = {}
        self._gone = trio.Event()
        self._noted: set[str] = set()
        self._removing = 0

    def turn(self) -> None:
        """Carry out the dispatcher's actions: start and kill processes, send them tasks, return preempted tasks."""
        for action in self._dispatcher.take(trio.current_time()):
            match action:
                case StartProcess(process):
                    machine = self.machines[process.room.name]
                    folder = self._objects.folder / f"process-{process.number}"
                    running = self._running[process.number] = TaskProcess(process, machine, folder)
                    self._nursery.start_soon(self._keep, running)
                case RunTasks(process, tasks):
                    running = self._running[process.number]
                    running.send([self._order(running, queued) for queued in tasks])
                case StopProcess(process):
                    self._running[process.number].end()
                case GiveBack(queued):
                    end = TaskEnd.PREEMPTED if queued.wanted else TaskEnd.STOPPED
                    self._on_end(queued, TaskOutcome(queued.task.number, end))

    def end(self, process: ProcessState, why: TaskEnd) -> None:
        """Kill a task process, and report `why`, such as a timeout, as the outcome of the task that it was running."""
        if process.number in self._running:
            self._running[process.number].end(why)

    def end_all(self) -> None:
        """Kill every task process. Clients run the interrupted tasks again."""
        for running in self._running.values():
            if not running.process.tasks:
                self._dispatcher.retire(running.process)  # at once, or it would get the next task
            running.end(TaskEnd.DIED)

    async def cleared(self, device: str) -> None:
        """Wait until all killed processes on an accelerator have exited."""
        while any(running.ending and running.process.device == device for running in self._running.values()):
            await self._gone.wait()

    async def relieve(self) -> None:
        """Free a nearly full disk: kill the process that has written most, if it exceeds an equal share of the
        limit.
        """
        running = {each: each.child.process.pid for each in self._running.values() if each.child and not each.ending}
        if self._removing or not running:
            return
        written = await trio.to_thread.run_sync(lambda: {each: _written(pid) for each, pid in running.items()})
        maximum = max(written, key=written.__getitem__)
        if written[maximum] > self._objects.limit_bytes / len(running):
            maximum.end(TaskEnd.ERROR, pack(TaskFailure(b"", "OSError: the task has filled the disk of its site", "")))

    def output(self, process: ProcessState) -> bytes:
        """Return the tail of the output that a process's current task has printed."""
        running = self._running.get(process.number)
        return b"" if running is None else end_of(running.folder / OUTPUT_FILE, OUTPUT_BYTES)

    def _order(self, running: TaskProcess, queued: QueuedTask) -> TaskOrder:
        task = queued.task
        pickled = None
        if task.function not in running.functions:
            if len(running.functions) >= MAX_FUNCTIONS:  # the process does the same
                running.functions.clear()
            running.functions.add(task.function)
            pickled = queued.pickled
        return TaskOrder(queued.order, task.function, pickled, task.payload, task.inputs, task.stays)

    async def _keep(self, running: TaskProcess) -> None:
        """Start a process, serve it until it exits, then report its interrupted task and clean up."""
        why = "its process could not be started"
        try:
            await self._released(running.process)
            running.folder.mkdir(mode=0o700)
            child = await Child.spawn(
                python_module("mesh.tasks.worker", running.process.kind.user),
                self._output_handler(running),
                "its process",
                on_line=lambda line: logger.debug("a task's process: %s", line),
                open_process=running.machine.open_process or self._open_process,
            )
            running.child = child
            child.send(pack(self._settings(running)))
            for message in running.outbox:
                child.send(message)
            if running.ending:
                child.kill()
            try:
                async with trio.open_nursery() as nursery:
                    running.calls = Calls(nursery, running.send)
                    await child.run()
                    nursery.cancel_scope.cancel()
            finally:
                await end_all(child.process.pid, self._open_process)
            why = child.why
        except (WorkerError, OSError) as error:
            why = str(error)
        finally:
            del self._running[running.process.number]
            self._gone.set()
            self._gone = trio.Event()
            queued = self._dispatcher.gone(running.process)
            if queued is not None:
                end = running.why or TaskEnd.DIED
                output = end_of(running.folder / OUTPUT_FILE, OUTPUT_BYTES)
                self._on_end(queued, TaskOutcome(queued.task.number, end, running.data or why.encode(), output=output))
            self._removing += 1
            with trio.CancelScope(shield=True):  # in a thread: a task chooses how many files it leaves
                await trio.to_thread.run_sync(remove, running.folder)
            self._removing -= 1
        self.turn()

    async def _released(self, process: ProcessState) -> None:
        """Wait up to `RELEASED_S` for the killed holders of a new process's resources, which may have a device open."""

        def is_in_the_way(other: ProcessState) -> bool:
            is_earlier = other.room is process.room and other.number < process.number
            return is_earlier and overlap(other.needs.resources, process.needs.resources)

        with trio.move_on_after(RELEASED_S):
            while any(each.ending and is_in_the_way(each.process) for each in self._running.values()):
                await self._gone.wait()

    def _output_handler(self, running: TaskProcess) -> Callable[[bytes | bytearray], None]:
        """Return the callback that parses and handles a process's output. A ValueError from it kills the process."""
        messages = ProcessMessages()

        def hear(data: bytes | bytearray) -> None:
            for message in messages.read(data):
                if isinstance(message, dict) and running.calls is not None:
                    self._call(running, message)
                elif message is SPENT:
                    running.is_spent = True
                elif isinstance(message, str) and not running.answered:
                    self._note(running.machine.name, message)
                else:
                    for outcome in read_outcomes(message):
                        self._take(running, outcome)
                running.answered = True
            self.turn()

        return hear

    def _call(self, running: TaskProcess, message: dict[Any, Any]) -> None:
        """Handle a task's RPC message. Raises ValueError if the process violates the protocol."""
        if running.child is not None and running.child.unread_bytes > MAX_UNREAD_BYTES:
            raise ValueError("it does not read the answers to its calls")
        tasks = running.process.tasks
        assert running.calls is not None
        running.calls.take(message, self._peer(tasks[0]) if tasks else None)

    def _note(self, machine: str, why: str) -> None:
        """Warn once per machine that its task processes run under the peer's root account, unless `why` is empty."""
        if why and machine not in self._noted:
            self._noted.add(machine)
            logger.warning("tasks%s keep this peer's account: %.500s", machine and f" at {machine}", why)

    def _take(self, running: TaskProcess, outcome: TaskOutcome) -> None:
        """Handle an outcome from a process and store its result. Raises ValueError if it is not for the current
        task.
        """
        if not running.process.tasks or running.process.tasks[0].order != outcome.number:
            raise ValueError("it reported the end of a task that it does not run")
        queued = self._dispatcher.ended(running.process, outcome.seconds, trio.current_time())
        ended = outcome._replace(number=queued.task.number)
        if outcome.end == TaskEnd.KEPT:
            try:
                path = running.folder / outcome.data.hex()
                self._objects.adopt(queued.kind.user, outcome.data, path, stays=queued.task.stays)
            except OSError as error:
                ended = ended._replace(
                    end=TaskEnd.DIED, data=f"its result could not be kept: {error.strerror}".encode()
                )
        if running.is_spent:
            self._dispatcher.retire(running.process)
            running.end()
        self._on_end(queued, ended)

    def _settings(self, running: TaskProcess) -> Settings:
        process, machine = running.process, running.machine
        needs, device = process.needs, machine.devices.get(process.device)
        return Settings(
            folder=str(running.folder),
            objects=str(self._objects.of(process.kind.user)),
            data="" if self._data is None else str(self._data),
            cores=process.cores,
            offered=machine.cores,
            memory_bytes=needs.memory_bytes,
            file_bytes=self._objects.limit_bytes,
            network=needs.network,
            confined=machine.confined,
            accelerator=() if device is None else part_of(device, needs),
            resource_files=[each for name, _ in needs.resources for each in machine.resource_files.get(name, ())],
        )


def _written(leader: int) -> int:
    """Return how many bytes a process and its descendants have written to files, or 0 if the OS does not say."""
    if sys.platform != "linux":
        return 0
    total = 0
    with suppress(psutil.Error, AttributeError):
        process = psutil.Process(leader)
        for each in (process, *process.children(recursive=True)):
            found = each.io_counters()
            total += max(found.write_bytes, found.write_chars)  # one covers mmap, the other tmpfs
    return total
