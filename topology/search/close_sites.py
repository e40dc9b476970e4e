"""The sets of close sites on which the default may find a faster plan: rule 3 of `rings.objective`."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator
from typing import Final

from topology.network.network_model import NetworkModel
from topology.search.rings.objective import CLOSE_RTT_S

#: The most sites of a set.
_MAX_SITES: Final = 8
#: Around how many of the fastest sites sets are formed.
_CENTRES: Final = 8
#: All subsets are tried of up to so many sites that are close to each other.
_LISTED: Final = 6


def close_sets(network: NetworkModel, *, more_than: int, at_most: int, max_price: float) -> Iterator[frozenset[str]]:
    """Yield sets of close sites of the allowed sizes, the smallest first. No site alone costs over `max_price`."""
    affordable = (
        name
        for name, nodes in network.nodes.items()
        if any(network.price_per_hour([node]) <= max_price * (1 + 1e-9) for node in nodes)
    )
    by_speed = sorted(affordable, key=lambda name: network.nodes[name][0].rank)
    close_pairs = network.paths.near(dict.fromkeys(by_speed, CLOSE_RTT_S))
    neighbourhoods: list[list[str]] = []
    for centre in by_speed if close_pairs else ():
        members = [centre]
        for name in by_speed:
            if all((min(name, member), max(name, member)) in close_pairs for member in members):
                members.append(name)
        if len(members) > more_than and not any(set(members) <= set(known) for known in neighbourhoods):
            neighbourhoods.append(members)
        if len(neighbourhoods) == _CENTRES:
            break
    for size in range(more_than + 1, min(at_most, _MAX_SITES) + 1):
        sets = (names for members in neighbourhoods for names in _subsets(network, members, size))
        yield from dict.fromkeys(sets)


def _subsets(network: NetworkModel, members: list[str], size: int) -> Iterator[frozenset[str]]:
    """Yield all subsets of this size, or of many members the fastest, the roomiest, and the best in both."""
    if len(members) <= _LISTED:
        yield from map(frozenset, itertools.combinations(members, size))
        return
    speeds = {name: math.fsum(node.speed for node in network.nodes[name]) for name in members}
    rooms = {name: sum(node.usable_bytes for node in network.nodes[name]) for name in members}
    for merits in speeds, rooms, {name: speeds[name] * rooms[name] for name in members}:
        if size <= len(members):
            yield frozenset(sorted(members, key=merits.__getitem__, reverse=True)[:size])
