"""Waits for a job to load and shows its progress; withdraws or leaves the job when the command stops waiting."""

from __future__ import annotations

import math
import re
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated, Final

import typer

from mesh.cli.frame import REPORTER, note
from mesh.cli.load_meter import LoadMeter, duration
from mesh.errors import DeadlineExceeded, MeshError, one_line
from mesh.protocol.job_states import JobState

if TYPE_CHECKING:
    from mesh.client.blocking import Job

#: Without `--timeout`, a command gives up once the job has made no progress for this long.
STALL_S: Final = 600.0
#: How long a model stays loaded after its last request, as with ollama.
KEEP_ALIVE_S: Final = 300.0
#: The interval between progress lines when the output is not a terminal.
LINE_S: Final = 10.0
#: The watch is restarted at this interval, so that a job that sends no updates is checked too.
TICK_S: Final = 5.0

Timeout = Annotated[
    float | None,
    typer.Option(
        "--timeout",
        metavar="SECONDS",
        min=0.001,
        help="How long to wait until the job is ready [default: as long as it makes progress].",
    ),
]


class LoadTimeout(DeadlineExceeded):
    """The error when a command gives up waiting for a job to load.

    `stalled` is True for lack of progress, and False for `--timeout`.
    """

    def __init__(self, message: str, *, stalled: bool) -> None:
        super().__init__(message)
        self.stalled = stalled


def load(job: Job, timeout_s: float | None = None, clock: Callable[[], float] = time.monotonic) -> None:
    """Wait until the job is ready, and show its progress on stderr.

    Raises the job's error, and LoadTimeout after `timeout_s`, or without one after `STALL_S` without progress.
    """
    began_s = clock()
    meter, until_s = LoadMeter(job.last, began_s), began_s + (timeout_s or math.inf)
    with _bar(meter) if sys.stderr.isatty() else _lines(meter, clock) as show:
        while (left_s := until_s - clock()) > 0:
            try:
                for status in job.until_ready(min(TICK_S, left_s)):
                    meter.update(status, clock())
                    show()
                return
            except DeadlineExceeded:
                if job.last.failure is not None:
                    raise
            meter.update(job.last, clock())
            show()
            if timeout_s is None and meter.stalled_s >= STALL_S:
                raise LoadTimeout(f"job {job.id} made no progress for {duration(STALL_S)}: {meter}", stalled=True)
    raise LoadTimeout(f"job {job.id} was still {job.last.state} after {timeout_s:g} s: {meter}", stalled=False)


@contextmanager
def _bar(meter: LoadMeter) -> Iterator[Callable[[], None]]:
    """Yield a callback that redraws a progress bar, with a line for each site below it."""
    from rich.console import Console, Group
    from rich.live import Live
    from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn, TimeElapsedColumn
    from rich.text import Text

    title = TextColumn("{task.description}", markup=False)
    bar = Progress(title, BarColumn(), DownloadColumn(binary_units=True), TimeElapsedColumn())
    task = bar.add_task("", total=None)
    with Live(console=Console(stderr=True), transient=True) as live:

        def show() -> None:
            bar.update(task, description=meter.title, completed=meter.done_bytes, total=meter.total_bytes or None)
            live.update(Group(bar, *(Text(f"  {line}") for line in meter.details())))

        show()
        yield show


@contextmanager
def _lines(meter: LoadMeter, clock: Callable[[], float]) -> Iterator[Callable[[], None]]:
    """Yield a callback that prints a progress line, at most once every `LINE_S`."""
    due_s = clock() + LINE_S

    def show() -> None:
        nonlocal due_s
        if clock() >= due_s:
            due_s = clock() + LINE_S
            _remark(str(meter))

    yield show


def _remark(text: str) -> None:
    """Print a progress line, except with `--json`, where programs parse stderr for an error."""
    if not REPORTER.json:
        note(text)


def ring_of(job: Job) -> str:
    """Format the sites of each of a job's rings, such as `ams -> fra`; empty if the job has no plan."""
    plan = job.last.plan
    rings = () if plan is None else (plan.ring, *(each.ring for each in plan.replicas))
    return "; ".join(" -> ".join(ring) for ring in rings)


@contextmanager
def waiting(what: str) -> Iterator[None]:
    """Show `what` while the block runs: with a spinner on a terminal, otherwise as a line every `LINE_S`."""
    if sys.stderr.isatty():
        from rich.console import Console
        from rich.text import Text

        with Console(stderr=True).status(Text(one_line(what))):
            yield
        return
    over, began_s = threading.Event(), time.monotonic()

    def remind() -> None:
        while not over.wait(LINE_S):
            _remark(f"{one_line(what)} ({duration(time.monotonic() - began_s)})")

    threading.Thread(target=remind, name="mesh-waiting", daemon=True).start()
    try:
        yield
    finally:
        over.set()


def planning_line(model: str) -> str:
    """What a submission waits for before any weights are fetched: the plan decides which site needs which of them."""
    line = f"reading the settings of {model}, and planning"
    is_gguf = re.search(r"gguf|q\d_", model, re.IGNORECASE)
    return line if is_gguf else f"{line}; for safetensors a peer with PyTorch first loads that"


@contextmanager
def submitting(model: str, *, kept: bool) -> Iterator[None]:
    """Show that `model` is being planned. A `kept` job may start although the command is interrupted: say so."""
    try:
        with waiting(planning_line(model)):
            yield
    except KeyboardInterrupt, SystemExit:
        if kept:
            note("the peer may have started the job already; `mesh ps` lists it, and `mesh cancel JOB` ends it")
        raise


def _goes_on(job: Job) -> str:
    """The message for a job that keeps running after the command exits."""
    return f"job {job.id} goes on without this command; `mesh cancel {job.id}` ends it"


def load_or_leave(job: Job, timeout_s: float | None) -> None:
    """Wait for a job to load, showing its progress. On a timeout or an interrupt, leave the job running and say so."""
    try:
        load(job, timeout_s)
    except LoadTimeout as error:
        raise DeadlineExceeded(f"{error}; {_goes_on(job)}") from None
    except KeyboardInterrupt, SystemExit:
        note(_goes_on(job))
        raise


def load_or_drop(job: Job, timeout_s: float | None, keep_alive_s: float = KEEP_ALIVE_S) -> None:
    """Wait for a job to load, showing its progress. If it does not become ready, withdraw the submission and say so.

    A job that merely exceeds `timeout_s` finishes loading, and then stays until it has been idle for `keep_alive_s`.
    """
    try:
        load(job, timeout_s)
    except LoadTimeout as error:
        drop(job, 0.0 if error.stalled else keep_alive_s)
        raise DeadlineExceeded(f"{error}; {_fate(job)}") from None
    except BaseException:
        failed = job.last.failure is not None
        drop(job)
        if not failed and job.last.state == JobState.CANCELLED:
            note(_fate(job))
        raise


def _fate(job: Job) -> str:
    return f"job {job.id} was cancelled" if job.last.state == JobState.CANCELLED else _goes_on(job)


def drop(job: Job, keep_alive_s: float = 0.0) -> None:
    """Cancel the job that this command submitted, unless others share it, once it has been idle for `keep_alive_s`.

    A failure to cancel never hides the command's own error.
    """
    try:
        job.cancel(unless_shared=True, keep_alive_s=keep_alive_s)
    except MeshError as error:
        if sys.exc_info()[0] is None:
            note(f"job {job.id} could not be cancelled: {error}")
