"""Plays a scenario's updates on a simulated mesh, with the real client."""

from __future__ import annotations

import random
from dataclasses import replace
from functools import partial
from typing import Final

import trio

from mesh.errors import JobNotFound, MeshError, PeerBusy, PeerUnreachable
from simulations.peers.identities import OPERATOR
from simulations.peers.simulated_mesh import SimulatedMesh
from simulations.peers.user import Client
from simulations.peers.virtual.process import VirtualProcess
from simulations.rehearsal.virtual_observer import VirtualObserver
from topology.model import ModelSpec
from topology.scenario import FaultAction, MeshScenario, ScenarioJob, TimedFault

#: Constraints that name further files, which simulated sites do not have.
_OF_FILES: Final = ("draft", "adapters")
#: The operator tries so often to reach the job, and pauses in between.
_ATTEMPTS, _PAUSE_S = 3, 10.0


def service_of(scenario: MeshScenario, job: ScenarioJob) -> str:
    """The name under which a job is submitted; empty unless the scenario updates it."""
    is_updated = any(fault.action is FaultAction.UPDATE and fault.target == job.name for fault in scenario.faults)
    return f"service-{scenario.jobs.index(job)}" if is_updated else ""


def versions_of(scenario: MeshScenario, job: ScenarioJob) -> list[ModelSpec]:
    """A job's model, and then the same shape under another name for each update that brings new weights."""
    count = sum(fault.has_new_weights and fault.target == job.name for fault in scenario.faults)
    return [job.model, *(replace(job.model, name=f"{job.model.name}-v{number + 2}") for number in range(count))]


def submitted_constraints(job: ScenarioJob) -> dict[str, object]:
    """Those of a job's constraints that simulated sites can meet."""
    return {key: value for key, value in job.constraints.items() if key not in _OF_FILES or value == "off"}


class VirtualUpdates:
    """The operator who updates a `scenario`'s jobs, and notes how each update ends.

    The operator allows an update to widen, but accepts no pause, so a refusal shows the predicted one.
    """

    def __init__(
        self, mesh: SimulatedMesh, scenario: MeshScenario, observer: VirtualObserver, chance: random.Random
    ) -> None:
        self.processes: list[VirtualProcess] = []
        self._mesh = mesh
        self._scenario = scenario
        self._observer = observer
        self._chance = chance
        #: By name: each job as the scenario has it, as it was last asked for, and the weights that are still to come.
        self._first = {job.name: job for job in scenario.jobs}
        self._asked = dict(self._first)
        self._versions = {job.name: iter(versions_of(scenario, job)[1:]) for job in scenario.jobs}

    def begin(self, fault: TimedFault) -> None:
        """Submit an update now: at the job's first owner, or if that is down, at another site."""
        job = self._asked[fault.target]
        model = next(self._versions[job.name]) if fault.has_new_weights else job.model
        job = replace(job, model=model, constraints=job.constraints if fault.constraints is None else fault.constraints)
        sites = sorted(self._mesh.sites.values(), key=lambda site: (not site.runs, site.name != job.owner))
        place = f"operator at {sites[0].name}"
        self._mesh.network.homes[place] = sites[0].name
        run = partial(self._run, job, sites[0].name, len(self.processes))
        self.processes.append(VirtualProcess(self._mesh.clock, place, place, run))

    async def _run(self, job: ScenarioJob, site: str, number: int) -> None:
        client = Client(self._mesh.identities, self.processes[number], self._chance, OPERATOR, at=site)
        try:
            what = await self._update(client, job)
        except MeshError as error:
            what = f"the update of {job.name} fails: {error}"
        finally:
            client.close()
        self._observer.seen.notes.append((self._observer.now_s, what))

    async def _update(self, client: Client, job: ScenarioJob) -> str:
        name = service_of(self._scenario, self._first[job.name])
        for attempt in reversed(range(_ATTEMPTS)):
            try:
                await client.job(
                    name
                )  # or the submission would begin a second service, while the first is out of reach
                handle = await client.submit(
                    job.model.name, job.strategy, submitted_constraints(job), name=name, widen=True
                )
                break
            except JobNotFound, PeerBusy, PeerUnreachable:
                if not attempt:
                    raise
            await trio.sleep(_PAUSE_S)
        await handle.wait()
        self._asked[job.name] = job
        return f"{job.name} serves revision {handle.revision}"
