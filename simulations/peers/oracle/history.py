"""What the oracle remembers of a run: its jobs' rings, their healthy workers that have gone, and the faults."""

from __future__ import annotations

import math
import signal
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from simulations.peers.client_log import ClientLog, OpenRequest
from simulations.peers.injector import InjectedFault, VirtualInjector
from simulations.peers.oracle.excuses import CALM_S, Footprint, is_doubtful, is_harmless
from simulations.peers.oracle.true_state import Ring, TrueState, is_loaded, rings_of, site_of
from simulations.peers.oracle.ways_back import Demand, StageCosts, WaysBack
from simulations.peers.simulated_mesh import SimulatedMesh
from simulations.peers.statuses import ShownJob, shown_jobs
from simulations.peers.user import SimulatedUser
from simulations.peers.workers.held import HeldShard, held_shards, job_of
from topology.scenario import FaultAction, MeshScenario

#: A shorter time without a token is no wait.
NOTICED_S: Final = 2.0
#: A healthy worker that was ended could have stayed for so long, unless it had been idle for `IDLE_S`.
COULD_STAY_S, IDLE_S = 30.0, 240.0
#: The oracle remembers so many rings of a job.
_MAX_RINGS: Final = 32


class EndedShard(NamedTuple):
    """A shard whose healthy worker the product has ended, or given other layers, with its site's count of starts."""

    at_s: float
    held: HeldShard
    starts: int
    #: Whether the site was drained, so that the worker had to end sooner or later.
    was_drained: bool


@dataclass
class WatchedJob:
    """What the oracle remembers of a job."""

    name: str
    #: Its latest status, and the sites that show one now.
    shown: ShownJob
    owners: list[str] = field(default_factory=list)
    costs: StageCosts | None = None
    #: Each ring that has been loaded, with the longest text that it has room for. The latest is the last.
    rings: dict[Ring, int] = field(default_factory=dict)
    #: The rings that are connected now, and when the job last had one.
    connected: list[Ring] = field(default_factory=list)
    connected_s: float = -math.inf

    @property
    def id(self) -> str:
        """The job's id."""
        return self.shown.id

    @property
    def has_served(self) -> bool:
        """Whether the job has had a ring that was connected."""
        return self.connected_s > -math.inf


