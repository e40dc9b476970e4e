"""Draws the scenario of a seed from what users have: named GPUs in regions, real models, and clients far away.

Each seed first draws a *theme*, which fixes what its first job needs: replicas, shards, a relay, a long context, a
machine with many like GPUs, or nothing special. Sites and jobs are drawn again until the jobs fit. Some jobs then get a
goal, if the mesh can meet it. The first faults are `aimed` at something that a job uses, in a calm mesh. Then come
faults of any kind. In some seeds the first job is also updated in place, at any time.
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
from simulations.seeds.aimed import aimed_s, draw_aimed
from simulations.seeds.faults import draw, draw_join, seconds
from topology.cache_size import with_defaults
from topology.constraints import LEVELS
from topology.cost.computing import PREFILL_TOKENS
from topology.plan import Plan
from topology.scenario import MeshScenario

_Entry = dict[str, Any]

THEMES: Final = ("plain", "replicas", "shards", "relayed", "long context", "like GPUs")
PLAIN, REPLICAS, SHARDS, RELAYED, LONG_CONTEXT, LIKE_GPUS = THEMES

#: Sites of one seed lie in a few of these, so that some share a region.
_LOCATIONS: Final = ("eu-central-1", "eu-west-1", "eu-west-3", "us-east-1", "us-west-2", "ap-southeast-1")
#: The devices of a site in a cloud with their hourly price, and those of a home or an office.
_RENTED: Final = (("H100", 3.0), ("4 x H100", 12.0), ("2 x A100 80GB", 4.0), ("4 x L4", 3.2), ("4 x L40S", 7.0))
_OWNED: Final = (("RTX 4090",), ("2 x RTX 4090",), ("2 x RTX 3090",), ("RTX 5090", "RX 7900 XTX"), ("M3 Ultra 96GB",))
#: Machines in which a large model takes several GPUs, and leaves some.
_RACKS: Final = ("5 x L40S", "8 x L40S", "4 x L4", "8 x L4", "4 x RTX 3090", "6 x RTX 4090", "3 x H100")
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
#: The lengths of loads' prompts, up to those of coding agents, and of their answers; and their requests a minute.
_PROMPT_TOKENS, _ANSWER_TOKENS, _PER_MINUTE = (50, 1500, 4000, 8000, 20_000), (5, 20, 60), (2, 6, 12)
#: The greatest share of the first plan's time that a load's prefills take. More would queue up without any fault.
_PREFILL_SHARE: Final = 0.3
#: The share of seeds with an update, and the constraints that it may add. Those that a job has, it takes away.
UPDATED: Final = 1 / 6
_UPDATES: Final[Sequence[_Entry]] = ({"replicas": 2}, {"standbys": 1}, {"max_replicas": 3}, {"spare_weights": True})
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
    calm_s = 0.0 if kinds else aimed_s(faulty_s)
    job, plan = chance.choice([(jobs[0], plans[0])] * 2 + list(zip(jobs, plans, strict=True)))
    aimed = draw_aimed(chance, document, job, plan, calm_s) if calm_s else []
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
    document["load"] = [*_loads(chance, document, plans, names)]
    document = _without_misfit(document, plain_jobs)
    updates = () if kinds else _updates(chance_of(seed, "update"), document["jobs"][0], faulty_s)
    return {
        "duration": seconds(faulty_s),
        "simulator": settings_table(SimulatorSettings(seed, routers=behind, **settings)),
        **document,
        "faults": [*aimed, *(entry for fault in later for entry in fault.entries()), *updates],
    }


def _updates(chance: random.Random, job: _Entry, until_s: float) -> list[_Entry]:
    """Draw an update of a job, or none."""
    if chance.random() >= UPDATED:
        return []
    former, change = job.get("constraints", {}), chance.choice(_UPDATES)
    without = {key: value for key, value in former.items() if key not in (*change, "mirror")}
    constraints = without if change.keys() & former.keys() else without | change
    return [{"at": seconds(round(chance.uniform(0.0, until_s), 2)), "update": job["name"], "constraints": constraints}]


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
        if theme == LIKE_GPUS:
            _keep_only(document, [chance.choice(_RACKS)])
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
        LIKE_GPUS: {},
    }[theme]
    if theme in (RELAYED, LONG_CONTEXT):
        job["model"] = _LARGE_MODEL
    if theme == SHARDS:
        job |= {"strategy": "tensor_parallelism", "model": chance.choice((job["model"], _LARGEST_MODEL))}
    if theme == LIKE_GPUS:
        job |= {"strategy": chance.choice(("auto", "pipeline")), "model": chance.choice((_LARGE_MODEL, _LARGEST_MODEL))}
    holders = chance.choice(([], [job["owner"]], list(names), list(names)))
    return job | ({"constraints": constraints} if constraints else {}) | ({"weights_at": holders} if holders else {})


def _loads(chance: random.Random, document: _Entry, plans: Sequence[Plan], names: Sequence[str]) -> Iterator[_Entry]:
    """Yield the loads of all jobs. Only a job that is alone is sure to get more context than it has asked for."""
    snapshot = build_scenario(document).snapshot
    for job, plan in zip(document["jobs"], plans, strict=True):
        sized = with_defaults(plan, job.get("constraints"), snapshot) if len(plans) == 1 else plan
        yield from _loads_of(chance, job, sized, names)


def _loads_of(chance: random.Random, job: _Entry, plan: Plan, names: Sequence[str]) -> Iterator[_Entry]:
    """Yield one or two loads of a job, of which the first comes from another site than its owner."""
    others = [name for name in names if name != job["owner"]]
    token_s = plan.predicted.first_token_ms / 1e3 / PREFILL_TOKENS
    shortest, *longer = _PROMPT_TOKENS
    prefilled_a_minute = 60 * _PREFILL_SHARE / token_s
    limit = min(plan.context - max(_ANSWER_TOKENS), prefilled_a_minute / min(_PER_MINUTE))
    for site in [chance.choice(others), chance.choice(names)][: chance.choice((1, 2))]:
        fitting = [shortest, *(each for each in longer if each <= limit)]
        tokens = chance.choice([*fitting, fitting[-1]])
        rates = [each for each in _PER_MINUTE if each * tokens <= prefilled_a_minute or each == min(_PER_MINUTE)]
        lengths = {"prompt_tokens": tokens, "answer_tokens": chance.choice(_ANSWER_TOKENS)}
        rate = chance.choice(rates[-2:])
        yield {"job": job["name"], "from": site, "requests": f"{rate}/min", **lengths}
