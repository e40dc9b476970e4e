"""Decides which of its measured links a site publishes, and how often.

With up to `WHOLE_MATRIX` sites, each publishes all its links, so every peer has the whole latency matrix. In larger
meshes a site publishes its nearest links, a sample, and the paths that it finds broken; coordinates fill in the rest. A
hash of the pair selects the sample, so that both ends publish the same links. However many sites there are, their link
entries together may cost each receiver `BUDGET_BYTES_S`. An update for a path that breaks or heals may exceed the
budget.

The document under "links" is {site: [minimum, median and jitter in us, loss in thousandths, out, in, bytes/s, age of
the last round trip in s, transport]}; each may be None if unknown. `read` validates other sites' documents.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from hashlib import blake2b
from statistics import median
from typing import Annotated, Any, Final, NamedTuple

from msgspec import Meta

from mesh.common.codec import Malformed, convert, encode
from mesh.common.memo import once_per_document
from mesh.gossip.protocol.rtt import Rtt

#: The largest mesh that gossips the whole measured matrix: 64 times 63 links are about 120 KiB in all.
WHOLE_MATRIX: Final = 64
#: How many links a site publishes in a larger mesh.
NEAREST, SAMPLE, BROKEN = 16, 8, 8
#: Below this a change of RTT or jitter is scheduling noise.
NOISE_S: Final = 0.5e-3
#: The most that two peers' event loops add to the minimum RTT, and the RTT below which that matters.
EVENT_LOOPS_S, NEAR_S = 2e-3, 5e-3
#: The traffic that all sites' link entries together may cause per peer: the sustained rate, and the burst in a new
#: mesh. An idle mesh may use 2 KB/s, of which the probes of 490 sites take 0.3. Coordinates have their own budget.
BUDGET_BYTES_S, BURST_BYTES = 300.0, 400_000
#: Above `WHOLE_MATRIX` sites there is no burst. Sites that start together spread their first entries over this many
#: seconds per site: 12 minutes for 490, at 0.7 KB/s per peer. A site that joins a running mesh does not wait.
FIRST_EACH_S: Final = 1.5
#: By how many documents a broken path may overdraw the budget.
DEBT: Final = 3
#: An entry's wire overhead beyond its value: names, version, signature, and its share of anti-entropy. Measured on the
#: virtual network with 490 sites: 400 bytes for an entry of 110.
OVERHEAD_BYTES: Final = 290
#: A smaller transfer measures latency more than bandwidth.
MIN_TRANSFER_BYTES: Final = 64 * 1024
#: Bandwidth samples kept per site, and the maximum number of sites with samples.
TRANSFERS, MAX_TRANSFERRED = 8, 1024
#: The minimum time between two bandwidth probes of one link, and between any two probes by one site. While links are
#: unmeasured, the latter is `FIRST_GAP_S` per link if that is shorter. So three sites measure their links within
#: seconds; 64 take two hours. A probe sends 2 MiB at 100 Mbit/s, 20 MiB at 1 Gbit/s.
BANDWIDTH_AGE_S, PROBE_GAP_S, FIRST_GAP_S = 6 * 3600.0, 600.0, 2.0
#: The maximum back-off after failed bandwidth probes. The back-off doubles with each failure.
MAX_BACKOFF_S = 6 * 3600.0
#: Bounds of plausible figures.
MAX_RTT_S, MAX_BANDWIDTH, MAX_LINKS, MAX_AGE_S = 60.0, 1e13, 1024, 1e9
#: The transports that a report can name (see `transport.available`), the one that needs least first.
TRANSPORTS: Final = ("tcp", "ucx")
_Microseconds = Annotated[float, Meta(ge=0, le=1e6 * MAX_RTT_S)]


class _Row(NamedTuple):
    """A `LinkReport` as it travels in the entry "links"."""

    min_us: _Microseconds | None
    median_us: _Microseconds | None
    jitter_us: _Microseconds | None
    loss_per_mille: Annotated[float, Meta(ge=0, le=1000)] | None
    out: bool | None
    into: bool | None
    bandwidth: Annotated[float, Meta(ge=0, le=MAX_BANDWIDTH)] | None
    age_s: Annotated[float, Meta(ge=0, le=MAX_AGE_S)] | None
    #: One of `TRANSPORTS`, or one that a later release has.
    transport: str | None


class LinkReport(NamedTuple):
    """The measurements of a link from one of its ends. Unknown figures are None."""

    min_s: float | None = None
    median_s: float | None = None
    jitter_s: float = 0.0
    loss: float = 0.0
    #: Whether the reporting site's datagrams reach the other end.
    out: bool | None = None
    #: Whether the reporting site receives the other end's datagrams.
    into: bool | None = None
    #: Outbound bytes/s.
    bandwidth: float | None = None
    #: The age of the last RTT sample when the report was made.
    age_s: float | None = None
    #: The chosen transport, if this end made the pair's latest comparison.
    transport: str | None = None

    @classmethod
    def of(
        cls,
        rtt: Rtt | None,
        out: bool | None,
        into: bool | None,
        bandwidth: float | None,
        *,
        age_s: float | None = None,
        transport: str | None = None,
    ) -> LinkReport:
        """Build a report from this site's own measurements."""
        if rtt is None:
            return cls(None, None, 0.0, 0.0, out, into, bandwidth, age_s, transport)
        return cls(rtt.min_s, rtt.median_s, rtt.jitter_s, rtt.loss, out, into, bandwidth, age_s, transport)

    @property
    def cut(self) -> bool:
        """Whether the link is known to be down in either direction."""
        return self.out is False or self.into is False

    def differs(self, other: LinkReport) -> bool:
        """Whether `other` differs enough from this report to be published.

        That is: the minimum RTT by more than 5 %, the jitter by more than half (and 5 % of the minimum), the loss by
        more than 0.1, the bandwidth by more than half, or the best transport. Age alone does not count.
        """
        if self.transport != other.transport:
            return True
        if (self.min_s is None) != (other.min_s is None) or (self.bandwidth is None) != (other.bandwidth is None):
            return True
        min_s = self.min_s or 0.0
        moved = abs(min_s - (other.min_s or 0.0)) > max(NOISE_S, 0.05 * min_s)
        spread = abs(self.jitter_s - other.jitter_s) > max(2 * NOISE_S, 0.5 * self.jitter_s, 0.05 * min_s)
        rate = abs((self.bandwidth or 0.0) - (other.bandwidth or 0.0)) > 0.5 * (self.bandwidth or 0.0)
        return moved or spread or rate or abs(self.loss - other.loss) > 0.1

    def row(self) -> list[Any]:
        """Encode the report as a row of the "links" entry."""
        return [
            None if self.min_s is None else round(1e6 * self.min_s),
            None if self.median_s is None else round(1e6 * self.median_s),
            round(1e6 * self.jitter_s),
            round(1e3 * self.loss),
            self.out,
            self.into,
            None if self.bandwidth is None else round(self.bandwidth),
            None if self.age_s is None else round(self.age_s),
            self.transport,
        ]


