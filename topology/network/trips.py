"""The trip of a request: from the site where it enters to a ring's first stage, and from the last stage back.

Results return through the ring's first site, which serves its requests (`mesh.daemon.serving`).
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from topology.network.paths import MAX_RTT_S, paths_between
from topology.snapshot import Snapshot


class Trips:
    """The trips of one job's requests. `entries` are as in `topology.typical_request.TypicalRequest`.

    Sites that the snapshot lacks do not count. Requests enter at the `owner` unless `entries` say otherwise.
    """

    def __init__(self, snapshot: Snapshot, owner: str | None, entries: Sequence[tuple[str, float]] = ()) -> None:
        names = {site.name for site in snapshot.sites}
        self._paths = paths_between(snapshot, names, ignore_unreachable=False, notes=[])
        self._owner = owner if owner in names else ""
        stated = ((site or self._owner, share) for site, share in entries)
        self._entries = [(site, share) for site, share in stated if site in names]
        if not self._entries and self._owner:
            self._entries = [(self._owner, 1.0)]
        self._known_s: dict[tuple[str, str], float] = {}

    def seconds(self, first: str, last: str) -> float:
        """The mean trip to a ring whose first and last stages are at these sites."""
        if (key := (first, last)) not in self._known_s:
            total_s = math.fsum(share * self._from_entry_s(site, first, last) for site, share in self._entries)
            self._known_s[key] = total_s and total_s / math.fsum(share for _, share in self._entries)
        return self._known_s[key]

    def _from_entry_s(self, entry: str, first: str, last: str) -> float:
        legs = ((entry, first), (last, first), (first, entry))
        # A cut link counts as very long, so that such plans come last, and still have an order among themselves.
        return math.fsum(min(self._paths[leg].one_way_s, MAX_RTT_S) for leg in legs if leg[0] != leg[1])
