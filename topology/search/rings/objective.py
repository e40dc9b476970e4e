"""What a better plan is. First plans, recoveries, moves and sets of replicas are all ranked here. Pure.

Terms
-----

A *typical request* has the lengths and the cached tokens of a job's recent requests, or of a file's load, and enters
where those do (`topology.typical_request`). Its *time* is the sum of its *trip* to the ring and back, its prefill, and
its decoding.

A plan's *goal* is the job's objective, or the default if the job names none. Each goal has a *figure*:

| goal | figure |
|---|---|
| the default | the time of a typical request |
| `fewest_sites` | the time of a token |
| `latency` | the time of a token |
| `first_token` | the trip, plus the prefill of a typical request |
| `throughput` | the time between tokens when the ring has as many streams as its KV caches hold |
| `balanced` | the geometric mean of the figures of `latency` and `throughput` |
| `cost` | the price of a token at that throughput; among free plans, the time of a typical request |

Two figures are *equal* if they differ by less than the noise of calibration, which is 5 %. Sites are *close* if every
two of them were measured to be less than 2 ms apart.

Rules
-----

1. A plan that meets the job's limits, such as `max_token_latency_ms`, beats every plan that misses one.
2. The default and `fewest_sites` take as few sites as fit. Every further site is one more that can fail, and that can
   reconstruct prompts from hidden states.
3. The default takes more sites if that saves a fifth of the time of a typical request, costs no more, and all those
   sites are close. Sleeping sites are woken only to make a model fit (`mesh.daemon.jobs.sleepers`), never for this.
4. Of the remaining plans, the one with the least figure wins.
5. Among plans with equal figures the cheaper wins, then the one with the shorter trip, and then the one with fewer
   devices. Names come last, so that every peer makes the same plan.
6. `latency` never takes a plan whose typical request is slower than that of the default's plan. Shards can decode
   faster than whole layers and yet prefill five times as long. But if the default's further sites make tokens
   slower, the plan on fewer sites sets that limit, unless its request takes twice as long. Tokens that are slower only
   within noise do not count, once the job's requests are known.
7. A plan takes a device's reserve, or quantises its KV caches, only to fit, to keep layers off a CPU, or to be twice as
   good as on a slow device or with shards across a slow link. It keeps experts in host memory if that gains a tenth
   (`topology.means`). So much must short KV caches gain, if whole ones fit (`topology.search.short_caches`).
8. A running job keeps its weights in place unless another plan is clearly better (`topology.replan.keep`). But an idle
   job leaves rented devices for free ones that are as good, unless it has `rebalance=false`.
9. A ring's prefiller counts as a further site, and has to gain what rules 3 and 4 ask of one (`topology.prefillers`).

Example
-------

A Strix Halo holds a 70B model alone, and answers a typical request in 29 s. Two PCs on its switch hold the model
together, and answer in 5 s. That saves more than a fifth, so the default takes the PCs (rule 3). If the PCs are in
two cities, the default takes the Halo (rule 2), and its reasons name the faster plan and `objective=latency`.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Final, Protocol

from topology.constraints import Constraints

#: The goal of a job without an objective. Its plans say "fewest_sites" too.
DEFAULT: Final = "default"
#: The goals of rule 2.
FEW_SITES: Final = (DEFAULT, "fewest_sites")
#: The goals whose figures count batches.
RATES: Final = ("throughput", "balanced", "cost")

#: Rule 5.
NOISE: Final = 0.05
#: Rule 3. Trips that differ by less than `CLOSE_RTT_S` and noise are equal too.
WIDER_GAIN: Final = 1 / (1 - 1 / 5)
CLOSE_RTT_S: Final = 2e-3
#: Rule 6.
SLOWER_TOKENS_GAIN: Final = 2.0
#: Rule 7.
TIGHT_GAIN: Final = 2.0
OFFLOAD_GAIN: Final = 1.1
SHORT_CACHES_GAIN: Final = 1.1
#: The figure of a free plan for each second that a request takes. It is far below any real price of a token, so that
#: the ratio of two figures prefers a free plan to every priced one, and the faster of two free plans.
_FREE_PER_S: Final = 1e-21
#: Prices that differ by less than this share differ only by rounding.
_ROUNDING: Final = 1e-9

Key = tuple[object, ...]


class Figures(Protocol):
    """What the figure of every goal is made of. Times are seconds."""

    @property
    def token_s(self) -> float: ...
    @property
    def prompt_s(self) -> float: ...
    @property
    def trip_s(self) -> float: ...
    @property
    def request_s(self) -> float: ...
    @property
    def rate(self) -> float: ...
    @property
    def price_per_hour(self) -> float: ...


class Ranked(Figures, Protocol):
    """The figures of a ring (`topology.search.rings.candidate.Candidate`), or of a set of rings."""

    @property
    def first_token_s(self) -> float: ...
    @property
    def sites(self) -> frozenset[str]: ...
    @property
    def is_close(self) -> bool: ...
    @property
    def devices(self) -> int: ...
    @property
    def excess(self) -> float: ...
    @property
    def identity(self) -> Key: ...


def goal_of(constraints: Constraints) -> str:
    """The goal of a job with these constraints."""
    is_default = constraints.objective is None and constraints.effective_objective == "fewest_sites"
    return DEFAULT if is_default else constraints.effective_objective


def value(plan: Figures, goal: str) -> float:
    """A plan's figure. Lower is better, and two figures compare by their ratio."""
    if goal == DEFAULT:
        return plan.request_s
    if goal == "first_token":
        return plan.trip_s + plan.prompt_s
    if goal == "throughput":
        return 1 / plan.rate
    if goal == "balanced":
        return math.sqrt(plan.token_s / plan.rate)
    if goal == "cost":
        return plan.price_per_hour / 3600 / plan.rate if plan.price_per_hour else _FREE_PER_S * plan.request_s
    return plan.token_s


