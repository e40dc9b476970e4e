"""Rehearse failures of a mesh that you describe, without owning it.

    import simulations

    scenario = simulations.read_scenario("three-regions.toml")
    report = simulations.run_drill(scenario)
    print(report)
    assert report.passed

`build_scenario` takes the content of such a file as a dictionary, and `run_sweep` tries every single loss in place of
its faults. The real gossip, planner, owners and rings run in virtual time, on simulated devices and links. Each name
loads what it needs at its first use.

In the source, `peers` runs many sites in one process, and `rehearsal` plays a scenario file on them. `processes` starts
real peers on one machine, `rig` breaks those, `nat` puts them behind routers, and `drills` has the named drills.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from mesh.scenarios import build_scenario, read_scenario
    from simulations.rehearsal.observations import Violation
    from simulations.rehearsal.outcomes import FaultOutcome, JobImpact
    from simulations.rehearsal.report import DrillReport, ExpectationVerdict
    from simulations.rehearsal.run import run_drill
    from simulations.rehearsal.single_losses import SingleLoss
    from simulations.rehearsal.sweep import run_sweep
    from simulations.rehearsal.sweep_report import SweepReport, SweepRow
    from topology.scenario import MeshScenario

__all__ = [
    "DrillReport",
    "ExpectationVerdict",
    "FaultOutcome",
    "JobImpact",
    "MeshScenario",
    "SingleLoss",
    "SweepReport",
    "SweepRow",
    "Violation",
    "build_scenario",
    "read_scenario",
    "run_drill",
    "run_sweep",
]

_MODULES = {
    "DrillReport": "simulations.rehearsal.report",
    "ExpectationVerdict": "simulations.rehearsal.report",
    "FaultOutcome": "simulations.rehearsal.outcomes",
    "JobImpact": "simulations.rehearsal.outcomes",
    "MeshScenario": "topology.scenario",
    "SingleLoss": "simulations.rehearsal.single_losses",
    "SweepReport": "simulations.rehearsal.sweep_report",
    "SweepRow": "simulations.rehearsal.sweep_report",
    "Violation": "simulations.rehearsal.observations",
    "build_scenario": "mesh.scenarios",
    "read_scenario": "mesh.scenarios",
    "run_drill": "simulations.rehearsal.run",
    "run_sweep": "simulations.rehearsal.sweep",
}


def __getattr__(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module 'simulations' has no attribute {name!r}")
    return getattr(importlib.import_module(_MODULES[name]), name)


def __dir__() -> list[str]:
    return list(__all__)
