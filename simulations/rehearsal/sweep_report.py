"""The report of a sweep: one row for each single loss, the worst first. Pure."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from dataclasses import asdict, dataclass, field, replace
from typing import Final, cast

from simulations.rehearsal.dictionaries import SingleLossDict, SweepReportDict, SweepRowDict
from simulations.rehearsal.observations import Observations
from simulations.rehearsal.report import SIMULATED_ASSUMPTIONS, DrillReport, report_of, verdict_lines
from simulations.rehearsal.single_losses import SingleLoss, without_lost_clients
from simulations.rehearsal.words import counted, listed, span
from topology.scenario import MeshScenario, Metric

#: The titles of `cells`.
HEAD: Final = ("lose", "pause", "failed", "tokens/s", "expectations", "notes")
_LEFT_OUT: Final = "a request that is left out still goes to another peer, but counts in no figure"


@dataclass(frozen=True)
class SweepRow:
    """One loss of a sweep, and what followed it.

    Attributes:
        loss: What was lost.
        report: The drill of this loss alone, without the requests that were left out.
        left_out: How many requests were left out, because they would have entered at a lost site.
        left_out_at: The sites of those requests.
        has_clients: False if no request is left from the loss on. Only `cost_per_hour` is judged then.
    """

    loss: SingleLoss
    report: DrillReport
    left_out: int
    left_out_at: tuple[str, ...]
    has_clients: bool

    @property
    def passed(self) -> bool:
        """Whether every expectation that could be judged was met."""
        return self.report.passed

    @property
    def pause_s(self) -> float | None:
        """The longest pause of any load from the loss on; None if no client is left."""
        return self.report.faults[0].pause_s if self.has_clients else None

    @property
    def failed_requests(self) -> int:
        """The requests that ended with an error, or never."""
        return sum(self.report.errors.values())

    @property
    def tokens_per_s(self) -> float | None:
        """The rate of the slowest job while the loss lasted; None if no job answered then."""
        rates = (job.tokens_per_s_during for job in self.report.faults[0].jobs)
        return min((rate for rate in rates if rate is not None), default=None)


@dataclass(frozen=True, repr=False)
class SweepReport:
    """The result of a sweep. `print(sweep)` shows what `mesh drill run FILE --sweep` prints.

    Attributes:
        seed: The seed that repeats it.
        rows: One for each loss. Those that miss an expectation come first, and then it goes by the requests that
            failed or were left out, by the pause and by the rate.
        scenario: What all rows share. Its one fault has their time and length.
    """

    seed: int
    rows: tuple[SweepRow, ...]
    scenario: MeshScenario = field(compare=False)

    @property
    def passed(self) -> bool:
        """Whether every row has met every expectation."""
        return all(row.passed for row in self.rows)

    @property
    def assumptions(self) -> tuple[str, ...]:
        """What was taken for granted in all rows, one sentence each."""
        left_out = [_LEFT_OUT] if any(row.left_out for row in self.rows) else []
        return (*self.scenario.assumptions, *left_out, *SIMULATED_ASSUMPTIONS)

    @property
    def title(self) -> str:
        """One line on what ran."""
        size = f"{counted(len(self.scenario.snapshot.sites), 'site')}, {span(self.scenario.duration_s)}"
        return f"Simulated sweep: {size}, {_losses(len(self.rows))}, seed {self.seed}"

    @property
    def summary(self) -> str:
        """One line on how many rows have met the expectations."""
        if not self.scenario.expectations:
            return "No expectations are set (simulated)"
        judged = [row for row in self.rows if row.report.verdicts]
        others = f", and {len(self.rows) - len(judged)} left no client" if len(judged) < len(self.rows) else ""
        met = f"{sum(row.passed for row in judged)} of {_losses(len(judged))} met every expectation"
        return f"{met}{others} (simulated)"

    def to_dict(self) -> SweepReportDict:
        """Convert the report to plain data.

        Returns:
            The JSON document of `mesh drill run FILE --sweep --json`.
        """
        (fault,) = self.scenario.faults
        return {
            "simulated": True,
            "passed": self.passed,
            "seed": self.seed,
            "at_s": fault.at_s,
            "for_s": fault.for_s if fault.for_s < math.inf else None,
            "rows": [_row_dict(row) for row in self.rows],
            "assumptions": list(self.assumptions),
        }

    def __repr__(self) -> str:
        return f"<SweepReport: {self.title}. {self.summary}>"

    def __str__(self) -> str:
        table = [HEAD, *map(cells, self.rows)]
        widths = [max(map(len, column)) for column in zip(*table, strict=True)]
        lines = ("   ".join(map(str.ljust, line, widths, strict=True)).rstrip() for line in table)
        return "\n".join([*lines_above(self), "", *lines, "", *lines_below(self)])


def cells(row: SweepRow) -> tuple[str, ...]:
    """A row as the table shows it."""
    missed = [verdict.metric for verdict in row.report.verdicts if not verdict.passed]
    notes = list(row.loss.roles)
    if row.left_out:
        notes.append(f"{counted(row.left_out, 'request')} from {listed(row.left_out_at)} left out")
    if not row.has_clients:
        notes.append("no client is left")
    if row.report.violations:
        notes.append(f"{counted(len(row.report.violations), 'rule')} of Isthmus broken")
    return (
        str(row.loss),
        "-" if row.pause_s is None else span(row.pause_s),
        str(row.failed_requests),
        "-" if row.tokens_per_s is None else f"{row.tokens_per_s:.1f}",
        f"FAIL {', '.join(missed)}" if missed else "pass" if row.report.verdicts else "-",
        "; ".join(notes),
    )


def lines_above(sweep: SweepReport) -> Iterator[str]:
    """Yield the text before a sweep's table."""
    yield sweep.title
    yield from (f"  assumed: {assumption}" for assumption in sweep.assumptions)


