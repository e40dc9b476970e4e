"""The process that runs one user's tasks: `python -m mesh.tasks.worker USER`, forked for a peer's daemon.

It exchanges msgpack with the daemon over stdin and stdout. It receives `Settings` first, then lists of `TaskOrder`, and
replies with lists of `TaskOutcome`. The RPCs that tasks make share these pipes (`mesh.tasks.calls`).

Before it reads a task, it switches to its own OS account (`mesh.processes.accounts`) and enters the sandbox
(`mesh.processes.sandbox`). Its first message is the reason why it had to keep root's account, or an empty string. The
file `.output` in its folder holds what the running task has printed.
"""

from __future__ import annotations

import io
import os
import resource
import signal
import sys
import time
import traceback
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Final

from mesh.common.codec import convert, decode
from mesh.processes import accounts, sandbox
from mesh.processes.limits import give_way, limit_memory
from mesh.processes.orphans import adopt_orphans, has_children, signal_when_orphaned
from mesh.rpc import in_task as within
from mesh.tasks.accelerators import HIDDEN, AcceleratorShare, drivers, groups, variables
from mesh.tasks.leftovers import TEMPORARY, CapturedOutput, GlobalStateSnapshot
from mesh.tasks.limits import explain, limit_behind
from mesh.tasks.messages import (
    DROPPED,
    MAX_FUNCTIONS,
    SPENT,
    Input,
    Settings,
    TaskEnd,
    TaskOrder,
    TaskOutcome,
    pack,
)
from mesh.tasks.pipe import TaskPipe
from mesh.tasks.results import failure, store
from mesh.tasks.shipped import ShippedProgram

if TYPE_CHECKING:
    from mesh.rpc.credentials import Credentials

#: Tasks get a lower CPU priority than serving jobs and the daemon.
NICE: Final = 10
#: The max number of memoised functions (`functools.cache`) that a process keeps loaded.
MAX_CACHED: Final = 8


class Gone(Exception):
    """The error for a task input, named by its hash, that was evicted from the site after the task was accepted."""


def opened(settings: Settings, digest: bytes) -> BinaryIO:
    """Open a stored task input for reading. Raises Gone if the site has evicted it."""
    try:
        return Path(settings.objects, digest.hex()).open("rb")
    except FileNotFoundError:
        raise Gone(digest) from None


class TaskRunner:
    """Runs tasks one after the other.

    The function is unpickled again for each task, so every task sees the globals as the client sent them. A memoised
    function stays loaded instead, because its author wants values that outlive a call.
    """

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._pickles: dict[bytes, bytes] = {}
        self._cached: dict[bytes, tuple[ShippedProgram, Callable[..., Any]]] = {}

    def run(self, order: TaskOrder) -> TaskOutcome:
        """Run one task's function in this process."""
        began_s = time.perf_counter()
        try:
            end, data, size = store(self._call(order), self._settings.folder, stays=order.stays)
            return TaskOutcome(order.number, end, data, size, time.perf_counter() - began_s)
        except Gone as gone:
            return TaskOutcome(order.number, TaskEnd.GONE, pack([gone.args[0], DROPPED]))
        except BaseException as error:  # also SystemExit: the process goes on with the next task
            traceback.clear_frames(error.__traceback__)  # their variables may hold all available memory
            if limit := limit_behind(error, self._settings):
                explain(error, limit)
            return TaskOutcome(order.number, TaskEnd.ERROR, pack(failure(error)), 0, time.perf_counter() - began_s)

    def _call(self, order: TaskOrder) -> Any:
        program, function = self._function(order)
        payload, inputs = order.payload, order.inputs
        if not payload:
            with opened(self._settings, inputs[-1][0]) as file:
                payload, inputs, *_ = decode(file.read())
        args, kwargs = program.load(payload, cache(lambda number: self._input(program, inputs[number])))
        del payload
        return program.call(function, args, kwargs)

    def _function(self, order: TaskOrder) -> tuple[ShippedProgram, Callable[..., Any]]:
        if order.pickled is not None:
            if len(self._pickles) >= MAX_FUNCTIONS:
                self._pickles.clear()
            self._pickles[order.function] = order.pickled
        if order.function in self._cached:
            program, function = self._cached.pop(order.function)
            program.restore_classes()
        else:
            program = ShippedProgram()
            function = program.load(self._pickles[order.function])
        if program.has_cache:
            self._cached[order.function] = program, function
            if len(self._cached) > MAX_CACHED:
                del self._cached[next(iter(self._cached))]
        return program, function

    def _input(self, program: ShippedProgram, given: Input) -> Any:
        match given:
            case bytes(pickled):
                return program.load_data(io.BytesIO(pickled))
            case str(path):
                return Path(self._settings.data, path)
            case [digest, *_]:
                with opened(self._settings, digest) as file:
                    return program.load_data(file)
        raise ValueError("an input of no known kind")


