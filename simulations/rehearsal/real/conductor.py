"""The process that starts a scenario's peers and clients, submits its jobs, and plays its timeline."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import trio

import mesh
from mesh.cli.models.inspection import inspected
from mesh.client.admin import Admin
from mesh.devices.vendors.cpu import free_bytes
from mesh.models.gguf_names import is_gguf
from mesh.protocol.values import JobStatus
from simulations.processes import DrillError, Fleet, wait_calibrated, wait_converged
from simulations.rehearsal.child import Channel, child_process
from simulations.rehearsal.observations import Observations
from simulations.rehearsal.real.clients import Entry, Manner, loads_running, send_load
from simulations.rehearsal.real.fitting import fitted, on_loopback, unlinked_pairs
from simulations.rehearsal.real.sites import emulated_links, fleet_of, own_environment, place_models
from simulations.rehearsal.real.speeds import with_devices, with_own_formats, with_slowdown
from simulations.rehearsal.real.watching import Watcher
from simulations.rig.ground import CONVERGE_S, small_gguf
from simulations.rig.injector import FleetInjector
from simulations.rig.timeline import play_timeline
from topology.scenario import MeshScenario, ScenarioJob
from topology.units import format_duration

#: How long the peers may take to calibrate their devices, which they do at the lowest priority.
CALIBRATION_S: Final = 180.0
_OF_REQUESTS: Final = (
    "requests asked the model to count, without draft tokens; the clock started after one undisturbed answer, with "
    "which all others were compared"
)


def conduct(caller: Channel, scenario: MeshScenario, loopback: bool) -> tuple[MeshScenario, Observations]:
    """Do the work of `run_real`, and send `caller` its progress. It needs a process of its own."""
    if loopback:
        scenario = on_loopback(scenario)
    files = {job.name: _local_file(job) or small_gguf() for job in scenario.jobs}
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(own_environment())
        links = None
        if not loopback:
            try:
                links = stack.enter_context(emulated_links(scenario))
            except DrillError:
                scenario = on_loopback(scenario)
        stand_ins = {
            job.name: replace(inspected(str(files[job.name])), name=files[job.name].stem)
            for job in scenario.jobs
            if not _local_file(job)
        }
        scenario = fitted(scenario, stand_ins, free_bytes())
        place_models(scenario, files, folder / "models")
        os.chdir(folder)  # a client would take a model's name for a file of the caller's directory
        caller.send(f"starting the peers {'on loopback' if links is None else 'in network namespaces'}")
        fleet = stack.enter_context(fleet_of(scenario, links, folder / "models"))
        injector = stack.enter_context(contextlib.closing(FleetInjector(fleet, links)))
        clients = []
        for load in scenario.loads:
            entry = Entry(fleet.address(load.site), fleet.token, links.client_spaces[load.site] if links else "")
            clients.append(stack.enter_context(child_process(send_load, load, entry, scenario.duration_s, Manner())))
        scenario = _prepared(scenario, fleet, caller.send)
        first = {job.name: _serve(job, files[job.name], fleet, caller.send) for job in scenario.jobs}
        caller.send("asking for the undisturbed answers")
        computed_s = []
        for load, client in zip(scenario.loads, clients, strict=True):
            client.send(first[load.job].id)
            computed_s.append(client.receive()[1])
        caller.send(f"playing the timeline, which takes {format_duration(scenario.duration_s)}")
        watcher = Watcher(fleet, list(fleet.sites), first, time.time())
        trio.run(_play, scenario, injector, watcher, clients, caller.send)
    jobs = tuple(_as_run(job, files[job.name], first[job.name]) for job in scenario.jobs)
    scenario = replace(scenario, jobs=jobs, assumptions=(*scenario.assumptions, _OF_REQUESTS))
    return with_slowdown(scenario, computed_s), watcher.observations


def _local_file(job: ScenarioJob) -> Path | None:
    path = Path(job.source).expanduser()
    return path.absolute() if is_gguf(path.name) and path.is_file() else None


def _prepared(scenario: MeshScenario, fleet: Fleet, progress: Callable[[str], None]) -> MeshScenario:
    """Wait for the peers, mark and drain them as the file says, and return the scenario with their own devices."""
    stated = scenario.snapshot.sites
    authority = stated[0].name
    unlinked = unlinked_pairs(scenario)
    wait_converged(fleet, authority, CONVERGE_S, unlinked=unlinked)
    trusted = [site.name for site in stated if site.trusted]
    if trusted and any(job.constraints.get("trusted_only") for job in scenario.jobs):
        with Admin(fleet.address(authority), token=fleet.token) as admin:
            admin.set_trusted(trusted)
    for site in stated:
        if site.drained:
            with mesh.Mesh(fleet.address(site.name), token=fleet.token) as client:
                client.drain()
    progress("waiting until the peers have calibrated their devices")
    try:
        measured = wait_calibrated(fleet, authority, CALIBRATION_S, unlinked=unlinked)
    except DrillError:
        measured = wait_converged(fleet, authority, CONVERGE_S, unlinked=unlinked)
        assumed = "the machine was too busy for a calibration, so the devices' speeds are estimates"
        scenario = replace(scenario, assumptions=(*scenario.assumptions, assumed))
    sites = tuple(replace(site, disk=in_file.disk) for site, in_file in zip(measured.sites, stated, strict=True))
    scenario = replace(scenario, snapshot=replace(scenario.snapshot, sites=sites))
    return with_own_formats(with_devices(scenario, lambda device: replace(device, held=())))


def _serve(job: ScenarioJob, file: Path, fleet: Fleet, progress: Callable[[str], None]) -> JobStatus:
    """Submit a job at its owner, and wait until it serves. Raises its MeshError."""
    progress(f"loading {job.name}")
    with mesh.Mesh(fleet.address(job.owner), token=fleet.token) as client:
        try:
            return client.submit(file.name, job.strategy, job.constraints, share=False).wait().refresh()
        except mesh.MeshError as error:
            raise error.within(f"{job.name} on real peers") from None


async def _play(
    scenario: MeshScenario,
    injector: FleetInjector,
    watcher: Watcher,
    clients: Sequence[Channel],
    progress: Callable[[str], None],
) -> None:
    def note(what: str) -> None:
        progress(f"{time.time() - watcher.zero_s:.0f} s: {what}")

    async with loads_running(clients, watcher) as nursery:
        nursery.start_soon(partial(play_timeline, scenario.faults, injector, note=note, on_error=note))
        await trio.sleep(scenario.duration_s)
        note("waiting for the last answers")


def _as_run(job: ScenarioJob, file: Path, status: JobStatus) -> ScenarioJob:
    assert status.plan is not None, "a job that serves has a plan"
    return replace(job, model=status.plan.model, source=str(file), plan=status.plan)
