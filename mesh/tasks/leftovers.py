"""Resets a task process between tasks, so that every task starts from the same state.

Installed packages stay imported, because that is what makes a reused process fast.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # `signal` converts to enums, which takes as long as an empty task
import decimal
import gc
import logging
import os
import random
import re
import resource
import signal
import sys
import warnings
from contextlib import suppress
from pathlib import Path
from typing import Final

from mesh.tasks.folders import remove
from mesh.tasks.messages import OUTPUT_BYTES, OUTPUT_FILE

#: The folder for temporary files. Like all dot files it survives between tasks, as imported packages cache its path.
TEMPORARY: Final = ".tmp"
#: Page faults, about 16 MiB of new memory, after which garbage is collected between two tasks.
_GARBAGE_FAULTS: Final = 4096
#: The name of a result file that the daemon has yet to collect.
_RESULT: Final = re.compile("[0-9a-f]{64}")
_SIGNALS: Final = tuple(
    int(getattr(signal, f"SIG{name}")) for name in ("ALRM", "CHLD", "HUP", "INT", "PIPE", "TERM", "USR1", "USR2")
)


class CapturedOutput:
    """Redirects the process's stdout and stderr to a file, to capture what tasks print."""

    def __init__(self, folder: str) -> None:
        self._file = os.open(Path(folder, OUTPUT_FILE), os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)
        self._streams = {"stdin": sys.stdin, "stdout": sys.stdout, "stderr": sys.stderr}
        os.dup2(self._file, 1)
        os.dup2(self._file, 2)

    def take(self) -> bytes:
        """Return the tail of the last task's output, then empty the capture file and redirect output to it again."""
        for stream in (sys.stdout, sys.stderr, self._streams["stdout"], self._streams["stderr"]):
            with suppress(Exception):  # a task may have closed it, or put anything in its place
                stream.flush()
        os.dup2(self._file, 1)
        os.dup2(self._file, 2)
        for number, name in enumerate(self._streams):
            if not _is_open(self._streams[name]):
                file = number or os.devnull
                self._streams[name] = open(  # noqa: SIM115 - it stays open
                    file, "w" if number else "r", 1, "utf-8", "backslashreplace", closefd=not number
                )
                setattr(sys, f"__{name}__", self._streams[name])
            setattr(sys, name, self._streams[name])
        size = os.fstat(self._file).st_size
        if not size:
            return b""
        text = os.pread(self._file, OUTPUT_BYTES, max(0, size - OUTPUT_BYTES))
        os.ftruncate(self._file, 0)
        return text


def _is_open(stream: object) -> bool:
    try:
        return not stream.closed  # type: ignore[attr-defined]
    except AttributeError, ValueError:  # its buffer was detached
        return False


class GlobalStateSnapshot:
    """A snapshot of the process's global state, to restore between tasks. `folder` is the working directory."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._environment = dict(os.environb)
        self._path, self._arguments = list(sys.path), list(sys.argv)
        self._recursion = sys.getrecursionlimit()
        self._umask = os.umask(0o077)
        os.umask(self._umask)
        self._handlers = {number: _signal.getsignal(number) for number in _SIGNALS}
        self._filters = list(warnings.filters)
        self._log_handlers, self._log_level = list(logging.root.handlers), logging.root.level
        self._faults = 0
        gc.freeze()  # a collection then looks only at what tasks have made

    def restore(self) -> None:
        """Restore the snapshot and delete the last task's files. Raises OSError if the folder is gone."""
        signal.setitimer(signal.ITIMER_REAL, 0)
        for number, handler in self._handlers.items():
            if handler is not None and _signal.getsignal(number) != handler:
                _signal.signal(number, handler)
        os.chdir(self._folder)
        os.umask(self._umask)
        self._remove_files()
        if dict(os.environb) != self._environment:
            os.environb.clear()
            os.environb.update(self._environment)
        sys.path, sys.argv = list(self._path), list(self._arguments)
        sys.setrecursionlimit(self._recursion)
        if warnings.filters != self._filters:
            warnings.resetwarnings()
            warnings.filters.extend(self._filters)  # type: ignore[attr-defined]
        self._restore_logging()
        decimal.setcontext(decimal.DefaultContext)
        _restore_numerics()
        # A function and its globals are a cycle. Python collects by the number of objects, however large they are.
        faults = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
        if faults - self._faults > _GARBAGE_FAULTS:
            self._faults = faults
            gc.collect()

    def _remove_files(self) -> None:
        for name in os.listdir(self._folder):  # noqa: PTH208 - several times as fast
            if not name.startswith(".") and not _RESULT.fullmatch(name):
                path = Path(self._folder, name)
                try:
                    path.unlink()
                except OSError:
                    remove(path)

    def _restore_logging(self) -> None:
        root = logging.root
        if (root.handlers, root.level, root.manager.disable) != (self._log_handlers, self._log_level, 0):
            for handler in set(root.handlers).difference(self._log_handlers):
                with suppress(Exception):
                    handler.close()
            root.handlers = list(self._log_handlers)
            root.setLevel(self._log_level)
            logging.disable(logging.NOTSET)


def _restore_numerics() -> None:
    """Reseed the random generators and reset torch's defaults, so that one task's seed does not affect later ones."""
    random.seed(int.from_bytes(os.urandom(16)))
    if (numpy := sys.modules.get("numpy.random")) is not None:
        numpy.seed(random.getrandbits(32))
    if (torch := sys.modules.get("torch")) is not None:
        torch.default_generator.seed()
        torch.set_grad_enabled(True)
        torch.set_default_dtype(torch.float32)
