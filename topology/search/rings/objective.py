"""Compares plans by their objective, and computes by how much a plan misses its limits.

| objective | optimises |
|---|---|
| `latency` | seconds a token, batch of one |
| `throughput` | tokens a second over many requests, with every stage busy |
| `first_token` | seconds until the first token of a prompt of 512 tokens |
| `cost` | price a token: price an hour of all devices and sites, over the tokens of an hour at that rate |
| `balanced` | the product of seconds a token and seconds between tokens at saturation: halving one is worth doubling the other |
| `fewest_sites` | sites, then seconds a token: the default |

The slowest stage or hop limits a rate, and so does Little's law if `concurrency` gives the number of requests: min(1 /
slowest, requests / token seconds). Among plans that cost nothing the latency decides. Ties go to fewer sites, fewer
stages, and finally to names, so the result is the same everywhere.
"""  # noqa: E501 - a table row cannot be broken

from __future__ import annotations

import math
from typing import Final

from topology.constraints import Constraints
from topology.search.rings.candidate import Candidate

#: By how much a token may take longer to make the stages more even, by objective. Each value is tried.
#: Calibration repeats to a few per cent, so smaller differences between devices are not worth lopsided stages.
SLACKS: Final[dict[str, tuple[float, ...]]] = {
    "latency": (0.0,),
    "fewest_sites": (0.05,),
    "throughput": (math.inf,),
    "first_token": (0.0, math.inf),
    "cost": (math.inf, 0.05),
    "balanced": (0.01, 0.1, 0.3, math.inf),
}
#: Further slacks to try if those of the objective miss a limit.
LIMITED_SLACKS: Final = (0.0, 0.01, 0.05, 0.1, 0.2, 0.4, 0.8, math.inf)

#: The score of a free plan for each second that a token takes. It is far below any real price of a token, so that the
#: ratio of two scores prefers a free plan to every priced one, and the faster of two free plans.
_FREE_PER_S: Final = 1e-18

Key = tuple[object, ...]


def sort_key(candidate: Candidate, objective: str) -> Key:
    """A sort key that puts the better plan first: by missed limits, then by the objective.

    Times are rounded to nanoseconds, so that floating-point noise does not decide.
    """
    token = _nano(candidate.token_s)
    sites = len(candidate.sites)
    rest = (len(candidate.fits), _nano(candidate.slowest_s), candidate.identity)
    missed = _nano(candidate.excess)
    if objective == "latency":
        return (missed, token, sites, *rest)
    if objective == "fewest_sites":
        return (missed, sites, token, *rest)
    if objective == "throughput":
        return (missed, _nano(1 / candidate.rate), sites, token, *rest)
    if objective == "first_token":
        return (missed, _nano(candidate.first_token_s), token, sites, *rest)
    if objective == "cost":
        return (missed, _nano(candidate.price_per_token * 1e6), token, sites, *rest)
    return (missed, _nano(math.log(candidate.token_s / candidate.rate)), sites, token, *rest)


def value(candidate: Candidate, objective: str) -> float:
    """A plan's score under `objective`, lower being better, for comparing two plans by ratio. Ignores the site
    count.
    """
    if objective == "throughput":
        return 1 / candidate.rate
    if objective == "first_token":
        return candidate.first_token_s
    if objective == "cost":
        return candidate.price_per_token or _FREE_PER_S * candidate.token_s
    if objective == "balanced":
        return math.sqrt(candidate.token_s / candidate.rate)
    return candidate.token_s


def excess(candidate: Candidate, constraints: Constraints) -> float:
    """How far a plan misses the user's limits: the sum of log(actual / allowed), and 0 if it meets them all.

    The minimum throughput is ignored if more replica rings may be added.
    """
    pairs = [
        (candidate.token_s * 1e3, constraints.max_token_latency_ms),
        (candidate.first_token_s * 1e3, constraints.max_first_token_ms),
        (candidate.price_per_hour, constraints.max_price_per_hour),
    ]
    total = math.fsum(math.log(took / limit) for took, limit in pairs if limit is not None and took > limit)
    minimum = constraints.min_tokens_per_s
    if minimum is not None and constraints.replicas in (None, 1) and candidate.rate < minimum:
        total += math.log(minimum / candidate.rate)
    return total


def _nano(figure: float) -> int:
    return round(figure * 1e9)
