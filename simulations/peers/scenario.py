"""What one run does: drawn from a seed, or read from a TOML file.

faulty_s = 120
users = 2

[memory_gib]
frankfurt = 12
london = 12

[[faults]]
kind = "power"
at_s = 30
for_s = 60
sites = ["london"]
"""

from __future__ import annotations

import math
import tomllib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Any

from mesh.common.user_text import decode
from mesh.daemon.owner.planning.capacity import RECOVERY_TIMEOUT_S
from mesh.errors import ConfigError
from simulations.peers.faults import FIRST_S, JOIN, Fault, draw, draw_join
from simulations.peers.power import SleepingMachine
from simulations.peers.stand_ins import MODEL
from simulations.peers.virtual.network import HOME, SYMMETRIC
from simulations.peers.virtual.process import chance_of
from simulations.peers.weights.world import WeightsSetup
from topology import ConstraintError, Constraints
from topology.model import ModelSpec

#: With the time for recovering, and for the users to leave, a run takes some ten virtual minutes.
FAULTY_S = 540.0
#: Sizes of devices, and the memory to allow for each job. A job takes some 9 GiB, so it needs two or three devices. The
#: rest covers the reserve and the loss of a site.
MEMORY_GIB, JOB_GIB = (4, 5, 6, 8), 16.0
#: A device that holds the whole model, in the seeds where replicas follow load.
ROOMY_GIB = 12.0
#: Answers have fewer tokens than this, unless a scenario says more.
TOKENS = 50
#: The share of users who are their site's account, and that of seeds in which only the hub can be dialled.
ACCOUNTS, HOMES = 2 / 3, 1 / 3
#: A budget that no run spends, and the faults that are drawn where sites sleep.
AMPLE_BUDGET, BESIDE_SLEEP = 100.0, ("crash", "power", "hub", "cut-off", "partition", "pair", "crowd", "worker", "loss")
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
    "crash",
    "wiped",
    "power",
    "leave",
    "drain",
    "freeze",
    "cut-off",
    "flap",
    "sleep",
    "worker",
    "hub",
    "partition",
    "pair",
    "throttled",
)


@dataclass(frozen=True)
class Scenario:
    """The sites, users and faults of one run. Latencies and the users' requests are drawn from the seed."""

    seed: int
    #: The size of each site's device, by site name.
    memory_gib: Mapping[str, float]
    faults: tuple[Fault, ...] = ()
    users: int = 2
    #: Faults happen in this many seconds from the start.
    faulty_s: float = FAULTY_S
    #: Whether one user sends poison prompts, which make workers fail.
    poisons: bool = False
    #: Whether a further user submits trainings.
    trains: bool = False
    #: Whether a further user runs tasks.
    tasks: bool = False
    #: An answer has fewer tokens than this.
    tokens: int = TOKENS
    #: How many further users send requests to the others' jobs.
    visitors: int = 0
    #: The constraints of the first user's job. The user submits without them if no plan meets them.
    constraints: Mapping[str, Any] = field(default_factory=dict)
    #: The sites that can only dial out, each with its kind of router: "home" or "symmetric".
    routers: Mapping[str, str] = field(default_factory=dict)
    #: Whether the model has recurrent layers, so that stages go back by snapshots and replay.
    recurrent: bool = False
    #: Whether first stages run a draft model, so that a request which is alone in a ring gets draft trees.
    draft_model: bool = False

    #: The sites whose accounts are the first users. The other users have tokens.
    accounts: Sequence[str] = ()
    #: Whether each site's account asks after every fault, or only after the last. Some races need an idle ring.
    asks_between: bool = True
    #: How long requests wait for capacity. A short time lets a sleep of seconds stand for a night.
    recovery_timeout_s: float = RECOVERY_TIMEOUT_S

    #: The sites that sleep when idle, and that the hub wakes. Users then leave long gaps between their requests.
    sleepers: Mapping[str, SleepingMachine] = field(default_factory=dict)
    budget_per_day: float | None = None
    #: The model's shape. A file gives the fields that differ from the default.
    model: ModelSpec = field(default_factory=lambda: MODEL)
    #: Some prompts have up to so many tokens. With 0 all are short.
    long_prompts: int = 0
    #: None if every site has the model's file.
    weights: WeightsSetup | None = None

    @property
    def hub(self) -> str:
        """The site that created the cluster: the first that others can dial."""
        return next(name for name in self.first_sites if name not in self.routers)

    def has(self, kinds: Collection[str]) -> bool:
        """Whether a fault is of one of these kinds."""
        return any(fault.kind in kinds for fault in self.faults)

    @property
    def first_sites(self) -> list[str]:
        """The sites that are there from the beginning. The others join later."""
        later = {name for fault in self.faults if fault.kind == JOIN for name in fault.sites}
        return [name for name in self.memory_gib if name not in later]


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
    drawn = Scenario(seed, memory_gib, faults, users, faulty_s, poisons, trains, tasks, TOKENS, visitors, constraints)
    drawn = replace(drawn, accounts=[name for name in chance.sample(names, users) if chance.random() < ACCOUNTS])
    if sleeps_s := [fault.for_s for fault in faults if fault.kind == "sleep"]:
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
    return Scenario(
        seed, memory_gib, faults, 1, faulty_s, trains=trains, tasks=tasks, sleepers=sleepers, budget_per_day=budget
    )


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


def read(path: Path, seed: int) -> Scenario:
    """Read a simulation's scenario from a file. Raises ConfigError, with the file and what is wrong in it."""
    try:
        document: dict[str, Any] = tomllib.loads(decode(path.read_bytes()))
        found = document.pop("faults", [])
        faults = tuple(Fault(**{**each, "sites": tuple(each.get("sites", ()))}) for each in found)
        if unknown := document.keys() - {each.name for each in fields(Scenario)}:
            raise ConfigError(f"{', '.join(sorted(unknown))}: no such key")
        sleepers = {name: SleepingMachine(**each) for name, each in document.pop("sleepers", {}).items()}
        weights = WeightsSetup(**document.pop("weights")) if "weights" in document else None
        model = replace(MODEL, **document.pop("model", {}), name=MODEL.name)
        scenario = Scenario(seed, faults=faults, sleepers=sleepers, model=model, weights=weights, **document)
        Constraints.parse(scenario.constraints)
        if (
            absent := {name for fault in faults for name in fault.sites}.union(
                scenario.accounts, sleepers, weights.sites if weights else ()
            )
            - scenario.memory_gib.keys()
        ):
            raise ConfigError(f"{', '.join(sorted(absent))}: such a site is not in memory_gib")
        if not scenario.first_sites:
            raise ConfigError("no site is there at first: leave one out of the faults of the kind join")
        if scenario.routers.keys() - scenario.memory_gib.keys() or set(scenario.routers.values()) - {HOME, SYMMETRIC}:
            raise ConfigError(f'routers: give sites of memory_gib, each with "{HOME}" or "{SYMMETRIC}"')
        if scenario.routers.keys() >= set(scenario.first_sites):
            raise ConfigError("routers: one of the sites that are there at first has to be open")
    except (OSError, ValueError, TypeError, AttributeError, ConfigError, ConstraintError) as error:
        raise ConfigError(f"{path}: {error}") from None
    return scenario
