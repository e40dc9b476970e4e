"""Samples the next token. The random number for token i depends only on (seed, i).

So whoever continues a request samples the same token from the same logits, and a stream can be resumed. The
number is the top 53 bits of BLAKE2b over the pair. It selects a token from the cumulative probabilities in token id
order, not sorted by likelihood: if two plans differ in the last bits of a logit, each boundary moves by as little,
whereas a sort would swap whole intervals between almost equally likely tokens.

The order of operations is that of transformers: penalties, biases, temperature, top-k, top-p, min-p. Top-k, min-p and a
low temperature leave few candidates, which are found without converting the other logits, and weighed in float64.
Otherwise all tokens are weighed in float32, the precision of their logits.
"""

from __future__ import annotations

import hashlib
import math
import struct
from collections import Counter, deque
from collections.abc import Sequence
from typing import Literal

import numpy as np

from mesh.errors import RequestError
from mesh.sampling import SamplingParams

#: Top-p estimates its cutoff from one weight in so many, without the highest few of those, which are a matter of luck.
_SAMPLE_STRIDE, _OUTLIERS = 31, 16
#: Values in a group of `_group_maxima`.
_GROUP = 64
#: How far below its bound, in temperatures, a search for candidates begins: logits that close may get equal weights.
_MARGIN = 1e-9
#: This temperature already gives weight to the highest logits alone, and no division by it overflows.
_MIN_TEMPERATURE = 1e-250
#: A million tokens of this weight together change a probability by less than float32 rounds it.
_NEGLIGIBLE = 1e-14
#: With candidates in more than this share of the groups, weighing all tokens is faster than picking those out.
_SPARSE = 1 / 8
#: Weights in a block of `_quantile`.
_BLOCK = 256
_FLOAT32_MAX = float(np.finfo(np.float32).max)


class TokenHistory:
    """The tokens of a request so far, for penalties. For `window` see `SamplingParams.penalty_window`."""

    def __init__(self, prompt: Sequence[int], generated: Sequence[int], window: int = -1) -> None:
        self._window = None if window < 0 else deque((*prompt, *generated), window)
        self._counts = Counter(generated if self._window is None else self._window)
        self._seen = {*self._counts, *(prompt if self._window is None else ())}

    def add(self, token: int) -> None:
        """Record a sampled token."""
        self._seen.add(token)
        self._counts[token] += 1
        if (window := self._window) is not None:
            if len(window) == window.maxlen:
                oldest = window[0] if window else token
                self._counts[oldest] -= 1
                if not self._counts[oldest]:
                    del self._counts[oldest]
                    self._seen.remove(oldest)
            window.append(token)

    def penalise(self, logits: np.ndarray, params: SamplingParams) -> None:
        """Apply the repetition, frequency and presence penalties in place to logits [vocab]."""
        if params.repetition_penalty != 1.0:
            seen = np.fromiter(self._seen, np.int64, len(self._seen))
            found = logits[seen]
            logits[seen] = np.where(found > 0, found / params.repetition_penalty, found * params.repetition_penalty)
        tokens = np.fromiter(self._counts, np.int64, len(self._counts))
        counts = np.fromiter(self._counts.values(), np.float64, len(self._counts))
        logits[tokens] -= params.frequency_penalty * counts + params.presence_penalty


def sample(logits: np.ndarray, params: SamplingParams, index: int = 0, history: TokenHistory | None = None) -> int:
    """Sample the token id at output index `index` of a request from logits [vocab].

    Greedy decoding takes the lowest id among the highest logits. `history` is needed for penalties. Raises RequestError
    if no logit is finite.
    """
    if history is not None or params.logit_bias:
        logits = logits.astype(np.result_type(logits, np.float32))
        if history is not None:
            history.penalise(logits, params)
        for token, bias in params.logit_bias.items():
            if token < logits.size:
                logits[token] += bias
    if params.temperature == 0 or params.top_k == 1:
        best = int(logits.argmax())
        if not math.isfinite(logits[best]):
            raise RequestError("the model gave no finite logits: its weights may be damaged")
        return best
    maxima = _group_maxima(logits)
    peak = float(np.maximum.reduce(maxima))
    if not math.isfinite(peak):
        raise RequestError("the model gave no finite logits: its weights may be damaged")
    tokens, weights = _candidates(logits, maxima, peak, params)
    if params.top_p < 1:
        tokens, weights = _nucleus(tokens, weights, params.top_p)
    if params.min_p:
        weights *= weights >= params.min_p  # the highest weight is 1
    place = _quantile(weights, uniform(params.seed, index))
    return place if tokens is None else int(tokens[place])


def _quantile(weights: np.ndarray, share: float, side: Literal["left", "right"] = "right") -> int:
    """Return the first index at which the running sum exceeds `share` of the total, or with "left" reaches it.

    `share` is below 1, so that weight is never zero. A running sum cannot be vectorised, so a long one is taken over
    the sums of blocks, and then within one block.
    """
    start = 0
    if weights.size > 4 * _BLOCK:
        whole = weights.size - weights.size % _BLOCK
        sums = np.einsum("ij->i", weights[:whole].reshape(-1, _BLOCK))  # twice as fast as `sum`
        walk = np.concatenate(([0.0], sums, [weights[whole:].sum()])).cumsum()
        target = share * walk[-1]
        block = int(walk[1:].searchsorted(target, side))
        share = min((target - walk[block]) / (walk[block + 1] - walk[block]), math.nextafter(1, 0))
        start = block * _BLOCK
        weights = weights[start : start + _BLOCK]
    walk = np.add.accumulate(weights, dtype=np.float64)
    return start + int(walk.searchsorted(share * walk[-1], side))


