"""Runs the scenarios of many seeds, several at once."""

from __future__ import annotations

import gc
import logging
import os
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from multiprocessing import get_context
from pathlib import Path

from simulations.peers.run import RunOutcome, Simulation
from simulations.peers.scenario import (
    FAULTY_S,
    TOKENS,
    Scenario,
    behind_routers,
    of_seed,
    read,
    with_sleepers,
    with_weights,
)

#: A run leaves about 3 MB behind, so a process is replaced after so many.
SEEDS_A_PROCESS = 100


@dataclass(frozen=True)
class ScenarioSource:
    """The source of scenarios: a file, or else each seed draws its own from these parameters."""

    file: Path | None = None
    sites: int = 8
    faulty_s: float = FAULTY_S
    #: Draw only faults of these kinds; empty for all.
    kinds: Sequence[str] = ()
    #: See `Scenario.tokens`.
    tokens: int = TOKENS
    #: How many sites can only dial out; with 0 the seed decides.
    routers: int = 0
    #: See `Scenario.recurrent`.
    recurrent: bool = False
    #: See `Scenario.draft_model`.
    draft_model: bool = False
    #: Whether all sites but the hub sleep.
    sleep: bool = False
    #: Whether the model has users' size, and has to travel.
    weights: bool = False

    def scenario(self, seed: int) -> Scenario:
        """Return the scenario to simulate for a random seed. Raises ConfigError."""
        if self.file is not None:
            return read(self.file, seed)
        if self.sleep:
            return with_sleepers(seed, self.sites, self.faulty_s)
        drawn = (with_weights if self.weights else of_seed)(seed, self.sites, self.faulty_s, self.kinds)
        drawn = replace(drawn, tokens=self.tokens, recurrent=self.recurrent, draft_model=self.draft_model)
        return behind_routers(drawn, self.routers) if self.routers else drawn


def run_all(
    source: ScenarioSource, seeds: Sequence[int], processes: int | None = None
) -> Iterator[tuple[RunOutcome, float]]:
    """Run the seeds in `processes` processes (default: one a core). Yields each outcome and its CPU seconds, in
    order.
    """
    size = SEEDS_A_PROCESS * (processes or os.cpu_count() or 1)
    for first in range(0, len(seeds), size):
        with ProcessPoolExecutor(processes, mp_context=get_context("spawn"), initializer=quiet) as pool:
            yield from pool.map(partial(run_one, source), seeds[first : first + size])


def run_one(source: ScenarioSource, seed: int) -> tuple[RunOutcome, float]:
    """Run one seed in this process. Returns its outcome and its CPU seconds."""
    began_s = time.process_time()
    outcome = Simulation(source.scenario(seed)).run()
    return outcome, time.process_time() - began_s


def quiet() -> None:
    """Disable logging, which would cost more than the simulation, and freeze the GC: see `deterministic`."""
    logging.disable(logging.CRITICAL)
    gc.freeze()
