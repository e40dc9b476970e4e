"""Has those links measured on which a job's first plan depends, where nobody has measured them yet.

Sites measure their links only while they are idle, so a job that comes first could keep them from it for good. Until
then a link has an assumed bandwidth, and gossip's round trip. Between near sites that is mostly the time of the two
daemons: ten times that of a cable, and enough to rule out shards.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from itertools import permutations
from typing import Final

import trio

from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.owner.timing import GLANCE_S, GOSSIP_S, RETRY_S
from mesh.errors import MeshError
from mesh.gossip.links import NEAR_S
from topology import Plan
from topology.snapshot import Link, Pair, Snapshot

#: How long a first plan waits for its links to be measured.
_MEASURE_S: Final = 2 * RETRY_S
_TCP: Final = ("tcp",)
#: The round trip and the bytes/s that a near link may turn out to have.
_BEST_RTT_S, _BEST_BANDWIDTH = 50e-6, 1.25e9


def with_near_links_at_best(snapshot: Snapshot) -> Snapshot:
    """The mesh in which each near link that nobody has measured is a fast cable; `snapshot` itself if it has none."""

    def may_be_cable(link: Link) -> bool:
        return _is_unmeasured(link) and not link.via and link.rtt_s < NEAR_S

    if not any(map(may_be_cable, snapshot.links)):
        return snapshot
    links = (
        Link(link.source, link.target, _BEST_RTT_S, bandwidth=_BEST_BANDWIDTH) if may_be_cable(link) else link
        for link in snapshot.links
    )
    return replace(snapshot, links=tuple(links))


def deciding_links(plan: Plan, at_best: Plan, snapshot: Snapshot) -> set[Pair]:
    """The near links that decide whether a job gets its `plan`, or the plan that it has `at_best`."""
    own, other = map(_groups, (plan, at_best))
    sites = {key.partition("/")[0] for group in other for key in group}
    links = () if own == other else (snapshot.link(*pair) for pair in permutations(sorted(sites), 2))
    return {(link.source, link.target) for link in links if link and link.rtt_s < NEAR_S}


def _groups(plan: Plan) -> set[frozenset[str]]:
    """The devices of each stage, and that of the prefiller."""
    groups = [*(stage.shards for stage in plan.stages), *([(plan.prefiller.shard,)] if plan.prefiller else [])]
    return {frozenset(shard.key for shard in shards) for shards in groups}


async def measure(pairs: Collection[Pair], view: ClusterView) -> bool:
    """Have those of these links measured that nobody has yet. Returns whether any was."""

    def unmeasured() -> set[Pair]:
        snapshot = view.snapshot()
        return {pair for pair in pairs if (link := snapshot.link(*pair)) and _is_unmeasured(link)}

    wanted = unmeasured() if pairs else set()
    done = set[Pair]()
    with trio.move_on_after(_MEASURE_S):
        for pair in 2 * sorted(wanted):  # a site refuses a measurement while it takes part in another
            if pair not in done and pair in unmeasured():
                with suppress(MeshError):
                    await view.peer(pair[0]).measure(pair[1], _TCP)
                    done.add(pair)
        with trio.move_on_after(GOSSIP_S):
            while done and done & unmeasured():  # noqa: ASYNC110 - the view has no event for this
                await trio.sleep(GLANCE_S)
    return bool(wanted and wanted - unmeasured())


def _is_unmeasured(link: Link) -> bool:
    return link.reachable and not link.bandwidth_measured
