"""The types of the plain dictionaries that `DrillReport.to_dict` returns."""

from collections.abc import Sequence

# Before Python 3.12 pydantic refuses the one of `typing`.
from typing_extensions import TypedDict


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
