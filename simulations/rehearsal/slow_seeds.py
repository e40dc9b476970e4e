"""Seeds in which a device or a link becomes slow for good, and their invariant.

    python -m simulations.rehearsal.slow_seeds 0 20

Two minutes after the change, the job must have 0.9 of the rate that it has in an *informed* run. There the device or
link is as slow from the start, and the planner knows that.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import combinations, pairwise
from statistics import median
from typing import Any, Final

from mesh.scenarios import build_scenario
from simulations.peers.virtual.process import chance_of
from simulations.rehearsal.observations import Observations
from simulations.rehearsal.virtual import simulate
from topology import Device, Site, partition
from topology.replan.measured import slower
from topology.scenario import MeshScenario

#: When faults begin, how long the job may take to adapt, and for how long its rate is then measured.
FAULT_S, ADAPTING_S, MEASURED_S = 30, 120, 30
MIN_SHARE: Final = 0.9
#: A token takes a fifth of a second on it, so that minutes are cheap to simulate.
_DEVICE: Final = {"type": "L4", "memory_bandwidth": "30 GB/s", "flops": {"float16": 5e12, "bfloat16": 5e12}}
#: The arguments of `like_sites` for one device, two stages, two shards, and two replicas.
_LAYOUTS: Final[Sequence[Mapping[str, Any]]] = (
    {},
    {"memory": "4.5 GB"},
    {"memory": "5.5 GB", "sites": "ab"},
    {"stages": 2},
    {"devices": 2, "sites": "a", "min_latency": "low"},
    {"replicas": 2},
)


def like_sites(
    *faults: Mapping[str, Any],
    sites: str = "abc",
    devices: int = 1,
    memory: str = "20 GB",
    streams: int = 1,
    seconds: int = FAULT_S + ADAPTING_S + MEASURED_S,
    **constraints: Any,
) -> MeshScenario:
    """A job of 4.9 GB on equal sites, one for each letter. The site "home" owns it, and has its file and its users."""
    computing = [{"name": name, "devices": [{**_DEVICE, "memory": memory}] * devices} for name in sites]
    pairs = combinations([*sites, "home"], 2)
    job = {"model": "llama-3-8b:Q4_K_M", "owner": "home", "weights_at": ["home"]}
    return build_scenario(
        {
            "duration": f"{seconds} s",
            "sites": [*computing, {"name": "home", "devices": []}],
            "links": [{"from": a, "to": b, "rtt": "10 ms", "bandwidth": "10 Gbit/s"} for a, b in pairs],
            "jobs": [{**job, "constraints": {"context": 512, "draft": "off", **constraints}}],
            "load": [{"from": "home", "streams": streams, "prompt_tokens": 20, "answer_tokens": 20}],
            "faults": [{"at": f"{FAULT_S} s", **fault} for fault in faults],
        }
    )


def planned(scenario: MeshScenario) -> MeshScenario:
    """The scenario with its first plan, so that the jitter of links does not choose among equal sites."""
    (job,) = scenario.jobs
    plan = partition(scenario.snapshot, job.model, job.constraints, origin=job.owner)
    return replace(scenario, jobs=(replace(job, plan=plan),))


def draw(seed: int) -> MeshScenario:
    """Draw a layout, a load, and a lasting fault of a device or link that the job uses."""
    chance = chance_of(seed, "slow")
    layout = {**_LAYOUTS[seed % len(_LAYOUTS)], "streams": chance.choice((1, 3, 6))}
    plan = planned(like_sites(**layout)).jobs[0].plan
    assert plan is not None
    fault: dict[str, Any] = {"slow": chance.choice(plan.shards).key, "slowdown": chance.choice((1.7, 2, 3, 5, 10))}
    if len(plan.stages) == 2 and chance.random() < 1 / 3:
        fault = {"slow": " - ".join(plan.sites), "delay": f"{chance.choice((100, 300))} ms"}
    return planned(like_sites(fault, **layout))


def last_rate(seen: Observations, scenario: MeshScenario) -> float:
    """A stream's tokens a second in the last `MEASURED_S` of a run.

    The median leaves out the waits for others' prefills, which depend on whether the streams happen to be in step.
    """
    gaps = (gap for request in seen.requests for gap in pairwise(request.tokens_s))
    return 1 / median(end_s - start_s for start_s, end_s in gaps if 0 <= scenario.duration_s - end_s <= MEASURED_S)


def informed(scenario: MeshScenario) -> MeshScenario:
    """The scenario whose only fault is part of its hardware."""
    (fault,), snapshot = scenario.faults, scenario.snapshot

    def true(site: Site, device: Device) -> Device:
        return slower(device, fault.slowdown) if site.name in fault.sites and device.name == fault.device else device

    sites = tuple(replace(site, devices=tuple(true(site, d) for d in site.devices)) for site in snapshot.sites)
    links = tuple(
        replace(link, rtt_s=link.rtt_s + fault.delay_s) if {link.source, link.target} == set(fault.sites) else link
        for link in snapshot.links
    )
    snapshot = replace(snapshot, sites=sites, links=links)
    return planned(replace(scenario, snapshot=snapshot, faults=(), duration_s=MEASURED_S + 10))


def share_of_best(scenario: MeshScenario, seen: Observations) -> float:
    """The rate at the end of a run over that of the informed run."""
    best = informed(scenario)
    return last_rate(seen, scenario) / last_rate(simulate(best), best)


def main(first: int, end: int) -> int:
    """Run a range of seeds, and print a line for each. Returns 1 if any breaks the invariant."""
    shares = []
    for seed in range(first, end):
        scenario = draw(seed)
        shares.append(share_of_best(scenario, simulate(scenario, seed)))
        sys.stdout.write(f"seed {seed}, slow {scenario.faults[0].target}: {shares[-1]:.2f} of the informed rate\n")
    return int(any(share < MIN_SHARE for share in shares))


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
