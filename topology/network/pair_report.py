"""For each pair of sites: which path it uses, why, and what would improve it.

The links of a snapshot show whether a pair is direct, relayed or unreachable. What only the sites know about their
routers is in `Snapshot.notes`, and overrides what the links suggest.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Any, Final

from topology.network.relays import round_trip_s
from topology.snapshot import Link, Snapshot

DIRECT, PUNCHED, RELAYED, NO_PATH = "direct", "punched", "relayed", "none"

_OPEN_PORT: Final = "open or forward its `listen` port for TCP and UDP"
_DIAL_OUT: Final = 'start it with `inbound = "off"`, which needs no open port'


@dataclass(frozen=True, slots=True)
class PairReport:
    """How two sites are connected, why, and how to improve that."""

    sites: tuple[str, str]
    #: DIRECT, PUNCHED, RELAYED (through `via`) or NO_PATH.
    kind: str
    via: str = ""
    #: The RTT of the path in use, over both links if it is relayed; None if not measured.
    rtt_s: float | None = None
    why: str = ""
    #: Empty if there is nothing to improve.
    advice: str = ""

    @property
    def path(self) -> str:
        """The kind of path for display, such as "direct" or "relayed via fra"."""
        return f"{self.kind} via {self.via}" if self.via else self.kind

    def to_dict(self) -> dict[str, Any]:
        """Serialise the report as a JSON document."""
        rtt_ms = None if self.rtt_s is None else self.rtt_s * 1e3
        named = {"sites": list(self.sites), "kind": self.kind, "via": self.via}
        return {**named, "rtt_ms": rtt_ms, "why": self.why, "advice": self.advice}


def pair_reports(snapshot: Snapshot) -> dict[tuple[str, str], PairReport]:
    """Report how each linked pair of sites is connected. The keys are the two site names, sorted."""
    reached = {link.target for link in snapshot.links if link.reachable and link.measured}
    notes = {note.sites: note for note in snapshot.notes}
    reports = {}
    for pair in sorted({(min(link.source, link.target), max(link.source, link.target)) for link in snapshot.links}):
        report = _from_links(snapshot, pair, reached)
        note = notes.get(pair)
        # A note may be older or newer than the links. The links win, because plans use them.
        if note is not None and note.kind == RELAYED and not all(link.reachable for link in snapshot.both_ways(*pair)):
            report = replace(report, why=note.why, advice=note.advice)
        elif note is not None and note.kind != RELAYED and report.kind == DIRECT:
            report = replace(report, kind=note.kind, why=note.why, advice=note.advice)
        reports[pair] = report
    return reports


def _from_links(snapshot: Snapshot, pair: tuple[str, str], reached: Collection[str]) -> PairReport:
    links = snapshot.both_ways(*pair)
    via = next((link.via for link in links if link.via), "")
    blocked = [link for link in links if not link.reachable]
    measured_s = round_trip_s(snapshot, pair, via) if via or not blocked else math.inf
    rtt_s = measured_s if math.isfinite(measured_s) else None
    if not via and not blocked:
        return PairReport(pair, DIRECT, rtt_s=rtt_s, why="both accept connections")
    if not blocked:
        return PairReport(pair, RELAYED, via, rtt_s, "that is faster than the direct route")
    why, advice = _obstacle(pair, blocked, reached)
    return PairReport(pair, RELAYED if via else NO_PATH, via, rtt_s, why, advice)


def _obstacle(pair: tuple[str, str], blocked: list[Link], reached: Collection[str]) -> tuple[str, str]:
    """Explain why two sites cannot connect directly, and what the operator can do.

    A site that other sites reach is known to have its port open.
    """
    closed = [site for site in pair if site not in reached]
    if len(blocked) == 1:
        source, target = blocked[0].source, blocked[0].target
        why = f"{source} cannot reach {target}"
        closed = [target] if target in closed else []
    else:
        why = f"no site reaches {' or '.join(closed)}" if closed else "they cannot reach each other"
    if closed:
        return why, f"at {' and at '.join(closed)}: {_OPEN_PORT}, or {_DIAL_OUT}"
    return f"{why}, though others can", "look for a firewall rule or a missing route between the two"
