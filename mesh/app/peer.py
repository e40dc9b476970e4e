"""A running peer as HTTP, gRPC and `mesh up` use it: its status, what it publishes, and how it leaves."""

from __future__ import annotations

import logging
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import asdict, replace
from itertools import count, repeat
from typing import Any

import trio

from mesh.common import codec
from mesh.config import PeerConfig
from mesh.daemon.accounting.accountant import Accountant
from mesh.daemon.accounting.totals import ModelTotals
from mesh.daemon.host.service import PeerService
from mesh.daemon.host.weights.weights import SiteWeights
from mesh.daemon.host.worker_cache import IDLE_S
from mesh.daemon.http.monitoring.metrics import DeviceMemory
from mesh.daemon.jobs.ids import mark
from mesh.daemon.jobs.inventory import MAX_GOSSIPED, worker_rows
from mesh.daemon.jobs.published import PublishedJob
from mesh.daemon.network.health import Observations, Problem, problems
from mesh.daemon.network.loads import LOAD, VERSION
from mesh.daemon.network.nat.paths import PATHS, read_paths
from mesh.daemon.network.presence import Presence
from mesh.daemon.network.view import MeshView
from mesh.daemon.owner import figures
from mesh.daemon.owner.idle import is_pinned
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.registry import Registry
from mesh.daemon.owner.requests.counters import RequestTotals
from mesh.daemon.owner.succession.claims import (
    FINISHED,
    ORPHANS,
    SUCCEEDED_S,
    WITHDRAWN,
    Orphans,
    Proves,
    between_owners,
    by_id,
    orphan_rows,
    orphans_of,
    owned,
    withdrawn,
)
from mesh.daemon.power.sleep import Departure
from mesh.daemon.trust.cluster import Cluster
from mesh.daemon.trust.guard import Guard
from mesh.gossip import Gossip
from mesh.gossip.protocol.sealing import REFUSALS
from mesh.protocol.job_states import ASLEEP
from mesh.protocol.observed import Observed
from mesh.protocol.site_states import SiteState
from mesh.protocol.survival import Survival
from mesh.version import RELEASE_KEY, THIS_RELEASE, Release
from topology.weights.rules import shares_spares
from topology.workers import Worker

logger = logging.getLogger(__name__)

#: A leaving peer lets its own requests finish, and the owners of its workers move away, for up to this long each.
GRACE_S = 10.0
#: The timeout for announcing that the peer leaves: a few datagrams to a few peers.
LEAVE_S = 1.0
#: The published list of jobs must fit into one gossip entry (32 KiB): the newest jobs, with shortened names of models.
MAX_JOBS_ENTRY_BYTES, MAX_MODEL_CHARACTERS = 30_000, 64
MAX_WAITING_CHARACTERS = 200
#: How long jobs have to move away from a site that pauses, and from one that gives way, which takes a second to notice.
PAUSE_S, GIVE_WAY_S = 3.0, 2.0


