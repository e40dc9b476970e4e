"""How a job's requests are shared among its rings, by their measured speed. Pure.

A ring's *weight* starts as its planned share. A slow device or link divides it by its slowdown. A ring whose tokens
take clearly longer than another's weighs that much less than the other, whatever the cause. Such a measurement expires
after ten minutes without requests, so that the ring gets another chance.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from mesh.daemon.owner.requests.pace import Pace

#: Texts and their drafts make the paces of equal rings differ by less than this factor.
_CLEAR_LAG: Final = 1.5
#: A cached prefix draws a request to a slowed ring if it is this long, and the ring has slowed less than this.
_LONG_PREFIX_TOKENS: Final = 1024
_AVOIDED_SLOWDOWN: Final = 2.5


class RingFigures(NamedTuple):
    """A ring's planned share, the slowdown of its devices or links, and its present pace if it has one."""

    share: float
    slowdown: float
    pace: Pace | None


def weight(ring: RingFigures, rings: Sequence[RingFigures]) -> float:
    """The weight of one of a job's `rings`. Live requests are kept in proportion to the weights."""
    least = ring.share / ring.slowdown
    for other in rings:
        if ring.pace and other.pace and (lag := ring.pace.lag_behind(other.pace)) >= _CLEAR_LAG:
            least = min(least, other.share / other.slowdown / lag)
    return max(least, 1e-9)


def may_draw(slowdown: float, saved_tokens: int) -> bool:
    """Whether a near caller or a cached prefix may draw a request away from the ring that is next by weight.

    Both figures compare the drawing ring with that one: its slowdown, and the further tokens that it has cached.
    """
    return slowdown <= 1 or (slowdown < _AVOIDED_SLOWDOWN and saved_tokens >= _LONG_PREFIX_TOKENS)
