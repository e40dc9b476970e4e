"""Solves a planning request: builds the network model, searches it, and adds replicas, standbys and alternatives.

Planning, replanning, eviction and constraint relaxation all use `solve`. It returns None if nothing satisfies the
constraints. The explanations are in `topology.explain.plan_reasons` and `topology.explain.relax`.

One search (`topology.search.site_search`) finds the best ring for fixed devices, weight formats and constraints. This
module repeats it under several assumptions. Each function calls the next:

1. `solve` compares with the default's plan, and with that of the free devices, where the ranking needs those.
2. `_solve_with_means` tries the request as it is, and then with each of the `topology.means`.
3. `_solve_variant` tries the strictest settings first. At first it leaves each device's *reserve* free, which is the
   share of its memory that is kept for recoveries. A running job may also give up its *forced shape*, which is the
   number of stages or shards that its user has fixed.
4. `_solve_over_formats` chooses each device's weight format, if there is a choice.
5. `_solve_on_network` searches with and without the devices that take only whole models.
6. `_search` runs the search, and completes its result as one ring or as several replicas.

*Work* is the search's own count of its steps. It takes the place of a deadline, so that equal inputs give equal plans.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from functools import cmp_to_key, partial
from typing import Any, Final

from topology.constraints import Constraints
from topology.errors import ms
from topology.means import (
    fixes_shape,
    further_means,
    has_all_of,
    has_cpu_work,
    is_clearly_better,
    is_worth_leaving_cpus,
    may_gain,
    offloads,
    serves_sooner,
    waiting_s,
)
from topology.network.network_model import NetworkModel
from topology.placement import may_run_head
from topology.plan import Plan, Standby
from topology.plan_request import PlanRequest, Solution
from topology.replan.inventory import Inventory
from topology.replan.keep import kept, steadiest, unchanged
from topology.replan.loaded import LoadedWeights
from topology.replan.nearby import WORK, around
from topology.replan.prefer import already_loaded, already_there, has_cached_parts
from topology.replan.standby import place
from topology.replan.streams import shifted, streamed_value, substituted
from topology.search import dtypes
from topology.search.drafted import arranged, drafted_request_s, quickest
from topology.search.formats import LEFT_OUT, changed, held_by, preferred
from topology.search.prefill_split import evened_for_prompts
from topology.search.replicas import PACKED, WORTH, ReplicaSet, fleet, packed
from topology.search.rings.candidate import Candidate
from topology.search.rings.objective import (
    DEFAULT,
    FEW_SITES,
    NOISE,
    OFFLOAD_GAIN,
    SLOWER_TOKENS_GAIN,
    TIGHT_GAIN,
    Ranked,
    best_of,
    goal_of,
    is_as_good,
    is_dearer,
)
from topology.search.rings.pareto import Archive
from topology.search.site_search import LISTED_SITES, MAX_WORK, SearchOutcome, SiteSearch
from topology.slots import device_of
from topology.snapshot import Snapshot
from topology.typical_request import DEFAULT_REQUEST
from topology.weights.rules import is_clearly_sooner, is_stopgap

__all__ = ["PlanRequest", "Solution", "gain", "solve", "with_quickest_ring"]

#: The objectives that are searched to build the Pareto front, and the work budget of each search: about 0.2 s.
FRONT: Final = ("latency", "throughput")
FRONT_WORK: Final = 2_000


def solve(
    request: PlanRequest, *, thorough: bool = True, max_work: float = MAX_WORK, spent: list[float] | None = None
) -> tuple[Solution | None, SearchOutcome]:
    """Search for the best placement of a model. Returns it, or None if nothing fits, and the last search's outcome.

    With `thorough`, the whole Pareto front is searched too. The work of each search is appended to `spent`.
    """
    best, outcome = _solve_no_slower_than_default(request, thorough, max_work, spent)
    may_leave = request.is_idle and request.constraints.rebalance
    if best is not None and best.price_per_hour and (request.goal == "cost" or may_leave):
        # The search ranks devices by speed, spares their reserves, and leaves weights in place. So it may miss this.
        free_request = request.among(_free_part(request.snapshot))
        free, free_outcome = _solve_no_slower_than_default(free_request, thorough, max_work, spent)
        if free is not None and has_all_of(free, best) and _is_as_good(free, best, request):
            return free, free_outcome
    return best, outcome


def _is_as_good(free: Solution, rented: Solution, request: PlanRequest) -> bool:
    if request.constraints.rebalance and is_stopgap(waiting_s(request, rented), waiting_s(request, free)):
        return False  # the job moves once the weights have arrived
    figure = partial(streamed_value, model=request.model, goal=request.goal, streams=request.streams)
    return is_as_good(free.chosen, rented.chosen, request.goal, figures=(figure(free.chosen), figure(rented.chosen)))


def _solve_no_slower_than_default(
    request: PlanRequest, thorough: bool, max_work: float, spent: list[float] | None
) -> tuple[Solution | None, SearchOutcome]:
    """Search for a placement. Under the objective latency, the default's plan limits its typical request."""
    if request.goal != "latency":
        return _solve_with_means(request, thorough, max_work, spent)
    by_default = replace(request, constraints=replace(request.constraints, objective=None, min_latency="medium"))
    default, default_outcome = _solve_with_means(by_default, False, max_work, spent)
    if default is None:
        return _solve_with_means(request, thorough, max_work, spent)
    # The weights that a running job has in place are no reason for its limit.
    rings = [default_outcome.best] if request.previous and default_outcome.best else default.rings
    limit_s = max(_longest_request_s(ring, default) for ring in rings) * (1 + 1e-9)
    limited = replace(request, max_request_s=limit_s)
    best, outcome = _solve_with_means(limited, thorough, max_work, spent)
    if best is not None and has_all_of(best, default):
        takes_reserve = default.reserve and not best.reserve
        # Rule 7 asks less of a plan that takes the reserve for experts, or to spare a CPU.
        least_gain = OFFLOAD_GAIN if offloads(best) or has_cpu_work(default.stages) else TIGHT_GAIN
        if not takes_reserve or is_clearly_better(best, default, request, least_gain):
            return best, outcome
    # No ring that the search has met is as quick, because the default's ring was arranged after its own search.
    known = default.search
    search = replace(limited, model=known.model).search(
        known.network, replace(known.constraints, objective="latency"), like=known
    )
    return replace(default, search=search), default_outcome


