"""Replanning that leaves loaded weights where they are.

When a job loses a site, the other sites should not exchange weights for a few per cent of speed: every moved layer is
loaded again while the user waits.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from typing import Final

from topology.cost.stage import Fit, fit
from topology.model import GGML, ModelSpec
from topology.network.network_model import Group, Node
from topology.plan import Plan, Shard, Stage, Standby
from topology.replan.cached import following
from topology.replan.inventory import Inventory, loaded_parts, workers_of
from topology.replan.loaded import LoadedWeights
from topology.replan.reuse import LONG, assembled, loaded_rings, rearranged, refilled, usable_nodes
from topology.replan.streams import streamed_value
from topology.search.fold import halves
from topology.search.rings.candidate import Candidate
from topology.search.rings.objective import sort_key
from topology.search.site_search import SiteSearch
from topology.slots import SLOT, device_of
from topology.weights.disks import Disks
from topology.weights.estimate import Estimate, time_to_serve
from topology.weights.rules import (
    WAITING_HORIZON_S,
    fetches_first,
    is_clearly_sooner,
    is_much_sooner,
    is_stopgap,
    tolerance,
)
from topology.workers import WorkerState

#: A plan that keeps more weights in place may be this much worse than the best: twice the noise of calibration.
TOLERANCE: Final = 0.10
#: The tolerance for a plan that keeps all surviving weights. Nothing moves if its devices get 10 % slower and the
#: others 10 % faster (1.1 / 0.9).
STAY: Final = 0.25
#: The tolerance in a move for speed, which should reach 0.9 of the best plan's rate despite the errors of predictions.
NEARLY_BEST: Final = 0.05
#: A remedy is at hand if its weights arrive in this share of the time that those of the best plan take.
_AT_HAND: Final = 0.1
#: How many boundary positions are tried between two surviving stages, if the ring has several gaps.
_SPLITS: Final = 3
#: The budget of each kind of candidate (stretched or refilled) in total stages, and the minimum number of candidates.
#: Kept small because a user is waiting.
_STAGES: Final = 600
_MIN: Final = 8


def kept(search: SiteSearch, previous: Plan, best: Candidate, disks: Disks, workers: Inventory) -> list[Candidate]:
    """Candidates that keep the previous ring's order, or follow the layers in `workers` or on disks, best first.

    Lost stages are taken over by standbys, absorbed by the survivors, or replaced by free devices.
    """
    if not _same_shape(previous.model, search.model):
        return []
    nodes, loaded = _nodes(search, previous), LoadedWeights(search.model, workers)
    groups = [_surviving(nodes, stage.shards) for stage in previous.stages]
    spans = [stage.end - stage.start for stage in previous.stages]
    found: list[Candidate] = []
    helped = _helped(nodes, previous)
    if all(helped):
        found += assembled(search, [group for group in helped if group], spans)
    if all(groups):
        found += assembled(search, [group for group in groups if group], spans)
    elif any(groups):
        maximum = max(_STAGES // len(groups), _MIN)
        survivors = [group for group in groups if group]
        capacity = search.assembler.capacities(survivors)
        stretched = itertools.islice(_stretched(groups, spans), maximum)
        for counts in dict.fromkeys(_within(each, capacity) for each in stretched):
            found += assembled(search, survivors, counts)
        filled = itertools.islice(_filled(search, groups, best, disks), maximum)
        found += [c for choice in filled for c in assembled(search, choice, spans)]
    if any(shard.key not in nodes for shard in previous.shards):
        found += _with_free_devices(search, previous, nodes, loaded)
    for others, counts in loaded_rings(search, loaded):
        if (list(others), list(counts)) != (groups, spans):
            found += assembled(search, others, counts)
    found += rearranged(search, best, loaded)
    if len(groups) <= LONG and fetches_first(disks.transfer(best.stages).seconds):
        cached = list(following(search, [best], disks))
        cached += [other for each in cached for other in rearranged(search, each, loaded)]
        most = max(len(best.sites), len(previous.sites))
        found += [each for each in cached if len(each.sites) <= most]
        # A further site has to earn its place.
        least_s = min(disks.transfer(each.stages).seconds for each in (best, *found))
        found += [each for each in cached if is_much_sooner(disks.transfer(each.stages).seconds, least_s)]
    found += filter(None, [_with_running_shards(search, previous.stages, nodes, each) for each in (best, *found)])
    limit = search.constraints.max_sites
    good = [c for c in found if search.meets(c) and (limit is None or len(c.sites) <= limit)]
    return sorted(good, key=lambda candidate: sort_key(candidate, search.goal))


def _with_free_devices(
    search: SiteSearch, previous: Plan, nodes: Mapping[str, Node], loaded: LoadedWeights
) -> list[Candidate]:
    """The previous ring with free devices in the places and ranks of its lost ones."""
    if not (stages := refilled(previous.stages, nodes, loaded)):
        return []
    groups = [tuple(nodes[shard.key] for shard in stage.shards) for stage in stages]
    found = assembled(search, groups, [stage.end - stage.start for stage in stages])
    return [*found, *filter(None, (_with_running_shards(search, stages, nodes, each) for each in found))]


def unchanged(search: SiteSearch, previous: Plan) -> list[Candidate]:
    """Re-evaluate a job's previous placement on the current mesh, once for each policy of splitting a stage's work.

    Shards of llama.cpp count with the shares that they hold. The result is empty if a device is gone or lacks
    the memory.
    """
    nodes = _nodes(search, previous)
    if not _same_shape(previous.model, search.model) or any(shard.key not in nodes for shard in previous.shards):
        return []
    if any(len(stage.shards) > 1 and stage.rank0.backend == GGML for stage in previous.stages):
        return _with_held_shares(search, previous, nodes)
    groups = [group for stage in previous.stages if (group := _surviving(nodes, stage.shards))]
    return assembled(search, groups, [stage.end - stage.start for stage in previous.stages])


def _with_held_shares(search: SiteSearch, previous: Plan, nodes: Mapping[str, Node]) -> list[Candidate]:
    """Price a running plan as it is, also where the assembler would now object to its shards."""
    counts = tuple(stage.end - stage.start for stage in previous.stages)
    fits = [_held_fit(search, stage, nodes) for stage in previous.stages]
    priced = search.assembler.priced(tuple(filter(None, fits)), counts) if all(fits) else None
    return [] if priced is None else [priced]


def _held_fit(search: SiteSearch, stage: Stage, nodes: Mapping[str, Node]) -> Fit | None:
    """Price a running stage with its ranks, and for llama.cpp with its shares."""
    return fit(
        search.network,
        search.model,
        search.assembler.context,
        tuple(nodes[shard.key] for shard in stage.shards),
        "speed",
        first=not stage.start,
        last=stage.end == search.model.layers,
        requests=search.constraints.requests,
        layers=stage.end - stage.start,
        start=stage.start,
        running=[(each.kv_heads, each.columns, each.vocabulary) for each in stage.shards],
        runs_as_group=stage.is_group,
    )


def _with_running_shards(
    search: SiteSearch, stages: Sequence[Stage], nodes: Mapping[str, Node], candidate: Candidate
) -> Candidate | None:
    """Give the sharded stages that a candidate leaves in place their running ranks and shares; None if it leaves none.

    Ranks and shares follow measured speeds, whose least drift would reload healthy workers and lose their caches.
    """
    sharded = (stage for stage in stages if len(stage.shards) > 1)
    running = {(each.start, each.end, frozenset(shard.key for shard in each.shards)): each for each in sharded}
    fits = []
    for own, count, end in zip(candidate.fits, candidate.counts, itertools.accumulate(candidate.counts), strict=True):
        stage = running.get((end - count, end, frozenset(node.key for node in own.nodes)))
        is_alike = stage and all(nodes[each.key].dtype == each.held for each in stage.shards)
        held = _held_fit(search, stage, nodes) if stage and is_alike else None
        fits.append(held if held and held.holds(end - count, count) else own)
    return None if tuple(fits) == candidate.fits else search.assembler.priced(tuple(fits), candidate.counts)


def _workers(stages: Sequence[Stage]) -> set[tuple[object, ...]]:
    """What identifies each worker of the sharded stages: with any other value it would have to load again."""
    shards = (
        (stage, rank, each) for stage in stages if len(stage.shards) > 1 for rank, each in enumerate(stage.shards)
    )
    return {
        (at.start, at.end, rank, each.key, each.kv_heads, each.columns, each.vocabulary, each.group_size)
        for at, rank, each in shards
    }


def can_serve(search: SiteSearch, previous: Plan, disks: Disks) -> bool:
    """Whether a job's previous plan serves it as it is: with all its devices, its weights and enough context."""
    has_devices = _nodes(search, previous).keys() >= {shard.key for shard in previous.shards}
    is_enough = search.assembler.context <= previous.context or any(unchanged(search, previous))
    return has_devices and is_enough and not disks.transfer(previous.stages).lacking_bytes


