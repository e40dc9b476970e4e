"""The links of a snapshot, from the reports of both ends of every pair, and from coordinates for unmeasured pairs.

Both ends measure the round trip, and the larger value counts. So no site attracts work by claiming to be near. If the
two differ much, the link counts as an estimate. A report by one end only is limited by the coordinates, unless that end
is ourselves. Coordinates are claims too. So all estimates for a site are raised by the median factor by which its
measured links are longer than its coordinate says. A site that disagrees with most other ends is never nearer than the
median of their reports.

Either end may report that a direction is broken: a site that lies about that only loses its own links.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from itertools import combinations
from statistics import median
from typing import Final

import numpy as np

from mesh.gossip.links import LinkReport, agreed_transport
from mesh.gossip.protocol.coordinates import Coordinate, estimate_s
from topology.network.encodings import LINE_RTT_S
from topology.network.paths import MAX_LOSS, UNMEASURED_BANDWIDTH, UNMEASURED_RTT_S
from topology.snapshot import Link

#: Two ends agree if the larger round trip is at most this factor times the smaller, plus this much.
AGREE_FACTOR, AGREE_S = 2.0, 0.01
#: Up to this many sites the snapshot has every pair. In larger meshes it has each site's nearest, so that the number of
#: links stays the same. The planner uses the longest measured round trip for the others.
EVERY_PAIR: Final = 128
#: The highest factor by which estimates for a site are raised.
MAX_FACTOR: Final = 100.0
#: Bandwidth of a measured link without a transfer yet: 1 Gbit/s (the default of `Link`).
USUAL_BANDWIDTH: Final = 125e6

Reports = Mapping[str, Mapping[str, LinkReport]]


@dataclass
class _Estimates:
    """Round-trip times estimated from network coordinates, scaled up for sites whose coordinates are too optimistic."""

    coordinates: Mapping[str, Coordinate]
    factors: dict[str, float] = field(default_factory=dict)
    floor_s: float = UNMEASURED_RTT_S
    floors_s: dict[str, float] = field(default_factory=dict)

    def learn(self, reported: Mapping[tuple[str, str], list[float]]) -> None:
        """Fit each site's correction factor and floor to `reported`, the round trips that each pair's ends reported."""
        double = {pair: max(rtts) for pair, rtts in reported.items() if len(rtts) == 2}
        if double:
            self.floor_s = median(double.values())
        ratios: dict[str, list[float]] = {}
        found: dict[str, list[tuple[float, bool]]] = {}
        for (one, other), rtt_s in double.items():
            raw_s = self._raw(one, other)
            for site in (one, other):
                found.setdefault(site, []).append((rtt_s, _agree(reported[one, other])))
                if raw_s is not None:
                    ratios.setdefault(site, []).append(rtt_s / max(raw_s, 1e-6))
        self.factors = {site: min(MAX_FACTOR, max(1.0, median(each))) for site, each in ratios.items()}
        self.floors_s = {
            site: median(rtt_s for rtt_s, _ in each)
            for site, each in found.items()
            if 2 * sum(agrees for _, agrees in each) < len(each)
        }

    def of(self, one: str, other: str) -> float | None:
        """The estimated round-trip time between two sites in seconds; None if either has no coordinate."""
        raw_s = self._raw(one, other)
        if raw_s is None:
            return None
        factors = [self.factors.get(site) for site in (one, other)]
        known = [factor for factor in factors if factor is not None]
        rtt_s = raw_s * max(known, default=1.0)
        # A site without a link that both ends measured has an unconfirmed coordinate, so `floor_s` applies.
        floors_s = [self.floors_s.get(one, 0.0), self.floors_s.get(other, 0.0)]
        return max(rtt_s, *floors_s, 0.0 if len(known) == 2 else self.floor_s)

    def _raw(self, one: str, other: str) -> float | None:
        a, b = self.coordinates.get(one), self.coordinates.get(other)
        return None if a is None or b is None else estimate_s(a, b)


def links_between(
    sites: Collection[str], own: str, reports: Reports, coordinates: Mapping[str, Coordinate]
) -> tuple[Link, ...]:
    """The links between `sites`, as seen by the site `own`: both directions of each known pair."""
    present = set(sites)
    by_pair = {
        (source, target): report
        for source, found in reports.items()
        if source in present
        for target, report in found.items()
        if target in present and target != source
    }
    pairs = {(min(pair), max(pair)) for pair in by_pair}
    reported = {pair: _rtts(by_pair, *pair) for pair in sorted(pairs)}
    estimates = _Estimates({site: at for site, at in coordinates.items() if site in present})
    estimates.learn(reported)
    links = []
    for pair, rtts in reported.items():
        links += _pair(by_pair, pair, rtts, own, estimates)
    known = {(link.source, link.target) for link in links}
    for one, other in _unmeasured(sorted(present & estimates.coordinates.keys()), known, estimates):
        rtt_s = estimates.of(one, other)
        if rtt_s is not None:
            links += _both(one, other, rtt_s)
    return _within_uplinks(links)


def _within_uplinks(links: list[Link]) -> tuple[Link, ...]:
    """Assume of a far link without a measured bandwidth no more than its site has sent to any far site.

    Plans would otherwise prefer exactly those links of a home line that nobody has measured.
    """
    sent: dict[str, float] = {}
    for link in links:
        if link.bandwidth_measured and link.rtt_s >= LINE_RTT_S:
            sent[link.source] = max(link.bandwidth, sent.get(link.source, 0.0))

    def bounded(link: Link) -> Link:
        is_guess = not link.bandwidth_measured and link.rtt_s >= LINE_RTT_S
        uplink = sent.get(link.source, link.bandwidth)
        return replace(link, bandwidth=uplink) if is_guess and uplink < link.bandwidth else link

    return tuple(map(bounded, links))


def transport_of(link: Link, only_ucx: set[str]) -> str:
    """The transport that a job would use on a link: TCP, unless the pair has chosen UCX or an end has only UCX."""
    if link.via:
        return "tcp"
    if not link.reachable:
        return ""
    return "ucx" if only_ucx & {link.source, link.target} else link.transport or "tcp"


def _agree(rtts: list[float]) -> bool:
    return max(rtts) <= AGREE_FACTOR * min(rtts) + AGREE_S


def _rtts(by_pair: Mapping[tuple[str, str], LinkReport], one: str, other: str) -> list[float]:
    found = (by_pair.get((one, other)), by_pair.get((other, one)))
    return [report.min_s for report in found if report is not None and report.min_s is not None]


def _pair(
    by_pair: Mapping[tuple[str, str], LinkReport],
    pair: tuple[str, str],
    rtts: list[float],
    own: str,
    estimates: _Estimates,
) -> list[Link]:
    one, other = pair
    estimated_s = estimates.of(one, other)
    measured = len(rtts) == 2 and _agree(rtts)
    if len(rtts) == 2:
        rtt_s = max(rtts)
    else:
        mine = by_pair.get((own, other if own == one else one)) if own in pair else None
        if mine is not None and mine.min_s is not None:
            rtt_s, measured = mine.min_s, True
        elif estimated_s is not None:
            rtt_s = max([estimated_s, *rtts])
        else:
            rtt_s = max([estimates.floor_s, *rtts])
    reports = [report for report in (by_pair.get((one, other)), by_pair.get((other, one))) if report is not None]
    jitter_s = max(report.jitter_s for report in reports)
    loss = min(MAX_LOSS, max(report.loss for report in reports))  # a broken link is reported separately
    ages_s = [report.age_s for report in reports if report.age_s is not None]
    age_s = min(ages_s) if measured and ages_s else None
    links = []
    for source, target in (pair, pair[::-1]):
        out, back = by_pair.get((source, target)), by_pair.get((target, source))
        cut = (out is not None and out.out is False) or (back is not None and back.into is False)
        rate = out.bandwidth if out is not None else None
        bandwidth = USUAL_BANDWIDTH if rate is None else rate
        if not measured:  # an unproven link is not a fast one either
            bandwidth = min(bandwidth, UNMEASURED_BANDWIDTH)
        links.append(
            Link(
                source,
                target,
                rtt_s,
                jitter_s,
                loss,
                bandwidth,
                measured,
                reachable=not cut,
                age_s=age_s,
                bandwidth_measured=measured and rate is not None,
                transport=agreed_transport(*(report.transport for report in reports)),
            )
        )
    return links


def _both(one: str, other: str, rtt_s: float) -> list[Link]:
    return [
        Link(source, target, rtt_s, bandwidth=UNMEASURED_BANDWIDTH, measured=False)
        for source, target in ((one, other), (other, one))
    ]


def _unmeasured(names: list[str], known: Collection[tuple[str, str]], estimates: _Estimates) -> list[tuple[str, str]]:
    """Return the pairs of sites whose latency must be estimated because it is not `known`.

    In a large mesh, only the pairs of each site with its nearest sites are returned.
    """
    if len(names) <= EVERY_PAIR:
        return [pair for pair in combinations(names, 2) if pair not in known]
    places = np.array([estimates.coordinates[name].place for name in names])
    heights = np.array([estimates.coordinates[name].height_s for name in names])
    squares = (places * places).sum(-1)
    apart = np.sqrt(np.maximum(squares[:, None] + squares[None] - 2 * places @ places.T, 0.0))
    apart += heights[:, None] + heights[None]
    np.fill_diagonal(apart, np.inf)
    each = max(1, EVERY_PAIR * EVERY_PAIR // (2 * len(names)))
    nearest = np.argpartition(apart, min(each, len(names) - 1), axis=1)[:, :each]
    pairs = {
        (names[min(row, int(column))], names[max(row, int(column))])
        for row, columns in enumerate(nearest)
        for column in columns
    }
    return sorted(pair for pair in pairs if pair not in known)