def _longest_request_s(ring: Candidate, default: Solution) -> float:
    """Rule 6: how long a typical request may take under the objective latency, if the default would take this ring."""
    model = default.search.model
    ring_s = drafted_request_s(ring, model)
    narrower = best_of((each for each in default.archive.best if len(each.sites) < len(ring.sites)), DEFAULT)
    is_assumed = replace(default.search.network.typical, entries=()) == DEFAULT_REQUEST
    if narrower is None or ring.token_s <= narrower.token_s * (1 if is_assumed else 1 + NOISE):
        return ring_s
    narrower_s = drafted_request_s(narrower, model)
    return max(ring_s, narrower_s) if narrower_s < SLOWER_TOKENS_GAIN * ring_s else ring_s


def _free_part(snapshot: Snapshot) -> Snapshot:
    """The mesh without the devices that have a price, or whose site has one. All sites stay, because they may relay."""
    sites = (
        replace(site, devices=tuple(each for each in site.devices if not each.price_per_hour + site.price_per_hour))
        for site in snapshot.sites
    )
    return replace(snapshot, sites=tuple(sites))


def _solve_with_means(
    request: PlanRequest, thorough: bool, max_work: float, spent: list[float] | None
) -> tuple[Solution | None, SearchOutcome]:
    """Search for a placement, and then with each of the `further_means`, which have to earn their place.

    A few layers on a CPU or on a slow GPU can take longer than all the others. A job that had to use such a means must
    not become much slower because a machine has joined that makes the means unnecessary.
    """
    best, outcome = _solve_variant(request, max_work, spent)
    is_forced = fixes_shape(request.constraints)
    sites = [site for site in request.snapshot.sites if best is None or is_forced or site.name in best.sites]
    has_accelerators = any(device.kind != "cpu" for site in sites for device in site.devices)
    for variant, least_gain in further_means(request, best, has_accelerators=has_accelerators):
        uses_cpu = has_accelerators and best is not None and has_cpu_work(best.stages)
        if best is not None and not uses_cpu and not may_gain(best, least_gain):
            continue
        solution, variant_outcome = _solve_variant(variant, max_work, spent)
        if solution is None or (best and not uses_cpu and variant.host_experts and not offloads(solution)):
            continue
        if best is not None:
            is_better = is_worth_leaving_cpus if uses_cpu else partial(is_clearly_better, least_gain=least_gain)
            if not is_better(solution, best, request):
                continue
            how = "with more work on CPUs" if uses_cpu else "with more room to spare"
            line = f"{best.chosen.layout}, {how}, would take {ms(best.chosen.token_s)} a token"
            solution = replace(solution, extra=(*solution.extra, line))
        best = solution
        outcome = variant_outcome
    if (
        best is not None
        and thorough
        and request.previous is None
        and request.constraints.replicas == 1
        and not best.fleet
    ):
        best = replace(best, archive=_whole_front(replace(request, model=best.search.model), best.search, best.archive))
    return best, outcome


