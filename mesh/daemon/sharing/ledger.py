"""The usage of a mesh by day (UTC) and by the site that counted it: names and numbers, never a text. Pure.

A site's record of a day is {name: counts}. A user has [requests, prompt tokens, answer tokens], and `DEVICES` has
[seconds held, seconds active, cost in millionths]. Only that site adds to them and they only grow, so copies merge by
their maximum.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from datetime import date, timedelta
from typing import Annotated, Any, Final

from msgspec import Meta

from mesh.common import codec

#: No user can have these names. Users beyond the `MAX_NAMES` of a site's day are counted together as `OTHERS`.
DEVICES, OTHERS = "@devices", "@others"
MAX_NAMES, MAX_NAME_CHARACTERS = 64, 80
KEPT_DAYS: Final = 400
MILLION: Final = 10**6
#: A site publishes as many of its last days as fit. The fullest day does.
MAX_ENTRY_BYTES, MAX_ENTRY_DAYS = 7000, 31

DayRecord = dict[str, list[int]]
_Counts = Annotated[list[Annotated[int, Meta(ge=0, lt=2**53)]], Meta(min_length=3)]
_Row = tuple[Annotated[str, Meta(max_length=MAX_NAME_CHARACTERS)], _Counts]


class UsageLedger:
    """Every site's records that this peer knows. `site` is its own name."""

    def __init__(self, site: str) -> None:
        self._site = site
        self.days: dict[date, dict[str, DayRecord]] = {}
        #: The days that have changed. Whoever saves them removes them.
        self.unsaved: set[date] = set()

    def add(self, day: date, name: str, counts: Sequence[int]) -> None:
        """Add to this site's counts of a user, or of `DEVICES`."""
        row = self._row(day, self._site, name)
        row[:] = map(sum, zip(row, counts, strict=True))
        self.unsaved.add(day)

    def merge(self, day: date, site: str, record: object) -> None:
        """Take a copy of a site's record, from gossip or a file. Invalid rows are left out."""
        for given in record.items() if isinstance(record, dict) else ():
            with suppress(codec.Malformed):
                name, counts = codec.convert(given, _Row)
                row = self._row(day, site, name)
                if (merged := [max(pair) for pair in zip(row, counts, strict=False)]) != row:
                    row[:] = merged
                    self.unsaved.add(day)

    def entry(self) -> dict[str, DayRecord]:
        """This site's last records by ISO date, for gossip."""
        entry, free_bytes = {}, MAX_ENTRY_BYTES
        for day in sorted(self.days, reverse=True)[:MAX_ENTRY_DAYS]:
            if record := self.days[day].get(self._site):
                free_bytes -= len(codec.encode({str(day): record}))
                if free_bytes >= 0:
                    entry[str(day)] = record
        return entry

    def report(self, today: date, days: int, only: str | None = None) -> dict[str, list[dict[str, Any]]]:
        """The `users`, `sites` and `costs` of the last `days`, the newest first.

        `costs` has the days that cost something. With `only`, other users are left out, and so is the cost of a million
        answer tokens, which would tell how many they had.
        """
        users, sites, costs = [], [], list[dict[str, Any]]()
        for day in (today - timedelta(back) for back in range(min(days, KEPT_DAYS))):
            rows: dict[str, list[list[int]]] = {}
            millionths = 0
            for site, record in sorted(self.days.get(day, {}).items()):
                for name, counts in record.items():
                    if name == DEVICES:
                        times = {"held_s": counts[0], "active_s": counts[1]}
                        sites.append({"day": str(day), "site": site, **times, "cost": counts[2] / MILLION})
                        millionths += counts[2]
                    elif only in (None, name):
                        rows.setdefault(name, []).append(counts)
            for name in sorted(rows):
                requests, prompt, answer = map(sum, zip(*rows[name], strict=True))
                totals = {"requests": requests, "prompt_tokens": prompt, "completion_tokens": answer}
                users.append({"day": str(day), "user": name, **totals})
            if millionths:
                tokens = 0 if only else sum(counts[2] for each in rows.values() for counts in each)
                per_million = millionths / tokens if tokens else None
                costs.append({"day": str(day), "cost": millionths / MILLION, "per_million_tokens": per_million})
        return {"users": users, "sites": sites, "costs": costs}

    def _row(self, day: date, site: str, name: str) -> list[int]:
        record = self.days.setdefault(day, {}).setdefault(site, {})
        has_room = name in record or name == DEVICES or len(record) < MAX_NAMES
        return record.setdefault(name if has_room else OTHERS, [0, 0, 0])
