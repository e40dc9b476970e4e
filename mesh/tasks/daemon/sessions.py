"""The sessions of the clients whose tasks run at this site, and the history of finished tasks."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from itertools import accumulate
from typing import Any, Final, NamedTuple

import trio

from mesh.rpc.channel import Connection
from mesh.tasks.daemon.dispatcher import QueuedTask
from mesh.tasks.messages import RESENT_BYTES, TaskEnd, TaskOutcome, pack

#: The max number of outcomes in one message, and the max size of their data. Clients accept 32 MiB.
MAX_REPORTED, MOST_REPORTED_BYTES = 512, 16 << 20
#: How many finished tasks the history keeps, with their output.
MAX_ENDED: Final = 1000
#: The max number of functions that a session caches, however small. A client has at most as many tasks.
MAX_FUNCTIONS: Final = 8192

Send = Callable[[bytes], Awaitable[None]]
#: Opens a connection to this site's own peer, given a callback that returns the credential.
Connect = Callable[[Callable[[], str]], Connection]


class ClientSession:
    """The site's state for one client, which lasts as long as the client's `Attend` call."""

    def __init__(self, name: str, user: str, connect: Connect) -> None:
        self.name = name
        self.user = user
        #: The latest credential that the user presented.
        self.proof = ""
        #: The connection to this site's own peer for the tasks' RPCs, authenticated with `proof`.
        self.peer = connect(lambda: self.proof)
        #: The unfinished tasks, by number. None while a task's inputs are being fetched.
        self.tasks: dict[int, QueuedTask | None] = {}
        self.functions: dict[bytes, bytes] = {}
        self._function_bytes = 0
        self._outcomes: list[TaskOutcome] = []
        self._updates = trio.Event()

    def learn(self, functions: Mapping[bytes, bytes]) -> None:
        """Cache a client's pickled functions, evicting the oldest.

        The client resends a function once it has sent `RESENT_BYTES` of other functions since.
        """
        for digest, pickled in functions.items():
            self._function_bytes += len(pickled) - len(self.functions.pop(digest, b""))
            self.functions[digest] = pickled
        while self._function_bytes > 2 * RESENT_BYTES or len(self.functions) > MAX_FUNCTIONS:
            self._function_bytes -= len(self.functions.pop(next(iter(self.functions))))

    @property
    def open(self) -> int:
        """The number of tasks whose outcome has not been sent to the client yet."""
        return len(self.tasks) + len(self._outcomes)

    def tell(self, outcome: TaskOutcome) -> None:
        """Mark a task as finished and queue its outcome for the client."""
        self.tasks.pop(outcome.number, None)
        self._outcomes.append(outcome._replace(output=b""))
        self._updates.set()

    async def report(self, send: Send) -> None:
        """Stream outcomes to the client, batching those that are queued. Runs until cancelled."""
        await send(b"")
        while True:
            await self._updates.wait()
            self._updates = trio.Event()
            while self._outcomes:
                sizes = accumulate(len(outcome.data) for outcome in self._outcomes[:MAX_REPORTED])
                count = max(1, sum(size <= MOST_REPORTED_BYTES for size in sizes))
                outcomes, self._outcomes = self._outcomes[:count], self._outcomes[count:]
                await send(pack(outcomes))


class TaskRecord(NamedTuple):
    """A finished task in the history: its row for `mesh task list`, and its output."""

    user: str
    shown: dict[str, Any]
    output: bytes


class TaskHistory:
    """The most recently finished tasks of this site."""

    def __init__(self) -> None:
        self._ended: deque[TaskRecord] = deque(maxlen=MAX_ENDED)

    def add(self, queued: QueuedTask, outcome: TaskOutcome) -> None:
        """Record a finished task."""
        state = "done" if outcome.end in (TaskEnd.VALUE, TaskEnd.KEPT) else str(outcome.end)
        shown = {**described(queued, state), "seconds": outcome.seconds, "ended": time.time()}
        self._ended.append(TaskRecord(queued.kind.user, shown, outcome.output))

    def output(self, task: str, user: str | None) -> bytes | None:
        """Return what a finished task of `user` printed, or None if it is unknown. `user` None matches all users."""
        mine = [each for each in self._ended if user in (None, each.user)]
        return next((each.output for each in mine if each.shown["task"] == task), None)

    def described(self, user: str | None) -> list[dict[str, Any]]:
        """List the finished tasks of `user`, or of all users if None, newest first."""
        return [each.shown for each in reversed(self._ended) if user in (None, each.user)]


def described(queued: QueuedTask, state: str) -> dict[str, Any]:
    """Describe a task as a row for `mesh task list`."""
    task = queued.task
    return {
        "task": f"{queued.session}-{task.number}",
        "name": task.name,
        "user": queued.kind.user,
        "state": state,
        "priority": task.priority,
        "needs": str(task.needs),
    }
