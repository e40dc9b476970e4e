"""Robust, token-weighted averaging of the sites' updates, and detection of faulty sites. Pure.

Sums are taken in the order of the arguments. Sites take unequal numbers of steps, so norms are compared per token.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import median
from typing import Final, NamedTuple

import numpy as np

from mesh.training.arithmetic.codes import Vector

#: Stands for the gradient of a parameter that a step did not use. A sum is -0 only if all its terms are.
NO_GRADIENT: Final = -0.0
#: An update is clipped to this multiple of the median norm per token.
MOST_LENGTHS: Final = 10.0
#: A site is reported as an outlier if more than this fraction of its coordinates is trimmed.
OUTSIDE: Final = 0.95


class AggregationWeights(NamedTuple):
    """The weight of each site's update in a round's mean."""

    weights: tuple[float, ...]
    #: The reason for each update that was oversized or dropped, by the site's index.
    blamed: dict[int, str]
    #: The round's median norm per token.
    usual: float


def judge(
    tokens: Sequence[int], lengths: Sequence[float], usual: float = 0.0, *, clips: bool = True
) -> AggregationWeights:
    """Weight the sites' updates by their tokens, clipping oversized updates and dropping non-finite ones.

    `lengths` are the updates' 2-norms. `usual` is the previous median norm per token, or 0 if unknown. It counts as one
    more site in the median, because two sites alone cannot show which of them is wrong. Without `clips`, an oversized
    update is only blamed.
    """
    rates = [length / max(1, count) for length, count in zip(lengths, tokens, strict=True)]
    sound = [rate for rate in rates if math.isfinite(rate)]
    known = [*sound, usual] if usual else sound
    most = MOST_LENGTHS * median(known) if known else 0.0
    total = sum(count for count, rate in zip(tokens, rates, strict=True) if math.isfinite(rate))
    weights, blamed = [], {}
    for place, (count, rate) in enumerate(zip(tokens, rates, strict=True)):
        if not math.isfinite(rate):
            blamed[place] = "sent numbers that are not finite"
            weights.append(0.0)
            continue
        share = count / max(1, total)
        if rate > most > 0:
            blamed[place] = f"sent a change {rate / most * MOST_LENGTHS:.0f} times as long as usual"
            share *= most / rate if clips else 1.0
        weights.append(share)
    counted = [min(rate, most) for rate in sound]
    return AggregationWeights(tuple(weights), blamed, median(counted) if counted else usual)


def length(values: Vector) -> float:
    """Return the squared 2-norm of a slice of a model update. Summed over all slices, it gives the update's."""
    with np.errstate(over="ignore", invalid="ignore"):
        return float(np.dot(values, values)) if values.size else 0.0


def weighted_mean(changes: Sequence[Vector], weights: Sequence[float]) -> Vector:
    """Return the sum of the sites' model updates, each multiplied by its weight."""
    mean = np.full_like(changes[0], NO_GRADIENT)
    for change, weight in zip(changes, weights, strict=True):
        if weight:  # skip dropped sites, since 0 * NaN is NaN
            mean += change * np.float32(weight)
    return mean


def trimmed_mean(
    changes: Sequence[Vector], tokens: Sequence[int], weights: Sequence[float], trim: int
) -> tuple[Vector, list[int]]:
    """Average the updates without the `trim` highest and lowest values of each coordinate (Yin et al., 2018).

    Returns the mean, and how often each site was trimmed. Updates are compared per token, or the site with the most
    steps would always be trimmed. With too few sites this is the weighted mean. See arXiv:1803.01498.
    """
    there = [place for place, weight in enumerate(weights) if weight]
    outside = [0] * len(changes)
    if len(there) <= 2 * trim or not trim:
        return weighted_mean(changes, weights), outside
    counts = np.array([tokens[place] for place in there], np.float32)
    # Each site's clipping factor: its weight divided by its share of all tokens.
    kept = np.array([weights[place] for place in there], np.float32) / (counts / counts.sum())
    rates = np.stack([changes[place] for place in there]) * (kept / counts)[:, None]
    order = np.argsort(rates, axis=0, kind="stable")
    middle = order[trim:-trim]
    inner = np.take_along_axis(rates, middle, axis=0)
    mean = (inner * counts[middle]).sum(axis=0) / counts[middle].sum(axis=0)
    cut = np.concatenate([order[:trim], order[-trim:]])
    for index, place in enumerate(there):
        outside[place] = int((cut == index).sum())
    return (mean * np.float32((counts**2).sum() / counts.sum())).astype(np.float32), outside


def outsiders(outside: Sequence[int], size: int) -> dict[int, str]:
    """Find the sites whose updates the trimmed mean discarded in nearly all of the `size` coordinates.

    Returns a message for each such outlier, keyed by the site's index.
    """
    return {
        place: f"is outside all others in {count / size:.0%} of the model"
        for place, count in enumerate(outside)
        if size and count > OUTSIDE * size
    }
