"""Draws the scenario of a seed from what users have: named GPUs in regions, real models, and clients far away.

Each seed first draws a *theme*, which fixes what its first job needs: replicas, shards, a relay, a long context, or
nothing special. Sites and jobs are drawn again until the jobs fit. Some jobs then get a goal, if the mesh can meet it.
The first fault is the loss of something that a job uses, in a calm mesh, so that the oracle can judge it. Then come
faults of any kind.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from mesh.errors import ConfigError, PlanError
from mesh.scenarios import build_scenario
from mesh.scenarios.planning import plan_jobs
from simulations.peers.settings import SimulatorSettings, settings_table
from simulations.peers.virtual.network import HOME, SYMMETRIC
from simulations.peers.virtual.process import chance_of
from simulations.seeds.faults import FIRST_S, draw, draw_join, seconds
from topology.constraints import LEVELS
from topology.cost.computing import PREFILL_TOKENS
from topology.plan import Plan, device_of
from topology.scenario import MeshScenario

_Entry = dict[str, Any]

PLAIN, REPLICAS, SHARDS, RELAYED, LONG_CONTEXT = THEMES = ("plain", "replicas", "shards", "relayed", "long context")

#: Sites of one seed lie in a few of these, so that some share a region.
_LOCATIONS: Final = ("eu-central-1", "eu-west-1", "eu-west-3", "us-east-1", "us-west-2", "ap-southeast-1")
#: The devices of a site in a cloud with their hourly price, and those of a home or an office.
_RENTED: Final = (("H100", 3.0), ("4 x H100", 12.0), ("2 x A100 80GB", 4.0), ("4 x L4", 3.2), ("4 x L40S", 7.0))
_OWNED: Final = (("RTX 4090",), ("2 x RTX 4090",), ("2 x RTX 3090",), ("RTX 5090", "RX 7900 XTX"), ("M3 Ultra 96GB",))
_LINES: Final = (("300 Mbit/s", "40 Mbit/s"), ("1 Gbit/s", "200 Mbit/s"), ("1 Gbit/s", "1 Gbit/s"))
_MODELS: Final = ("llama-3-8b:Q4_K_M", "qwen3-32b:Q4_K_M", "llama-3.3-70b:Q4_K_M", "gpt-oss-120b", "llama-3-8b")
#: This one fits no single card of a home, and two of them only with a short context.
_LARGE_MODEL: Final = "llama-3.3-70b:Q4_K_M"
#: Each of two shards of this one nearly fills an H100.
_LARGEST_MODEL: Final = "llama-3-70b"
_CONSTRAINTS: Final[Sequence[_Entry]] = (
    {},
    {},
    {"min_latency": "low"},
    {"stages": 2},
    {"standbys": 1},
    {"standbys": 1, "mirror": True},
    {"max_replicas": 3},
    {"spare_weights": True},
    {"private": True},
    {"objective": "cost"},
)
#: The shares of seeds with a second job, with sites behind routers, and with each kind of further user.
TWO_JOBS, HOMES, FURTHER_USERS = 1 / 3, 1 / 4, 1 / 6
#: The share of jobs that get a goal, and its pauses, which call for mirrors, for memory, and for spare copies.
GOALS: Final = 1 / 3
_PAUSES_S: Final = (5, 20, 90)
#: A goal has to be possible within this share of its pause, because peers plan with measured links, not the true ones.
_SURE_PAUSE_SHARE: Final = 0.9
#: The longest time for which the first fault lasts, and the share of the run that it has to itself.
AIMED_S, AIMED_SHARE = 150.0, 2 / 3
#: The longest prefill of a load's prompt on the first plan. Longer ones would queue up without any fault.
MAX_PREFILL_S: Final = 1.0
_MAX_DRAWS: Final = 200


def draw_mesh(
    seed: int, sites: int, faulty_s: float, kinds: Sequence[str] = (), *, routers: int = 0, **settings: Any
) -> dict[str, Any]:
    """Draw the content of a scenario file with so many `sites`, and perhaps one that joins. Raises ConfigError.

    With `kinds`, all faults are of those kinds. So many sites are behind `routers`; with 0 the seed decides. Further
    arguments are fields of `SimulatorSettings`.
    """
    chance, names = chance_of(seed, "mesh"), [f"s{number}" for number in range(sites)]
    theme = chance.choice([each for each in THEMES if each != RELAYED or (sites > 3 and not routers)])
    document, plans = _fitting(chance, theme, names)
    plain_jobs = document["jobs"]
    document, plans = _with_goals(chance_of(seed, "goals"), document, plans)
    jobs = document["jobs"]
    aimed = [] if kinds else [_aimed(chance, theme, document, chance.choice(plans[:1] * 2 + plans), faulty_s)]
    calm_s = AIMED_SHARE * min(faulty_s, AIMED_S / AIMED_SHARE) if aimed else 0.0
    faults = list(draw(chance, names, faulty_s - calm_s, kinds))
    if (join := draw_join(chance, f"s{sites}", faulty_s - calm_s, kinds)) is not None:
        document["sites"].append(_site(chance, f"s{sites}", _LOCATIONS))
        faults.append(join)
    later = (replace(fault, at_s=round(calm_s + fault.at_s, 2), for_s=round(fault.for_s, 2)) for fault in faults)
    if not routers and theme != RELAYED and chance.random() < HOMES:
        routers = sites
    others = [name for name in names if name != jobs[0]["owner"]]  # that owner is the hub
    behind = {name: chance.choice((HOME, HOME, SYMMETRIC)) for name in chance.sample(others, min(routers, len(others)))}
    if SYMMETRIC in behind.values():  # such sites need the hub as a relay, which the goals' plans did not know
        document["jobs"] = plain_jobs
    settings |= {user: chance.random() < FURTHER_USERS for user in ("poisons", "trains", "tasks")}
    document["load"] = [
        load for job, plan in zip(jobs, plans, strict=True) for load in _loads(chance, job, plan, names)
    ]
    return {
        "duration": seconds(faulty_s),
        "simulator": settings_table(SimulatorSettings(seed, routers=behind, **settings)),
        **_without_misfit(document, plain_jobs),
        "faults": [*aimed, *(entry for fault in later for entry in fault.entries())],
    }


def _fitting(chance: random.Random, theme: str, names: Sequence[str]) -> tuple[_Entry, list[Plan]]:
    """Draw sites, links and jobs until the jobs fit, and return them with the jobs' plans."""
    for _ in range(_MAX_DRAWS):
        locations = chance.sample(_LOCATIONS, min(len(_LOCATIONS), 1 + len(names) // 2))
        document: _Entry = {"sites": [_site(chance, name, locations) for name in names]}
        document["jobs"] = [_job(chance, "chat", theme, names)]
        if chance.random() < TWO_JOBS:
            document["jobs"].append(_job(chance, "code", PLAIN, names))
        if theme == RELAYED:  # the job needs both sites
            _keep_only(document, [chance.choice(("RTX 4090", "RTX 5090")) for _ in range(2)])
        if theme == SHARDS and document["jobs"][0]["model"] == _LARGEST_MODEL:
            _keep_only(document, ["4 x H100", "2 x A100 80GB"])
        if theme == LONG_CONTEXT and chance.random() < 1 / 2:  # the second site fits only a short context
            _keep_only(document, ["H100", "2 x RTX 4090"])
        scenario = build_scenario(document)
        try:
            plans = [planned.plan for planned in plan_jobs(scenario.snapshot, scenario.jobs)]
        except PlanError:
            continue
        if theme == SHARDS and not _has_other_shards(scenario, plans[0]):
            continue
        if theme == RELAYED:  # only now, so that the job is one that fits without a relay too
            document["links"] = [{"from": names[0], "to": names[1], "reachable": False}]
        return document, plans
    raise ConfigError(f"no job of the theme {theme!r} fits {len(names)} drawn sites")


def _without_misfit(document: _Entry, plain_jobs: Sequence[_Entry]) -> _Entry:
    """Drop the second job, and then the first one's goal, if they do not fit with the loads' typical requests."""
    first, *others = document["jobs"]
    if others and _fits(document):
        return document
    alone = document | {"jobs": [first], "load": [each for each in document["load"] if each["job"] == first["name"]]}
    return alone if first == plain_jobs[0] or _fits(alone) else alone | {"jobs": [plain_jobs[0]]}


def _fits(document: _Entry) -> bool:
    scenario = build_scenario(document)
    try:
        list(plan_jobs(scenario.snapshot, scenario.jobs))
    except PlanError:
        return False
    return True


def _with_goals(chance: random.Random, document: _Entry, plans: list[Plan]) -> tuple[_Entry, list[Plan]]:
    """Give some jobs a goal, unless the jobs would no longer fit. Returns the document and the jobs' plans."""
    for index in range(len(document["jobs"])):
        if chance.random() >= GOALS:
            continue
        level, pause_s = chance.choice(LEVELS), chance.choice(_PAUSES_S)
        with suppress(PlanError):
            _with_goal(document, index, level, _SURE_PAUSE_SHARE * pause_s)
            document, plans = _with_goal(document, index, level, pause_s)
    return document, plans


def _with_goal(document: _Entry, index: int, level: str, pause_s: float) -> tuple[_Entry, list[Plan]]:
    """The document with a goal for one of its jobs, and the jobs' plans. Raises PlanError."""
    jobs = list(document["jobs"])
    goal = {"survive": level, "max_pause_s": pause_s}
    jobs[index] = jobs[index] | {"constraints": jobs[index].get("constraints", {}) | goal}
    scenario = build_scenario(document | {"jobs": jobs})
    return document | {"jobs": jobs}, [planned.plan for planned in plan_jobs(scenario.snapshot, scenario.jobs)]


def _has_other_shards(scenario: MeshScenario, plan: Plan) -> bool:
    """Whether the first job's shards fit one site, also without the site of their `plan`.

    A job keeps its number of shards after a loss, and no load gets through shards that are continents apart.
    """
    try:
        (other,) = plan_jobs(scenario.snapshot.without(plan.sites), [replace(scenario.jobs[0], owner="")])
    except PlanError:
        return False
    return len(plan.sites) == len(other.plan.sites) == 1


def _site(chance: random.Random, name: str, locations: Sequence[str]) -> _Entry:
    site: _Entry = {"name": name, "location": chance.choice(locations)}
    kind = chance.random()
    if kind < 0.45:
        devices, price = chance.choice(_RENTED)
        site |= {"devices": [devices], "line": "10 Gbit/s"}
        return site | ({"price_per_hour": price} if chance.random() < 0.6 else {})
    if kind < 0.9:
        down, up = chance.choice(_LINES)
        site |= {"devices": list(chance.choice(_OWNED)), "line": {"down": down, "up": up}}
    return site


def _keep_only(document: _Entry, devices: Sequence[str]) -> None:
    """Give the first sites these devices, one entry each, and the other sites none."""
    for number, site in enumerate(document["sites"]):
        site["devices"] = list(devices[number : number + 1])
        site.pop("price_per_hour", None)


def _job(chance: random.Random, name: str, theme: str, names: Sequence[str]) -> _Entry:
    job: _Entry = {"name": name, "model": chance.choice(_MODELS), "owner": chance.choice(names)}
    constraints = {
        PLAIN: chance.choice(_CONSTRAINTS),
        REPLICAS: {"replicas": 2},
        SHARDS: {"shards": 2, "stages": 1},
        RELAYED: {},
        LONG_CONTEXT: {"context": 65536},
    }[theme]
    if theme in (RELAYED, LONG_CONTEXT):
        job["model"] = _LARGE_MODEL
    if theme == SHARDS:
        job |= {"strategy": "tensor_parallelism", "model": chance.choice((job["model"], _LARGEST_MODEL))}
    holders = chance.choice(([], [job["owner"]], list(names), list(names)))
    return job | ({"constraints": constraints} if constraints else {}) | ({"weights_at": holders} if holders else {})


def _loads(chance: random.Random, job: _Entry, plan: Plan, names: Sequence[str]) -> Iterator[_Entry]:
    """Yield one or two loads of a job, of which the first comes from another site than its owner."""
    others = [name for name in names if name != job["owner"]]
    token_s = plan.predicted.first_token_ms / 1e3 / PREFILL_TOKENS
    prompts = [50, *(tokens for tokens in (500, 1500) if tokens * token_s < MAX_PREFILL_S)]
    for site in [chance.choice(others), chance.choice(names)][: chance.choice((1, 2))]:
        lengths = {"prompt_tokens": chance.choice(prompts), "answer_tokens": chance.choice((5, 20))}
        yield {"job": job["name"], "from": site, "requests": chance.choice(("6/min", "12/min")), **lengths}


def _aimed(chance: random.Random, theme: str, document: _Entry, plan: Plan, faulty_s: float) -> _Entry:
    """The loss of a device, a site or a region that a plan uses, of the first job's owner, or of a relay."""
    shard = chance.choice(plan.shards)
    region = next(site["location"] for site in document["sites"] if site["name"] == shard.site)
    in_region = [site for site in document["sites"] if site["location"] == region]
    targets = [device_of(shard.key), shard.site, document["jobs"][0]["owner"]]
    targets += [region] if len(in_region) < len(document["sites"]) else []
    if theme == SHARDS:
        targets += [device_of(shard.key)] * 3
    if theme == RELAYED:
        targets += [site["name"] for site in document["sites"][2:]] * 3
    target = chance.choice(targets)
    actions = ("lose", "lose", "lose", "kill") + (() if "/" in target else ("lose", "stop", "drain", "cut"))
    ends_s = AIMED_SHARE * min(faulty_s, AIMED_S / AIMED_SHARE)
    at_s = round(chance.uniform(0.5, 1.0) * min(FIRST_S, ends_s / 4), 1)
    return {"at": seconds(at_s), chance.choice(actions): target, "for": seconds(round(ends_s - at_s, 2))}
