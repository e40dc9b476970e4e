"""The process of `mesh up`: its environment, its signals, and the order of its start.

The daemon's imports take a second. This module imports little, so that the fork server and device discovery run on
other cores meanwhile.
"""

from __future__ import annotations

import importlib
import logging
import os
import signal
import time
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING

import trio

from mesh.app.preloading import preload
from mesh.app.systemd import keep_alive, notify
from mesh.common.logs import SITE, STYLE, log_to_stderr
from mesh.config import PeerConfig
from mesh.devices.local import discover
from mesh.errors import MeshError
from mesh.processes.forking import ForkServer
from mesh.processes.heap import frozen_imports
from mesh.processes.limits import OPEN_FILES, allow_open_files

if TYPE_CHECKING:
    from mesh.app.peer import Peer


def run(config: PeerConfig, on_ready: Callable[[], None], tell: Callable[[str], None]) -> None:
    """Run a peer until SIGTERM or SIGINT, and again after each sleep.

    `tell` gets a line for each reason why its start waits. Raises the MeshError that prevented the start.
    """
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
    # Otherwise a thread spins on every core for a tenth of a second, in each process that imports numpy.
    os.environ.setdefault("OPENBLAS_THREAD_TIMEOUT", "20")
    if config.llama_library is not None:
        os.environ["MESH_LLAMA_LIBRARY"] = str(config.llama_library)  # workers inherit it
    os.environ["MESH_ENFORCE_EAGER"] = str(int(config.enforce_eager))
    os.environ.setdefault("JAX_COMPILATION_CACHE_DIR", str(config.data_dir / "xla"))  # what XLA compiles is kept there
    os.environ.update({STYLE: config.logs, SITE: config.site})
    allow_open_files(OPEN_FILES)
    log_to_stderr()
    for chatty in ("hypercorn", "mesh.http"):
        logging.getLogger(chatty).setLevel(logging.WARNING)
    # This logger writes a traceback for every malformed message from anybody; the caller gets an error anyway.
    logging.getLogger("grpc._common").setLevel(logging.CRITICAL)
    try:
        trio.run(_guarded, config, on_ready, tell)
    except BaseExceptionGroup as group:
        raise _bare(group) from None


def _bare(group: BaseExceptionGroup[BaseException]) -> BaseException:
    """Return the first MeshError in nested exception groups, to show to the user; the group itself if it has none."""
    found, _ = group.split(MeshError)
    while isinstance(found, BaseExceptionGroup):
        found = found.exceptions[0]  # type: ignore[assignment]
    return found or group


async def _guarded(config: PeerConfig, on_ready: Callable[[], None], tell: Callable[[str], None]) -> None:
    stop, up = trio.Event(), trio.Event()
    async with trio.open_nursery() as nursery:
        await nursery.start(_signals, stop, up, nursery.cancel_scope)
        try:
            async with _started(config, tell) as peer:
                from mesh.app.greeting import greet, wait_for_hub
                from mesh.app.sleeping import serve_until_departure, stop_machine, unless_stopped
                from mesh.daemon.power.machine import LocalMachine

                machine = LocalMachine(config.data_dir)
                up.set()
                await wait_for_hub(peer, stop)
                on_ready()
                greet(peer)
                notify("READY=1")
                nursery.start_soon(keep_alive)
                departure = await serve_until_departure(peer, stop)
            while departure is not None:
                failure = await unless_stopped(partial(stop_machine, departure, machine, time.time), stop)
                if failure is None:
                    break
                async with _started(config, tell, failure) as peer:
                    departure = await serve_until_departure(peer, stop)
        except* MeshError:
            # Ctrl-C in a terminal also kills the start-up subprocesses. Their failure is then no error.
            if up.is_set() or not stop.is_set():
                raise
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def _started(config: PeerConfig, tell: Callable[[str], None], sleep_failure: str = "") -> AsyncIterator[Peer]:
    """Wait for the machine, lock the data directory, and run the peer for the block. Raises MeshError."""
    with ExitStack() as locked:  # outermost, because `mesh down` returns as soon as the lock is free
        async with ForkServer.open() as forks:
            await preload(config, forks)
            with frozen_imports():
                from mesh.app.datadir import DataDir
                from mesh.app.readiness import wait_for_machine

            await wait_for_machine(config, tell)
            data = locked.enter_context(DataDir(config.data_dir))
            with frozen_imports():
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(trio.to_thread.run_sync, lambda: importlib.import_module("mesh.app.daemon"))
                    pytorch = forks.uses_pytorch.is_set()
                    found = await discover(config, config.data_dir, pytorch=pytorch) if config.has_local_devices else []
            from mesh.app.daemon import open_peer

            async with open_peer(config, data, forks, found, sleep_failure) as peer:
                yield peer


async def _signals(
    stop: trio.Event,
    up: trio.Event,
    starting: trio.CancelScope,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Handle SIGTERM and SIGINT. The first makes the peer leave or cancels its start; a second ends the process at
    once.
    """
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as received:
        task_status.started()
        async for number in received:
            if stop.is_set():
                signal.signal(number, signal.SIG_DFL)
                os.kill(os.getpid(), number)
            notify("STOPPING=1")
            stop.set()
            if not up.is_set():
                starting.cancel()
