"""Gives a scenario the speed that this machine's devices have, so that its simulation can be compared with its run."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from statistics import median

from mesh.devices import ggml_process
from mesh.devices.vendors.cpu import free_bytes
from topology import Device
from topology.model import CALIBRATED
from topology.scenario import MeshScenario
from topology.step_cost import stage_cost


def with_own_formats(scenario: MeshScenario) -> MeshScenario:
    """Calibrate the devices for the formats of the jobs' files too, which takes some seconds.

    Peers calibrate four formats, and derive the others from the nearest.
    """
    formats = {form.name for job in scenario.jobs for form in job.model.formats if form.own} - CALIBRATED.keys()
    decoding, _ = ggml_process.measured(threads=1, free_bytes=free_bytes(), formats=sorted(formats))
    return with_devices(scenario, lambda device: replace(device, decoding=device.decoding | decoding))


def with_slowdown(scenario: MeshScenario, computed_s: Sequence[Sequence[float]]) -> MeshScenario:
    """Slow all devices by as much as sharing one machine with all peers does. The jobs have their plans.

    `computed_s` has, for each load, the seconds that devices computed for the tokens of its undisturbed answer. Those
    include no all-reduce, link or wait, which are left to the simulation.
    """
    plans = {job.name: job.plan for job in scenario.jobs}
    ratios = []
    for load, tokens_s in zip(scenario.loads, computed_s, strict=True):
        if tokens_s and (plan := plans[load.job]) is not None:
            batch = [(1, load.prompt_tokens + load.answer_tokens // 2)]
            steps = (stage_cost(scenario.snapshot, plan.model, stage).step(batch, 1) for stage in plan.stages)
            ratios.append(median(tokens_s) / sum(step.compute_s for step in steps))
    if not ratios:
        return scenario
    slowdown = median(ratios)
    assumed = f"in the undisturbed answer, devices took {slowdown:.2f} times as long as in their calibration"
    scenario = replace(scenario, assumptions=(*scenario.assumptions, assumed))
    return with_devices(scenario, lambda device: replace(device, slowdown=slowdown))


def with_devices(scenario: MeshScenario, change: Callable[[Device], Device]) -> MeshScenario:
    """The scenario with `change` applied to each device."""
    sites = tuple(replace(site, devices=tuple(map(change, site.devices))) for site in scenario.snapshot.sites)
    return replace(scenario, snapshot=replace(scenario.snapshot, sites=sites))
