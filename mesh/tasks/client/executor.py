"""The public API for tasks: `put`, `task`, `map`, and an executor like those of `concurrent.futures`."""

from __future__ import annotations

import atexit
import concurrent.futures
import hashlib
import json
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache, partial
from pathlib import PurePath
from typing import Any, Unpack

from mesh.errors import PeerUnreachable, RequestError
from mesh.rpc.channel import ASK_S
from mesh.rpc.client_bridge import unary
from mesh.tasks.client.options import Options, check, read_needs
from mesh.tasks.client.pickling import Function, arguments, dumps, loads, pickled
from mesh.tasks.client.runner import Runner
from mesh.tasks.client.session import Session
from mesh.tasks.client.work import Ref, Work
from mesh.tasks.messages import TaskEnd, TaskOutcome
from mesh.wire.v1 import tasks_pb2


class Future(concurrent.futures.Future[Any]):
    """The future result of a task. Pass it as an argument to another task, which then receives the result itself.

    A large result stays at its site until `result` is called or a task elsewhere needs it.

    Args:
        runner: The scheduler of the executor that makes the future.
        work: Its record of the task.
    """

    def __init__(self, runner: Runner, work: Work) -> None:
        super().__init__()
        self._runner = runner
        self._work = work

    def result(self, timeout: float | None = None) -> Any:
        """Wait for the task's result.

        Args:
            timeout: The longest wait, in seconds. None means no limit.

        Returns:
            What the function returned.

        Raises:
            TimeoutError: The time is over. The task goes on.
            MeshError: The task could not run.
            Exception: Whatever the function raised.
        """
        until_s = None if timeout is None else time.monotonic() + timeout
        outcome: TaskOutcome = super().result(timeout)
        if outcome.end == TaskEnd.VALUE:
            return loads(outcome.data)
        try:
            return loads(self._runner.read(self._work.site, outcome.data))
        except PeerUnreachable, RequestError:  # it was lost with its site, or dropped there
            once_more = Future(self._runner, self._work)
            self._runner.again(self._work, once_more)
            return once_more.result(None if until_s is None else max(0.0, until_s - time.monotonic()))

    def cancel(self) -> bool:
        """Cancel the task, even if it is running.

        Returns:
            False if it has already finished.
        """
        if self.cancelled():
            return True
        if not super().cancel():
            return False
        self.set_running_or_notify_cancel()
        self._runner.cancel(self._work)
        return True


class Results(Iterator[Any]):
    """An iterator over the results of several tasks, in order. `len` gives the number left, for progress bars.

    Args:
        futures: The tasks.
    """

    def __init__(self, futures: Iterable[Future]) -> None:
        self._left = deque(futures)
        self._results = _in_order(self._left)

    def __next__(self) -> Any:
        return next(self._results)

    def __len__(self) -> int:
        return len(self._left)

    def close(self) -> None:
        """Cancel the remaining tasks."""
        while self._left:
            self._left.pop().cancel()


def _in_order(futures: deque[Future]) -> Iterator[Any]:
    """Yield the futures' results in order. Cancels the rest after an error, or when the generator is closed."""
    try:
        while futures:
            yield futures.popleft().result()
    finally:
        while futures:
            futures.pop().cancel()


