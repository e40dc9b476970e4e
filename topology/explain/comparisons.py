"""Sentences for a plan's reasons that compare figures: the bottleneck, the bound, the trade-off, the next best plan."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from topology.cost.bounds import bounds
from topology.cost.stage import TOKEN_BYTES
from topology.errors import ms
from topology.model import ModelSpec
from topology.network.encodings import coded_bytes
from topology.network.network_model import NetworkModel
from topology.search.rings.candidate import Candidate
from topology.search.rings.pareto import alternatives, figures
from topology.slots import SLOT
from topology.units import format_bytes

if TYPE_CHECKING:
    from topology.solve import Solution

#: From this factor on, a plan's reasons mention that several rings would give more.
SEVERAL: Final = 1.25
#: The beginning of the reason that names the encoding of a worker's hidden states.
ENCODED: Final = "hidden states leave {} as "


def bottleneck(chosen: Candidate, network: NetworkModel, model: ModelSpec) -> str:
    """A sentence that names the latency bottleneck, and the throughput bottleneck with its margin over the next one."""
    stages, hops, carried = [], [], []
    for each, layers in zip(chosen.fits, chosen.counts, strict=True):
        name = " + ".join(node.key for node in each.nodes)
        network_s = layers * each.layer_network_s + each.head_network_s
        stages.append((layers * each.layer_s + each.head_s + network_s, name))
    sites = [each.nodes[0].site for each in chosen.fits]
    if len(sites) > 1:
        codes = chosen.codes or ("",) * len(sites)
        sizes = [*(coded_bytes(model, code) for code in codes[:-1]), TOKEN_BYTES]
        for a, b, size in zip(sites, [*sites[1:], sites[0]], sizes, strict=True):
            hops.append((network.path(a, b).transfer_s(size), f"the hop {a} -> {b}"))
            carried.append((size / network.path(a, b).bandwidth, f"the bandwidth {a} -> {b}"))
    if len(stages) == 1:
        what = "its own speed" if len(chosen.fits[0].nodes) == 1 else "its slowest device and its all-reduces"
        return f"the bottleneck is {stages[0][1]} by {what}: all {ms(chosen.token_s)} of a token are spent there"
    longest = max(stages + hops, key=lambda part: (part[0], part[1]))
    line = f"the bottleneck of a token is {longest[1]}: {ms(longest[0])} of {ms(chosen.token_s)}"
    slowest, following = sorted(stages + carried, key=lambda part: (-part[0], part[1]))[:2]
    return (
        f"{line}; of the rate it is {slowest[1]}: {ms(slowest[0])} between tokens, "
        f"{slowest[0] / following[0] - 1:.0%} more than {following[1]}"
    )


def weighed(solution: Solution) -> list[str]:
    """Explanatory sentences that compare the chosen plan with the theoretical bounds, Pareto front and runner-up."""
    search, chosen = solution.search, solution.chosen
    constraints = search.constraints
    best = bounds(search.network, search.model, search.assembler.context, constraints.requests)
    maximum, of = (best.rate, "with any number of rings ") if solution.fleet is not None else (best.ring_rate, "")
    lines = [
        f"no plan on these devices takes less than {ms(best.token_s)} a token or {of}gives more than {maximum:.3g} "
        f"tokens/s without batches; these are bounds, which even the best plan may be far from"
    ]
    if (
        constraints.effective_objective == "throughput"
        and solution.fleet is None
        and best.rate > maximum * SEVERAL
        and constraints.replicas == 1
    ):
        lines.append(
            f"that holds for one ring, which cannot keep more devices busy: with any number of rings at most "
            f"{best.rate:.3g} tokens/s without batches (replicas)"
        )
    front = solution.archive.front
    if len(front) > 1:
        quick, rich = front[0], front[-1]
        ends = (
            f"of {len(front)} plans that none beats in both, the quickest takes {ms(quick.token_s)} a token "
            f"({quick.rate:.3g} tokens/s over many requests) and the one of most throughput {ms(rich.token_s)} "
            f"({rich.rate:.3g} tokens/s)"
        )
        if figures(chosen) not in {figures(each) for each in front} and solution.fleet is None:
            ends += "; the chosen one is beaten in both, but ranks first"
        lines.append(ends)
    following = alternatives(solution.archive.best, chosen)[:1]
    lines += [f"the next best plan is {each.layout}: {each.costs}" for each in following]
    return lines


def besides(solution: Solution, displaces: tuple[str, ...]) -> list[str]:
    """Sentences on a plan's activation encodings, micro-batches, replicas, standbys, price and evicted jobs."""
    chosen, lines = solution.chosen, []
    for stage, code in zip(chosen.stages, chosen.codes, strict=False):
        if code:
            asked = solution.search.constraints.codes
            why = "codes allow it" if asked else "the weights are quantised (codes=lossless forbids it)"
            lines.append(f"{ENCODED.format(stage.rank0.key)}{code}: bandwidth is the limit there, and {why}")
    twice = sorted({node.key for each in chosen.fits for node in each.nodes if SLOT in node.name})
    if twice:
        lines.append(f"the first and the last stage share devices, half of the memory each: {', '.join(twice)}")
    if chosen.in_flight > 1:
        lines.append(f"{chosen.in_flight} requests in flight keep the slowest stage busy")
    if solution.fleet is not None:
        parts = [
            f"{ring.layout} {share:.0%} ({rate:.3g} tokens/s)"
            for ring, share, rate in zip(solution.fleet.rings, solution.fleet.shares, solution.fleet.rates, strict=True)
        ]
        lines.append(f"{len(parts)} rings share the requests: {'; '.join(parts)}")
    for standby in solution.standbys:
        shards = chosen.stages[standby.stage].shards
        covered = " + ".join(each.key for each in shards) if standby.whole else shards[standby.rank].key
        line = f"{standby.key} stands by for {covered} with {format_bytes(standby.memory_bytes)}"
        lines.append(f"{line}; it computes in another way, so single tokens may differ then" if standby.whole else line)
    if solution.price_per_hour:
        per_million = solution.price_per_hour / 3600 / solution.rate * 1e6
        streams = sum(ring.streams for ring in solution.rings)
        lines.append(
            f"it costs {solution.price_per_hour:.3g} an hour, {per_million:.3g} for a million tokens at its rate of "
            f"{solution.rate:.3g} tokens/s with {streams} stream{'s' * (streams > 1)}"
        )
    if displaces:
        lines.append(f"nothing fits beside what runs: {', '.join(displaces)} of lower priority must be evicted")
    return lines
