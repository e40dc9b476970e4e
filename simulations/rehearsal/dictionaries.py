"""The types of the plain dictionaries that `DrillReport.to_dict` and `SweepReport.to_dict` return."""

from collections.abc import Sequence
from typing import TypedDict


class TimelineEventDict(TypedDict):
    """The fields of `simulations.rehearsal.outcomes.TimelineEvent`."""

    at_s: float
    what: str


class JobImpactDict(TypedDict):
    """The fields of `simulations.rehearsal.outcomes.JobImpact`."""

    job: str
    pause_s: float
    failed_requests: int
    tokens_per_s_before: float | None
    tokens_per_s_during: float | None
    tokens_per_s_after: float | None
    pauses_s: dict[str, float]


class FaultOutcomeDict(TypedDict):
    """The fields of `simulations.rehearsal.outcomes.FaultOutcome`."""

    fault: str
    at_s: float
    until_s: float
    events: Sequence[TimelineEventDict]
    jobs: Sequence[JobImpactDict]
    fetched_bytes: int
    price_per_hour_before: float
    price_per_hour_during: float
    pause_s: float


class ExpectationVerdictDict(TypedDict):
    """The fields of `simulations.rehearsal.report.ExpectationVerdict`."""

    metric: str
    limit: float
    value: float | None
    passed: bool
    advice: Sequence[str]


class ViolationDict(TypedDict):
    """The fields of `simulations.rehearsal.observations.Violation`."""

    check: str
    at_s: float
    what: str


class DrillReportDict(TypedDict):
    """The result of `DrillReport.to_dict`. `DrillReport` explains the keys."""

    simulated: bool
    seed: int
    placements: dict[str, str]
    faults: list[FaultOutcomeDict]
    metrics: dict[str, float | None]
    verdicts: list[ExpectationVerdictDict]
    errors: dict[str, int]
    assumptions: list[str]
    passed: bool
    requests: int
    #: The length of the scenario.
    duration_s: float
    violations: list[ViolationDict]
    name: str
    checks: dict[str, str]


class SingleLossDict(TypedDict):
    """The fields of `simulations.rehearsal.single_losses.SingleLoss`."""

    target: str
    kind: str
    sites: Sequence[str]
    also: Sequence[str]
    roles: Sequence[str]


class SweepRowDict(TypedDict):
    """The fields and the figures of `simulations.rehearsal.sweep_report.SweepRow`."""

    loss: SingleLossDict
    passed: bool
    pause_s: float | None
    failed_requests: int
    tokens_per_s: float | None
    left_out: int
    left_out_at: list[str]
    has_clients: bool
    report: DrillReportDict


class SweepReportDict(TypedDict):
    """The result of `SweepReport.to_dict`. `SweepReport` explains the keys."""

    simulated: bool
    passed: bool
    seed: int
    #: When each loss begins.
    at_s: float
    #: How long each loss lasts; None if it does not end.
    for_s: float | None
    rows: list[SweepRowDict]
    assumptions: list[str]
