"""What the oracle remembers of a run: its jobs as they served, their healthy workers, and the faults."""

from __future__ import annotations

import math
import signal
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from mesh.daemon.host.leases import LEASE_S, PARKED_S
from mesh.daemon.host.retired import RETIRED_S
from mesh.daemon.owner.coordinator import Coordinator
from mesh.daemon.owner.job import OwnedJob
from mesh.protocol.assignment import Assignment
from mesh.protocol.survival import Survival
from simulations.peers.client_log import ClientLog
from simulations.peers.injector import InjectedFault, VirtualInjector
from simulations.peers.oracle.true_state import assignments
from simulations.peers.oracle.ways_back import Ring, WayBack
from simulations.peers.simulated_mesh import SimulatedMesh
from simulations.peers.workers.process import SimulatedWorker
from topology.model import ModelSpec
from topology.scenario import FaultAction, MeshScenario
from topology.survival.losses import site_of

#: A load counts as the reason for a worker's end if it begins within this time.
RELOAD_WITHIN_S: Final = 30.0
#: Sites reach each other again this long after a fault: connections retransmit after up to five seconds.
CALM_S: Final = 8.0
#: A shorter wait is not worth a search for ways.
NOTICED_S: Final = 2.0
#: A job is not steady while a client has waited for longer than this.
_QUEUE_S: Final = 5.0
#: The faults that leave no doubt about what works. All others are gray.
CLEAN: Final = frozenset(map(FaultAction, ("lose", "kill", "stop", "drain", "cut", "wipe", "join", "kill_worker")))


class Deadline(NamedTuple):
    """By when a wait has to end, the way that says so, and the memory that there was for it."""

    due_s: float
    since_s: float
    way: WayBack
    free_bytes: dict[str, int]


class LoadedShard(NamedTuple):
    """A loaded shard, with the start count of its site's peer."""

    job: str
    device: str
    assignment: Assignment
    starts: int

    @property
    def devices(self) -> set[str]:
        """Its worker's device, and the others of a GPU group."""
        return {self.device, *(f"{site_of(self.device)}/{name}" for name in self.assignment.members)}


@dataclass
class WatchedJob:
    """What the oracle remembers of a job from the times when it served."""

    job: OwnedJob
    name: str
    model: ModelSpec
    #: By id, each ring as it last served.
    rings: dict[str, Ring] = field(default_factory=dict)
    #: The sites that have the job's record, with their start counts; None for the owner, which has it on disk.
    keepers: dict[str, int | None] = field(default_factory=dict)
    #: When it was last *steady*: ready, without a queue or a fault. And what its status promised then,
    #: for texts of how many tokens.
    steady_s: float = -math.inf
    survival: Survival | None = None
    promised_positions: int = 0
    down_since_s: float = math.inf
    #: When another job last read weights from a disk, which all jobs of a site share.
    disk_shared_s: float = -math.inf
    #: By the index of the client that waits.
    deadlines: dict[int, Deadline] = field(default_factory=dict)
    #: The waits that have been found too long, each as its client's index and its beginning.
    overdue: set[tuple[int, float]] = field(default_factory=set)


