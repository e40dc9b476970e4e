"""The one loop that asks `mesh.daemon.owner.decision.decide` what a job does next, and has that done.

`coordinator` runs it beside the rings. A pass follows each change, each second, and each suspicion that expires:

1. It collects the facts: the job's rings, its load, and what the sites report.
2. `decide`, a pure function, returns the steps.
3. The rings begin those steps. The loop waits for none of them, because a later pass sees the result.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from typing import Final

import trio

from mesh.daemon.jobs.ids import job_of_ring
from mesh.daemon.jobs.memory import MIN_IDLE_S, is_idle
from mesh.daemon.owner.context import JobContext
from mesh.daemon.owner.decision.candidates import Kind as CandidateKind
from mesh.daemon.owner.decision.decide import decide
from mesh.daemon.owner.decision.demand import Demand
from mesh.daemon.owner.decision.facts import Inventory, JobView, RingView
from mesh.daemon.owner.decision.steps import Drop, End, Load, Prepare, Start, Step, Switch
from mesh.daemon.owner.decision.wanted import (
    JobFacts,
    Kind,
    ListedFacts,
    Part,
    ScaledFacts,
    idle_devices,
    max_rings,
)
from mesh.daemon.owner.planning.capacity import recovery_timeout_s
from mesh.daemon.owner.rings.job_rings import JobRings
from mesh.daemon.owner.rings.scaling import ReplicaPlacer
from mesh.daemon.owner.rings.spares import Spares
from mesh.daemon.owner.timing import CALL_S, GLANCE_S, TICK_S
from topology.placement import is_confined, to_leave
from topology.snapshot import Device, Snapshot
from topology.survival.losses import site_of
from topology.workers import Worker, WorkerState

#: The longest time from a reason to end a mirror to the end of its worker.
MIRRORS_END_S: Final = TICK_S + CALL_S


class Reconciler:
    """Brings a job's `rings` to what its specification asks for. Its tasks run in `nursery`."""

    def __init__(self, context: JobContext, rings: JobRings, nursery: trio.Nursery) -> None:
        self._context = context
        self._job = context.job
        self._rings = rings
        self._nursery = nursery
        #: Finds devices for a new scaled ring.
        self._placer = ReplicaPlacer(context, rings)
        #: Tells from the recent load whether the job needs more rings or fewer.
        self._demand = Demand(trio.current_time())
        #: The time of the job's last use, as `_publish_idle` last published it.
        self._published_used_at_s = -math.inf
        self._published = self._job.observed
        self._is_due = trio.Event()

    def wake(self) -> None:
        """Have a pass run as soon as possible."""
        self._is_due.set()

    async def run(self) -> None:
        """Reconcile the job until cancelled."""
        job, looks_at = self._job, trio.current_time() + TICK_S
        self._nursery.start_soon(self._follow_changes)
        while True:
            self._is_due = trio.Event()
            self._reconcile()
            now = trio.current_time()
            scales = max_rings(job.wanted, is_on_demand=bool(job.keep_alive_s)) > 1  # its queue is sampled more often
            with trio.move_on_at(
                min(looks_at, job.suspicions.next_expiry_s(now), now + GLANCE_S if scales else math.inf)
            ):
                await self._is_due.wait()
            if trio.current_time() >= looks_at:
                looks_at = trio.current_time() + TICK_S
                self._look()
            if scales or job.keep_alive_s:
                self._publish_idle()

    async def _follow_changes(self) -> None:
        while True:
            await self._job.changed()
            self.wake()

    def _look(self) -> None:
        """Let the proposers watch the mesh, and publish what the hosts newly report about the job's workers."""
        for runner in self._rings:
            runner.look()
        if self._published != (observed := self._job.observe()):
            self._published = observed
            self._job.notify()
            self._context.control.on_change()

    def _reconcile(self) -> None:
        if self._job.ended:
            return
        runners = {runner.ring.id: runner for runner in self._rings}
        spares = {name: runner.spares for name, runner in runners.items() if runner.spares}
        has_model = self._job.plan is not None and self._rings.lead.info is not None
        load = self._observe_load(spares.values()) if has_model else None
        steps = self._decide(self._context.view.recent(), load)
        if any(map(_rests_on_mesh, steps)):  # the cached snapshot may be some seconds old
            steps = self._decide(self._context.view.snapshot(), load)
        for step in steps:
            match step:
                case Start(part):
                    self._ensure(part, spares)
                case End(Part(Kind.MIRROR, ring, worker), why):
                    spares[ring].dismiss(worker, why)
                case End(Part(Kind.PREFILLER, ring), why):
                    spares[ring].prefiller.dismiss(why)
                case End(part, why):
                    self._rings.end(part.ring, why)
                    self._demand.changed()
                case _:
                    runners[step.ring].perform(step)

    def _decide(self, snapshot: Snapshot, load: JobFacts | None) -> list[Step]:
        job, rings = self._job, [runner.observe(snapshot) for runner in self._rings]
        view = JobView(job.wanted, rings, recovery_timeout_s(job), job.is_desired, bool(job.overdue), load, job.owner)
        candidates = {runner.ring.id: list(runner.candidates) for runner in self._rings}
        return decide(view, self._inventory(snapshot, rings), job.suspicions, candidates, trio.current_time())

    def _inventory(self, snapshot: Snapshot, rings: Sequence[RingView]) -> Inventory:
        """What the sites report that have workers of the job, or should have."""
        job, view = self._job, self._context.view

        def is_own(worker: Worker) -> bool:
            return job_of_ring(worker.ring) == job.id and worker.state is not WorkerState.ENDING

        hosts = {site.name for site in snapshot.sites if any(map(is_own, site.workers))}
        hosts.update(site_of(worker) for ring in rings for worker in ring.workers)
        workers = {
            site: own for site in sorted(hosts) if (own := [each for each in view.workers(site) if is_own(each)])
        }
        terms = {site: view.terms(site).get(job.id) for site in workers}
        excluded: dict[str, str] = {}
        if is_confined(job.wanted):
            plans = [candidate.plan for runner in self._rings for candidate in runner.candidates]
            proposed = (site for plan in plans for site in (*plan.sites, *(each.site for each in plan.standbys)))
            excluded = to_leave(hosts.union(proposed), snapshot, job.wanted, view.trusts)
        return Inventory(
            snapshot,
            workers,
            drained=frozenset(site for site in hosts if view.is_drained(site) and view.alive(site)),
            leaving=frozenset(filter(view.is_leaving, hosts)),
            foreign=frozenset(site for site, term in terms.items() if term and term.holder != job.owner),
            excluded=excluded,
        )

    def _ensure(self, part: Part, spares: Mapping[str, Spares]) -> None:
        """Start a wanted part, unless it is running already. `spares` has the spares of each ring, by its id."""
        match part.kind:
            case Kind.NEW_LISTED:
                self._rings.add_listed()
            case Kind.PROMOTED:
                self._rings.promote(part.ring, part.replaces)
            case Kind.NEW_SCALED:
                self._placer.add(self._demand, self._nursery)
            case Kind.STANDBY | Kind.MIRROR:
                spares[part.ring].keep(part.worker)
            case Kind.PREFILLER:
                spares[part.ring].prefiller.keep()
            case Kind.NEW_MIRRORS:
                spares[part.ring].place_mirrors(self._idle_devices())
            case Kind.NEW_PREFILLER:
                spares[part.ring].place_prefiller(self._idle_devices())

    def _idle_devices(self) -> dict[str, Device]:
        job = self._job
        taken = self._placer.taken().union(job.automatic_bytes)
        return idle_devices(self._context.view.recent(), job.wanted, job.owner, taken)

    def _observe_load(self, spares: Collection[Spares]) -> JobFacts:
        """Take a sample of the job's load, and return all facts that `wanted` needs."""
        job = self._job
        requests = self._context.control.requests
        now = trio.current_time()
        scaled = [
            ScaledFacts(
                id=ring.id,
                sites=ring.sites,
                is_ready=ring.is_ready,
                has_to_move=ring.has_to_move,
                load=runner.serving.load,
                is_fetching=not ring.is_ready and bool(ring.fetched_in),
            )
            for runner in self._rings
            if (ring := runner.ring).is_scaled
        ]
        queued = requests.queued
        self._demand.sample(now, queued=queued, running=requests.running)
        if not job.is_ready or (queued and any(ring.is_placed and not ring.is_ready for ring in job.rings)):
            self._demand.changed()  # requests that wait for a ring to load are no reason to add another
        # Only scaled rings and automatic spares depend on the sites, so other jobs save the cost of a snapshot.
        sites = self._context.view.recent().sites if scaled or job.automatic_bytes else ()
        return JobFacts(
            asked=job.wanted,
            demand=self._demand,
            is_closing=self._rings.lead.serving.closing,
            is_on_demand=bool(job.keep_alive_s),
            quota_left_bytes=self._context.quota_left(),
            drained={site.name: site.drained or self._context.view.is_drained(site.name) for site in sites},
            listed=[ListedFacts(ring.id, ring.is_ready, ring.is_stuck) for ring in job.listed_rings],
            scaled=scaled,
            queued=queued,
            scaling_pause_s=self._placer.again_at - now,
            spares=[ring_spares.observe(now) for ring_spares in spares],
            redundancy=job.redundancy,
        )

    def _publish_idle(self) -> None:
        """Publish which rings are idle and when the job was last used, so that other jobs know what they may evict."""
        job = self._job
        requests = self._context.control.requests
        now = trio.current_time()
        if not job.is_ready:
            return
        ready = [runner for runner in self._rings if runner.ring.is_ready]
        idle = [runner.ring.id for runner in ready if runner.ring.is_scaled and is_idle(runner.serving.quiet_s)]
        lead = self._rings.lead
        if not job.held and is_idle(min(now - lead.ready_at_s, requests.quiet_s), lead.loaded_in_s):
            idle.append(job.id)
        if requests.is_busy:
            job.used_at_s = now
        if idle != job.idle or (not job.held and job.used_at_s >= self._published_used_at_s + MIN_IDLE_S):
            job.idle = idle
            self._published_used_at_s = job.used_at_s
            self._context.control.on_change()


def _rests_on_mesh(step: Step) -> bool:
    """Whether stale figures could have caused a step that changes a ring. A takeover waits for no snapshot."""
    if isinstance(step, Switch):
        return step.candidate is not None and step.candidate.kind > CandidateKind.GIVEN
    return isinstance(step, Drop | Prepare | Load)
