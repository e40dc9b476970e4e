"""What followed each fault of a drill. Pure.

A fault's *window* lasts from its start until the next fault that begins after its end, or else to the end of the run.
So it includes the return of what was lost, and the windows of overlapping faults overlap too.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Final

from mesh.protocol.job_states import WAITING, JobState
from simulations.rehearsal import figures
from simulations.rehearsal.figures import TokenPause
from simulations.rehearsal.observations import OWNERLESS, Observations, ObservedJob, ObservedTransfer
from simulations.rehearsal.words import counted, described, listed, serving
from topology.plan import Plan
from topology.scenario import FaultAction, MeshScenario, TimedFault
from topology.units import format_bytes

#: A shorter pause may be the gap between any two tokens.
NOTICEABLE_S: Final = 1.0
#: A transfer that rests for this long has ended.
_REST_S: Final = 10.0
_MEMBER_WORDS: Final = {
    "suspect": "gossip suspects {}",
    "dead": "gossip declares {} dead",
    "left": "gossip learns that {} left",
    "alive": "gossip sees {} again",
}


@dataclass(frozen=True)
class TimelineEvent:
    """Something that happened at `at_s` seconds of the timeline, in words."""

    at_s: float
    what: str


@dataclass(frozen=True)
class JobImpact:
    """What the users of one job noticed in a fault's window.

    Attributes:
        job: The job's name.
        pause_s: The longest wait of any of its loads for a token that was due.
        failed_requests: The requests that ended with an error, or never.
        tokens_per_s_before: The median rate of an answer before the fault; None if there was no answer.
        tokens_per_s_during: The same from the end of the pause until the end of the fault.
        tokens_per_s_after: The same after the fault, once the job has moved back if it does.
        pauses_s: The longest pause of the loads at each site.
    """

    job: str
    pause_s: float
    failed_requests: int
    tokens_per_s_before: float | None
    tokens_per_s_during: float | None
    tokens_per_s_after: float | None
    pauses_s: Mapping[str, float] = field(default_factory=dict, hash=False)


@dataclass(frozen=True)
class FaultOutcome:
    """One fault and what followed it, until the next fault.

    Attributes:
        fault: The fault in words.
        at_s: When it began, in seconds of the timeline.
        until_s: When it ended, or the run did.
        events: What was noticed and what moved, in order.
        jobs: What each job's users noticed.
        fetched_bytes: The weights that travelled for rings, without spare copies.
        price_per_hour_before: The price of the sites and devices that jobs used before the fault.
        price_per_hour_during: The mean of that price during the fault.
    """

    fault: str
    at_s: float
    until_s: float
    events: tuple[TimelineEvent, ...]
    jobs: tuple[JobImpact, ...]
    fetched_bytes: int
    price_per_hour_before: float
    price_per_hour_during: float

    @property
    def pause_s(self) -> float:
        """The longest pause of any job."""
        return max((job.pause_s for job in self.jobs), default=0.0)


def timeline(seen: Observations) -> list[TimelineEvent]:
    """All changes of jobs, the ends of all transfers, and a named drill's notes, in order."""
    of_jobs = (event for job in figures.jobs_at(seen, 0.0) for event in _job_events(figures.history(seen.jobs, job)))
    notes = (TimelineEvent(*note) for note in seen.notes)
    events = [*of_jobs, *_rival_events(seen.rivals), *_transfer_events(seen), *notes]
    return sorted(events, key=lambda event: event.at_s)


