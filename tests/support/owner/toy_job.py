"""A toy job for `decide`: each ring is one worker, and the steps are carried out a second at a time."""

import math
import random
from dataclasses import dataclass, field, replace

from mesh.daemon.owner.decision.candidates import Candidate, Gain, Kind
from mesh.daemon.owner.decision.decide import decide
from mesh.daemon.owner.decision.demand import Demand
from mesh.daemon.owner.decision.facts import Inventory, JobView, Phase, Progress, RingView, Searching, Setback, Target
from mesh.daemon.owner.decision.ranking import Patience, RingFacts
from mesh.daemon.owner.decision.steps import Drop, End, Fail, Load, Lose, Prepare, Release, Search, Start, Switch
from mesh.daemon.owner.decision.suspicions import Charge, Suspicions
from mesh.daemon.owner.decision.wanted import JobFacts, ListedFacts
from mesh.daemon.serving.pace import Pace
from tests.support.owner.plans import plan, shard
from topology import Constraints, Device, Site, Snapshot, TopologyError
from topology.workers import Worker, WorkerState

SITES = tuple("abcdef")
#: The share by which a measured speed may be off.
NOISE = 0.04


def at(site):
    return plan((0, 6, shard(site)))


def mesh_of(sites, drained=()):
    device = Device("cpu0", "cpu", "test", 100, 100, {}, 1)
    return Snapshot(tuple(Site(name, "here", (device,), drained=name in drained) for name in sorted(sites)), ())


def worker(ring, state=WorkerState.READY):
    return Worker(ring, "cpu0", state)


@dataclass
class ToyRing:
    id: str
    site: str = ""
    phase: Phase = Phase.DOWN
    candidates: list = field(default_factory=list)
    target: Target | None = None
    search: Kind | None = None
    searched_s: float = -math.inf
    setback: Setback | None = None
    wish: Kind | None = None

    @property
    def sites(self):
        own = [] if self.phase is Phase.DOWN else [self.site]
        return {*own, *(self.target.candidate.plan.sites if self.target else ())}

    def view(self):
        move = self.target.candidate.kind.change if self.target else None
        facts = RingFacts(self.id, self.phase is Phase.SERVING, self.phase is not Phase.DOWN, move=move)
        return RingView(
            facts,
            self.phase,
            at(self.site) if self.site else None,
            devices=frozenset(f"{site}/cpu0" for site in self.sites),
            workers=frozenset([f"{self.site}/cpu0"] if self.site else []).union(
                self.target.workers if self.target else ()
            ),
            patience=Patience.FOR_ERRORS,
            searching=self.search and Searching.PLANNING,
            searched_s=self.searched_s,
            setback=self.setback,
            left_s=3.0,
            wish=self.wish,
            target=self.target,
        )