def _solve_variant(
    request: PlanRequest, max_work: float, spent: list[float] | None
) -> tuple[Solution | None, SearchOutcome]:
    """Search for a placement for the request as given, without `further_means`."""
    if request.previous is not None:
        # Each replica recovers separately, so replan one ring, which need not reach the throughput of all rings.
        request = replace(request, constraints=_one_ring(request.constraints, request.previous))
    near = around(request.snapshot, request.previous, request.disks.layers)
    if near is not None:
        solution, outcome = _solve_variant(request.among(near), max_work=min(WORK, max_work), spent=None)
        if solution is not None:
            line = f"planned again among {len(near.sites)} sites: those left of the plan and near, or most capable"
            return replace(solution, extra=(*solution.extra, line)), outcome
    constraints = request.constraints
    outcome = SearchOutcome(None, None, False)

    def attempt(requested: Constraints, reserve: bool, keeps_formats: bool) -> tuple[Solution | None, SearchOutcome]:
        if any(dtype != request.model.dtype for dtype in request.dtypes):
            return _solve_over_formats(
                request, requested, reserve=reserve, keeps_formats=keeps_formats, max_work=max_work, spent=spent
            )
        return _solve_on_network(request, request.look(requested, reserve=reserve), requested, max_work, spent)

    for requested, keeps_reserve, keeps_formats in _attempts(request):
        extra = (_lost_shape_reason(constraints),) if constraints.forced and not requested.forced else ()
        reserve = keeps_reserve
        solution, outcome = attempt(requested, reserve, keeps_formats)
        if solution is not None and reserve and is_clearly_sooner(0.0, waiting_s(request, solution)):
            # Users wait for a transfer, and the reserve is there for such losses.
            tight, tight_outcome = attempt(requested, reserve=False, keeps_formats=keeps_formats)
            if tight is not None and serves_sooner(tight, solution, request):
                solution = tight
                outcome = tight_outcome
                reserve = False
        if solution is not None:
            return (
                replace(solution, reserve=reserve, cut_short=outcome.cut_short, extra=solution.extra + extra),
                outcome,
            )
    return None, outcome


def gain(request: PlanRequest, chosen: Candidate) -> float:
    """The fraction by which a job's previous plan is worse than `chosen` on the current mesh, by the objective.

    It is 0 if there is no previous plan, or if that plan can no longer run.
    """
    previous = request.previous
    present = {site.name for site in request.snapshot.sites}
    if previous is None or not present.issuperset(previous.sites):
        return 0.0
    request = replace(request, snapshot=around(request.snapshot, previous) or request.snapshot)
    requested = replace(_one_ring(request.constraints, previous), stages=None, shards=None)
    request = replace(request, host_experts=any(shard.host_experts for shard in previous.shards))
    held = held_by(previous)
    held = {f"{shard.site}/{shard.host}": shard.held for shard in previous.shards if shard.host} | held
    search = request.search(request.network(requested, reserve=False, dtypes=held), requested)
    score = partial(streamed_value, model=request.model, goal=request.goal, streams=request.streams)
    return min((score(present) / score(chosen) - 1 for present in unchanged(search, previous)), default=0.0)


