"""The report of a drill: each fault's outcome, the run's figures, and a verdict on each expectation. Pure."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Final, cast

from mesh.rpc.channel import IDLE_S
from simulations.peers.workers.page_cache import CACHED_BYTES_PER_S
from simulations.rehearsal import figures
from simulations.rehearsal.advice import Adviser
from simulations.rehearsal.dictionaries import DrillReportDict, ExpectationVerdictDict, FaultOutcomeDict, ViolationDict
from simulations.rehearsal.observations import Observations, Violation
from simulations.rehearsal.outcomes import FaultOutcome, JobImpact, outcomes, timeline
from simulations.rehearsal.words import clock_time, counted, figure, serving, span
from topology.scenario import MeshScenario, Metric
from topology.units import format_bytes
from topology.weights.estimate import READ_BYTES_PER_S

#: What a simulated run takes for granted beyond its file.
SIMULATED_ASSUMPTIONS: Final = (
    "speeds are the planner's predictions, no draft token is accepted, and only a conversation's turns share a prefix",
    f"disks read {READ_BYTES_PER_S / 1e9:g} GB/s, and a client gives up after {IDLE_S:g} s without progress",
    f"a server with NVLink reads weights again from its page cache, at {CACHED_BYTES_PER_S / 1e9:g} GB/s",
)
#: The heading of a run's violations.
BROKEN_RULES: Final = "Isthmus broke its own rules. That is no mistake in your file, and fails no expectation"
#: The most events of one fault, kinds of errors, and violations that the text shows.
_SHOWN_EVENTS, _SHOWN_ERRORS, _SHOWN_VIOLATIONS = 16, 3, 5


@dataclass(frozen=True)
class ExpectationVerdict:
    """Whether a run has met one expectation.

    Attributes:
        metric: The expectation's key in the file.
        limit: The most that was expected; for `tokens_per_s` the least. Times are seconds.
        value: What the run gave; None if no request has shown it, which fails.
        passed: Whether the value is within the limit.
        advice: For a failed expectation, the cause and then what would help, one sentence each.
    """

    metric: Metric
    limit: float
    value: float | None
    passed: bool
    advice: tuple[str, ...] = ()

    def __str__(self) -> str:
        bound = "at least" if self.metric == Metric.TOKENS_PER_S else "at most"
        value, limit = figure(self.metric, self.value), figure(self.metric, self.limit)
        if value == limit and not self.passed:
            value = f"just {'under' if self.metric == Metric.TOKENS_PER_S else 'over'} {limit}"
        return f"{self.metric} = {value}, expected {bound} {limit}"


@dataclass(frozen=True, repr=False)
class DrillReport:
    """The result of one run of a scenario. `print(report)` shows what `mesh drill run` prints.

    Attributes:
        simulated: False if real peers ran.
        seed: The seed that repeats the run.
        placements: By job, where it computed at first.
        faults: What followed each fault.
        metrics: The run's figures by their keys in `[expect]`, whether or not the file sets a limit. Times are seconds.
        verdicts: One for each expectation.
        errors: How many requests failed with each message.
        assumptions: What was taken for granted, one sentence each.
        scenario: What ran, with the faults as the seed has shifted them.
        observations: Every request with the times of its tokens, and every change of a job.
        name: The name of a drill from `mesh drill list`; empty for a file.
        checks: What such a drill expects beyond its figures, each with what went wrong, or "" if it held.
    """

    simulated: bool
    seed: int
    placements: Mapping[str, str]
    faults: tuple[FaultOutcome, ...]
    metrics: Mapping[str, float | None]
    verdicts: tuple[ExpectationVerdict, ...]
    errors: Mapping[str, int]
    assumptions: tuple[str, ...]
    scenario: MeshScenario = field(compare=False)
    observations: Observations = field(compare=False)
    name: str = ""
    checks: Mapping[str, str] = field(default_factory=dict)

    @property
    def passed(self) -> bool:
        """Whether every expectation was met."""
        return all(verdict.passed for verdict in self.verdicts) and not any(self.checks.values())

    @property
    def violations(self) -> tuple[Violation, ...]:
        """The invariants that Isthmus has broken in a simulated run. They have no bearing on `passed`."""
        return tuple(self.observations.violations)

    @property
    def requests(self) -> int:
        """How many requests the load had."""
        return sum(request.count for request in self.observations.requests)

    @property
    def title(self) -> str:
        """One line on what ran, and whether it was simulated."""
        sites, requests = len(self.scenario.snapshot.sites), self.requests
        size = f"{counted(sites, 'site')}, {span(self.scenario.duration_s)}, {counted(requests, 'request')}"
        if self.simulated:
            return f"Simulated drill: {size}, seed {self.seed}"
        return f"{self.name or 'Drill'} on real peers: {size}"

    @property
    def summary(self) -> str:
        """One line on how many expectations were met."""
        passes = [*(verdict.passed for verdict in self.verdicts), *(not problem for problem in self.checks.values())]
        met = f"{sum(passes)} of {counted(len(passes), 'expectation')} met"
        where = "simulated" if self.simulated else "on real peers"
        return f"{met if passes else 'No expectations are set'} ({where})"

    def to_dict(self) -> DrillReportDict:
        """Convert the report to plain data.

        Returns:
            The JSON document that `mesh drill run FILE --json` has for each run.
        """
        return {
            "simulated": self.simulated,
            "passed": self.passed,
            "seed": self.seed,
            "duration_s": self.scenario.duration_s,
            "requests": self.requests,
            "placements": dict(self.placements),
            "faults": [cast(FaultOutcomeDict, {**asdict(fault), "pause_s": fault.pause_s}) for fault in self.faults],
            "metrics": dict(self.metrics),
            "verdicts": [cast(ExpectationVerdictDict, asdict(verdict)) for verdict in self.verdicts],
            "errors": dict(self.errors),
            "assumptions": list(self.assumptions),
            "violations": [cast(ViolationDict, violation._asdict()) for violation in self.violations],
            "name": self.name,
            "checks": dict(self.checks),
        }

    def __repr__(self) -> str:
        return f"<DrillReport: {self.title}. {self.summary}>"

    def __str__(self) -> str:
        return "\n".join(self._lines())

    def _lines(self) -> Iterator[str]:
        yield self.title
        yield from (f"  assumed: {assumption}" for assumption in self.assumptions)
        yield ""
        yield from (f"0:00  {job} serves on {where}" for job, where in self.placements.items())
        first_s = min((fault.at_s for fault in self.faults), default=math.inf)
        early = [event for event in timeline(self.observations) if event.at_s < first_s]
        yield from (f"{clock_time(event.at_s)}  {event.what}" for event in early[:_SHOWN_EVENTS])
        for fault in self.faults:
            yield f"\n{clock_time(fault.at_s)}  {fault.fault}"
            events = [f"  {'+' + span(event.at_s - fault.at_s):>13}  {event.what}" for event in fault.events]
            if (hidden := len(events) - _SHOWN_EVENTS) > 1:
                events[_SHOWN_EVENTS // 2 : -_SHOWN_EVENTS // 2] = [f"{'...':>15}  {hidden} more, in --json and --html"]
            yield from events
            yield from (f"  {line}" for line in impact_lines(fault))
        yield ""
        if self.violations:
            yield f"{BROKEN_RULES}:"
            yield from (f"  {violation_line(violation)}" for violation in self.violations[:_SHOWN_VIOLATIONS])
            if hidden := len(self.violations[_SHOWN_VIOLATIONS:]):
                yield f"  ... {hidden} more, in --json and --html"
            yield ""
        for error, count in Counter(self.errors).most_common(_SHOWN_ERRORS):
            yield f"{counted(count, 'request')} failed: {error}"
        for metric in (metric for metric in Metric if metric not in self.scenario.expectations):
            yield f"      {metric} = {figure(metric, self.metrics[metric])}"
        yield from verdict_lines(self.verdicts)
        for check, problem in self.checks.items():
            yield f"FAIL  {check}\n        {problem}" if problem else f"pass  {check}"
        yield self.summary


def verdict_lines(verdicts: Sequence[ExpectationVerdict]) -> Iterator[str]:
    """Yield each verdict in words, with its advice."""
    for verdict, advice in advised_once(verdicts):
        yield f"{'pass' if verdict.passed else 'FAIL'}  {verdict}"
        yield from (f"        {line}" for line in advice)


def advised_once(verdicts: Sequence[ExpectationVerdict]) -> Iterator[tuple[ExpectationVerdict, Sequence[str]]]:
    """Yield each verdict with its advice, of which a reference replaces the bulk if earlier verdicts have said that."""
    for index, verdict in enumerate(verdicts):
        said: dict[str, Metric] = {line: each.metric for each in verdicts[:index][::-1] for line in each.advice}
        advice = [line for line in verdict.advice if line not in said]
        sources = " and ".join(dict.fromkeys(said[line] for line in verdict.advice if line in said))
        if sources and 2 * len(advice) <= len(verdict.advice):
            yield verdict, [*advice, f"{'Otherwise as' if advice else 'As'} for {sources}."]
        else:
            yield verdict, verdict.advice


def violation_line(violation: Violation) -> str:
    """A violation in words."""
    return f"{clock_time(max(0.0, violation.at_s))}  {violation.what.rstrip('.')} ({violation.check})."


def impact_lines(fault: FaultOutcome) -> Iterator[str]:
    """Yield a fault's figures in words: a line for each job, and one for the cost."""
    for job in fault.jobs:
        yield f"{job.job}: pause {_pauses(job)}; {counted(job.failed_requests, 'failed request')}; {_rates(job)}"
    prices = f"{fault.price_per_hour_before:.2f} an hour before, {fault.price_per_hour_during:.2f} during"
    weights = f"{format_bytes(fault.fetched_bytes)} of weights" if fault.fetched_bytes else "no weights"
    yield f"cost: {prices}; {weights} fetched"


