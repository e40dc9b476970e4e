"""The reasons of a plan: why these devices, with the predicted speeds of the alternatives."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from typing import Final

from topology.cost import whole_stage
from topology.cost.computing import decode_s
from topology.cost.shares import width
from topology.cost.stage import TOKEN_BYTES, slowest_path
from topology.cost.weights import attention_bytes, kv_bytes
from topology.errors import abridged, ms
from topology.explain.comparisons import besides, bottleneck, weighed
from topology.explain.ggml_shards import shard_reasons
from topology.explain.left_alone import NO_GRAPHS, NO_RDMA
from topology.explain.weights import weight_reasons
from topology.model import ModelSpec
from topology.network.network_model import NetworkModel
from topology.plan import Plan
from topology.search.drafted import expected
from topology.search.groups import tensor_parallel_rtt_s
from topology.search.rings.candidate import Candidate
from topology.search.rings.objective import (
    DEFAULT,
    FEW_SITES,
    best_of,
    is_dearer,
    is_within_noise,
    is_worth_more_sites,
    sort_key,
    value,
)
from topology.search.rings.ring_order import EXACT, pass_s
from topology.search.site_search import SiteSearch
from topology.snapshot import Snapshot
from topology.solve import PlanRequest, Solution
from topology.units import format_bytes

#: Predictions closer than this count as equal.
SAME: Final = 0.01
USES_RESERVE: Final = "it uses the reserve: the loss of another site could not be absorbed"
#: Each reason about a job's goal has this, and so has the warning that names it (`topology.survival.reasons`).
GOAL: Final = "survive="
WOULD_DRAFT: Final = "peers would draft with "
_RUNS_DRAFT: Final = "also runs the draft model, which takes"
_NO_SINGLE: Final = "no single device holds the model: "
_SLOWER_DRAFTED: Final = "a shorter pass, but slower with drafts"
FORCED: Final = "the shape was forced by "
_FASTER: Final = "a faster plan takes more sites: "
_TYPICAL: Final = "a typical request of "
_WIDER: Final = "it takes more sites than it needs: "
_WANTED: Final = "; wanted: "
#: From this gain on, the reasons name a faster plan that the default does not take.
_FASTER_GAIN: Final = 0.25
#: The most sets of sites to compare with.
MAX_RIVAL_SETS: Final = 64
#: The lower limit that applies if the chosen plan has many sites, because each set then takes long.
FEW_RIVAL_SETS: Final = 12

#: The most devices to list by name.
NAMED: Final = 3
#: For rings with more stages than this, no other order is computed for comparison.
LONG: Final = 32

#: The objectives in words.
OBJECTIVE_TEXTS = {
    DEFAULT: "few sites, then the least time for a typical request",
    "latency": "the least predicted latency at any number of sites",
    "fewest_sites": "as few sites as fit, then the least predicted latency",
    "throughput": "throughput over many requests, latency tolerated",
    "first_token": "the least time to the first token",
    "cost": "the least price a token",
    "balanced": "latency and throughput, halving one being worth doubling the other",
}


def why(request: PlanRequest, solution: Solution, displaces: tuple[str, ...] = ()) -> tuple[str, ...]:
    """All sentences that explain a plan, the most important first."""
    search, chosen = solution.search, solution.chosen
    constraints, network, model = search.constraints, search.network, search.model
    lines = [_headline(chosen, request.goal), *_rivals(request, solution)]
    lines += [_typical(search, chosen), *_on_other_sites(request, solution)]
    if search.strategy == "tensor_parallelism":
        lines += _tensor_parallelism(search, chosen)
    lines += _groups(chosen, network, model, request.context * constraints.requests)
    lines += shard_reasons(search, chosen)
    if len(chosen.fits) > 1:
        lines.append(_ring(search, chosen))
    lines.append(bottleneck(chosen, network, model))
    lines += weighed(solution)
    lines.append(_memory(chosen, request.context, may_grow=request.constraints.context is None))
    if model.beside_bytes:
        first = chosen.fits[0].nodes[0].key
        lines.append(f"{first} {_RUNS_DRAFT} {format_bytes(model.beside_bytes)} of that")
        lines += _drafts(search, chosen)
    lines += besides(solution, displaces)
    if not solution.reserve and any(node.reserve_bytes for nodes in network.nodes.values() for node in nodes):
        lines.append(USES_RESERVE)
    if constraints.trusted_sites or constraints.trusted_layers:
        what = f"the first {constraints.trusted_layers} layers" if constraints.trusted_layers else "the first stage"
        lines.append(
            f"{what} and the last stage are at {', '.join(sorted(search.assembler.trust.early))}, as was asked"
        )
    if constraints.forced:
        given = (("stages", constraints.stages), ("shards", constraints.shards))
        lines.append(FORCED + ", ".join(f"{key}={_written(value)}" for key, value in given if value is not None))
    lines += weight_reasons(chosen, model, request.constraints)
    lines += solution.extra
    if chosen.identity == search.proved:
        lines.append("it is the best of all plans for what was asked: every one was weighed")
    elif not solution.cut_short and not constraints.forced:
        lines.append("it was found by a search that cannot prove it the best; the bound above holds for every plan")
    if solution.cut_short:
        lines.append("the search was cut short by its budget: a better plan may exist")
    if preliminary := sorted(request.snapshot.preliminary):
        more = f" and {len(preliminary) - NAMED} more" if len(preliminary) > NAMED else ""
        lines.append(
            f"preliminary speeds: {', '.join(preliminary[:NAMED])}{more}; once calibrated, which happens while a site "
            f"is idle, a running job's plan is compared with a new one"
        )
    return (*lines, *network.notes)


def main_reason(plan: Plan, strategy: str) -> str:
    """The one reason for a plan's shape that its user needs. `strategy` is the one that was submitted."""
    for line in plan.why:
        if line.startswith((FORCED, _NO_SINGLE, _WIDER)):
            return line.partition("; ")[0]
    if len(plan.shards) == 1 and plan.objective == "fewest_sites":
        return "it fits on one device, and by default a model uses as few sites as it can"
    asked = "" if strategy == "auto" else f"{strategy.replace('_', ' ')}, and "
    wanted = next((line.partition(_WANTED)[2] for line in plan.why if _WANTED in line), "")
    return f"it was planned for {asked}{wanted or OBJECTIVE_TEXTS.get(plan.objective, plan.objective)}"


