"""Back-off between retries, and a job's limit on consecutive failures. No I/O or clock."""

from __future__ import annotations

from typing import Final

#: The back-off after the second consecutive failure, and the maximum back-off.
FIRST_PAUSE_S: Final = 0.5
LONGEST_PAUSE_S: Final = 30.0
#: After a job has served for this long, its earlier failures no longer count.
SOUND_S: Final = 60.0
#: Consecutive failures, without `SOUND_S` of service in between, that end a job. With their back-off they take at least
#: a minute and a half.
MAX_SETBACKS: Final = 10


class Backoff:
    """Exponential back-off: delays in seconds that double from `first_s` up to `longest_s`."""

    def __init__(self, first_s: float, longest_s: float) -> None:
        self._first_s = first_s
        self._longest_s = longest_s
        self._next_s = first_s

    def next_s(self) -> float:
        """Return the delay before the next attempt, and double the following one."""
        pause_s, self._next_s = self._next_s, min(2 * self._next_s, self._longest_s)
        return pause_s

    def reset(self) -> None:
        """Start again from the first delay, after a successful attempt."""
        self._next_s = self._first_s


class Setbacks:
    """Counts a job's consecutive failures (its pipeline failed or did not start) and gives the back-off for retries."""

    def __init__(self) -> None:
        self.count = 0
        self._backoff = Backoff(FIRST_PAUSE_S, LONGEST_PAUSE_S)

    @property
    def exhausted(self) -> bool:
        """Whether the job has reached `MAX_SETBACKS` consecutive failures."""
        return self.count >= MAX_SETBACKS

    def note(self, *, served_s: float) -> float:
        """Count a failure after `served_s` seconds of service. Returns the delay before the retry, 0 for the first."""
        self.note_service(served_s)
        self.count += 1
        return self._backoff.next_s() if self.count > 1 else 0.0

    def note_service(self, served_s: float) -> None:
        """Reset the failure count if the job's pipeline has run for at least `SOUND_S` seconds."""
        if served_s >= SOUND_S:
            self.forget()

    def forget(self) -> None:
        """Reset the failure count and the back-off."""
        self.count = 0
        self._backoff.reset()
