"""The path between every two sites, from the reports of both ends on the edges of `Snapshot.graph`.

A path is computed at its first use and kept with the snapshot: 300 sites have 90,000, and most searches need few.
The figures in a snapshot come from other peers, so each is checked against bounds.
"""

from __future__ import annotations

import itertools
import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from topology.errors import TopologyError
from topology.network.nodes import within
from topology.network.relays import RELAY_COST_S
from topology.snapshot import Link, Pair, Site, Snapshot, per_snapshot

#: Bounds of plausible figures: a minute of round trip, 10 TB/s.
MAX_RTT_S: Final = 60.0
MAX_LINK_BANDWIDTH: Final = 1e13
#: The largest plausible age of a measurement: about 30 years.
MAX_AGE_S: Final = 1e9
#: The largest plausible packet loss.
MAX_LOSS: Final = 0.99

#: The RTT assumed for an unmeasured pair if no pair at all was measured: about the longest between AWS regions
#: (Frankfurt-Sydney, 282 ms; cloudping.co, January 2019). Otherwise the largest measured RTT is used.
UNMEASURED_RTT_S: Final = 0.3
#: Bandwidth of a pair nobody measured: 100 Mbit/s.
UNMEASURED_BANDWIDTH: Final = 12.5e6
#: Link between devices of a site whose own figures are impossible: a slow local network.
LOCAL_RTT_S: Final = 1e-3
LOCAL_BANDWIDTH: Final = 125e6


class Relay(NamedTuple):
    """The site that relays a path, with the bytes/s of its link onward and those that it relays in all."""

    site: str
    onward: float
    limit: float


@dataclass(frozen=True, slots=True)
class Path:
    """The network path from one site to another. For a relayed pair it covers both links and the relay."""

    #: The expected latency including jitter and loss; infinite if unreachable.
    one_way_s: float
    bandwidth: float
    rtt_s: float
    measured: bool = True
    relay: Relay | None = None
    #: Inside a site: see `topology.snapshot.Site.host_sum_bandwidth`.
    host_sum_bandwidth: float = 0.0

    @property
    def reachable(self) -> bool:
        """Whether the pair can exchange traffic at all."""
        return math.isfinite(self.one_way_s)

    def transfer_s(self, size_bytes: float) -> float:
        """Seconds until `size_bytes` have arrived at the other end."""
        return self.one_way_s + size_bytes / self.bandwidth


def _is_plausible(link: Link) -> bool:
    try:
        return (
            0 <= link.rtt_s <= MAX_RTT_S
            and 0 <= link.jitter_s <= MAX_RTT_S
            and 0 < link.bandwidth <= MAX_LINK_BANDWIDTH
            and 0 <= link.loss <= MAX_LOSS
            and (link.age_s is None or 0 <= link.age_s <= MAX_AGE_S)
        )
    except TypeError:
        return False