class Executor(concurrent.futures.Executor):
    """An executor of `concurrent.futures` that runs functions at the sites of a mesh.

    Args:
        peer: The peer's `HOST:PORT`, as for `mesh.connect`.
        token: Your access token, as for `mesh.connect`.
        **options: The options of `mesh.task`, for all tasks of this executor.

    Raises:
        RequestError: An option is malformed.
        ConfigError: The address is malformed.

    Example:
        with mesh.Executor(needs={"memory": "256MiB"}) as executor:
            print(list(executor.map(pow, [2, 3], [10, 5])))
    """

    def __init__(self, peer: str | None = None, *, token: str | None = None, **options: Unpack[Options]) -> None:
        check(options)
        self._options = options
        self._runner = Runner(peer, token)
        self._closed = False

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future:
        """Start a task with the executor's options.

        Args:
            function: The function to run.
            *args: Its arguments, as for `mesh.task`.
            **kwargs: Its keyword arguments.

        Returns:
            The task's future.

        Raises:
            RequestError: An option is malformed, or the function or an argument cannot be pickled.
            RuntimeError: The executor was shut down.
        """
        return self._submit(pickled(function), args, kwargs, self._options)

    def task(self, function: Callable[..., Any], /, *args: Any, **options: Unpack[Options]) -> Future:
        """Start a task with options of its own.

        Args:
            function: The function to run.
            *args: Its arguments, as for `mesh.task`.
            **options: Options of `mesh.task`, which override the executor's.

        Returns:
            The task's future.

        Raises:
            RequestError: An option is malformed, or the function or an argument cannot be pickled.
            RuntimeError: The executor was shut down.
        """
        check(options)
        return self._submit(pickled(function), args, {}, {**self._options, **options})

    def each(
        self, function: Callable[..., Any], rows: Iterable[Sequence[Any]], **options: Unpack[Options]
    ) -> list[Future]:
        """Start the task `function(*row)` for each row.

        Args:
            function: The function to run.
            rows: The arguments of each task.
            **options: Options of `mesh.task`, which override the executor's.

        Returns:
            The futures, in the order of the rows.

        Raises:
            RequestError: An option is malformed, or the function or an argument cannot be pickled.
            RuntimeError: The executor was shut down.
        """
        check(options)
        made = pickled(function)
        return [self._submit(made, row, {}, {**self._options, **options}) for row in rows]

    def put(self, data: Any, site: str = "", *, movable: bool = False) -> Ref:
        """Make data at a site available to tasks, as `mesh.put` does.

        Args:
            data: A path at the site, or a value to upload.
            site: The site's name. The default is the nearest one that runs tasks.
            movable: Whether an uploaded value may be copied to other sites.

        Returns:
            A reference that you pass to tasks in place of the data.

        Raises:
            MeshError: The data or the site cannot be used, as for `mesh.put`.
        """
        if isinstance(data, str | PurePath):
            if movable:
                raise RequestError("a path cannot be moved: tasks go to its site")
            site, (path, size) = self._runner.at(site, partial(_find, str(data)))
            return Ref(site, str(data), size, is_path=True, path=path)
        try:
            made = dumps(data)
        except Exception as error:
            raise RequestError(f"this data cannot be sent: {error}") from error
        digest = hashlib.sha256(made).digest()
        site, _ = self._runner.at(site, lambda session: session.write(digest, made, stays=not movable))
        return Ref(site, digest.hex(), len(made), movable)

    @property
    def cores(self) -> int:
        """The number of cores that the mesh currently offers to tasks. Raises MeshError if no peer answers."""
        return self._runner.cores()

    @property
    def _max_workers(self) -> int:
        """The number of tasks that Dask should submit at a time. Dask would otherwise use the local core count."""
        return max(1, self.cores)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Stop accepting tasks.

        Args:
            wait: Whether to wait for the unfinished tasks.
            cancel_futures: Whether to cancel them instead, including those that run.
        """
        self._closed = True
        if wait and not cancel_futures:
            concurrent.futures.wait(self._runner.pending())
        if wait or cancel_futures:
            self._runner.close()

    def _submit(self, function: Function, args: Sequence[Any], kwargs: Mapping[str, Any], options: Options) -> Future:
        if self._closed:
            raise RuntimeError("this executor was shut down")
        payload, inputs = arguments(args, kwargs, _work_of, function)
        near = options.get("near") or ""
        if not isinstance(near, str | Ref | Future):
            raise RequestError(f"near is a site's name, a task or a reference of mesh.put, not {near!r:.80}")
        work = Work(
            function.name,
            function.digest,
            function.pickled,
            payload,
            inputs,
            needs=read_needs(options.get("needs")),
            near=near._work if isinstance(near, Future) else near,
            prefer=options.get("prefer", "time"),
            sites=frozenset(options.get("sites", ())),
            priority=options.get("priority", 0),
            retries=options.get("retries", 3),
            timeout_s=options.get("timeout_s", 3600.0),
            stays=not options.get("movable", True),
        )
        future = Future(self._runner, work)
        self._runner.submit(work, future)
        return future


@cache
def _usual() -> Executor:
    """Return the default executor, which `put`, `task` and `map` share."""
    executor = Executor()
    atexit.register(executor.shutdown, wait=False, cancel_futures=True)
    return executor


def put(data: Any, site: str = "", *, movable: bool = False) -> Ref:
    """Make data at a site available to tasks.

    Args:
        data: A `str` or `Path` names a file or folder within the site's data folder. Nothing is copied, and a function
            receives a `Path`. Any other value is pickled, uploaded, and kept for a day after its last use.
        site: The site's name. The default is the nearest one that runs tasks.
        movable: Whether an uploaded value may be copied to other sites. If not, the tasks that read it run at its site.

    Returns:
        A reference that you pass to tasks in place of the data.

    Raises:
        RequestError: The path does not exist, a path is to be `movable`, or the value cannot be pickled.
        MeshError: The site cannot be reached, or runs no tasks for you.

    Example:
        numbers = mesh.put(list(range(1000)))
        print(mesh.task(sum, numbers).result())
    """
    return _usual().put(data, site, movable=movable)


def task(function: Callable[..., Any], /, *args: Any, **options: Unpack[Options]) -> Future:
    """Run a function at the site where it would finish first, or where its data has to stay.

    If its site is lost, the task runs again elsewhere. So write functions that may run twice.

    Args:
        function: The function to run. Your own modules are sent along, but installed packages must be at the site. To
            give it keyword arguments, use `functools.partial`.
        *args: Its arguments. They may be, or contain, futures of other tasks and references from `put`. The function
            receives the data in their place.
        **options: `needs`, `near`, `retries` and the other keys of `mesh.tasks.client.options.Options`.

    Returns:
        The task's future, at once.

    Raises:
        RequestError: An option is malformed, or the function or an argument cannot be pickled.

    Example:
        power = mesh.task(pow, 2, 10)
        print(mesh.task(str, power).result())
    """
    return _usual().task(function, *args, **options)


def map(function: Callable[..., Any], /, *iterables: Iterable[Any], **options: Unpack[Options]) -> Results:
    """Run a function for each element, as tasks that may all run at the same time.

    Args:
        function: The function to run.
        *iterables: One for each of its arguments, as for the built-in `map`.
        **options: The options of `task`.

    Returns:
        An iterator over the results, in order. If a task has failed, it raises that error and cancels the rest.

    Raises:
        RequestError: An option is malformed, or the function or an argument cannot be pickled.

    Example:
        print(list(mesh.map(len, ["a", "bc", "def"])))
    """
    return Results(_usual().each(function, zip(*iterables, strict=False), **options))


def _work_of(value: Any) -> Work | None:
    return value._work if isinstance(value, Future) else None


async def _find(path: str, session: Session) -> tuple[str, int]:
    """Look up the absolute path and the size of a file at a site. Raises RequestError if it does not exist."""
    await session.ready()
    request = tasks_pb2.ObjectRef(path=path)
    found = await unary(session.connection, session.stub.Find, request, "a path", ASK_S)
    document = json.loads(found.json)
    return str(document.get("path", "")), int(document["bytes"])
