"""The path between every two sites, from the reports of both ends.

The figures in a snapshot come from other peers, so each is checked against bounds.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from topology.errors import TopologyError
from topology.network.nodes import within
from topology.network.relays import RELAY_COST_S
from topology.snapshot import Link, Site, Snapshot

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

    @property
    def reachable(self) -> bool:
        """Whether the pair can exchange traffic at all."""
        return math.isfinite(self.one_way_s)

    def transfer_s(self, size_bytes: float) -> float:
        """Seconds until `size_bytes` have arrived at the other end."""
        return self.one_way_s + size_bytes / self.bandwidth


def _usable_link(link: Link | None) -> bool:
    return (
        link is not None
        and within(link.rtt_s, MAX_RTT_S, zero=True)
        and within(link.jitter_s, MAX_RTT_S, zero=True)
        and within(link.bandwidth, MAX_LINK_BANDWIDTH)
        and within(link.loss, MAX_LOSS, zero=True)
        and (link.age_s is None or within(link.age_s, MAX_AGE_S, zero=True))
    )


def paths_between(
    snapshot: Snapshot, names: list[str], ignore_unreachable: bool, notes: list[str]
) -> dict[tuple[str, str], Path]:
    """The paths between these sites, and inside each. Adds to `notes` what was wrong with links.

    Raises TopologyError if the snapshot lists a site or a link twice.
    """
    links: dict[tuple[str, str], Link] = {}
    for link in snapshot.links:
        if (link.source, link.target) in links:
            raise TopologyError(f"the link {link.source} -> {link.target} is listed twice")
        links[link.source, link.target] = link
    if len({site.name for site in snapshot.sites}) != len(snapshot.sites):
        raise TopologyError("the snapshot lists a site twice: site names must differ")
    sound = {pair: link for pair, link in links.items() if _usable_link(link)}
    measured = [link.rtt_s for link in sound.values() if link.measured and link.reachable]
    default_s = max(measured, default=UNMEASURED_RTT_S)
    paths: dict[tuple[str, str], Path] = {}
    for site in snapshot.sites:
        if site.name in names:
            paths[site.name, site.name] = _local(site, notes)

    def direct(left: str, right: str) -> Iterator[tuple[tuple[str, str], Path]]:
        pairs = [(left, right), (right, left)]
        cut = any(pair in links and not links[pair].reachable for pair in pairs) and not ignore_unreachable
        known = [sound[pair] for pair in pairs if pair in sound and (sound[pair].reachable or ignore_unreachable)]
        for source, target in pairs:
            own = sound.get((source, target))
            reports = [own] if own and own.directed else known
            bandwidth = own.bandwidth if own else min((k.bandwidth for k in known), default=UNMEASURED_BANDWIDTH)
            barred = cut if not (own and own.directed) else not own.reachable and not ignore_unreachable
            yield (source, target), _path(reports, default_s, bandwidth, barred)

    for index, left in enumerate(names):
        for right in names[index + 1 :]:
            bad = [pair for pair in ((left, right), (right, left)) if pair in links and pair not in sound]
            notes.extend(f"link {a} -> {b} has impossible figures and counts as not measured" for a, b in bad)
            paths.update(direct(left, right))
    for pair in [pair for pair in paths if pair in links and links[pair].via]:
        via = links[pair].via
        first, second = dict(direct(pair[0], via))[pair[0], via], dict(direct(via, pair[1]))[via, pair[1]]
        if first.measured and second.measured and first.reachable and second.reachable:
            paths[pair] = _relayed(first, second, Relay(via, second.bandwidth, relay_limit(snapshot, via)))
    return paths


def relay_limit(snapshot: Snapshot, name: str) -> float:
    """The bytes/s that a site relays at most; infinite if it does not say."""
    said = (site.relay_bandwidth for site in snapshot.sites if site.name == name)
    return next((limit for limit in said if within(limit, MAX_LINK_BANDWIDTH)), math.inf)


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


def _path(known: Iterable[Link], default_s: float, bandwidth: float, cut: bool) -> Path:
    """Combine both ends' link reports, or a single `directed` one, into a path.

    Both ends measure the same round trip. The larger report is used, so that no site can attract traffic by claiming to
    be near. A measurement wins over an estimate.
    """
    known = list(known)
    best = [link for link in known if link.measured] or known
    if cut:
        return Path(math.inf, bandwidth, math.inf)
    if not best:
        return Path(default_s / 2, bandwidth, default_s, measured=False)
    rtt_s = max(link.rtt_s for link in best)
    jitter_s = max(link.jitter_s for link in best)
    loss = max(link.loss for link in best)
    # A single lost segment is detected by a tail loss probe, after about two round trips (RFC 8985, section 7.2).
    repair_s = loss / (1 - loss) * 2 * rtt_s
    return Path((rtt_s + jitter_s) / 2 + repair_s, bandwidth, rtt_s, measured=any(link.measured for link in best))


def _local(site: Site, notes: list[str]) -> Path:
    rtt_s, bandwidth = site.local_rtt_s, site.local_bandwidth
    if not within(rtt_s, MAX_RTT_S, zero=True) or not within(bandwidth, MAX_LINK_BANDWIDTH):
        notes.append(f"site {site.name} has impossible local link figures, a slow local network is assumed")
        rtt_s, bandwidth = LOCAL_RTT_S, LOCAL_BANDWIDTH
    return Path(rtt_s / 2, bandwidth, rtt_s)
