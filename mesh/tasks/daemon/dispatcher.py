"""Decides which process of a site runs which task, and when processes start and stop.

It does no I/O: `take` returns actions, which `mesh.tasks.daemon.processes` carries out.

A process serves one user and one set of needs. It holds its cores, memory, accelerator and declared resources, all on
one machine, for its whole life. So the processes together never exceed what the site offers. An idle process is kept
for the next task until its resources are needed.

A waiting task preempts a lower-priority task of the same user. Jobs take accelerator memory from tasks whenever they
need it. A preempted task is returned to its client, which schedules it again.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from mesh.common.resources import Resources, overlap
from mesh.daemon.jobs.memory import Claim, Claimant, Purpose, Rank, victims
from mesh.tasks.daemon.capacity import TaskCapacity
from mesh.tasks.messages import MAX_PRIORITY, Needs, Task

#: A process is sent this many seconds of tasks in advance, so that it does not wait for the daemon after each short
#: one.
AHEAD_S: Final = 0.005
MAX_AHEAD: Final = 64
#: How long smaller tasks may overtake a large one. After that, freed resources are reserved for it. A task whose
#: accelerator is occupied by a job is returned to its client after the same time.
OVERTAKEN_S: Final = 10.0
#: How long a task waits before it preempts another. A task that finishes within this time need not run twice.
PREEMPT_S: Final = 1.0
#: The max number of functions whose run time is remembered. They are keyed by name: a closure's pickle varies.
MAX_FUNCTIONS: Final = 4096


class ProcessKind(NamedTuple):
    """The user and the resource needs that a process serves. Tasks of the same kind can share a process."""

    user: str
    needs: Needs


@dataclass(eq=False, slots=True)
class QueuedTask:
    """A task that waits or runs at this site, with its pickled function."""

    task: Task
    pickled: bytes
    session: str
    kind: ProcessKind
    #: A sequence number that increases in order of arrival.
    order: int
    arrived_s: float
    process: ProcessState | None = None
    #: False once the task is cancelled.
    wanted: bool = True

    @property
    def function(self) -> tuple[str, str]:
        """The (user, function name) key under which the task's run time estimate is stored.

        Estimates are per user, because a user's process may report false times.
        """
        return self.kind.user, self.task.name


@dataclass(eq=False, slots=True)
class ProcessState:
    """The dispatcher's record of a task process, from the moment it decides to start the process."""

    number: int
    kind: ProcessKind
    #: The capacity of the process's machine.
    room: TaskCapacity
    cores: tuple[int, ...]
    #: The name of its accelerator, or empty.
    device: str
    #: When its current task began or, if it is idle, when its last task ended.
    since_s: float
    tasks: deque[QueuedTask] = field(default_factory=deque)

    @property
    def needs(self) -> Needs:
        """The resources that the process holds."""
        return self.kind.needs


class StartProcess(NamedTuple):
    """A dispatcher's instruction to start a task process."""

    process: ProcessState


class RunTasks(NamedTuple):
    """A dispatcher's instruction to append tasks to a task process's queue."""

    process: ProcessState
    tasks: list[QueuedTask]


class StopProcess(NamedTuple):
    """A dispatcher's instruction to kill a task process."""

    process: ProcessState


class GiveBack(NamedTuple):
    """A dispatcher's instruction to return a task to its client for rescheduling, after a task or job preempted it."""

    task: QueuedTask


Action = StartProcess | RunTasks | StopProcess | GiveBack


