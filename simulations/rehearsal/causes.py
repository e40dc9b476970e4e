"""What a run has recorded about one wait of a job's clients, in words. Pure.

Nothing here is predicted. The wait is cut into *phases* at the records of its job, and the longer phases are named.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final

from mesh.protocol.job_states import WAITING, JobState
from simulations.rehearsal import figures
from simulations.rehearsal.figures import TokenPause
from simulations.rehearsal.observations import OWNERLESS, Observations, ObservedJob, ObservedRequest
from simulations.rehearsal.outcomes import NOTICEABLE_S, FaultWindow
from simulations.rehearsal.words import clock_time, counted, listed, ring_sites, span
from topology.scenario import FaultAction, MeshScenario, TimedFault
from topology.units import format_bytes

#: A phase is named if it has at least this share of its wait.
_NAMED_SHARE: Final = 0.03
#: Answers have slowed if their rate is below this share of the former one.
_SLOWED: Final = 0.8
#: Spare copies are under way if some bytes have arrived within this time.
_COPYING_S: Final = 10.0


class WaitRecord:
    """The records around one `wait` of a run."""

    def __init__(self, scenario: MeshScenario, seen: Observations, wait: TokenPause) -> None:
        self.wait = wait
        #: The site of the clients that waited.
        self.site = scenario.loads[wait.load].site
        self._scenario = scenario
        self._seen = seen
        self._requests = [request for request in seen.requests if request.job == wait.job]
        self._history = figures.history(seen.jobs, wait.job)
        #: The job's records during the wait. If they show nothing amiss, those of a second owner at the clients' site.
        self._records = _between(self._history, wait.began_s, wait.ended_s)
        rivals = [job for job in figures.history(seen.rivals, wait.job) if job.owner == self.site]
        if not self.was_down and any(wait.began_s - NOTICEABLE_S <= job.at_s < wait.ended_s for job in rivals):
            self._records = _between([self._records[0]._replace(at_s=0.0), *rivals], wait.began_s, wait.ended_s)
        #: The fault behind the wait. Of faults that share it, the last one has left no way out.
        self.fault = next(filter(self._is_behind, reversed(scenario.faults)), None)
        since_s = wait.began_s if self.fault is None else self.fault.at_s
        #: The job as it served last before the fault, or else before the wait.
        self.before = next(
            (job for job in reversed(self._history) if job.serves and job.at_s < since_s), self._history[0]
        )
        fetches = [sent for sent in seen.transfers if 0 <= sent.at_s - wait.began_s <= wait.seconds + NOTICEABLE_S]
        #: The sites that received weights while the job did not serve.
        self.fetchers = {site for job in self._records if not job.serves for site in job.fetching_at}
        self._fetched_bytes = sum(sent.size_bytes for sent in fetches if sent.target in self.fetchers)

    @property
    def was_down(self) -> bool:
        """Whether the job had no ready ring at some time of the wait."""
        return not all(job.serves for job in self._records)

    @property
    def had_moved(self) -> bool:
        """Whether the job had found its way around the fault before the wait began."""
        return not self.was_down and _serving_sites(self._records[0]) != _serving_sites(self.before)

    @property
    def outlasted_fault(self) -> bool:
        """Whether the job did not serve again while the fault lasted."""
        if self.fault is None or not self.was_down:
            return False
        ends_s = min(self.fault.at_s + self.fault.for_s, self._seen.ended_s)
        return self.wait.ended_s >= ends_s

    @property
    def succession_s(self) -> float:
        """How long after the fault a successor had the job; 0 if its owner stayed."""
        successors = (job for job in self._records if job.owner != self.before.owner)
        return 0.0 if self.fault is None else next((job.at_s - self.fault.at_s for job in successors), 0.0)

    @property
    def others(self) -> int:
        """How many other requests of the job were open at the start of the wait, or at its end if more."""
        moments_s = self.wait.began_s, self.wait.ended_s
        return max(1, *(figures.open_at(self._requests, self._seen, at_s) for at_s in moments_s)) - 1

    @property
    def lost_turn(self) -> ObservedRequest | None:
        """The turn of a conversation whose first token has ended the wait, if it had lost its prefix."""
        lost = (each for each in self._requests if each.load == self.wait.load and each.has_lost_prefix)
        return next((each for each in lost if not each.error and each.tokens_s[:1] == [self.wait.ended_s]), None)

    def _is_behind(self, fault: TimedFault) -> bool:
        """Whether a fault has hit the job or its clients, and it or the requests that it held up reach the wait."""
        window = FaultWindow(self._scenario, self._seen, fault)
        job = figures.jobs_at(self._seen, fault.at_s)[self.wait.job]
        hit = {*job.sites, self.site}.intersection(fault.sites)
        if fault.device and job.plan is not None:
            hit = {f"{fault.sites[0]}/{fault.device}"}.intersection(job.plan.memory_bytes)
        # A job that was not hit may lose its memory to one that was, or be on its way to the fault's sites.
        if not window.overlaps(self.wait) or not (len(hit) > fault.is_link or self.was_down):
            return False
        over_s = window.fault_ends_s
        held_s = (figures.end_s(each, self._seen) for each in self._requests if each.began_s <= over_s)
        return self.was_down or self.wait.began_s <= max(over_s, *held_s, 0.0)

    def sentences(self) -> Iterator[str]:
        """Yield who waited for how long, and what the job did meanwhile."""
        fault, wait = self.fault, self.wait
        when = f"At {clock_time(wait.began_s)}"
        if fault is not None:
            when = f'After "{fault.action} {fault.target}" at {clock_time(fault.at_s)}'
        waited = f"{when}, the clients of {wait.job} at {self.site} waited {span(wait.seconds)}"
        if self.was_down:
            yield f"{waited}: {'; '.join(self._phases())}."
        else:
            yield f"{waited}, although it had a ready ring."
            yield from self._of_speed()
        if (turn := self.lost_turn) is not None:
            yield f"A turn had lost its prefix: {turn.cached_tokens} of its {turn.prompt_tokens} tokens were cached."
        if fault is not None:
            yield from self._of_fault(fault)

    def _phases(self) -> Iterator[str]:
        seconds: dict[str, float] = defaultdict(float)
        ends_s = [*(job.at_s for job in self._records[1:]), self.wait.ended_s]
        for index, (job, ended_s) in enumerate(zip(self._records, ends_s, strict=True)):
            seconds[self._phase(index)] += ended_s - max(job.at_s, self.wait.began_s)
        named = {words: each for words, each in seconds.items() if each >= _NAMED_SHARE * self.wait.seconds}
        return (f"{span(each)} {words}" for words, each in named.items())

    def _phase(self, index: int) -> str:
        job, earlier, later = self._records[index], self._records[:index], self._records[index + 1 :]
        if job.serves and not all(each.serves for each in earlier):
            return "from a ready ring to their next token"
        if job.serves or job.state == OWNERLESS:
            return _until_handled(job, later)
        if job.fetching_at:
            return f"while {listed(self.fetchers)} fetched {format_bytes(self._fetched_bytes)}"
        if job.loading_at:
            return f"while {listed({site for each in self._records for site in each.loading_at})} loaded layers"
        if job.state == WAITING:
            return f"while it waited for {job.detail.partition(';')[0]}"
        # A successor's job is "loading" also while it finds no room.
        return f"while it was {JobState.RECOVERING if job.state == JobState.LOADING and job.detail else job.state}"

    def _of_speed(self) -> Iterator[str]:
        """Yield what is known of a job that served all the time."""
        wait, sites = self.wait, _serving_sites(self._records[-1])
        if self.others:
            yield f"It had {counted(self.others, 'other request')} open."
        if self.fault is None:
            return
        where = f"stayed at {listed(sites)}" if sites == _serving_sites(self.before) else f"served at {listed(sites)}"
        before = figures.rate(self._requests, until_s=self.fault.at_s)
        during = figures.rate(self._requests, self.fault.at_s, self.fault.at_s + self.fault.for_s)
        if before and during and during < _SLOWED * before:
            yield f"{wait.job} {where}, and its answers ran at {during:.1f} tokens/s instead of {before:.1f}."

    def _of_fault(self, fault: TimedFault) -> Iterator[str]:
        """Yield how the fault met the job's relays, owners, replicas and spare copies."""
        if not (fault.device or fault.is_link) and (relays := set(self.before.relays).intersection(fault.sites)):
            yield f"{listed(relays)} had relayed between its sites."
        if self._records[-1] not in self._history:
            yield f"{self.before.owner} went on owning the job, and {self.site} became a second owner."
        successor = next((job for job in self._records if job.owner != self.before.owner), None)
        hit = set() if fault.is_link or fault.action == FaultAction.CUT else set(fault.sites)
        for replica in self.before.ready_replicas:
            sites = ring_sites(replica.stages)
            if successor is not None and not successor.ready_replicas and hit.isdisjoint(sites):
                yield f"The replica at {listed(sites)} had been ready, but {successor.owner} did not take it over."
        copies = (sent for sent in self._seen.transfers if sent.is_spare and sent.target in self.fetchers)
        if any(0 <= fault.at_s - sent.at_s < _COPYING_S for sent in copies):
            yield "Spare copies were still on their way. A later fault shows the pause once they are in place."


def _between(records: Sequence[ObservedJob], from_s: float, until_s: float) -> list[ObservedJob]:
    """The record that held at `from_s`, and those that followed before `until_s`."""
    first = next((job for job in reversed(records) if job.at_s <= from_s), records[0])
    return [first, *(job for job in records if from_s < job.at_s < until_s)]


def _until_handled(job: ObservedJob, later: Sequence[ObservedJob]) -> str:
    """The phase in which no owner has reacted yet."""
    handled = next((each for each in later if not each.serves and each.state != OWNERLESS), None)
    if handled is None or handled.owner == job.owner:
        is_away = any(each.state == OWNERLESS for each in (job, *later))
        return f"while its owner {job.owner} was away" if is_away else "until its owner noticed"
    return f"until {handled.owner} took the job over"


def _serving_sites(job: ObservedJob) -> set[str]:
    """The sites of the ring that a job's plan describes."""
    return set(job.plan.sites if job.plan else ())