@once_per_document
def read(document: object) -> dict[str, LinkReport]:
    """Parse a peer's report on its links. Invalid rows are left out."""
    if not isinstance(document, Mapping) or len(document) > MAX_LINKS:
        return {}
    reports = {}
    for site, fields in document.items():
        try:
            row = convert(fields, _Row)
        except Malformed:
            continue
        reports[str(site)] = LinkReport(
            None if row.min_us is None else row.min_us / 1e6,
            None if row.median_us is None else row.median_us / 1e6,
            (row.jitter_us or 0.0) / 1e6,
            (row.loss_per_mille or 0.0) / 1e3,
            row.out,
            row.into,
            row.bandwidth or None,
            row.age_s,
            row.transport if row.transport in TRANSPORTS else None,
        )
    return reports


def agreed_transport(*reported: str | None) -> str:
    """The transport of both directions of a link, from what its ends report; empty if neither has compared any.

    The ends differ only if they compared at the same time.
    """
    return next((name for name in TRANSPORTS if name in reported), "")


def shared_draw(one: str, other: str) -> bytes:
    """Hash two site names, in either order, so that both ends of a link get the same pseudo-random value.

    The links with the smallest values are the sample that is published.
    """
    return blake2b("\n".join(sorted((one, other))).encode(), digest_size=8).digest()


