"""`mesh top`: a live view of a peer's jobs and devices."""

from __future__ import annotations

import os
import select
import sys
import termios
import time
import tty
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final

from mesh.cli.answer import redraw, versioned
from mesh.cli.frame import Debug, Json, Peer, print_json
from mesh.cli.view.status import live_jobs

if TYPE_CHECKING:
    from mesh.client.blocking import Mesh

#: The refresh interval, which is also the window over which rates are computed.
PERIOD_S: Final = 1.0


def top(*, peer: Peer = None, json: Json = False, debug: Debug = False) -> None:
    """Show live what a peer's jobs and devices do.

    Tokens per second are shown for jobs that this peer owns. With --json it prints one line per second. q ends it.

    Example: mesh top
    """
    from mesh.client.blocking import Mesh

    with Mesh(peer) as mesh, _keyboard() as wait_for_quit:
        before, began_s = _look(mesh), time.monotonic()
        while not wait_for_quit():
            now, now_s = _look(mesh), time.monotonic()
            shown = rates(before, now, now_s - began_s)
            if json:
                print_json(versioned(shown))
            else:
                from mesh.cli.view.jobs import show_top

                with redraw():
                    show_top(shown)
            before, began_s = now, now_s


@contextmanager
def _keyboard() -> Iterator[Callable[[], bool]]:
    """Yield a function that waits for `PERIOD_S`, and returns True as soon as q is typed at the terminal."""

    def sleep() -> bool:
        time.sleep(PERIOD_S)
        return False

    if not _owns_terminal():
        yield sleep
        return
    terminal = sys.stdin.fileno()

    def read_keys() -> bool:
        until_s = time.monotonic() + PERIOD_S
        while (left_s := until_s - time.monotonic()) > 0:
            if select.select([terminal], [], [], left_s)[0]:
                keys = os.read(terminal, 64)
                if not keys or b"q" in keys.lower():
                    return True
        return False

    settings = termios.tcgetattr(terminal)
    try:
        tty.setcbreak(terminal)
        yield read_keys
    finally:
        with suppress(termios.error):  # the terminal may have been closed
            termios.tcsetattr(terminal, termios.TCSADRAIN, settings)


def _owns_terminal() -> bool:
    """Whether the keys are this command's: not in the background, and not in a pipe to a pager."""
    try:
        return sys.stdin is not None and sys.stdout.isatty() and os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    except OSError, ValueError:
        return False


def rates(before: Mapping[str, Any], now: Mapping[str, Any], seconds: float) -> dict[str, Any]:
    """Return the status sample `now` with each job's `tokens_per_s`, computed against the earlier sample `before`.

    The rate is None for a job whose tokens are not counted.
    """
    earlier = {job["job"]: job.get("tokens") for job in before["jobs"]}
    jobs = []
    for job in now["jobs"]:
        tokens, former = job.get("tokens"), earlier.get(job["job"])
        known = tokens is not None and former is not None
        jobs.append({**job, "tokens_per_s": round((tokens - former) / seconds, 1) if known else None})
    return {**now, "jobs": jobs}


def _look(mesh: Mesh) -> dict[str, Any]:
    """Sample the peer's status, adding the live jobs that other peers own."""
    status = mesh.status()
    return {
        **{key: status.get(key) for key in ("site", "sites", "members", "devices")},
        "jobs": live_jobs(mesh, status),
    }
