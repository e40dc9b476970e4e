"""Tells other programs' changes of open files from those of this process."""

from __future__ import annotations

import contextlib
import os
import threading
from collections import Counter
from collections.abc import Iterator, Sequence


class ChangeWatch:
    """Watches the sizes and the times of change of the files with these `descriptors`. Safe in any thread.

    A file's time is compared only with its earlier ones. An NFS server sets it by its own clock, when the data arrives,
    so it does not tell who wrote last. Own writes ask for no file's status after the first, because each such question
    sends all written data to that server. So another program's write in place is missed between this process's first
    write to the file and the next look: look when the writing is done.
    """

    def __init__(self, descriptors: Sequence[int]) -> None:
        self._descriptors = descriptors
        self._stamps = [self._stamp(file) for file in range(len(descriptors))]
        #: The files that this process has changed since the last look, and its changes under way in each.
        self._written: set[int] = set()
        self._writing: Counter[int] = Counter()
        self._has_seen_others = False
        self._lock = threading.Lock()

    @contextlib.contextmanager
    def own(self, file: int) -> Iterator[int]:
        """Yield a file's descriptor for a change by this process."""
        with self._lock:
            if file not in self._written:
                self._look(file)
            self._written.add(file)
            self._writing[file] += 1
        try:
            yield self._descriptors[file]
        finally:
            with self._lock:
                self._writing[file] -= 1

    def has_seen_others(self) -> bool:
        """Whether another program has changed a file since the last call. Raises OSError."""
        with self._lock:
            for file in range(len(self._descriptors)):
                if not self._writing[file]:
                    self._look(file)
            result, self._has_seen_others = self._has_seen_others, False
        return result

    def _look(self, file: int) -> None:
        former, present = self._stamps[file], self._stamp(file)
        self._stamps[file] = present
        self._has_seen_others |= present[0] < former[0] if file in self._written else present != former
        self._written.discard(file)

    def _stamp(self, file: int) -> tuple[int, int]:
        status = os.fstat(self._descriptors[file])
        return status.st_size, status.st_mtime_ns
