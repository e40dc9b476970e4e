"""Samples the next token. The random number for token i depends only on (seed, i).

So any stage, standby or replacement that continues a request samples the same token, and a stream can be resumed. The
number is the top 53 bits of BLAKE2b over the pair. It selects a token from the cumulative probabilities in token id
order, not sorted by likelihood: if two plans differ in the last bits of a logit, each boundary moves by as little,
whereas a sort would swap whole intervals between almost equally likely tokens.

The order of operations is that of transformers: penalties, biases, temperature, top-k, top-p, min-p. Everything is
computed in float64, but only for the candidates: top-k and min-p leave few, which are found without converting the
other logits.
"""

from __future__ import annotations

import hashlib
import math
import struct
from collections import Counter, deque
from collections.abc import Sequence

import numpy as np

from mesh.errors import RequestError
from mesh.sampling import SamplingParams

#: Candidates that are sorted first when looking for the top-p set; nearly always it lies among them.
_LIKELY = 1024
#: Values in a group of `_Sieve`.
_SIEVE = 64
#: How far below its bound a search for candidates begins, so that rounding loses none.
_MARGIN = 0.01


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
        """Apply the repetition, frequency and presence penalties in place to float64 logits [vocab]."""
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
        logits = logits.astype(np.float64)
        if history is not None:
            history.penalise(logits, params)
        for token, bias in params.logit_bias.items():
            if token < logits.size:
                logits[token] += bias
    if params.temperature == 0 or params.top_k == 1:
        best = int(logits.argmax())
        if not np.isfinite(logits[best]):
            raise RequestError("the model gave no finite logits: its weights may be damaged")
        return best
    sieve = _Sieve(logits)
    peak = float(sieve.maxima.max())
    if not math.isfinite(peak):
        raise RequestError("the model gave no finite logits: its weights may be damaged")
    tokens, weights = _candidates(sieve, peak, params)
    if params.top_p < 1:
        kept = np.flatnonzero(weights >= _smallest_kept(weights, params.top_p))
        tokens, weights = kept if tokens is None else tokens[kept], weights[kept]
    if params.min_p:
        weights[weights < params.min_p] = 0.0  # the highest weight is 1
    walk = np.cumsum(weights, out=weights)
    # A number below 1 times the total rounds to less than the total, so the chosen token has a nonzero weight.
    place = int(np.searchsorted(walk, uniform(params.seed, index) * walk[-1], side="right"))
    return place if tokens is None else int(tokens[place])


class _Sieve:
    """Finds the highest of many values with one pass over them, by the maxima of disjoint groups."""

    def __init__(self, values: np.ndarray) -> None:
        self.values = values
        #: Group i has the values i, i + stride, and so on. Those that are left over are groups of one.
        self._stride = values.size // _SIEVE
        whole = self._stride * _SIEVE
        self.maxima = np.concatenate((values[:whole].reshape(_SIEVE, self._stride).max(0), values[whole:]))

    def at_most_kth(self, k: int) -> float:
        """Return a lower bound on the k-th highest value that few other values reach."""
        return float(np.partition(self.maxima if k <= self.maxima.size else self.values, -k)[-k])

    def above(self, floor: np.floating) -> np.ndarray:
        """The indices of the values above `floor`, in order."""
        groups = np.flatnonzero(self.maxima[: self._stride] > floor)
        grouped = (np.arange(_SIEVE)[:, None] * self._stride + groups).ravel()
        indices = np.concatenate((grouped, np.arange(self._stride * _SIEVE, self.values.size)))
        found: np.ndarray = indices[self.values[indices] > floor]
        return found


def _candidates(sieve: _Sieve, peak: float, params: SamplingParams) -> tuple[np.ndarray | None, np.ndarray]:
    """Return ascending token ids that include all that can be sampled (None for all ids), and their weights after
    top-k.
    """
    logits = sieve.values
    top_k = params.top_k if params.top_k < logits.size else 0
    if top_k:
        bound = sieve.at_most_kth(top_k)
    elif params.min_p and params.top_p == 1:  # top-p needs the mass of all tokens
        bound = peak + params.temperature * math.log(params.min_p)
    else:
        return None, _weights(logits, peak, params.temperature)
    # The second try is for a temperature so high that logits below the bound tie with those above.
    for floor in (bound - _MARGIN, -math.inf):
        with np.errstate(over="ignore"):
            rounded = np.array([floor]).astype(logits.dtype)
        tokens = sieve.above(rounded[0])
        weights = _weights(logits[tokens], peak, params.temperature)
        least = params.min_p if not top_k else np.partition(weights, -top_k)[-top_k] if weights.size >= top_k else 0.0
        left_out = _weights(rounded, peak, params.temperature)[0]
        if left_out < least or not left_out:
            break
    weights[weights < least] = 0.0
    return tokens, weights


def _weights(logits: np.ndarray, peak: float, temperature: float) -> np.ndarray:
    """Return float64 probabilities relative to the most likely token."""
    weights = logits.astype(np.float64)
    weights -= peak
    with np.errstate(over="ignore"):  # a tiny temperature sends all but the best to minus infinity, as it should
        weights /= temperature
    return np.exp(weights, out=weights)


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


def _smallest_kept(weights: np.ndarray, top_p: float) -> float:
    """Return the top-p cutoff: the lowest weight in the smallest set of tokens with `top_p` of the mass. Ties stay."""
    target = top_p * weights.sum()
    if weights.size > _LIKELY:
        likely = np.sort(weights[weights >= _Sieve(weights).at_most_kth(_LIKELY)])[::-1]
        mass = np.cumsum(likely)
        if mass[-1] >= target:
            return float(likely[np.searchsorted(mass, target)])
    ordered = np.sort(weights)[::-1]
    mass = np.cumsum(ordered)
    return float(ordered[min(np.searchsorted(mass, target), ordered.size - 1)])
