"""Toy scenarios: sites with one made-up device each, whose users submit a toy model while faults come and go.

They take a second to run, so the pinned races, the planted bugs and most tests of the control plane use them. A toy
scenario is drawn from a seed, and then translated into a scenario file.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from mesh.scenarios import build_scenario
from simulations.peers.peer import GIB
from simulations.peers.power import SleepingMachine
from simulations.peers.settings import AMPLE_BUDGET, SimulatorSettings, settings_table
from simulations.peers.stand_ins import MODEL, toy_site
from simulations.peers.virtual.network import HOME, SYMMETRIC, Note
from simulations.peers.virtual.process import chance_of
from simulations.peers.weights.world import WeightsSetup
from simulations.rehearsal.virtual import Simulation
from simulations.seeds.faults import FIRST_S, JOIN, Fault, draw, draw_join, seconds
from topology.files.cluster import site_document

#: With the time for recovering, and for the users to leave, a run takes some ten virtual minutes.
FAULTY_S = 540.0
#: Sizes of devices, and the memory to allow for each job. A job takes some 9 GiB, so it needs two or three devices. The
#: rest covers the reserve and the loss of a site.
MEMORY_GIB, JOB_GIB = (4, 5, 6, 8), 16.0
#: A device that holds the whole model, in the seeds where replicas follow load.
ROOMY_GIB = 12.0
#: The share of users who are their site's account, and that of seeds in which only the hub can be dialled.
ACCOUNTS, HOMES = 2 / 3, 1 / 3
#: The faults that are drawn where sites sleep.
BESIDE_SLEEP = ("kill", "lose", "lose:hub", "cut", "cut:half", "cut:link", "crowd", "kill_worker", "slow:loss")
#: A seed draws the constraints of its first user's job from these.
CONSTRAINTS: tuple[Mapping[str, Any], ...] = (
    {},
    {},
    {"min_latency": "low"},
    {"standbys": 1},
    {"standbys": 1, "mirror": True},
    {"standbys": 2, "mirror": True},
    {"replicas": 2},
    {"private": True},
)
#: The share of seeds in which that job also keeps its weights or its text from one site.
CONFINED = 0.2
#: Where weights travel: the layers, hidden size and MLP columns of models with 60 to 400 GB, the Mbit/s of uplinks, the
#: time for a first load before any fault, and the faults.
LARGE_SHAPES, UPLINKS_MBPS = ((60, 6144, 20480), (80, 8192, 28672), (96, 12288, 49152)), (20, 50, 100, 300, 1000)
FIRST_LOAD_S = 45.0
BESIDE_WEIGHTS = (
    "kill",
    "wipe",
    "lose",
    "stop",
    "drain",
    "freeze",
    "cut",
    "flap",
    "suspend",
    "kill_worker",
    "lose:hub",
    "cut:half",
    "cut:link",
    "slow",
)


@dataclass(frozen=True)
class Scenario(SimulatorSettings):
    """The sites, users and faults of a toy run. Latencies and the users' requests are drawn from the seed."""

    #: The size of each site's device, by site name.
    memory_gib: Mapping[str, float] = field(default_factory=dict)
    faults: tuple[Fault, ...] = ()
    users: int = field(default=2, kw_only=True)
    #: Faults happen in this many seconds from the start.
    faulty_s: float = field(default=FAULTY_S, kw_only=True)

    @property
    def hub(self) -> str:
        """The site that created the cluster: the first that is there from the beginning, and that others can dial."""
        later = {name for fault in self.faults if fault.kind == JOIN for name in fault.sites}
        return next(name for name in self.memory_gib if name not in later and name not in self.routers)

    def document(self) -> dict[str, Any]:
        """The content of the scenario file that says the same."""
        sites = (toy_site(name, int(gib * GIB), self.model) for name, gib in self.memory_gib.items())
        return {
            "duration": seconds(self.faulty_s),
            "simulator": settings_table(self),
            "sites": [site_document(site) for site in sites],
            "faults": [entry for fault in self.faults for entry in fault.entries()],
        }

    def simulation(self, note: Note | None = None) -> Simulation:
        """A run of the scenario that has not begun. Raises ConfigError."""
        return Simulation(build_scenario(self.document()), note=note)


def of_seed(seed: int, sites: int = 8, faulty_s: float = FAULTY_S, kinds: Sequence[str] = ()) -> Scenario:
    """Draw a simulation's scenario from a random seed, with faults of the given kinds (default: any)."""
    chance = chance_of(seed, "scenario")
    names = [f"s{number}" for number in range(sites)]
    memory_gib = {name: float(chance.choice(MEMORY_GIB)) for name in names}
    faults = draw(chance, names, faulty_s, kinds)
    users = min(chance.choice((1, 2, 3)), max(1, int(sum(memory_gib.values()) / JOB_GIB)))
    poisons, trains, tasks = (chance.random() < 0.25 for _ in range(3))
    visitors, constraints = int(chance.random() < 0.1), chance.choice(CONSTRAINTS)
    if (join := draw_join(chance, f"s{sites}", faulty_s, kinds)) is not None:
        memory_gib[f"s{sites}"] = float(chance.choice(MEMORY_GIB))
        faults = tuple(sorted((*faults, join), key=lambda fault: fault.at_s))
    if not constraints and chance_of(seed, "scaling").random() < 0.5:
        constraints, memory_gib = {"max_replicas": 3}, dict.fromkeys(memory_gib, ROOMY_GIB)
    constraints = {**constraints, **_placement_constraints(seed, names)}
    drawn = Scenario(seed, memory_gib, faults, users=users, faulty_s=faulty_s, constraints=constraints)
    drawn = replace(drawn, poisons=poisons, trains=trains, tasks=tasks, visitors=visitors)
    drawn = replace(drawn, accounts=[name for name in chance.sample(names, users) if chance.random() < ACCOUNTS])
    if sleeps_s := [fault.for_s for fault in faults if fault.kind == "suspend"]:
        drawn = replace(drawn, recovery_timeout_s=max(sleeps_s) / 3)
    return behind_routers(drawn, sites) if chance.random() < HOMES else drawn


