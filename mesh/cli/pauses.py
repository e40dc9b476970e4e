"""Reports on stderr why a token stream pauses: its prompt takes long, or its job recovers from a failure."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from mesh.cli.frame import note
from mesh.cli.load_meter import LoadMeter, duration
from mesh.cli.progress import LINE_S
from mesh.errors import MeshError
from mesh.protocol.job_states import MOVING, WAITING, JobState

if TYPE_CHECKING:
    from mesh.client.blocking import Job, Stream
    from mesh.protocol.values import Chunk, JobStatus

#: The job's state is polled after this long without a token, and then at this interval.
QUIET_S: Final = 1.0
#: The wait for the first token is reported at this interval.
FIRST_TOKEN_S: Final = 15.0


def reporting_pauses(job: Job, stream: Stream) -> Iterator[Chunk]:
    """Yield the chunks of `stream`, and report on stderr when a recovery pauses it and when it resumes."""
    reporter = _PauseReporter(job)
    threading.Thread(target=reporter.run, name="mesh-pauses", daemon=True).start()
    try:
        for chunk in stream:
            reporter.arrived(chunk.text)
            yield chunk
    finally:
        reporter.over.set()


def _doing(status: JobStatus) -> str:
    """What a job in the state `recovering` does, as the end of a sentence about it."""
    cause = status.recovering_from
    if status.condition == MOVING:
        return "moves to another plan" + (f" because {cause}" if cause else "")
    if status.condition == JobState.RECOVERING:
        return "recovers" + (f" from {cause}" if cause else "")
    return f"is {status.condition}"


class _PauseReporter:
    """A poller of the job's status that runs in its own thread, independent of the stream, whose peer may be lost."""

    def __init__(self, job: Job) -> None:
        self.over = threading.Event()
        self._job = job
        self._lock = threading.Lock()
        self._token_s = time.monotonic()
        self._within_line = False
        #: The recovery that was reported, and when its last line was printed.
        self._meter: LoadMeter | None = None
        self._printed_s = self._token_s
        self._has_begun = False

    def arrived(self, text: str) -> None:
        """Record that a chunk arrived and is about to be printed. Reports the end of a pause."""
        with self._lock:
            if self._meter is not None:
                note(f"resumed after {duration(time.monotonic() - self._token_s)}")
            self._meter, self._token_s, self._has_begun = None, time.monotonic(), True
            self._within_line = not text.endswith("\n") if text else self._within_line

    def run(self) -> None:
        while not self.over.wait(QUIET_S):
            if time.monotonic() - (token_s := self._token_s) >= QUIET_S:
                self._look(token_s)

    def _look(self, token_s: float) -> None:
        try:
            status = self._job.mesh.job(self._job.id).last
        except MeshError, ValueError:  # the stream reports errors; gRPC raises ValueError on a closed channel
            return
        with self._lock:
            now_s = time.monotonic()
            if token_s != self._token_s or self.over.is_set():
                return
            if status.state != JobState.RECOVERING:
                if not self._has_begun and now_s - self._printed_s >= FIRST_TOKEN_S:
                    self._printed_s = now_s
                    note(f"waiting for the first token: {duration(now_s - token_s)} so far")
                return
            first = self._meter is None
            self._meter = self._meter or LoadMeter(status, now_s)
            self._meter.update(status, now_s)
            if first or now_s - self._printed_s >= LINE_S:
                self._printed_s = now_s
                gap = "\n" if self._within_line and sys.stdout.isatty() else ""
                self._within_line = False
                details = "".join(f"; {line}" for line in self._meter.details())
                if status.condition == WAITING:
                    details += "; `mesh status` says what would help"
                if self._has_begun:
                    note(f"{gap}paused: the job {_doing(status)}, and the answer goes on where it stopped{details}")
                else:
                    note(f"paused before the first token: the job is {status.condition}{details}")
