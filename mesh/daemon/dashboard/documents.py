"""The JSON documents that the web page shows. They hold only measured values.

Names, regions and errors come from other sites. They are sent as strings, which the page only ever shows as text.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import trio
from msgspec.structs import replace

from mesh.config.values import location
from mesh.daemon.dashboard.failures import FAILURES, read_failures
from mesh.daemon.dashboard.journal import Journal, Seen
from mesh.daemon.jobs.published import Elsewhere, PublishedJob
from mesh.daemon.jobs.revisions import PublishedRevision
from mesh.daemon.network.presence import devices_of, idle_workers
from mesh.daemon.network.site_entries import as_mapping
from mesh.daemon.owner import figures
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.updates.carriers import services_of
from mesh.daemon.services.any_job import status_from_gossip
from mesh.protocol.job_states import MOVING, WAITING, JobState
from mesh.protocol.site_states import SiteState
from mesh.protocol.values import JobStatus
from topology.network.pair_report import PairReport, pair_reports

if TYPE_CHECKING:
    from mesh.daemon.network.health import Problem
    from mesh.daemon.network.view import MeshView
    from mesh.daemon.owner.registry import Registry
    from mesh.gossip import Gossip
    from topology.snapshot import Link, Site


class Documents:
    """Builds the web page's JSON documents, which describe the mesh as this peer sees it."""

    def __init__(
        self,
        *,
        gossip: Gossip,
        view: MeshView,
        registry: Registry,
        elsewhere: Elsewhere,
        state: Callable[[], str],
        cluster: str | None,
        tell: Callable[[dict[str, Any]], None],
        problems: Callable[[], Iterable[Problem]] = tuple,
        states: Callable[[], dict[str, dict[str, Any]]] = dict,
        sleeping: Callable[[], dict[str, tuple[Site, Any]]] = dict,
        lost_at: Callable[[], Mapping[str, float]] = dict,
        wall: Callable[[], float] = time.time,
    ) -> None:
        """`elsewhere()` returns the jobs of other peers. `cluster` is None for a peer without an identity. `tell` is
        called with each event. `states` and `sleeping` are those of `Presence`, and `lost_at` is that of `Peer`.
        `wall()` returns seconds since 1970.
        """
        self.journal = Journal(wall, tell)
        self._wall = wall
        self._gossip = gossip
        self._view = view
        self._registry = registry
        self._elsewhere = elsewhere
        self._state = state
        self._problems = problems
        self._states = states
        self._sleeping = sleeping
        self._lost_at = lost_at
        self._cluster = cluster

    def topics(self) -> dict[str, Callable[[], Any]]:
        """Map each topic of the web page's live feed to the function that builds its JSON document."""
        return {
            "here": self.here,
            "states": self._states,
            "problems": lambda: [problem._asdict() for problem in self._problems()],
            "sites": self.sites,
            "links": self.links,
            "jobs": self.jobs,
            "serving": self.serving,
            "requests": self.requests,
            "events": lambda: list(self.journal.events),
        }

    def here(self) -> dict[str, Any]:
        """This peer's site, state, address and cluster."""
        found = {"site": self._view.site, "state": self._state(), "address": self._gossip.address}
        return {**found, "cluster": self._cluster}

    def sites(self) -> dict[str, dict[str, Any]]:
        """Region, location and devices of every live or sleeping site, and its price with all of those in use."""
        entries = self._gossip.entries("capabilities")
        live = {site.name: (site, entries.get(site.name)) for site in self._view.recent().sites}
        return {
            site.name: {
                "region": site.region,
                "price_per_hour": site.price_per_hour + sum(each.price_per_hour for each in site.devices),
                "location": _location(as_mapping(entry).get("location")),
                "devices": devices_of(site, entry),
                "idle_workers": idle_workers(site.workers),
            }
            for site, entry in (live | self._sleeping()).values()
        }

    def links(self) -> list[dict[str, Any]]:
        """List the network links for the web page: those with a measured round-trip time, and the unreachable ones."""
        snapshot = self._view.annotated(self._view.recent())
        reports = pair_reports(snapshot)
        return [
            _link(link, reports[min(link.source, link.target), max(link.source, link.target)])
            for link in snapshot.links
            if link.measured or not link.reachable
        ]

    def jobs(self) -> list[dict[str, Any]]:
        """This peer's jobs, then the jobs that other peers publish."""
        states = self._states()
        own = [
            {
                "job": job.id,
                "model": job.model_name,
                "names": job.names,
                **_revision(job.revisions),
                "state": job.state,
                "condition": job.observed.condition(job.condition),
                "owner": job.owner,
                "epoch": job.counter,
                "user": job.rights.submitter,
                "held": job.held_bytes,
                "error": str(job.error or ""),
                "advice": figures.advice(job, states),
                "workload": job.workload,
                **({"survival": job.survival.line} if job.survival else {}),
                **job.observed.to_dict(),
                **figures.progress(job),
            }
            for job in (coordinator.job for coordinator in self._registry)
        ]
        others = self._remote_entries().items()
        return own + [_remote_job(job, owner, entry, states, self._lost_at()) for job, (owner, entry) in others]

    def _remote_entries(self) -> dict[str, tuple[str, PublishedJob]]:
        """The last jobs that failed at other peers, then their live jobs. A failure never hides a live job."""
        live, own = self._elsewhere(), {coordinator.job.id for coordinator in self._registry}
        failed = {
            job: (site, replace(entry, state=str(JobState.FAILED)))
            for job, (site, entry) in read_failures(self._gossip).items()
            if job not in live and job not in own and site != self._view.site
        }
        return {**failed, **live}

    def serving(self) -> dict[str, Any]:
        """The current serving statistics of this peer's jobs. `at` is the time of the reading, in seconds."""
        jobs = {coordinator.job.id: figures.serving(coordinator) for coordinator in self._registry}
        return {"at": round(trio.current_time(), 3), "jobs": jobs}

    def requests(self) -> dict[str, Any]:
        """The last requests of this peer's jobs, by job."""
        return {coordinator.job.id: figures.requests(coordinator, self._wall) for coordinator in self._registry}

    async def keep_journal(self) -> None:
        """Record gossip's events about sites and other peers' jobs in the journal, until cancelled."""
        with self._gossip.events() as events:
            async for event in events:
                is_asleep = event.kind == "left" and self._states().get(event.site, {}).get("state") == SiteState.ASLEEP
                self.journal.member("asleep" if is_asleep else event.kind, event.site)
                if event.kind != "updated" or event.key in ("jobs", FAILURES):
                    self.note_jobs()

    def note_jobs(self) -> None:
        """Record the changes of all known jobs in the journal."""
        seen = {job.id: _seen(job) for job in (coordinator.job for coordinator in self._registry)}
        for job, (owner, entry) in self._remote_entries().items():
            name, observed = _name(entry.names, entry.revisions, entry.model), entry.seen(owner, self._lost_at())
            seen[job] = Seen(name, entry.state, entry.epoch, entry.error, None, entry.condition, observed.shortfalls)
        self.journal.jobs(seen)
        self.journal.services(services_of(self._registry, self._elsewhere()))


