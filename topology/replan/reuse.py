"""Candidate rings that put stages where workers have loaded them.

The search gives like devices their places by name. So after the loss of one, each device behind it would move up and
load its neighbour's layers.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from typing import Final

from topology.cost.stage import POLICIES
from topology.network.nodes import Group, Node
from topology.plan import Shard, Stage
from topology.replan.loaded import LoadedWeights, Part
from topology.search.rings.candidate import Candidate
from topology.search.site_search import SiteSearch
from topology.slots import device_of

#: A ring with more stages than this is tried with only one sharding policy.
LONG: Final = 32
#: The factor by which the speeds, and the memory, of devices that change places may differ.
_ALIKE: Final = 1.25
#: The most rings of loaded workers that are tried, and that are followed up to any one layer.
_RINGS: Final = 4

#: The groups of a ring's stages, and their numbers of layers.
type Layout = tuple[tuple[Group, ...], tuple[int, ...]]


def usable_nodes(search: SiteSearch) -> dict[str, Node]:
    """The devices that a search may use, by `site/device`."""
    return {node.key: node for name in search.network.sites for node in search.network.nodes[name]}


def assembled(search: SiteSearch, groups: Sequence[Group], counts: Sequence[int]) -> list[Candidate]:
    """The candidates of these groups and layer counts, one for each policy of splitting a stage's work that fits.

    A long ring stops at the first policy that works, because a user is waiting.
    """
    found = filter(None, (search.assembler.ordered(groups, policy, counts=counts) for policy in POLICIES))
    return list(islice(found, 1 if len(groups) > LONG else None))


def rearranged(search: SiteSearch, ring: Candidate, loaded: LoadedWeights) -> list[Candidate]:
    """The ring with each stage and shard on the like device that has the most of it. Empty if that is the same ring."""
    stages, groups = ring.stages, [each.nodes for each in ring.fits]
    if any(node.name != device_of(node.name) for group in groups for node in group):
        return []  # a device with two stages is there for the user's trust
    if any(len(group) > 1 for group in groups):
        groups = _with_groups_swapped(stages, groups, loaded)
    places = [(index, rank) for index, group in enumerate(groups) for rank in range(len(group))]
    holders = [(node, loaded.parts[key]) for key, node in usable_nodes(search).items() if key in loaded.parts]
    sharded_at = [groups[index][rank].site if len(groups[index]) > 1 else None for index, rank in places]
    near = [[each for each in holders if _common_layers(stage, each[1])] for stage in stages]

    def suits(place: int, node: Node) -> bool:
        index, rank = places[place]
        return _are_alike(groups[index][rank], node) and sharded_at[place] in (None, node.site)

    gains = (
        (loaded.common_bytes(stages[index], rank, parts), place, node)
        for place, (index, rank) in enumerate(places)
        for node, parts in near[index]
        if sharded_at[place] in (None, node.site)
    )
    nodes = iter(_swapped([node for group in groups for node in group], gains, suits))
    changed = [tuple(islice(nodes, len(group))) for group in groups]
    return [] if changed == [each.nodes for each in ring.fits] else assembled(search, changed, ring.counts)


def _with_groups_swapped(stages: Sequence[Stage], groups: Sequence[Group], loaded: LoadedWeights) -> list[Group]:
    """A ring's groups in the order of their layers. Shards stay together in this way, also at another site."""

    def suits(place: int, group: Group) -> bool:
        return len(group) == len(groups[place]) and all(map(_are_alike, group, groups[place], strict=True))

    held = [(group, [part for node in group for part in loaded.parts.get(node.key, ())]) for group in groups]
    gains = (
        (_common_layers(stage, parts), place, group) for place, stage in enumerate(stages) for group, parts in held
    )
    return _swapped(groups, gains, suits)


def _common_layers(stage: Stage, parts: Iterable[Part]) -> int:
    shared = (part for part in parts if part.start < stage.end and stage.start < part.end)
    return sum(min(stage.end, part.end) - max(stage.start, part.start) for part in shared)


def _swapped[T: Hashable](
    holders: Sequence[T], gains: Iterable[tuple[float, int, T]], suits: Callable[[int, T], bool]
) -> list[T]:
    """Give each place the holder that gains most there, the largest gain first. The former one takes that one's place.

    `gains` has triples of a gain, a place and a holder, which need not be among the `holders`.
    """
    found, settled = list(holders), set[int]()
    place_of = {holder: place for place, holder in enumerate(holders)}
    positive = (each for each in gains if each[0] > 0)
    for _, place, holder in sorted(positive, key=lambda each: (-each[0], place_of.get(each[2]) != each[1])):
        former, other = found[place], place_of.get(holder)
        if place in settled or other in settled or not suits(place, holder):
            continue
        if other is None:
            del place_of[former]
        elif suits(other, former):
            found[other], place_of[former] = former, other
        else:
            continue
        found[place], place_of[holder] = holder, place
        settled.add(place)
    return found


