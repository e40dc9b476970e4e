"""When a slow device that has no work is tested, and when it counts as healthy again. Pure.

1. The device is tested once it has rested for `REST_S`, and stays slow for as long as it fails.
2. A passed test clears it if an earlier one has failed. A device that was slow only briefly, and for the first time, is
   cleared unless it fails.
3. Otherwise the test cannot see the cause, such as heat under load. The device then has to rest for `FORGET_S`, as does
   one that cannot be tested.

Example: a game slows a GPU, and its job leaves. Tests fail for an hour. The first one after the game clears the GPU.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

REST_S, FORGET_S = 20.0, 600.0
#: A device that was slow for less than this was slow briefly.
BRIEF_S: Final = 40.0
#: A test takes some seconds from whoever uses the device. So the wait for the next one is a share of the rest so far.
_WAIT_SHARE, _MIN_WAIT_S, _MAX_WAIT_S = 0.1, 40.0, 300.0


@dataclass(slots=True)
class Probation:
    """One period in which a device is slow."""

    #: When the period began, and when the device last computed a step.
    began_s: float
    stepped_s: float
    #: When a test last cleared the device.
    cleared_s: float = -math.inf
    _next_test_s: float = -math.inf
    _has_failed: bool = False

    def is_due(self, now: float) -> bool:
        """Whether to test the device now."""
        return now >= max(self.stepped_s + REST_S, self._next_test_s)

    def ends_with(self, passed: bool | None, now: float) -> bool:
        """Record the result of a test, or None if none could run. Returns whether the device is healthy again."""
        rested_s = now - self.stepped_s
        if passed is False:
            self._has_failed = True
            self._next_test_s = now + min(max(_WAIT_SHARE * rested_s, _MIN_WAIT_S), _MAX_WAIT_S)
            return False
        self._next_test_s = self.stepped_s + FORGET_S
        was_brief = self.stepped_s - self.began_s < BRIEF_S and self.began_s - self.cleared_s > FORGET_S
        return now >= self._next_test_s or was_brief or (passed is True and self._has_failed)
