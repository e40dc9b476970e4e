"""The mesh as gossip describes it: the snapshot for the planner, and the connections to every peer.

Published entries are checked. An invalid one is ignored, together with its site, until a valid one arrives.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Protocol

import trio

from mesh.common.address import outbound_site
from mesh.common.codec import convert
from mesh.common.concurrency import first_of
from mesh.common.memo import LastResult
from mesh.daemon.host.weights.holdings import HELD
from mesh.daemon.jobs.ids import job_of_ring
from mesh.daemon.jobs.inventory import read_workers
from mesh.daemon.jobs.memory import LOWEST, Claim
from mesh.daemon.jobs.peers import PeerCalls, ProgressListener
from mesh.daemon.jobs.sleepers import NoSleepers, SleepingSites
from mesh.daemon.jobs.terms import Term
from mesh.daemon.network.calls import RemotePeer
from mesh.daemon.network.device_entries import cpu_makes
from mesh.daemon.network.loads import LOAD, Loads
from mesh.daemon.network.nat.paths import (
    PATHS,
    PairPath,
    SitePaths,
    Switching,
    chosen_links,
    pair_path,
    read_paths,
    relayed_pairs,
)
from mesh.daemon.network.pairs import links_between, transport_of
from mesh.daemon.network.path_notes import path_notes
from mesh.daemon.network.releases import incompatible_sites
from mesh.daemon.network.site_entries import MALFORMED, read_site, read_sizes, with_listed
from mesh.daemon.owner.succession.claims import SUCCEEDED_S, Proves, between_owners, by_id, owned
from mesh.errors import MeshError, ModelError, PeerBusy, PeerUnreachable
from mesh.gossip.distances import COORDINATES, LINKS, read_coordinate
from mesh.gossip.links import LinkReport, read
from mesh.gossip.protocol.coordinates import Coordinate
from mesh.gossip.protocol.rtt import Rtt
from mesh.version import RELEASE_KEY
from topology.explain.eviction import RunningJob
from topology.network.eligible import SiteLabels
from topology.network.pair_report import NO_PATH, PairReport, pair_reports
from topology.network.relays import relays
from topology.replan.alike import borrow_calibrations
from topology.snapshot import Link, Site, Snapshot
from topology.workers import Worker

logger = logging.getLogger(__name__)

#: Relays are computed at most this often: it takes 50 ms in a mesh of 64.
RELAYS_S = 2.0
#: How long a pair whose workers could not connect is avoided. The same as for a relay that failed.
APART_S = 600.0
#: Frequent callers may use at most this share of the daemon's time: a snapshot of 64 sites takes 85 ms.
LOOKING = 0.05
#: But no snapshot is kept for longer. One that took longer to make has shared its core with other work.
RECENT_S = 10.0
#: How often at most to log problems with one site's entries.
COMPLAINT_S = 60.0
#: The timeout of the call in `MeshView.owns`.
PING_TIMEOUT_S = 0.8
#: The most addresses of other peers that a client gets for failover.
MAX_OTHERS = 8
#: States of a member whose devices may be planned on; a suspect may yet refute.
PRESENT = frozenset({"alive", "suspect"})


class ViewGossip(Protocol):
    """The methods of the gossip service that `MeshView` needs."""

    def members(self) -> Any: ...
    def member(self, site: str) -> Any: ...
    def entry(self, site: str, key: str) -> Any: ...
    def entries(self, key: str) -> Mapping[str, Any]: ...
    def lost_entries(self, key: str, within_s: float) -> Mapping[str, Any]: ...
    def links(self) -> Mapping[str, LinkReport]: ...
    def rtts(self) -> Mapping[str, Rtt]: ...
    def look_for(self, site: str) -> None: ...


def plain(site: str, address: str) -> RemotePeer:
    """Connect to a peer without credentials, as peers without identities do."""
    return RemotePeer(address)


class MeshView:
    """One peer's view of the mesh: snapshots for the planner, and connections to the other peers.

    `local` implements the calls to this peer itself, which need no network.
    """

    def __init__(
        self,
        site: str,
        gossip: ViewGossip,
        local: PeerCalls,
        dial: Callable[[str, str], RemotePeer] = plain,
        offer: Callable[[str, str, ProgressListener, str], Awaitable[bytes]] | None = None,
        *,
        cut: Collection[str] = (),
        proves: Proves = by_id,
        clock: Callable[[], float] = time.monotonic,
        switch: Switching | None = None,
        trusts: Callable[[str], bool] = lambda site: False,
    ) -> None:
        """`cut` are addresses that a simulation makes unreachable. `proves` checks that a site owns a job.

        `switch` connects to and from outbound-only sites; a peer without an identity has no switch. `trusts` says
        whether jobs with `trusted_only` may use a site.
        """
        self.sleepers: SleepingSites = NoSleepers()
        #: See `Presence.labels`.
        self.known_labels: Callable[[], Mapping[str, SiteLabels]] = dict
        self._trusts = trusts
        self._switch = switch
        #: The pairs whose switches had no direct path when the relays were chosen.
        self._relayed: set[tuple[str, str]] = set()
        self._proves = proves
        self._offer = offer
        #: Completes entries "held", by site: see `LocalModels.recognised`.
        self.recognised: Callable[[Mapping[str, Any]], Mapping[str, Any]] = lambda entries: entries
        self.site = site
        self._gossip = gossip
        self._loads = Loads(lambda site: gossip.entry(site, LOAD))
        self._local = local
        self._dial = dial
        self._cut = cut
        self._clock = clock
        self._relays: dict[tuple[str, str], str] = {}
        self._relays_s = -math.inf
        self._detours: dict[str, str] = {}
        self._published_s: dict[str, float] = {}
        self._complained_s: dict[str, float] = {}
        self._apart: dict[tuple[str, str], float] = {}
        self._peers: dict[str, RemotePeer] = {}
        self._former: list[tuple[str, RemotePeer]] = []
        self._recent: tuple[float, Snapshot] | None = None
        self._site_readers: dict[str, Callable[..., Site]] = {}
        self._read_links = LastResult(_direct_links)
        self._best_relays = LastResult(relays)
        self._with_relays = LastResult(_with_relays)
        self._with_borrowed = LastResult(_with_borrowed_calibrations)
        self._snapshot_of = LastResult(Snapshot)

    def snapshot(self) -> Snapshot:
        """Every live site with known devices, and the links between them, measured or estimated.

        Only the parts whose entries have changed are built again. `annotated` gives the links their present age.
        """
        sites, now = self._sites(), self._clock()
        self._apart = {pair: until for pair, until in self._apart.items() if until > now}
        published = self._published_paths()
        links, relayed = self._read_links(
            [site.name for site in sites],
            own=self.site,
            reports={site: read(entry) for site, entry in self._gossip.entries(LINKS).items()},
            coordinates={site: read_coordinate(entry) for site, entry in self._gossip.entries(COORDINATES).items()},
            published=published,
            apart=set(self._apart),
        )
        if now - self._relays_s >= RELAYS_S or relayed != self._relayed:
            self._choose_relays(sites, links, published, relayed)
        return self._snapshot_of(tuple(sites), self._with_relays(links, self._relays))

    def _sites(self) -> list[Site]:
        present = {member.site for member in self._gossip.members() if member.state in PRESENT} | {self.site}
        present -= self.incompatible().keys()
        weights = self.recognised(self._gossip.entries(HELD))
        loads = {site: self._loads.of(site) for site in present}
        loads |= {site: {"drained": True} for site in self.sleepers.asleep()}
        self._site_readers = {name: self._site_readers.get(name) or LastResult(read_site) for name in present}
        sites = []
        capabilities = dict(self._gossip.entries("capabilities"))
        for name, entry in capabilities.items():
            if (reader := self._site_readers.get(name)) is not None:
                try:
                    sites.append(reader(name, entry, loads.get(name), weights.get(name), trusted=self.trusts(name)))
                except MALFORMED as error:
                    self._left_out(name, "capabilities", error)
        return self._with_borrowed(sites, capabilities)

    def _choose_relays(
        self,
        sites: list[Site],
        links: tuple[Link, ...],
        published: Mapping[str, SitePaths],
        relayed: set[tuple[str, str]],
    ) -> None:
        # A pair that has just found a direct path begins anew, without the hysteresis in favour of its relay.
        healed = self._relayed - relayed
        before = {pair: via for pair, via in self._relays.items() if pair not in healed}
        outbound = {site for site, paths in published.items() if paths.outbound is not None}
        is_open = tuple(replace(site, relays=False) if site.name in outbound else site for site in sites)
        self._relays = dict(self._best_relays(Snapshot(is_open, links), before))
        # Before the links are measured, and where no open site relays, any that has tunnels to both will do.
        willing = [site.name for site in sites if site.relays and site.name in published]
        for pair in relayed - self._relays.keys():
            common = (site for site in willing if set(pair) <= published[site].tunnels.keys())
            if via := next(common, ""):
                self._relays[pair] = via
        self._relays_s, self._relayed = self._clock(), relayed

    def _published_paths(self) -> dict[str, SitePaths]:
        entries = self._gossip.entries(PATHS).items()
        return {site: paths for site, entry in entries if (paths := read_paths(entry)) is not None}

    def site_paths(self, site: str) -> SitePaths | None:
        """What a site publishes about its NAT and its tunnels; None while its switch is idle."""
        return read_paths(self._gossip.entry(site, PATHS))

    def path(self, one: str, other: str) -> PairPath | None:
        """The network path between two sites that need NAT traversal; None if they connect without it."""
        return pair_path(one, other, self._paths_of(one, other))

    def _paths_of(self, *sites: str) -> dict[str, SitePaths]:
        return {site: paths for site in sites if (paths := self.site_paths(site)) is not None}

    def interfaces(self, one: str, other: str) -> frozenset[str]:
        """See `ClusterView.interfaces`."""
        chosen = chosen_links(one, other, self._paths_of(one, other))
        return frozenset(f"{site}/{link.interface}" for site, link in chosen.items())

    def switched(self, one: str, other: str) -> bool:
        """Whether the workers of two sites connect through the sites' NAT switches instead of directly."""
        return self.path(one, other) is not None

    def switch_to(self, site: str) -> Switching | None:
        """This site's switch if connections to `site` go through it; otherwise None."""
        return self._switch if self._switch is not None and self._switch.carries(site) else None

    async def switch_for_data(self, site: str) -> Switching | None:
        """As `switch_to`, for tensors and weights: they also go through the switch if that has a better link."""
        return self._switch if self._switch is not None and await self._switch.has_link(site) else self.switch_to(site)

    async def bridge(self, site: str) -> str:
        """Route connections to a directly reachable site through the NAT switch from now on. Returns why that failed,
        or "".
        """
        return f"{self.site} has no identity" if self._switch is None else await self._switch.bridge(site)

    def recent(self) -> Snapshot:
        """A cached `snapshot`, up to some seconds old, for frequent callers."""
        now = self._clock()
        if self._recent is None or now >= self._recent[0]:
            found = self.snapshot()
            took_s = self._clock() - now
            self._recent = (now + min(max(RELAYS_S, took_s / LOOKING), RECENT_S), found)
        return self._recent[1]

    def annotated(self, snapshot: Snapshot) -> Snapshot:
        """Return a snapshot for users: with each link's transport and age, and notes on why it has its path."""
        entries = self._gossip.entries("capabilities").items()
        only_ucx = {site for site, entry in entries if isinstance(entry, Mapping) and entry.get("transport") == "ucx"}
        ages_s = self._ages_s()
        links = tuple(
            replace(
                link,
                transport=transport_of(link, only_ucx),
                age_s=ages_s.get(frozenset((link.source, link.target))) if link.measured else None,
            )
            for link in snapshot.links
        )
        return replace(snapshot, links=links, notes=path_notes(self.site, self._published_paths()))

    def without_private_models(self, snapshot: Snapshot) -> Snapshot:
        """Return a snapshot whose disks and devices have only the models that their sites list."""
        entries = self._gossip.entries(HELD)
        return replace(snapshot, sites=tuple(with_listed(site, entries.get(site.name)) for site in snapshot.sites))

    def pathless(self) -> list[PairReport]:
        """The pairs of sites that have no path, each with its cause and remedy. They may be some seconds old."""
        snapshot = self.recent()
        if all(link.reachable or link.via for link in snapshot.links):
            return []
        return [report for report in pair_reports(self.annotated(snapshot)).values() if report.kind == NO_PATH]

    def _via(self, one: str, other: str) -> str:
        return self._relays.get((min(one, other), max(one, other)), "")

    def via(self, one: str, other: str) -> str:
        """The name of the site that relays traffic between two sites; empty if none does."""
        if (former := self._via(one, other)) and not self.alive(former):
            self._relays_s = -math.inf
        if self._clock() - self._relays_s >= RELAYS_S:
            self.snapshot()  # which computes them again
        return self._via(one, other)

    def apart(self, one: str, other: str) -> None:
        """Record that workers of two sites cannot connect to each other. Their direct link is ignored for `APART_S`."""
        self._apart[min(one, other), max(one, other)] = self._clock() + APART_S
        self._relays_s = -math.inf

    def reaches(self, one: str, other: str) -> bool:
        """Whether two sites can exchange traffic directly, as far as is known."""
        pair = {one, other}
        return all(link.reachable for link in self.snapshot().links if {link.source, link.target} == pair)

    def round_trip_s(self, site: str) -> float:
        """See `ClusterView.round_trip_s`."""
        rtt = self._gossip.rtts().get(site)
        return 0.0 if rtt is None else rtt.median_s

    def bandwidth(self, site: str) -> float:
        """The bytes/s that this site has measured to another; 0 if it has not."""
        return self._gossip.links().get(site, LinkReport()).bandwidth or 0.0

    def detour(self, site: str, address: str) -> None:
        """Reach a site's peer at a relay's `address` from now on, or directly again if `address` is empty."""
        if address:
            self._detours[site] = address
        else:
            self._detours.pop(site, None)

    def links_published(self, site: str) -> None:
        """Record that a site has just published its link reports, so that their age can be computed."""
        self._published_s[site] = self._clock()

    def _ages_s(self) -> dict[frozenset[str], float]:
        """By pair, the seconds since either end measured it. Our own measurements are always current."""
        now, own = self._clock(), self._gossip.links()
        ages_s: dict[frozenset[str], float] = {}
        for site, entry in self._gossip.entries(LINKS).items():
            since_s = 0.0 if site == self.site else now - self._published_s.setdefault(site, now)
            for target, report in read(entry).items():
                age_s = (own.get(target, report) if site == self.site else report).age_s
                if age_s is not None:
                    pair = frozenset((site, target))
                    ages_s[pair] = min(age_s + since_s, ages_s.get(pair, math.inf))
        return ages_s

    def running(self) -> Mapping[str, tuple[str, RunningJob]]:
        """The jobs that live peers publish, by id: the owner and its description of the job."""
        found = {}
        for name, (site, entry) in owned(self._gossip.entries("jobs"), self._proves, self.alive).items():
            # A job that waits has freed what its plan needs.
            found[name] = (site, RunningJob(name, entry.priority, {} if entry.waiting else read_sizes(entry.held)))
            for ring, held in entry.scaled.items():
                if job_of_ring(ring) == name != ring:
                    found[ring] = (site, RunningJob(ring, LOWEST, read_sizes(held)))
        return found

    def fallbacks(self) -> list[RunningJob]:
        """The jobs with fallback plans. See `ClusterView.fallbacks`."""
        jobs = between_owners(self._gossip.lost_entries("jobs", SUCCEEDED_S), self._proves, self.alive)
        jobs |= owned(self._gossip.entries("jobs"), self._proves, self.alive)
        entries = ((name, entry) for name, (_, entry) in sorted(jobs.items()) if entry.fallbacks)
        return [RunningJob(name, entry.priority, fallbacks=entry.fallback_memory) for name, entry in entries]

    def busy_devices(self) -> frozenset[str]:
        """The devices that are busy, as `site/device`. See `ClusterView.busy_devices`."""
        found: set[str] = set()
        for site in self.recent().sites:
            listed = self._loads.of(site.name).get("busy")
            names = (each.name for each in site.devices if not isinstance(listed, list) or each.name in listed)
            found.update(f"{site.name}/{name}" for name in names)
        return frozenset(found)

    def claims(self) -> list[Claim]:
        """The claim of each job and replica in `running`."""
        claims = []
        for name, (site, entry) in owned(self._gossip.entries("jobs"), self._proves, self.alive).items():
            claims.append(Claim(name, site, entry.priority, False, name in entry.idle, entry.pinned, entry.used))
            rings = (ring for ring in entry.scaled if job_of_ring(ring) == name != ring)
            claims += (Claim(ring, site, LOWEST, True, ring in entry.idle) for ring in rings)
        return claims

    def _left_out(self, site: str, what: str, error: Exception) -> None:
        """Log that a published entry is ignored. Rate-limited, because entries are read often and may be long."""
        now = self._clock()
        if now >= self._complained_s.get(site, -math.inf) + COMPLAINT_S:
            self._complained_s[site] = now
            logger.warning("the %s that %s publishes is ignored: %s", what, site, error)

    def look_for(self, site: str) -> None:
        """See `ClusterView.look_for`."""
        self._gossip.look_for(site)

    def members(self) -> list[str]:
        """The names of all sites, also of those that are lost or asleep."""
        names = [*(member.site for member in self._gossip.members()), *(each.name for each in self.sleepers.known())]
        return list(dict.fromkeys(names))

    def labels(self) -> Mapping[str, SiteLabels]:
        """See `ClusterView.labels`."""
        return {**dict.fromkeys(self.members(), SiteLabels()), **self.known_labels()}

    def alive(self, site: str) -> bool:
        """Whether gossip considers the site alive."""
        return site == self.site or ((found := self._gossip.member(site)) is not None and found.state in PRESENT)

    def trusts(self, site: str) -> bool:
        """See `ClusterView.trusts`."""
        return self._trusts(site)

    def has_marks(self) -> bool:
        """See `ClusterView.has_marks`."""
        return any(map(self.trusts, self.labels()))

    def incompatible(self) -> dict[str, str]:
        """The sites that plans leave out because their release is incompatible, each with a message that says so."""
        return incompatible_sites(self.site, self._gossip.entries(RELEASE_KEY))

    def incompatibility(self, site: str) -> str | None:
        """The message of `incompatible` for one site, or None."""
        return incompatible_sites(self.site, {site: self._gossip.entry(site, RELEASE_KEY)}).get(site)

    def lent_bytes(self, site: str) -> Mapping[str, int] | None:
        """By device, the memory that a site publishes as free but has lent to tasks or to jobs' default KV caches.

        None if the site does not publish it. See `ClusterView.lent_bytes`.
        """
        try:
            return read_sizes(self._loads.of(site)["lent"])
        except MALFORMED:
            return None

    def is_drained(self, site: str) -> bool:
        """See `ClusterView.is_drained`."""
        return self._loads.of(site).get("drained") is True

    def is_leaving(self, site: str) -> bool:
        """See `ClusterView.is_leaving`."""
        load = self._loads.of(site)
        return load.get("drained") is True and load.get("stays") is not True

    def workers(self, site: str) -> tuple[Worker, ...]:
        """See `ClusterView.workers`."""
        try:
            return read_workers(self._loads.of(site)["workers"]) if self.alive(site) else ()
        except MALFORMED:
            return ()

    def terms(self, site: str) -> Mapping[str, Term]:
        """See `ClusterView.terms`."""
        try:
            return convert(self._loads.of(site)["terms"], dict[str, Term])
        except MALFORMED:
            return {}

    def shares_spares(self, site: str) -> bool:
        """Whether a site sends, relays and receives spare copies now: see `topology.weights.rules`."""
        return self._loads.of(site).get("spares") is True

    async def owns(self, site: str, job: str) -> bool:
        """Whether another site answers that it owns a job. Gossip only shortens the wait for one that is dead."""

        async def outlive() -> None:
            while self.alive(site):  # noqa: ASYNC110 - the call sets the deadline
                await trio.sleep(PING_TIMEOUT_S / 20)

        if not self.alive(site):
            return False
        try:
            await first_of(partial(self.remote(site).owns, job, PING_TIMEOUT_S), outlive)
        except PeerBusy:
            pass
        except MeshError:
            return False
        return self.alive(site)

    def address(self, site: str) -> str:
        """`HOST:PORT` at which to reach a site's peer. Raises PeerUnreachable if gossip knows none."""
        if (switch := self.switch_to(site)) is not None:
            return switch.control_address(site)
        if site == self.site and self._switch is not None and outbound_site(self.own_address(site)):
            return self._switch.client_address(site)
        at = self._detours.get(site) or self.own_address(site)
        if at in self._cut:
            raise PeerUnreachable(f"{site} is cut in this site's configuration, and nobody relays to it yet")
        return at

    def client_address(self, site: str) -> str:
        """The address at which a client of this peer reaches a site's peer. Raises PeerUnreachable as `address`
        does.
        """
        if (switch := self.switch_to(site)) is not None:
            return switch.client_address(site)
        return self.address(site)

    def own_address(self, site: str) -> str:
        """`HOST:PORT` of a site's peer itself, ignoring detours. Raises PeerUnreachable if gossip knows none."""
        found = self._gossip.member(site)
        if found is None:
            raise PeerUnreachable(f"no peer of a site named {site} is known here: see `mesh status`")
        return str(found.address)

    def others(self) -> list[str]:
        """The addresses of other peers to which a client can fail over, the nearest first."""
        return self.addresses_of(lambda site: site != self.site)

    def addresses_of(self, is_wanted: Callable[[str], bool]) -> list[str]:
        """The addresses of the nearest wanted sites that a client can dial."""
        rtts = self._gossip.rtts()
        present = [each for each in self._gossip.members() if each.state in PRESENT and is_wanted(each.site)]
        present = [each for each in present if not outbound_site(each.address)]
        present.sort(key=lambda each: rtts[each.site].min_s if each.site in rtts else math.inf)
        return [str(each.address) for each in present[:MAX_OTHERS]]

    def beyond(self, site: str, address: str) -> str:
        """Map the relay address through which `site` is reached back to the site's own. Other addresses are
        unchanged.
        """
        return self.own_address(site) if self._detours.get(site) == address else address

    async def offer(self, model: str, content: str, progress: ProgressListener, job: str = "") -> bytes:
        """Build the offer that lets a site of `job` verify or fetch this `content` of a model. Raises ModelError."""
        if self._offer is None:
            raise ModelError(f"{self.site} sends no weights: the model {model} must be at every site")
        return await self._offer(model, content, progress, job)

    def peer(self, site: str) -> PeerCalls:
        """The `PeerCalls` of a site: local for this site, and over gRPC for any other."""
        return self._local if site == self.site else self.remote(site)

    def remote(self, site: str) -> RemotePeer:
        """The connection to another site's peer, opened once for each address.

        When the address changes, calls in progress continue on the old connection. One example is the event stream of a
        job's workers, which acts as a lease.
        """
        address = self.address(site)
        known = self._peers.get(site)
        if known is None or known.address != address or known.is_outdated:
            if known is not None:
                self._former.append((site, known))
            known = self._peers[site] = self._dial(site, address)
            known.on_load = partial(self._loads.note_reply, site)
        self._close_former(lambda site, peer: not peer.busy)
        known.rtt_s = self.round_trip_s(site)
        return known

    def stream(self, site: str, address: str) -> RemotePeer:
        """A connection for gossip's streams, which may have to reach a peer that is not listed as a member."""
        if self.switch_to(site) is not None:
            return self.remote(site)
        known = self._peers.get(site)
        if known is not None and known.address == address and not known.is_outdated:
            return known
        if address in self._cut:
            raise PeerUnreachable(f"{site} cannot be reached from here (`cut` in its configuration)")
        key = f"{site}@{address}"
        if key in self._peers and self._peers[key].is_outdated:
            self._former.append((site, self._peers.pop(key)))
        if key not in self._peers:
            # A seed has no site name, so there may be many; a named site has only one address.
            for left in [each for each in self._peers if site and each.startswith(f"{site}@")]:
                self._former.append((site, self._peers.pop(left)))
            self._peers[key] = self._dial(site, address)
        self._close_former(lambda site, peer: not peer.busy)
        self._peers[key].rtt_s = self.round_trip_s(site)
        return self._peers[key]

    async def drop_revoked(self, site: str) -> None:
        """A site's key was revoked: close the connections to it, with all calls in progress."""
        self._detours.pop(site, None)
        for key in [key for key in self._peers if key.partition("@")[0] == site]:
            self._peers.pop(key).close()
        self._close_former(lambda other, peer: other == site)

    def _close_former(self, which: Callable[[str, RemotePeer], bool]) -> None:
        for each in [each for each in self._former if which(*each)]:
            self._former.remove(each)
            each[1].close()

    def close(self) -> None:
        """Close the gRPC connections to all other peers."""
        self._close_former(lambda site, peer: True)
        for peer in self._peers.values():
            peer.close()


