"""`mesh drill run FILE`. `mesh.cli.site.drill` has the options."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from rich.console import Console, Group
from rich.live import Live
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn
from rich.text import Text

from mesh.cli.tables import say, table
from mesh.errors import ConfigError
from mesh.scenarios import read_scenario
from simulations.processes import ending_on_signals
from simulations.rehearsal.output import check_output, say_lines, showing_progress, write_page
from simulations.rehearsal.page import page, sweep_page
from simulations.rehearsal.report import DrillReport, report_of
from simulations.rehearsal.run import run_drill
from simulations.rehearsal.sweep import SweepProgress, run_sweep
from simulations.rehearsal.sweep_report import HEAD, cells, lines_above, lines_below
from simulations.rehearsal.words import counted, figure
from topology import ConstraintError, Constraints
from topology.scenario import MeshScenario, Metric


def run(
    path: Path,
    *,
    constraints: Mapping[str, Any],
    seeds: range,
    real: bool,
    loopback: bool,
    quiet: bool,
    html: Path | None,
    record: Path | None,
    sweep: bool = False,
) -> dict[str, Any]:
    """Run a scenario file once for each seed, print the reports unless `quiet`, and return their JSON document.

    `constraints` override those of all jobs. With `real`, peers on this machine play the timeline, and then their mesh
    is simulated for comparison. With `sweep`, every single loss runs with the first seed instead. Raises ConfigError,
    and the errors of `run_drill`.
    """
    scenario = _constrained(read_scenario(path), constraints)
    for option, output in ("--html", html), ("--record", record):
        check_output(option, output, path)
    if sweep:
        return _sweep(scenario, seeds[0], quiet=quiet, html=html)
    reports, documents = [], []
    for seed in seeds:
        twin = None
        with ending_on_signals(), showing_progress(quiet=quiet) as progress:
            if real:
                report = _run_on_real_peers(scenario, progress, loopback=loopback)
                twin = run_drill(replace(report.scenario, expectations={}), progress=progress)
            else:
                report = run_drill(scenario, seed=seed, progress=progress, record=record)
        reports.append(report)
        documents.append(report.to_dict() | ({"simulation": twin.to_dict()} if twin else {}))
        if not quiet:
            _show(report, twin, is_first=seed == seeds[0])
    failed = [report.seed for report in reports if not report.passed]
    if len(seeds) > 1 and not (quiet or real):
        again = f"; --seed {failed[0]} repeats the first that failed" if failed else ""
        say(f"\n{len(seeds) - len(failed)} of {counted(len(seeds), 'simulated run')} passed{again}")
    if html is not None:
        write_page(html, page(reports))
    return {"simulated": not real, "passed": not failed, "runs": documents}


def _sweep(scenario: MeshScenario, seed: int, *, quiet: bool, html: Path | None) -> dict[str, Any]:
    with ending_on_signals(), _progress_of_rows(quiet=quiet) as progress:
        sweep = run_sweep(scenario, seed=seed, progress=progress)
    if not quiet:
        say_lines(lines_above(sweep))
        table(list(HEAD), [list(cells(row)) for row in sweep.rows], right=range(1, 4))
        say_lines(lines_below(sweep))
    if html is not None:
        write_page(html, sweep_page(sweep))
    return dict(sweep.to_dict())


def _run_on_real_peers(scenario: MeshScenario, progress: Callable[[str], None], *, loopback: bool) -> DrillReport:
    from simulations.rehearsal.real import run_real  # a simulation should not wait for its imports

    return report_of(*run_real(scenario, loopback=loopback, progress=progress), simulated=False)


def _constrained(scenario: MeshScenario, constraints: Mapping[str, Any]) -> MeshScenario:
    """The scenario with further constraints for all jobs. A saved placement may not meet them, so it is dropped."""
    if not constraints:
        return scenario
    jobs = tuple(replace(job, constraints={**job.constraints, **constraints}, plan=None) for job in scenario.jobs)
    try:
        for job in jobs:
            Constraints.parse(job.constraints)
    except ConstraintError as error:
        raise ConfigError(f"--constraint: {error}") from None
    return replace(scenario, jobs=jobs)


def _show(report: DrillReport, twin: DrillReport | None, *, is_first: bool) -> None:
    """Print a report, and beside a real one the figures of its simulated `twin`."""
    text = str(report) if is_first else f"\n{replace(report, assumptions=())}"
    say_lines(text.split("\n"))
    if twin is not None:
        say("\nThe same sites, simulated with their measured speeds:")
        for metric in Metric.LONGEST_PAUSE, Metric.TOKENS_PER_S:
            real, simulated = (figure(metric, each.metrics[metric]) for each in (report, twin))
            say(f"      {metric}: {real} real, {simulated} simulated")


@contextmanager
def _progress_of_rows(*, quiet: bool) -> Iterator[SweepProgress]:
    """As `_progress`, for a sweep. A terminal gets a bar, with a line for each running row below it."""
    if not sys.stderr.isatty():
        with showing_progress(quiet=quiet) as show:
            yield lambda done, total, lines: show(f"{done} of {total} losses done" if total else lines[0])
        return
    bar = Progress(TextColumn("losses"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
    task = bar.add_task("", total=None)
    with Live(bar, console=Console(stderr=True), transient=True) as live:

        def draw(done: int, total: int, lines: Sequence[str]) -> None:
            bar.update(task, completed=done, total=total or None)
            live.update(Group(bar, *(Text(f"  {line}") for line in lines)))

        yield draw
