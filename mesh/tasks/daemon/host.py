"""Runs users' tasks at this site: accepts them, fetches their inputs, and reports their outcomes."""

from __future__ import annotations

import logging
import math
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Final

import trio

from mesh.daemon.jobs.rights import User
from mesh.errors import ConfigError, MeshError, NotAllowed, RequestError
from mesh.processes import sandbox
from mesh.processes.forking import ForkServer, OpenProcess
from mesh.rpc.channel import Connection
from mesh.tasks.accelerators import offered
from mesh.tasks.daemon.capacity import TaskCapacity
from mesh.tasks.daemon.dispatcher import Dispatcher, QueuedTask
from mesh.tasks.daemon.objects import Objects
from mesh.tasks.daemon.processes import Processes, TaskResources
from mesh.tasks.daemon.sessions import ClientSession, Connect, Send, TaskHistory, described
from mesh.tasks.folders import free_bytes, limit_of, open_folder, remove
from mesh.tasks.messages import Task, TaskBatch, TaskEnd, TaskOutcome, pack, python_version
from topology.snapshot import MAX_SITE_DEVICES

logger = logging.getLogger(__name__)

#: The gossip key under which a site publishes its resources for tasks.
OFFER: Final = "tasks"
#: Its field that is true at a site with `tasks = "trusted"`.
TRUSTED_ONLY: Final = "trusted_only"
#: The interval for checking the tasks' timeouts and republishing the offer.
LOOK_S: Final = 0.25
SWEEP_S: Final = 60.0
#: If free disk space falls below this fraction of the object store's limit, the task that wrote most is killed.
MIN_FREE: Final = 0.5
#: How long a job waits for tasks to vacate an accelerator. A killed process releases its memory at once.
CLEARED_S: Final = 5.0
#: The pause before the one retry of a failed object transfer.
AGAIN_S: Final = 0.5
#: The most tasks that one client may have here: twice what clients send.
MAX_TASKS: Final = 8192

#: Downloads a user's object from another site, given the digest and the site.
Fetch = Callable[[bytes, str], Awaitable[None]]


