"""What a job does next. Pure.

The job's owner calls `decide` after each change and once a second, and carries out the steps that it returns. The
function remembers nothing, so a step that was missed comes again.

Terms:

- A *ring* is one pipeline that serves the model. It is *down*, or it *loads* a plan, or it *serves*.
- A *candidate* is a plan that a ring could take next (`candidates`). A *search* asks the planner for one.
- A ring's *target* is the candidate that it prepares while it serves. To *switch* is to begin an epoch on a candidate.
- The *inventory* is what sites report: their memory, their links and their workers.
- A *suspicion* keeps a ring from a site, or from trying again, until it expires (`suspicions`).

Rules:

1. A candidate is dropped unless it can serve. It must avoid lost and excluded sites and the devices of the job's other
   rings, and hold the running requests. One that was planned a while ago must still fit, and keep the job's privacy.
2. A ring that is down takes the candidate that answers soonest. Without one it searches: at once, and then whenever
   the mesh changes or half a minute has passed. After a failure it pauses first.
3. If a search finds nothing, the ring waits, or fails if it lacks the patience (`ranking`). Requests fail once they
   have depended on the wait for the job's timeout, and so does a job that nobody holds.
4. A ring that loads gives its plan up only for a candidate that answers sooner, by the margins of
   `topology.weights.rules`. It searches while its weights travel, and when a lost site is back.
5. A ring that serves prepares one candidate, the first by its kind. Weights go to disk, and then workers load. The ring
   switches only while their sites report them ready, unless one of its own sites is leaving.
6. A ring leaves a drained site before it makes any other move. Such another move evicts no job and gives up no
   constraint, and its gain must exceed noise and pause (`move_rules`).
7. The rings search one at a time, and take devices in the order of `ranking`. Nothing else waits for a search.
8. A ring leaves a site at once if the job's constraints come to exclude that site, or if the site goes to sleep.
9. A worker that its ring does not use becomes idle, and so do all workers of a ring that waits. They end instead if
   the ring sleeps, if they may have caused its failure, or if their site is excluded: their KV caches have the job's
   texts.
10. The job has the rings, standbys, mirrors and prefillers that `wanted` lists.

Example: a ring on the sites a and b loses b. It has no standby, so it searches, and takes a plan on a and c (rule 2).
The weights need an hour to reach c. After a minute b is back, and the former plan is a candidate that answers in 40 s,
so the ring switches to it (rule 4). Later b is drained. The ring serves on while c fetches the rest and loads, and then
it switches (rules 5 and 6). The worker at b becomes idle (rule 9).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from mesh.daemon.owner.decision.candidates import Candidate, Kind
from mesh.daemon.owner.decision.facts import Inventory, JobView, Phase, Progress, RingView, Searching, Target
from mesh.daemon.owner.decision.move_rules import pays
from mesh.daemon.owner.decision.ranking import RingFacts, may_move_for_speed, ranked
from mesh.daemon.owner.decision.steps import (
    Drop,
    End,
    Fail,
    Load,
    Lose,
    Prepare,
    Release,
    Search,
    Start,
    Step,
    Switch,
    Wait,
)
from mesh.daemon.owner.decision.suspicions import Charge, Suspicions
from mesh.daemon.owner.decision.wanted import wanted
from mesh.daemon.owner.timing import AGAIN_S, FRESH_S, OUTAGE_S, PARTITION_S, STEADY_S, TICK_S
from topology.network.reach import are_connected
from topology.placement import placement
from topology.plan import Plan
from topology.replan.fit import fits, keeps_trust
from topology.survival.losses import site_of
from topology.weights.rules import goes_back, is_clearly_sooner, takes_rival
from topology.workers import WorkerState

_Steps = Iterator[Step]


def decide(
    job: JobView,
    inventory: Inventory,
    suspicions: Suspicions,
    candidates: Mapping[str, Sequence[Candidate]],
    now: float,
) -> list[Step]:
    """The steps that a job takes now, in their order. The `candidates` are by the id of their ring."""
    decision = _Decision(job, inventory, suspicions, now, {ring.id: ring for ring in job.rings})
    order = list(ranked([_with_wish(ring, inventory) for ring in job.rings]))
    steps: list[Step] = []
    for ring in sorted(job.rings, key=lambda ring: order.index(ring.id) if ring.id in order else len(order)):
        for step in decision.for_ring(ring, candidates.get(ring.id, ())):
            decision.note(step)
            steps.append(step)
    if excluded := frozenset(site for site in inventory.excluded if inventory.workers.get(site)):  # rule 9
        steps += [Release(ring.id, excluded, ends=True, all_rings=True) for ring in job.rings]
    if job.load is not None:  # rule 10
        parts, dismissed = wanted(job.load)
        steps += [*(End(part, why) for part, why in dismissed.items()), *map(Start, parts)]
    return steps


@dataclass
class _Decision:
    """The arguments of `decide`, and the `rings` as they are after the steps so far."""

    job: JobView
    inventory: Inventory
    suspicions: Suspicions
    now: float
    rings: dict[str, RingView]

    def note(self, step: Step) -> None:
        """Let the less urgent rings see what a step takes: the planner, or devices (rule 7)."""
        match step:
            case Search(name):
                self.rings[name] = self.rings[name]._replace(searching=Searching.PLANNING)
            case Prepare(name, Candidate() as candidate) | Switch(name, Candidate() as candidate):
                ring = self.rings[name]
                facts = ring.facts._replace(is_placed=True, move=candidate.kind.change)
                self.rings[name] = ring._replace(facts=facts, devices=ring.devices | candidate.plan.devices)

    def for_ring(self, ring: RingView, candidates: Sequence[Candidate]) -> _Steps:
        """The steps of one ring."""
        has_epoch = ring.phase in (Phase.LOADING, Phase.SERVING)
        if has_epoch and (excluded := sorted(self.inventory.excluded.keys() & _sites(ring))):  # rule 8
            yield from (Lose(ring.id, site, f"{site} is {self.inventory.excluded[site]}") for site in excluded)
        elif has_epoch and ring.has_drowsy_site:
            yield Switch(ring.id, None)
        elif ring.phase is not Phase.BETWEEN:
            usable = []
            if ring.target is not None and ring.target.candidate not in candidates:
                yield Drop(ring.id, ring.target.candidate, "it was withdrawn")
            for candidate in candidates:
                if why := self._objection(ring, candidate):
                    yield Drop(ring.id, candidate, why)
                else:
                    usable.append(candidate)
            choose = {Phase.DOWN: self._down, Phase.LOADING: self._loading, Phase.SERVING: self._serving}[ring.phase]
            for step in choose(ring, sorted(usable, key=lambda each: (each.wait_s, each.kind))):
                yield step
                if isinstance(step, Switch | Fail):
                    return  # the next epoch may use any worker
        yield from self._releases(ring)

    # ---------------------------------------------------------------- rule 1

    def _objection(self, ring: RingView, candidate: Candidate) -> str:
        """Why a ring cannot serve on a candidate, or may not take it; empty if nothing speaks against it."""
        plan, kind, mesh = candidate.plan, candidate.kind, self.inventory.mesh
        is_serving = ring.phase is Phase.SERVING
        own_devices = ring.plan.devices if ring.plan and ring.facts.is_placed else frozenset[str]()
        new_sites = set(plan.sites).difference(ring.plan.sites if ring.plan and is_serving else ())
        if is_serving and kind.is_remedy:
            return "the ring serves by now"
        if self.inventory.excluded.keys() & {*plan.sites, *(each.site for each in plan.standbys)}:
            return "one of its sites is excluded"
        if kind is Kind.RETURN and not keeps_trust(plan, self.job.asked, self.job.origin):
            return "one of its sites may no longer see the job's text"
        if kind is not Kind.RETURN and new_sites & self._suspects(ring, Charge.LOST):  # a return was seen to answer
            return "one of its sites was lost"
        if kind not in (Kind.TAKEOVER, Kind.GIVEN, Kind.DRAIN) and (plan.devices - own_devices) & self._taken(ring):
            return "another ring has one of its devices"
        if plan.context < ring.needed_context and not candidate.is_shortened:
            return "its context is too short for the running requests"
        progress = ring.target.progress if ring.target and ring.target.candidate is candidate else None
        if progress is not None and progress >= Progress.LOADING:
            return ""  # from now on its workers tell
        is_old = self.now - candidate.planned_s > FRESH_S and progress is not Progress.FETCHING
        if (kind.is_move or is_old) and not placement(mesh, self.job.asked).weights.issuperset(plan.sites):
            return "one of its sites takes no work"
        if is_old and not (are_connected(mesh, plan.hops) and self._has_memory(ring, plan)):
            return "it no longer fits"
        return self._objection_to_move(ring, candidate) if kind.is_move else ""

    def _objection_to_move(self, ring: RingView, candidate: Candidate) -> str:
        """Why a ring that serves does not fetch or load a candidate that could serve (rule 6)."""
        kind = candidate.kind
        if self.now - candidate.planned_s > OUTAGE_S:
            return "it is due to be planned again"
        if _is_drained(ring, self.inventory) != (kind is Kind.DRAIN):
            return "a drain has begun or ended"
        if kind > Kind.DRAIN and (candidate.plan.displaces or candidate.gives_up):
            return "it would evict a job, or give up a constraint"
        return "" if candidate.gain is None or pays(*candidate.gain) else "it is not clearly better"

    def _suspects(self, ring: RingView, charge: Charge) -> set[str]:
        return set(self.suspicions.of(ring.id, charge, self.now))

    def _taken(self, ring: RingView) -> set[str]:
        """The devices of the other rings that are placed."""
        others = (other for other in self.rings.values() if other.id != ring.id and other.facts.is_placed)
        return {device for other in others for device in other.devices}

    def _has_memory(self, ring: RingView, plan: Plan) -> bool:
        """Whether a plan fits in place of the ring's workers. Unless the ring serves, those of unplaced rings yield."""
        others = () if ring.phase is Phase.SERVING else self.rings.values()
        yielding = {ring.id, *(other.id for other in others if not other.facts.is_placed)}
        return fits(replace(plan, standbys=()), self.inventory.mesh.without_workers(yielding))

    # ---------------------------------------------------------------- rules 2 and 3

    def _down(self, ring: RingView, usable: Sequence[Candidate]) -> _Steps:
        is_paused, setback = bool(self._suspects(ring, Charge.FAILED_RING)), ring.setback
        if ring.searching is Searching.WAKING:
            return
        if usable and not is_paused:
            yield Switch(ring.id, usable[0])
            return
        again_s = AGAIN_S
        if setback is not None:
            is_late = self.now >= ring.needed_since_s + self.job.timeout_s
            if setback.needs > ring.patience or (is_late and not self.job.is_desired):
                yield Fail(ring.id, setback.error)
                return
            yield Wait(ring.id, is_overdue=is_late and not self.job.is_overdue)
            if setback.lacks_source:
                again_s = min(AGAIN_S + max(0.0, ring.searched_s - ring.waits_since_s), PARTITION_S)
        if not (usable or is_paused) and (setback is None or ring.has_news or self.now >= ring.searched_s + again_s):
            yield from self._search(ring, Kind.REPLACEMENT)

    # ---------------------------------------------------------------- rule 4

    def _loading(self, ring: RingView, usable: Sequence[Candidate]) -> _Steps:
        if (sooner := next((each for each in usable if _is_sooner(each, ring.left_s)), None)) is not None:
            yield Switch(ring.id, sooner)
            return
        yield from (Drop(ring.id, each, "it would not answer sooner") for each in usable)
        is_due = ring.has_news or self.now >= ring.searched_s + AGAIN_S
        if ring.has_site_back or (is_due and is_clearly_sooner(TICK_S, ring.transfer_s)):
            yield from self._search(ring, Kind.REPLACEMENT)

    # ---------------------------------------------------------------- rules 5 and 6

    def _serving(self, ring: RingView, usable: Sequence[Candidate]) -> _Steps:
        target = ring.target if ring.target and ring.target.candidate in usable else None
        if target is not None and (missing := self._missing(ring, target)):
            yield Drop(ring.id, target.candidate, f"it lacks {', '.join(sorted(missing))}", missing)
            return  # a suspicion of that failure comes before the next attempt
        allowed = (each for each in usable if self._may_begin(ring, each.kind))
        best = min(allowed, key=lambda each: each.kind, default=None)
        if best is not None and best.kind is Kind.RESIZE:  # it has nothing to prepare, and a site or an answer waits
            yield Switch(ring.id, best)
        elif best is not None and (target is None or best.kind < target.candidate.kind):
            if target is not None:
                yield Drop(ring.id, target.candidate, "a more urgent change comes first")
            yield Prepare(ring.id, best)
        elif target is not None and target.progress is Progress.READY:
            yield Switch(ring.id, target.candidate)
        elif target is not None and target.progress is Progress.FETCHED:
            if ring.is_idle or not target.candidate.awaits_idle:
                yield Load(ring.id)
        elif not (usable or ring.target) and (wish := _wish(ring, self.inventory)) and self._may_begin(ring, wish):
            yield from self._search(ring, wish)

    def _missing(self, ring: RingView, target: Target) -> frozenset[str]:
        """The new workers of a target without which the ring must not switch."""
        if target.progress < Progress.LOADED:
            return frozenset()
        present = {site.name for site in self.inventory.mesh.sites}
        gone = frozenset(worker for worker in target.workers if site_of(worker) not in present)
        if ring.plan is not None and self.inventory.leaving.intersection(ring.plan.sites):
            return gone  # there is no time for a second attempt
        ready = {worker for worker, state in self.inventory.of(ring.id) if state is WorkerState.READY}
        return gone | (target.workers - target.late - ready)

    def _may_begin(self, ring: RingView, kind: Kind) -> bool:
        """Whether a serving ring may search for a change of this kind, or prepare one."""
        if kind.name in self._suspects(ring, Charge.FAILED_CHANGE):
            return False
        return kind is not Kind.SPEED or may_move_for_speed(ring.id, [other.facts for other in self.rings.values()])

    # ---------------------------------------------------------------- rule 7

    def _search(self, ring: RingView, kind: Kind) -> _Steps:
        if ring.searching is None and all(other.searching is not Searching.PLANNING for other in self.rings.values()):
            yield Search(ring.id, kind)

    # ---------------------------------------------------------------- rule 9

    def _releases(self, ring: RingView) -> _Steps:
        inventory = self.inventory
        workers = list(inventory.of(ring.id))
        if ring.phase is Phase.BETWEEN and not ring.is_asleep:
            return
        setback = ring.setback if ring.phase is Phase.DOWN else None
        ends = ring.is_asleep or (setback is not None and setback.blames_workers)
        uses_none = ends or setback is not None or (ring.fetches_first and ring.is_reclaimed)
        keep = frozenset[str]() if uses_none else ring.workers
        # Any release restarts the timer of a site's idle workers, which must outlast a transfer.
        takes_idle = ends or (ring.fetches_first and self.now >= ring.released_s + STEADY_S)
        unused = (
            worker for worker, state in workers if (takes_idle if state is WorkerState.IDLE else worker not in keep)
        )
        spared = inventory.foreign.union(inventory.excluded, self._suspects(ring, Charge.LOST))
        if sites := frozenset(map(site_of, unused)) - spared:
            yield Release(ring.id, sites, keep, ends=ends)


