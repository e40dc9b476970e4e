"""Shows progress inside a native call that reports none, by the CPU time that the call uses.

llama.cpp computes all of a stage's layers in one call. For a large model on a CPU, the first prefill chunk can take
longer than the owner waits for a sign of progress. The same holds for a draft head, and for a GPU whose experts the CPU
computes. Calls that only a GPU computes do not belong here: a wait for a hung card spins.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Final

#: The CPU time that counts as one unit of progress. A blocked worker's other threads use far less in a minute.
UNIT_S: Final = 1.0
#: A call that has lasted this long is taken for an endless loop.
MAX_CALL_S: Final = 900.0


class NativeProgress:
    """A context manager around each call. Another thread polls `units`."""

    def __init__(self, clock: Callable[[], float], cpu_clock: Callable[[], float]) -> None:
        self._clock, self._cpu_clock = clock, cpu_clock
        self._began_s = -math.inf
        self._units, self._counted_s = 0, 0.0

    def __enter__(self) -> None:
        self._began_s = self._clock()

    def __exit__(self, *error: object) -> None:
        self._began_s = -math.inf

    def units(self) -> int:
        """A count that grows while a call is under way and the process computes."""
        cpu_s = self._cpu_clock()
        if self._clock() - self._began_s > MAX_CALL_S:
            self._counted_s = cpu_s
        elif cpu_s - self._counted_s >= UNIT_S:
            self._units, self._counted_s = self._units + 1, cpu_s
        return self._units


#: One for the process, as its CPU time is.
NATIVE_PROGRESS: Final = NativeProgress(time.monotonic, time.process_time)