class Dispatcher:
    """Schedules a site's tasks onto processes. `now` is in seconds of any monotonic clock."""

    def __init__(self, *capacities: TaskCapacity) -> None:
        #: The capacity of each machine. The caller may replace the list: the processes of a removed machine have ended.
        self.rooms: Sequence[TaskCapacity] = capacities
        self._waiting: dict[ProcessKind, dict[int, deque[QueuedTask]]] = {}
        self._processes: dict[int, ProcessState] = {}
        self._seconds: OrderedDict[tuple[str, str], float] = OrderedDict()
        self._served: Counter[str] = Counter()
        self._orders = 0
        self._numbers = 0

    @property
    def load_s(self) -> float:
        """The seconds of queued work per core. Functions that were never timed count as 0."""
        waiting = (queued for queues in self._waiting.values() for queue in queues.values() for queued in queue)
        cores = sum(capacity.cores for capacity in self.rooms)
        return sum(self._seconds.get(each.function, 0.0) * each.kind.needs.cpu for each in waiting) / max(1, cores)

    def leave(self, free_bytes: Mapping[str, int], spare_bytes: Mapping[str, int] | None = None) -> None:
        """Record the memory that jobs leave free for tasks on each accelerator of the site.

        `spare_bytes` is the additional memory that jobs hold but would release on demand.
        """
        for capacity in self.rooms:
            capacity.leave(free_bytes, spare_bytes)

    def device_bytes(self) -> dict[str, int]:
        """Return the bytes per accelerator that tasks hold, or that they are waiting for jobs to release."""
        waiting = [kind.needs for kind in self._waiting if kind.needs.device_bytes]
        return {name: size for capacity in self.rooms for name, size in capacity.device_bytes(waiting).items()}

    def add(self, task: Task, pickled: bytes, user: str, session: str, now: float) -> QueuedTask:
        """Enqueue a task. Its inputs must be at this site, and a machine must be large enough for it."""
        self._orders += 1
        queued = QueuedTask(task, pickled, session, ProcessKind(user, task.needs), self._orders, now)
        self._queue(queued).append(queued)
        return queued

    def take(self, now: float) -> list[Action]:
        """Schedule the waiting tasks, and return the resulting actions, such as starting or killing a process."""
        actions = self._clear()
        while self._waiting and (found := self._step(now)):
            actions += found
        return actions

    def ended(self, process: ProcessState, seconds: float, now: float) -> QueuedTask:
        """Record that a process finished its current task in `seconds`. Returns that task."""
        queued = process.tasks.popleft()
        process.since_s = now
        known = self._seconds.get(queued.function)
        self._seconds[queued.function] = seconds if known is None else 0.8 * known + 0.2 * seconds
        if len(self._seconds) > MAX_FUNCTIONS:
            self._seconds.popitem(last=False)
        return queued

    def gone(self, process: ProcessState) -> QueuedTask | None:
        """Release a process that has ended and requeue the tasks it had not started. Returns the one it was running."""
        running = process.tasks.popleft() if process.tasks else None
        self.retire(process)
        return running

    def retire(self, process: ProcessState) -> None:
        """Release a process that is between two tasks, and requeue those that it was given."""
        if self._processes.pop(process.number, None) is None:
            return
        process.room.give_back(process)
        for queued in reversed(process.tasks):
            queued.process = None
            if queued.wanted:
                self._queue(queued).appendleft(queued)
        process.tasks.clear()

    def withdraw(self, queued: QueuedTask) -> ProcessState | None:
        """Cancel a task. If it is running, returns its process, which the caller has to kill."""
        queued.wanted = False
        if queued.process is None:
            self._remove(queued)
        elif queued.process.tasks[0] is queued:
            return queued.process
        return None

    def late(self, now: float) -> Iterator[ProcessState]:
        """Yield the processes whose current task has exceeded its timeout."""
        for process in self._processes.values():
            if process.tasks and now - process.since_s > process.tasks[0].task.timeout_s:
                yield process

    def _step(self, now: float) -> list[Action]:
        """Make one scheduling decision and return its actions. Empty if no waiting task can be dispatched."""
        busy: Counter[str] = Counter()
        for process in self._processes.values():
            if process.tasks:
                busy[process.kind.user] += len(process.cores)
        firsts = [(kind, queues[max(queues)][0]) for kind, queues in self._waiting.items()]
        # Users get fair shares. Priority only orders the tasks of one user.
        turns = {kind.user: (busy[kind.user], self._served[kind.user]) for kind, _ in firsts}
        firsts.sort(key=lambda each: (turns[each[0].user], -each[1].task.priority, each[1].order))
        reserved: Resources = ()
        for kind, first in firsts:
            if reserved and overlap(reserved, kind.needs.resources):
                continue
            waited_s = now - first.arrived_s
            if not any(capacity.is_left(kind.needs) for capacity in self.rooms):
                if waited_s > OVERTAKEN_S:
                    self._remove(first)
                    return [GiveBack(first)]
                continue
            mine = [process for process in self._processes.values() if process.kind == kind]
            best = min(mine, key=lambda process: len(process.tasks), default=None)
            if best is not None and not best.tasks:
                return [self._feed(best, now)]
            priority = first.task.priority if waited_s >= PREEMPT_S else -MAX_PRIORITY
            yielding = _yielding(Claimant("", kind.user, Purpose.TASK, priority), self._processes.values())
            if (place := self._place(kind.needs, yielding)) is not None:
                capacity, ended = place
                stopped = [action for process in ended for action in self._stop(process)]
                started = self._start(kind, capacity, now)
                return [*stopped, StartProcess(started), self._feed(started, now)]
            if best is not None and len(best.tasks) <= self._ahead(first) / 2 and self._ends_soon(best):
                return [self._feed(best, now)]
            if best is None and waited_s > OVERTAKEN_S:
                if not self._awaits_resources(kind.needs):
                    break
                reserved += kind.needs.resources  # idle cores would not bring its turn nearer
        return []

    def _awaits_resources(self, needs: Needs) -> bool:
        """Whether, on every machine, running tasks hold declared resources that a task needs."""
        idle = [each for each in self._processes.values() if not each.tasks]
        return not any(room.has_resources(needs, (each for each in idle if each.room is room)) for room in self.rooms)

    def _clear(self) -> list[Action]:
        """Evict processes from accelerators whose memory a job has claimed."""
        actions: list[Action] = []
        while crowded := [name for capacity in self.rooms for name in capacity.crowded()]:
            there = [process for process in self._processes.values() if process.device in crowded]
            actions += self._stop(_yielding(Claimant("", "", Purpose.WORKER), there)[0])
        return actions

    def _stop(self, process: ProcessState) -> list[Action]:
        running = self.gone(process)
        return [StopProcess(process), *([] if running is None else [GiveBack(running)])]

    def _feed(self, process: ProcessState, now: float) -> RunTasks:
        """Assign a process the waiting tasks that match its user and resource needs, highest priority first."""
        if not process.tasks:
            process.since_s = now
        self._orders += 1
        self._served[process.kind.user] = self._orders
        queues = self._waiting[process.kind]
        fed: list[QueuedTask] = []
        while queues:
            queue = queues[max(queues)]
            if fed and len(process.tasks) >= self._ahead(queue[0]):
                break
            queued = queue.popleft()
            queued.process = process
            process.tasks.append(queued)
            fed.append(queued)
            if not queue:
                del queues[queued.task.priority]
        self._prune(process.kind)
        return RunTasks(process, fed)

    def _ahead(self, queued: QueuedTask) -> int:
        """Return how many tasks like this one may be queued at a process: 1 if the run time is unknown."""
        seconds = self._seconds.get(queued.function)
        return 1 if seconds is None else max(1, min(MAX_AHEAD, int(AHEAD_S / max(seconds, 1e-6))))

    def _ends_soon(self, process: ProcessState) -> bool:
        """Whether all tasks of a process are known to be short, so that more may be queued behind them."""
        return all(self._seconds.get(each.function, AHEAD_S) < AHEAD_S for each in process.tasks)

    def _place(self, needs: Needs, holders: Sequence[ProcessState]) -> tuple[TaskCapacity, list[ProcessState]] | None:
        """Choose the machine where a new process fits after evicting the fewest of the processes in `holders`.

        Returns the machine's capacity and the processes to evict, or None if no machine fits.
        """
        found = [
            (capacity, ended)
            for capacity in self.rooms
            if (ended := capacity.enough(needs, (each for each in holders if each.room is capacity))) is not None
        ]
        return min(found, key=lambda each: len(each[1]), default=None)

    def _start(self, kind: ProcessKind, capacity: TaskCapacity, now: float) -> ProcessState:
        """Allocate resources on a machine and register a new process."""
        self._numbers += 1
        device = capacity.device_for(kind.needs) or ""
        cores = capacity.take(kind.needs, device)
        process = self._processes[self._numbers] = ProcessState(self._numbers, kind, capacity, cores, device, now)
        return process

    def _queue(self, queued: QueuedTask) -> deque[QueuedTask]:
        return self._waiting.setdefault(queued.kind, {}).setdefault(queued.task.priority, deque())

    def _remove(self, queued: QueuedTask) -> None:
        """Remove a waiting task from its queue."""
        self._waiting[queued.kind][queued.task.priority].remove(queued)
        self._prune(queued.kind)

    def _prune(self, kind: ProcessKind) -> None:
        queues = self._waiting[kind]
        for priority in [priority for priority, queue in queues.items() if not queue]:
            del queues[priority]
        if not queues:
            del self._waiting[kind]


def _yielding(claimant: Claimant, processes: Iterable[ProcessState]) -> list[ProcessState]:
    """List the processes that yield to a claimant, in the order in which they do."""
    by_claim = {_claim(each): each for each in processes}
    return [by_claim[claim] for claim in victims(claimant, by_claim)]


def _claim(process: ProcessState) -> Claim:
    name, priority = f"{process.number:012}", process.tasks[0].task.priority if process.tasks else 0
    return Claim(name, process.kind.user, priority, is_idle=not process.tasks, used_s=process.since_s, rank=Rank.TASK)
