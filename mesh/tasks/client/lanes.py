"""The client's per-site task queues, with flow control. No I/O.

Each site has one queue for tasks that need an accelerator, one for each demand for its declared resources, and one for
the rest, so that no task waits behind others for what it does not need. A task's expected wait counts only tasks of the
same or a higher priority, because at the site it preempts the others.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator
from typing import Final, NamedTuple

from mesh.common.resources import Resources, in_parts
from mesh.tasks.client.placement import TaskSite
from mesh.tasks.client.work import Work
from mesh.tasks.messages import MAX_PRIORITY

#: Each core is sent this many seconds of work in advance, plus a round trip, so that it never waits for the client.
AHEAD_S: Final = 0.05
#: The max number of one client's tasks in flight at a site, and the max total size of their arguments.
MAX_SENT: Final = 4096
MAX_SENT_BYTES: Final = 32 << 20
#: The assumed wait for a site whose accelerators are fully occupied by jobs.
TAKEN_S: Final = 60.0


class QueueKind(NamedTuple):
    """What the tasks of one queue wait for."""

    accelerated: bool
    #: The declared resources that each holds, and its cores if it holds any.
    resources: Resources = ()
    cpu: int = 0


_PLAIN: Final = QueueKind(False), QueueKind(True)


class Queue:
    """A priority queue of tasks for a site's cores, accelerators or resources. It also counts the tasks in flight."""

    def __init__(self, kind: QueueKind) -> None:
        self.kind = kind
        #: The capacity: a number of cores, or bytes of accelerator memory.
        self.width = 0.0
        self.looked_s = -math.inf
        #: The scheduler skips the queue until this time, unless the queue changes.
        self.quiet_until_s = -math.inf
        self._waiting: dict[int, deque[Work]] = {}
        #: By priority: width times expected seconds of the waiting and of the sent tasks, and the width of the sent
        #: ones.
        self._waiting_s: dict[int, float] = {}
        self._sent_s: dict[int, float] = {}
        self._sent: dict[int, float] = {}
        self._waits: dict[int, float] = {}

    def offered(self, host: TaskSite) -> None:
        """Update the queue's capacity from the cores or accelerator memory that the site now advertises."""
        free = sum(each.free_bytes for each in host.accelerators)
        cores, declared = host.cores, in_parts(host.resources)
        for name, parts in in_parts(self.kind.resources).items():
            # At least one task is sent, so that a site which has lost the resource says so.
            cores = min(cores, self.kind.cpu * max(1, declared[name] // parts))
        self.width = float(free if self.kind.accelerated else cores * host.machines)
        self._changed()

    @property
    def first(self) -> Work | None:
        """The task that is sent next."""
        return next(self.heads(), None)

    def heads(self) -> Iterator[Work]:
        """The waiting tasks in the order in which they will be sent."""
        for priority in sorted(self._waiting, reverse=True):
            yield from self._waiting[priority]

    def wait_s(self, priority: int) -> float:
        """Estimate the seconds until a new task of this priority could start."""
        known = self._waits.get(priority)
        if known is None:
            work_s = _from(self._waiting_s, priority) + _from(self._sent_s, priority)
            known = self._waits[priority] = work_s / self.width if self.width else TAKEN_S
        return known

    def has_capacity(self, priority: int, rtt_s: float) -> bool:
        """Whether flow control allows sending a task of this priority now, given the work in flight at the site."""
        if _from(self._sent_s, priority) < (AHEAD_S + rtt_s) * self.width:
            return True
        return _from(self._sent, priority) < 2 * self.width

    def add(self, work: Work) -> None:
        """Enqueue a task."""
        self._waiting.setdefault(work.priority, deque()).append(work)
        self._count(self._waiting_s, work, work.expected_s)

    def remove(self, work: Work) -> None:
        """Remove a waiting task from the queue."""
        queue = self._waiting[work.priority]
        queue.remove(work)
        if not queue:
            del self._waiting[work.priority]
        self._count(self._waiting_s, work, -work.expected_s)

    def waits(self, work: Work) -> bool:
        """Whether the task is waiting in this queue."""
        return work in self._waiting.get(work.priority, ())

    def sent(self, work: Work, sign: int) -> None:
        """Count a task as in flight at the site (`sign` 1), or as no longer in flight (-1)."""
        self._count(self._sent_s, work, sign * work.expected_s)
        self._count(self._sent, work, sign)

    def _count(self, sums: dict[int, float], work: Work, amount: float) -> None:
        width = work.needs.device_bytes if self.kind.accelerated else work.needs.cpu
        sums[work.priority] = sums.get(work.priority, 0.0) + amount * width
        self._changed()

    def _changed(self) -> None:
        self._waits.clear()
        self.quiet_until_s = -math.inf


class Lane:
    """The client's tasks for one site, waiting or in flight."""

    def __init__(self, host: TaskSite) -> None:
        self.queues = {kind: Queue(kind) for kind in _PLAIN}
        #: The tasks in flight, by number.
        self.sent: dict[int, Work] = {}
        self._sent_bytes = 0
        self.offered(host)

    def offered(self, host: TaskSite) -> None:
        """Update the capacity of the site's queues from the resources that it now advertises."""
        self.host = host
        for queue in self.queues.values():
            queue.offered(host)

    def queue(self, work: Work) -> Queue:
        """Return the queue for this task."""
        needs = work.needs
        if not needs.resources:
            return self.queues[_PLAIN[bool(needs.device_bytes)]]
        return self.open(QueueKind(bool(needs.device_bytes), needs.resources, needs.cpu))

    def open(self, kind: QueueKind) -> Queue:
        """Return the queue of this kind, which is made if there is none."""
        if kind not in self.queues:
            self.queues[kind] = Queue(kind)
            self.queues[kind].offered(self.host)
        return self.queues[kind]

    def wait_s(self, work: Work) -> float:
        """Estimate the seconds until this task could start at the site."""
        return max(self.queue(work).wait_s(work.priority), self.host.load_s)

    def has_capacity(self, queue: Queue, rtt_s: float) -> bool:
        """Whether flow control allows sending the queue's next task now, or any task if the queue is empty."""
        if len(self.sent) >= MAX_SENT or self._sent_bytes >= MAX_SENT_BYTES:
            return False
        return queue.has_capacity(-MAX_PRIORITY if queue.first is None else queue.first.priority, rtt_s)

    def add(self, work: Work) -> None:
        """Assign a task to this site and enqueue it."""
        work.site = self.host.name
        self.queue(work).add(work)

    def send(self, work: Work, expected_s: float) -> None:
        """Mark a waiting task as in flight, and record `expected_s` as its estimated run time."""
        queue = self.queue(work)
        queue.remove(work)
        work.expected_s = expected_s
        queue.sent(work, 1)
        self.sent[work.number] = work
        self._sent_bytes += len(work.payload)

    def ended(self, work: Work) -> None:
        """Stop counting a task as in flight at this site."""
        del self.sent[work.number]
        self.queue(work).sent(work, -1)
        self._sent_bytes -= len(work.payload)

    @property
    def busy(self) -> bool:
        """Whether any task is waiting or in flight."""
        return bool(self.sent) or any(queue.first is not None for queue in self.queues.values())

    def waiting(self) -> list[Work]:
        """List the tasks that have not been sent yet."""
        return [work for queue in self.queues.values() for work in queue.heads()]


def _from(sums: dict[int, float], priority: int) -> float:
    """Sum the values in `sums`, which is keyed by task priority, for `priority` and all higher ones."""
    return sum(value for each, value in sums.items() if each >= priority)