def _solve_on_network(
    request: PlanRequest, network: NetworkModel, requested: Constraints, max_work: float, spent: list[float] | None
) -> tuple[Solution | None, SearchOutcome]:
    """Search for a placement on one network model. Returns it, or None if nothing fits, and the search's outcome.

    The search builds rings from the best devices, which fails if one of those takes whole models only. So the other
    devices are also searched without them.
    """
    solution, outcome = _search(request, network, requested, max_work, spent)
    whole_only = {node.key for nodes in network.nodes.values() for node in nodes if node.whole_models}
    if not whole_only:
        return solution, outcome
    other, other_outcome = _search(request, network.without(whole_only), requested, max_work, spent)
    if solution is None or (other is not None and _rank(other, requested) < _rank(solution, requested)):
        return other, other_outcome
    return solution, outcome


def _rank(solution: Solution, requested: Constraints) -> Any:
    """A sort key that puts the better of two solutions first."""

    def compare(one: Ranked, other: Ranked) -> int:
        if one.identity == other.identity and one.token_s == other.token_s:
            return 0
        return -1 if best_of((one, other), goal_of(requested)) is one else 1

    return cmp_to_key(compare)(solution.ranked)


def _search(
    request: PlanRequest, network: NetworkModel, requested: Constraints, max_work: float, spent: list[float] | None
) -> tuple[Solution | None, SearchOutcome]:
    if requested.replicas != 1:
        return _requested_replicas(request, network, requested, max_work), SearchOutcome(None, None, False)
    search = request.search(network, requested, max_work)
    if request.is_spare and search.is_hopeless:  # nobody reads the refusal, which takes seconds to find by search
        return None, SearchOutcome(None, None, False)
    outcome = search.run()
    if spent is not None:
        spent.append(search.assembler.work)
    if outcome.best is None:
        return None, outcome
    several = _packed_replicas(request, search, outcome.best)
    return (_single_ring(request, search, outcome.best) if several is None else several), outcome


def _packed_replicas(request: PlanRequest, search: SiteSearch, best: Candidate) -> Solution | None:
    """A placement with several replica rings, if they clearly beat one ring for throughput on a large mesh."""
    constraints = search.constraints
    if not (
        request.several
        and search.large
        and constraints.effective_objective == "throughput"
        and request.previous is None
    ):
        return None
    replica_set = packed(search, PACKED)
    if replica_set is None or replica_set.rate < WORTH * best.rate:
        return None
    solution = _with_rings(request, search.network, constraints, replica_set)
    if solution is None:
        return None
    line = (
        f"one ring would give {best.rate:.3g} tokens/s: its {len(best.fits)} stages on {len(best.sites)} sites keep no "
        f"more devices busy; replicas=1 asks for it"
    )
    return replace(solution, extra=(line,))


def _solve_over_formats(
    request: PlanRequest,
    requested: Constraints,
    *,
    reserve: bool,
    keeps_formats: bool,
    max_work: float,
    spent: list[float] | None,
) -> tuple[Solution | None, SearchOutcome]:
    """The best solution over all choices of weight format per device. A running plan's devices keep their formats.

    With `keeps_formats`, other devices may only use formats that the running plan already uses.
    """
    model = request.model
    keys = [f"{site.name}/{device.name}" for site in request.snapshot.sites for device in site.devices]
    networks = {
        dtype: request.look(requested, reserve=reserve, dtypes=dict.fromkeys(keys, dtype)) for dtype in request.dtypes
    }
    needs_shards = requested.shards not in (None, 1)
    choices = dict.fromkeys(keys, (LEFT_OUT,)) | dtypes.options(networks, model.dtype, needs_shards=needs_shards)
    running = {} if request.previous is None else held_by(request.previous)
    for key, dtype in running.items():
        if key in choices and dtype in networks and key in dtypes.nodes_of(networks[dtype]):
            choices[key] = (dtype,)
    last_outcome = SearchOutcome(None, None, False)

    def attempt(choice: Mapping[str, str]) -> dtypes.DtypeResult | None:
        nonlocal last_outcome
        network = request.network(requested, reserve=reserve, dtypes=choice)
        solution, last_outcome = _solve_on_network(request, network, requested, max_work / dtypes.SEARCHES, spent)
        if solution is None:
            return None
        used = tuple(
            f"{shard.site}/{device_of(shard.device)}"
            for ring in solution.rings
            for stage in ring.stages
            for shard in stage.shards
        )
        # A standby with its stage's weight format gives the same tokens, which matters more than speed.
        stages = solution.chosen.stages
        unlike = sum(
            standby.whole.held != stages[standby.stage].rank0.held for standby in solution.standbys if standby.whole
        )
        return dtypes.DtypeResult((unlike, _rank(solution, requested)), used, (solution, last_outcome))

    for fewer in preferred(choices, model, frozenset(running.values() if keeps_formats else ())):
        best = dtypes.choose(fewer, networks, attempt)
        if best is not None:
            solution, outcome = best.found
            dtype_reasons = dtypes.reasons(solution.chosen, choices, networks, model)
            dtype_reasons += changed(solution.chosen, model, frozenset(running.values()))
            return replace(solution, extra=(*solution.extra, *dtype_reasons)), outcome
    return None, last_outcome


