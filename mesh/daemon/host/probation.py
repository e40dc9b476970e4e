"""When a slow device that has no work is tested, and when it counts as healthy again. Pure.

A *relapse* is a slowdown within `REMEMBERED_S` of the end of the last probation.

1. The device is tested once it has rested for `REST_S`, and stays slow for as long as it fails.
2. A passed test clears it if an earlier one has failed, because the test then sees the cause.
3. Otherwise the test may be blind to the cause, such as heat under load. The device then has to rest for `COOLING_S`,
   and twice as long with each relapse. So does one that cannot be tested.
4. A brief slowdown needs no such rest unless it is a relapse. Below `MILD` it needs neither a rest nor a test, so that
   a slow half minute never moves a job that has become idle. But if the device's next steps are slow again, the same
   period goes on. Otherwise a chat with pauses between its answers would stay on a slow device for ever.
5. Nor does a GPU need that rest, except in a relapse, if it was last slow in a GPU group. One slow member makes all of
   them seem slow, and the job needs to know which of them it can use. For the same reason such a GPU is judged anew
   once it computes alone.

Example: a game slows a GPU, and its job leaves. Tests fail for an hour. The first one after the game clears the GPU.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

REST_S, REMEMBERED_S = 20.0, 3600.0
#: Throttled laptops recover in one or two minutes (llama.cpp issue 10444, mlx-examples issue 1078).
COOLING_S: Final = 180.0
#: A device that was slow for less than this was slow briefly.
BRIEF_S: Final = 40.0
MILD: Final = 2.0
#: A test takes some seconds from whoever uses the device. So the wait for the next one is a share of the rest so far.
_WAIT_SHARE, _MIN_WAIT_S, _MAX_WAIT_S = 0.05, 30.0, 300.0
_MAX_DOUBLINGS: Final = 4


@dataclass(slots=True)
class Probation:
    """One period in which a device is slow."""

    #: When the period began, and when the device last computed a step.
    began_s: float
    stepped_s: float
    relapses: int = 0
    has_failed: bool = False
    #: Whether its last step was one of a GPU group.
    is_in_group: bool = False
    _ended_s: float = -math.inf
    _next_test_s: float = -math.inf

    def following(self, now: float) -> Probation:
        """The period that begins now, after this one has ended."""
        return Probation(now, now, relapses=self.relapses + 1 if now < self._ended_s + REMEMBERED_S else 0)

    def is_due(self, now: float) -> bool:
        """Whether to judge the device now."""
        return now >= max(self.stepped_s + REST_S, self._next_test_s)

    def needs_test(self, slowdown: float) -> bool:
        """Whether a device with this slowdown can be judged only by a test."""
        return slowdown >= MILD or not self._was_brief

    @property
    def _was_brief(self) -> bool:
        return self.stepped_s - self.began_s < BRIEF_S

    def ends_with(self, passed: bool | None, now: float) -> bool:
        """Record the result of a test, or None if none ran. Returns whether the device is healthy again."""
        if passed is False:
            self.has_failed = True
            self._next_test_s = now + min(max(_WAIT_SHARE * (now - self.stepped_s), _MIN_WAIT_S), _MAX_WAIT_S)
            return False
        self._next_test_s = self.stepped_s + COOLING_S * 2 ** min(self.relapses, _MAX_DOUBLINGS)
        needs_no_rest = (self._was_brief or (passed and self.is_in_group)) and not self.relapses
        if now >= self._next_test_s or needs_no_rest or (passed and self.has_failed):
            self._ended_s = now
            return True
        return False
