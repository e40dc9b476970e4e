"""The drill `slow-links`: each site has its own disk, only the owner has the model's file, and weights take minutes."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import numpy as np
import trio

from mesh.client import aio
from simulations.drills.catalogue import SLOW_LINKS
from simulations.drills.ground import DrillSites, device_for, ground
from simulations.drills.play import LOADING_S, Question, play
from simulations.drills.prompts import COUNTING
from simulations.drills.record import DrillRecord
from simulations.drills.surroundings import join_trio_threads
from simulations.latency import Matrix
from simulations.processes import ending_on_signals

SITES: Final = ("home", "second", "third")
#: Bits per second, at which a stage travels for a minute, and the round trip.
RATE, RTT_MS = 8e6, 30.0
#: The default model needs two such devices.
MEMORY_BYTES: Final = 180 << 20


def run(model: Path) -> DrillRecord:
    """Run the drill on new sites. Raises DrillError if they cannot be set up, or the error of a job that fails."""
    apart = Matrix(SITES, RTT_MS * (1 - np.eye(len(SITES))))
    with (
        ending_on_signals(),
        ground(apart, device_for(MEMORY_BYTES), rate=RATE, own_disks=True, preload="auto") as sites,
    ):
        join_trio_threads()
        return trio.run(_perform, sites, model.absolute())


async def _perform(sites: DrillSites, model: Path) -> DrillRecord:
    async with aio.Mesh(sites.address(sites.owner), token=sites.token) as client:
        job = await client.submit(str(model), "auto", {"draft": "off"})
        await job.wait(LOADING_S)
        whole = await job.generate(COUNTING, max_tokens=SLOW_LINKS.tokens, ignore_eos=True)
        return await play(SLOW_LINKS, sites, job, Question(COUNTING, SLOW_LINKS.tokens, whole.token_ids))
