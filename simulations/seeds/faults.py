"""How a seed draws its faults, and writes them as the `[[faults]]` of a scenario file.

Each seed draws first which kinds there are at all, then how many of each and how strong (swarm testing, Groce et al.,
ISSTA 2012): a run with few kinds reaches states that a mixture of all would seldom reach.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, Final

from mesh.errors import ConfigError
from topology.scenario import COMMON_ACTIONS, FaultAction

#: The minimum time before a peer that leaves gracefully comes back: handing over its jobs may take that long.
AWAY_S: Final = 30.0
#: The kind of fault whose sites first start when it begins.
JOIN: Final = "join"
#: A file has no fault without any length, and no slowdown of 1.
_LEAST: Final = 1e-6

#: The kinds of faults that seeds draw. Each is an action of a scenario file, with its shape if the action has several.
KINDS: Final = (
    "kill",
    "wipe",
    "lose",
    "stop",
    "join",
    "drain",
    "slow",
    "freeze",
    "lag",
    "drift",
    "wrong_time",
    "fill_disk",
    "lie",
    "crowd",
    "kill_worker",
    "flap",
    "slow:loss",
    "corrupt",
    "slow:bandwidth",
    "duplicate",
    "reorder",
    "slow:delay",
    "cut",
    "cut:link",
    "one_way",
    "cut:half",
    "suspend",
    "renumber",
    "lose:hub",
    "year",
    "wrong_date",
)
#: Kinds that last long enough for the other sites to give theirs up.
LASTING: Final = frozenset({"suspend", "lose:hub"})
#: Kinds that also hit the link between two of their sites, which a file's `cut` and `slow` of both would spare.
_SITE_BY_SITE: Final = frozenset({"slow:loss", "slow:bandwidth", "slow:delay", "cut"})


@dataclass(frozen=True)
class Fault:
    """A fault of one of `KINDS`, as it is drawn. It lasts from `at_s` for `for_s` seconds. `strength` is 0 to 1."""

    kind: str
    at_s: float
    for_s: float
    sites: tuple[str, ...] = ()
    strength: float = 1.0

    def __post_init__(self) -> None:
        if self.kind not in KINDS:
            raise ConfigError(f"there is no fault {self.kind!r}: it is one of {', '.join(KINDS)}")
        if not (self.at_s >= 0 and self.for_s >= 0 and 0 <= self.strength <= 1):
            raise ConfigError(f"{self.kind}: at_s and for_s are seconds, and strength lies between 0 and 1")

    def __str__(self) -> str:
        return f"{self.kind} of {', '.join(self.sites) or 'all'} at {self.at_s:.1f} s for {self.for_s:.1f} s"

    @property
    def action(self) -> FaultAction:
        """What the fault does."""
        return FaultAction(self.kind.partition(":")[0])

    @property
    def ends_s(self) -> float:
        """When the fault ends."""
        return self.at_s + self._length_s

    @property
    def _length_s(self) -> float:
        return max(self.for_s, AWAY_S if self.kind == "stop" else _LEAST)

    def entries(self) -> list[dict[str, Any]]:
        """The fault as entries of a scenario file."""
        action, sites = self.action, self.sites
        entry = {"at": seconds(self.at_s), "for": seconds(self._length_s), "action": action.value, **self._amount()}
        if self.kind in _SITE_BY_SITE:
            return [{**entry, "sites": [site]} for site in sites]
        if self.kind in ("cut:link", "one_way"):
            return [{**entry, "sites": list(sites[:2]), "link": True}]
        return [{**entry, "sites": list(sites)}] if sites or action is FaultAction.CROWD else []

    def _amount(self) -> dict[str, Any]:
        match self.kind:
            case "slow":
                return {"slowdown": 1.0 + max(_LEAST, 9.0 * self.strength)}
            case "slow:loss":
                return {"loss": 0.4 * self.strength}
            case "slow:bandwidth":
                return {"bandwidth": f"{10.0 ** (6.0 - 1.5 * self.strength):.0f} B/s"}
            case "slow:delay":
                return {"delay": seconds(0.8 * self.strength)}
        is_common = self.action in COMMON_ACTIONS and self.kind != "freeze"
        return {} if is_common else {"strength": self.strength}


def seconds(time_s: float) -> str:
    """A time as a scenario file has it, with all its digits."""
    return f"{Decimal(repr(time_s)):f} s"


#: The maximum number of kinds in a seed, and the run time that allows one more fault of each kind.
MAX_KINDS, MORE_EACH_S = 6, 180.0
#: The earliest start of a fault (halfway through a short run): the first jobs serve after some seven seconds. And the
#: range of a fault's duration.
FIRST_S, SHORTEST_S, LONGEST_S = 20.0, 0.3, 60.0
#: The share of seeds in which a new site joins.
JOINING: Final = 1 / 6


def draw(chance: random.Random, sites: Sequence[str], until_s: float, kinds: Sequence[str] = ()) -> tuple[Fault, ...]:
    """Draw the faults of one seed, sorted by time, from `kinds` (default: all). All of them end by `until_s`.

    They affect only the initial sites, of which the first is the hub. For a site that joins later see `draw_join`.
    """
    kinds = [kind for kind in kinds or KINDS if kind != JOIN]
    if not kinds:
        return ()
    counts = {"crowd": 0, "wrong_date": 1, "cut:link": 2, "one_way": 2, "cut:half": len(sites) // 2}
    first_s = min(FIRST_S, until_s / 2)
    longest_s = max(SHORTEST_S, min(LONGEST_S, (until_s - first_s) / 2))
    found = []
    for kind in chance.sample(kinds, chance.randint(1, min(len(kinds), MAX_KINDS))):
        for _ in range(chance.randint(1, 2 + int(until_s / MORE_EACH_S))):
            count = counts.get(kind, chance.choice((1, 1, 1, 2)))
            for_s = SHORTEST_S * (longest_s / SHORTEST_S) ** chance.random()
            if kind in LASTING:
                for_s = longest_s * chance.uniform(1.0, 2.0)
            at_s = chance.uniform(first_s, max(first_s, until_s - for_s))
            chosen = sites[:1] if kind == "lose:hub" else chance.sample(sites, count)
            found.append(Fault(kind, at_s, for_s, tuple(sorted(chosen)), chance.random()))
    return tuple(sorted(found, key=lambda fault: fault.at_s))


def draw_join(chance: random.Random, site: str, until_s: float, kinds: Sequence[str] = ()) -> Fault | None:
    """Draw when a new site joins, or None. It always joins if `kinds` has `JOIN`, and never if it has only others."""
    joins = JOIN in kinds if kinds else chance.random() < JOINING
    return Fault(JOIN, chance.uniform(min(FIRST_S, until_s / 2), until_s), 0.0, (site,)) if joins else None
