"""When a site gives a ring's workers to a caller that begins an epoch, without having been asked by `Inherit`. Pure.

The *holder* is the site that the workers obey. The caller has to own the job according to gossip. Any valid claim will
do for parked workers, because the caller could evict them anyway, and while gossip misses the owner, whose better claim
may be all that is left of it. The first row that applies decides:

| if | the caller gets the workers |
|---|---|
| the holder still listens, is alive, and has not given the job up | no |
| the caller has other workers of the ring here | no |
| the workers have never obeyed the caller | yes |
| they are parked, or the holder has given the job up or is dead | yes |
| otherwise | no: gossip may not know yet that a successor needs them |
"""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple


class Acquaintance(Enum):
    """What a site has under the caller's name: `NONE` of the ring's workers, `THESE`, or `OTHERS`."""

    NONE = auto()
    THESE = auto()
    OTHERS = auto()


class HandOverFacts(NamedTuple):
    """What a site knows of some workers of a ring, their holder and the caller."""

    acquaintance: Acquaintance
    is_owner: bool
    has_claim: bool
    is_parked: bool = False
    #: Whether gossip suspects or has lost the site with the best claim.
    owner_is_missed: bool = False
    #: The subscription of a machine that has vanished stays open for many seconds.
    holder_listens: bool = False
    #: Whether the holder is the caller, or gossip counts it as alive.
    holder_lives: bool = True
    has_given_up: bool = False

    @property
    def is_abandoned(self) -> bool:
        """Whether the holder has no more use for the workers."""
        return self.has_given_up or not self.holder_lives


def hands_over(facts: HandOverFacts) -> bool:
    """Whether the caller gets the workers."""
    is_entitled = facts.is_owner or (facts.has_claim and (facts.is_parked or facts.owner_is_missed))
    if not is_entitled or (facts.holder_listens and not facts.is_abandoned):
        return False
    if facts.acquaintance is Acquaintance.THESE:
        return facts.is_parked or facts.is_abandoned
    return facts.acquaintance is Acquaintance.NONE