def outcomes(scenario: MeshScenario, seen: Observations) -> Iterator[FaultOutcome]:
    """Yield the outcome of each fault of a scenario, in order."""
    pauses = sorted(figures.pauses(seen), key=lambda pause: -pause.seconds)
    events = timeline(seen)
    for fault in scenario.faults:
        window = FaultWindow(scenario, seen, fault)
        own = [*window.member_events(), *(event for event in events if window.has(event.at_s))]
        if window.fault_ends_s < seen.ended_s:
            own.insert(0, TimelineEvent(window.fault_ends_s, "the fault ends"))
        jobs = figures.jobs_at(seen, fault.at_s).values()
        if jobs and _hits_idle_sites(scenario, fault, jobs):
            own.insert(0, TimelineEvent(fault.at_s, f"no job and no client uses {listed(fault.sites)}"))
        plans = (job.plan for job in jobs if job.plan)
        price = figures.price_per_hour(scenario.snapshot, plans)
        hours = (window.fault_ends_s - fault.at_s) / 3600
        cost = figures.cost(scenario.snapshot, seen, fault.at_s, window.fault_ends_s)
        yield FaultOutcome(
            fault=described(fault),
            at_s=fault.at_s,
            until_s=window.fault_ends_s,
            events=tuple(sorted(own, key=lambda event: event.at_s)),
            jobs=tuple(window.impact(job.name, pauses) for job in scenario.jobs),
            fetched_bytes=sum(
                sent.size_bytes for sent in seen.transfers if window.has(sent.at_s) and not sent.is_spare
            ),
            price_per_hour_before=price,
            price_per_hour_during=cost / hours if hours > 0 else price,
        )


def _hits_idle_sites(scenario: MeshScenario, fault: TimedFault, jobs: Iterable[ObservedJob]) -> bool:
    """Whether a fault hits only sites without a job's workers, owner, relay or clients, and so tests no failover."""
    used = {load.site for load in scenario.loads}.union(*(job.sites for job in jobs))
    return bool(fault.sites) and fault.action != FaultAction.JOIN and used.isdisjoint(fault.sites)


class FaultWindow:
    """The window of one fault."""

    def __init__(self, scenario: MeshScenario, seen: Observations, fault: TimedFault) -> None:
        self.fault_ends_s = min(fault.at_s + fault.for_s, seen.ended_s)
        self._seen = seen
        self._fault = fault
        self._loads = scenario.loads
        # A fault without an end has no return to wait for.
        over_s = self.fault_ends_s if self.fault_ends_s < seen.ended_s else fault.at_s
        later_s = (other.at_s for other in scenario.faults if other.at_s >= over_s and other.at_s > fault.at_s)
        self._ends_s = min(later_s, default=math.inf)
        changes_s = (at_s for other in scenario.faults for at_s in (other.at_s, other.at_s + other.for_s))
        self._calm_since_s = max((at_s for at_s in changes_s if at_s < fault.at_s), default=0.0)

    def has(self, at_s: float) -> bool:
        """Whether a moment is in the window."""
        return self._fault.at_s <= at_s < self._ends_s

    def overlaps(self, wait: TokenPause) -> bool:
        """Whether a wait belongs to the window."""
        # A pause begins with the last token before its fault, which may be the next fault.
        return wait.ended_s > self._fault.at_s and wait.began_s <= max(self._fault.at_s, self._ends_s - NOTICEABLE_S)

    def impact(self, job: str, pauses: Sequence[TokenPause]) -> JobImpact:
        """What a job's users noticed. `pauses` are all of the run, the longest first."""
        seen, at_s = self._seen, self._fault.at_s
        requests = [request for request in seen.requests if request.job == job]
        by_site: dict[str, TokenPause] = {}
        for pause in pauses:
            if pause.job == job and self.overlaps(pause):
                by_site.setdefault(self._loads[pause.load].site, pause)
        longest = next(iter(by_site.values()), TokenPause(job, 0, at_s, at_s))
        resumed_s = longest.ended_s if longest.seconds >= NOTICEABLE_S else at_s
        during_s = resumed_s if longest.began_s < self.fault_ends_s else at_s
        ready_s = (each.at_s for each in seen.jobs if each.job == job and each.state == JobState.READY)
        back_s = next((each for each in ready_s if self.fault_ends_s <= each < self._ends_s), self.fault_ends_s)
        return JobImpact(
            job=job,
            pause_s=longest.seconds,
            failed_requests=sum(self.has(figures.end_s(each, seen)) for each in filter(figures.has_failed, requests)),
            tokens_per_s_before=figures.rate(requests, self._calm_since_s, at_s),
            tokens_per_s_during=figures.rate(requests, during_s, min(self.fault_ends_s, self._ends_s)),
            tokens_per_s_after=figures.rate(requests, max(resumed_s, back_s), self._ends_s),
            pauses_s={site: pause.seconds for site, pause in by_site.items()},
        )

    def member_events(self) -> Iterator[TimelineEvent]:
        """Yield when the first of the other sites noticed each state of the fault's sites; for several, the last."""
        hit = set(self._fault.sites)
        first_s: dict[str, dict[str, float]] = defaultdict(dict)
        for member in self._seen.members:
            if self.has(member.at_s) and member.site in hit and (self._fault.is_link or member.observer not in hit):
                first_s[member.state].setdefault(member.site, member.at_s)
        for state, by_site in first_s.items():
            yield TimelineEvent(max(by_site.values()), _MEMBER_WORDS[state].format(listed(by_site)))


