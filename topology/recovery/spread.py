"""Spreads a lost stage's layers over several devices, so that they recompute long texts as a pipeline.

Every layer that a device takes on is prefilled again for all running requests, while their streams stall. Devices do
that at the same time, so the stall is that of the busiest one. A surviving stage keeps the KV caches of its other
layers only if it keeps its last layer (`mesh.protocol.stage_changes`). A lost first or last stage has only one
neighbour that can grow, so the device at the other end of the ring may start a second worker: that adds no hop between
sites. An idle device may take the lost one's place for a part of its layers, although the ring could do without it.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import product
from typing import Final

from topology.constraints import Constraints
from topology.cost.computing import PREFILL_TOKENS
from topology.cost.stage import POLICIES
from topology.network.network_model import Group, Node
from topology.plan import Plan, Stage
from topology.replan.inventory import loaded_stages
from topology.replan.keep import STAY
from topology.replan.nearby import around
from topology.search.formats import held_by
from topology.search.rings.candidate import Candidate
from topology.slots import SLOT, device_of
from topology.snapshot import EXCLUSIVE_KINDS
from topology.solve import PlanRequest, Solution
from topology.weights.disks import Disks
from topology.weights.estimate import START_S, new_layers, time_to_serve

#: Spreading must shorten the predicted stall by this many seconds: less is within the error of the prediction.
MIN_GAIN_S: Final = 0.5
#: The most steps of one search for boundaries: stages x layers x layers.
_STEPS: Final = 200_000


def spread(request: PlanRequest, plain: Plan, positions: int) -> Solution | None:
    """Find a ring that recovers `positions` cached tokens clearly sooner than the planner's choice, `plain`.

    `request.previous` is the plan that lost a stage. The request has its model and its size of KV caches, because a
    worker drops its caches when that size changes. The ring uses devices of those two plans and one idle device, with
    their reserves, and serves at most `STAY` worse than `plain`. Returns None if there is no such ring.
    """
    previous, constraints = request.previous, request.constraints
    assert previous is not None, "only a running job can lose a stage"
    offloads = any(shard.host_experts for shard in (*previous.shards, *plain.shards))
    if offloads or constraints.lossy or plain.standbys or plain.displaces:
        return None
    if len(plain.stages) != constraints.stages and constraints.stages is not None:  # the loss made that impossible
        constraints = replace(constraints, stages=None, shards=None)
    idle = _idle_device(request, constraints, plain)
    sites = {*previous.sites, *plain.sites, *(key.partition("/")[0] for key in idle)}
    request = request.among(request.snapshot.computing_at(sites))
    network = request.look(constraints, reserve=False, dtypes=idle | held_by(plain) | held_by(previous))
    search = request.search(network, constraints)
    nodes = {node.key: node for each in network.nodes.values() for node in each}
    layer_s = {}
    for node in nodes.values():
        if (fit := search.assembler.middle((node,))) is not None:
            layer_s[node.key] = fit.prefill_layer_s * positions / min(PREFILL_TOKENS, request.context)
    fetch_s = {site: request.disks.layer_s(site) for site in network.sites}
    former = {stage.rank0.key: stage for stage in loaded_stages(previous.model, previous.stages, request.workers)}
    stall = _StallModel(former, layer_s, request.disks, fetch_s)
    found: list[Candidate] = []
    for groups in _layouts(nodes, previous, plain, [(nodes[key],) for key in idle]):
        counts = stall.best_counts(groups, search.assembler.capacities(groups), previous.model.layers)
        rings = (search.assembler.ordered(groups, policy, counts=counts) for policy in POLICIES if counts)
        found += (ring for ring in rings if ring and search.meets(ring) and _serves_as_well(ring, plain))
    limit = max(len(plain.sites), constraints.max_sites or math.inf)
    best = min((ring for ring in found if len(ring.sites) <= limit), key=lambda r: stall.of(r.stages), default=None)
    keeps_caches = (plain.context, plain.concurrency) == (previous.context, previous.concurrency)
    plain_s = (stall if keeps_caches else replace(stall, former={})).of(plain.stages)
    if best is None or plain_s - stall.of(best.stages) < MIN_GAIN_S:
        return None
    line = (
        f"the lost layers are spread so that {positions} cached tokens are computed again in "
        f"{stall.of(best.stages):.1f} s instead of {plain_s:.1f} s"
    )
    return Solution(
        search, best, search.assembler.archive, reserve=False, price_per_hour=best.price_per_hour, extra=(line,)
    )


def _idle_device(request: PlanRequest, constraints: Constraints, plain: Plan) -> dict[str, str]:
    """The best device to stand in for a lost one, as `{site/device: weight format}`; empty if there is none.

    It is of the same kind, has no price, and is at a site that neither plan uses. The job gets no more sites than it
    had. A site with the lost layers on its disk comes first, then the one with which a token takes least.
    """
    previous, snapshot = request.previous, request.snapshot
    assert previous is not None, "only a running job can lose a stage"
    present = {site.name for site in snapshot.sites}
    index = next((index for index, site in enumerate(previous.ring) if site not in present), None)
    if index is None or len(plain.sites) >= len(previous.sites):
        return {}
    lost, snapshot = previous.stages[index], around(snapshot, previous, request.disks.layers) or snapshot
    held = held_by(previous)[device_of(lost.rank0.key)]
    others = (site for site in snapshot.sites if site.name not in {*previous.sites, *plain.sites})
    formats = {f"{site.name}/{d.name}": held for site in others for d in site.devices if d.kind == lost.rank0.kind}
    request = request.among(snapshot)
    network = request.look(constraints, reserve=False, dtypes=formats | held_by(plain))
    search = request.search(network, constraints)
    cached, layers = request.disks.layers, range(lost.start, lost.end)
    beside = [previous.ring[each % len(previous.ring)] for each in (index - 1, index + 1)]
    options = []
    for node in (node for each in network.nodes.values() for node in each if node.key in formats):
        if not network.price_per_hour([node]) and (fit := search.assembler.middle((node,))) is not None:
            hops_s = sum(network.path(site, node.site).one_way_s for site in beside if site in network.nodes)
            lacks = not cached.get(node.site, frozenset()).issuperset(layers)
            options.append((math.isinf(hops_s), lacks, hops_s + len(layers) * fit.layer_s, node.key))
    return {min(options)[-1]: held} if options else {}


def _serves_as_well(ring: Candidate, plain: Plan) -> bool:
    """Whether the ring is at most `STAY` worse than `plain` by the job's objective, so that the job will not move."""
    predicted = plain.predicted
    ratios = [ring.token_s * 1e3 / predicted.token_ms]
    if plain.objective in ("throughput", "balanced", "cost"):
        ratios.append(predicted.saturated_tokens_per_s / ring.rate)
    return max(ratios) <= 1 + STAY


