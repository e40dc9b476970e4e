"""How long a call waits when a peer has no room for it, and how many requests of a batch are sent at once. Pure."""

from __future__ import annotations

import math
from random import Random
from typing import Final

from mesh.errors import MeshError

#: The first and the longest pause after a refusal that names no time.
FIRST_PAUSE_S: Final = 0.05
LONGEST_PAUSE_S: Final = 2.0
#: How long after a refusal a window stays as narrow as it is.
HOLD_S: Final = 1.0


class Backoff:
    """The pauses between the attempts of a call that is refused for now.

    They double, and have jitter from `chance`, so that calls which were refused together do not return together.
    """

    def __init__(self, patience_s: float, chance: Random) -> None:
        self._patience_s = patience_s
        self._chance = chance
        self.reset()

    def reset(self) -> None:
        """Note that an attempt was accepted."""
        self._step_s = FIRST_PAUSE_S
        self._until: float | None = None

    def pause_s(self, error: MeshError, now: float) -> float | None:
        """Return the seconds to wait after `error`, or None if they would end over `patience_s` after the first."""
        if self._until is None:
            self._until = now + self._patience_s
        pause_s = retry_after_s(error) + self._step_s * self._chance.uniform(0.5, 1.0)
        self._step_s = min(2 * self._step_s, LONGEST_PAUSE_S)
        return pause_s if now + pause_s <= self._until else None


class Window:
    """The congestion window of a batch: it narrows to what the peer has taken, and widens again with each answer.

    So a quota of two requests costs a few refusals a second, however many prompts wait.
    """

    def __init__(self, widest: int, patience_s: float, chance: Random) -> None:
        self._widest = self._size = widest
        self._patience_s = patience_s
        self._backoff = Backoff(patience_s, chance)
        self._sent = 0
        self._refused_at = -math.inf
        #: No request is sent before this time.
        self.opens_at = -math.inf

    def take(self, now: float) -> bool:
        """Count one more request as sent, if there is room for it."""
        has_room = self._sent < self._size and now >= self.opens_at
        self._sent += has_room
        return has_room

    def note_end(self, now: float) -> None:
        """Note that a request has ended in any other way than by a refusal."""
        self._sent -= 1
        self._backoff.reset()
        if now >= self._refused_at + HOLD_S:
            self._size = min(self._size + 1, self._widest)

    def note_refusal(self, error: MeshError, now: float) -> bool:
        """Note that a request was refused for now. Returns whether it should be sent again."""
        self._sent -= 1
        self._refused_at = now
        self._size = max(min(self._size, self._sent), 1)
        # While other requests run, the end of one makes room, and shows that the wait is worth it.
        pause_s = retry_after_s(error) if self._sent else self._backoff.pause_s(error, now)
        if pause_s is None or pause_s > self._patience_s:
            return False
        self.opens_at = max(self.opens_at, now + pause_s)
        return True


def retry_after_s(error: MeshError) -> float:
    """Return the seconds that the peer has asked its caller to wait, or 0."""
    return float(getattr(error, "retry_after_s", 0))
