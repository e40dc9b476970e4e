"""Runs the scenarios of many seeds, several at once, and shrinks one that fails."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any, NamedTuple

from mesh.common.user_documents import read_file
from mesh.errors import ConfigError, MeshError
from mesh.scenarios import build_scenario
from simulations.peers.settings import TOKENS
from simulations.peers.virtual.network import Note
from simulations.peers.virtual.process import quiet
from simulations.rehearsal.observations import Observations, Violation
from simulations.rehearsal.virtual import RunOutcome, Simulation
from simulations.seeds import toy
from simulations.seeds.meshes import draw_mesh

#: A run leaves about 3 MB behind, so a process is replaced after so many.
SEEDS_A_PROCESS = 100

#: The content of a scenario file.
Document = Mapping[str, Any]


@dataclass(frozen=True)
class ScenarioSource:
    """The source of scenarios: a file, or else each seed draws its own from these parameters."""

    file: Path | None = None
    sites: int = 8
    faulty_s: float = toy.FAULTY_S
    #: Draw only faults of these kinds; empty for all.
    kinds: Sequence[str] = ()
    #: How many sites can only dial out; with 0 the seed decides.
    routers: int = 0
    #: For these three see `SimulatorSettings`.
    tokens: int = TOKENS
    recurrent: bool = False
    draft_model: bool = False
    #: Whether the scenario is a toy; one in which all sites but the hub sleep; one whose model has to travel.
    is_toy: bool = False
    sleep: bool = False
    weights: bool = False

    def document(self, seed: int) -> Document:
        """The scenario of a seed. Raises ConfigError."""
        if self.file is not None:
            return _read(self.file, seed)
        if self.sleep:
            return toy.with_sleepers(seed, self.sites, self.faulty_s).document()
        options: dict[str, Any] = {"tokens": self.tokens, "recurrent": self.recurrent, "draft_model": self.draft_model}
        if not (self.is_toy or self.weights):
            return draw_mesh(seed, self.sites, self.faulty_s, self.kinds, routers=self.routers, **options)
        drawn = (toy.with_weights if self.weights else toy.of_seed)(seed, self.sites, self.faulty_s, self.kinds)
        drawn = replace(drawn, **options)
        return (toy.behind_routers(drawn, self.routers) if self.routers else drawn).document()


def _read(path: Path, seed: int) -> Document:
    """The scenario of a file. The seed is added to the file's own, as `mesh drill run` adds it."""
    document = read_file(path, ConfigError, "scenario")
    try:
        table = build_scenario(document).simulator
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from None
    return {**document, "simulator": {**table, "seed": table.get("seed", 0) + seed}}


class SeedResult(NamedTuple):
    """A seed, the scenario that it ran, how that went, and the CPU time."""

    seed: int
    document: Document
    outcome: RunOutcome
    took_s: float


def play(document: Document, *, note: Note | None = None, record: Path | None = None) -> RunOutcome:
    """Run a scenario to its end, in this process. A job that cannot start is a violation. Raises ConfigError."""
    simulation = Simulation(build_scenario(document), note=note)
    try:
        return simulation.run(record, stops=False)
    except ConfigError:
        raise
    except MeshError as error:
        violations = [*simulation.wrongs, Violation("jobs_start", 0.0, str(error))]
        return RunOutcome(Observations(violations=violations), simulation.network.trace)


def run_all(source: ScenarioSource, seeds: Sequence[int], processes: int | None = None) -> Iterator[SeedResult]:
    """Run the seeds in `processes` processes (default: one a core), and yield their results in order."""
    size = SEEDS_A_PROCESS * (processes or os.cpu_count() or 1)
    for first in range(0, len(seeds), size):
        with ProcessPoolExecutor(processes, mp_context=get_context("spawn"), initializer=quiet) as pool:
            yield from pool.map(partial(run_one, source), seeds[first : first + size])


def run_one(source: ScenarioSource, seed: int, *, note: Note | None = None, record: Path | None = None) -> SeedResult:
    """Run one seed in this process."""
    began_s, document = time.process_time(), source.document(seed)
    outcome = play(document, note=note, record=record)
    return SeedResult(seed, document, outcome, time.process_time() - began_s)


def shrink(document: Document, run: Callable[[Document], RunOutcome] = play) -> tuple[Document, RunOutcome]:
    """Remove faults while the same check still fails (delta debugging, Zeller 2002). Returns the smallest run."""
    smallest = run(document)
    size = len(document.get("faults", ()))
    while smallest.wrongs and size:
        faults, check = document["faults"], smallest.wrongs[0].check
        for start in range(0, len(faults), size):
            fewer = {**document, "faults": faults[:start] + faults[start + size :]}
            outcome = run(fewer)
            if any(wrong.check == check for wrong in outcome.wrongs):
                document, smallest = fewer, outcome
                size = min(size, len(fewer["faults"]))
                break
        else:
            size //= 2
    return document, smallest
