"""Runs a scenario on the real control plane in virtual time.

    start the peers -> submit the jobs -> play the timeline under load -> wait for the last answers

The timeline begins when all jobs serve, so the first load's weights travel in no time.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from mesh.errors import MeshError
from mesh.rpc.client_bridge import unary
from mesh.wire.v1.identity_pb2 import TrustRequest
from mesh.wire.v1.identity_pb2_grpc import IdentityStub
from simulations.peers.records.recording import recording
from simulations.peers.user import Client
from simulations.peers.virtual.network import Note
from simulations.peers.virtual.process import VirtualProcess, chance_of, deterministic
from simulations.rehearsal.observations import Observations
from simulations.rehearsal.virtual_load import USER, VirtualLoad
from simulations.rehearsal.virtual_mesh import build_mesh, plain
from simulations.rehearsal.virtual_observer import VirtualObserver
from simulations.rehearsal.virtual_timeline import VirtualTimeline
from simulations.rehearsal.words import clock_time
from topology.cache_size import smallest
from topology.scenario import MeshScenario, ScenarioJob

#: The time in which the peers find each other and measure their links, and that in which gossip spreads a change.
JOINING_S, SPREADING_S = 15.0, 3.0
#: The longest wait for a first load, and for the requests that are open at the end of the timeline.
LOADING_S, LAST_ANSWERS_S = 600.0, 900.0
#: The interval between two looks at the mesh.
LOOK_S: Final = 1.0
#: Constraints that name further files, which simulated sites do not have.
_OF_FILES: Final = ("draft", "adapters")

#: A callback that gets a line on how far a run is.
Progress = Callable[[str], None]


def simulate(
    scenario: MeshScenario,
    seed: int = 0,
    *,
    progress: Progress = lambda line: None,
    record: Path | None = None,
    note: Note | None = None,
) -> Observations:
    """Run a scenario in this process. Equal seeds give equal runs if PYTHONHASHSEED is fixed.

    Args:
        scenario: It has at least one job. Its faults happen exactly at their times.
        seed: Decides packets' jitter, the order of tasks, and the prompts.
        progress: Called every virtual second.
        record: The file for a recording that a peer's page replays.
        note: Called with everything that happens, for a trace.

    Raises:
        MeshError: A job cannot start, as when it fits nowhere.
    """
    with deterministic(seed):
        run = VirtualRun(scenario, seed, progress, note)
        try:
            run.prepare()
            return run.play(record)
        finally:
            run.close()


class VirtualRun:
    """One run of a scenario: see `simulate`."""

    def __init__(self, scenario: MeshScenario, seed: int, progress: Progress, note: Note | None = None) -> None:
        self.mesh = build_mesh(scenario, seed, note)
        self._scenario = scenario
        self._seed = seed
        self._progress = progress
        self._observer = VirtualObserver(self.mesh)
        self._chance = chance_of(seed, "operator")
        self._job_ids: dict[str, str] = {}
        self._loads: list[VirtualLoad] = []
        self._timeline: VirtualTimeline | None = None

    def prepare(self) -> None:
        """Start the peers, the jobs and the clients. Raises MeshError."""
        mesh, scenario = self.mesh, self._scenario
        mesh.start(sorted(mesh.sites, key=lambda name: name != mesh.identities.hub))
        self._wait(JOINING_S)
        for site in scenario.snapshot.sites:
            if site.drained:
                mesh.sites[site.name].drain(True)
        if not all(site.trusted for site in scenario.snapshot.sites):
            self._call(self._mark_trusted, mesh.identities.hub, user="")
        self._load_jobs()
        for number, load in enumerate(scenario.loads):
            chance = chance_of(self._seed, "load", number)
            self._loads.append(VirtualLoad(mesh, load, self._job_ids[load.job], self._observer, chance, number=number))
        self._wait(LOADING_S, until=lambda: all(load.is_connected for load in self._loads))

    def _load_jobs(self) -> None:
        floor, weights = self.mesh.floor, self.mesh.world.weights
        assert weights is not None
        read_bytes_per_s = floor.read_bytes_per_s
        floor.read_bytes_per_s = weights.loaded_by_s = math.inf
        self._wait(SPREADING_S)
        for job in sorted(self._scenario.jobs, key=lambda job: job.plan is None):
            self._call(partial(self._submit, job), job.owner, user=USER)
            self._wait(SPREADING_S)
        floor.read_bytes_per_s = read_bytes_per_s
        weights.loaded_by_s = 0.0

    async def _submit(self, job: ScenarioJob, client: Client) -> None:
        self.mesh.planner.first_plan = job.plan and replace(smallest(job.plan), model=plain(job.model), displaces=())
        constraints = {key: value for key, value in job.constraints.items() if key not in _OF_FILES or value == "off"}
        submitted = await client.submit(job.model.name, job.strategy, constraints, share=False)
        await submitted.wait(LOADING_S)
        self.mesh.planner.first_plan = None
        self._job_ids[job.name] = submitted.id
        self._observer.jobs[submitted.id] = job

    async def _mark_trusted(self, client: Client) -> None:
        """Do what `mesh trust` does. The first mark ends the trust in all other sites."""
        sites, connection = self._scenario.snapshot.sites, client._connection
        for trusted, names in (True, list(self.mesh.sites)), (False, [s.name for s in sites if not s.trusted]):
            request = TrustRequest(sites=names, trusted=trusted)
            await unary(connection, IdentityStub(connection.transport).SetTrust, request, "trust", LOADING_S)

    def play(self, record: Path | None = None) -> Observations:
        """Play the timeline, and wait for the requests that are open at its end."""
        mesh, scenario = self.mesh, self._scenario
        self._observer.begin()
        for load in self._loads:
            load.begin(scenario.duration_s)
        with recording(mesh, record) if record else nullcontext(lambda fault: None) as announce:
            self._timeline = VirtualTimeline(scenario, mesh, self._observer, announce)
            self._wait(math.inf, until=lambda: self._observer.now_s >= scenario.duration_s)
            self._wait(LAST_ANSWERS_S, until=lambda: not any(load.process.alive for load in self._loads))
        self._observer.seen.ended_s = self._observer.now_s
        return self._observer.seen

    def close(self) -> None:
        """Kill the clients and the peers."""
        for load in self._loads:
            load.process.kill()
        self.mesh.close()

    def _call(self, work: Callable[[Client], Awaitable[None]], site: str, *, user: str) -> None:
        """Run `work` with a client at a site, until it has ended. Raises what `work` raises."""

        async def main() -> None:
            client = Client(self.mesh.identities, process, self._chance, user)
            try:
                await work(client)
            finally:
                client.close()

        ends: list[BaseException | None] = []
        process = VirtualProcess(self.mesh.clock, USER, site, main, on_end=ends.append)
        self._wait(math.inf, until=lambda: bool(ends))  # every call of a client has a deadline
        if ends[0] is not None:
            raise ends[0]

    def _wait(self, seconds: float, until: Callable[[], bool] = lambda: False) -> None:
        """Let time pass. Raises the exception of a peer, worker or client that has crashed."""
        mesh, observer = self.mesh, self._observer
        until_s = mesh.clock.now_s + seconds
        while mesh.clock.now_s < until_s and not until():
            if self._timeline is not None:
                self._timeline.schedule(LOOK_S)
            mesh.advance(min(until_s, mesh.clock.now_s + LOOK_S))
            crashes = [error for site in mesh.sites.values() for error in site.faults]
            crashes += (load.error for load in self._loads if load.error is not None)
            crashes += (MeshError(f"an internal error in {bug}") for bug in mesh.floor.bugs)
            if crashes:
                raise crashes[0]
            observer.look()
            self._progress(self._how_far())

    def _how_far(self) -> str:
        now_s, duration_s = self._observer.now_s, self._scenario.duration_s
        if now_s < 0:
            return f"starting {len(self.mesh.sites)} simulated sites and their jobs ({self.mesh.clock.now_s:.0f} s)"
        waiting = ", waiting for the last answers" if now_s > duration_s else ""
        return f"simulated {clock_time(now_s)} of {clock_time(duration_s)}{waiting}"
