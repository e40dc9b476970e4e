"""Compares each job of a run with what its hardware could have done, once a second.

1. No client waits longer than 1.5 times the quickest way back, plus 15 s. The time starts anew with each fault, and
   when other jobs take memory or load. Nothing is judged during a *gray* fault, in which a site may or may not be
   usable, nor after a poison prompt has broken a ring, which the job may rightly blame on a device.
2. No healthy worker is ended only to load the same layers again.
3. After the loss of one site, the pause that the status promised is off by at most a factor of two, or by 10 s.

A toy has no loads. Its jobs are judged by the first rule alone, as if a client at the owner waited for each outage.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from mesh.daemon.owner.coordinator import Coordinator
from mesh.daemon.owner.job import OwnedJob
from mesh.protocol.assignment import Assignment
from mesh.protocol.survival import Survival
from simulations.peers.client_log import ClientLog
from simulations.peers.injector import InjectedFault, VirtualInjector
from simulations.peers.oracle.expected import PROMISE, RELOAD, WAIT, Finding
from simulations.peers.oracle.true_state import TrueState, assignments
from simulations.peers.oracle.ways_back import NO_WAY, Demand, Ring, WayBack, WaysBack
from simulations.peers.simulated_mesh import SimulatedMesh
from simulations.peers.workers.process import SimulatedWorker
from topology.model import ModelSpec
from topology.scenario import FaultAction, MeshScenario

WAY_BACK_FACTOR, WAY_BACK_S = 1.5, 15.0
PROMISE_FACTOR, PROMISE_S = 2.0, 10.0
#: A load counts as the reason for a worker's end if it begins within this time, and as a loss if it takes that long.
RELOAD_WITHIN_S, RELOAD_S = 30.0, 5.0
#: Sites reach each other again this long after a fault: connections retransmit after up to five seconds.
CALM_S: Final = 8.0
#: A shorter wait is not worth a search for ways.
_NOTICED_S: Final = 2.0
#: A job is not steady while a client has waited for longer than this.
_QUEUE_S: Final = 5.0
#: The faults that leave no doubt about what works. All others are gray.
_CLEAN: Final = frozenset(map(FaultAction, ("lose", "kill", "stop", "drain", "cut", "wipe", "join", "kill_worker")))


class _Deadline(NamedTuple):
    """By when a wait has to end, the way that says so, and the memory that there was for it."""

    due_s: float
    since_s: float
    way: WayBack
    free_bytes: dict[str, int]


class _Worker(NamedTuple):
    """A loaded shard, with the start count of its site's peer."""

    job: str
    device: str
    assignment: Assignment
    starts: int


@dataclass
class _WatchedJob:
    """What the oracle remembers of a job from the times when it served."""

    job: OwnedJob
    name: str
    model: ModelSpec
    #: By id, each ring as it last served.
    rings: dict[str, Ring] = field(default_factory=dict)
    #: The sites that have the job's record, with their start counts; None for the owner, which has it on disk.
    keepers: dict[str, int | None] = field(default_factory=dict)
    #: When it was last *steady*: ready, without a queue or a fault. Its owner then, and what its status promised.
    steady_s: float = -math.inf
    steady_owner: str = ""
    survival: Survival | None = None
    has_replicas: bool = False
    down_since_s: float = math.inf
    #: When it last said that no plan fits.
    lacked_s: float = -math.inf
    #: When another job last read weights from a disk, which all jobs of a site share.
    disk_shared_s: float = -math.inf
    #: By the index of the client that waits.
    deadlines: dict[int, _Deadline] = field(default_factory=dict)
    #: The waits that have been found too long, each as its client's index and its beginning.
    overdue: set[tuple[int, float]] = field(default_factory=set)


