"""Laws that plans must keep, on random meshes of named hardware.

    python -m benchmarks.planning.laws [--meshes 200] [--seed 0] [--large] [--mixed] [--one-goal] [--json]

Within noise, more hardware or a faster link never gives a worse plan, and a constraint never gives a better one. Names
and order do not matter, and nothing crashes. Three things may make a plan worse on purpose, and do not count: the
preference of the default and of `fewest_sites` for few sites, the limit that the default sets to `latency`, and KV
caches that are not quantised, because quantised ones change the answers. The default must take free sites that are
close, if they save a fifth of a request's time.

Plans are judged by figures that this module computes from their stages (`topology.step_cost`), not by the planner's
predictions. Small meshes are solved exactly. With `--large` they have up to 16 sites, so the heuristics plan them.
With `--mixed` most GPUs have a CPU beside them, most models have experts, and the requests are an agent's.
"""

from __future__ import annotations

import argparse
import itertools
import json
import math
import random
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

from benchmarks.command import command
from mesh.scenarios.models import find_model
from topology import OBJECTIVES, Link, ModelSpec, NoFeasiblePlan, Plan, Snapshot, partition
from topology.cache_size import with_defaults
from topology.cost.prefill import overlap_s
from topology.cost.stage import HOP_OVERHEAD_S, TOKEN_BYTES
from topology.cost.whole_stage import position_bytes
from topology.files.cluster import read_cluster
from topology.network.encodings import coded_bytes
from topology.network.paths import paths_between
from topology.plan import Prefiller, Stage
from topology.step_cost import stage_cost
from topology.typical_request import DEFAULT_REQUEST, TypicalRequest

GOALS: Final = ("default", *OBJECTIVES)
#: A plan may be worse by the ranking's noise, and by as much again where its stages are evened out.
TOLERANCE: Final = 1.05**2
PROMPT_TOKENS: Final = 512
#: The share of a typical request's time for which the default takes close sites, and their round trip.
_WIDER_SHARE, _CLOSE_S = 0.8, 2e-3

_DEVICES: Final = (
    *("RTX 3060 12GB", "RTX 3090", "RTX 4090", "RTX 5090", "RX 7900 XTX", "L4", "A10G", "L40S", "A100 80GB", "H100"),
    *("M4 Pro 48GB", "M3 Ultra 96GB", "Strix Halo"),
)
_MODELS: Final = (
    *("llama-3.1-8b", "llama-3.1-8b:Q4_K_M", "qwen3-32b:Q4_K_M", "qwen3-32b:Q8_0", "qwen3-30b-a3b:Q4_K_M"),
    *("gemma-3-27b:Q4_K_M", "llama-3.3-70b:Q4_K_M", "llama-3.3-70b:Q8_0"),
)
_CPUS: Final = ("Ryzen 9 7950X 64 GB", "Ryzen 9 7950X 128 GB", "Threadripper 5975WX 256 GB", "EPYC 9654 384 GB")
_MIXED_MODELS: Final = (
    *("qwen3-30b-a3b:Q8_0", "gpt-oss:120b", "minimax-m2.5:Q3_K_S", "qwen3:235b:Q4_K_M", "llama-3.3-70b:Q4_K_M"),
)
#: An agent's turn with and without its prefix in the cache, and a document.
_LONG_LOADS: Final = (TypicalRequest(1200, 520, 28_000), TypicalRequest(6550, 520), TypicalRequest(20_000, 500))
#: Round trips and bytes/s: within a building, and between two of them.
_LOCAL_LINKS: Final = ((0.1e-3, 1e9), (0.3e-3, 110e6), (1e-3, 110e6))
_FAR_LINKS: Final = ((5e-3, 110e6), (20e-3, 12e6), (80e-3, 60e6), (250e-3, 12e6))


@dataclass(frozen=True)
class Case:
    """A mesh, and a job that is submitted at the site `origin`."""

    snapshot: Snapshot
    model: ModelSpec
    origin: str
    constraints: Mapping[str, Any]
    typical: TypicalRequest = DEFAULT_REQUEST

    def plan(self, goal: str) -> Plan | None:
        """The job's plan for a goal, with its default KV caches; None if there is none."""
        asked = {**self.constraints, "objective": None if goal == "default" else goal, "replicas": 1}
        try:
            plan = partition(self.snapshot, self.model, asked, origin=self.origin, typical=self.typical)
        except NoFeasiblePlan:
            return None
        return with_defaults(plan, asked, self.snapshot)


class Breach(NamedTuple):
    """A law that the plans of one mesh break. One plan is `factor` times as bad as the law allows without noise."""

    seed: int
    goal: str
    law: str
    factor: float