def _placement_constraints(seed: int, names: Sequence[str]) -> Mapping[str, Any]:
    chance = chance_of(seed, "placement")
    if chance.random() >= CONFINED:
        return {}
    barred, *others = chance.sample(names, len(names))
    return chance.choice([{"exclude_sites": [barred]}, {"sites": others}, {"trusted_sites": others}])


def with_sleepers(seed: int, sites: int, faulty_s: float) -> Scenario:
    """Draw a scenario in which all sites but the hub sleep, some have prices, and starts may fail."""
    chance, names = chance_of(seed, "sleepers"), [f"s{number}" for number in range(sites)]
    sleepers = {
        name: SleepingMachine(
            price_per_hour=chance.choice((0.0, 1.0, 3.0)),
            idle_s=chance.choice((60.0, 90.0)),
            boot_s=chance.uniform(5.0, 30.0),
            fails=chance.choice((0.0, 0.0, 0.4)),
            preempted=chance.choice((0.0, 0.3)),
        )
        for name in names[1:]
    }
    memory_gib = {name: float(chance.choice((6, 8, 12))) if name in sleepers else 1.0 for name in names}
    memory_gib[names[1]] = ROOMY_GIB
    faults = draw(chance, names, faulty_s, BESIDE_SLEEP)[: chance.randint(0, 4)]
    budget = chance.choice((AMPLE_BUDGET, chance.uniform(0.05, 0.4)))
    trains, tasks = (chance.random() < 0.15 for _ in range(2))
    drawn = Scenario(seed, memory_gib, faults, users=1, faulty_s=faulty_s, trains=trains, tasks=tasks)
    return replace(drawn, sleepers=sleepers, budget_per_day=budget)


def with_weights(seed: int, sites: int, faulty_s: float, kinds: Sequence[str] = ()) -> Scenario:
    """Draw a scenario of users' sizes: a large model at one site or at Hugging Face, home lines, and long prompts."""
    chance, names = chance_of(seed, "weights"), [f"s{number}" for number in range(sites)]
    layers, hidden, columns = chance.choice(LARGE_SHAPES)
    model = replace(MODEL, layers=layers, hidden=hidden, heads=hidden // MODEL.head_dim, intermediate=columns)
    model_gib = layers * model.layer_bytes / 2**30
    memory_gib = {name: model_gib * max(chance.choice((0.35, 0.5, 0.8)), 1.6 / sites) for name in names}
    up_mbps = {name: float(chance.choice(UPLINKS_MBPS)) for name in names}
    is_at_hub = chance.random() < 0.3
    weights = WeightsSetup(
        files_at=[] if is_at_hub else [chance.choice(names)],
        hub_mbps=400.0 * is_at_hub,
        up_mbps=up_mbps,
        down_mbps={name: min(1000.0, 5 * up) for name, up in up_mbps.items()},
        disk_gib={name: gib * chance.choice((1.2, 5.0, 20.0, 20.0)) for name, gib in memory_gib.items()},
        no_spares=[name for name in names if chance.random() < 0.1],
        loaded_by_s=FIRST_LOAD_S * (chance.random() < 0.85),
        copied_by_s=chance.choice((0.0, FIRST_LOAD_S + FIRST_S, math.inf)),
    )
    faults = draw(chance, names, faulty_s, kinds or BESIDE_WEIGHTS)
    drawn = Scenario(
        seed,
        memory_gib,
        tuple(replace(each, at_s=each.at_s + FIRST_LOAD_S) for each in faults),
        users=1,
        faulty_s=FIRST_LOAD_S + faulty_s,
        constraints={**chance.choice(({}, chance.choice(CONSTRAINTS))), **_placement_constraints(seed, names)},
        accounts=[chance.choice(names)],
        model=model,
        long_prompts=chance.choice((0, 1000, 3500)),
        weights=weights,
    )
    return behind_routers(drawn, sites) if chance.random() < HOMES else drawn


def behind_routers(scenario: Scenario, count: int) -> Scenario:
    """The scenario with `count` sites behind NAT, chosen by its seed. The hub stays public."""
    chance = chance_of(scenario.seed, "routers")
    names = sorted(scenario.memory_gib.keys() - {scenario.hub})
    chosen = chance.sample(names, min(count, len(names)))
    return replace(scenario, routers={name: chance.choice((HOME, HOME, SYMMETRIC)) for name in chosen})
