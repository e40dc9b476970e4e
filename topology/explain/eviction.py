"""Chooses the running jobs to evict for a new one: as few as possible, of lower priority, and only as a last resort."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from topology.constraints import PRIORITIES
from topology.solve import PlanRequest, Solution, solve

#: The most sets of jobs to try. After that, `_let_back` starts with all jobs evicted and spares them one by one,
#: highest priority first.
MAX_TRIES: Final = 48
#: The search budget of one try.
TRY_WORK: Final = 3_000


@dataclass(frozen=True, slots=True)
class RunningJob:
    """A running job: its priority, and the bytes it holds by `site/device`."""

    id: str
    priority: int = 0
    held_bytes: Mapping[str, int] = field(default_factory=dict, hash=False)


def displace(request: PlanRequest, running: Sequence[RunningJob]) -> tuple[Solution, tuple[str, ...]] | None:
    """Find a plan that fits if jobs of lower priority are evicted. Returns it and those jobs' ids, or None.

    Among jobs of one priority, those that come first in `running` go first.
    """
    priority = request.constraints.priority
    lower = sorted((job for job in running if job.priority < priority), key=lambda job: job.priority)
    if not lower or _without(request, lower) is None:
        return None
    lowest = [job for job in lower if job.priority <= PRIORITIES[0]]  # they load again, so their number does not count
    are_enough = lowest == lower or (lowest and _without(request, lowest) is not None)
    victims = _let_back(request, lowest) if are_enough else _fewest(request, lower)
    solution, _ = solve(_freed(request, victims))
    return None if solution is None else (solution, tuple(sorted(job.id for job in victims)))


def with_all_evicted(request: PlanRequest, running: Sequence[RunningJob]) -> PlanRequest:
    """The request with the memory of all jobs that it may evict."""
    lower = [job for job in running if job.priority < request.constraints.priority]
    return _freed(request, lower) if lower else request


def _fewest(request: PlanRequest, lower: Sequence[RunningJob]) -> tuple[RunningJob, ...]:
    """The smallest set of jobs whose eviction frees enough memory. Ties go to the set with the lowest top priority."""
    tries = 0
    for size in range(1, len(lower)):
        sets = sorted(
            itertools.islice(itertools.combinations(lower, size), 4096),
            key=lambda jobs: sorted((job.priority for job in jobs), reverse=True),
        )
        for jobs in sets:
            if tries >= MAX_TRIES:
                return _let_back(request, lower)
            tries += 1
            if _without(request, jobs) is not None:
                return jobs
    return tuple(lower)


def _let_back(request: PlanRequest, lower: Sequence[RunningJob]) -> tuple[RunningJob, ...]:
    gone = list(lower)
    for job in reversed(lower):
        fewer = [each for each in gone if each is not job]
        if fewer and _without(request, fewer) is not None:
            gone = fewer
    return tuple(gone)


def _without(request: PlanRequest, jobs: Sequence[RunningJob]) -> Solution | None:
    return solve(_freed(request, jobs), thorough=False, max_work=TRY_WORK)[0]


def held_by(jobs: Iterable[RunningJob]) -> Counter[str]:
    """The bytes that these jobs hold together, by `site/device`."""
    return sum((Counter(job.held_bytes) for job in jobs), Counter())


def _freed(request: PlanRequest, jobs: Sequence[RunningJob]) -> PlanRequest:
    return replace(request, snapshot=request.snapshot.with_freed(held_by(jobs)))
