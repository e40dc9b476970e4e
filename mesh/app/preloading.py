"""Keeps the fork server and the helpers only while the mesh has jobs, or has had one lately.

They take more memory than the daemon itself. A site preloads for any job of the mesh, because a recovery may need its
devices at any time.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import trio

from mesh.app.idle import LOOK_S, rest

#: How long the processes outlast the last job. After that, the next model starts about a second later.
KEEP_S: Final = 1800.0


async def preload_for_jobs(
    has_jobs: Callable[[], bool], preload: Callable[[], Awaitable[None]], release: Callable[[], None]
) -> None:
    """Call `preload` when the mesh gets a job, and `release` after every `KEEP_S` without one. Runs until cancelled."""
    while True:
        with trio.move_on_after(KEEP_S):  # `mesh plan` starts the processes without a job
            while not has_jobs():  # noqa: ASYNC110 - jobs appear in the registry or in gossip, with no common event
                await trio.sleep(LOOK_S)
        if has_jobs():
            await preload()
            await rest(has_jobs, KEEP_S)
        release()