def steadiest(
    search: SiteSearch,
    best: Candidate,
    candidates: Sequence[Candidate],
    previous: Plan,
    disks: Disks,
    *,
    workers: Inventory,
    stay: float = STAY,
    streams: int = 0,
    is_serving: bool,
    is_draining: bool = False,
) -> tuple[Candidate, tuple[str, ...]]:
    """Choose the candidate that keeps the most weights of the `workers` in place among those nearly as good as `best`.

    Also returns a sentence for the plan's reasons. A candidate's tolerance grows with the transfer that it saves
    (`topology.weights.rules`). One that keeps all surviving weights gets the larger tolerance `stay`, because leaving
    it would lose the KV caches as well. A candidate whose weights arrive clearly sooner goes before all others. Of
    those that keep as much, the one that is most like `previous` wins: its sites have its caches.

    A move for speed gives its ring's `streams`. Before a long transfer it takes a remedy at hand, if that gains enough.
    Nobody waits while the job `is_serving`. A ring that `is_draining` still has all its devices, and needs no stopgap.
    """
    objective = search.constraints.effective_objective
    value = partial(streamed_value, model=search.model, goal=search.goal, streams=streams)
    nearly = NEARLY_BEST if streams else TOLERANCE
    loaded = LoadedWeights(search.model, workers)
    planned = LoadedWeights(search.model, workers_of(replace(previous, standbys=())))
    present = _nodes(search, previous)
    left = loaded.kept_bytes(previous.stages, only=present)
    done = {site: [each for each in own if each.state is not WorkerState.LOADING] for site, own in workers.items()}
    has_caches = LoadedWeights(search.model, done).kept_bytes(previous.stages, only=present)
    if not has_caches and any(shard.key in present for shard in previous.shards):
        stay = min(stay, nearly)  # its devices have no KV cache to stay for

    @cache
    def estimate(stages: tuple[Stage, ...]) -> Estimate:
        return time_to_serve(disks, stages, loaded=loaded_parts(search.model, stages, workers))

    near = [(best, estimate(best.stages))]
    moving_s = _moving_s(near[0][1])
    for candidate in candidates:
        if value(candidate) > value(best) * (1 + max(stay, TOLERANCE) + tolerance(moving_s, is_serving=is_serving)):
            continue  # too slow, however many weights it keeps
        own = estimate(candidate.stages)
        # A ring that serves has KV caches to lose, which other workers lack.
        kept_bytes = (planned if is_serving else loaded).kept_bytes(candidate.stages)
        everything = kept_bytes >= left * (1 - 1e-9) and previous.objective == objective
        margin = (stay if everything else nearly) + tolerance(moving_s - _moving_s(own), is_serving=is_serving)
        # A ring that moves anyway should suit many streams too, and those wait for its slowest stage.
        is_lopsided = is_serving and not everything and candidate.slowest_s > best.slowest_s * (1 + STAY + margin)
        if value(candidate) <= value(best) * (1 + margin) and not is_lopsided:
            near.append((candidate, own))
    least_s = min(own.transfer.seconds for _, own in near)
    running = _workers(previous.stages)

    def steadiness(ring: Candidate) -> tuple[float, ...]:
        stages = ring.stages
        shares = loaded.kept_share(stages), planned.kept_share(stages)
        return *shares, len(running & _workers(stages)), -loaded.displaced(stages)

    chosen = max(_in_time(near), key=steadiness)
    if streams and least_s > WAITING_HORIZON_S:
        present_value = min(map(value, unchanged(search, previous)), default=0.0)
        gaining = (ring for ring in candidates if value(ring) * (1 + stay + STAY) < present_value)
        at_hand = (ring for ring in gaining if disks.transfer(ring.stages).seconds <= _AT_HAND * least_s)
        chosen = min(at_hand, key=value, default=chosen)
    if not (is_serving or is_draining):
        # A job that never moves would stay on a stopgap, so it takes none but the place where it has been.
        stopgaps = [each for each in candidates if search.constraints.rebalance or _is_in_place(each, previous)]
        chosen = _stopgap(chosen, stopgaps, estimate) or chosen
    line = f"{loaded.kept_share(chosen.stages):.0%} of the layer weights stay where they are"
    if chosen is not best:
        worse = max(value(chosen) / value(best) - 1, 0.0)
        line += (
            f": the best plan is {worse:.1%} better but keeps {loaded.kept_share(best.stages):.0%}, "
            f"it would have to move weights for {moving_s:.3g} s"
        )
    return chosen, (line,)


