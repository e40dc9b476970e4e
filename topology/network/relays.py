"""Which pairs of sites use a third one as a relay, and which one.

A pair uses a relay if the two cannot reach each other, or if the round trip through it is clearly shorter. Routes in
the Internet often violate the triangle inequality, because they follow contracts and not distances (Savage et al., "The
end-to-end effects of Internet path selection", SIGCOMM 1999). The path is the shortest of two measured links. There is
never a third link: each relay transfers everything twice, and one relay brings nearly all of the gain (the same paper;
also RON, Andersen et al., SOSP 2001).

A relayed pair keeps its relay until another path is clearly better.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from topology.snapshot import Link, Snapshot

if TYPE_CHECKING:
    import networkx as nx

#: What a relay adds to a round trip: two process wake-ups, reads and writes. Measured: 0.14 ms for 64 bytes and 0.17 ms
#: for 16 KiB (medians of 380 round trips interleaved with direct ones, on two cores of an AMD EPYC virtual machine).
#: Doubled for a peer that has other work.
RELAY_COST_S: Final = 0.3e-3
#: A relay is used if it saves this share of the round trip, and at least this long. It is dropped when it saves
#: nothing.
GAIN, GAIN_S = 0.2, 5e-3
#: A relay is replaced when another one is better by this factor.
BETTER: Final = 0.2
#: With more sites than this, relays are used only for pairs that cannot connect.
LOOKED_THROUGH: Final = 64

Pair = tuple[str, str]


def relays(snapshot: Snapshot, before: Mapping[Pair, str] | None = None) -> dict[Pair, str]:
    """Choose the relay for every pair of sites that needs one.

    Pairs are sorted by name. `before` is the previous result.
    """
    if len(snapshot.sites) < 3:
        return {}
    before = before or {}
    graph, broken = _measured(snapshot)
    willing = {site.name for site in snapshot.sites if site.relays}
    # A pair stays relayed while nobody knows whether the direct path works, for example after a restart.
    pairs = broken | {pair for pair in before if pair[0] in graph and pair[1] in graph}
    if len(snapshot.sites) <= LOOKED_THROUGH:
        pairs |= {(min(pair), max(pair)) for pair in graph.edges}
    found = {}
    around = {site: {other: edge["rtt_s"] for other, edge in edges.items()} for site, edges in graph.adjacency()}
    for pair in sorted(pairs):
        via = _relay(around[pair[0]], around[pair[1]], willing, around[pair[0]].get(pair[1]), before.get(pair))
        if via is not None:
            found[pair] = via
    return found


def _measured(snapshot: Snapshot) -> tuple[nx.Graph[str], set[Pair]]:
    """The graph of measured pairs that are reachable both ways, and the set of pairs known to be unreachable."""
    import networkx as nx  # here, because commands that only show paths need no graph

    links: dict[Pair, list[Link]] = {}
    for link in snapshot.links:
        links.setdefault((min(link.source, link.target), max(link.source, link.target)), []).append(link)
    graph: nx.Graph[str] = nx.Graph()
    graph.add_nodes_from(site.name for site in snapshot.sites)
    broken = set()
    for pair, both in links.items():
        if pair[0] not in graph or pair[1] not in graph:
            continue
        if not all(link.reachable for link in both):
            broken.add(pair)
        elif any(link.measured for link in both):
            graph.add_edge(*pair, rtt_s=max(link.rtt_s for link in both if link.measured))
    return graph, broken


def _relay(
    near: Mapping[str, float], far: Mapping[str, float], willing: set[str], direct_s: float | None, former: str | None
) -> str | None:
    ways = {site: near[site] + far[site] + RELAY_COST_S for site in near if site in far and site in willing}
    if not ways:
        return None
    best = min(ways, key=lambda site: (ways[site], site))
    if former in ways and ways[best] >= (1 - BETTER) * ways[former]:
        best = former
    if direct_s is None:
        return best
    if former is not None:
        return best if ways[best] < direct_s else None
    return best if direct_s - ways[best] > max(GAIN_S, GAIN * direct_s) else None
