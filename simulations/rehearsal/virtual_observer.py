"""Records what simulated peers notice and do. It only reads them, so it does not change a run."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from functools import partial
from typing import Final

from mesh.app.control_plane import ControlPlane
from mesh.daemon.jobs.revisions import Standing
from mesh.daemon.network.view import MeshView
from mesh.daemon.owner.coordinator import Coordinator
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.registry import Registry
from mesh.daemon.owner.succession.claims import own_claim
from mesh.gossip import Gossip
from mesh.protocol.job_states import ENDED, JobState
from mesh.weights.transfer.fetching import HUB
from simulations.peers.simulated_mesh import SimulatedMesh
from simulations.rehearsal.observations import OWNERLESS, Observations, ObservedJob, ObservedMember, ObservedTransfer
from simulations.rehearsal.words import placement, serving
from topology.plan import Plan, Replica
from topology.scenario import ScenarioJob

#: The state of a member after each kind of gossip's events.
_STATES: Final = {
    "suspect": "suspect",
    "dead": "dead",
    "left": "left",
    **dict.fromkeys(("joined", "refuted", "restarted"), "alive"),
}


class VirtualObserver:
    """The observer of a simulated `mesh`. Create it before any peer starts."""

    def __init__(self, mesh: SimulatedMesh) -> None:
        self.seen = Observations()
        #: The scenario's jobs by their ids.
        self.jobs: dict[str, ScenarioJob] = {}
        #: Those that are updated by the names of their services, and the revision of each that serves.
        self.services: dict[str, ScenarioJob] = {}
        self._revisions: dict[str, int] = defaultdict(lambda: 1)
        self._mesh = mesh
        self._began_s = math.inf
        self._sent_bytes: Counter[tuple[str, str, bool]] = Counter()
        #: By job id: the job at each site that has owned it, with that site's registry.
        self._copies: dict[str, dict[str, tuple[Registry, Coordinator]]] = defaultdict(dict)
        #: The latest record by a job's name and its rival owner, which is empty for the owner with the best claim.
        self._latest: dict[tuple[str, str], ObservedJob] = {}
        self._views: dict[str, MeshView] = {}
        mesh.world.observers = [self._watch]

    @property
    def now_s(self) -> float:
        """The time on the scenario's timeline; minus infinity before it begins."""
        return self._mesh.clock.now_s - self._began_s

    def begin(self) -> None:
        """Begin the timeline now."""
        self._began_s = self._mesh.clock.now_s
        self.look()
        self.seen.transfers.clear()  # they were the first load

    def skip(self, seconds: float) -> None:
        """Move the timeline ahead, while no time passes for the peers."""
        self.seen.skipped.append((self.now_s, self.now_s + seconds))
        self._began_s -= seconds

    def look(self) -> None:
        """Record what no event tells: the weights that have travelled, and small changes of jobs."""
        weights = self._mesh.world.weights
        sent_bytes = weights.sent_bytes if weights else self._sent_bytes
        for (source, target, is_spare), size_bytes in (sent_bytes - self._sent_bytes).items():
            sender = "" if source == HUB else source
            self.seen.transfers.append(ObservedTransfer(self.now_s, sender, target, size_bytes, is_spare))
        self._sent_bytes = sent_bytes.copy()
        for name, site in self._mesh.sites.items():
            if site.registry is not None:
                self._note_jobs(name, site.registry)
        for job_id, job in self.jobs.items():
            last = self._latest.get((job.name, ""))
            if last is not None and last.state not in ENDED and not self._owners(job_id):
                self._note(ObservedJob(self.now_s, job.name, last.owner, OWNERLESS, "", last.plan))

    async def _watch(self, name: str, control: ControlPlane, gossip: Gossip) -> None:
        self._views[name] = control.view
        control.on_jobs = partial(self._note_jobs, name, control.registry)
        with gossip.events("") as events:  # no entry has this key, so only changes of membership come
            async for event in events:
                if event.kind in _STATES and self.now_s >= 0:
                    self.seen.members.append(ObservedMember(self.now_s, name, event.site, _STATES[event.kind]))

    def _note_jobs(self, name: str, registry: Registry) -> None:
        if self.now_s >= 0 and self._mesh.sites[name].runs:
            for coordinator in registry:
                self._note_revision(coordinator.job)
                if isinstance(coordinator, Coordinator) and coordinator.job.id in self.jobs:
                    self._copies[coordinator.job.id][name] = registry, coordinator
                    self._note_owners(coordinator.job.id)

    def _note_revision(self, job: OwnedJob) -> None:
        """Let a job stand for one of the scenario's once it serves a later revision."""
        for revision in job.revisions:
            is_later = revision.standing is Standing.CURRENT and revision.number > self._revisions[revision.name]
            if is_later and (updated := self.services.get(revision.name)) is not None:
                self._revisions[revision.name] = revision.number
                self.jobs = {job_id: each for job_id, each in self.jobs.items() if each is not updated}
                self.jobs[job.id] = updated

    def id_of(self, name: str) -> str:
        """The id of the job that stands for the scenario's job of this name."""
        return next(job_id for job_id, job in self.jobs.items() if job.name == name)

    @property
    def is_updating(self) -> bool:
        """Whether a service has a job that is on trial, follows an update, or finishes its answers."""
        sites = self._mesh.sites.values() if self.services else ()
        jobs = (each.job for site in sites for each in site.registry or () if not each.job.ended)
        return any(job.is_on_trial or job.is_replaced or any(each.pending for each in job.revisions) for job in jobs)

    def _owners(self, job_id: str) -> list[Coordinator]:
        """Both sides of an outage may own a job. The better claim comes first, because it wins when they meet."""
        owners = (each for registry, each in self._copies[job_id].values() if self._owns(registry, each.job))
        return sorted(owners, key=lambda each: own_claim(each.job), reverse=True)

    def _owns(self, registry: Registry, job: OwnedJob) -> bool:
        site = self._mesh.sites[job.owner]
        is_awake = site.registry is registry and site.process is not None and not site.process.stopped
        return is_awake and not job.ownership.yielded and job.state != JobState.CANCELLED

    def _note_owners(self, job_id: str) -> None:
        for rank, coordinator in enumerate(self._owners(job_id)):
            if not (rank and coordinator.job.ownership.dormant):  # a restarted peer first asks who owns the job
                self._note(self._observed(coordinator), is_rival=rank > 0)

    def _note(self, record: ObservedJob, *, is_rival: bool = False) -> None:
        key = record.job, record.owner if is_rival else ""
        if not is_rival:
            self._latest.pop((record.job, record.owner), None)
        if key not in self._latest or _essence(record) != _essence(self._latest[key]):
            self._latest[key] = record
            (self.seen.rivals if is_rival else self.seen.jobs).append(record)

    def _observed(self, coordinator: Coordinator) -> ObservedJob:
        job = coordinator.job
        ready = [ring for ring in job.rings if ring.is_ready and ring is not job.lead]
        steps = () if job.is_ready else job.progress.steps
        return ObservedJob(
            at_s=self.now_s,
            job=self.jobs[job.id].name,
            owner=job.owner,
            state=job.condition,
            detail=job.waiting or str(job.error or "") or ("" if job.is_ready else job.shown_log.cause),
            plan=_without_mirrors(job),
            ready_replicas=tuple(Replica.of(ring.plan, 1 / (1 + len(ready))) for ring in ready if ring.plan),
            ready_standbys=tuple(sorted(job.lead.standbys.ready)),
            fetching_at=tuple(each.site for each in steps if each.step == "receiving"),
            loading_at=tuple(each.site for each in steps if each.step == "loading"),
            relays=self._relays(coordinator),
        )

    def _relays(self, coordinator: Coordinator) -> tuple[str, ...]:
        # `MeshView.via` would refresh the view, and so change the run.
        view, job = self._views[coordinator.job.owner], coordinator.job
        of_calls = (view._via(job.owner, site) for ring in job.rings for site in ring.sites if site in view._detours)
        of_channels = (path.via for runner in coordinator.rings for path in runner._detours.paths)
        return tuple(sorted({*of_calls, *of_channels} - {""}))


def _without_mirrors(job: OwnedJob) -> Plan | None:
    plan = job.shown_plan
    return plan and job.lead.standbys.without_mirrors(plan)


def _essence(job: ObservedJob) -> tuple[object, ...]:
    """What makes a record news. A plan's predictions do not, and neither does the time that a job has waited."""
    rings = job.plan and (placement(job.plan), serving(job))
    return job.owner, job.state, job.detail.partition(";")[0], rings, job.fetching_at, job.loading_at