def faster_plan(plan: Plan) -> str:
    """The reason that names a clearly faster plan on more sites, and its flag; empty if there is no such plan."""
    return next((line for line in plan.why if line.startswith(_FASTER)), "")


def brief_reasons(plan: Plan) -> list[str]:
    """Those of a plan's reasons that its table of stages leaves open: its ring, replicas, standbys and price."""
    marks = (
        FORCED,
        USES_RESERVE,
        "the ring ",
        " rings share the requests",
        " stands by for ",
        "it costs ",
        GOAL,
        "size is a guess",
        "memory is short, so",
        " keeps the experts of ",
        _TYPICAL,
        _WIDER,
        _FASTER,
        WOULD_DRAFT,
        NO_GRAPHS,
        NO_RDMA,
    )
    return [line.partition("; layers: ")[0] for line in plan.why if any(mark in line for mark in marks)]


def _written(value: int | tuple[int, ...]) -> str:
    """A constraint's value as it is typed."""
    return ",".join(map(str, value)) if isinstance(value, tuple) else str(value)


def describe(candidate: Candidate) -> str:
    """Summarise a candidate plan by its devices and token latency: "a/gpu0 + a/gpu1 | b/gpu0 (3.21 ms)"."""
    return f"{candidate.layout} ({ms(candidate.token_s)})"


def _headline(chosen: Candidate, goal: str) -> str:
    what = {
        "single": "one device",
        "tensor_parallelism": f"tensor parallelism over {len(chosen.fits[0].nodes)} devices",
        "pipeline": f"a pipeline of {len(chosen.fits)} stages",
        "hybrid": f"a pipeline of {len(chosen.fits)} stages with tensor parallelism inside",
    }[chosen.strategy]
    sites = f"{len(chosen.sites)} site" + ("" if len(chosen.sites) == 1 else "s")
    return (
        f"{what} on {sites}: {ms(chosen.token_s)} a token predicted, {1 / chosen.token_s:.3g} tokens/s "
        f"({ms(chosen.compute_s)} computing, {ms(chosen.network_s)} network){_WANTED}{OBJECTIVE_TEXTS[goal]}"
    )


