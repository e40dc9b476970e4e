"""Which sites succeed a job's owner, and in which order. Pure."""

from __future__ import annotations

import heapq
from collections.abc import Collection, Iterable
from dataclasses import replace
from hashlib import blake2b
from typing import Final

from topology import Constraints
from topology.constraints import REGION
from topology.placement import placement
from topology.snapshot import Snapshot

#: How many sites keep the record of a job beside its owner: two of three may be lost at once.
SUCCESSORS: Final = 2


def first(job: str, sites: Iterable[str], count: int = SUCCESSORS) -> tuple[str, ...]:
    """The `count` sites of highest random weight for this job (rendezvous hashing, Thaler and Ravishankar, 1998).

    A site that comes or goes changes the answer only where it is one of them.
    """
    return tuple(heapq.nlargest(count, sites, key=lambda site: blake2b(f"{job}/{site}".encode()).digest()))


def successors(
    job: str,
    owner: str,
    asked: Constraints,
    snapshot: Snapshot,
    *,
    sleeping: Collection[str] = (),
    present: Collection[str] = (),
) -> tuple[str, ...]:
    """Choose a job's successors (backup owners), in takeover order.

    An owner sees prompts and answers, so successors are among the sites that may (`topology.placement`).
    Sites that are `sleeping` when idle come last, and one successor is outside the owner's region if any site is. With
    `survive=region` that one comes first, because the second successor waits for the first.
    A drained site gets nothing new, but one of the `present` successors stays while no other site can take its place.
    """
    may = placement(snapshot, asked).text - {owner}
    order = sorted(first(job, may, len(may)), key=lambda site: site in sleeping)
    regions = {site.name: site.region for site in snapshot.sites}
    outside = [site for site in order if regions[site] != regions.get(owner)]
    if outside and asked.survive == REGION:
        order.sort(key=lambda site: site != outside[0])
    if outside and outside[0] not in order[:SUCCESSORS]:
        return (*order[: SUCCESSORS - 1], outside[0])
    undrained = tuple(replace(site, drained=False) for site in snapshot.sites if site.name in present)
    staying = placement(Snapshot(undrained, ()), asked).text - may - {owner}
    return (*order, *first(job, staying))[:SUCCESSORS]
