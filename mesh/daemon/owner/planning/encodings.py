"""Keeps a job's default encodings (`topology.network.encodings`) in step with its links and its running requests."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise

from topology import Plan
from topology.explain.comparisons import ENCODED
from topology.network.encodings import LINE_RTT_S, bears_encoding, encodes_if_slow, is_slow
from topology.network.paths import carries
from topology.snapshot import Snapshot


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


def far_hops(plan: Plan, snapshot: Snapshot) -> set[tuple[str, str]]:
    """The hops of a ring whose encodings depend on their bandwidth."""
    if not any(bears_encoding(plan.model, stage.rank0.held) for stage in plan.stages[:-1]):
        return set()
    links = (snapshot.link(*hop) for hop in _open_hops(plan, snapshot))
    return {(link.source, link.target) for link in links if link and link.measured and link.rtt_s >= LINE_RTT_S}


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