class _PathFinder:
    """Computes the paths between different sites of one snapshot, and remembers them."""

    def __init__(self, snapshot: Snapshot) -> None:
        for link, following in itertools.pairwise(snapshot.links):
            if link.target == following.target and link.source == following.source:
                raise TopologyError(f"the link {link.source} -> {link.target} is listed twice")
        self._relay_limits = {site.name: _limit_of(site) for site in snapshot.sites}
        if len(self._relay_limits) != len(snapshot.sites):
            raise TopologyError("the snapshot lists a site twice: site names must differ")
        #: The graph's edges by source and target. A lone site plans without networkx.
        self.edges = dict(snapshot.graph.adjacency()) if snapshot.links else {site.name: {} for site in snapshot.sites}
        self.implausible: set[Pair] = set()
        measured_s = []
        for link in snapshot.links:
            if not _is_plausible(link):
                self.implausible.add((link.source, link.target))
            elif link.measured and link.reachable:
                measured_s.append(link.rtt_s)
        self._default_s = max(measured_s, default=UNMEASURED_RTT_S)
        self._paths: dict[Pair, Path] = {}

    def path(self, pair: Pair) -> Path:
        """The path through the pair's relay if both of its links are known to work, and else the direct one."""
        if pair not in self._paths:
            self._paths[pair] = self._through_relay(*pair) or self._direct(*pair)
        return self._paths[pair]

    def _link(self, source: str, target: str) -> Link | None:
        edge = self.edges[source].get(target)
        return None if edge is None else edge["link"]

    def _through_relay(self, source: str, target: str) -> Path | None:
        link = self._link(source, target)
        if link is None or not link.via or link.via not in self.edges:
            return None
        first, second = (self._direct(*leg) for leg in link.legs)
        if not (first.measured and second.measured and first.reachable and second.reachable):
            return None
        return _relayed(first, second, Relay(link.via, second.bandwidth, self._relay_limits[link.via]))

    def _direct(self, source: str, target: str) -> Path:
        own = self._link(source, target)
        listed = [link for link in (own, self._link(target, source)) if link is not None]
        if (source, target) in self.implausible:
            own = None
        if own is not None and own.directed:
            return _path([own], self._default_s, own.bandwidth, cut=not own.reachable)
        known = [link for link in listed if link.reachable and (link.source, link.target) not in self.implausible]
        bandwidth = own.bandwidth if own else known[0].bandwidth if known else UNMEASURED_BANDWIDTH
        return _path(known, self._default_s, bandwidth, cut=not all(link.reachable for link in listed))


_finder_of = per_snapshot(_PathFinder)


class Paths(Mapping[Pair, Path]):
    """The paths between some sites and inside each of them, by (source, target)."""

    def __init__(self, finder: _PathFinder, local: Mapping[str, Path]) -> None:
        self._finder = finder
        self._local = local

    def __getitem__(self, pair: Pair) -> Path:
        source, target = pair
        if source not in self._local or target not in self._local:
            raise KeyError(pair)
        return self._local[source] if source == target else self._finder.path(pair)

    def __iter__(self) -> Iterator[Pair]:
        return itertools.product(self._local, self._local)

    def __len__(self) -> int:
        return len(self._local) ** 2

    def near(self, limits_s: Mapping[str, float]) -> dict[Pair, float]:
        """The round trips of the measured pairs of these sites that are below the limit of either end.

        Each pair comes once, with its names sorted.
        """
        # No direct path is shorter than both of its links, so most pairs need no path to be ruled out.
        longest_s = max(limits_s.values(), default=0.0)
        candidates = {
            (min(source, target), max(source, target))
            for source in limits_s
            for target, edge in self._finder.edges[source].items()
            if edge["link"].via or (source, target) in self._finder.implausible or edge["link"].rtt_s < longest_s
            if target != source and target in limits_s
        }
        near = {}
        for one, other in sorted(candidates):
            rtt_s = max(self[one, other].rtt_s, self[other, one].rtt_s)
            if rtt_s < max(limits_s[one], limits_s[other]) and self[one, other].measured:
                near[one, other] = rtt_s
        return near


def paths_between(snapshot: Snapshot, names: Iterable[str], ignore_unreachable: bool, notes: list[str]) -> Paths:
    """The paths between these sites, and inside each. Adds to `notes` what was wrong with links.

    Raises TopologyError if the snapshot lists a site or a link twice.
    """
    finder = _finder_of(_without_cuts(snapshot) if ignore_unreachable else snapshot)
    wanted = set(names)
    local = {site.name: _local(site, notes) for site in snapshot.sites if site.name in wanted}
    for source, target in sorted(finder.implausible, key=lambda pair: (sorted(pair), pair)):
        if source in wanted and target in wanted:
            notes.append(f"link {source} -> {target} has impossible figures and counts as not measured")
    return Paths(finder, local)


def _without_cuts(snapshot: Snapshot) -> Snapshot:
    if all(link.reachable for link in snapshot.links):
        return snapshot
    links = (link if link.reachable else replace(link, reachable=True) for link in snapshot.links)
    return replace(snapshot, links=tuple(links))


