"""The figures of a drill, computed from its observations. Pure.

A *pause* is a time in which a user waits for a token that is due. That is any gap between two tokens of an answer, and
any time in which a load with open requests gets no token at all, whatever other loads get. A prompt's prefill is no
pause: a first token is due only after the shortest time that any prompt of its length took at its job.

A conversation's later turn is due as soon as one that finds its prefix cached. So computing a lost prefix again is a
pause, also while the load's other conversations get tokens.

The *rate* is the median of the answers' tokens/s, without their first tokens.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, pairwise
from typing import NamedTuple

from mesh.protocol.job_states import ENDED
from simulations.rehearsal.observations import Observations, ObservedJob, ObservedRequest
from topology.plan import Plan
from topology.scenario import Metric
from topology.snapshot import Snapshot


class TokenPause(NamedTuple):
    """A pause of the job named `job`, for the scenario's load with the index `load`."""

    job: str
    load: int
    began_s: float
    ended_s: float

    @property
    def seconds(self) -> float:
        """The pause's length."""
        return self.ended_s - self.began_s


def pauses(seen: Observations) -> Iterator[TokenPause]:
    """Yield all pauses of a run, however short, in no order."""
    by_load: dict[tuple[str, int], list[ObservedRequest]] = defaultdict(list)
    prefill_s: dict[tuple[str, int], float] = {}
    for request in seen.requests:
        by_load[request.job, request.load].append(request)
        moments = [*request.tokens_s, end_s(request, seen)] if has_failed(request) else request.tokens_s
        yield from (TokenPause(request.job, request.load, *gap) for gap in pairwise(moments))
        if request.tokens_s and not request.repeated_tokens:
            alike = request.job, request.prompt_tokens
            prefill_s[alike] = min(prefill_s.get(alike, math.inf), first_token_s(request, seen))
    for requests in by_load.values():
        yield from _silences(requests, prefill_s, seen)


def _silences(
    requests: Sequence[ObservedRequest], prefill_s: Mapping[tuple[str, int], float], seen: Observations
) -> Iterator[TokenPause]:
    """Yield the times from a first token that is due, or a request that fails, until the next token of their load."""
    tokens_s = sorted(at_s for request in requests for at_s in request.tokens_s)
    turn_prefill_s = _turn_prefills_s(requests)
    for request in requests:
        usual_s = prefill_s.get((request.job, request.prompt_tokens), 0.0)
        if request.repeated_tokens:
            usual_s = turn_prefill_s.get(request.prompt_tokens, 0.0)
        due_s = min(request.began_s + usual_s, end_s(request, seen))
        if has_failed(request) and request.tokens_s:
            due_s = request.tokens_s[-1]
        later = bisect_right(tokens_s, due_s)
        if has_failed(request):
            # Its user goes on waiting until the load gets an answer.
            yield TokenPause(
                request.job, request.load, due_s, tokens_s[later] if later < len(tokens_s) else seen.ended_s
            )
        elif request.tokens_s and request.tokens_s[0] > due_s:
            until_s = request.tokens_s[0] if request.has_lost_prefix else tokens_s[later]
            yield TokenPause(request.job, request.load, due_s, until_s)


def _turn_prefills_s(requests: Sequence[ObservedRequest]) -> dict[int, float]:
    """By prompt length, the time that a load's turns may take if they find their prefix. Empty if none has.

    A turn may be the only one of its length, so the others bound it too: its new tokens attend to the whole text, and
    so take at most as much longer as that text is.
    """
    quickest_s: dict[int, float] = {}
    for turn in requests:
        if turn.repeated_tokens and turn.tokens_s and not turn.has_lost_prefix:
            took_s = turn.tokens_s[0] - turn.began_s
            quickest_s[turn.prompt_tokens] = min(quickest_s.get(turn.prompt_tokens, math.inf), took_s)
    lengths = {turn.prompt_tokens for turn in requests if turn.repeated_tokens and quickest_s}
    return {own: min(took_s * max(1, own / other) for other, took_s in quickest_s.items()) for own in lengths}