def _typical(search: SiteSearch, chosen: Candidate) -> str:
    typical = search.network.typical
    sites = [site for site, _ in typical.entries if site] or filter(None, [search.network.origin])
    trip = f"{ms(chosen.trip_s)} for its trip from {abridged(sites)}, " if chosen.trip_s else ""
    request = search.assembler.request
    cached = f", behind {request.cached_tokens} cached ones," if request.cached_tokens else ""
    return (
        f"{_TYPICAL}{request.prompt_tokens} and {typical.answer_tokens} tokens{cached} takes "
        f"{ms(chosen.request_s)}: {trip}{ms(chosen.prompt_s)} for its prompt, {ms(chosen.token_s)} for each token"
    )


def _on_other_sites(request: PlanRequest, solution: Solution) -> Iterator[str]:
    """Yield what a plan gains by having more sites than it needs, and what it would gain by having more."""
    chosen = solution.chosen
    if request.goal not in FEW_SITES or solution.fleet is not None:
        return
    most = request.constraints.max_sites or math.inf
    known = [ring for ring in (*solution.archive.front, *solution.archive.best) if len(ring.sites) <= most]
    narrower = best_of((ring for ring in known if len(ring.sites) < len(chosen.sites)), request.goal)
    if narrower is not None and request.goal == DEFAULT and is_worth_more_sites(chosen, narrower):
        yield (
            f"{_WIDER}they are close, and {narrower.layout} would take {narrower.request_s / chosen.request_s:.2g} "
            f"times as long for a typical request; -c objective=fewest_sites asks for that plan"
        )
    faster = best_of((ring for ring in known if ring.request_s <= chosen.request_s), "latency") or chosen
    if len(faster.sites) > len(chosen.sites) and chosen.request_s >= (1 + _FASTER_GAIN) * faster.request_s:
        price = f", for {faster.price_per_hour:.3g} an hour" if is_dearer(faster, chosen) else ""
        yield (
            f"{_FASTER}{faster.layout} would make {1 / faster.token_s:.3g} tokens/s, and take {ms(faster.request_s)} "
            f"for a typical request{price}; -c objective=latency asks for it"
        )


def without_draft_model(why: Iterable[str], name: str) -> tuple[str, ...]:
    """A plan's reasons without those that speak of its draft model `name`."""
    marks = f"{name} drafts: ", _RUNS_DRAFT, _SLOWER_DRAFTED
    return tuple(line for line in why if not any(mark in line for mark in marks))


def _drafts(search: SiteSearch, chosen: Candidate) -> list[str]:
    """A sentence on the expected rate with the draft model, compared with running the whole model on one device."""
    model, drafting = search.model, search.model.drafting
    if drafting is None:
        return []
    window = expected(chosen, model)
    line = f"{drafting.name} drafts: {window.tokens:.1f} tokens a turn and {window.tokens_per_s:.3g} tokens/s expected"
    line += f", with {drafting.chance:.0%} of its draft tokens accepted"
    if len(chosen.sites) > 1 and (whole := _best_single(search)) is not None:
        line += f"; the whole model at {whole.layout} would give {expected(whole, model).tokens_per_s:.3g}"
    return [line]


def _best_single(search: SiteSearch) -> Candidate | None:
    """The whole model on the device where it is fastest with its drafts."""
    found = (search.family(frozenset([name]), "single") for name in search.network.sites[:MAX_RIVAL_SETS])
    return max(filter(None, found), key=lambda each: expected(each, search.model).tokens_per_s, default=None)