def _in_time(rings: Sequence[tuple[Candidate, Estimate]]) -> list[Candidate]:
    """The rings whose weights arrive about as soon as any, and those that make up for that by loading less."""
    least_s = min(own.transfer.seconds for _, own in rings)

    def is_late(own: Estimate) -> bool:
        return is_clearly_sooner(least_s, own.transfer.seconds)

    soonest_s = min(own.seconds for _, own in rings if not is_late(own))
    return [ring for ring, own in rings if not is_late(own) or own.seconds <= soonest_s]


def _is_in_place(candidate: Candidate, previous: Plan) -> bool:
    return {shard.key for stage in candidate.stages for shard in stage.shards} == {each.key for each in previous.shards}


def _stopgap(
    chosen: Candidate, candidates: Sequence[Candidate], estimate: Callable[[tuple[Stage, ...]], Estimate]
) -> Candidate | None:
    """The candidate that answers first, if users should not wait for the weights of the `chosen` one (rule 2)."""
    awaited = estimate(chosen.stages)
    if not is_stopgap(0.0, awaited.seconds):
        return None
    answers_s = [(estimate(each.stages).wait_s + each.request_s, each) for each in candidates]
    own_s, first = min(answers_s, key=lambda answer: answer[0], default=(math.inf, None))
    return first if is_stopgap(own_s, awaited.seconds + chosen.request_s) else None