def has_failed(request: ObservedRequest) -> bool:
    """Whether a request has ended with an error, or not at all."""
    return bool(request.error) or request.ended_s is None


def end_s(request: ObservedRequest, seen: Observations) -> float:
    """When a request has ended, or else the run."""
    return seen.ended_s if request.ended_s is None else request.ended_s


def first_token_s(request: ObservedRequest, seen: Observations) -> float:
    """How long a request waited for its first token, or in vain."""
    return (request.tokens_s[0] if request.tokens_s else end_s(request, seen)) - request.began_s


def open_at(requests: Iterable[ObservedRequest], seen: Observations, at_s: float) -> int:
    """How many of these requests were open at a time."""
    return sum(request.began_s <= at_s <= end_s(request, seen) for request in requests)


def rate(requests: Iterable[ObservedRequest], from_s: float = 0.0, until_s: float = math.inf) -> float | None:
    """The rate of the tokens between two times; None if no answer got two tokens then."""
    rates: list[tuple[float, int]] = []
    for request in requests:
        first, end = bisect_left(request.tokens_s, from_s), bisect_right(request.tokens_s, until_s)
        if end > first and (seconds := request.tokens_s[end - 1] - request.tokens_s[first]):
            rates.append(((end - 1 - first) / seconds, request.count))
    return percentile(rates, 50)


def jobs_at(seen: Observations, at_s: float) -> dict[str, ObservedJob]:
    """Each job as it was just before a time."""
    jobs: dict[str, ObservedJob] = {}
    for job in seen.jobs:
        if job.at_s < at_s or job.job not in jobs:
            jobs[job.job] = job
    return jobs


def history(records: Iterable[ObservedJob], job: str) -> list[ObservedJob]:
    """The records of one job."""
    return [record for record in records if record.job == job]


def price_per_hour(snapshot: Snapshot, plans: Iterable[Plan]) -> float:
    """The price of the sites and devices that these plans use. What several plans share counts once."""
    used = {key for plan in plans for key in plan.memory_bytes}
    total = 0.0
    for site in snapshot.sites:
        if prices := [device.price_per_hour for device in site.devices if f"{site.name}/{device.name}" in used]:
            total += site.price_per_hour + sum(prices)
    return total


def cost(snapshot: Snapshot, seen: Observations, from_s: float, until_s: float) -> float:
    """What the jobs' placements cost between two times."""
    changes_s = sorted({from_s, until_s, *(job.at_s for job in seen.jobs if from_s < job.at_s < until_s)})
    total = 0.0
    for began_s, ended_s in pairwise(changes_s):
        plans = (job.plan for job in jobs_at(seen, ended_s).values() if job.plan and job.state not in ENDED)
        total += price_per_hour(snapshot, plans) * (ended_s - began_s) / 3600
    return total


def metrics(snapshot: Snapshot, seen: Observations) -> dict[Metric, float | None]:
    """The figures of a whole run. A figure is None if no request has shown it."""
    waits_s = [(first_token_s(request, seen), request.count) for request in seen.requests]
    return {
        Metric.FAILED_REQUESTS: sum(map(has_failed, seen.requests)),
        Metric.LONGEST_PAUSE: max((pause.seconds for pause in pauses(seen)), default=0.0 if waits_s else None),
        Metric.FIRST_TOKEN_P50: percentile(waits_s, 50),
        Metric.FIRST_TOKEN_P95: percentile(waits_s, 95),
        Metric.TOKENS_PER_S: rate(seen.requests),
        Metric.COST_PER_HOUR: cost(snapshot, seen, 0.0, seen.ended_s) * 3600 / seen.ended_s,
    }


def percentile(counted: Sequence[tuple[float, int]], percent: int) -> float | None:
    """A percentile by the nearest rank, of values that each have a count; None if there are none."""
    ordered = sorted(counted)
    ranks = list(accumulate(count for _, count in ordered))
    return ordered[bisect_left(ranks, ranks[-1] * percent / 100)][0] if ordered else None
