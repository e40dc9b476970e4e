"""Plays the file of a named drill on running sites, with the clients and the watcher of any file on real peers."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Final

import trio

import mesh
from mesh.daemon.jobs.rights import MEMBERS
from mesh.daemon.owner.succession.successor import SETTLED_S
from mesh.errors import MeshError, NotAllowed
from mesh.protocol.job_states import JobState
from mesh.protocol.values import JobStatus
from simulations.drills.catalogue import Drill
from simulations.drills.record import JOB, DrillRecord
from simulations.drills.roles import Role, aimed, cast, named_roles
from simulations.drills.routers import RoutedSites
from simulations.processes import POLL_S, DrillError
from simulations.rehearsal.child import Channel, child_process
from simulations.rehearsal.real.clients import Cue, Entry, Manner, loads_running, send_load
from simulations.rehearsal.real.watching import Watcher
from simulations.rehearsal.report import DrillReport
from simulations.rig.answers import IDLE_S, Answer, Question
from simulations.rig.ground import LOADING_S, READY_S, DrillSites, rest
from simulations.rig.prompts import COUNTING, STORY
from simulations.rig.timeline import play_timeline
from topology.scenario import FaultAction, MeshScenario, TimedFault

Sites = DrillSites | RoutedSites
_ASSUMED: Final = {
    "loopback": "the sites ran on loopback, where calls between peers take no time",
    "routers": "links between routers had no delay",
}


def perform(
    drill: Drill, sites: Sites, progress: Callable[[str], None], *, spares_before: FaultAction | None = None
) -> DrillReport:
    """Undo the faults of earlier runs, submit the drill's job, and play its timeline. Then each site's account asks.

    A fault with the action `spares_before` waits until the job's spare copies are complete. Raises DrillError if no
    site has one of the drill's roles, and the job's MeshError if it fails to start.
    """
    scenario, fleet = drill.scenario, sites.fleet
    (job,), (load,) = scenario.jobs, scenario.loads
    snapshot = sites.restore()
    progress(f"{drill.name}: loading the job")
    with contextlib.ExitStack() as stack:
        first = stack.enter_context(_serving(scenario, sites))
        settled_s = time.monotonic() + SETTLED_S
        load = replace(load, site=_roles(scenario, first)[load.site])
        entry = Entry(fleet.address(load.site), fleet.token)
        manner = Manner(STORY if job.constraints.get("dtype") == "float32" else COUNTING, {"idle_timeout_s": IDLE_S})
        client = stack.enter_context(child_process(send_load, load, entry, math.inf, manner))
        client.send(first.id)
        question, _ = client.receive()
        time.sleep(max(0.0, settled_s - time.monotonic()))  # only then do the job's successors start to preload
        rest(fleet)
        first = _status(sites, first.id)
        watcher = Watcher(fleet, sites.in_reach, {JOB: first}, time.time())
        record = DrillRecord(snapshot, first, watcher.zero_s, seen=watcher.observations)
        timeline = _Timeline(scenario, sites, client, record, lambda what: progress(f"{drill.name}: {what}"))
        trio.run(timeline.play, watcher, spares_before)
        record.last = _status(sites, first.id)
        told = sites.as_accounts(partial(_first_token_fault, first.id, question))
        record.problems += [f"the account of {site}: {fault}" for site, fault in told.items() if fault]
        assumed = tuple(filter(None, [_ASSUMED.get(sites.network)]))
        return record.report(drill.name, replace(scenario, loads=(load,), assumptions=assumed), drill.checks)


class _Timeline:
    """Does a file's faults one after the other, each in the middle of one of the answers that `client` gets."""

    def __init__(
        self,
        scenario: MeshScenario,
        sites: Sites,
        client: Channel,
        record: DrillRecord,
        progress: Callable[[str], None],
    ) -> None:
        self._scenario = scenario
        self._sites = sites
        self._client = client
        self._record = record
        self._progress = progress
        self._roles = _roles(scenario, record.first)

    async def play(self, watcher: Watcher, spares_before: FaultAction | None) -> None:
        clock_s = 0.0
        async with loads_running([self._client], watcher):
            for fault in self._scenario.faults:
                await trio.sleep(max(0.0, fault.at_s - clock_s))
                if fault.action is spares_before:
                    await self._await_spares()
                await self._strike(aimed(fault, self._roles, self._sites.fleet.sites))
                clock_s = fault.at_s + (fault.for_s if fault.for_s < math.inf else 0.0)
            self._client.send(Cue.STOP)

    async def _strike(self, fault: TimedFault) -> None:
        record = self._record
        self._client.send(Cue.AWAIT_ANSWER)
        await trio.lowlevel.wait_readable(self._client.fileno())
        self._client.receive()
        began_s, now = record.now_s(), [replace(fault, at_s=0.0)]
        await play_timeline(now, self._sites.injector, note=self._progress, on_error=record.problems.append)
        has_ended = fault.for_s < math.inf
        record.faults.append(replace(fault, at_s=began_s, for_s=record.now_s() - began_s if has_ended else math.inf))
        if has_ended:
            try:
                await trio.to_thread.run_sync(self._sites.settle)
                record.note("all sites see each other")
            except MeshError as error:
                record.problems.append(str(error))

    async def _await_spares(self) -> None:
        with trio.move_on_after(LOADING_S):
            while True:
                status = await trio.to_thread.run_sync(_status, self._sites, self._record.first.id)
                if status.state == JobState.READY and status.survival.get("spare_share") == 1:
                    self._record.note(f"the spare copies are in place: {status.survival['line']}")
                    self._roles = _roles(self._scenario, status)  # the job may have moved in the minutes before
                    return
                await trio.sleep(1.0)
        self._record.problems.append(f"the spare copies were not in place within {LOADING_S:g} s")