class Oracle:
    """The judge of a `mesh` that runs a `scenario`. `clients` are those of its loads, and may still be added to."""

    def __init__(
        self, mesh: SimulatedMesh, scenario: MeshScenario, injector: VirtualInjector, clients: Sequence[ClientLog]
    ) -> None:
        #: By id, what reports call the scenario's jobs.
        self.names: dict[str, str] = {}
        self._mesh = mesh
        self._scenario = scenario
        self._injector = injector
        self._clients = clients
        self._jobs: dict[str, _WatchedJob] = {}
        self._workers: dict[SimulatedWorker, _Worker] = {}
        #: The healthy workers that were ended a short while ago, with the time.
        self._ended: list[tuple[float, _Worker]] = []
        #: How often poison prompts have broken rings, and when one last did.
        self._breaks, self._broken_s = 0, -math.inf

    def findings(self) -> Iterator[Finding]:
        """Yield what is wrong now."""
        mesh = self._mesh
        if mesh.world.weights is None:
            return
        if (breaks := mesh.floor.breaks.total()) > self._breaks:
            self._breaks, self._broken_s = breaks, mesh.clock.now_s
        owned = [each.job for site in mesh.sites.values() for each in site.registry or () if _serves(each)]
        for job in owned:
            self._remember(job)
        yield from self._reloads()
        for watched in self._jobs.values():
            if watched.rings and (watched.job.id in self.names or any(job is watched.job for job in owned)):
                yield from self._long_waits(watched, owned)
                yield from self._broken_promise(watched)

    def _remember(self, job: OwnedJob) -> None:
        now_s, sites = self._mesh.clock.now_s, self._mesh.sites
        if job.id not in self._jobs and job.plan is not None:
            self._jobs[job.id] = _WatchedJob(job, self.names.get(job.id, f"job {job.id}"), job.plan.model)
        if (watched := self._jobs.get(job.id)) is None:
            return
        watched.job = job
        ready = {ring.id: ring.plan.stages for ring in job.rings if ring.is_ready and ring.plan is not None}
        watched.down_since_s = math.inf if ready else min(watched.down_since_s, now_s)
        watched.lacked_s = now_s if job.waiting else watched.lacked_s
        watched.rings |= ready
        watched.has_replicas |= bool(job.replicas)
        watched.keepers.setdefault(job.owner, sites[job.owner].starts)
        has_queue = any(now_s - client.waits_since_s > _QUEUE_S for client in self._clients_of(watched))
        if job.is_ready and not has_queue and not self._faults_since(now_s - CALM_S):
            watched.steady_s, watched.steady_owner, watched.survival = now_s, job.owner, job.survival
            watched.keepers = {**{site: sites[site].starts for site in job.successors.sites}, job.owner: None}

    def _faults_since(self, since_s: float) -> list[InjectedFault]:
        return [each for each in self._injector.history if each.ended_s >= since_s]

    def _clients_of(self, watched: _WatchedJob) -> list[ClientLog]:
        return [client for client in self._clients if client.job == watched.job.id]

    # -- 1. waits

    def _long_waits(self, watched: _WatchedJob, owned: Sequence[OwnedJob]) -> Iterator[Finding]:
        job, now_s = watched.job, self._mesh.clock.now_s
        if self._broken_s > watched.steady_s - CALM_S:
            return
        if any(worker.reading_s and job.id not in worker.job for worker in self._mesh.floor.workers):
            watched.disk_shared_s = now_s
        begun_s = (each.began_s for each in self._injector.history)
        changed_s = max([self._unsure_until_s(), watched.disk_shared_s, *begun_s])
        waits = {
            number: (name, max(since_s, changed_s), demand)
            for number, (name, since_s, demand) in enumerate(self._waits(watched))
            if now_s >= max(since_s, changed_s) + _NOTICED_S
        }
        if not waits:
            return
        promised_bytes = sum((Counter(other.held_bytes) for other in owned if other.id != job.id), Counter[str]())
        state = TrueState(self._mesh, job.id, self._injector.active, promised_bytes)
        # The product may have ended healthy workers before this look. They could have stayed.
        for ended_s, shard in self._ended:
            if shard.job == job.id and ended_s >= changed_s:
                state.loaded.setdefault(shard.device, []).append(shard.assignment)
        rings = list(watched.rings.values())
        ways = WaysBack(
            state,
            self._scenario.snapshot,
            watched.model,
            rings,
            may_move=_may_move(job),
            may_reshape=not (job.wanted.stages or job.wanted.shards),
        )
        for number, (name, since_s, demand) in waits.items():
            way = ways.quickest(demand) if self._is_known(watched, state, demand) else NO_WAY
            deadline = _earlier(watched.deadlines.get(number), way, state, since_s=since_s, now_s=now_s)
            watched.deadlines[number] = deadline
            if now_s > deadline.due_s and (number, since_s) not in watched.overdue:
                watched.overdue.add((number, since_s))
                waited = f"{name} has waited {now_s - since_s:.0f} s for {watched.name}"
                better = f"{deadline.way.words} would have taken {deadline.way.seconds:.1f} s"
                is_faster = job.plan is not None and ways.is_faster(job.plan.stages, deadline.way, demand)
                is_busy = job.is_ready and self._is_computing(job)
                finding = self._finding(WAIT, f"{waited}, where {better}", watched)
                yield finding._replace(
                    loads_a_faster_ring=is_faster and not job.is_ready and not job.waiting,
                    wastes_workers=deadline.way.loaded > 0 and not is_busy,
                    has_busy_ring=is_busy,
                )

    def _is_computing(self, job: OwnedJob) -> bool:
        until_s, now_s = self._mesh.floor.computing_until_s or {}, self._mesh.clock.now_s
        shards = job.plan.shards if job.plan else ()
        return any(until_s.get(shard.key, -math.inf) > now_s - _NOTICED_S for shard in shards)

    def _waits(self, watched: _WatchedJob) -> Iterator[tuple[str, float, Demand]]:
        """Yield each client of a job, since when it waits, and for what."""
        clients = self._clients_of(watched)
        if not self._scenario.jobs:
            yield "its owner", watched.down_since_s, Demand(watched.job.owner)
        texts = [request.prompt_tokens + request.tokens for client in clients for request in client.open]
        for client in clients:
            others = (request for other in clients if other is not client for request in other.open)
            queued_tokens = sum(request.answer_tokens - request.tokens for request in others)
            yield client.name, client.waits_since_s, Demand(client.site, texts, queued_tokens)

    def _unsure_until_s(self) -> float:
        """The end of the last time in which a site that seemed to work might not have, or the reverse."""
        mesh = self._mesh

        def is_gray(injected: InjectedFault) -> bool:
            fault = injected.fault
            # Sites behind routers meet through the hub. A toy's only client is at its owner, which a cut may replace.
            if mesh.network.routers and mesh.identities.hub in fault.sites:
                return True
            is_cut = fault.action is FaultAction.CUT or fault.is_link
            return fault.action not in _CLEAN or (is_cut and bool(mesh.network.routers or not self._scenario.jobs))

        return max((each.ended_s + CALM_S for each in self._injector.history if is_gray(each)), default=-math.inf)

    def _is_known(self, watched: _WatchedJob, state: TrueState, demand: Demand) -> bool:
        """Whether the client can reach a site that has the job's record. Without it, no hardware helps."""
        wiped = (each.fault for each in self._faults_since(watched.steady_s) if each.fault.action is FaultAction.WIPE)
        forgetful = {site for fault in wiped for site in fault.sites}
        return any(
            site in state.sites and state.route(demand.site, site) and starts in (None, self._mesh.sites[site].starts)
            for site, starts in watched.keepers.items()
            if site not in forgetful
        )

    # -- 2. reloads

    def _reloads(self) -> Iterator[Finding]:
        mesh, now_s = self._mesh, self._mesh.clock.now_s
        before, self._workers = self._workers, {}
        loading = []
        for worker, assignment in assignments(mesh.floor):
            for job in (job for job in self.names if job in worker.job and job in self._jobs):
                shard = _Worker(job, worker.device, assignment, mesh.sites[worker.site].starts)
                if worker.reading_s and worker not in before:
                    loading.append((shard, worker))
                else:
                    self._workers[worker] = shard
        self._ended = [(at_s, shard) for at_s, shard in self._ended if now_s - at_s <= RELOAD_WITHIN_S]
        gone = (shard for worker, shard in before.items() if worker not in self._workers)
        self._ended += ((now_s, shard) for shard in gone if self._was_healthy(shard))
        for shard, worker in loading:
            if worker.reading_s >= RELOAD_S and any(_repeats(shard, ended) for _, ended in self._ended):
                watched, layers = self._jobs[shard.job], f"{shard.assignment.start}-{shard.assignment.end - 1}"
                ended = f"a healthy worker of {watched.name} at {shard.device} was ended"
                yield self._finding(RELOAD, f"{ended}, and a new one loads the layers {layers} again", watched)

    def _was_healthy(self, shard: _Worker) -> bool:
        """Whether no fault and no poison prompt can have ended a worker that is gone since the last look."""
        name, _, device = shard.device.partition("/")
        site, since_s = self._mesh.sites[name], self._mesh.clock.now_s - CALM_S
        faults = (each.fault for each in self._faults_since(since_s))
        is_hit = any(name in fault.sites and fault.device in ("", device) for fault in faults)
        return site.stays and site.starts == shard.starts and not is_hit and self._broken_s < since_s

    # -- 3. promises

    def _broken_promise(self, watched: _WatchedJob) -> Iterator[Finding]:
        now_s, survival, clients = self._mesh.clock.now_s, watched.survival, self._clients_of(watched)
        faults = self._faults_since(watched.steady_s)
        if survival is None or not clients or len(faults) != 1 or self._broken_s >= watched.steady_s - CALM_S:
            return
        (loss,) = faults
        fault, promised_s = loss.fault, math.inf if survival.pause_s is None else survival.pause_s
        if fault.action not in (FaultAction.LOSE, FaultAction.KILL) or fault.device or len(fault.sites) != 1:
            return
        if loss.began_s > watched.steady_s + _NOTICED_S:  # a promise is not about a queue from before the loss
            return
        said = f'the status of {watched.name} said "{survival.line}", but after the loss of {fault.target}'
        for client in clients:
            since_s = max(client.waits_since_s, loss.began_s)
            if since_s <= loss.began_s + _limit_s(promised_s) and now_s - since_s > _limit_s(promised_s):
                yield self._finding(PROMISE, f"{said}, {client.name} has waited {now_s - since_s:.0f} s", watched)
        # The status names only its worst loss, so only that one can be too short.
        has_resumed = all(client.token_at_s > loss.began_s + _NOTICED_S for client in clients)
        is_worst = fault.sites == (survival.site,) and loss.ended_s == math.inf
        if is_worst and has_resumed and promised_s > _limit_s(now_s - loss.began_s):
            yield self._finding(PROMISE, f"{said}, it answered within {now_s - loss.began_s:.0f} s", watched)

    def _finding(self, check: str, what: str, watched: _WatchedJob) -> Finding:
        since_s = min(watched.steady_s, self._mesh.clock.now_s - (RELOAD_WITHIN_S + CALM_S) * (check == RELOAD))
        faults = [each.fault for each in self._faults_since(since_s)]
        hit = {site for fault in faults if not fault.device for site in fault.sites}
        network = self._mesh.network
        relays = {self._mesh.identities.hub} if network.routers else network.relays
        return Finding(
            check,
            what,
            wastes_workers=check == RELOAD,
            has_replicas=watched.has_replicas,
            has_stated_context=any(
                job.name == watched.name and "context" in job.constraints for job in self._scenario.jobs
            ),
            had_fault=bool(faults),
            has_other_jobs=len(self._scenario.jobs) > 1,
            has_waited_for_memory=watched.lacked_s > watched.steady_s,
            has_lost_owner=watched.steady_owner in hit or watched.steady_owner != watched.job.owner,
            has_lost_device=any(fault.device and fault.action is FaultAction.LOSE for fault in faults),
            had_gray_fault=any(fault.action not in _CLEAN or fault.action is FaultAction.CUT for fault in faults),
            is_relayed=bool(network.relays),
            has_lost_link=any(fault.is_link and fault.action in _CLEAN for fault in faults),
            has_lost_relay=not hit.isdisjoint(relays),
        )