def excess(plan: Ranked, constraints: Constraints) -> float:
    """Rule 1: how far a plan misses the job's limits, as the sum of log(actual / allowed). 0 if it meets them all.

    The minimum throughput does not count if further rings may be added.
    """
    limited = [
        (plan.token_s * 1e3, constraints.max_token_latency_ms),
        (plan.first_token_s * 1e3, constraints.max_first_token_ms),
        (plan.price_per_hour, constraints.max_price_per_hour),
    ]
    total = math.fsum(math.log(actual / limit) for actual, limit in limited if limit is not None and actual > limit)
    minimum = constraints.min_tokens_per_s
    if minimum is not None and constraints.replicas in (None, 1) and plan.rate < minimum:
        total += math.log(minimum / plan.rate)
    return total


def sort_key(plan: Ranked, goal: str) -> Key:
    """Rules 1, 2 and 4 as a strict order, the better plan first. A search climbs by it, and ends with `best_of`.

    Rules 3 and 5 are no order: they depend on which other plans there are.
    """
    sites = len(plan.sites)
    return (
        _rounded(plan.excess),
        sites if goal in FEW_SITES else 0,
        _rounded(math.log(value(plan, goal))),
        _rounded(plan.price_per_hour),
        _rounded(plan.trip_s),
        plan.devices,
        sites,
        _rounded(plan.request_s),
        plan.identity,
    )


def best_of[P: Ranked](plans: Iterable[P], goal: str) -> P | None:
    """Rules 1 to 5: the best of these plans, in whatever order they come. None if there are none."""
    ordered = sorted(plans, key=lambda plan: sort_key(plan, goal))
    if not ordered or ordered[0].excess:
        return ordered[0] if ordered else None
    allowed = [plan for plan in ordered if not plan.excess]
    if goal not in FEW_SITES:
        return _best_of_equals(allowed, goal)
    fewest = len(allowed[0].sites)
    best = _best_of_equals([plan for plan in allowed if len(plan.sites) == fewest], goal)
    for count in sorted({len(plan.sites) for plan in allowed} - {fewest}) if goal == DEFAULT else ():
        if wider := [plan for plan in allowed if len(plan.sites) == count and is_worth_more_sites(plan, best)]:
            best = _best_of_equals(wider, goal)
    return best


def is_worth_more_sites(wider: Ranked, plan: Ranked) -> bool:
    """Rule 3: whether the default leaves a plan for one with more sites."""
    return wider.is_close and not is_dearer(wider, plan) and WIDER_GAIN * wider.request_s <= plan.request_s


def may_take_sites(new: Ranked, old: Ranked, goal: str) -> bool:
    """Rules 2 and 3: whether the number of its sites lets a `new` plan replace an `old` one."""
    has_more_sites = goal in FEW_SITES and len(new.sites) > len(old.sites)
    return not has_more_sites or (goal == DEFAULT and is_worth_more_sites(new, old))


def is_dearer(plan: Ranked, other: Ranked) -> bool:
    """Whether a plan costs more an hour than another."""
    return plan.price_per_hour > other.price_per_hour * (1 + _ROUNDING)


def _best_of_equals[P: Ranked](ordered: Sequence[P], goal: str) -> P:
    """Rules 4 and 5, for plans that are `ordered` by their figures."""
    equal = [plan for plan in ordered if is_within_noise(value(plan, goal), value(ordered[0], goal))]
    cheapest = min(equal, key=lambda plan: plan.price_per_hour)
    equal = [plan for plan in equal if not is_dearer(plan, cheapest)]
    nearest_s = min(plan.trip_s for plan in equal)
    equal = [plan for plan in equal if is_within_noise(plan.trip_s, nearest_s + CLOSE_RTT_S)]
    return min(equal, key=lambda plan: plan.devices)


def is_within_noise(figure: float, least: float) -> bool:
    """Whether a figure is no worse than `least`, or equal to it."""
    return figure <= least * (1 + NOISE)


def is_as_good(free: Ranked, rented: Ranked, goal: str, *, figures: tuple[float, float]) -> bool:
    """Rule 8: whether a free plan is as good as a rented one. `figures` are theirs under the job's usual streams."""
    return goal == "cost" or (may_take_sites(free, rented, goal) and is_within_noise(*figures))


def _rounded(figure: float) -> int:
    """A figure in billionths, so that floating-point errors decide nothing."""
    return round(figure * 1e9)