def _direct_links(
    sites: list[str],
    *,
    own: str,
    reports: Mapping[str, Mapping[str, LinkReport]],
    coordinates: Mapping[str, Coordinate | None],
    published: Mapping[str, SitePaths],
    apart: set[tuple[str, str]],
) -> tuple[tuple[Link, ...], set[tuple[str, str]]]:
    """The links between `sites`, and the pairs whose switches have no direct path. Those and `apart` are cut."""
    links = links_between(sites, own, reports, {site: at for site, at in coordinates.items() if at is not None})
    relayed = relayed_pairs(sites, published)
    if cut := {ends for pair in apart | relayed for ends in (pair, pair[::-1])}:
        links = tuple(replace(link, reachable=False) if (link.source, link.target) in cut else link for link in links)
    return links, relayed


def _with_relays(links: tuple[Link, ...], chosen: Mapping[tuple[str, str], str]) -> tuple[Link, ...]:
    """The links, each with the relay that is chosen for its pair."""
    by_ends = {ends: via for pair, via in chosen.items() for ends in (pair, pair[::-1])}
    return tuple(replace(link, via=via) if (via := by_ends.get((link.source, link.target))) else link for link in links)


def _with_borrowed_calibrations(sites: list[Site], capabilities: Mapping[str, Any]) -> list[Site]:
    if len({device.preliminary for site in sites for device in site.devices}) < 2:
        return sites
    return borrow_calibrations(sites, {site.name: cpu_makes(capabilities[site.name]["devices"]) for site in sites})