def _layouts(nodes: Mapping[str, Node], previous: Plan, plain: Plan, idle: list[Group]) -> Iterator[list[Group]]:
    """Yield orders of device groups: the survivors, with or without a second worker, and with the new devices of
    `plain`, with those and the `idle` ones, or with neither.
    """
    needed = replace(previous, replicas=(), standbys=()).memory_bytes
    workers = [device_of(shard.key) for shard in previous.shards]

    def group_of(stage: Stage) -> Group | None:
        group = []
        for shard in stage.shards:
            if (node := nodes.get(device := device_of(shard.key))) is None:
                return None
            share = shard.memory_bytes / needed[device] if workers.count(device) > 1 else 1.0
            group.append(replace(node, name=shard.device, usable_bytes=int(node.usable_bytes * share)))
        return tuple(group)

    before = [group_of(stage) for stage in previous.stages]
    survivors = [group for group in before if group]
    if len(survivors) in (0, len(before)):
        return
    gap = before.index(None)
    unused = (stage for stage in plain.stages if not any(device_of(shard.key) in workers for shard in stage.shards))
    new = [group for stage in unused if (group := group_of(stage))]
    for added, folds in product([[], *filter(None, (new, idle and new + idle))], (False, True)):
        groups = [*survivors[:gap], *added, *survivors[gap:]]
        if not folds:
            yield groups
        elif len(survivors) > 1 and (before[0] is None) != (before[-1] is None):
            end, stage = (-1, previous.stages[-1]) if before[0] is None else (0, previous.stages[0])
            if len(groups[end]) == 1 == workers.count(device_of(stage.rank0.key)) and (
                both := _with_second_worker(groups[end][0], stage.rank0.memory_bytes)
            ):
                groups[end] = both[:1]
                yield [both[1:], *groups] if end else [*groups, both[1:]]