def _attempts(request: PlanRequest) -> Iterator[tuple[Constraints, bool, bool]]:
    """Yield the settings with which to try planning, strictest first.

    Each is (constraints, whether to keep the memory reserve free, whether a running job keeps its weight formats).
    """
    wanted = [request.constraints]
    running = request.previous is not None
    if wanted[0].effective_objective == "fewest_sites" and len(request.snapshot.sites) <= LISTED_SITES:
        # The fewest-sites search never shards a stage across distant sites. Such a plan is slow, but may be the only
        # one that fits.
        wanted.append(replace(wanted[0], objective="latency", min_latency="medium"))
    for constraints in wanted:
        for keeps_formats in (True, False) if running and len(request.dtypes) > 1 else (False,):
            if request.keep_reserve:
                yield constraints, True, keeps_formats
            yield constraints, False, keeps_formats
            if running and constraints.forced:
                # A loss can make a forced shape impossible; a running job goes on in another shape.
                free = replace(constraints, stages=None, shards=None)
                yield from ((free, True, keeps_formats), (free, False, keeps_formats))


def _one_ring(constraints: Constraints, previous: Plan) -> Constraints:
    """The constraints for planning one ring of a job again, without those that apply to all its rings together."""
    if constraints.replicas == 1:
        return constraints
    requests = None if constraints.concurrency is None else previous.concurrency
    return replace(constraints, replicas=1, min_tokens_per_s=None, concurrency=requests)


def _lost_shape_reason(constraints: Constraints) -> str:
    return f"the forced shape, stages={constraints.stages} shards={constraints.shards}, is no longer possible"


def _is_draining(snapshot: Snapshot, plan: Plan) -> bool:
    """Whether all sites of a plan still have devices, and one of them is drained."""
    sites = [site for site in snapshot.sites if site.name in plan.sites and site.devices]
    return len(sites) == len(plan.sites) and any(site.drained for site in sites)