@contextlib.contextmanager
def _serving(scenario: MeshScenario, sites: Sites) -> Iterator[JobStatus]:
    """Yield the status of the scenario's new job once it serves, with all its standbys. The block cancels it.

    If the drill needs a mirrored stage and the planner mirrors the owner's, which is another drill, the standby's site
    submits the job instead.
    """
    (stated,) = scenario.jobs
    with contextlib.ExitStack() as stack:

        def submit(owner: str) -> mesh.Job:
            client = stack.enter_context(mesh.Mesh(sites.fleet.address(owner), token=sites.fleet.token))
            return client.submit(stated.source, stated.strategy, stated.constraints, share=False, users=[MEMBERS])

        job = submit(sites.owner)
        roles = cast(job.plan, sites.owner) if job.plan else {}
        if Role.MIRRORED in named_roles(scenario) - roles.keys() and Role.STANDBY in roles:
            job.cancel()
            job = submit(roles[Role.STANDBY])
        stack.callback(_cancel, sites, job.id)
        job.wait(LOADING_S)
        standbys = int(stated.constraints.get("standbys", 0))
        status = next(status for status in job.watch(LOADING_S) if len(status.standing_by) >= standbys)
        yield status


def _roles(scenario: MeshScenario, status: JobStatus) -> dict[str, str]:
    """The site of each role. Raises DrillError if the job has none for one that the scenario names."""
    roles = cast(status.plan, status.owner) if status.plan else {}
    if missing := named_roles(scenario) - roles.keys():
        raise DrillError(f"the job has no site for the role {min(missing)!r}: give it more with --sites")
    return roles


def _connected(sites: Sites) -> mesh.Mesh:
    """A client of the first peer that runs."""
    return mesh.Mesh(sites.fleet.address(next(filter(sites.fleet.alive, sites.in_reach))), token=sites.fleet.token)


def _status(sites: Sites, job_id: str) -> JobStatus:
    """A job's status once it is ready, or else after `READY_S`."""
    with _connected(sites) as client:
        job = client.job(job_id)
        with contextlib.suppress(MeshError):  # the job's state shows the failure
            job.wait(READY_S)
        return job.refresh()


def _cancel(sites: Sites, job_id: str) -> None:
    with contextlib.suppress(MeshError), _connected(sites) as client:
        client.job(job_id).cancel()


def _first_token_fault(job: str, question: Question, client: mesh.Mesh) -> str:
    """Ask a job for one token, and return what is wrong with it, or "". A site that has just returned gets time."""
    answer, deadline = Answer(question.expected[:1]), time.monotonic() + READY_S
    while True:
        try:
            answer.tokens += client.job(job).generate(question.prompt, max_tokens=1, ignore_eos=True).token_ids
        except MeshError as error:
            if isinstance(error, NotAllowed) or time.monotonic() > deadline:
                return str(error)
            time.sleep(POLL_S)
        else:
            return answer.fault