def _with_second_worker(node: Node, held_bytes: int) -> Group:
    """Split a device between its worker, which holds `held_bytes`, and a new one. Empty if it can have only one."""
    if node.kind in EXCLUSIVE_KINDS:
        return ()
    held = math.ceil((held_bytes - node.extra_bytes) / node.scale) if node.scale != 1 else held_bytes
    name = f"{node.name}{SLOT}1" if node.name == device_of(node.name) else device_of(node.name)
    rest = max(0, node.usable_bytes - held - math.ceil(node.extra_bytes / node.scale))
    return replace(node, usable_bytes=held), replace(node, name=name, usable_bytes=rest, price_per_hour=0.0)


@dataclass(frozen=True, slots=True)
class _StallModel:
    """Searches for the stage boundaries with which streams stall least, by `topology.weights.estimate`."""

    #: The stages whose KV caches are there to keep, by the worker of rank 0.
    former: Mapping[str, Stage]
    #: The seconds to prefill all positions through one layer, by `site/device`.
    layer_s: Mapping[str, float]
    disks: Disks
    #: The seconds to fetch one layer, by site.
    fetch_s: Mapping[str, float]

    def of(self, stages: Sequence[Stage]) -> float:
        """The stall in seconds if the job continues on these stages."""

        def layer_s(stage: Stage) -> float:
            return self._layer_s([shard.key for shard in stage.shards])

        return time_to_serve(self.disks, stages, loaded=self.former.values(), layer_prefill_s=layer_s).seconds

    def _layer_s(self, workers: Sequence[str]) -> float:
        return max(self.layer_s.get(device_of(worker), math.inf) for worker in workers) / len(workers)

    def best_counts(self, groups: Sequence[Group], capacity: Sequence[int], layers: int) -> tuple[int, ...]:
        """The layers of each group, within `capacity`, with the most even stalls. Empty if there is no such split.

        Minimises the sum of their squares, which also keeps layers in place that need not move.
        """
        if layers * sum(min(maximum, layers) for maximum in capacity) > _STEPS:
            return ()
        best: dict[int, tuple[float, tuple[int, ...]]] = {0: (0.0, ())}  # by the end of the last stage
        for group, maximum in zip(groups, capacity, strict=True):
            workers, longer = [node.key for node in group], dict[int, tuple[float, tuple[int, ...]]]()
            for start, (total, counts) in best.items():
                for end in range(start + 1, min(start + maximum, layers) + 1):
                    load_s, prefill_s = self._stage_s(workers, start, end, narrows=group[0].format is None)
                    cost = total + load_s**2 + prefill_s**2
                    if end not in longer or cost < longer[end][0]:
                        longer[end] = (cost, (*counts, end - start))
            best = longer
        return best[layers][1] if layers in best else ()

    def _stage_s(self, workers: Sequence[str], start: int, end: int, *, narrows: bool) -> tuple[float, float]:
        """The seconds that `workers` need to load what they lack of layers `[start, end)`, and to prefill it.

        `narrows` says whether their backend keeps its caches when it gives up its first layers.
        """
        former, site = self.former.get(workers[0]), workers[0].partition("/")[0]
        new = new_layers(former, start, end, narrows=narrows)
        missing = len(new) - len(self.disks.layers.get(site, frozenset()).intersection(new))
        load_s = (START_S if former is None else 0.0) + missing * self.fetch_s.get(site, 0.0)
        return load_s, len(new) * self._layer_s(workers) if new else 0.0