def _single_ring(request: PlanRequest, search: SiteSearch, best: Candidate) -> Solution | None:
    """Choose between the `best` ring and rings whose weights are in place already, and add the standbys."""
    previous = request.previous
    constraints = search.constraints
    archive = search.assembler.archive
    extra: tuple[str, ...] = ()
    chosen = best
    if previous is not None:
        remedies = _remedies(request, search, previous, best) if request.streams else [best]
        best = remedies[0]
        alike = [*kept(search, previous, best, request.disks, request.workers), *remedies[1:]]
        if request.strategy == "pipeline":  # the previous plan may be of another strategy
            alike = [kept_ring for kept_ring in alike if all(len(stage.shards) == 1 for stage in kept_ring.stages)]
        chosen, extra = steadiest(
            search,
            best,
            alike,
            previous,
            request.disks,
            workers=request.workers,
            stay=request.margin,
            streams=request.streams,
            is_serving=not request.keeps_users_waiting(search),
            is_draining=_is_draining(request.snapshot, previous),
        )
    else:
        chosen, extra = already_there(request.snapshot, search, best, request.disks)
        # Another arrangement gives every site other layers, which counts where sites have cached only their own.
        if not has_cached_parts(search, request.disks):
            ring = arranged(search.assembler, chosen)
            if not constraints.standbys:  # they have to fit the stages
                ring = evened_for_prompts(search.assembler, ring)
            if ring is not chosen:
                chosen = ring
                extra = ()
        if request.workers:
            loaded = LoadedWeights(search.model, request.workers)
            if (ring := already_loaded(search, chosen, request.disks, loaded)) is not chosen:
                chosen = ring
                extra = (f"workers have loaded {loaded.kept_share(ring.stages):.0%} of the layer weights already",)
    solution = _with_standbys(search, chosen, constraints, request.workers)
    ring_reasons = extra
    if solution is None and previous is not None:
        # A running job goes on with fewer standbys rather than not at all.
        fewer = (replace(constraints, standbys=count) for count in range(constraints.standbys - 1, -1, -1))
        solution = next(
            filter(None, (_with_standbys(search, chosen, requested, request.workers) for requested in fewer))
        )
        extra += (f"{len(solution.standbys)} of {constraints.standbys} standbys are left",)
    if solution is None:
        rest = (candidate for candidate in archive.best if candidate.identity != chosen.identity)
        solution = next(_completed(search, rest, constraints, request.workers), None)
        extra += ("a better plan would leave no room for the standbys",)
    if solution is None:
        return None
    return replace(solution, archive=archive, extra=extra, ring_reasons=ring_reasons)


def _remedies(request: PlanRequest, search: SiteSearch, previous: Plan, best: Candidate) -> list[Candidate]:
    """The rings that may make a serving ring faster, the best under its streams first.

    They are the search's `best`, and that and the present ring with their layers shifted. The fewest sites may be the
    slow ones, so a ring that would stay on a slow device may also take more: by default only close ones, at no price.
    """
    constraints = search.constraints
    slow = {f"{site.name}/{d.name}" for site in request.snapshot.sites for d in site.devices if d.slowdown > 1}
    rings = [best]
    if search.goal in FEW_SITES and slow & _devices(best):
        wider = request.search(search.network, replace(constraints, objective="latency"), FRONT_WORK, like=search)
        faster = wider.run().best
        if faster is not None and (search.goal != DEFAULT or (faster.is_close and not is_dearer(faster, best))):
            rings.append(faster)
    present = unchanged(search, previous)[:1]
    rings += [ring for own in present for ring in substituted(search.assembler, own, best) if search.meets(ring)]
    shifts = [shift for ring in (*rings, *present) for shift in shifted(search.assembler, ring) if search.meets(shift)]
    score = partial(streamed_value, model=search.model, goal=search.goal, streams=request.streams)
    return sorted([*rings, *shifts], key=score)


def with_quickest_ring(request: PlanRequest, solution: Solution) -> Solution:
    """Change a first plan to the ring that is clearly fastest with drafts, if latency is wanted, with its standbys.

    That ring has more stages only if its devices are faster. Stages would verify several windows of drafts at once, but
    two equal machines 2 ms apart were measured to gain nothing by it.
    """
    search = solution.search
    chosen = solution.chosen
    model = solution.search.model
    is_for_one_stream = request.constraints.effective_objective == "latency" and solution.fleet is None
    if not (is_for_one_stream and model.has_drafter and request.previous is None):
        return solution
    wanted = replace(request.constraints, standbys=len(solution.standbys))

    def is_allowed(other: Candidate) -> bool:
        is_only_longer = len(other.fits) > len(chosen.fits) and other.compute_s * (1 + NOISE) > chosen.compute_s
        if is_only_longer or _devices(other) > _devices(chosen):
            return False
        may_draft = model.head is None or may_run_head(len(other.fits), wanted)
        return may_draft and search.may_be_best(other) and any(_completed(search, [other], wanted, request.workers))

    ring = quickest(chosen, filter(is_allowed, solution.archive.best), model)
    if ring is chosen:
        return solution
    (completed,) = _completed(search, [ring], wanted, request.workers)
    extra = tuple(line for line in solution.extra if line not in solution.ring_reasons)
    return replace(
        solution, chosen=ring, standbys=completed.standbys, price_per_hour=completed.price_per_hour, extra=extra
    )