class PublishLimit:
    """A token bucket for one site's publishing, sized so that all sites together cost each peer a fixed rate.

    Its capacity is the site's share of `BURST_BYTES`, or one document in a large mesh. There the first document is also
    delayed, differently for each site, so that sites that start together do not publish together.
    """

    def __init__(self, budget_bytes_s: float, site: str) -> None:
        """Set the rate limit: `budget_bytes_s` is the bytes per second that all sites together may publish."""
        self._budget_bytes_s = budget_bytes_s
        self._begins = int.from_bytes(shared_draw(site, site)) / 2**64
        self._spent = 0.0
        self._since_s: float | None = None
        self._first_s = -math.inf

    def waits(self, sites: int, now: float) -> bool:
        """Whether the budget is known to be used up, so that nothing can be published now."""
        if sites <= WHOLE_MATRIX or self._since_s is None:
            return False
        earned = max(0.0, now - self._since_s) * self._budget_bytes_s / sites
        return now < self._first_s or self._spent > earned

    def pay(self, size_bytes: int, sites: int, now: float, *, urgent: bool = False, fellows: int | None = None) -> bool:
        """Charge `size_bytes` to this site's publishing budget, and return whether the entry may be published now.

        `sites` is the size of the mesh. Urgent entries may overdraw the budget. `fellows` is the number of sites that
        have not published yet (default: all); their first entries are staggered.
        """
        large = sites > WHOLE_MATRIX
        holds = size_bytes if large else max(size_bytes, BURST_BYTES / max(1, sites))
        if self._since_s is None:
            waiting = sites if fellows is None else fellows
            self._first_s = now + self._begins * FIRST_EACH_S * waiting if large else now
        else:
            earned = max(0.0, now - self._since_s) * self._budget_bytes_s / max(1, sites)
            self._spent = max(0.0, self._spent - earned)
        self._since_s = now
        if now < self._first_s or self._spent + size_bytes > holds + (DEBT * size_bytes if urgent else 0):
            return False
        self._spent += size_bytes
        return True


@dataclass(slots=True)
class _Transfers:
    """The bandwidth samples for one site. After a failure the next probe waits `backoff_s`, until `after_s`."""

    rates: deque[float] = field(default_factory=lambda: deque(maxlen=TRANSFERS))
    median_rate: float | None = None
    last_s: float = -math.inf
    backoff_s: float = 0.0
    after_s: float = -math.inf
    rtt_s: float | None = None
    transport: str | None = None