def _are_alike(one: Node, other: Node) -> bool:
    figures = (one.speed, other.speed), (one.usable_bytes, other.usable_bytes)
    is_same_kind = (one.kind, one.dtype, one.price_per_hour) == (other.kind, other.dtype, other.price_per_hour)
    return is_same_kind and all(max(pair) <= _ALIKE * min(pair) for pair in figures)


def refilled(stages: Sequence[Stage], nodes: Mapping[str, Node], loaded: LoadedWeights) -> list[Stage]:
    """The stages with a free device of the same kind in place of each lost one. Empty if there are too few.

    Shards that were at one site stay together, because they sum their results twice in every layer. A stage keeps its
    site if it can, and else takes one of the ring's. Those `nodes` that have other layers, such as standbys, come last.
    """
    taken = {device_of(shard.key) for stage in stages for shard in stage.shards}
    free = [node for key, node in nodes.items() if device_of(key) not in taken]
    sites = {shard.site for stage in stages for shard in stage.shards}

    def replaced(stage: Stage, rank: int, *, is_together: bool) -> Shard | None:
        lost = stage.shards[rank]
        left = [each.site for each in stage.shards if each.key in nodes]
        able = [n for n in free if n.kind == lost.kind and n.real_bytes(n.usable_bytes) >= lost.memory_bytes]
        if is_together:
            counts = Counter(node.site for node in able if not left or node.site in left)
            able = [node for node in able if counts[node.site] >= len(stage.shards) - len(left)]

        def order(node: Node) -> tuple[object, ...]:
            parts = loaded.parts.get(node.key, ())
            place = node.site not in (lost.site, *left), node.site not in sites, node.price_per_hour, bool(parts)
            return node.dtype != lost.held, -loaded.common_bytes(stage, rank, parts), *place, node.rank

        if (node := min(able, key=order, default=None)) is None:
            return None
        free.remove(node)
        return replace(lost, site=node.site, device=node.name)

    found = list(stages)
    for index, stage in enumerate(stages):
        is_together = len({shard.site for shard in stage.shards}) == 1
        for rank in [rank for rank, shard in enumerate(stage.shards) if shard.key not in nodes]:
            if (shard := replaced(found[index], rank, is_together=is_together)) is None:
                return []
            shards = found[index].shards
            found[index] = replace(stage, shards=(*shards[:rank], shard, *shards[rank + 1 :]))
    return found


def loaded_rings(search: SiteSearch, loaded: LoadedWeights) -> list[Layout]:
    """Some rings in which every worker is loaded already, those with the fewest stages first."""
    rings: dict[int, list[Layout]] = defaultdict(list, {0: [((), ())]})  # by their end
    for start, end, group in sorted(_loaded_groups(search, loaded), key=lambda each: each[:2]):
        for groups, counts in sorted(rings[start], key=lambda ring: len(ring[0]))[:_RINGS]:
            if not any(node in group for other in groups for node in other):
                rings[end].append(((*groups, group), (*counts, end - start)))
    return sorted(dict.fromkeys(rings[search.model.layers]), key=lambda ring: len(ring[0]))[:_RINGS]


def _loaded_groups(search: SiteSearch, loaded: LoadedWeights) -> Iterator[tuple[int, int, Group]]:
    """Yield the first layer, the end and the devices of each stage that has all of its workers."""
    nodes = usable_nodes(search)
    shards: dict[tuple[int, int], list[tuple[Node, Part]]] = defaultdict(list)
    for node, part in ((nodes[key], part) for key, own in loaded.parts.items() if key in nodes for part in own):
        if part.held != node.dtype or part.start >= part.end:
            continue
        if not part.group:
            shards[part.start, part.end].append((node, part))
        elif not part.rank and all(key in nodes for key in part.group):
            yield part.start, part.end, tuple(nodes[key] for key in part.group)
    for (start, end), own in shards.items():
        own.sort(key=lambda pair: pair[1].spans[-1])
        for first, part in [pair for pair in own if not pair[1].spans[-1][0]]:
            group, columns = [first], part.spans[-1][1]
            while rest := [(n, p) for n, p in own if p.spans[-1][0] == columns and n not in group]:
                node, following = min(rest, key=lambda pair: pair[0].site != first.site)
                group, columns = [*group, node], following.spans[-1][1]
            if round(columns) >= search.model.intermediate:
                yield start, end, tuple(group)
