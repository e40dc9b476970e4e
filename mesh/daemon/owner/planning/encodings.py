"""Keeps a job's default encodings (`topology.network.encodings`) in step with its links and its running requests."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from itertools import pairwise
from typing import Final

import trio

from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.owner.timing import GLANCE_S, GOSSIP_S, RETRY_S
from mesh.errors import MeshError
from topology import Plan
from topology.explain.comparisons import ENCODED
from topology.network.encodings import LINE_RTT_S, bears_encoding, encodes_if_slow, is_slow
from topology.network.paths import carries
from topology.snapshot import Snapshot

#: How long a first plan waits for its links to be measured.
_MEASURE_S: Final = 2 * RETRY_S
_TCP: Final = ("tcp",)


def _open_hops(plan: Plan, snapshot: Snapshot) -> list[tuple[str, str]]:
    """The lossless hops of a ring that would be encoded if they were slow."""
    unable = {site.name for site in snapshot.sites if site.lossless}
    return [
        hop
        for stage, hop in zip(plan.stages, pairwise(plan.ring), strict=False)
        if not stage.code and encodes_if_slow(plan.model, hop, unable, [stage.rank0.held])
    ]


def slow_lossless_hop(plan: Plan, snapshot: Snapshot) -> str:
    """Name a link of the ring that should be encoded and is not; empty if there is none."""
    for source, target in _open_hops(plan, snapshot):
        bytes_per_s, one_way_s = carries(snapshot, source, target)
        if is_slow(plan.model, bytes_per_s, 2 * one_way_s):
            return f"the link from {source} to {target}"
    return ""


async def measure_hops(plan: Plan, view: ClusterView) -> bool:
    """Have the links measured on which a ring's encodings depend, where nobody has yet. Returns whether any was."""

    def unmeasured() -> set[tuple[str, str]]:
        far = (link for link in view.snapshot().links if link.reachable and link.measured and link.rtt_s >= LINE_RTT_S)
        return {(link.source, link.target) for link in far if not link.bandwidth_measured}

    if not any(bears_encoding(plan.model, stage.rank0.held) for stage in plan.stages[:-1]):
        return False
    hops = set(_open_hops(plan, view.snapshot())) & unmeasured()
    with trio.move_on_after(_MEASURE_S):
        for source, target in 2 * sorted(hops):  # a site refuses a measurement while it takes part in another
            if (source, target) not in unmeasured():
                continue
            with suppress(MeshError):
                await view.peer(source).measure(target, _TCP)
                with trio.move_on_after(GOSSIP_S):
                    while (source, target) in unmeasured():  # noqa: ASYNC110 - the view has no event for this
                        await trio.sleep(GLANCE_S)
    return bool(hops - unmeasured())


def with_former_codes(plan: Plan, former: Plan, snapshot: Snapshot) -> Plan:
    """Give each cut that `former` has too the encoding it had, so that the stages beside it keep their KV caches.

    A ring that was lossless stays so.
    """
    had = {stage.end: stage.code for stage in former.stages}
    unable = {site.name for site in snapshot.sites if site.lossless}
    stages, why = list(plan.stages), plan.why
    for index, (stage, hop) in enumerate(zip(plan.stages, pairwise(plan.ring), strict=False)):
        code = had.get(stage.end, stage.code if any(had.values()) else "")
        if code != stage.code and not (code and unable & {*hop, *(each.site for each in plan.standbys)}):
            stages[index], said = replace(stage, code=code), ENCODED.format(stage.rank0.key)
            why = tuple(line for line in why if not line.startswith(said))
            why += (f"{said}{code or plan.model.dtype}: the answers under way began so",)
    return replace(plan, stages=tuple(stages), why=why)