def draw(seed: int, *, is_large: bool = False, is_mixed: bool = False) -> Case:
    """A mesh of 2 to 4 sites with at most 5 GPUs, or a large one, in up to three buildings."""
    rng = random.Random(seed)
    counts = [1] * (rng.randint(6, 16) if is_large else rng.randint(2, 4))
    while sum(counts) < (2 * len(counts) if is_large else 5) and rng.random() < (0.85 if is_large else 0.6):
        counts[rng.randrange(len(counts))] += 1
    sites: list[dict[str, Any]] = [
        {"name": f"s{index:02}", "devices": [f"{count} x {rng.choice(_DEVICES)}"]}
        | {"price_per_hour": rng.choice([0, 0, 0.5, 2.0])}
        for index, count in enumerate(counts)
    ]
    for site in sites if is_mixed else ():
        site["devices"] += [rng.choice(_CPUS)] if rng.random() < 0.6 else []
    snapshot, _ = read_cluster({"sites": sites})
    buildings = {site.name: rng.randrange(3) for site in snapshot.sites}
    local = rng.choice(_LOCAL_LINKS)
    far = {frozenset(pair): rng.choice(_FAR_LINKS) for pair in itertools.combinations(range(3), 2)}
    links = []
    for source, target in itertools.permutations(buildings, 2):
        rtt_s, bandwidth = far.get(frozenset((buildings[source], buildings[target])), local)
        links.append(Link(source, target, rtt_s, bandwidth=bandwidth))
    constraints = rng.choice([{}, {}, {"concurrency": 8}, {"context": 8192}])
    model = find_model(rng.choice(_MIXED_MODELS if is_mixed else _MODELS))
    case = Case(Snapshot(snapshot.sites, tuple(links)), model, rng.choice(sorted(buildings)), constraints)
    return replace(case, constraints={"context": 32_768}, typical=rng.choice(_LONG_LOADS)) if is_mixed else case


