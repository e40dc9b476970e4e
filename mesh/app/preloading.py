"""Keeps the fork server and the helpers only while the mesh has jobs, has had one lately, or the peer is new.

They take more memory than the daemon itself. A site preloads for any job of the mesh, because a recovery may need its
devices at any time.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from itertools import chain, repeat
from typing import Final

import trio

from mesh.app.idle import LOOK_S, rest
from mesh.config import PeerConfig
from mesh.processes.forking import ForkServer

#: How long the processes outlast the last job. After that, the next model starts about a second later.
KEEP_S: Final = 1800.0
#: How long they outlast the peer's start: whoever starts a peer is often about to submit a job.
FIRST_S: Final = 10.0


async def preload(config: PeerConfig, forks: ForkServer) -> None:
    """Have the fork server import what a job needs, in the order of use, as `config.preload` says."""
    if config.preload and config.has_local_devices:
        await forks.preload("mesh.worker.inspect", "mesh.frontend", "mesh.worker.process", pytorch=False)
        if config.preload is True:
            await forks.preload("mesh.worker.inspect", "mesh.worker.process")


async def preload_for_jobs(
    has_jobs: Callable[[], bool], preload: Callable[[], Awaitable[None]], release: Callable[[], None]
) -> None:
    """Call `preload` when the mesh gets a job, and `release` after the first `FIRST_S` and every `KEEP_S` without one.

    Runs until cancelled.
    """
    for wait_s in chain([FIRST_S], repeat(KEEP_S)):
        with trio.move_on_after(wait_s):  # `mesh plan` starts the processes without a job
            while not has_jobs():  # noqa: ASYNC110 - jobs appear in the registry or in gossip, with no common event
                await trio.sleep(LOOK_S)
        if has_jobs():
            await preload()
            await rest(has_jobs, KEEP_S)
        release()
