"""Runs a scenario once for every single loss, in as many processes as the machine has cores."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from multiprocessing.connection import wait
from typing import Final

from mesh.devices.vendors.cpu import free_bytes, usable_threads
from mesh.errors import MeshError
from mesh.processes.cgroup import read_cgroup
from simulations.rehearsal.child import Channel
from simulations.rehearsal.figures import jobs_at
from simulations.rehearsal.isolation import simulate_apart, simulation
from simulations.rehearsal.observations import Observations
from simulations.rehearsal.run import drillable, shifted
from simulations.rehearsal.single_losses import SingleLoss, losing, single_losses, with_one_loss
from simulations.rehearsal.sweep_report import SweepReport, row_of, worst_first
from topology.scenario import MeshScenario

#: The memory that is set aside for each simulation. One of the example takes a fifth of it.
_RUN_BYTES: Final = 1 << 30

SweepProgress = Callable[[int, int, Sequence[str]], None]


def run_sweep(
    scenario: MeshScenario | str | os.PathLike[str],
    *,
    seed: int = 0,
    progress: Callable[[int, int, Sequence[str]], None] | None = None,
) -> SweepReport:
    """Simulate the loss of each region, site and used device in turn, in place of a scenario's faults.

    Each loss has the time and the length of the scenario's first `lose`. Without one it begins after 2 minutes, and
    lasts 5. The rows run in parallel.

    Args:
        scenario: A scenario from `read_scenario` or `build_scenario`, or the path of a scenario file.
        seed: As for `run_drill`, for all rows.
        progress: Called with the number of rows that are done, the number of all rows, and a line for each running row.

    Returns:
        A row for each loss, the worst first. A failed expectation raises nothing.

    Raises:
        ConfigError: The file has a mistake, or the scenario has no job or is too large for a drill.
        PlanError: A job does not fit, even before any fault.

    Example:
        sweep = simulations.run_sweep("three-regions.toml")
        assert sweep.passed, str(sweep)
    """
    tell = progress or (lambda done, total, lines: None)
    scenario = shifted(with_one_loss(drillable(scenario)), seed)
    # Only a run tells which devices and relays the jobs' owners choose.
    start = replace(scenario, loads=(), faults=(), duration_s=1.0)
    jobs = jobs_at(simulate_apart(start, seed, lambda line: tell(0, 0, [line]), None), 0.0).values()
    scenarios = {loss: losing(scenario, loss) for loss in single_losses(scenario.snapshot, jobs)}
    with closing(_side_by_side(scenarios, seed, tell)) as runs:
        rows = {loss: row_of(loss, scenarios[loss], seen, seed) for loss, seen in runs}
    return SweepReport(seed, worst_first([rows[loss] for loss in scenarios]), scenario)


def _side_by_side(
    scenarios: Mapping[SingleLoss, MeshScenario], seed: int, tell: SweepProgress
) -> Generator[tuple[SingleLoss, Observations]]:
    """Yield each run as it ends. Closing the generator ends those that go on."""
    at_once = max(1, min(usable_threads(read_cgroup()), free_bytes() // _RUN_BYTES))
    waiting = deque(scenarios)
    running: dict[Channel, tuple[SingleLoss, ExitStack]] = {}
    lines: dict[Channel, str] = {}
    with ExitStack() as all_runs:

        def start_more() -> None:
            while waiting and len(running) < at_once:
                loss, run = waiting.popleft(), all_runs.enter_context(ExitStack())
                running[run.enter_context(simulation(scenarios[loss], seed))] = loss, run

        start_more()
        while running:
            readable = wait([channel.fileno() for channel in running])
            channel = next(channel for channel in running if channel.fileno() in readable)
            loss, run = running[channel]
            try:
                answer = channel.receive()
            except MeshError as error:
                raise error.within(f"the loss of {loss.target}") from None
            if isinstance(answer, Observations):
                run.close()
                del running[channel]
                start_more()
                yield loss, answer
            else:
                lines[channel] = f"lose {loss.target}: {answer}"
            done = len(scenarios) - len(waiting) - len(running)
            tell(done, len(scenarios), [lines[each] for each in running if each in lines])
