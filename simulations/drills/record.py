"""What a named drill has done and seen in one run, and the report that follows from it."""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from mesh.cli.models.explain import recovery_line
from mesh.protocol.job_states import JobState
from mesh.protocol.values import JobStatus
from simulations.drills.checks import CHECKS
from simulations.rehearsal.observations import Observations, ObservedRequest
from simulations.rehearsal.real.watching import observed_job
from simulations.rehearsal.report import DrillReport, report_of
from simulations.rig.answers import Answer
from topology.scenario import FaultAction, MeshScenario, Metric, ScenarioJob, ScenarioLoad, TimedFault
from topology.snapshot import Snapshot

#: What a report calls the drill's job.
JOB: Final = "job"


@dataclass(slots=True)
class DrillRecord:
    """One run of a drill, from the moment at which its job serves with the status `first`."""

    snapshot: Snapshot
    first: JobStatus
    #: The Unix time at which the timeline begins.
    zero_s: float = field(default_factory=time.time)
    #: The faults as they were done.
    faults: list[TimedFault] = field(default_factory=list)
    #: The requests of a drill that asks by itself.
    answers: list[Answer] = field(default_factory=list)
    #: The errors of steps that failed.
    problems: list[str] = field(default_factory=list)
    last: JobStatus | None = None
    seen: Observations = field(default_factory=Observations)

    def __post_init__(self) -> None:
        self.seen.jobs = self.seen.jobs or [observed_job(JOB, self.first, 0.0)]

    def now_s(self) -> float:
        """The time on the timeline."""
        return time.time() - self.zero_s

    def note(self, what: str) -> None:
        """Add a line to the timeline."""
        self.seen.notes.append((self.now_s(), what))

    def strike(self, action: FaultAction, target: str, sites: Sequence[str]) -> None:
        """Record a fault that the drill is about to do."""
        self.faults.append(TimedFault(action, target, tuple(sites), self.now_s()))

    def saw(self, status: JobStatus) -> None:
        """Record the job's latest status."""
        self.last = status
        self.seen.jobs.append(observed_job(JOB, status, self.now_s()))

    def report(self, name: str, scenario: MeshScenario | None = None, checks: Iterable[str] = ()) -> DrillReport:
        """Judge the run. A drill with a file gives its `scenario` as it ran, and the names of its `checks`."""
        first, last, ended_s = self.first, self.last, self.now_s()
        assert first.plan is not None, "a job that serves has a plan"
        seen = replace(self.seen, ended_s=ended_s)
        if scenario is None:
            scenario, seen.requests = self._own_load()
        job = ScenarioJob(JOB, first.plan.model, first.owner, plan=first.plan)
        if scenario.jobs:
            job = replace(job, constraints=scenario.jobs[0].constraints)
        faults = tuple(self.faults)
        scenario = replace(scenario, snapshot=self.snapshot, jobs=(job,), faults=faults, duration_s=ended_s)
        struck_s = faults[0].at_s if faults else 0.0
        is_felt = any(each.tokens_s and each.tokens_s[0] < struck_s < each.tokens_s[-1] for each in seen.requests)
        state = last.state if last else "unknown"
        found = {
            "every step has succeeded": "; ".join(self.problems),
            "the first fault has met an answer": "" if is_felt else "no answer was under way when it happened",
            "the job is ready at the end": "" if state == JobState.READY else f"it is {state}",
        }
        if last is not None:
            harmed = {site for fault in faults for site in fault.sites}
            found |= {words: check(first, last, harmed) for words, check in map(CHECKS.__getitem__, checks)}
            seen.notes = [
                *seen.notes,
                *((ended_s, f"its owner reports: {recovery_line(each)}") for each in last.recoveries),
            ]
        return replace(report_of(scenario, seen, simulated=False), name=name, checks=found)

    def _own_load(self) -> tuple[MeshScenario, list[ObservedRequest]]:
        """A scenario with a load for each site that has asked, and the requests of `answers`."""
        sites = list(dict.fromkeys(answer.site for answer in self.answers))
        requests = []
        for answer in self.answers:
            began_s, *tokens_s = (at_s - self.zero_s for at_s in (answer.began_s, *answer.arrivals))
            ended_s = max(tokens_s, default=began_s)
            requests.append(
                ObservedRequest(JOB, began_s, tokens_s, ended_s, answer.fault, load=sites.index(answer.site))
            )
        loads = tuple(ScenarioLoad(site or self.first.owner, JOB, 1, 1, streams=1) for site in sites)
        assumed = ("the job was looked at only between steps, so it may have changed sooner than the timeline says",)
        expected = {Metric.FAILED_REQUESTS: 0.0}
        return MeshScenario(self.snapshot, loads=loads, expectations=expected, assumptions=assumed), requests