def _devices(ring: Candidate) -> set[str]:
    return {node.key for fit in ring.fits for node in fit.nodes}


def _completed(
    search: SiteSearch, rings: Iterable[Candidate], constraints: Constraints, workers: Inventory
) -> Iterator[Solution]:
    """The solutions of those rings that keep to `max_sites`, and leave room for their standbys."""
    for ring in rings:
        is_within = constraints.max_sites is None or len(ring.sites) <= constraints.max_sites
        if is_within and (completed := _with_standbys(search, ring, constraints, workers)) is not None:
            yield completed


def _with_standbys(
    search: SiteSearch, chosen: Candidate, constraints: Constraints, workers: Inventory
) -> Solution | None:
    """Complete a ring with its standbys. Returns None if they do not fit, or exceed the price limit."""
    standbys: tuple[Standby, ...] = ()
    price = chosen.price_per_hour
    if constraints.standbys:
        network = search.network
        taken = {node.key for fit in chosen.fits for node in fit.nodes}
        placed = place(search.assembler, network, chosen, constraints.standbys, taken, workers=workers)
        if placed is None:
            return None
        standbys = placed
        price = _price(network, taken | {standby.key for standby in standbys})
        if (
            standbys
            and constraints.max_price_per_hour is not None
            and price > constraints.max_price_per_hour * (1 + 1e-12)
        ):
            return None
    return Solution(search, chosen, search.assembler.archive, standbys=standbys, price_per_hour=price)


def _price(network: NetworkModel, keys: set[str]) -> float:
    return network.price_per_hour(node for nodes in network.nodes.values() for node in nodes if node.key in keys)


def _whole_front(request: PlanRequest, search: SiteSearch, archive: Archive) -> Archive:
    """Complete the archive's Pareto front by searching for the other objectives of `FRONT`."""
    constraints = search.constraints
    whole = Archive(search.goal)
    whole.merge(archive)
    for objective in FRONT:
        if objective != constraints.effective_objective:
            requested = replace(constraints, objective=objective, min_latency="medium")
            other = request.search(search.network, requested, FRONT_WORK, like=search)
            other.run()
            whole.merge(other.assembler.archive)
    return whole


def _requested_replicas(
    request: PlanRequest, network: NetworkModel, requested: Constraints, max_work: float
) -> Solution | None:
    """Place the several rings that the constraint `replicas` asks for. Returns None if they do not fit."""
    done: dict[int, Solution] = {}

    def accept(replica_set: ReplicaSet) -> bool:
        solution = _with_rings(request, network, requested, replica_set)
        if solution is not None:
            done[id(replica_set)] = solution
        return solution is not None

    def make(left: NetworkModel, constraints: Constraints, like: SiteSearch | None) -> SiteSearch:
        own = goal_of(constraints) == goal_of(requested)
        return request.search(left, constraints, max_work if own else min(max_work, FRONT_WORK), like)

    replica_set = fleet(network, requested, make, accept)
    return None if replica_set is None else done[id(replica_set)]


def _with_rings(
    request: PlanRequest, network: NetworkModel, requested: Constraints, replica_set: ReplicaSet
) -> Solution | None:
    """Complete a set of replica rings into a `Solution` by placing the first ring's standbys.

    Returns None if the standbys do not fit, or if the total price exceeds the limit.
    """
    search = replica_set.searches[0]
    chosen = replica_set.rings[0]
    taken = {node.key for ring in replica_set.rings for fit in ring.fits for node in fit.nodes}
    standbys: tuple[Standby, ...] | None = ()
    if requested.standbys:
        standbys = place(search.assembler, network, chosen, requested.standbys, taken, workers=request.workers)
    if standbys is None:
        return None
    price = _price(network, taken | {standby.key for standby in standbys})
    if requested.max_price_per_hour is not None and price > requested.max_price_per_hour * (1 + 1e-12):
        return None
    several = replica_set if len(replica_set.rings) > 1 else None
    archive = search.assembler.archive
    return Solution(search, chosen, archive, fleet=several, standbys=standbys, price_per_hour=price)