def lines_below(sweep: SweepReport) -> Iterator[str]:
    """Yield the text after a sweep's table: the advice for its worst row, and the summary."""
    worst = sweep.rows[0]
    if not worst.passed:
        yield f"The worst is the loss of {worst.loss.target}. --html and --json have the whole report of each row."
        yield from verdict_lines([verdict for verdict in worst.report.verdicts if not verdict.passed])
    if any(row.report.violations for row in sweep.rows):
        yield "A broken rule of Isthmus is no mistake in your file, and fails no row. --html and --json name the rules."
    yield sweep.summary


def row_of(loss: SingleLoss, scenario: MeshScenario, seen: Observations, seed: int) -> SweepRow:
    """Build the row of a run in which `scenario` had this loss."""
    seen, left_out = without_lost_clients(scenario, seen)
    has_clients = any(each.ended_s is None or each.ended_s >= scenario.faults[0].at_s for each in seen.requests)
    if not has_clients:
        limit = scenario.expectations.get(Metric.COST_PER_HOUR)
        scenario = replace(scenario, expectations={} if limit is None else {Metric.COST_PER_HOUR: limit})
    return SweepRow(
        loss=loss,
        report=report_of(scenario, seen, seed=seed),
        left_out=sum(request.count for request in left_out),
        left_out_at=tuple(sorted({scenario.loads[request.load].site for request in left_out})),
        has_clients=has_clients,
    )


def worst_first(rows: Iterable[SweepRow]) -> tuple[SweepRow, ...]:
    """The rows in the order of a sweep's table."""

    def badness(row: SweepRow) -> tuple[bool, int, float, float]:
        # Rows that differ only by jitter keep their order.
        pause_s, rate = round(row.pause_s or 0.0, 1), round(row.tokens_per_s or 0.0, 1)
        # A request that is left out is not the job's fault, but its user has got no answer either.
        return not row.passed, row.failed_requests + row.left_out, pause_s, -rate

    return tuple(sorted(rows, key=badness, reverse=True))


def _losses(count: int) -> str:
    return "1 loss" if count == 1 else f"{count} losses"


def _row_dict(row: SweepRow) -> SweepRowDict:
    return {
        "loss": cast(SingleLossDict, asdict(row.loss)),
        "passed": row.passed,
        "pause_s": row.pause_s,
        "failed_requests": row.failed_requests,
        "tokens_per_s": row.tokens_per_s,
        "left_out": row.left_out,
        "left_out_at": list(row.left_out_at),
        "has_clients": row.has_clients,
        "report": row.report.to_dict(),
    }
