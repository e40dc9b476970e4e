"""The client's background thread for tasks, which connects the scheduler to the sites."""

from __future__ import annotations

import logging
import threading
import weakref
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import Future, InvalidStateError
from contextlib import closing, suppress
from functools import partial
from typing import Any, Final

import trio

from mesh.errors import IdentityError, MeshError, NotAllowed, PeerUnreachable
from mesh.rpc.channel import ASK_S
from mesh.tasks.client.directory import Offers, SiteDirectory
from mesh.tasks.client.failures import settle
from mesh.tasks.client.placement import TaskSite
from mesh.tasks.client.scheduler import TaskScheduler
from mesh.tasks.client.session import Session
from mesh.tasks.client.work import Work
from mesh.tasks.messages import TaskEnd, TaskOutcome

logger = logging.getLogger(__name__)

#: Intervals for polling the list of sites: the short one applies while no site runs tasks or one was just lost.
SOON_S: Final = 0.2
OFTEN_S: Final = 5.0
#: How long a site gets no tasks after its connection broke.
AVOIDED_S: Final = 3.0
#: How long a site gets none after it refused the user's credential. A wrong clock may be set right.
REFUSED_S: Final = 30.0


class Runner:
    """Runs one program's tasks on the mesh, through the peer at `address`. Its trio thread starts on first use."""

    def __init__(self, address: str | None, token: str | None) -> None:
        """Set up the runner without starting its thread. Raises ConfigError for a malformed peer address."""
        self._directory = SiteDirectory(address, token)
        self._address = address
        self._token = token
        self._scheduler = TaskScheduler()
        self._futures: dict[Work, list[Future[Any]]] = {}
        self._sessions: dict[str, Session] = {}
        self._offers = Offers("", {}, {}, {}, {})
        self._avoided: dict[str, float] = {}
        self._refused: dict[str, str] = {}
        self._reported: frozenset[str] = frozenset()
        #: The site names used in `near` options, and whether each has been checked against the known sites.
        self._near: dict[str, bool] = {}
        #: The sites that calls other than tasks wait for; "" for any.
        self._wanted: list[str] = []
        self._inbox: deque[Callable[[], object]] = deque()
        self._starting = threading.Lock()
        self._loop: trio.lowlevel.TrioToken | None = None
        self._thread: threading.Thread | None = None

    # ---------------------------------------------------------------- from any thread

    def submit(self, work: Work, future: Future[Any]) -> None:
        """Submit a task for scheduling. Its result or error is delivered through `future`."""
        self._soon(lambda: self._begin(self._scheduler.add, work, future))

    def again(self, work: Work, future: Future[Any]) -> None:
        """Run a finished task again because its result was lost; `future` gets the new outcome."""
        self._soon(lambda: self._begin(self._scheduler.again, work, future))

    def cancel(self, work: Work) -> None:
        """Cancel a task."""
        with suppress(MeshError):  # the thread has stopped, and the task with it
            self._soon(lambda: self._cancel(work))

    def read(self, site: str, digest: bytes) -> bytes:
        """Download a stored object, such as a task's result, from a site, even after `close`. Raises MeshError."""
        with suppress(trio.RunFinishedError):
            return trio.from_thread.run(self._read, site, digest, trio_token=self._started())
        with closing(Runner(self._address, self._token)) as other:
            return other._call(partial(other._read, site, digest, ASK_S))

    def at[T](self, site: str, ask: Callable[[Session], Awaitable[T]]) -> tuple[str, T]:
        """Run the async callback `ask` with the connection to a site, and return (site name, callback's result).

        An empty `site` means the nearest one that runs tasks. Raises MeshError.
        """
        return self._call(partial(self._at, site, ask))

    def cores(self) -> int:
        """How many cores the mesh has for tasks."""
        hosts = self._call(self._found)
        return sum(host.cores * host.machines for host in hosts.values())

    def pending(self) -> list[Future[Any]]:
        """The futures of all tasks that have not ended."""
        if self._thread is None or not self._thread.is_alive():
            return []
        found: Future[list[Future[Any]]] = Future()
        self._soon(lambda: found.set_result([future for futures in self._futures.values() for future in futures]))
        return found.result()

    def close(self) -> None:
        """Cancel the unfinished tasks and stop the thread."""
        if self._thread is not None and self._loop is not None:
            with suppress(trio.RunFinishedError):
                self._loop.run_sync_soon(self._closing.set)
            self._thread.join()

    def _call[T](self, ask: Callable[[], Awaitable[T]]) -> T:
        try:
            return trio.from_thread.run(ask, trio_token=self._started())
        except trio.RunFinishedError:
            raise MeshError("this executor was shut down") from None

    def _soon(self, do: Callable[[], object]) -> None:
        self._inbox.append(do)
        try:
            self._started().run_sync_soon(self._wake, idempotent=True)
        except trio.RunFinishedError:
            raise MeshError("this executor was shut down") from None

    def _started(self) -> trio.lowlevel.TrioToken:
        with self._starting:
            if self._loop is None:
                started: Future[trio.lowlevel.TrioToken] = Future()
                self._thread = threading.Thread(
                    target=trio.run, args=(self._run, started), name="mesh-tasks", daemon=True
                )
                self._thread.start()
                self._loop = started.result()
            return self._loop

    # ---------------------------------------------------------------- in the thread

    async def _run(self, started: Future[trio.lowlevel.TrioToken]) -> None:
        self._closing, self._learned, self._woken = trio.Event(), trio.Event(), trio.Event()
        why = MeshError("this executor was shut down")
        try:
            async with trio.open_nursery() as self._nursery:
                started.set_result(trio.lowlevel.current_trio_token())
                self._nursery.start_soon(self._look)
                self._nursery.start_soon(self._take)
                await self._closing.wait()
                self._nursery.cancel_scope.cancel()
        except BaseException as error:
            why = MeshError(f"the thread that runs tasks has failed: {error!r}")
            raise
        finally:
            self._directory.close()
            self._fail(why)

    def _wake(self) -> None:
        self._woken.set()

    async def _take(self) -> None:
        """Run the callbacks that other threads have queued, until cancelled."""
        while True:
            await self._woken.wait()
            self._woken = trio.Event()
            while self._inbox:
                self._inbox.popleft()()
            self._turn()

    def _begin(self, begin: Callable[[Work, float], None], work: Work, future: Future[Any]) -> None:
        self._futures.setdefault(work, []).append(future)
        begin(work, trio.current_time())
        if isinstance(work.near, str) and work.near and work.near not in self._near:
            self._near[work.near] = False
            self._warn_of_near()

    def _warn_of_near(self) -> None:
        """Warn once of each unknown site in a `near` option. The site may only be down, so the tasks still run."""
        if not self._offers.hosts:
            return
        known = sorted({self._offers.here, *self._offers.addresses})
        for name in [name for name, checked in self._near.items() if not checked]:
            self._near[name] = True
            if name not in known:
                logger.warning("near=%r has no effect: the sites known to tasks are %s", name, ", ".join(known))

    def _cancel(self, work: Work) -> None:
        site = self._scheduler.cancel(work, trio.current_time())
        if site in self._sessions:
            self._sessions[site].stop(work)

    def _turn(self) -> None:
        """Send the tasks that are ready, and resolve the futures of those that have ended."""
        for site, works in self._scheduler.take(trio.current_time()).items():
            self._session(site).send(works)
        over, self._scheduler.over = self._scheduler.over, []
        for work in over:
            if work.outcome is None:
                continue  # it runs again already
            if work.outcome.end == TaskEnd.KEPT:
                weakref.finalize(work, self._free, work.site, work.outcome.data).atexit = False
            for future in self._futures.pop(work, ()):
                with suppress(InvalidStateError):  # it was cancelled meanwhile
                    settle(future, work, work.outcome)

    def _session(self, site: str) -> Session:
        if site not in self._sessions:
            on_message = partial(self._on_message, site)
            session = self._sessions[site] = Session(self._offers.addresses[site], self._token, on_message)
            self._nursery.start_soon(self._keep, site, session)
        return self._sessions[site]

    async def _keep(self, site: str, session: Session) -> None:
        """Run the connection to a site until it fails, then reschedule that site's tasks."""
        why = "it takes no tasks any more"
        try:
            with session.scope:
                await session.run()
        except MeshError as error:
            why = str(error)
            if isinstance(error, NotAllowed | IdentityError):
                self._refused[site] = why
                self._nursery.start_soon(self._forget_refusal, site)
            self._avoided[site] = trio.current_time() + AVOIDED_S
        del self._sessions[site]
        self._scheduler.lost(site, why, trio.current_time())
        self._offer()

    async def _forget_refusal(self, site: str) -> None:
        await trio.sleep(REFUSED_S)
        self._refused.pop(site, None)

    def _on_message(self, site: str, outcomes: list[TaskOutcome]) -> None:
        self._scheduler.ended(site, outcomes, trio.current_time())
        self._turn()

    def _free(self, site: str, digest: bytes) -> None:
        """Queue the release of a result stored at a site. Called by the garbage collector, in any thread."""

        def free() -> None:
            if site in self._sessions:
                self._sessions[site].free(digest)

        self._inbox.append(free)

    async def _read(self, site: str, digest: bytes, patience_s: float = 0.0) -> bytes:
        self._wake()
        with trio.move_on_after(patience_s):
            while site not in self._offers.addresses:
                await self._learned.wait()
        if site not in self._offers.addresses:
            raise PeerUnreachable(f"{site} is gone, with what it kept")
        return await self._session(site).read(digest)

    async def _found(self, site: str = "") -> Mapping[str, TaskSite]:
        """Return the sites that run tasks. Waits up to `ASK_S` for one to appear, or for `site` if it is given.

        A sleeping site is woken for that, and waited for as long as it is waking.
        """
        self._wake()
        self._wanted.append(site)
        try:
            with trio.move_on_after(ASK_S) as scope:
                while not self._offers.hosts or (site and site not in self._offers.hosts):
                    await self._learned.wait()
                    if self._offers.awaited & self._to_wake():
                        scope.relative_deadline = ASK_S
        finally:
            self._wanted.remove(site)
        return self._offers.hosts

    def _to_wake(self) -> set[str]:
        """The sleeping sites that this program needs. Those that are waking already go first."""
        asleep = sorted(self._offers.asleep, key=lambda host: host.name not in self._offers.awaited)
        any_site = asleep[:1] if "" in self._wanted and not self._offers.hosts else []
        named = [host for host in asleep if host.name in self._wanted]
        return self._scheduler.to_wake(asleep) | {host.name for host in (*any_site, *named)}

    async def _at[T](self, site: str, ask: Callable[[Session], Awaitable[T]]) -> tuple[str, T]:
        hosts = await self._found(site)
        if site not in hosts and (site or not hosts):
            known = f"those that do are {', '.join(hosts)}" if hosts else "nor does any other"
            raise PeerUnreachable(f"{site or 'the mesh'} runs no tasks now; {known}")
        site = site or min(hosts, key=lambda name: (self._distance_s(name), name))
        return site, await ask(self._session(site))

    def _distance_s(self, site: str) -> float:
        path = self._offers.paths.get((self._offers.here, site))
        return float("inf") if path is None else path.rtt_s

    async def _look(self) -> None:
        """Poll a peer for the sites that run tasks, until cancelled."""
        while True:
            try:
                self._offers = await self._directory.ask(self._to_wake())
            except MeshError as error:
                if not self._offers.hosts and not self._sessions:
                    self._fail(error)
                    if isinstance(error, NotAllowed):  # asking again is of no use until the program wants something
                        await self._woken.wait()
            else:
                self._offer()
                self._learned.set()
                self._learned = trio.Event()
            known = self._offers.hosts or self._offers.drained
            with trio.move_on_after(OFTEN_S if known and not self._avoided else SOON_S):
                await trio.sleep(SOON_S)
                while not self._to_wake():  # noqa: ASYNC110 - a task without a site has no event
                    await trio.sleep(SOON_S if self._offers.asleep else OFTEN_S)

    def _offer(self) -> None:
        """Give the scheduler the current list of usable sites."""
        now = trio.current_time()
        self._avoided = {site: until for site, until in self._avoided.items() if until > now}
        hosts = [
            host for name, host in self._offers.hosts.items() if name not in self._avoided and name not in self._refused
        ]
        for site in self._sessions.keys() - self._offers.addresses.keys():
            self._sessions[site].scope.cancel()
        refusals = {**self._offers.refusals, **self._refused}
        paths, here, awaited = self._offers.paths, self._offers.here, self._offers.awaited
        self._scheduler.offered(hosts, paths, here, now, refusals, awaited=awaited, drained=self._offers.drained)
        self._warn_of_near()
        if self._scheduler.waits and awaited - self._reported:
            self._reported = awaited
            logger.warning("tasks wait until %s has nodes", " or ".join(sorted(self._reported)))
        self._turn()

    def _fail(self, error: MeshError) -> None:
        """Fail all pending futures with `error` and reset the scheduler."""
        futures, self._futures = self._futures, {}
        self._scheduler = TaskScheduler()
        for future in [future for waiting in futures.values() for future in waiting]:
            with suppress(InvalidStateError):
                future.set_exception(error)
