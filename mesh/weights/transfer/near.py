"""Chooses the sites to fetch blocks from, by their distance and the layers that they hold. Pure."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping, Sequence

from topology.snapshot import Link
from topology.weights.disks import MAX_SOURCES


def nearest(here: str, sites: Iterable[str], links: Iterable[Link]) -> list[str]:
    """Sort `sites` by how soon a block from each would arrive at `here`. Unreachable sites come last.

    A block takes half a round trip, plus its size over the bandwidth towards `here`.
    """
    seconds: dict[str, float] = {}
    for link in links:
        if here in (link.source, link.target):
            other = link.target if link.source == here else link.source
            takes_s = link.rtt_s / 2 + (1 << 20) / max(link.bandwidth, 1.0) if link.reachable else math.inf
            if link.target == here or other not in seconds:
                seconds[other] = takes_s
    return sorted(set(sites) - {here}, key=lambda site: (seconds.get(site, 1e6), site))


def choose_sources(
    ranked: Sequence[str], held: Mapping[str, Collection[int]], missing: Collection[int], live: Collection[str] = ()
) -> list[str]:
    """Choose the sites to ask beside the `live` sources, from those that are `ranked` by `nearest`.

    `held` has each site's layers, and omits a site of which they are unknown. The nearest holder of each `missing`
    layer is always asked. Free places go first to sites that may have such a layer: the others have only headers, or
    parts of layers.
    """
    uncovered = set(missing).difference(*(held.get(site, ()) for site in live))
    chosen, others = [], []
    for site in (site for site in ranked if site not in live):
        if uncovered.isdisjoint(held.get(site, ())):
            others.append(site)
        else:
            chosen.append(site)
            uncovered.difference_update(held[site])
    others.sort(key=lambda site: bool(missing) and site in held and set(missing).isdisjoint(held[site]))
    return chosen + others[: max(0, MAX_SOURCES - len(live) - len(chosen))]