def _job_events(records: Sequence[ObservedJob]) -> Iterator[TimelineEvent]:
    """Yield one job's changes of owner, state, placement and KV caches."""
    owner, said, served = records[0].owner, _doing(records[0]), records[0].plan
    for job, following in zip_longest(records, records[1:]):
        if job.owner != owner:
            yield TimelineEvent(job.at_s, f"{job.owner} takes {job.job} over from {owner}")
            owner = job.owner
        if job.state == JobState.READY and job.plan and served:
            if _caches(job.plan) != _caches(served) and said == _doing(job):
                words = f"{job.job} resizes its KV caches from {_caches(served)} to {_caches(job.plan)}"
                yield TimelineEvent(job.at_s, words)
            served = job.plan
        if _doing(job) != said and not is_passing(job, following):
            said = _doing(job)
            yield TimelineEvent(job.at_s, f"{job.job} {said}")


def is_passing(job: ObservedJob, following: ObservedJob | None) -> bool:
    """Whether a record held only for a moment, and would mislead.

    A ring is "loading" whenever its KV caches get another size, and an owner notices lost rings one by one.
    """
    if following is None or following.at_s >= job.at_s + NOTICEABLE_S:
        return False
    return (job.state == JobState.LOADING and not job.detail) or (job.serves and not following.serves)


def _rival_events(records: Sequence[ObservedJob]) -> Iterator[TimelineEvent]:
    """Yield what the jobs do on the other side of a cut."""
    said: dict[tuple[str, str], str] = {}
    for job in records:
        if _doing(job) != said.get((job.job, job.owner)):
            said[job.job, job.owner] = _doing(job)
            yield TimelineEvent(job.at_s, f"at its second owner {job.owner}, {job.job} {_doing(job)}")


def _doing(job: ObservedJob) -> str:
    if job.state == JobState.READY and job.plan is not None:
        return f"serves on {serving(job)}"
    if job.state == WAITING:
        return f"waits for {job.detail}"
    if job.state == OWNERLESS:
        return f"is without its owner {job.owner}"
    return f"is {job.state}" + (f": {job.detail}" if job.detail else "")


def _caches(plan: Plan) -> str:
    return f"{counted(plan.concurrency, 'request')} of {plan.context} tokens"


def _transfer_events(seen: Observations) -> Iterator[TimelineEvent]:
    """Yield the end of each unbroken transfer to a site."""
    transfers: dict[tuple[str, bool], list[list[ObservedTransfer]]] = defaultdict(list)
    jumps = dict(seen.skipped)
    for record in seen.transfers:
        own = transfers[record.target, record.is_spare]
        if not own or record.at_s > jumps.get(own[-1][-1].at_s, own[-1][-1].at_s) + _REST_S:
            own.append([])
        own[-1].append(record)
    for (target, is_spare), own in transfers.items():
        for transfer in own:
            size = format_bytes(sum(record.size_bytes for record in transfer))
            sources = listed({record.source or "Hugging Face" for record in transfer})
            purpose = " as a spare copy" if is_spare else ""
            yield TimelineEvent(transfer[-1].at_s, f"{target} has fetched {size} from {sources}{purpose}")