def _rivals(request: PlanRequest, solution: Solution) -> list[str]:
    """Sentences that compare the chosen plan with the best plan of each other strategy.

    The rivals run on single sites, on the chosen sites, or on the chosen site plus one more.
    """
    search, chosen = solution.search, solution.chosen
    sites = search.network.sites
    own = [chosen.sites] if len(chosen.sites) <= FEW_RIVAL_SETS else []  # a long ring in other shapes takes too long
    sets = own + [frozenset([name]) for name in sites]
    if len(chosen.sites) == 1:
        sets += [chosen.sites | {name} for name in sites if name not in chosen.sites]
    del sets[MAX_RIVAL_SETS if len(chosen.sites) <= FEW_RIVAL_SETS else FEW_RIVAL_SETS :]
    kinds = ["single"] if search.strategy == "pipeline" else ["single", "tensor_parallelism"]
    lines = []
    for kind in [*kinds, "pipeline"]:
        if kind == chosen.strategy or search.constraints.forced:
            continue
        found = [search.family(names, kind) for names in sets if kind != "single" or len(names) == 1]
        rivals = [rival for rival in found if rival is not None and rival.strategy in (kind, "hybrid")]
        best = min(rivals, key=lambda rival: sort_key(rival, "latency"), default=None)
        name = {"single": "one device", "tensor_parallelism": "tensor parallelism", "pipeline": "a pipeline"}[kind]
        if best is None:
            if kind == "single":
                lines.append(_no_single(search, keeps_reserve=solution.reserve, snapshot=request.snapshot))
        elif best.identity != chosen.identity:
            rival_rate, rate = (expected(each, search.model).tokens_per_s for each in (best, chosen))
            if best.token_s < chosen.token_s and rival_rate < rate:
                reason = _SLOWER_DRAFTED
            elif abs(best.token_s / chosen.token_s - 1) < SAME:
                reason = "as fast to within 1 %"
            elif best.token_s < chosen.token_s:
                reason = _why_not(best, chosen, request.goal)
            else:
                reason = f"{best.token_s / chosen.token_s:.3g} times as long"
            lines.append(f"the best with {name} would be {describe(best)}, {reason}")
    return lines


def _why_not(rival: Candidate, chosen: Candidate, goal: str) -> str:
    """Why a rival that decodes faster was not chosen."""
    if goal in FEW_SITES and len(rival.sites) > len(chosen.sites):
        return "faster, but on more sites"
    if value(rival, goal) < value(chosen, goal) and is_within_noise(value(chosen, goal), value(rival, goal)):
        return "faster only within noise, and dearer, farther or on more devices"
    if goal in (DEFAULT, "latency") and rival.request_s > chosen.request_s:
        return f"faster for a token, but {ms(rival.request_s)} for a typical request"
    return "faster, but not what was asked for"


def _no_single(search: SiteSearch, *, keeps_reserve: bool, snapshot: Snapshot) -> str:
    nodes = [node for name in search.network.sites for node in search.network.nodes[name]]
    roomiest = min(nodes, key=lambda node: (-node.usable_bytes, node.key))
    need, capacity, form = search.assembler.least_bytes, roomiest.usable_bytes, roomiest.format
    if form is not None:
        capacity = roomiest.real_bytes(capacity)
        context, requests = search.assembler.context, search.constraints.requests
        need = sum(whole_stage.memory_by_layer(search.model, form, context, requests))
        need += whole_stage.fixed_bytes(search.model, form, first=True, last=True, tokens=context * requests)
        need += whole_stage.scratch_bytes(search.model, form, roomiest.kind, context * requests, last=True)
    fastest = min(nodes, key=lambda node: node.rank)
    devices = {f"{site.name}/{device.name}": device for site in snapshot.sites for device in site.devices}
    device = devices.get(roomiest.key)
    kept_bytes = round(device.reserve * device.memory_bytes) if device is not None and keeps_reserve else 0
    reserve = f" beside its reserve of {format_bytes(kept_bytes)}" if kept_bytes else ""
    return (
        f"{_NO_SINGLE}it needs {format_bytes(need)} and {roomiest.key}, the roomiest, has "
        f"{format_bytes(capacity)}{reserve}; one that did, at the speed of {fastest.key}, would read its weights "
        f"in {ms(decode_s(search.model, fastest.speed))}"
    )


def _tensor_parallelism(search: SiteSearch, chosen: Candidate) -> list[str]:
    lines: list[str] = []
    only = sorted(name for name in chosen.sites if len(search.network.nodes[name]) == 1)
    if only and chosen.strategy != "tensor_parallelism":
        lines.append(f"one device, so nothing to split inside: {', '.join(only)}")
    for each in chosen.fits:
        site = each.nodes[0].site
        usable = search.network.nodes[site]
        if len(each.nodes) == 1 and len(usable) > 1 and not search.constraints.forced:
            wide = search.family(frozenset([site]), "tensor_parallelism")
            rival = f": tensor parallelism there would take {ms(wide.token_s)}" if wide is not None else ""
            lines.append(f"{site} has {len(usable)} devices, but {each.nodes[0].key} alone is predicted faster{rival}")
    return lines