class ToyJob:
    """A job in a state that is drawn from a seed. `switches` lists the serving rings that were stopped on purpose."""

    def __init__(self, seed):
        self.random = draw = random.Random(seed)
        self.now, self.suspicions, self.switches = 0.0, Suspicions(), []
        self.speeds = {site: draw.choice([1.0, 1.05, 2.0]) for site in SITES}
        self.alive, self.drained = set(draw.sample(SITES, draw.randint(1, 6))), set()
        self.asked = Constraints.parse({"replicas": draw.randint(1, 3)})
        own = draw.sample(SITES, draw.randint(1, 4))
        phases = [Phase.DOWN, Phase.LOADING, Phase.SERVING]
        self.rings = [ToyRing(f"r{n}", site, draw.choice(phases)) for n, site in enumerate(own)]
        self.started = len(own)
        #: The state of each worker, by its ring and its site.
        self.workers = {(draw.choice(self.rings).id, site): draw.choice(list(WorkerState)) for site in SITES}
        self.mesh = mesh_of(self.alive)

    def disturb(self):
        """Change the mesh or the specification."""
        draw, site = self.random, self.random.choice(SITES)
        match draw.randrange(5):
            case 0:
                self.alive ^= {site}
            case 1:
                self.drained ^= {site}
            case 2:
                self.workers = {key: state for key, state in self.workers.items() if key[1] != site}
            case 3:
                self.asked = replace(self.asked, replicas=draw.randint(1, 3))
            case 4:
                self.asked = replace(self.asked, exclude_sites=(site,))

    def calm(self):
        """Leave room for the job, with one site lost for good and one drained."""
        lost, drained = self.random.sample(SITES, 2)
        self.alive, self.drained = set(SITES) - {lost}, {drained}

    @property
    def usable(self):
        return self.alive - self.drained - set(self.asked.exclude_sites)

    def tick(self, *, misses=0.0):
        """Let a second pass. With the chance `misses`, the mesh's figures stay stale, and the same for a release."""
        self.now += 1
        self.workers = {
            key: state
            for key, state in self.workers.items()
            if key[1] in self.alive and state is not WorkerState.ENDING
        }
        for ring in self.rings:
            self._advance(ring)
        self.mesh = self.mesh if self.random.random() < misses else mesh_of(self.alive, self.drained)
        listed = [ListedFacts(ring.id, ring.phase is Phase.SERVING, bool(ring.setback)) for ring in self.rings]
        load = JobFacts(self.asked, Demand(self.now), listed=listed)
        job = JobView(self.asked, [ring.view() for ring in self.rings], is_desired=True, load=load)
        workers = {
            site: [worker(ring, state) for (ring, own), state in self.workers.items() if own == site] for site in SITES
        }
        inventory = Inventory(
            self.mesh,
            workers,
            frozenset(self.drained & self.alive),
            excluded=dict.fromkeys(self.asked.exclude_sites, "excluded"),
        )
        candidates = {ring.id: list(ring.candidates) for ring in self.rings}
        for step in decide(job, inventory, self.suspicions, candidates, self.now):
            if not (isinstance(step, Release) and self.random.random() < misses):
                self._perform(step)

    def _advance(self, ring):
        """Fail a ring that lacks its worker, and let its load, its target and its search come a step further."""
        if (
            ring.phase is not Phase.DOWN
            and self.workers.get((ring.id, ring.site), WorkerState.IDLE) is WorkerState.IDLE
        ):
            self._end_epoch(ring, lost=ring.site not in self.alive)
        if ring.phase is Phase.LOADING and self.random.random() < 0.5:
            ring.phase, self.workers[ring.id, ring.site] = Phase.SERVING, WorkerState.READY
        if ring.target and ring.target.progress not in (Progress.FETCHED, Progress.READY):
            (site,) = ring.target.candidate.plan.sites
            if ring.target.progress is Progress.LOADING and (ring.id, site) in self.workers:
                self.workers[ring.id, site] = WorkerState.READY
            ring.target = ring.target._replace(progress=Progress(ring.target.progress + 1))
        if ring.search and self.random.random() < 0.5:
            self._finish_search(ring)
        ring.wish = ring.wish or (Kind.SPEED if self.random.random() < 0.1 else None)

    def _finish_search(self, ring):
        kind, ring.search, ring.searched_s, ring.wish = ring.search, None, self.now, None
        measured = {site: speed * (1 + self.random.uniform(-NOISE, NOISE)) for site, speed in self.speeds.items()}
        taken = {site for other in self.rings for site in other.sites}
        if not (free := sorted(self.usable - taken - set(self.suspicions.of(ring.id, Charge.LOST, self.now)))):
            ring.setback = (
                Setback(TopologyError("no plan"), Patience.FOR_CAPACITY) if ring.phase is Phase.DOWN else None
            )
            return
        best, gain = max(free, key=measured.get), None
        if kind is Kind.SPEED:
            gain = Gain(measured[best] / measured[ring.site] - 1, Pace(0.1, streams=1, noise=NOISE), 1.0, 0.0)
        ring.setback = None
        ring.candidates.append(Candidate(at(best), kind, self.now, wait_s=3.0, gain=gain))

    def _end_epoch(self, ring, *, lost=False):
        if lost:
            self.suspicions.add(ring.id, Charge.LOST, ring.site, self.now)
        ring.phase, ring.candidates, ring.target, ring.search, ring.setback = Phase.DOWN, [], None, None, None

    def _perform(self, step):
        ring = next((ring for ring in self.rings if ring.id == getattr(step, "ring", None)), None)
        match step:
            case Search(_, kind):
                assert not any(other.search for other in self.rings), "two rings search at once"
                ring.search = kind
            case Prepare(_, candidate):
                assert ring.target is None, "a ring prepares two candidates"
                ring.target = Target(candidate, Progress.FETCHING)
            case Load():
                (site,) = ring.target.candidate.plan.sites
                self.workers[ring.id, site] = WorkerState.LOADING
                ring.target = Target(ring.target.candidate, Progress.LOADING, frozenset([f"{site}/cpu0"]))
            case Switch(_, candidate):
                self._switch(ring, *candidate.plan.sites)
            case Drop(_, candidate):
                ring.candidates.remove(candidate)
                ring.target = None if ring.target and ring.target.candidate is candidate else ring.target
            case Lose():
                self._end_epoch(ring, lost=True)
            case Release(name, sites, keep, ends, all_rings):
                for own, site in self.workers:
                    if site in sites and f"{site}/cpu0" not in keep and (own == name or all_rings):
                        self.workers[own, site] = WorkerState.ENDING if ends else WorkerState.IDLE
            case Start():
                self.rings.append(ToyRing(f"r{self.started}"))
                self.started += 1
            case End(part):
                self.rings = [ring for ring in self.rings if ring.id != part.ring]
                self.workers = {key: state for key, state in self.workers.items() if key[0] != part.ring}
            case Fail():
                raise AssertionError("a job that outlasts errors has failed")

    def _switch(self, ring, site):
        assert site not in self.asked.exclude_sites, "a ring takes an excluded site"
        if ring.phase is Phase.SERVING:
            assert self.workers.get((ring.id, site)) is WorkerState.READY, "a ring stops for one that cannot serve"
            self.switches.append(ring.id)
        self._end_epoch(ring)
        ring.site, ring.phase = site, Phase.LOADING
        if self.workers.get((ring.id, site)) is not WorkerState.READY:
            self.workers[ring.id, site] = WorkerState.LOADING
