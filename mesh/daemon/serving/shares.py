"""Which of a job's rings would answer a request soonest. Pure.

A ring's time has three parts: the trip to the ring and back, the prefill and the decoding of a request that runs alone,
and the wait for its other requests, which share its throughput. The plan predicts the last two. A slow device or link
multiplies them by its slowdown. A ring whose tokens take clearly longer than another's counts as that much slower,
whatever the cause. Such a measurement expires after ten minutes without requests, so that the ring gets another chance.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from mesh.daemon.serving.pace import Pace

#: Texts and their drafts make the paces of equal rings differ by less than this factor.
_CLEAR_LAG: Final = 1.5
#: A cached prefix draws a request to a slowed ring if it is this long, and the ring has slowed less than this.
_LONG_PREFIX_TOKENS: Final = 1024
_AVOIDED_SLOWDOWN: Final = 2.5
#: A trip that is longer by less than this never keeps a request from its prefix.
_NEAR_S: Final = 0.1


class RingFigures(NamedTuple):
    """One ring that serves."""

    #: Predicted: the seconds of a stream's token and of a prompt's token, and the tokens/s of all streams together.
    token_s: float
    prefill_token_s: float
    tokens_per_s: float
    #: The seconds that the way to the ring and back adds to a request.
    trip_s: float = 0.0
    #: Its requests, with those that wait for room.
    load: int = 0
    #: The slowdown of its devices or links, and its present pace if it has one.
    slowdown: float = 1.0
    pace: Pace | None = None


def slowness(ring: RingFigures, rings: Sequence[RingFigures]) -> float:
    """How many times as long as predicted one of a job's `rings` takes."""
    factor = ring.slowdown
    for other in rings:
        if ring.pace and other.pace and (lag := ring.pace.lag_behind(other.pace)) >= _CLEAR_LAG:
            factor = max(factor, lag * other.token_s * other.slowdown / max(ring.token_s, 1e-9))
    return factor


def answer_s(ring: RingFigures, rings: Sequence[RingFigures], *, prompt_tokens: int, answer_tokens: int) -> float:
    """The seconds in which one of a job's `rings` would answer a request that it has not cached."""
    prefill_s = prompt_tokens * ring.prefill_token_s
    each_other_s = prefill_s + answer_tokens / max(ring.tokens_per_s, 1e-9)
    return ring.trip_s + slowness(ring, rings) * (prefill_s + answer_tokens * ring.token_s + ring.load * each_other_s)


def may_draw(ring: RingFigures, soonest: RingFigures, saved_tokens: int) -> bool:
    """Whether a near caller or a cached prefix may draw a request from the `soonest` ring to another `ring`.

    `saved_tokens` are the further tokens that this ring has cached.
    """
    slowdown = ring.slowdown / soonest.slowdown
    is_fast_enough = slowdown <= 1 or (slowdown < _AVOIDED_SLOWDOWN and saved_tokens >= _LONG_PREFIX_TOKENS)
    return is_fast_enough and ring.trip_s - soonest.trip_s <= _NEAR_S + max(0, saved_tokens) * soonest.prefill_token_s