def _moving_s(estimate: Estimate) -> float:
    """The time to serve if the sites fetched one after another: transfers at once are quick, but occupy more lines."""
    sizes = estimate.transfer.lacking_bytes.values()
    return estimate.seconds + estimate.transfer.seconds * (sum(sizes) / max([1, *sizes]) - 1)


def _surviving(nodes: Mapping[str, Node], shards: Sequence[Shard | Standby]) -> Group | None:
    """The devices of these shards that are still usable, fastest first; None if there are none."""
    keys = [shard.key for shard in shards]
    return tuple(sorted((nodes[key] for key in keys if key in nodes), key=lambda node: node.rank)) or None


def _helped(nodes: Mapping[str, Node], previous: Plan) -> list[Group | None]:
    """The device group of each stage of the previous plan, with lost devices replaced by their standbys or dropped."""
    for standby in previous.standbys:
        if (
            standby.whole
            and standby.key in nodes
            and any(s.key not in nodes for s in previous.stages[standby.stage].shards)
        ):
            previous = previous.taken_over_by(standby)
    instead = {(standby.stage, standby.rank): standby for standby in previous.standbys if standby.key in nodes}
    return [
        _surviving(
            nodes,
            [
                shard if shard.key in nodes else instead.get((index, rank), shard)
                for rank, shard in enumerate(stage.shards)
            ],
        )
        for index, stage in enumerate(previous.stages)
    ]


