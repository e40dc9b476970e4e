"""The latencies that one site measures and publishes: its links and its network coordinate.

Every ack carries the sender's coordinate, which we use with the measured RTT to update our own. Coordinates are also
published occasionally, so that every peer can estimate the RTT of every pair.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from mesh.common.memo import once_per_document
from mesh.gossip.config import Randomness
from mesh.gossip.links import LinkPublisher, LinkReport, PublishLimit, read
from mesh.gossip.protocol.coordinates import Coordinate, Coordinates, estimate_s
from mesh.gossip.protocol.members import MemberState

#: The keys of the gossip entries: "links" (see `links`), and "coordinates" with {"at": packed coordinate}.
LINKS: Final = "links"
COORDINATES: Final = "coordinates"
#: Links checked for changes per second in a large mesh. With 490 sites, each is checked twice a minute.
LOOKED_A_SECOND: Final = 16
#: The traffic that all sites' coordinates together may cause per receiver, and the wire size of one coordinate.
BUDGET_BYTES_S, COORDINATE_BYTES = 600.0, 400
#: A coordinate is published after this many probes (or as many as there are other sites). It is published again when it
#: has moved by this share of the median round trip, and at least by the minimum.
FIRST_PROBES, MOVED_SHARE, MOVED_S = 16, 0.1, 3e-3
#: A transfer that began up to this long after a change of link may have been connected before it.
CHANGE_S: Final = 5.0


class _DataLink(NamedTuple):
    """The link that tensors and weights to a site have taken since `since_s`. See `Distances.changed_link`."""

    rtt_s: float | None
    bandwidth: float | None
    since_s: float


class Distances:
    """One site's link measurements and network coordinate, and the decision when to publish them."""

    def __init__(self, site: str, rng: Randomness) -> None:
        """Start with no measurements. `site` is our own name; `rng` picks our initial network coordinate."""
        self._rng = rng
        self.links = LinkPublisher(site)
        self.coordinates = Coordinates(rng)
        self._published: Coordinate | None = None
        self._data_links: dict[str, _DataLink] = {}
        self._packed = (-1, b"")
        self._limit = PublishLimit(BUDGET_BYTES_S, site)

    def where(self) -> bytes:
        """Return this site's network coordinate, encoded as bytes."""
        if self._packed[0] != self.coordinates.probes:
            self._packed = (self.coordinates.probes, self.coordinates.own().pack())
        return self._packed[1]

    def answered(self, site: str, where: bytes, rtt_s: float, now: float) -> None:
        """Update our network coordinate from the RTT of a probe of `site`.

        `where` is that site's encoded and validated coordinate, or empty.
        """
        if where:
            self.coordinates.observe(site, Coordinate.unpack(where), rtt_s, now)

    def record_coordinate(self, site: str, value: Mapping[str, Any] | None) -> None:
        """Record the coordinate that another site published. An invalid one is ignored."""
        at = read_coordinate(value)
        if at is not None:
            self.coordinates.record_coordinate(site, at)

    def estimate_s(self, value: object) -> float | None:
        """Estimate the RTT to the site whose "coordinates" entry is `value`. None if either coordinate is unknown."""
        at = read_coordinate(value)
        return None if at is None or not self.coordinates.probes else estimate_s(self.coordinates.own(), at)

    def forget(self, site: str) -> None:
        """Drop the measurements of a removed site."""
        self.links.forget(site)
        self.coordinates.forget(site)
        self._data_links.pop(site, None)

    def changed_link(self, site: str, rtt_s: float | None, bandwidth: float | None, now: float) -> None:
        """Report another link to `site` from now on. `rtt_s` is None if it is the one that probes take.

        `bandwidth`, in bytes/s, stands until a transfer has been timed.
        """
        self.links.forget(site)
        self._data_links[site] = _DataLink(rtt_s, bandwidth, now)

    def transferred(self, site: str, size_bytes: int, seconds: float, now: float) -> None:
        """Record a sample of the bandwidth to `site`, unless it may be that of a former link."""
        if site in self._data_links and now - seconds < self._data_links[site].since_s + CHANGE_S:
            self.links.probe_failed(site, now, refused=True)
        else:
            self.links.transferred(site, size_bytes, seconds, now)

    def reports(self, live: list[MemberState], now: float) -> dict[str, LinkReport]:
        """Return the measurements of the link to each live site."""
        return {peer.site: self._report(peer, now) for peer in live}

    def _report(self, peer: MemberState, now: float) -> LinkReport:
        links, reach = self.links, peer.reach
        age_s = max(0.0, now - reach.answered_s) if reach.answered_s > float("-inf") else None
        bandwidth, transport = links.bandwidth(peer.site), links.transport(peer.site)
        rtt = peer.rtt.summary()
        if (data := self._data_links.get(peer.site)) is not None:
            bandwidth = bandwidth or data.bandwidth
            if rtt is not None and data.rtt_s is not None:
                rtt = rtt._replace(min_s=data.rtt_s, median_s=data.rtt_s, jitter_s=0.0, loss=0.0)
        rtt = links.refined(peer.site, rtt)
        return LinkReport.of(rtt, reach.out, reach.into, bandwidth, age_s=age_s, transport=transport)

    def look_gap_s(self, others: int, min_s: float) -> float:
        """Return the seconds until the next check for measurements to publish, jittered in a large mesh.

        The jitter keeps sites from synchronising.
        """
        usual_s = others / LOOKED_A_SECOND
        return min_s if usual_s <= min_s else max(min_s, usual_s * (0.5 + self._rng.random()))

    def news(
        self, live: list[MemberState], now: float, fellows: Callable[[str], int] | None = None
    ) -> Iterator[tuple[str, dict[str, Any]]]:
        """Yield (key, value) for the "links" and "coordinates" gossip entries, if they changed enough to publish.

        `fellows(key)` returns the number of sites that have not published `key` yet.
        """
        broken = {peer.site for peer in live if peer.reach.misses and peer.reach.broken}
        if not self.links.idle(broken.__contains__, len(live), now):
            waiting = fellows(LINKS) if fellows is not None and self.links.unpublished else None
            known = {peer.site: self._report(peer, now) for peer in live if peer.rtt.measured or peer.site in broken}
            links = self.links.changed(known, now, waiting, len(live))
            if links is not None:
                yield LINKS, links
        if (
            self.coordinates.probes >= min(FIRST_PROBES, len(live)) > 0
            and not self._limit.waits(len(live) + 1, now)
            and (self._published is None or self.coordinates.moved(self._published, MOVED_SHARE, MOVED_S))
            and self._limit.pay(COORDINATE_BYTES, len(live) + 1, now, fellows=self._waiting(fellows))
        ):
            self._published = self.coordinates.own()
            yield COORDINATES, {"at": self._published.pack()}

    def _waiting(self, fellows: Callable[[str], int] | None) -> int | None:
        return fellows(COORDINATES) if fellows is not None and self._published is None else None


@once_per_document
def read_coordinate(value: object) -> Coordinate | None:
    """Parse the network coordinate in a site's gossip entry. Returns None if it is missing or invalid."""
    try:
        return Coordinate.unpack(value["at"]) if isinstance(value, Mapping) else None
    except KeyError, ValueError:
        return None


def reaches(links: object, target: str) -> bool | None:
    """Return whether `target` is reachable according to a site's "links" entry; None if the entry omits it."""
    report = read(links).get(target)
    return None if report is None else not report.cut
