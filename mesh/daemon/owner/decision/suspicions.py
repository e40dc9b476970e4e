"""The table of what a job distrusts for now. A suspicion lasts twice as long each time that it is added."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from enum import Enum, auto
from typing import Final, NamedTuple

from mesh.daemon.owner.timing import AGAIN_S, MEMORY_S, OUTAGE_S, TICK_S


class Charge(Enum):
    """What a ring holds against a *subject*, which is a site, a device (`site/device`), or the ring itself."""

    #: A site was lost. No plan uses it, unless it answers again and the ring needs it.
    LOST = auto()
    #: A worker has failed to start at a site, or on a device. The ring's next deployment that succeeds clears that.
    SITE_REFUSED = auto()
    DEVICE_REFUSED = auto()
    #: A recovery had to do without a device: rule 10 of `move_rules`.
    BROKEN = auto()
    #: A device has lost the new worker of a move.
    LOST_NEW_WORKER = auto()
    #: A device has lost an automatic mirror, or had to give it up.
    LOST_MIRROR = auto()
    #: The same for a prefiller.
    LOST_PREFILLER = auto()
    #: The ring's changes of one kind have failed. The subject is the name of that `Kind`.
    FAILED_CHANGE = auto()
    #: The ring has failed, and pauses before its next attempt. The caller of `hold` says how long.
    FAILED_RING = auto()


#: How long the first suspicion of each charge lasts, and how long one can last.
_DURATIONS_S: Final[Mapping[Charge, tuple[float, float]]] = {
    Charge.LOST: (AGAIN_S, OUTAGE_S),
    Charge.SITE_REFUSED: (math.inf, math.inf),
    Charge.DEVICE_REFUSED: (math.inf, math.inf),
    Charge.BROKEN: (OUTAGE_S, math.inf),
    Charge.LOST_NEW_WORKER: (OUTAGE_S, MEMORY_S),
    Charge.LOST_MIRROR: (OUTAGE_S, OUTAGE_S),
    Charge.LOST_PREFILLER: (AGAIN_S, MEMORY_S),
    Charge.FAILED_CHANGE: (TICK_S, OUTAGE_S),
}
_MAX_DOUBLINGS: Final = 10


class Suspicion(NamedTuple):
    """How many `times` a charge was made, when last, and until when it holds."""

    times: int
    at_s: float
    until_s: float


class Suspicions:
    """The suspicions of all rings of one job, by the ring's id, the charge and the subject."""

    def __init__(self) -> None:
        self._rows: dict[tuple[str, Charge, str], Suspicion] = {}

    def add(self, ring: str, charge: Charge, subject: str, now: float) -> Suspicion:
        """Make a charge, or make it again. Charges that expired more than `MEMORY_S` ago do not count."""
        self._rows = {key: row for key, row in self._rows.items() if now < row.until_s + MEMORY_S}
        former = self._rows.get((ring, charge, subject))
        repeats = former.times if former else 0
        first_s, longest_s = _DURATIONS_S[charge]
        duration_s = min(first_s * 2.0 ** min(repeats, _MAX_DOUBLINGS), longest_s)
        row = self._rows[ring, charge, subject] = Suspicion(repeats + 1, now, now + duration_s)
        return row

    def hold(self, ring: str, charge: Charge, subject: str, now: float, seconds: float) -> None:
        """Let a charge hold for at least so many `seconds`, without counting it."""
        former = self._rows.get((ring, charge, subject))
        times, until_s = (former.times, former.until_s) if former else (0, now)
        self._rows[ring, charge, subject] = Suspicion(times, now, max(until_s, now + seconds))

    def of(self, ring: str, charge: Charge, now: float) -> dict[str, Suspicion]:
        """The suspicions that hold now, by subject."""
        rows = self._rows.items()
        return {key[2]: row for key, row in rows if key[:2] == (ring, charge) and now < row.until_s}

    def pardon(self, ring: str, charge: Charge, subjects: Iterable[str] | None = None) -> None:
        """Forget a charge against these subjects, or against all."""
        for subject in [key[2] for key in self._rows] if subjects is None else subjects:
            self._rows.pop((ring, charge, subject), None)

    def forget(self, ring: str) -> None:
        """Forget the suspicions of a ring that has ended."""
        self._rows = {key: row for key, row in self._rows.items() if key[0] != ring}

    def next_expiry_s(self, now: float) -> float:
        """The time at which the next suspicion expires; infinite if none will."""
        return min((row.until_s for row in self._rows.values() if row.until_s > now), default=math.inf)