def _nodes(search: SiteSearch, previous: Plan) -> dict[str, Node]:
    """Usable devices by `site/device`. A device that the previous plan uses twice is listed as two halves."""
    nodes = usable_nodes(search)
    for shard in previous.shards:
        whole = nodes.get(f"{shard.site}/{device_of(shard.device)}")
        if whole is not None and shard.device != whole.name:
            held = {each.device: each.memory_bytes for each in previous.shards if each.site == shard.site}
            both = [held.get(name, 0) for name in (whole.name, f"{whole.name}{SLOT}1")]
            for (half,) in halves((whole,), both[0] / sum(both) if all(both) else 0.5):
                nodes[half.key] = half
    return nodes


def _same_shape(old: ModelSpec, new: ModelSpec) -> bool:
    return (old.layers, old.hidden, old.heads, old.kv_heads, old.intermediate, old.dtype) == (
        new.layers,
        new.hidden,
        new.heads,
        new.kv_heads,
        new.intermediate,
        new.dtype,
    )


def _stretched(groups: Sequence[Group | None], spans: Sequence[int]) -> Iterator[list[int]]:
    """Yield layer counts for the surviving stages, with each lost stage's layers split between its neighbours."""
    survivors = [index for index, group in enumerate(groups) if group]
    gaps = []  # (index among the survivors of the stage before the gap, lost layers)
    base = [spans[index] for index in survivors]
    base[0] += sum(spans[: survivors[0]])
    base[-1] += sum(spans[survivors[-1] + 1 :])
    for place, (left, right) in enumerate(itertools.pairwise(survivors)):
        lost = sum(spans[left + 1 : right])
        if lost:
            gaps.append((place, lost))
    every = len(gaps) <= 1
    choices = [
        range(lost + 1) if every else sorted({lost * i // (_SPLITS - 1) for i in range(_SPLITS)}) for _, lost in gaps
    ]
    for taken in itertools.islice(itertools.product(*choices), 1024):
        counts = list(base)
        for (place, lost), left in zip(gaps, taken, strict=True):
            counts[place] += left
            counts[place + 1] += lost - left
        yield counts


def _within(counts: Sequence[int], capacity: Sequence[int]) -> tuple[int, ...]:
    """Adjust layer `counts` to `capacity` by moving excess layers to neighbours; unchanged if impossible."""
    layers, ends, behind = sum(counts), [0], sum(capacity)
    for end, maximum in zip(itertools.accumulate(counts), capacity, strict=True):
        behind -= maximum
        ends.append(min(max(end, layers - behind), ends[-1] + maximum))
    fitted = tuple(end - start for start, end in itertools.pairwise(ends))
    return fitted if ends[-1] == layers else tuple(counts)


def _filled(search: SiteSearch, groups: Sequence[Group | None], best: Candidate, disks: Disks) -> Iterator[list[Group]]:
    """Yield rings in which each lost stage is replaced by devices of an unused site. The best plan's are tried
    first, and then those of the sites with the most layers on disk.
    """
    used = {node.site for group in groups if group for node in group}
    spare: list[Group] = [each.nodes for each in best.fits if not used & {node.site for node in each.nodes}]
    for name in sorted(search.network.sites, key=lambda name: -len(disks.layers.get(name, ()))):
        if name not in used:
            nodes = search.network.nodes[name]
            spare += [nodes[:1], nodes[: search.model.max_shards]]
    spare = list(dict.fromkeys(tuple(sorted(group, key=lambda node: node.rank)) for group in spare))
    lost = [index for index, group in enumerate(groups) if not group]
    for choice in itertools.islice(itertools.permutations(spare, len(lost)), 256):
        nodes_of = [node.key for group in choice for node in group]
        if len(set(nodes_of)) == len(nodes_of):
            replacement = dict(zip(lost, choice, strict=True))
            yield [group or replacement[index] for index, group in enumerate(groups)]