def _pauses(job: JobImpact) -> str:
    if len(job.pauses_s) < 2:
        return span(job.pause_s)
    worst, *others = sorted(job.pauses_s, key=lambda site: -job.pauses_s[site])
    rest = others[0] if len(others) == 1 else "other sites"
    return f"{span(job.pause_s)} at {worst}, {span(job.pauses_s[others[0]])} at {rest}"


def _rates(job: JobImpact) -> str:
    rates = {"before": job.tokens_per_s_before, "during": job.tokens_per_s_during, "after": job.tokens_per_s_after}
    known = ", ".join(f"{rate:.1f} {when}" for when, rate in rates.items() if rate is not None)
    return f"tokens/s {known}" if known else "no steady rate"


def report_of(scenario: MeshScenario, seen: Observations, *, seed: int = 0, simulated: bool = True) -> DrillReport:
    """Build the report of a run from what was seen."""
    faults = tuple(outcomes(scenario, seen))
    # Rounding keeps a sum of floats from exceeding a limit that it equals.
    values = {metric: value and round(value, 6) for metric, value in figures.metrics(scenario.snapshot, seen).items()}
    adviser = Adviser(scenario, seen, faults)
    verdicts = []
    for metric, limit in scenario.expectations.items():
        value = values[metric]
        passed = value is not None and (value >= limit if metric == Metric.TOKENS_PER_S else value <= limit)
        advice = () if passed else tuple(map(str, adviser.advise(metric, limit)))
        verdicts.append(ExpectationVerdict(metric, limit, value, passed, advice))
    failed = filter(figures.has_failed, seen.requests)
    assumptions = [*scenario.assumptions, *(SIMULATED_ASSUMPTIONS if simulated else ())]
    if scenario.simulator:
        assumptions.append("the simulator's own users send further requests, which the figures leave out")
    if skipped_s := sum(until_s - from_s for from_s, until_s in seen.skipped):
        assumptions.append(f"{span(skipped_s)} of quiet time, which were skipped, went like the time before them")
    return DrillReport(
        simulated=simulated,
        seed=seed,
        placements={name: serving(job) for name, job in figures.jobs_at(seen, 0.0).items() if job.plan},
        faults=faults,
        metrics={metric.value: value for metric, value in values.items()},
        verdicts=tuple(verdicts),
        errors=dict(Counter(request.error or "no end by the end of the drill" for request in failed)),
        assumptions=tuple(assumptions),
        scenario=scenario,
        observations=seen,
    )
