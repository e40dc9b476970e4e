"""When a simulated drill skips time, so that a fault at noon does not cost twelve hours of tokens. Pure.

A mesh is *quiet* if all jobs answer, no fault has begun or ended and no job has changed for `SETTLED_S`, and requests
neither fail nor queue up. If a fault goes on or a job has moved, that takes `MOVED_SETTLED_S`, because the peers'
longest timers, such as those that bar a slow device or a broken link, last ten minutes.

The timeline of a quiet mesh jumps ahead by whole *periods*, and the requests of one period stand for those of each
skipped period. The jump ends at least a period before the next fault, so that the fault meets real requests. Weights
travel on during a jump. It is then a single period, so that the next transfer begins at most a period late.

With conversations, a period has each of their turns equally often, so that the jump changes neither the share of first
turns nor the turn that a fault meets. Agents that are streams keep a pace of their own, so no time is skipped beside a
second load of them, or beside a load with a rate.

For example, with two requests a minute and a fault at 12:00:00, the timeline jumps from 5:00 to 11:58:00, and the two
requests of the fifth minute count 714 times each. The peers' own clocks do not jump.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from statistics import fmean
from typing import Final, NamedTuple

from simulations.rehearsal.observations import ObservedRequest
from topology.scenario import ScenarioLoad

SETTLED_S: Final = 300.0
MOVED_SETTLED_S: Final = 660.0
MIN_PERIOD_S: Final = 60.0
#: A queue grows if the mean wait for a first token rises by more than this from one period to the next.
_GROWTH_S: Final = 0.1
#: Keeps the edge of a period off the moments at which requests begin.
_EDGE_S: Final = 1e-3


class QuietPeriod(NamedTuple):
    """The `requests` that began in a period of so many `seconds`. None of them has lasted longer than that."""

    seconds: float
    requests: Sequence[ObservedRequest]


def quiet_period(
    requests: Sequence[ObservedRequest], loads: Sequence[ScenarioLoad], *, since_s: float, now_s: float
) -> QuietPeriod | None:
    """The latest period whose requests have all ended, if it is like the one before; otherwise None.

    Nothing has changed since `since_s`, and no time was skipped.
    """
    recent = [request for request in requests if request.ended_s is None or request.began_s >= since_s]
    longest_s = max(((request.ended_s or now_s) - request.began_s for request in recent), default=0.0)
    if (interval_s := _interval_s(recent, loads)) is None:
        return None
    period_s = interval_s * math.ceil(max(MIN_PERIOD_S, longest_s) / interval_s)
    end_s = min((request.began_s for request in recent if request.ended_s is None), default=now_s) - _EDGE_S
    earlier = [request for request in recent if end_s - 2 * period_s <= request.began_s < end_s - period_s]
    later = [request for request in recent if end_s - period_s <= request.began_s < end_s]
    if end_s - 2 * period_s < since_s or not (earlier and later) or any(each.error for each in (*earlier, *later)):
        return None
    for number, load in enumerate(loads):
        counts = Counter(request.prompt_tokens for request in later if request.load == number)
        if load.turns > 1 and (len(counts) < load.turns or len(set(counts.values())) > 1):
            return None
    return QuietPeriod(period_s, later) if _mean_wait_s(later) <= _mean_wait_s(earlier) + _GROWTH_S else None


def _interval_s(requests: Sequence[ObservedRequest], loads: Sequence[ScenarioLoad]) -> float | None:
    """The time after which the loads repeat themselves; None if that is not known."""
    intervals_s = [1 / load.requests_per_s for load in loads if load.requests_per_s]
    agents = [number for number, load in enumerate(loads) if load.streams and load.turns > 1]
    if not agents:
        return max(intervals_s, default=1.0)
    firsts_s = [each.began_s for each in requests if each.load == agents[0] and not each.repeated_tokens]
    streams = loads[agents[0]].streams
    if intervals_s or len(agents) > 1 or len(firsts_s) <= 2 * streams:
        return None
    return firsts_s[-1] - firsts_s[-1 - streams] or None


def _mean_wait_s(requests: Sequence[ObservedRequest]) -> float:
    return fmean(request.tokens_s[0] - request.began_s for request in requests)