def carries(snapshot: Snapshot, source: str, target: str) -> tuple[float, float]:
    """The bandwidth in bytes/s and one-way latency in seconds between two sites; 0 within a site or if unknown."""
    legs = snapshot.legs(source, target)
    if source == target or not legs:
        return 0.0, 0.0
    limit = relay_limit(snapshot, legs[0].target) if len(legs) > 1 else math.inf
    return min(limit, *(leg.bandwidth for leg in legs)), sum(leg.rtt_s for leg in legs) / 2


def relay_limit(snapshot: Snapshot, name: str) -> float:
    """The bytes/s that a site relays at most; infinite if it does not say."""
    return next((_limit_of(site) for site in snapshot.sites if site.name == name), math.inf)


def _limit_of(relay: Site) -> float:
    return relay.relay_bandwidth if within(relay.relay_bandwidth, MAX_LINK_BANDWIDTH) else math.inf


def relay_busy_s(
    paths: Mapping[tuple[str, str], Path], hops: Sequence[tuple[str, str]], sizes: Sequence[float]
) -> float:
    """The seconds that the busiest relay needs when each of `hops` carries its size in bytes; 0 without relays.

    All that a site relays shares its limit. It also shares its uplink, with what the site's own stage sends.
    """
    if not any(paths[hop].relay for hop in hops):
        return 0.0
    limited_s, uplink_s = defaultdict[str, float](float), defaultdict[str, float](float)
    for (source, target), size in zip(hops, sizes, strict=True):
        path = paths[source, target]
        if path.relay is not None:
            limited_s[path.relay.site] += size / path.relay.limit
            uplink_s[path.relay.site] += size / path.relay.onward
        elif source != target:
            uplink_s[source] += size / path.bandwidth
    return max(max(seconds, uplink_s[site]) for site, seconds in limited_s.items())


def _relayed(first: Path, second: Path, relay: Relay) -> Path:
    """Combine the links to and from a relay site into one end-to-end path."""
    return Path(
        first.one_way_s + second.one_way_s + RELAY_COST_S / 2,
        min(first.bandwidth, second.bandwidth, relay.limit),
        first.rtt_s + second.rtt_s + RELAY_COST_S,
        relay=relay,
    )


def _path(known: list[Link], default_s: float, bandwidth: float, *, cut: bool) -> Path:
    """Combine both ends' link reports, or a single `directed` one, into a path.

    Both ends measure the same round trip. The larger report is used, so that no site can attract traffic by claiming to
    be near. A measurement wins over an estimate.
    """
    best = [link for link in known if link.measured] or known
    if cut:
        return Path(math.inf, bandwidth, math.inf)
    if not best:
        return Path(default_s / 2, bandwidth, default_s, measured=False)
    one, other = best[0], best[-1]
    rtt_s = max(one.rtt_s, other.rtt_s)
    jitter_s = max(one.jitter_s, other.jitter_s)
    loss = max(one.loss, other.loss)
    # A single lost segment is detected by a tail loss probe, after about two round trips (RFC 8985, section 7.2).
    repair_s = loss / (1 - loss) * 2 * rtt_s
    return Path((rtt_s + jitter_s) / 2 + repair_s, bandwidth, rtt_s, measured=one.measured)


def _local(site: Site, notes: list[str]) -> Path:
    rtt_s, bandwidth = site.local_rtt_s, site.local_bandwidth
    if not within(rtt_s, MAX_RTT_S, zero=True) or not within(bandwidth, MAX_LINK_BANDWIDTH):
        notes.append(f"site {site.name} has impossible local link figures, a slow local network is assumed")
        rtt_s, bandwidth = LOCAL_RTT_S, LOCAL_BANDWIDTH
    on_host = site.host_sum_bandwidth if within(site.host_sum_bandwidth, MAX_LINK_BANDWIDTH) else 0.0
    return Path(rtt_s / 2, bandwidth, rtt_s, host_sum_bandwidth=on_host)
