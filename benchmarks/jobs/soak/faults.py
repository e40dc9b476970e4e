"""Draws the faults of a soak from a seed. Pure."""

from __future__ import annotations

import random
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

#: The ranges of how long a fault lasts, and of the calm after it.
LASTS_S: Final = (5.0, 20.0)
CALM_S: Final = (5.0, 15.0)


class FaultKind(StrEnum):
    """What a fault does to a site."""

    KILL_PEER = "kill peer"
    FREEZE_PEER = "freeze peer"
    DRAIN = "drain"
    KILL_WORKER = "kill worker"
    FREEZE_WORKER = "freeze worker"

    @property
    def stops_peer(self) -> bool:
        """Whether the site's peer answers no client while the fault lasts."""
        return self in (FaultKind.KILL_PEER, FaultKind.FREEZE_PEER)


class Aim(StrEnum):
    """The sites that a fault chooses from. Drawn among all sites, most faults would strike an idle one."""

    OWNER = "owner"
    STAGE = "stage"
    ANY = "any"


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault whose site is still open, because that depends on where the job is by then."""

    kind: FaultKind
    aim: Aim
    #: Chooses among the sites of the `aim`: at least 0, and below 1.
    pick: float
    lasts_s: float
    calm_s: float

    def site(self, *, owner: str, stages: Collection[str], sites: Collection[str]) -> str:
        """The site to strike, given the job's `owner` and the sites of its `stages`."""
        among = sorted({Aim.OWNER: [owner], Aim.STAGE: stages, Aim.ANY: sites}[self.aim] or sites)
        return among[int(self.pick * len(among))]


def draw(seed: int) -> Iterator[Fault]:
    """Endless faults. The kinds come in shuffled rounds, so that a short soak has them all."""
    chance = random.Random(seed)
    while True:
        for kind in chance.sample(list(FaultKind), len(FaultKind)):
            aim = chance.choice(list(Aim)) if kind.stops_peer else Aim.STAGE
            lasts_s, calm_s = (round(chance.uniform(*bounds), 1) for bounds in (LASTS_S, CALM_S))
            yield Fault(kind, aim, chance.random(), lasts_s, calm_s)