class Peer:
    """A running peer: publishes its load and jobs, and answers the status queries of HTTP and gRPC."""

    def __init__(
        self,
        *,
        config: PeerConfig,
        gossip: Gossip,
        registry: Registry,
        view: MeshView,
        service: PeerService,
        cluster: Cluster | None = None,
        guard: Guard | None = None,
        weights: SiteWeights | None = None,
        proves: Proves = by_id,
        store_pause: Callable[[bool], Awaitable[None]] | None = None,
        wall: Callable[[], float] = time.time,
    ) -> None:
        """Create the peer.

        `proves` checks that a site really owns a job that it publishes in gossip. `store_pause` writes to disk whether
        the site is paused.
        """
        self._proves = proves
        self._store_pause = store_pause
        self._wall = wall
        self._weights = weights
        self._cluster = cluster
        self._guard = guard
        self._config = config
        self._on_battery = False
        self._gossip = gossip
        self._registry = registry
        self.accountant = Accountant(config.site, self._model_of)
        self._view = view
        self._service = service
        self._state = "serving"
        self._orphans: list[list[Any]] = []
        self._load: dict[str, Any] = {}
        self._load_versions = zip(repeat(wall()), count(), strict=False)
        self.presence = Presence(gossip, wall, self.revoked_others)
        #: `HOST:PORT` of gossip and control in the site's own network. It stays if the site turns out outbound-only.
        self.local_address = str(gossip.address)
        self._drained = False
        #: The two causes of a pause: `mesh pause`, and a reason that the terms of lending give.
        self._is_paused, self._paused_for = False, ""
        #: Called when the last requests have ended, just before the peer announces that it leaves.
        self.on_leave: Callable[[], None] = lambda: None
        #: Waits until the site has no unfinished task, and until its peer is to leave for a sleep or after a notice.
        self.tasks_idle: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
        self.departure: Callable[[], Awaitable[Departure]]
        #: False while the machines of this site are about to go: jobs then move to other sites.
        self.staying = True
        #: Why each address to join through does not answer, while this peer is alone.
        self.unanswered: dict[str, str] = {}
        #: Returns the two addresses of each site that runs twice.
        self.namesakes: Callable[[], Mapping[str, tuple[str, str]]] = dict
        #: Returns why each host name does not resolve any more.
        self.unresolved: Callable[[], Mapping[str, str]] = dict
        #: The base URL of the HTTP port; empty if there is none.
        self.http = ""
        #: Returns the jobs that ended here before the last restart, whose end other sites still have to learn.
        self.tombstones: Callable[[], Iterable[OwnedJob]] = tuple

    @property
    def site(self) -> str:
        """The site's name."""
        return self._config.site

    @property
    def model_stores(self) -> tuple[str, ...]:
        """See `PeerConfig.model_stores`."""
        return self._config.model_stores

    @property
    def address(self) -> str:
        """The `HOST:PORT` at which this peer receives gossip and gRPC calls."""
        return str(self._gossip.address)

    def revoked_others(self) -> list[str]:
        """The other sites that are shut out."""
        revoked = [] if self._cluster is None else self._cluster.describe()["revoked"]
        return [site for site in revoked if site != self.site]

    def forget(self, site: str) -> bool:
        """Drop a lost site from the members, and return whether there was one."""
        return self._gossip.forget(site)

    def drop_prefixes(self) -> None:
        """See `PeerService.drop_prefixes`."""
        self._service.drop_prefixes()

    def drain(self, drained: bool) -> None:
        """Start or end a drain, and publish it. A drained site takes no new shards, and jobs move away from it."""
        if drained != self._drained:
            logger.info("drained: jobs move to other sites" if drained else "no longer drained")
        self._drained = drained
        self.publish_load()

    async def pause(self, paused: bool) -> None:
        """Start or end a pause: a drain that ends the workers which have not moved within `PAUSE_S`."""
        if self._store_pause is not None:
            await self._store_pause(paused)
        self._is_paused = paused
        await self._apply_pause(PAUSE_S)

    async def restore_pause(self) -> None:
        """Continue a pause that was stored before this peer started."""
        self._is_paused = True
        await self._apply_pause(PAUSE_S)

    async def give_way(self, reason: str) -> None:
        """Pause for a reason of the terms of lending, or with "" end that. It is independent of `pause`."""
        self._paused_for = reason
        await self._apply_pause(GIVE_WAY_S)

    def pause_status(self) -> dict[str, Any]:
        """The status fields `paused`, and `paused_for`, which is empty unless the terms of lending alone cause it."""
        return {"paused": self._service.is_paused, "paused_for": "" if self._is_paused else self._paused_for}

    async def _apply_pause(self, move_s: float) -> None:
        self._service.is_paused = paused = self._is_paused or bool(self._paused_for)
        logger.info("%s", f"paused: {self._paused_for or 'the devices are not lent'}" if paused else "resumed")
        self.publish_load()
        with trio.move_on_after(move_s + GRACE_S, shield=True):  # the pause holds even if its caller has gone
            with trio.move_on_after(move_s if paused else 0):
                await self._service.load.idle()
            if self._service.is_paused:
                await self._service.vacate()

    @property
    def _is_drained(self) -> bool:
        return self._drained or self._service.is_paused

    async def depart(self, departure: Departure) -> None:
        """Leave for a sleep or after a notice. Work has the departure's time to end or move, tasks included."""
        self._state = "leaving"
        self.drain(True)
        with trio.move_on_after(max(departure.move_s, 0.0 if departure.is_preempted else GRACE_S)):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._registry.close, GRACE_S)
                with trio.move_on_after(departure.move_s):
                    await self._service.load.idle()
                    await self.tasks_idle()
        await self._announce_leave()

    async def leave(self) -> None:
        """Finish the peer's own requests, let other owners move their jobs away, and announce that the peer leaves."""
        self._state = "leaving"
        logger.info("leaving")
        self.drain(True)
        with trio.move_on_after(self._config.move_s):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._registry.close, GRACE_S)
                await self._service.load.idle()
        await self._announce_leave()

    async def _announce_leave(self) -> None:
        self.on_leave()
        await self._gossip.leave(LEAVE_S)
        with trio.move_on_after(GRACE_S):
            await self._service.drain()

    @property
    def _shares_spares(self) -> bool:
        prices = self._config.price_per_hour, *(each.device.price_per_hour for each in self._service.load.devices)
        return shares_spares(
            self._config.spare_weights,
            is_priced=any(prices),
            is_drained=self._is_drained or not self.staying,
            on_battery=self._on_battery,
            probes=self._config.probes,
        )

    @property
    def on_battery(self) -> bool:
        """Whether the machine ran on its battery at the last look."""
        return self._on_battery

    def note_battery(self, on_battery: bool) -> None:
        """Record whether the machine runs on its battery, and publish what follows from that."""
        if on_battery != self._on_battery:
            self._on_battery = on_battery
            self.publish_load()

    def publish_load(self) -> None:
        """Publish the site's workers, the memory available to a new job, how much of that is lent to running jobs as
        spare memory, and which devices are busy, or slower than calibrated.
        """
        self._service.cache.is_open = self.staying and not self._is_drained
        spare = self._service.load.spare.by_device()
        load: dict[str, Any] = {
            "free": {name: size + spare.get(name, 0) for name, size in self._service.load.free_bytes().items()},
            "lent": self._service.load.spare.lent_bytes(),
            "slowdown": dict(self._service.load.activity.slowdowns),
            "busy": sorted(self._service.load.activity.busy),
            "terms": self._service.load.jobs.terms(),
            "workers": worker_rows(self._service.inventory()),
        }
        load |= {"spares": True} if self._shares_spares else {}
        load |= {} if self.staying and not self._is_drained else {"drained": True}
        if self._drained and self.staying and self._state == "serving" and not self._service.is_paused:
            load["stays"] = True  # its jobs may take their time to move
        if self._is_paused or self._paused_for:  # which term it is would tell others what its owner is doing
            load["paused"] = "owner" if self._is_paused else "terms"
        if load == self._load:
            return
        self._load, load = load, load | {VERSION: next(self._load_versions)}
        self._service.load.report(codec.encode(load))
        load["workers"] = load["workers"][:MAX_GOSSIPED]
        try:
            self._gossip.publish(LOAD, load)
        except ValueError:  # with hundreds of devices the site's entries may be too large together
            self.publish_jobs(0)
            self._gossip.publish(LOAD, load)
            self.publish_jobs()

    def publish_jobs(self, max_bytes: int = MAX_JOBS_ENTRY_BYTES) -> None:
        """Publish the jobs that this peer owns or is handing over, then the jobs that have ended for good.

        Jobs that do not fit into `max_bytes`, or beside the site's other entries, are left out.
        """
        published: dict[str, Any] = {}
        free_bytes = max_bytes
        own = (coordinator.job for coordinator in reversed(list(self._registry)))
        jobs = [*self._registry.handed_over, *self.tombstones(), *own]
        for job in sorted((job for job in jobs if job.withdrawn or not job.ended), key=lambda job: job.withdrawn):
            entry = _entry(job, None if job.held else round(self._wall() - trio.current_time() + job.used_at_s, 2))
            size = len(codec.encode({job.id: entry}))
            if size > free_bytes - max_bytes // 2:  # details must crowd no job out
                entry = _brief(entry)
                size = len(codec.encode({job.id: entry}))
            if size <= free_bytes:  # a later, smaller entry may still fit
                free_bytes -= size
                published[job.id] = entry
        if self._orphans and (size := len(codec.encode({ORPHANS: self._orphans}))) <= free_bytes:
            free_bytes -= size
            published[ORPHANS] = self._orphans
        try:
            self._gossip.publish("jobs", published)
        except ValueError:
            if not published:
                raise
            self.publish_jobs((max_bytes - free_bytes) * 3 // 4)

    def publish_orphans(self, orphans: Orphans) -> None:
        """Publish the jobs that this peer may soon take over, beside its own."""
        self._orphans = orphan_rows(orphans)
        self.publish_jobs()

    def elsewhere(self) -> dict[str, tuple[str, PublishedJob]]:
        """The jobs of other peers, by id: the owner and its description of the job.

        A job whose owner is lost, or that this peer has handed over, is listed under its former owner until a successor
        publishes it. So is a job of this peer that it has lost in a restart, and that a successor still has.
        """
        published = self._gossip.lost_entries("jobs", SUCCEEDED_S)
        live = self._gossip.entries("jobs")
        handed_over = {job.id: _entry(job) for job in self._registry.handed_over}
        if former := orphans_of(self.site, live) | handed_over:
            published[self.site] = former
        left = between_owners(published, self._proves, self._view.alive) if published else {}
        known, ended = left | owned(live, self._proves, self._responds), self.withdrawn() if left else ()
        return {job: known[job] for job in known if job not in self._registry and job not in ended}

    def may_go_on(self, job: str, owner: str) -> bool:
        """Whether a job may need its workers here again: a site claims it, or one that had it is out of reach.

        `owner` is the last one that has called this site. To a revoked site all others look lost, but none returns.
        """
        if (self._cluster is not None and self._cluster.is_shut_out) or job in self.withdrawn():
            return False
        claims = {**self._gossip.lost_entries("jobs", IDLE_S), **self._gossip.entries("jobs")}
        return not self._view.alive(owner) or job in owned(claims, self._proves, lambda site: True)

    def all_jobs(self) -> list[tuple[str, PublishedJob]]:
        """Every job of the mesh that has not ended, with its gossip entry."""
        own = [(each.job.id, _published(each.job)) for each in self._registry if not each.job.ended]
        return own + [(job, entry) for job, (_, entry) in self.claimed().items()]

    def knows_jobs(self) -> bool:
        """Whether any site has a job that has not ended."""
        return any(not each.job.ended for each in self._registry) or bool(self.elsewhere())

    def claimed(self) -> dict[str, tuple[str, PublishedJob]]:
        """The jobs that other peers publish as their own, by id: each with its owner and its gossip entry.

        Includes jobs that were taken over from this peer. See `claims.owned`.
        """
        return owned(self._gossip.entries("jobs"), self._proves, self._responds)

    def withdrawn(self) -> dict[str, str]:
        """The jobs that other peers publish as ended for good: `WITHDRAWN` or `FINISHED` by job id.

        See `claims.withdrawn`.
        """
        return withdrawn(self._gossip.entries("jobs"), self._proves, self._responds)

    def _responds(self, site: str) -> bool:
        return site != self.site and self._view.alive(site)

    def status(self, administrator: bool = True) -> dict[str, Any]:
        """Build the JSON document that `mesh status` shows. Model paths are included only for an `administrator`."""
        rtts = self.rtts_s()
        regions = {site.name: site.region for site in self._view.recent().sites}
        free, slowdowns = self._service.load.free_bytes(), self._service.load.activity.slowdowns
        return {
            **({} if self._cluster is None else {"identity": self._cluster.describe()}),
            "site": self.site,
            "address": self.address,
            "http": self.http,
            "region": self._config.region,
            "state": "drained" if self._is_drained and self._state == "serving" else self._state,
            **self.pause_status(),
            "sites": self.presence.rows(self._view),
            "absent": [
                {"site": each.site, "address": each.address}
                for each in self._gossip.known()
                if each.state == "dead" and self._gossip.member(each.site) is None
            ],
            "unanswered": [{"address": address, "reason": why} for address, why in self.unanswered.items()],
            "problems": [problem._asdict() for problem in self.problems()],
            "members": [
                {
                    "site": member.site,
                    "address": member.address,
                    **self._client_address_of(member.site),
                    "region": regions.get(member.site),
                    "state": str(member.state),
                    "incarnation": member.incarnation,
                    "rtt_ms": rtts[member.site] * 1e3 if member.site in rtts else None,
                    **self._release_of(member.site),
                    **({} if self._cluster is None else self._cluster.describe_member(member.site)),
                }
                for member in self._gossip.members()
            ],
            "incompatible": [
                *({"site": site, "reason": why} for site, why in self._view.incompatible().items()),
                *({"address": address, "reason": why} for address, why in self._gossip.incompatible().items()),
            ],
            "devices": [
                {
                    **asdict(local.device),
                    "notices": [list(notice) for notice in local.notices],
                    "free_bytes": free[local.device.name],
                    "slowdown": slowdowns.get(local.device.name, 1.0),
                }
                for local in self._service.load.devices
            ],
            "models": [] if self._weights is None else self._weights.local.describe(private=administrator),
            "holdings": [] if self._weights is None else self._weights.local.holdings(private=administrator),
            "jobs": [
                {
                    "job": c.job.id,
                    "model": c.job.model_name,
                    "state": str(c.job.state),
                    "condition": c.job.observed.condition(c.job.condition),
                    **figures.of_model(c),
                    "owner": self.site,
                    "epoch": c.job.counter,
                    "tokens": c.requests.tokens_total,
                    "running": c.requests.running,
                    "waiting": c.requests.waiting,
                    **({"code_rms": c.requests.code_rms} if c.requests.code_rms else {}),
                }
                for c in self._registry
            ],
        }

    def problems(self) -> list[Problem]:
        """What is wrong with the mesh, as this peer sees it."""
        paths = {site: read_paths(entry) for site, entry in self._gossip.entries(PATHS).items()}
        lost_at = self.lost_at()
        seen = Observations(
            site=self.site,
            known=self._gossip.known(),
            unanswered=self.unanswered,
            namesakes=self.namesakes(),
            incompatible=self._view.incompatible(),
            power=self.presence.power(),
            pathless=self._view.pathless(),
            unresolved=self.unresolved(),
            black_holes={site: each.black_holes for site, each in paths.items() if each is not None},
            jobs=self.observed() | {job: entry.seen(at, lost_at) for job, (at, entry) in self.elsewhere().items()},
        )
        if (cluster := self._cluster) is not None:
            about, live = cluster.describe(), (each.site for each in seen.known if each.state == "alive")
            days = {site: cluster.describe_member(site)["certificate_days"] for site in live}
            seen = replace(
                seen,
                issuer=about["issuer"],
                revoked=[self.site] if cluster.identity.revoked else about["revoked"],
                clocks_off_s=about["clocks_off_s"],
                certificate_days={site: left for site, left in days.items() if left is not None},
            )
        return problems(seen)

    def _client_address_of(self, site: str) -> dict[str, str]:
        """The status field `client_address` of a member that clients cannot call at its `address`; else empty."""
        is_own = site == self.site and self.address != self.local_address
        return {"client_address": self._view.client_address(site)} if is_own or self._view.switch_to(site) else {}

    def _release_of(self, site: str) -> dict[str, Any]:
        """A member's software `version` and `protocols`; None until its gossip entry has arrived."""
        release = THIS_RELEASE if site == self.site else Release.read(self._gossip.entry(site, RELEASE_KEY))
        return dict.fromkeys(THIS_RELEASE.to_dict()) if release is None else release.to_dict()

    def state(self) -> str:
        """The peer's lifecycle state: `serving` or `leaving`."""
        return self._state

    def members(self) -> Mapping[str, str]:
        """The membership state of each site. One that is away because it sleeps or wakes is `asleep`."""
        states = {member.site: str(member.state) for member in self._gossip.members()}
        away = (site for site, power in self.presence.power().items() if power["is_asleep"] or power["is_waking"])
        return states | {site: str(SiteState.ASLEEP) for site in away if states.get(site) != "alive"}

    def jobs(self) -> Mapping[str, str]:
        """The state of each job that this peer owns, by job id. One that sleeps or wakes its sites is `asleep`."""
        jobs = (coordinator.job for coordinator in self._registry)
        return {job.id: ASLEEP if job.wakes is not None and not job.ended else str(job.state) for job in jobs}

    def lost_at(self) -> Mapping[str, float]:
        """When each site that is offline was lost, in Unix time."""
        return self.presence.offline_since

    def observed(self) -> dict[str, Observed]:
        """The rings and standbys of each job that this peer owns, and what it lacks."""
        return {each.job.id: each.job.observed for each in self._registry}

    def workers(self) -> Iterable[Worker]:
        """The workers of this site."""
        return self._service.inventory()

    def survivals(self) -> Mapping[str, Survival]:
        """What the loss of a site would cost, for each of this peer's jobs that knows."""
        jobs = (coordinator.job for coordinator in self._registry)
        return {job.id: job.survival for job in jobs if job.survival and not job.ended}

    def code_errors(self) -> Mapping[str, float]:
        """The RMS error of activation quantisation, for each of this peer's jobs that uses it."""
        return {
            coordinator.job.id: coordinator.requests.code_rms
            for coordinator in self._registry
            if coordinator.requests.code_rms
        }

    def rtts_s(self) -> Mapping[str, float]:
        """The minimum measured round-trip time to each site, in seconds."""
        return {site: rtt.min_s for site, rtt in self._gossip.rtts().items()}

    def devices(self) -> Mapping[str, DeviceMemory]:
        """The total and free memory of each device."""
        free = self._service.load.free_bytes()
        return {
            local.device.name: DeviceMemory(local.device.memory_bytes, free[local.device.name])
            for local in self._service.load.devices
        }

    def tokens_total(self) -> int:
        """The number of tokens that all jobs of this peer have generated."""
        return self._registry.metrics.tokens_total

    def recoveries_total(self) -> int:
        """The number of failure recoveries, summed over this peer's jobs."""
        return self._registry.metrics.recoveries_total

    def recovery_step_s(self) -> Mapping[str, float]:
        """The seconds that this peer's jobs have spent recovering from failures, by recovery step."""
        return self._registry.metrics.recovery_step_s

    def request_recoveries(self) -> Mapping[int, int]:
        """A histogram of the finished requests of this peer's jobs, by how many recoveries each went through."""
        return self._registry.metrics.request_recoveries

    def served(self) -> Mapping[str, RequestTotals]:
        """The load of this peer's jobs, by model."""
        return self._registry.metrics.served

    def accounted(self) -> Mapping[str, ModelTotals]:
        """The totals of the requests that have entered at this peer, by model."""
        return self.accountant.totals

    def _model_of(self, job: str) -> str:
        if job in self._registry:
            return self._registry.get(job).job.label
        _, entry = self.elsewhere().get(job, ("", PublishedJob()))
        return entry.revisions[0].name if entry.revisions else entry.model

    def gossip_refused_total(self) -> Mapping[str, int]:
        """Counts of the gossip input that was rejected, by kind."""
        counters = self._gossip.counters()
        return {kind: counters[kind] for kind in REFUSALS}

    def certificate_expiry_s(self) -> float | None:
        """When the site's certificate expires, in Unix time; None without an identity."""
        return None if self._cluster is None else self._cluster.identity.certificate.not_after_s

    def calls_refused_total(self) -> Mapping[str, int]:
        """The number of incoming calls that this peer refused, by error code."""
        return {} if self._guard is None else dict(self._guard.refused)


def _shortened(model: str) -> str:
    """Shorten a long model name to its end, which is the most informative part of a path."""
    return model if len(model) <= MAX_MODEL_CHARACTERS else "..." + model[3 - MAX_MODEL_CHARACTERS :]


def _entry(job: OwnedJob, used_s: float | None = None) -> dict[str, Any]:
    """Build a job's record for the gossip entry "jobs". `used_s` is the Unix time of its last request."""
    if job.withdrawn:
        state = FINISHED if job.state == FINISHED else WITHDRAWN
        return PublishedJob(state=state, appointments=job.ownership.appointments).to_entry()
    return _published(job, used_s).to_entry(always=("model", "epoch", "priority", "user", "held"))


def _brief(entry: Mapping[str, Any]) -> dict[str, Any]:
    """A job's record without its fallbacks, rings and standbys. It still says what the job lacks."""
    brief = {key: value for key, value in entry.items() if key not in ("fallbacks", "observed")}
    shortfalls = entry.get("observed", {}).get("shortfalls")
    return brief | ({"observed": {"shortfalls": shortfalls[:1]}} if shortfalls else {})


def _published(job: OwnedJob, used_s: float | None = None) -> PublishedJob:
    title = job.ownership
    return PublishedJob(
        model=_shortened(job.model_name),
        fingerprint=job.fingerprint.sampled,
        billions=job.billions,
        outdated=job.is_outdated,
        requested=job.loads_on_request,
        draft=_shortened(job.draft_name),
        adapters=tuple(map(_shortened, job.adapter_names)),
        hub_files=job.hub_files,
        state=str(job.state),
        condition="" if job.condition == job.state else job.condition,
        epoch=0 if title.is_weak else job.counter,
        dormant=job.counter if title.is_weak else None,
        provisional=title.provisional and not title.dormant,
        priority=job.priority,
        user=job.rights.submitter,
        granted=job.rights.published if job.rights.granted else None,
        held=job.held_bytes,
        scaled={ring: plan.needed_bytes for ring, plan in job.scaled_plans.items()},
        idle=tuple(job.idle),
        used=used_s,
        pinned=is_pinned(job),
        successors=job.successors.sites,
        appointments=title.appointments,
        names=tuple(job.names),
        revisions=tuple(each.published for each in job.revisions),
        asked=tuple(mark(job.owner, request) for request in job.idempotency_keys),
        workload=job.workload,
        listed=job.listed,
        confined=job.confines_prompts,
        protected=job.is_protected,
        waiting=job.waiting[:MAX_WAITING_CHARACTERS] if job.lacking or (title.dormant and job.wakes is None) else "",
        waking="" if job.wakes is None else job.waiting[:MAX_WAITING_CHARACTERS],
        wakes=job.wakes or (),
        fallbacks=tuple((each.lost, each.needed_bytes, each.is_for_goal) for each in job.fallback_memory),
        survival=job.survival.line[:MAX_WAITING_CHARACTERS] if job.survival else "",
        observed=job.observed,
        addresses=() if job.ended else job.addresses,
        addresses_version=job.addresses_version,
    )
