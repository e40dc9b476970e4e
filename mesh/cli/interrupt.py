"""Makes sure that Ctrl-C ends a command, whatever its libraries are doing.

Python turns the signal into an exception, which may get lost (in a destructor, in a callback). While it propagates,
connections are closed, and gRPC was seen to wait there for ever. So the first Ctrl-C also starts a timer, the second
one ends the process at once, and the process then ends without destructors.

Python handles a signal that comes just before a blocking call only after that call. So a command must wait in short
steps, as gRPC does, or in trio.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from contextlib import suppress
from types import FrameType
from typing import NoReturn

from mesh.errors import EXIT_INTERRUPTED

#: How long a command may continue after Ctrl-C, for example to cancel its job.
END_S = 10.0


class Interrupt:
    """The Ctrl-C handler of this process. It has no effect until `install` is called."""

    def __init__(self) -> None:
        self.installed = False
        self._is_own_process = False

    def install(self) -> None:
        """Install the Ctrl-C handler, unless SIGINT is ignored, as it is for a script's background process."""
        self._is_own_process = threading.current_thread() is threading.main_thread()
        if self._is_own_process and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            signal.signal(signal.SIGINT, self._first)
            self.installed = True

    def hand_over(self) -> None:
        """Restore Python's default Ctrl-C handler, for code that handles KeyboardInterrupt itself."""
        if self.installed:
            signal.signal(signal.SIGINT, signal.default_int_handler)

    def handle_termination(self) -> None:
        """Make SIGTERM and SIGHUP unwind the command like Ctrl-C, so that it withdraws the job it submitted.

        The exit code is 128 plus the signal's number. A signal that is ignored, as under `nohup`, stays ignored.
        """
        if self._is_own_process:
            for number in (signal.SIGTERM, signal.SIGHUP):
                if signal.getsignal(number) == signal.SIG_DFL:
                    signal.signal(number, self._first)

    def end(self, code: int) -> None:
        """Exit the process at once with `code`, unless the command was called from another program.

        That holds where SIGINT is ignored too: after SIGTERM, the interpreter's shutdown may wait for gRPC for ever.
        """
        if self._is_own_process:
            end_now(code)

    def _first(self, number: int, frame: FrameType | None) -> NoReturn:
        # A closing terminal sends SIGHUP twice: through the shell, and when the shell exits.
        signal.signal(number, signal.SIG_IGN if number == signal.SIGHUP else signal.SIG_DFL)
        code = EXIT_INTERRUPTED if number == signal.SIGINT else 128 + number
        threading.Thread(target=_end_later, args=(code,), name="mesh-interrupt", daemon=True).start()
        # No Python thread runs while a library holds the GIL. In that case SIGALRM ends the process.
        signal.setitimer(signal.ITIMER_REAL, END_S + 1.0)
        raise KeyboardInterrupt if number == signal.SIGINT else SystemExit(code)


INTERRUPT = Interrupt()


def end_now(code: int) -> NoReturn:
    """Flush the output and end the process, without destructors and without waiting for threads."""
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):  # the pipe or stream is closed
            stream.flush()
    os._exit(code)


def _end_later(code: int) -> None:
    time.sleep(END_S)
    os._exit(code)