class RunHistory:
    """The history of a `mesh` that runs a `scenario`. `clients` and `users` may still be added to."""

    def __init__(
        self,
        mesh: SimulatedMesh,
        scenario: MeshScenario,
        injector: VirtualInjector,
        clients: Sequence[ClientLog],
        users: Sequence[SimulatedUser],
    ) -> None:
        self.mesh = mesh
        self.scenario = scenario
        #: By id, what reports call the scenario's jobs.
        self.names: dict[str, str] = {}
        self.jobs: dict[str, WatchedJob] = {}
        #: The times of this look and of the one before.
        self.now_s = self.before_s = mesh.clock.now_s
        self.held: list[HeldShard] = []
        #: The shards whose workers had loaded nothing when they began to read them.
        self.loading: list[HeldShard] = []
        self.ended: list[EndedShard] = []
        self._injector = injector
        self._clients = clients
        self._users = users
        #: The shards that are not `loading`, each with its site's count of starts.
        self._loaded: list[tuple[HeldShard, int]] = []

    # -- a look

    def look(self) -> None:
        """Record the present state."""
        self.before_s, self.now_s = self.now_s, self.mesh.clock.now_s
        before, self.held = self.held, list(held_shards(self.mesh.floor))
        self._note_jobs()
        self._note_workers(before)

    def _note_jobs(self) -> None:
        shown = [job for site in self.mesh.sites.values() for job in shown_jobs(site)]
        for job in shown:
            self.jobs.setdefault(job.id, WatchedJob(self.names.get(job.id, f"job {job.id}"), job)).shown = job
        for watched in self.jobs.values():
            watched.owners = [job.owner for job in shown if job.id == watched.id]
            loaded = [held for held in self.held if held.job == watched.id and is_loaded(held)]
            watched.connected = rings_of([held for held in loaded if held.is_connected])
            if watched.connected:
                watched.connected_s = self.now_s
            for ring in (*rings_of(loaded), *watched.connected):
                if watched.costs is None:
                    watched.costs = StageCosts(self.scenario.snapshot, loaded[0].model)
                watched.rings.pop(ring, None)
                watched.rings[ring] = min(held.context for held in loaded if held.stage in ring)
            watched.rings = dict(list(watched.rings.items())[-_MAX_RINGS:])

    def _note_workers(self, before: Sequence[HeldShard]) -> None:
        was_loaded = {held.worker for held, _ in self._loaded}
        self.loading = [held for held in self.held if held.worker.reading_s and held.worker not in was_loaded]
        kept = {(held.worker, held.own.start, held.own.end) for held in self.held}
        gone = (
            EndedShard(
                min(self.now_s, held.worker.exited_s), held, starts, self.mesh.sites[held.worker.site].is_drained
            )
            for held, starts in self._loaded
            if (held.worker, held.own.start, held.own.end) not in kept
        )
        self.ended += filter(self._was_healthy, gone)
        self.ended = [each for each in self.ended if self._could_stay(each, before)]
        loaded = (held for held in self.held if held not in self.loading)
        self._loaded = [(held, self.mesh.sites[held.worker.site].starts) for held in loaded]

    def _was_healthy(self, ended: EndedShard) -> bool:
        """Whether a worker was in use lately, and no fault and no poison prompt can have ended it."""
        worker, since_s = ended.held.worker, self.now_s - CALM_S
        site, own = self.mesh.sites[worker.site], Footprint(frozenset([worker.site]), frozenset(worker.devices))
        faults = (each.fault for each in self.faults_since(since_s) if each.fault.action is not FaultAction.DRAIN)
        is_hit = any(own.is_touched_by(fault) and not fault.is_link for fault in faults)
        is_poisoned = worker.returncode == -signal.SIGSEGV or self.poisoned_s(ended.held.job) >= since_s
        has_idled = ended.at_s - worker.worked_s >= IDLE_S
        return site.stays and site.starts == ended.starts and not (is_hit or is_poisoned or has_idled)

    def _could_stay(self, ended: EndedShard, before: Sequence[HeldShard]) -> bool:
        """Whether a worker's end is recent, and nothing has happened since that gives a reason for it.

        Reasons are another job's or a training's need for its memory, and a blow to its job that nobody could foresee:
        a fault, a poison prompt, or a device that has failed while it was idle.
        """
        job, devices, floor = ended.held.job, set(ended.held.worker.devices), self.mesh.floor
        sizes = {held.worker: held.memory_bytes for held in before}
        grown = (held.worker for held in self.held if held.memory_bytes != sizes.get(held.worker))
        started = (worker for worker in floor.workers if worker.started_s >= ended.at_s)
        if any(job_of(worker.job) != job and not devices.isdisjoint(worker.devices) for worker in (*grown, *started)):
            return False
        sites = {ended.held.worker.site, *(held.worker.site for held in before if held.job == job)}
        later = (each.fault for each in self.faults_since(ended.at_s) if each.began_s > ended.at_s)
        is_struck = any(sites.intersection(fault.sites) for fault in later) or self.surprised_s(job) > ended.at_s
        return self.now_s - ended.at_s <= COULD_STAY_S and not is_struck

    # -- faults

    def faults_since(self, since_s: float) -> list[InjectedFault]:
        """The faults that have gone on at or after a time, without the harmless ones."""
        return [each for each in self._injector.history if each.ended_s >= since_s and not is_harmless(each.fault)]

    def doubts(self) -> list[InjectedFault]:
        """The doubtful faults that go on."""
        return [each for each in self.faults_since(self.before_s) if is_doubtful(each.fault)]

    def poisoned_s(self, job: str) -> float:
        """When a poison prompt last broke a worker of a job."""
        times_s = (at_s for name, at_s in self.mesh.floor.poisoned_s.items() if job_of(name) == job)
        return max(times_s, default=-math.inf)

    def surprised_s(self, job: str) -> float:
        """When a job last met a poison prompt, or found out that a device had failed while it was idle."""
        tried = (at_s for (name, _), at_s in self.mesh.floor.tried_broken_s.items() if job_of(name) == job)
        return max([self.poisoned_s(job), *tried])

    # -- jobs and clients

    def state(self, watched: WatchedJob) -> TrueState:
        """The true state for a job. The workers that could have stayed count as loaded."""
        own = [held for held in self.held if held.job == watched.id and is_loaded(held)]
        own += (each.held for each in self.ended if each.held.job == watched.id)
        return TrueState(
            self.mesh,
            own,
            (held for held in self.held if held.job != watched.id),
            doubtful={site for each in self.doubts() for site in each.fault.sites},
            claimed={target for _, target in self.transfers()} if self.has_rival(watched) else (),
        )

    def ways(self, watched: WatchedJob, state: TrueState) -> WaysBack:
        """The ways back of a job that has had a ring."""
        assert watched.costs is not None
        return WaysBack(state, watched.costs, watched.rings, watched.shown.constraints)

    def has_rival(self, watched: WatchedJob) -> bool:
        """Whether another job has no ring either, so that weights may travel for that job."""
        return any(other.owners and not other.connected for other in self.jobs.values() if other is not watched)

    def transfers(self) -> list[tuple[str, str]]:
        """The sources and targets of the weights that travel for rings, and not for spare copies."""
        weights = self.mesh.world.weights
        return [(flow.source, flow.target) for flow in weights.flows if not flow.is_spare] if weights else []

    def footprint(self, watched: WatchedJob, state: TrueState, client: str) -> Footprint:
        """What a job uses, with the path of a `client` at a site."""
        devices = {key for held in self.held if held.job == watched.id for key in held.worker.devices}
        transfers = () if watched.connected else self.transfers()
        devices |= {key for key in state.free_bytes for _, target in transfers if site_of(key) == target}
        sites = [client, *state.entries(client), *(source for source, _ in transfers)]
        # Any site may be taking over from an owner that is gone.
        owners = [site for site in watched.owners if site in state.sites and state.route(client, site)]
        return Footprint.of(state, [*sites, *(owners or state.sites)], devices)

    def clients_of(self, watched: WatchedJob) -> list[ClientLog]:
        """The clients of a job's loads."""
        return [client for client in self._clients if client.job == watched.id]

    def demand(self, watched: WatchedJob, client: ClientLog) -> Demand:
        """What a client waits for, behind the open requests of the job's other clients and users."""
        others = [request for other in self.clients_of(watched) if other is not client for request in other.open]
        answers = (each for user in self._users if user.wanted == watched.id for each in user.answers)
        others += (
            OpenRequest(each.began_s, len(each.prompt), each.asked, len(each.tokens))
            for each in answers
            if each.ended_s is None
        )
        return Demand(
            client.site,
            texts=[request.prompt_tokens + request.tokens for request in (*client.open, *others)],
            queued_tokens=sum(request.answer_tokens - request.tokens for request in others),
            context=max((request.prompt_tokens + request.answer_tokens for request in client.open), default=0),
        )