def _groups(chosen: Candidate, network: NetworkModel, model: ModelSpec, context: int) -> list[str]:
    lines = []
    for each, layers in zip(chosen.fits, chosen.counts, strict=True):
        if len(each.nodes) < 2 or each.sharding:
            continue
        copies = sum(width(span) for span in each.kv_heads) - model.kv_heads
        cut = each.kv_heads if len(each.nodes) <= model.kv_heads else each.heads
        groups = " + ".join(f"{node.key} {width(span)}" for node, span in zip(each.nodes, cut, strict=True))
        basis = "measured speed" if each.policy == "speed" else "memory, because shares by speed do not fit"
        worst = slowest_path(network, each.nodes)
        pays_s = tensor_parallel_rtt_s(model, each.nodes[0].speed, len(each.nodes))
        lines.append(
            f"{'KV-head groups' if cut is each.kv_heads else 'query heads'} by {basis}: {groups}; the round trip "
            f"inside is {ms(worst.rtt_s)}, tensor parallelism pays below {ms(pays_s)}"
        )
        if copies > 0:
            size = layers * copies * (attention_bytes(model, 1, 0) + kv_bytes(model, 1, context))
            lines.append(
                f"{len(each.nodes)} devices share {model.kv_heads} KV heads: with {copies} copies "
                f"of a KV head, {format_bytes(size)} of weights and KV cache"
            )
    return lines


def _ring(search: SiteSearch, chosen: Candidate) -> str:
    network, size = search.network, search.model.activation_bytes
    firsts = [each.nodes[0].site for each in chosen.fits]
    pairs = list(zip(firsts, [*firsts[1:], firsts[0]], strict=True))
    total_s = sum(network.path(a, b).one_way_s for a, b in pairs)
    layers = ", ".join(f"{each.nodes[0].key} {n}" for each, n in zip(chosen.fits, chosen.counts, strict=True))
    guessed = sorted({f"{min(a, b)} - {max(a, b)}" for a, b in pairs if not network.path(a, b).measured})
    suffix = f"; not measured, a pessimistic estimate: {', '.join(guessed)}" if guessed else ""
    stops = firsts if len(set(firsts)) == len(firsts) else [each.nodes[0].key for each in chosen.fits]
    hops = " -> ".join([*stops, stops[0]])
    groups = sorted((each.nodes for each in chosen.fits), key=lambda nodes: [node.rank for node in nodes])
    hop_s = search.assembler.hop_s
    cost, home = (
        [[hop_s(a[0].site, b[0].site, carried) for b in groups] for a in groups] for carried in (size, TOKEN_BYTES)
    )
    orders = search.assembler.rings(groups) if len(groups) <= LONG else []
    min_s = min((pass_s(cost, home, order) for order in orders), default=0.0)
    taken_s = sum(hop_s(a, b, size) for a, b in pairs[:-1]) + hop_s(*pairs[-1], TOKEN_BYTES)
    among = "the least found" if len(groups) > EXACT else "the least of all orders"
    praise = f", {among}" if taken_s <= min_s * (1 + 1e-9) else ""
    return f"the ring {hops} takes {ms(total_s)} a turn{praise}; layers: {layers}{suffix}"


def _memory(chosen: Candidate, context: int, *, may_grow: bool) -> str:
    shares = []
    for cost, stage in zip(chosen.fits, chosen.stages, strict=True):
        for node, shard in zip(cost.nodes, stage.shards, strict=True):
            capacity = node.real_bytes(node.usable_bytes) if node.offload is None else node.offload.own_bytes
            shares.append(f"{node.key} {format_bytes(shard.memory_bytes)} of {format_bytes(capacity)}")
    # A default context is enlarged later, from spare memory: see `topology.cache_size`.
    what = "the least memory that it needs, with its smallest" if may_grow else "memory with a"
    return f"{what} KV cache of {context} tokens: {', '.join(shares)} usable"
