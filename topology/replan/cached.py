"""Candidate rings that match the layers which sites have cached on disk, for example from an earlier job.

The search orders and splits rings for speed alone. Equally fast sites get arbitrary positions, and would transfer
gigabytes for nothing. These candidates have the devices, the order and the stage boundaries that leave the least to
fetch.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, permutations, product
from statistics import fmean
from typing import Final

from topology.cost.stage import POLICIES
from topology.network.nodes import Group
from topology.search.rings.candidate import Candidate
from topology.search.site_search import SiteSearch
from topology.weights.disks import Disks

#: Rings of up to `_PERMUTED` stages are tried in every order, and boundaries are optimised for the best `_ORDERS`.
_PERMUTED: Final = 5
_ORDERS: Final = 2
#: The most sites with cached layers that are searched as one set.
_SITES: Final = 8
#: The most steps of one search for boundaries: stages x layers x layers.
_STEPS: Final = 200_000

#: How many chains of devices are extended at each step, and how many devices are tried for that.
_BEAM, _DEVICES = 6, 24

#: The layers that each site has, by its name.
Layers = Mapping[str, frozenset[int]]


def following(search: SiteSearch, seeds: Sequence[Candidate], disks: Disks) -> Iterator[Candidate]:
    """Yield candidate plans whose stages line up with the layers whose weights the sites already have cached.

    They use the devices of the `seeds`, or those of the sites that have cached layers.
    """
    layers = cached_layers(search, disks)
    whole = sorted(site for site, own in layers.items() if len(own) == search.model.layers)
    parts = frozenset(layers.keys() - whole)
    # A faster site with a few layers would hide a site that has them all, so that is also searched alone.
    sets = dict.fromkeys([parts, *(others | {site} for site in whole[:2] for others in (parts, frozenset[str]()))])
    found = [*seeds, *filter(None, (search.on(names) for names in sets if 0 < len(names) <= _SITES))]
    chains = list(_chains(search, disks))
    yield from chains
    found += chains[:1]
    for seed in {frozenset(each.nodes for each in seed.fits): seed for seed in reversed(found)}.values():
        # missing[stage][end]: how many of the layers before `end` the stage's site lacks.
        sites = [layers.get(each.nodes[0].site, frozenset()) for each in seed.fits]
        missing = [[0, *accumulate(layer not in own for layer in range(search.model.layers))] for own in sites]
        for order in dict.fromkeys([_sorted(sites, search.model.layers), *_permuted(missing, seed.counts)]):
            groups, usual = [seed.fits[stage].nodes for stage in order], [seed.counts[stage] for stage in order]
            fitted = _counts([missing[stage] for stage in order], search.assembler.capacities(groups), usual)
            for counts in (None, fitted):
                yield from filter(None, (search.assembler.ordered(groups, each, counts=counts) for each in POLICIES))


def cached_layers(search: SiteSearch, disks: Disks) -> Layers:
    """The layers of the model that each usable site has. Sites with none are omitted."""
    return {site: own for site, own in disks.layers.items() if site in search.network.nodes}


def _chains(search: SiteSearch, disks: Disks) -> Iterator[Candidate]:
    """Yield rings of single devices whose weights arrive soonest, by a beam search from the first layer on.

    A stage ends where its device is full, or where a run of layers on some disk begins or ends.
    """
    assembler, total, layers = search.assembler, search.model.layers, cached_layers(search, disks)
    sites = sorted(search.network.sites, key=lambda site: -len(layers.get(site, ())))
    nodes = [node for site in sites for node in search.network.nodes[site]][:_DEVICES]
    layer_s = {site: disks.layer_s(site) for site in {node.site for node in nodes}}
    missing = {site: [0, *accumulate(n not in layers.get(site, ()) for n in range(total))] for site in layer_s}
    edges = {n for own in layers.values() for n in range(1, total) if (n in own) != (n - 1 in own)}
    # The most layers as the first stage, in the middle, as the last stage, and alone.
    room = {node: [*assembler.capacities([(node,)] * 3), *assembler.capacities([(node,)])] for node in nodes}
    chains: dict[int, list[tuple[float, tuple[Group, ...], tuple[int, ...]]]] = {0: [(0.0, (), ())]}  # by their end

    def best_up_to(end: int) -> list[tuple[float, tuple[Group, ...], tuple[int, ...]]]:
        ranked = sorted(chains.pop(end, ()), key=lambda chain: (chain[0], len(chain[1])))
        distinct = {frozenset(chain[1]): chain for chain in reversed(ranked)}
        return sorted(distinct.values(), key=lambda chain: (chain[0], len(chain[1])))[:_BEAM]

    for start in range(total):
        for (took_s, groups, counts), node in product(best_up_to(start), nodes):
            if (node,) in groups or not assembler.trust.may_hold([node.site], start, end=not start):
                continue
            full = min(start + room[node][bool(start)], total - 1)
            ends = {end for end in (*edges, full) if start < end <= full}
            if total - start <= room[node][2 if start else 3] and assembler.trust.may_end([node.site]):
                ends.add(total)
            for end in sorted(ends):
                more_s = (missing[node.site][end] - missing[node.site][start]) * layer_s[node.site]
                chains.setdefault(end, []).append((took_s + more_s, (*groups, (node,)), (*counts, end - start)))
    yield from filter(
        None, (assembler.ordered(groups, "speed", counts=counts) for _, groups, counts in best_up_to(total))
    )


def _sorted(sites: Sequence[frozenset[int]], layers: int) -> tuple[int, ...]:
    """Order the stages by the mean index of their sites' cached layers. Sites with all layers or none fill the gaps."""
    middles = {stage: fmean(own) for stage, own in enumerate(sites) if 0 < len(own) < layers}
    others = [stage for stage in range(len(sites)) if stage not in middles]
    gaps = sorted(set(range(layers)).difference(*(sites[stage] for stage in middles))) or [layers]
    middles |= {stage: gaps[(2 * place + 1) * len(gaps) // (2 * len(others))] for place, stage in enumerate(others)}
    return tuple(sorted(middles, key=lambda stage: (middles[stage], stage)))


def _permuted(missing: Sequence[Sequence[int]], counts: Sequence[int]) -> list[tuple[int, ...]]:
    """The stage orders that need the fewest layers downloaded, given `counts` layers per stage.

    Empty if there are too many stages to try every order.
    """

    def lacks(stage: int, start: int) -> int:
        return missing[stage][start + counts[stage]] - missing[stage][start]

    def total(order: tuple[int, ...]) -> int:
        return sum(map(lacks, order, [0, *accumulate(counts[stage] for stage in order)], strict=False))

    return heapq.nsmallest(_ORDERS, permutations(range(len(counts))), key=total) if len(counts) <= _PERMUTED else []


def _counts(missing: Sequence[Sequence[int]], capacity: Sequence[int], usual: Sequence[int]) -> tuple[int, ...]:
    """Choose the layers per stage, within the capacities `capacity`, so that the fewest layers have to be downloaded.

    Ties go to the split closest to `usual`. Returns `usual` if there is no such split, or if the search would take too
    long.
    """
    layers = sum(usual)
    if layers * sum(min(maximum, layers) for maximum in capacity) > _STEPS:
        return tuple(usual)
    best: dict[int, tuple[int, int, tuple[int, ...]]] = {0: (0, 0, ())}  # by the end of the last stage
    for lacks, maximum, wanted in zip(missing, capacity, usual, strict=True):
        longer: dict[int, tuple[int, int, tuple[int, ...]]] = {}
        for start, (fetched, apart, counts) in best.items():
            for end in range(start + 1, min(start + maximum, layers) + 1):
                cost = fetched + lacks[end] - lacks[start], apart + (end - start - wanted) ** 2
                if cost < longer.get(end, (math.inf, 0))[:2]:
                    longer[end] = (*cost, (*counts, end - start))
        best = longer
    return best[layers][2] if layers in best else tuple(usual)