def _seen(job: OwnedJob) -> Seen:
    log = job.recovery_log
    details = {str(JobState.RECOVERING): log.last_loss, MOVING: job.shown_log.cause, WAITING: job.waiting}
    detail = str(job.error or "") if job.ended else details.get(job.condition, "")
    name = _name(job.names, job.revisions, job.model_name)
    return Seen(name, job.state, job.counter, detail, log.finished, job.condition, job.observed.shortfalls)


def _name(names: Iterable[str], revisions: Iterable[PublishedRevision], model: str) -> str:
    """A job's display name: its first chosen name, or the revision that does not have its name, or else its model."""
    return next(iter(names), "") or next((each.system_fingerprint for each in revisions), model)


def _revision(revisions: Sequence[PublishedRevision]) -> dict[str, object]:
    return {"service": revisions[0].name, "revision": revisions[0].number} if revisions else {}


def _remote_job(
    job: str, owner: str, entry: PublishedJob, states: dict[str, dict[str, Any]], lost_at: Mapping[str, float]
) -> dict[str, Any]:
    status = JobStatus.from_wire(status_from_gossip(job, owner, entry, lost_at))
    return {
        **({"advice": figures.advice_for(status, states)} if entry.waiting else {}),
        **({"survival": entry.survival} if entry.survival else {}),
        "job": job,
        "model": entry.model,
        "names": list(entry.names),
        **_revision(entry.revisions),
        "state": entry.state,
        "condition": status.condition,
        "owner": owner,
        "epoch": entry.epoch,
        "user": entry.user,
        "held": {at: int(size) for at, size in entry.held.items()},
        "error": entry.error,
        "workload": entry.workload,
        **entry.seen(owner, lost_at).to_dict(),
    }


def _location(published: object) -> tuple[float, float] | None:
    """Parse a site's published location; None if it is missing or invalid."""
    try:
        return location(published)
    except ValueError:
        return None


def _link(link: Link, report: PairReport) -> dict[str, Any]:
    """Build the web page's JSON document for a link between two sites. A value that was not measured is None."""
    return {
        "from": link.source,
        "to": link.target,
        "reachable": link.reachable,
        "rtt_ms": round(link.rtt_s * 1e3, 2) if link.measured else None,
        "jitter_ms": round(link.jitter_s * 1e3, 2) if link.measured else None,
        "loss": round(link.loss, 4) if link.measured else None,
        "bandwidth": round(link.bandwidth) if link.bandwidth_measured else None,
        "transport": link.transport,
        "via": link.via,
        "path": report.kind,
        "path_rtt_ms": None if report.rtt_s is None else round(report.rtt_s * 1e3, 2),
        "why": report.why,
        "advice": report.advice,
        "age_s": None if link.age_s is None else round(link.age_s, 1),
    }