def _is_sooner(candidate: Candidate, left_s: float) -> bool:
    """Whether a ring that still needs `left_s` to load takes a candidate instead (rule 4)."""
    match candidate.kind:
        case Kind.RETURN:
            return goes_back(candidate.wait_s, left_s, has_to_fetch=candidate.lacks_weights)
        case Kind.REPLACEMENT:
            return not candidate.gives_up and takes_rival(candidate.wait_s, left_s)
        case Kind.STOPGAP:
            return left_s > 0  # the planner has compared the two
    return candidate.kind is Kind.RESIZE


def _sites(ring: RingView) -> set[str]:
    """The sites of a ring and of its spares."""
    own = ring.workers - (ring.target.workers if ring.target else frozenset())
    return set(map(site_of, own)).union(ring.plan.sites if ring.plan else ())


def _is_drained(ring: RingView, inventory: Inventory) -> bool:
    """Whether a site of a ring's plan or of its standbys is drained."""
    sites = {*ring.plan.sites, *(each.site for each in ring.plan.standbys)} if ring.plan else set()
    return not inventory.drained.isdisjoint(sites)


def _wish(ring: RingView, inventory: Inventory) -> Kind | None:
    return Kind.DRAIN if _is_drained(ring, inventory) else ring.wish


def _with_wish(ring: RingView, inventory: Inventory) -> RingFacts:
    """A ring as `ranking` sees it, if the move for which it wants to search counts as begun."""
    wish = _wish(ring, inventory) if ring.phase is Phase.SERVING and ring.target is None else None
    return ring.facts if wish is None else ring.facts._replace(move=wish.change)
