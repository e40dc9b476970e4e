"""Simulates a scenario in a process of its own.

A simulation changes trio, logging and the garbage collector, and repeats only with a fixed PYTHONHASHSEED.
"""

from __future__ import annotations

import os
import resource
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from simulations.rehearsal.child import Channel, child_process
from simulations.rehearsal.observations import Observations
from topology.scenario import MeshScenario

#: Each simulated peer holds a file descriptor, and macOS allows 256 by default.
_OPEN_FILES: Final = 4096


def simulate_apart(
    scenario: MeshScenario, seed: int, progress: Callable[[str], None], record: Path | None
) -> Observations:
    """Run `simulations.rehearsal.virtual.simulate` in a new process. Raises its errors, or DrillError if it dies."""
    with simulation(scenario, seed, record) as channel:
        while not isinstance(answer := channel.receive(), Observations):
            progress(answer)
    return answer


@contextmanager
def simulation(scenario: MeshScenario, seed: int, record: Path | None = None) -> Iterator[Channel]:
    """Start a simulation, whose channel gives lines of progress and then the `Observations`. The block ends it."""
    # Settings of a running mesh, such as MESH_TOKEN, are not for simulated clients.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("MESH_")}
    with TemporaryDirectory(prefix="isthmus-drill-") as folder:
        environment |= {"PYTHONHASHSEED": "0", "TMPDIR": folder}
        with child_process(_simulate, scenario, seed, record, environment=environment) as channel:
            yield channel


def _simulate(channel: Channel, scenario: MeshScenario, seed: int, record: Path | None) -> Observations:
    # Only the child needs the daemon's code.
    from simulations.peers.virtual.process import quiet
    from simulations.rehearsal.virtual import simulate

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(ValueError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, _OPEN_FILES), hard))
    quiet()
    # An exception at any point of a simulated peer could not unwind, and the parent deletes the files.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    return simulate(scenario, seed, progress=channel.send, record=record)
