"""Crash markers for operations that may kill a worker instead of raising, such as a driver or a compiled kernel.

A job rebuilds its ring when a worker dies, and the next worker would die the same way. So each attempt keeps a marker
file while it runs, to which a crash or a dead device appends a report. A killed process appends nothing. Calibration is
killed whenever a job arrives, so a marker without a report counts only the second time in a row, as for an attempt that
hangs.
"""

from __future__ import annotations

import faulthandler
import os
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final, TextIO

import psutil

from mesh.worker.blame import describe, device_died

#: How long a marker counts. The worker may have been killed for another reason, or the driver updated since.
COUNTS_S: Final = 3600.0


class Attempts:
    """A marker file that records whether a risky operation on a device, such as graph capture, crashed its process.

    `clock` is like `time.time`.
    """

    def __init__(self, device: str, *, folder: Path | None = None, clock: Callable[[], float] = time.time) -> None:
        name = f"isthmus-{os.getuid()}-attempt-{device.replace(':', '-')}"
        self.note = (folder or Path(tempfile.gettempdir())) / name
        self._clock = clock

    @property
    def failed(self) -> bool:
        """Whether a recent attempt killed its process."""
        return bool(self._left().strip())

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """Keep a crash marker while the block runs. The marker stays if the device or the process dies."""
        with ExitStack() as stack:
            note = None
            with suppress(OSError):  # go on without a marker if it cannot be written
                again = "the attempt before ended its process too\n" if self._left() else ""
                note = stack.enter_context(self._open())
                print(f"{os.getpid()}\n{again}", end="", file=note, flush=True)
                if not faulthandler.is_enabled():
                    faulthandler.enable(note)
                    stack.callback(faulthandler.disable)
            try:
                yield
            except Exception as error:
                if not device_died(error):
                    self._forget()
                elif note is not None:
                    with suppress(OSError):
                        print(describe(error), file=note, flush=True)
                raise
            self._forget()

    def _left(self) -> str:
        """Return the crash report in the marker file of a process that died recently; empty if there is none."""
        try:
            found = self.note.lstat()
            process, newline, report = self.note.read_text("utf-8", "replace").partition("\n")
            gone = not psutil.pid_exists(int(process))
        except OSError, ValueError:
            return ""
        recent = found.st_uid == os.getuid() and self._clock() - found.st_mtime < COUNTS_S
        return newline + report if gone and recent else ""

    def _open(self) -> TextIO:
        # Others may have put a link of that name there.
        return os.fdopen(os.open(self.note, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW, 0o600), "w")

    def _forget(self) -> None:
        with suppress(OSError):
            self.note.unlink()
