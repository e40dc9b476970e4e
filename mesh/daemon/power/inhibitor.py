"""Holds off the system's own idle timer, which knows nothing of a peer's work.

A person can still suspend the machine, and so can a `sleep_command` or a waker's `stop_command`.
"""

from __future__ import annotations

import logging
import math
import os
import subprocess
import sys
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from mesh.daemon.power.machine import command_environment

logger = logging.getLogger(__name__)

LOOK_S: Final = 2.0
#: The timer stays off this long after the last work. A system whose idle time has passed sleeps as soon as it may.
LINGER_S: Final = 30.0
#: After the system has refused, it is asked again after so long.
AGAIN_S: Final = 600.0


def inhibitor_command(platform: str, pid: int) -> tuple[str, ...]:
    """The command that holds the timer off. It ends with the process `pid`, or with its input, also after a crash."""
    if platform == "darwin":
        return ("caffeinate", "-is", "-w", str(pid))
    return ("systemd-inhibit", "--what=idle", "--who=Isthmus", "--why=The mesh needs this machine", "cat")


async def inhibit() -> None:
    """Hold the timer off until cancelled. Returns if the system has no such thing, or refuses."""
    command = inhibitor_command(sys.platform, os.getpid())
    try:
        reading, writing = os.pipe()
        with os.fdopen(reading, "rb"), os.fdopen(writing, "wb"):
            await trio.run_process(
                command, stdin=reading, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, env=command_environment()
            )
    except (OSError, subprocess.CalledProcessError) as error:
        logger.debug("the system's idle timer is not held off: %s", error)


async def inhibit_while(is_needed: Callable[[], bool], hold: Callable[[], Awaitable[None]] = inhibit) -> None:
    """Run `hold` whenever the machine `is_needed`, until cancelled."""
    asks_at = -math.inf

    async def hold_until_refused() -> None:
        nonlocal asks_at
        await hold()
        asks_at = trio.current_time() + AGAIN_S
        nursery.cancel_scope.cancel()

    while True:
        await trio.sleep_until(max(asks_at, trio.current_time() + LOOK_S))
        if is_needed():
            async with trio.open_nursery() as nursery:
                nursery.cancel_scope.deadline = trio.current_time() + LINGER_S
                nursery.start_soon(hold_until_refused)
                while True:
                    await trio.sleep(LOOK_S)
                    if is_needed():
                        nursery.cancel_scope.deadline = trio.current_time() + LINGER_S
