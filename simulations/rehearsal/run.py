"""Runs a scenario, and returns its report."""

from __future__ import annotations

import os
import random
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final

from mesh.errors import ConfigError
from mesh.scenarios import read_scenario
from simulations.rehearsal.isolation import simulate_apart
from simulations.rehearsal.report import DrillReport, report_of
from topology.scenario import MeshScenario

#: The longest time by which a seed delays the faults.
MAX_SHIFT_S: Final = 30.0


def run_drill(
    scenario: MeshScenario | str | os.PathLike[str],
    *,
    seed: int = 0,
    progress: Callable[[str], None] | None = None,
    record: str | os.PathLike[str] | None = None,
) -> DrillReport:
    """Run a scenario on simulated peers in virtual time. It needs no running mesh, root, GPU or download.

    Args:
        scenario: A scenario from `read_scenario` or `build_scenario`, or the path of a scenario file.
        seed: Equal seeds give equal reports. With 0 the faults come as written. Any other seed delays them all by up
            to 30 s, so that they meet the requests at another moment.
        progress: Called every simulated second with a line on how far the run is.
        record: A file to write, which a peer's web page can replay.

    Returns:
        What followed each fault, and a verdict on each expectation. A failed expectation raises nothing.

    Raises:
        ConfigError: The file has a mistake, or the scenario has no job or is too large for a drill.
        PlanError: A job does not fit, even before any fault.

    Example:
        report = simulations.run_drill("three-regions.toml")
        assert report.passed, str(report)
    """
    scenario = shifted(drillable(scenario, may_be_toy=True), seed)
    seen = simulate_apart(scenario, seed, progress or (lambda line: None), None if record is None else Path(record))
    return report_of(scenario, seen, seed=seed)


def drillable(scenario: MeshScenario | str | os.PathLike[str], *, may_be_toy: bool = False) -> MeshScenario:
    """The scenario, or that of a file. Raises ConfigError if it has no job, as only a seed's toy may."""
    if not isinstance(scenario, MeshScenario):
        scenario = read_scenario(Path(scenario))
    if not (scenario.jobs or (may_be_toy and scenario.simulator)):
        raise ConfigError('a drill needs a job: add [[jobs]] with a model, such as model = "llama-3-70b"')
    return scenario


def shifted(scenario: MeshScenario, seed: int) -> MeshScenario:
    """The scenario as a seed runs it. All faults, and the end, are delayed alike, so they keep their distances."""
    if not seed or not scenario.faults:
        return scenario
    shift_s = round(random.Random(seed).uniform(0.0, min(MAX_SHIFT_S, scenario.duration_s / 4)), 1)
    faults = tuple(replace(fault, at_s=fault.at_s + shift_s) for fault in scenario.faults)
    return replace(scenario, faults=faults, duration_s=scenario.duration_s + shift_s)