def _group_maxima(values: np.ndarray) -> np.ndarray:
    """Return the maxima of disjoint groups. Their k-th highest is at most that of `values`, and few more reach it.

    Group i has the values i, i + stride, and so on. Those that are left over are groups of one.
    """
    stride, left = divmod(values.size, _GROUP)
    maxima: np.ndarray = np.maximum.reduce(values[left:].reshape(_GROUP, stride))
    return np.concatenate((values[:left], maxima)) if left else maxima


def _candidates(
    logits: np.ndarray, maxima: np.ndarray, peak: float, params: SamplingParams
) -> tuple[np.ndarray | None, np.ndarray]:
    """Return ascending token ids that include all that can be sampled (None for all ids), and their weights after
    top-k.
    """
    top_k = params.top_k if params.top_k < logits.size else 0
    if top_k:
        bound = _kth_highest(maxima if top_k <= maxima.size else logits, top_k)
    else:
        least = max(_NEGLIGIBLE, params.min_p if params.top_p == 1 else 0.0)  # top-p needs the mass of all tokens
        bound = peak + params.temperature * math.log(least)
    floor = max(bound - _MARGIN * params.temperature, -_FLOAT32_MAX)
    if not top_k and np.count_nonzero(maxima >= floor) > _SPARSE * maxima.size:
        return None, _all_weights(logits, peak, params.temperature)
    (tokens,) = (logits >= floor).nonzero()
    weights = _weights(logits[tokens], peak, params.temperature)
    if 0 < top_k < weights.size:
        weights[weights < _kth_highest(weights, top_k)] = 0.0
    return tokens, weights


def _kth_highest(values: np.ndarray, k: int) -> float:
    values = values.copy()
    values.partition(-k)
    return float(values[-k])


def _weights(logits: np.ndarray, peak: float, temperature: float) -> np.ndarray:
    """Return float64 probabilities relative to the most likely token."""
    weights = logits.astype(np.float64)
    weights -= peak
    weights /= max(temperature, _MIN_TEMPERATURE)
    return np.exp(weights, out=weights)


def _all_weights(logits: np.ndarray, peak: float, temperature: float) -> np.ndarray:
    """As `_weights`, in float32 where the logits and the temperature fit that."""
    if logits.dtype != np.float32 or not 1 / _FLOAT32_MAX < temperature < _FLOAT32_MAX:
        return _weights(logits, peak, temperature)
    with np.errstate(over="ignore"):
        weights: np.ndarray = logits - peak
        if temperature != 1:
            weights *= 1 / temperature
    np.exp(weights, out=weights)
    return weights


def logprobs(logits: np.ndarray, token: int, count: int) -> list[list[float]]:
    """Return [token id, log probability] pairs from the raw logits: `token` first, then the `count` most probable
    tokens.
    """
    values = logits.astype(np.float64)
    values -= values.max()
    values -= np.log(np.exp(values).sum())
    count = min(count, values.size)
    best = np.argpartition(values, -count)[-count:] if count else np.array([], np.int64)
    ranked = [token, *best[np.argsort(-values[best], kind="stable")]]
    return [[int(each), float(values[each])] for each in ranked]


def uniform(seed: int, index: int) -> float:
    """Return a reproducible random number in [0, 1) with 53 bits, determined by `seed` (any integer) and `index`."""
    digest = hashlib.blake2b(struct.pack("<QQ", seed & (2**64 - 1), index & (2**64 - 1)), digest_size=8).digest()
    return float((int.from_bytes(digest, "little") >> 11) * 2.0**-53)


def _nucleus(tokens: np.ndarray | None, weights: np.ndarray, top_p: float) -> tuple[np.ndarray | None, np.ndarray]:
    """Narrow `_candidates` to the smallest set with `top_p` of the mass. Ties stay."""
    if tokens is None and weights.size > _SAMPLE_STRIDE * _OUTLIERS:
        # Only weights above the cutoff need sorting. A floor that turns out too high is not used.
        total, some = float(weights.sum()), np.sort(weights[::_SAMPLE_STRIDE])
        below = some[:-_OUTLIERS].cumsum().searchsorted((1 - top_p) * total / (2 * _SAMPLE_STRIDE))
        likely = np.flatnonzero(weights > some[below]) if 2 * below > some.size else np.empty(0, np.int64)
        target, mass = top_p * total, float(weights[likely].sum(dtype=np.float64))
        if mass > target:
            tokens, weights, top_p = likely, weights[likely], target / mass
    ordered = np.sort(weights)[::-1]
    weights *= weights >= ordered[_quantile(ordered, top_p, "left")]
    return tokens, weights