class Figures:
    """What clients would meet on a plan."""

    def __init__(self, case: Case, plan: Plan) -> None:
        self.plan, prefiller = plan, plan.prefiller
        self.sites = {*plan.sites, *([prefiller.shard.site] if prefiller else [])}
        self._costs = [stage_cost(case.snapshot, plan.model, stage) for stage in plan.stages]
        paths = paths_between(case.snapshot, [site.name for site in case.snapshot.sites], False, [])
        self._hops = [paths[hop] for hop in plan.hops] if len(plan.stages) > 1 else []
        self._sizes = [*(coded_bytes(plan.model, stage.code) for stage in plan.stages[:-1]), TOKEN_BYTES]
        legs = (case.origin, plan.ring[0]), (plan.ring[-1], case.origin)
        self.trip_s = sum(paths[leg].one_way_s for leg in legs if leg[0] != leg[1])
        self.price = sum(site.price_per_hour for site in case.snapshot.sites if site.name in plan.sites)
        self.is_close = all(paths[pair].rtt_s < _CLOSE_S for pair in itertools.permutations(self.sites, 2))
        typical = case.typical
        depth = typical.text_tokens - typical.answer_tokens // 2
        positions = max(case.constraints.get("context", 2048) // 2, depth)
        self.token_s = self._pass_s(1, positions)[0]
        self.prompt_s = self._prefill_s(typical.prompt_tokens, typical.cached_tokens)
        if prefiller is not None:
            self.prompt_s = _with_prefiller(case, plan, prefiller)._prefill_s(
                typical.prompt_tokens, typical.cached_tokens
            )
        self.request_s = self.trip_s + self.prompt_s + (typical.answer_tokens - 1) * self.token_s
        if "concurrency" in case.constraints:
            self.rate = self._rate(plan.concurrency, positions)
        else:
            streams = plan.context * plan.concurrency // typical.text_tokens
            most = plan.concurrency if plan.model.has_short_caches else 128
            self.rate = self._rate(min(streams, most), depth)

    def _busiest_s(self, stages_s: Sequence[float], on_hosts_s: Sequence[float]) -> float:
        """The seconds of the busiest device. A CPU works for its own stage, and for the experts of its site's GPUs."""
        devices = defaultdict[str, float](float)
        for stage, seconds, on_host_s in zip(self.plan.stages, stages_s, on_hosts_s, strict=True):
            devices[stage.rank0.key] += seconds
            devices[f"{stage.rank0.site}/{stage.rank0.host}"] += on_host_s
        return max(devices.values())

    def _pass_s(self, rows: int, positions: int) -> tuple[float, float]:
        """The seconds of a batch around the ring, and those of its slowest device or link."""
        overhead_s = HOP_OVERHEAD_S if self._hops else 0.0
        stages_s = [sum(cost.step([(1, positions)] * rows, rows)) + overhead_s for cost in self._costs]
        on_hosts_s = [cost.offload.row_s + cost.offload.batch_s(rows) if cost.offload else 0.0 for cost in self._costs]
        links_s = [rows * size / hop.bandwidth for hop, size in zip(self._hops, self._sizes, strict=False)]
        pass_s = sum(stages_s) + sum(links_s) + sum(hop.one_way_s for hop in self._hops)
        return pass_s, max([self._busiest_s(stages_s, on_hosts_s), *links_s])

    def _prefill_s(self, tokens: int, cached: int) -> float:
        stages_s, on_hosts_s, chunk_shares = [], [], []
        for stage, cost in zip(self.plan.stages, self._costs, strict=True):
            rows = stage.rank0.prefill_rows or PROMPT_TOKENS
            chunks = [(min(rows, tokens - start), cached + start) for start in range(0, tokens, rows)]
            stages_s.append(sum(sum(cost.step([chunk], int(chunk is chunks[-1]))) for chunk in chunks))
            on_hosts_s.append(cost.offload.prompt_s(tokens, rows) if cost.offload else 0.0)
            once_s = (cost.first_row.compute_s + cost.experts_s) * bool(stage.rank0.backend and len(stage.shards) == 1)
            chunk_shares.append(min(once_s / sum(cost.step([(PROMPT_TOKENS, 0)], 1)), 1.0))
        hops = self._hops[:-1]
        links_s = [tokens * size / hop.bandwidth for hop, size in zip(hops, self._sizes, strict=False)]
        saved_s = overlap_s(
            stages_s + links_s,
            tokens,
            computing_s=max(stages_s),
            shared_s=self._busiest_s(stages_s, on_hosts_s),
            chunk_share=min(chunk_shares),
            prefill_rows=max(shard.prefill_rows for shard in self.plan.shards),
        )
        return sum(stages_s) + sum(links_s) + sum(hop.one_way_s + HOP_OVERHEAD_S for hop in hops) - saved_s

    def _rate(self, streams: int, positions: int) -> float:
        """The tokens/s of so many streams, in as many micro-batches as keep the slowest stage busy."""
        batches = streams
        for _ in range(2):
            pass_s, slowest_s = self._pass_s(round(streams / batches), positions)
            batches = min(streams, max(round(pass_s / slowest_s), 1))
        rows, part = divmod(streams / batches, 1)
        fewer, more = (self._pass_s(int(count), positions) for count in (rows, rows + 1))
        pass_s, slowest_s = (low + part * (high - low) for low, high in zip(fewer, more, strict=True))
        return streams / max(pass_s, batches * slowest_s)

    def of(self, goal: str) -> float:
        """The goal's figure. Lower is better."""
        return {
            "default": self.request_s,
            "fewest_sites": self.token_s,
            "latency": self.token_s,
            "first_token": self.trip_s + self.prompt_s,
            "throughput": 1 / self.rate,
            "balanced": math.sqrt(self.token_s / self.rate),
            "cost": self.price / self.rate if self.price else 1e-12 * self.request_s,
        }[goal]


def _with_prefiller(case: Case, plan: Plan, prefiller: Prefiller) -> Figures:
    """The pipeline that a long prompt passes: the prefiller is its first stage, and sends its KV entries along."""
    stages = Stage(0, prefiller.end, (prefiller.shard,)), replace(plan.stages[0], start=prefiller.end), *plan.stages[1:]
    pipeline, form = (
        Figures(case, replace(plan, stages=stages, prefiller=None)),
        plan.model.format(prefiller.shard.held),
    )
    assert form is not None
    pipeline._sizes[0] += prefiller.end * position_bytes(plan.model, form)
    return pipeline


def _poorer(case: Case, rng: random.Random) -> Iterator[tuple[str, Case]]:
    """Yield variants of a case, none of which may get a better plan, each with its law."""
    snapshot = case.snapshot
    site = rng.choice(snapshot.sites)
    sites = (replace(site, devices=site.devices[:-1]) if other is site else other for other in snapshot.sites)
    yield "more hardware", replace(case, snapshot=replace(snapshot, sites=tuple(sites)))
    pair = {site.name for site in rng.sample(snapshot.sites, 2)}
    links = (
        replace(link, rtt_s=4 * link.rtt_s, bandwidth=link.bandwidth / 4)
        if {link.source, link.target} == pair
        else link
        for link in snapshot.links
    )
    yield "a faster link", replace(case, snapshot=replace(snapshot, links=tuple(links)))
    limits: list[dict[str, Any]] = [{key: count} for key in ("max_sites", "stages", "shards") for count in (1, 2)]
    limit = rng.choice([*limits, {"exclude_sites": site.name}, {"max_price_per_hour": 1.0}])
    yield "a constraint", replace(case, constraints={**case.constraints, **limit})


def _renamed(case: Case, rng: random.Random) -> Case:
    """The same case with shuffled names, and with its sites, devices and links in the opposite order."""
    old = [site.name for site in case.snapshot.sites]
    new = dict(zip(old, rng.sample(old, len(old)), strict=True))
    sites = [replace(site, name=new[site.name], devices=site.devices[::-1]) for site in case.snapshot.sites]
    links = [replace(link, source=new[link.source], target=new[link.target]) for link in case.snapshot.links]
    return replace(case, snapshot=Snapshot(tuple(sites[::-1]), tuple(links[::-1])), origin=new[case.origin])


def _is_excused(goal: str, own: Figures, rival: Figures, *, limit_s: float) -> bool:
    """Whether the planner is meant to prefer a plan to its better rival. `limit_s` is that of `_longest_request_s`."""
    if rival.plan.model.kv_cache and not own.plan.model.kv_cache:
        return True
    if goal == "default" and rival.is_close and rival.price <= own.price:
        return len(rival.sites) > len(own.sites) and TOLERANCE * rival.request_s > _WIDER_SHARE * own.request_s
    if goal in ("default", "fewest_sites"):
        return len(rival.sites) > len(own.sites)
    return goal == "latency" and rival.request_s * TOLERANCE > limit_s


def _longest_request_s(case: Case) -> float:
    """How long a typical request may take under the objective latency."""
    if (plan := case.plan("default")) is None:
        return math.inf
    default = Figures(case, plan)
    fewer = replace(case, constraints={**case.constraints, "max_sites": len(default.sites) - 1})
    if len(default.sites) > 1 and (plan := fewer.plan("default")) is not None:
        narrower = Figures(fewer, plan)
        if narrower.token_s < default.token_s and default.request_s < narrower.request_s < 2 * default.request_s:
            return narrower.request_s
    return default.request_s


def breaches(
    seed: int, *, is_large: bool = False, is_mixed: bool = False, goals: Sequence[str] = GOALS
) -> Iterator[Breach]:
    """Yield what the plans of one random mesh and of its variants break. Raises whatever the planner raises."""
    case = draw(seed, is_large=is_large, is_mixed=is_mixed)
    rng = random.Random(seed)
    variants = [*_poorer(case, rng), ("names and order", _renamed(case, rng))]
    limit_s = _longest_request_s(case) if "latency" in goals else math.inf
    for goal in goals:
        plan = case.plan(goal)
        own = Figures(case, plan) if plan else None
        if goal == "latency" and own and own.request_s > TOLERANCE * limit_s:
            yield Breach(seed, goal, "no slower than the default", own.request_s / limit_s)
        for law, variant in variants:
            rival = variant.plan(goal)
            if own is None or rival is None:
                if rival is not None or (own is not None and law == "names and order"):
                    yield Breach(seed, goal, law, math.inf)
                continue
            other = Figures(variant, rival)
            factor = own.of(goal) / other.of(goal)
            if law == "names and order":
                factor = max(factor, 1 / factor)
            elif _is_excused(goal, own, other, limit_s=limit_s):
                continue
            if factor > TOLERANCE:
                yield Breach(seed, goal, law, factor)


def main(arguments: Sequence[str] | None = None) -> int:
    """Print each breach, and their number and size for each goal. Exit code 1 if there is any."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.planning.laws",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--meshes", type=int, default=200)
    parser.add_argument("--seed", type=int, default=0, help="of the first mesh; the others follow")
    parser.add_argument("--large", action="store_true", help="meshes of 6 to 16 sites, which heuristics plan")
    parser.add_argument("--mixed", action="store_true", help="CPUs beside GPUs, experts, and long requests")
    parser.add_argument("--one-goal", action="store_true", help="give each mesh one goal, in turn, and not all")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args(arguments)
    found: list[Breach] = []
    for seed in range(options.seed, options.seed + options.meshes):
        goals = [GOALS[seed % len(GOALS)]] if options.one_goal else GOALS
        for breach in breaches(seed, is_large=options.large, is_mixed=options.mixed, goals=goals):
            found.append(breach)
            if not options.json:
                print(f"mesh {seed}, {breach.goal}: {breach.law}, by a factor of {breach.factor:.3g}", flush=True)
    if options.json:
        print(json.dumps({"meshes": options.meshes, "breaches": [breach._asdict() for breach in found]}))
    for goal in () if options.json else GOALS:
        own = [breach for breach in found if breach.goal == goal]
        worst = f", at worst by a factor of {max(breach.factor for breach in own):.3g}" if own else ""
        print(f"{goal}: {len({breach.seed for breach in own})} meshes break a law{worst}")
    return 1 if found else 0


if __name__ == "__main__":
    command(main)