class TaskHost:
    """The service that runs tasks at a site. Create it with `open_host`."""

    def __init__(
        self,
        objects: Objects,
        data: Path | None,
        nursery: trio.Nursery,
        open_process: OpenProcess,
        publish: Callable[..., None],
    ) -> None:
        self.objects = objects
        self._folder_uid = objects.folder.lstat().st_uid
        #: False while the site is about to lose its machines. Clients then wait for the next ones.
        self.staying = True
        self._data = data
        self._nursery = nursery
        self._publish = publish
        #: Whether the site runs only administrators' tasks, so that others' do not wake it.
        self.is_trusted_only = False
        self._offers: Sequence[TaskResources] = ()
        self._dispatcher = Dispatcher()
        self._processes = Processes(
            self._dispatcher, objects, nursery, open_process, peer=self._peer, on_end=self._ended, data=data
        )
        self._sessions: dict[str, ClientSession] = {}
        self._history = TaskHistory()
        self._had_tasks = False
        self._arriving: dict[tuple[str, bytes], trio.Event] = {}

    def use(self, offers: Sequence[TaskResources]) -> None:
        """Replace the set of machines that run tasks. The tasks on a removed machine end when that machine does."""
        if offers != self._offers:
            # A machine that stays keeps the record of what its running tasks hold.
            kept = {room.name: room for room in self._dispatcher.rooms if self._processes.machines[room.name] in offers}
            self._offers = offers
            self._processes.machines = {each.name: each for each in offers}
            self._dispatcher.rooms = [
                kept.get(each.name)
                or TaskCapacity(
                    each.cores, each.memory_bytes, map(offered, each.devices.values()), each.name, each.resources
                )
                for each in offers
            ]
            self._processes.turn()

    async def attend(self, name: str, user: str, send: Send, connect: Connect) -> None:
        """Open a client's session and stream its tasks' outcomes. When this call ends, the tasks are cancelled.

        Raises RequestError if the session's name is invalid or in use.
        """
        if not name.isalnum() or len(name) > 32 or name in self._sessions:
            raise RequestError("a session needs a new name of letters and digits")
        session = self._sessions[name] = ClientSession(name, user, connect)
        try:
            await session.report(send)
        finally:
            del self._sessions[name]
            self._stop(session, list(session.tasks))
            session.peer.close()

    def run(self, name: str, user: User, batch: TaskBatch, fetch: Fetch, proof: str) -> None:
        """Accept a batch of tasks for an open session. `proof` is the user's credential. Raises RequestError."""
        session = self._session(name, user.name)
        self._keep_folder()
        self._had_tasks |= bool(batch.tasks)
        session.proof = proof
        session.learn(batch.functions)
        self.objects.free(user.name, batch.free)
        self._stop(session, batch.stop)
        if session.open + len(batch.tasks) > MAX_TASKS:
            raise RequestError(f"one client may have {MAX_TASKS} tasks at a site: send more when some have ended")
        capacities = self._dispatcher.rooms
        for task in batch.tasks:
            if task.function not in session.functions:
                raise RequestError(f"the function of task {task.name} is missing")
            session.tasks[task.number] = None
            missing = [
                each for each in task.inputs if isinstance(each, list) and not self.objects.has(user.name, each[0])
            ]
            if task.needs.network and not user.has_trusted_code:
                why = f"{user.name} may run tasks, but only an administrator's may use the network"
                session.tell(TaskOutcome(task.number, TaskEnd.REFUSED, why.encode()))
            elif capacities and not any(
                capacity.suits(task.needs) for capacity in capacities
            ):  # with no machines it is given back later
                session.tell(TaskOutcome(task.number, TaskEnd.DIED, b"the site has become smaller"))
            elif missing:
                self._nursery.start_soon(self._bring, session, task, session.functions[task.function], missing, fetch)
            else:
                self._add(session, task, session.functions[task.function])
        self._processes.turn()

    def tasks(self, user: str | None) -> list[dict[str, Any]]:
        """List the tasks of `user`, or of all users if None, the unfinished ones first."""
        found = []
        for session in self._sessions.values():
            for queued in session.tasks.values():
                if queued is not None and user in (None, session.user):
                    process = queued.process
                    runs = process is not None and process.tasks[0] is queued
                    found.append(described(queued, "running" if runs else "waiting"))
        return [*found, *self._history.described(user)]

    def output(self, session: str, number: int, user: str | None) -> str:
        """Return the tail of a task's printed output. Raises RequestError."""
        known = self._sessions.get(session)
        queued = known.tasks.get(number) if known is not None and user in (None, known.user) else None
        if queued is not None and queued.process is not None and queued.process.tasks[0] is queued:
            return self._processes.output(queued.process).decode(errors="replace")
        printed = b"" if queued is not None else self._history.output(f"{session}-{number}", user)
        if printed is None:
            raise RequestError(f"no task {session}-{number} of yours is known at this site")
        return printed.decode(errors="replace")

    def find(self, path: str) -> tuple[Path, int]:
        """Resolve a path inside the site's data folder. Returns it with its size, 0 for a folder. Raises
        RequestError.
        """
        data = self._data
        if data is None:
            raise RequestError("this site has no folder for data: its operator can name one (`task_data`)")
        with suppress(OSError, ValueError, RuntimeError):  # too long, a null byte, a loop of links
            found = (data / path).resolve()
            if found.is_relative_to(data.resolve()) and found.exists():
                return found, found.stat().st_size if found.is_file() else 0
        raise RequestError(f"nothing at {path!r:.200} in this site's folder for data")

    def stop(self, name: str, number: int, user: str | None) -> bool:
        """Cancel a task of `user`, or of any user if None. Returns False if it is unknown or has already ended."""
        session = self._sessions.get(name)
        if session is None or number not in session.tasks or user not in (None, session.user):
            return False
        self._stop(session, [number])
        return True

    def leave(self, free_bytes: Mapping[str, int], spare_bytes: Mapping[str, int] | None = None) -> None:
        """Record the memory that jobs leave free on each accelerator, and preempt the tasks that no longer fit.

        `spare_bytes` is the additional memory that jobs hold but would release for waiting tasks.
        """
        self._dispatcher.leave(free_bytes, spare_bytes)
        self._processes.turn()

    def device_bytes(self) -> dict[str, int]:
        """Return the bytes per accelerator that tasks hold, or that they are waiting for jobs to release."""
        return self._dispatcher.device_bytes()

    async def cleared(self, device: str) -> None:
        """Wait up to `CLEARED_S` until the processes evicted from an accelerator have exited."""
        with trio.move_on_after(CLEARED_S):
            await self._processes.cleared(device)

    def work(self) -> str:
        """What keeps the site awake for tasks; empty if nothing does. A task that has just ended counts too."""
        had_tasks, self._had_tasks = self._had_tasks, False
        return "it runs a task" if had_tasks or any(each.tasks for each in self._sessions.values()) else ""

    async def idle(self) -> None:
        """Wait until the site has no unfinished task."""
        while any(session.tasks for session in self._sessions.values()):  # noqa: ASYNC110 - no event for each task
            await trio.sleep(LOOK_S)

    async def look(self) -> None:
        """Run the maintenance loop until cancelled.

        It enforces timeouts and disk limits, dispatches tasks, publishes the site's capacity and expires stored
        objects.
        """
        swept_s = trio.current_time()
        while True:
            for process in list(self._dispatcher.late(trio.current_time())):
                self._processes.end(process, TaskEnd.LATE)
            self._processes.turn()
            self._publish(OFFER, self._gossip_entry())
            if self._free_bytes() < self.objects.limit_bytes * MIN_FREE:
                await self._processes.relieve()
            if trio.current_time() - swept_s > SWEEP_S:
                swept_s = trio.current_time()
                self.objects.sweep()
            await trio.sleep(LOOK_S)

    def _free_bytes(self) -> float:
        """The free space for tasks; infinite while they have no folder."""
        self._keep_folder()
        try:
            return free_bytes(self.objects.folder)
        except OSError:
            return math.inf

    def _keep_folder(self) -> None:
        """Make the tasks' folder again if a cleaner of temporary files has removed it. Until that works, tasks fail."""
        folder = self.objects.folder
        with suppress(OSError):
            if folder.lstat().st_uid == self._folder_uid:
                return
        self._processes.end_all()  # they work in folders that are gone
        try:
            open_folder(folder)
        except ConfigError as error:
            if not folder.suffix:
                logger.warning("%s", error)
            # Another account may have taken the name, or take it before the next try.
            self.objects.folder = folder.with_suffix(f".{secrets.token_hex(8)}")

    def _gossip_entry(self) -> dict[str, Any]:
        """Build the gossip entry that advertises task capacity: the machine count and the min resources per machine.

        The load is rounded to a power of two, because each change costs a gossip message.
        """
        load_s, capacities = self._dispatcher.load_s, self._dispatcher.rooms
        resources = dict(self._offers[0].resources) if self._offers else {}  # every machine has the same
        return {
            "machines": len(self._offers) if self.staying else 0,
            "cores": min((each.cores for each in self._offers), default=0),
            "memory": min((each.memory_bytes for each in self._offers), default=0),
            "speed": min((each.speed for each in self._offers), default=0.0),
            "load_s": float(1 << int(load_s).bit_length()) if load_s >= 1 else 0.0,
            "python": python_version(),
            **({TRUSTED_ONLY: True} if self.is_trusted_only else {}),
            **({"resources": resources} if resources else {}),
            "accelerators": [each for capacity in capacities for each in capacity.accelerators.values()][
                :MAX_SITE_DEVICES
            ],
        }

    async def _bring(
        self, session: ClientSession, task: Task, pickled: bytes, missing: list[Any], fetch: Fetch
    ) -> None:
        """Fetch a task's missing inputs from other sites, then enqueue the task."""
        for digest, site in missing:
            try:
                await self._fetched(session.user, digest, site, fetch)
            except MeshError as error:
                session.tell(TaskOutcome(task.number, TaskEnd.GONE, pack([digest, str(error)])))
                return
        if task.number in session.tasks:  # it was not stopped meanwhile
            self._add(session, task, pickled)
            self._processes.turn()

    async def _fetched(self, user: str, digest: bytes, site: str, fetch: Fetch) -> None:
        """Fetch an object unless it is already here. Tasks that need the same object share one transfer."""
        while not self.objects.has(user, digest):
            if (other := self._arriving.get((user, digest))) is not None:
                await other.wait()
                continue
            done = self._arriving[user, digest] = trio.Event()
            try:
                try:
                    await fetch(digest, site)
                except RequestError, NotAllowed:
                    raise
                except MeshError as error:  # the network failure may be transient
                    logger.info("%s is asked once more for an object: %s", site, error)
                    await trio.sleep(AGAIN_S)
                    await fetch(digest, site)
            finally:
                del self._arriving[user, digest]
                done.set()

    def _add(self, session: ClientSession, task: Task, pickled: bytes) -> None:
        queued = self._dispatcher.add(task, pickled, session.user, session.name, trio.current_time())
        session.tasks[task.number] = queued

    def _stop(self, session: ClientSession, numbers: Iterable[int]) -> None:
        for number in numbers:
            queued = session.tasks.get(number)
            if queued is not None and (process := self._dispatcher.withdraw(queued)) is not None:
                self._processes.end(process, TaskEnd.STOPPED)  # the client is notified when the process has exited
            elif number in session.tasks:
                session.tell(TaskOutcome(number, TaskEnd.STOPPED))

    def _ended(self, queued: QueuedTask, outcome: TaskOutcome) -> None:
        self._history.add(queued, outcome)
        session = self._sessions.get(queued.session)
        if session is not None and queued.task.number in session.tasks:  # else it was stopped, or its client is gone
            session.tell(outcome)

    def _peer(self, queued: QueuedTask) -> Connection | None:
        """Return the connection to this site's own peer for a task's RPCs. None if the task's client is gone."""
        session = self._sessions.get(queued.session)
        return None if session is None else session.peer

    def _session(self, name: str, user: str) -> ClientSession:
        session = self._sessions.get(name)
        if session is None or session.user != user:
            raise RequestError("this session is not open: call Attend first")
        return session


@asynccontextmanager
async def open_host(folder: Path, data: Path | None, publish: Callable[..., None]) -> AsyncIterator[TaskHost]:
    """Run a `TaskHost` for the duration of the block, then remove all traces of its tasks. Raises ConfigError.

    `folder` is for objects and processes, and has the same path on all machines. `data` is a folder that tasks may
    read.
    """
    _check_data(data)
    open_folder(folder)
    objects = Objects(folder, limit_of(folder), trio.current_time)
    try:
        async with ForkServer.open(environment=sandbox.environment()) as forks, trio.open_nursery() as nursery:
            host = TaskHost(objects, data, nursery, forks.open_process, publish)
            nursery.start_soon(host.look)
            yield host
            nursery.cancel_scope.cancel()
    finally:
        remove(objects.folder)


def _check_data(data: Path | None) -> None:
    if data is not None and not data.is_dir():
        raise ConfigError(f"task_data: {data} is no folder")