def _serves(workload: object) -> bool:
    """Whether an entry of a registry is a served model that its site acts for."""
    if not isinstance(workload, Coordinator):
        return False
    return not (workload.job.ended or workload.job.ownership.dormant or workload.job.ownership.yielded)


def _may_move(job: OwnedJob) -> bool:
    """Whether the job's user has left it free to use any device."""
    asked = job.wanted
    return not (job.confines_prompts or asked.vendors or asked.max_sites or asked.max_price_per_hour is not None)


def _earlier(known: _Deadline | None, way: WayBack, state: TrueState, *, since_s: float, now_s: float) -> _Deadline:
    """A wait's deadline after another look. A `known` one holds while all memory that it counted on is still there."""
    is_new = known is None or known.since_s != since_s
    # A way that is there at the first look was there when the wait began.
    due_s = (
        (since_s if is_new and now_s < since_s + 2 * _NOTICED_S else now_s) + WAY_BACK_FACTOR * way.seconds + WAY_BACK_S
    )
    if known is None or is_new or any(state.free_bytes.get(key, 0) < size for key, size in known.free_bytes.items()):
        return _Deadline(due_s, since_s, way, state.free_bytes)
    return known if known.due_s <= due_s else _Deadline(due_s, since_s, way, state.free_bytes)


def _repeats(loading: _Worker, ended: _Worker) -> bool:
    """Whether a worker loads only weights that an ended one had on the same device."""
    new, old = loading.assignment, ended.assignment
    is_same_place = (loading.job, loading.device, loading.starts) == (ended.job, ended.device, ended.starts)
    return is_same_place and new.shard.columns == old.shard.columns and old.start <= new.start < new.end <= old.end


def _limit_s(pause_s: float) -> float:
    return max(PROMISE_FACTOR * pause_s, pause_s + PROMISE_S)
