"""How many layers each stage gets: the least total time that memory allows, then the most even split with that time."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache
from operator import mul

#: A stage's seconds for each layer, its other seconds, and the most layers that it holds.
_Stage = tuple[float, float, int]


def balance(
    layer_s: Sequence[float], extra_s: Sequence[float], capacity: Sequence[int], layers: int, *, slack: float = 0.0
) -> list[int] | None:
    """The number of layers by stage, each from 1 to its capacity, summing to `layers`; None if impossible.

    A stage takes n * layer_s + extra_s seconds. Latency is the sum over the stages, which is minimal if the fastest
    stage is filled first. Throughput is bound by the slowest stage. So among the splits whose latency is within `slack`
    (a fraction) of the minimum, the one that minimises the slowest stage is chosen, and equally fast stages get equal
    shares. An infinite slack optimises throughput alone.
    """
    if not layer_s or len(layer_s) > layers or min(capacity) < 1 or sum(capacity) < layers:
        return None
    most = layers - len(layer_s) + 1  # every other stage has one at least
    stages = tuple(zip(layer_s, extra_s, [min(maximum, most) for maximum in capacity], strict=True))
    return list(_balanced(stages, layers, slack))


@lru_cache(maxsize=4096)  # a search meets rings of like devices again and again
def _balanced(stages: tuple[_Stage, ...], layers: int, slack: float) -> list[int]:
    """`balance` for stages that can hold the layers."""
    layer_s = [stage[0] for stage in stages]
    fastest_first = sorted(range(len(stages)), key=layer_s.__getitem__)
    kinds = set(stages)

    def fill(limit_s: float) -> list[int] | None:
        by_kind = {stage: _maximum(limit_s, *stage) for stage in kinds}
        maximum = [by_kind[stage] for stage in stages]
        if min(maximum) < 1 or sum(maximum) < layers:
            return None
        counts = [1] * len(maximum)
        left = layers - len(maximum)
        for index in fastest_first:
            taken = min(maximum[index] - 1, left)
            counts[index] += taken
            left -= taken
        return counts

    def total_s(counts: list[int]) -> float:
        return math.fsum(map(mul, counts, layer_s, strict=True))

    best = fill(math.inf)
    assert best is not None, "the stages can hold the layers"
    allowed_s = total_s(best) * (1 + slack) * (1 + 1e-9)
    limits = sorted({extra_s + n * each_s for each_s, extra_s, capacity in kinds for n in range(1, capacity + 1)})
    low, high = 0, len(limits) - 1
    while low < high:  # a looser limit never makes the total worse, so bisection finds the tightest that will do
        middle = (low + high) // 2
        counts = fill(limits[middle])
        if counts is not None and total_s(counts) <= allowed_s:
            high = middle
        else:
            low = middle + 1
    tight = fill(limits[low])
    return tight if tight is not None and total_s(tight) <= allowed_s else best


def _maximum(limit_s: float, layer_s: float, extra_s: float, capacity: int) -> int:
    if math.isinf(limit_s):
        return capacity
    return min(capacity, math.floor((limit_s - extra_s) / layer_s * (1 + 1e-12) + 1e-9))
