"""The drill `slow-links`: each site has its own disk, only the owner has the model's file, and weights take minutes."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import numpy as np

from simulations.drills.catalogue import SLOW_LINKS, read_drill
from simulations.drills.perform import perform
from simulations.latency import Matrix
from simulations.processes import ending_on_signals
from simulations.rehearsal.output import showing_progress
from simulations.rehearsal.report import DrillReport
from simulations.rig.ground import device_for, ground
from simulations.rig.surroundings import join_trio_threads
from topology.scenario import FaultAction

SITES: Final = ("home", "second", "third")
#: Bits per second, at which a stage travels for a minute, and the round trip.
RATE, RTT_MS = 8e6, 30.0
#: The default model needs two such devices.
MEMORY_BYTES: Final = 180 << 20


def run(model: Path, *, quiet: bool) -> DrillReport:
    """Run the drill on new sites. Raises DrillError if they cannot be set up, or the error of a job that fails."""
    apart = Matrix(SITES, RTT_MS * (1 - np.eye(len(SITES))))
    with (
        ending_on_signals(),
        ground(apart, device_for(MEMORY_BYTES), rate=RATE, own_disks=True, preload="auto") as sites,
    ):
        join_trio_threads()
        drill = read_drill(SLOW_LINKS).with_job(str(model.absolute()), {"draft": "off"})
        with showing_progress(quiet=quiet) as progress:
            return perform(drill, sites, progress, spares_before=FaultAction.KILL)
