"""The terms on which a site lends its devices: the hours, and what it gives way to. Pure."""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import datetime
from functools import lru_cache
from typing import Final

from mesh.errors import ConfigError

ALWAYS, NEVER, BATTERY, MEMORY = "always", "never", "battery", "memory"
MAX_HOURS_CHARACTERS: Final = 400
_DAYS: Final = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
_DAY_MINUTES, _WEEK_MINUTES = 24 * 60, 7 * 24 * 60
_DAY, _TIME = f"({'|'.join(_DAYS)})", r"((?:[01]?[0-9]|2[0-3])(?::[0-5][0-9])?|24(?::00)?)"
_WINDOW: Final = re.compile(rf"(?:{_DAY}(?:-{_DAY})?)?(?:{_TIME}-{_TIME})?")


@dataclass(frozen=True)
class LendingTerms:
    """The options of `mesh lend`, as their owner wrote them. Raises ConfigError."""

    hours: str = ALWAYS
    give_way: str = NEVER

    def __post_init__(self) -> None:
        _windows(self.hours)
        if self.causes != {NEVER} and not self.causes <= {BATTERY, MEMORY}:
            raise ConfigError(f"give-way {self.give_way!r:.80}: write battery, memory, both with a comma, or never")

    @property
    def causes(self) -> set[str]:
        """The words of `give_way`."""
        return {word.strip() for word in self.give_way.lower().split(",")}

    def lends_at(self, time: datetime) -> bool:
        """Whether a local time lies within the hours."""
        minute = time.weekday() * _DAY_MINUTES + time.hour * 60 + time.minute
        return any((minute - start) % _WEEK_MINUTES < length for start, length in _windows(self.hours))


@lru_cache(maxsize=2)
def _windows(hours: str) -> list[tuple[int, int]]:
    """Parse hours into the minute of the week at which each window starts, and its length in minutes."""
    if hours.strip().lower() == ALWAYS:
        return [(0, _WEEK_MINUTES)]
    windows = []
    for part in re.sub(r"(?<![0-9]) +| +(?![0-9])", "", hours[:MAX_HOURS_CHARACTERS].lower()).split(","):
        if not part or len(hours) > MAX_HOURS_CHARACTERS or (found := _WINDOW.fullmatch(part)) is None:
            raise ConfigError(f"hours {hours!r:.80}: write 22:00-07:00, or 'mon-fri 9-17, sat-sun', or always")
        first, last = _DAYS.index(found[1] or "mon"), _DAYS.index(found[2] or found[1] or "sun")
        start, end = _minutes(found[3] or "0"), _minutes(found[4] or "24")
        if start == end:
            raise ConfigError(f"hours {hours!r:.80}: {part} ends when it begins; a whole day is 0-24")
        length = end - start if end > start else end - start + _DAY_MINUTES
        windows += [((first + day) * _DAY_MINUTES + start, length) for day in range((last - first) % 7 + 1)]
    return windows


def _minutes(time: str) -> int:
    hour, _, minute = time.partition(":")
    return 60 * int(hour) + int(minute or 0)