class LinkPublisher:
    """Keeps a site's bandwidth samples and last published links, and decides when to publish new measurements."""

    def __init__(self, site: str) -> None:
        """Start with no bandwidth samples and nothing published. `site` is our own name."""
        self._site = site
        #: Whether a bandwidth is measured again when it is old.
        self.refreshes = True
        self._published: dict[str, LinkReport] | None = None
        self._limit = PublishLimit(BUDGET_BYTES_S, site)
        self._transfers: dict[str, _Transfers] = {}
        self._probed_s = -math.inf

    def transferred(self, site: str, size_bytes: int, seconds: float, now: float) -> None:
        """Record that sending `size_bytes` to `site` took `seconds`. Small and implausible transfers are ignored."""
        if size_bytes < MIN_TRANSFER_BYTES or not 0 < seconds < math.inf or size_bytes / seconds > MAX_BANDWIDTH:
            return
        transfers = self._of(site)
        transfers.rates.append(size_bytes / seconds)
        transfers.median_rate = median(transfers.rates)
        transfers.last_s = now
        transfers.backoff_s = 0.0

    def _of(self, site: str) -> _Transfers:
        if site not in self._transfers and len(self._transfers) >= MAX_TRANSFERRED:
            del self._transfers[next(iter(self._transfers))]
        return self._transfers.setdefault(site, _Transfers())

    def chose(self, site: str, transport: str | None, rtt_s: float | None = None) -> None:
        """Store the transport chosen for `site` (None withdraws it), and its median round trip if one was measured."""
        transfers = self._of(site)
        transfers.transport, transfers.rtt_s = transport, rtt_s or transfers.rtt_s

    def refined(self, site: str, rtt: Rtt | None) -> Rtt | None:
        """Gossip's round trip to a near site, with the minimum lowered to what the workers' transport measured.

        Gossip's probes pass two event loops, which take longer than a local network does. The transport is measured
        only every few hours, so its figure counts only while gossip's agrees with it.
        """
        own_s = self._transfers[site].rtt_s if site in self._transfers else None
        if rtt is None or own_s is None or not own_s < rtt.min_s < min(own_s + EVENT_LOOPS_S, NEAR_S):
            return rtt
        return rtt._replace(min_s=own_s)

    def probe_failed(self, site: str, now: float, *, refused: bool = False) -> None:
        """Record that the bandwidth probe requested by `to_probe` failed, and back off from `site`.

        A probe that was `refused` has cost no burst, and is repeated soon: two sites often ask a third at once.
        """
        transfers = self._of(site)
        transfers.backoff_s = min(MAX_BACKOFF_S, max(2 * transfers.backoff_s, FIRST_GAP_S if refused else PROBE_GAP_S))
        transfers.after_s = now + transfers.backoff_s

    def bandwidth(self, site: str) -> float | None:
        """Return the bandwidth to a site in bytes/s: the median of the last transfers, or None before the first."""
        transfers = self._transfers.get(site)
        return None if transfers is None else transfers.median_rate

    def transport(self, site: str) -> str | None:
        """The transport that this site has chosen for a link; None if it has not."""
        transfers = self._transfers.get(site)
        return None if transfers is None else transfers.transport

    def to_probe(self, now: float) -> str | None:
        """Return a site whose published link has no bandwidth sample from the last hours, or None.

        Probes are rate-limited (`PROBE_GAP_S`), and sites whose probes failed come last. The caller sends the site a
        short transfer and reports the result with `transferred` or `probe_failed`.
        """
        links = self._published or {}
        waited_s = now - self._probed_s
        if waited_s < min(PROBE_GAP_S, FIRST_GAP_S * len(links)):
            return None
        due: list[tuple[float, str]] = []
        for site, report in links.items():
            seen = self._transfers.get(site) or _Transfers()
            aged = now - seen.last_s > BANDWIDTH_AGE_S and now >= seen.after_s
            if aged and not report.cut and (not seen.rates or (self.refreshes and waited_s >= PROBE_GAP_S)):
                due.append((seen.backoff_s, site))
        if not due:
            return None
        self._probed_s = now
        return min(due)[1]

    def forget(self, site: str) -> None:
        """Drop the bandwidth samples of a removed site."""
        self._transfers.pop(site, None)

    @property
    def unpublished(self) -> bool:
        """Whether this site has not published its link measurements yet."""
        return self._published is None

    def idle(self, broken: Callable[[str], bool], others: int, now: float) -> bool:
        """Whether to skip looking for changed links: the budget is empty and no published link went down or up."""
        published = self._published or {}
        return self._limit.waits(others + 1, now) and not any(
            report.cut != broken(site) for site, report in published.items()
        )

    def changed(
        self, reports: Mapping[str, LinkReport], now: float, fellows: int | None = None, others: int | None = None
    ) -> dict[str, Any] | None:
        """Return the "links" entry to publish, or None if too little has changed or the budget is used up.

        `fellows` is the number of sites that have not published links yet, None if unknown. `others` is the number of
        other live sites; pass it if `reports` omits the unmeasured ones.
        """
        others = len(reports) if others is None else others
        chosen = self._chosen(reports, others)
        old = self._published
        # In a large mesh the first report waits until the nearest links are known.
        if old is None and len(chosen) < (1 if others < WHOLE_MATRIX else NEAREST + SAMPLE):
            return None
        urgent = old is not None and any(site in old and old[site].cut != said.cut for site, said in chosen.items())
        if old is not None and not urgent and not self._differ(old, chosen, reports, others):
            return None
        document = {site: report.row() for site, report in sorted(chosen.items())}
        size_bytes = len(encode(document)) + OVERHEAD_BYTES
        if not self._limit.pay(size_bytes, others + 1, now, urgent=urgent, fellows=fellows):
            return None
        self._published = chosen
        return document

    def _differ(
        self, old: Mapping[str, LinkReport], new: Mapping[str, LinkReport], reports: Collection[str], others: int
    ) -> bool:
        if any(site in old and report.differs(old[site]) for site, report in new.items()):
            return True
        gone = [site for site in old if site not in reports]
        swapped = len(new.keys() - old.keys())
        # In a large mesh, two equally near sites may swap ranks with every probe.
        return bool(gone) or len(new) > len(old) or swapped > (0 if others <= WHOLE_MATRIX else NEAREST // 4)

    def _chosen(self, reports: Mapping[str, LinkReport], others: int) -> dict[str, LinkReport]:
        known = {site: report for site, report in reports.items() if report.min_s is not None or report.cut}
        if others < WHOLE_MATRIX:
            return known
        return {site: known[site] for site in choose(self._site, known)}


def choose(site: str, known: Mapping[str, LinkReport]) -> list[str]:
    """Select the links to publish in a large mesh: the nearest, a sample that both ends agree on, some broken ones."""

    def draw(other: str) -> bytes:
        return shared_draw(site, other)

    measured = sorted(other for other, report in known.items() if report.min_s is not None)
    nearest = sorted(measured, key=lambda other: known[other].min_s or 0.0)[:NEAREST]
    sample = sorted(set(measured) - set(nearest), key=draw)[:SAMPLE]
    broken = sorted((other for other, report in known.items() if report.cut), key=draw)[:BROKEN]
    return sorted({*nearest, *sample, *broken})