def main() -> int:
    """Run tasks until the daemon closes stdin."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C in a terminal reaches all processes; the daemon decides
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # a node ignores SIGTERM, and subprocesses would inherit that
    pipe = TaskPipe(os.dup(0), os.dup(1))
    null = os.open(os.devnull, os.O_RDONLY)
    os.dup2(null, 0)
    os.close(null)
    if (first := pipe.next()) is None:
        return 0
    settings = convert(first, Settings)
    if accounts.are_given():  # other accounts cannot open the objects' folder by its path
        settings = settings._replace(objects=f"/proc/self/fd/{os.open(settings.objects, os.O_RDONLY)}")
    output, runner = _enter(settings, pipe), TaskRunner(settings)
    within.credentials = cache(lambda: _credentials(pipe))
    state = GlobalStateSnapshot(settings.folder)
    while (orders := pipe.next()) is not None:
        for fields in orders:
            outcome = runner.run(convert(fields, TaskOrder))._replace(output=output.take())
            if has_children():
                # They end together with this process, in which a library may count on them.
                pipe.send(SPENT)
                pipe.send([outcome])
                return 0
            # Send each outcome at once: the next task may be slow or crash this process, and the daemon must know which
            # task did.
            pipe.send([outcome])
            state.restore()
    return 0


def _enter(settings: Settings, pipe: TaskPipe) -> CapturedOutput:
    """Apply the tasks' limits, account and sandbox to this process. Called before any user code runs."""
    os.setsid()  # so that the daemon can kill the tasks' subprocesses together with this process
    os.chdir(settings.folder)
    accelerator = convert(settings.accelerator, AcceleratorShare) if settings.accelerator else None
    hardware = HIDDEN if accelerator is None else variables(accelerator)
    os.environ.update({"HOME": settings.folder, "TMPDIR": f"{settings.folder}/{TEMPORARY}", "USER": "task", **hardware})
    for threads in ("OMP", "OPENBLAS", "MKL", "NUMEXPR"):
        os.environ[f"{threads}_NUM_THREADS"] = str(len(settings.cores))
    give_way(NICE)
    if sys.platform == "linux":
        os.sched_setaffinity(0, _processors(settings, sorted(os.sched_getaffinity(0))))
    limit_memory(settings.memory_bytes)
    resource.setrlimit(resource.RLIMIT_FSIZE, (settings.file_bytes, settings.file_bytes))
    soft, _ = resource.getrlimit(resource.RLIMIT_DATA)
    resource.setrlimit(resource.RLIMIT_DATA, (soft, soft))
    peers = os.getuid()
    folder, data = Path(settings.folder), [Path(settings.data)] if settings.data else []
    devices = [] if accelerator is None else drivers(accelerator.kind)
    devices += (path.resolve() for each in settings.resource_files for path in Path("/").glob(each.lstrip("/")))
    kept = ""
    if accounts.are_given():
        try:
            accounts.take(folder, [*sandbox.of_python(), *data, *devices], groups(devices))
        except OSError as error:
            kept = str(error)
    pipe.send(kept)
    signal_when_orphaned(signal.SIGKILL)  # set only now, because changing the account would reset it
    adopt_orphans()
    output = CapturedOutput(settings.folder)
    (folder / TEMPORARY).mkdir()
    if settings.confined:
        sandbox.confine(
            [Path(settings.objects), *data],
            [folder, *devices],
            network=settings.network,
            devices=bool(devices),
            shared=os.getuid() == peers,
        )
    return output


def _processors(settings: Settings, usable: list[int]) -> list[int]:
    """Choose the CPUs to pin this process to: its own cores, or all usable ones if the site offers only some of
    them.
    """
    return [usable[core] for core in settings.cores] if len(usable) == settings.offered else usable


def _credentials(pipe: TaskPipe) -> Credentials:
    from mesh.tasks.calls import credentials  # importing gRPC takes 0.3 s, and few tasks call the mesh

    return credentials(pipe)


if __name__ == "__main__":
    sys.exit(main())
