"""The means that a plan takes only if they pay: reserves, experts in host memory, further sites, a quantised KV cache.

`topology.solve` searches with each of them. This module lists them, and says whether the result is worth its means:
rule 7 of `topology.search.rings.objective`.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from topology.constraints import Constraints
from topology.model import QUANTISED_CACHE
from topology.plan import Stage
from topology.plan_request import PlanRequest, Solution
from topology.replan.keep import STAY
from topology.search.rings.objective import (
    OFFLOAD_GAIN,
    TIGHT_GAIN,
    may_take_sites,
    value,
)
from topology.weights.rules import is_clearly_sooner, tolerance

#: The factor by which a plan that makes more use of accelerators must beat one that uses a CPU. The first applies if it
#: costs only the reserve, the second if it takes more sites or a quantised KV cache.
OFF_CPU_GAIN: Final = 1.1
OFF_CPU_GAIN_AT_A_COST: Final = 1.5


def further_means(
    request: PlanRequest, first: Solution | None, *, has_accelerators: bool
) -> Iterator[tuple[PlanRequest, float]]:
    """Yield variants of a request with the solution `first`, each with what it must gain over a plan without CPUs.

    The variants are: use the reserve of all devices; offload experts to host memory; use only accelerators, at as many
    sites as needed; use only accelerators, with a q8_0 KV cache.
    """
    snapshot = request.snapshot
    model = request.model
    requested = request.constraints
    sites = (
        replace(
            site,
            devices=tuple(replace(device, free_bytes=0) if device.kind == "cpu" else device for device in site.devices),
        )
        for site in snapshot.sites
    )
    accelerators = replace(request, snapshot=replace(snapshot, sites=tuple(sites)))
    forms = [form for held in request.dtypes if (form := model.format(held))]
    devices = [device for site in snapshot.sites for device in site.devices if device.kind != "cpu"]
    if (
        first is not None
        and first.reserve
        and any(device.reserve for site in snapshot.sites for device in site.devices)
    ):
        yield replace(request, keep_reserve=False), TIGHT_GAIN
    if requested.host_experts and any(form.expert_bytes for form in forms) and any(device.host for device in devices):
        yield replace(request, keep_reserve=False, host_experts=True), OFFLOAD_GAIN
    if first is not None and has_accelerators:
        yield accelerators, math.inf
    # A running job keeps its KV cache format, because another format could change its tokens.
    may_change_cache = requested.kv_cache == "auto" and request.previous is None
    if (
        may_change_cache
        and has_accelerators
        and any(form.quantised_cache for form in forms)
        and any(device.quantised_cache for device in devices)
    ):
        yield replace(accelerators, model=replace(model, kv_cache=QUANTISED_CACHE)), TIGHT_GAIN


def may_gain(solution: Solution, least_gain: float) -> bool:
    """Whether more room on the devices could make a solution so many times as good."""
    search = solution.search
    nodes = [node for site_nodes in search.network.nodes.values() for node in site_nodes]
    if math.isinf(least_gain) or all(search.assembler.holds_all(node) for node in nodes):
        return False
    slowest = min(node.speed for ring in solution.rings for stage in ring.fits for node in stage.nodes)
    # Hops do not count: the reserve is there so that fewer sites can hold the model after a loss.
    waits_for_links = _sites_per_stage(solution) > 1 and solution.chosen.network_s > solution.chosen.compute_s
    return least_gain < TIGHT_GAIN or waits_for_links or any(node.speed >= least_gain * slowest for node in nodes)


def is_clearly_better(new: Solution, old: Solution, request: PlanRequest, least_gain: float = TIGHT_GAIN) -> bool:
    """Whether the placement `new` is so many times as good as `old`, on sites that the ranking allows it."""
    if not has_all_of(new, old) or serves_sooner(old, new, request):
        return False
    if request.previous is not None and _layers(old.chosen.stages) == _layers(request.previous.stages):
        least_gain = max(least_gain, 1 + request.margin)
    if not may_take_sites(new.ranked, old.ranked, request.goal):
        return False
    return value(old.ranked, request.goal) >= least_gain * value(new.ranked, request.goal)


def is_worth_leaving_cpus(new: Solution, old: Solution, request: PlanRequest) -> bool:
    """Whether the placement `new`, found by keeping work off CPUs, gains enough to replace `old`, which uses a CPU."""
    previous = request.previous
    objective = request.goal
    if not has_all_of(new, old):
        return False
    if objective == "cost" and new.price_per_hour / new.rate > old.price_per_hour / old.rate:
        return False
    if serves_sooner(new, old, request):
        return True
    if serves_sooner(old, new, request):
        return False
    if fixes_shape(request.constraints) and _spares_cpus(new, old) and not (previous and has_cpu_work(previous.stages)):
        return True
    if len(new.sites) > len(old.sites) or new.search.model.kv_cache != old.search.model.kv_cache:
        least_gain = OFF_CPU_GAIN_AT_A_COST
    else:
        least_gain = OFF_CPU_GAIN if old.reserve else 1.0
    if previous is not None:  # a running job stays as it is, unless the other solution is clearly better
        if _layers(new.chosen.stages) == _layers(previous.stages):
            least_gain = 1.0
        elif has_cpu_work(previous.stages):
            least_gain = max(least_gain, 1 + STAY)
    if new.fleet is not None or old.fleet is not None:
        return new.rate >= least_gain * old.rate
    return value(old.chosen, objective) >= least_gain * value(new.chosen, objective)


def has_all_of(new: Solution, old: Solution) -> bool:
    """Whether `new` keeps the standbys and the forced shape of `old`, which a running job gives up only if it must."""
    return len(new.standbys) >= len(old.standbys) and new.search.constraints.forced >= old.search.constraints.forced


def has_cpu_work(stages: Sequence[Stage]) -> bool:
    return any(shard.kind == "cpu" or shard.host_experts for stage in stages for shard in stage.shards)


def offloads(solution: Solution) -> bool:
    return any(shard.host_experts for stage in solution.stages for shard in stage.shards)


def _layers(stages: Sequence[Stage]) -> list[tuple[int, list[str]]]:
    return [(stage.end, [shard.key for shard in stage.shards]) for stage in stages]


def fixes_shape(requested: Constraints) -> bool:
    """Whether the user has fixed the number of stages, shards or rings."""
    return requested.forced or (isinstance(requested.replicas, int) and requested.replicas > 1)


def _sites_per_stage(solution: Solution) -> int:
    """The most sites that the shards of one stage span."""
    return max(len({shard.site for shard in stage.shards}) for stage in solution.stages)


def _spares_cpus(new: Solution, old: Solution) -> bool:
    """Whether `new` is on accelerators alone, without a quantised KV cache or further collectives between sites.

    A forced shape takes such a placement whatever it gains: a user with two GPUs wants two stages on those.
    """
    is_as_fast = _sites_per_stage(new) <= _sites_per_stage(old) or new.chosen.token_s <= old.chosen.token_s
    return is_as_fast and not has_cpu_work(new.stages) and new.search.model.kv_cache == old.search.model.kv_cache


def waiting_s(request: PlanRequest, solution: Solution) -> float:
    """How long a job's users would wait for the weights of a solution. 0 for a new job, and while its ring serves."""
    is_awaited = request.keeps_users_waiting(solution.search)
    return request.disks.transfer(solution.chosen.stages).seconds if is_awaited else 0.0


def serves_sooner(own: Solution, other: Solution, request: PlanRequest) -> bool:
    """Whether a solution spares waiting users enough of another's transfer to make up for its speed."""
    own_s = waiting_s(request, own)
    other_s = waiting_s(request, other)
    objective = request.goal
    margin = 1 + tolerance(other_s - own_s, is_serving=False)
    if not is_clearly_sooner(own_s, other_s):
        return False
    return value(own.chosen, objective) <= (margin + STAY) * value(other.chosen, objective)