class RunHistory:
    """The history of a `mesh` that runs a `scenario`. `clients` are those of its loads, and may still be added to."""

    def __init__(
        self, mesh: SimulatedMesh, scenario: MeshScenario, injector: VirtualInjector, clients: Sequence[ClientLog]
    ) -> None:
        self.mesh = mesh
        self.scenario = scenario
        self.injector = injector
        #: By id, what reports call the scenario's jobs.
        self.names: dict[str, str] = {}
        self.jobs: dict[str, WatchedJob] = {}
        #: The jobs that sites acted for at the last look. After a partition, two may have one id.
        self.owned: list[OwnedJob] = []
        #: The new workers that are loading, and the healthy ones that were ended a short while ago, with the time.
        self.loading: dict[SimulatedWorker, LoadedShard] = {}
        self.ended: list[tuple[float, LoadedShard]] = []
        #: When a poison prompt last broke a ring.
        self.broken_s = -math.inf
        self._breaks = 0
        #: When each job's worker first tried a failed device, by the worker's job and the device.
        self._found_broken_s: dict[tuple[str, str], float] = {}
        self._clients = clients
        self._loaded: dict[SimulatedWorker, LoadedShard] = {}
        self._sizes: dict[SimulatedWorker, int] = {}
        #: Since when each worker is parked, and whether it is retired.
        self._parked_s: dict[tuple[SimulatedWorker, bool], float] = {}

    def look(self) -> None:
        """Record the present state."""
        mesh = self.mesh
        if (breaks := mesh.floor.breaks.total()) > self._breaks:
            self._breaks, self.broken_s = breaks, mesh.clock.now_s
        for tried in mesh.floor.tried_broken:
            self._found_broken_s.setdefault(tried, mesh.clock.now_s)
        self.owned = [each.job for site in mesh.sites.values() for each in site.registry or () if _serves(each)]
        for job in self.owned:
            self._note_job(job)
        self._note_workers()

    def _note_job(self, job: OwnedJob) -> None:
        now_s, sites = self.mesh.clock.now_s, self.mesh.sites
        if job.id not in self.jobs and job.plan is not None:
            self.jobs[job.id] = WatchedJob(job, self.names.get(job.id, f"job {job.id}"), job.plan.model)
        if (watched := self.jobs.get(job.id)) is None:
            return
        watched.job = job
        ready = {ring.id: ring.plan.stages for ring in job.rings if ring.is_ready and ring.plan is not None}
        watched.down_since_s = math.inf if ready else min(watched.down_since_s, now_s)
        watched.rings |= ready
        watched.keepers.setdefault(job.owner, sites[job.owner].starts)
        has_queue = any(now_s - client.waits_since_s > _QUEUE_S for client in self.clients_of(watched))
        # The suspects of a poison prompt wait for the ring that has broken, so that they break no other.
        has_suspects = self.broken_s > watched.steady_s and not all(r.is_ready or r.is_stuck for r in job.rings)
        if job.is_ready and not (has_queue or has_suspects) and not self.faults_since(now_s - CALM_S):
            watched.steady_s, watched.survival, watched.promised_positions = now_s, job.survival, job.recent_positions
            watched.keepers = {**{site: sites[site].starts for site in job.successors.sites}, job.owner: None}

    def _note_workers(self) -> None:
        mesh, now_s = self.mesh, self.mesh.clock.now_s
        busy = [*self._loaded.values(), *self.loading.values()]
        before, self._loaded, self.loading = self._loaded, {}, {}
        for worker, assignment in assignments(mesh.floor):
            for job in (job for job in self.names if job in worker.job and job in self.jobs):
                workers = self.loading if worker.reading_s and worker not in before else self._loaded
                workers[worker] = LoadedShard(job, worker.device, assignment, mesh.sites[worker.site].starts)
        sizes = {worker: assignment.memory_bytes for worker, assignment in assignments(mesh.floor)}
        known, self._sizes = self._sizes, {worker: sizes.get(worker, 0) for worker in mesh.floor.workers}
        grown = [worker for worker, size in self._sizes.items() if size > known.get(worker, -1)]
        self.ended = [
            (at_s, shard)
            for at_s, shard in self.ended
            if now_s - at_s <= RELOAD_WITHIN_S
            and not (self._was_struck(shard.job, at_s, busy) or self._was_evicted(shard))
        ]
        # A step may crash its worker long after a poison prompt has entered it.
        sound = {worker: shard for worker, shard in before.items() if worker.returncode != -signal.SIGSEGV}
        for worker in self._note_parked():
            sound.pop(worker, None)
        gone = ((min(now_s, worker.exited_s), shard) for worker, shard in sound.items() if worker not in self._loaded)
        self.ended += ((at_s, shard) for at_s, shard in gone if self._was_healthy(shard))
        self.ended = [each for each in self.ended if now_s - each[0] > NOTICED_S or not _made_room(each[1], grown)]

    def _note_parked(self) -> list[SimulatedWorker]:
        """Record which workers are parked, and return those that have been so for the whole time that sites grant.

        Nobody can foresee that an outage ends just after that time.
        """
        now_s, before, self._parked_s = self.mesh.clock.now_s, self._parked_s, {}
        for worker in self._loaded:
            record = self.mesh.sites[worker.site].hosted(worker.job)
            if record is not None and worker.name.partition("/")[2] in record.parked:
                self._parked_s[worker, record.is_retired] = before.get((worker, record.is_retired), now_s)
        return [
            worker
            for (worker, is_retired), since_s in before.items()
            if now_s - since_s >= (RETIRED_S if is_retired else PARKED_S - LEASE_S) - NOTICED_S
        ]

    def _was_struck(self, job: str, since_s: float, shards: Sequence[LoadedShard]) -> bool:
        """Whether a later fault or poison prompt has hit one of a job's `shards`, which nobody could foresee.

        So it is with a device that has failed while it was idle, until a worker of the job first tries it.
        """
        sites = {site_of(shard.device) for shard in shards if shard.job == job}
        later = (each.fault for each in self.injector.history if each.began_s > since_s)
        found_s = (at_s for (name, _), at_s in self._found_broken_s.items() if job in name)
        is_hit = max([self.broken_s, *found_s]) > since_s
        return is_hit or any(sites.intersection(fault.sites) for fault in later)

    def _was_evicted(self, ended: LoadedShard) -> bool:
        """Whether another job loads into the memory that a worker has left."""
        return any(shard.devices & ended.devices and shard.job != ended.job for shard in self.loading.values())

    def _was_healthy(self, shard: LoadedShard) -> bool:
        """Whether no fault and no poison prompt can have ended a worker that is gone since the last look."""
        name, _, device = shard.device.partition("/")
        site, since_s = self.mesh.sites[name], self.mesh.clock.now_s - CALM_S
        faults = (each.fault for each in self.faults_since(since_s))
        is_hit = any(
            name in fault.sites and fault.device in ("", device, *shard.assignment.members) for fault in faults
        )
        return site.stays and site.starts == shard.starts and not is_hit and self.broken_s < since_s

    def faults_since(self, since_s: float) -> list[InjectedFault]:
        """The faults that have gone on at or after a time."""
        return [each for each in self.injector.history if each.ended_s >= since_s]

    def clients_of(self, watched: WatchedJob) -> list[ClientLog]:
        """The clients of a job's loads."""
        return [client for client in self._clients if client.job == watched.job.id]


def _made_room(ended: LoadedShard, grown: Sequence[SimulatedWorker]) -> bool:
    """Whether a worker of a training or another job has just started or grown on the device of an ended one."""
    return any(ended.devices.intersection(worker.devices) and ended.job not in worker.job for worker in grown)


def _serves(workload: object) -> bool:
    """Whether an entry of a registry is a served model that its site acts for."""
    if not isinstance(workload, Coordinator):
        return False
    return not (workload.job.ended or workload.job.ownership.dormant or workload.job.ownership.yielded)
