"""Gives a plan the means that `topology.survival.rules` asks for, by repeated searches. Pure.

`Provision.first` makes a new job's plan, `again` plans one ring of a running job, and `restored` adds what a running
job lacks for its goal. All three try means, and `_judge` tells whether they meet the goal.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import Final, NamedTuple

from topology.cache_size import smallest
from topology.constraints import DEVICE, REGION, SITE, Constraints
from topology.errors import NoFeasiblePlan, Relaxation, Shortfall, UnmetGoal
from topology.explain.eviction import RunningJob, held_by
from topology.placement import placement, withheld_sites
from topology.plan import FallbackMemory, Plan, Redundancy
from topology.snapshot import Snapshot
from topology.survival import reasons, rules
from topology.survival.apart import Effort, RingPlacer, Search, can_stay
from topology.survival.fallbacks import (
    before_loss,
    beside_fallbacks,
    loads_after,
    memory_of,
    obstacle_to_copies,
    takers_of,
)
from topology.survival.losses import (
    Loss,
    devices_of,
    devices_outside,
    losses_of,
    region_of,
    shared_domains,
    used_places,
    vital_places,
    without_devices,
)
from topology.survival.predict import (
    Fate,
    PlacedJob,
    by_fallback,
    obstacle_to_succession,
    predict,
    stops,
    with_cut_off,
)
from topology.survival.rings import price_of, rate_of, rings_of, sharing, with_loaded, with_price
from topology.weights.disks import Disks
from topology.weights.rules import SpareFacts, spare_scope

#: The most rings of a plan that are spread. A plan with more was cut from a tour over a whole large mesh.
_SPREAD_RINGS: Final = 8
#: The most domains of the best ring that another ring may keep to, or do without (rule 4).
_OTHER_RINGS: Final = 3


class Verdict(NamedTuple):
    """What the `worst` loss would do to a plan."""

    plan: Plan
    worst: Loss
    fate: Fate
    #: The limit that the job would miss; None if it misses none, or does not outlast the loss.
    missed: Shortfall | None = None
    #: Why the fallback plan for that loss has no spare copies.
    uncopied: str = ""
    #: The least rate of one stream after any loss, the fallback plans' memory, and by site the bytes of spare copies.
    tokens_per_s: float = 0.0
    fallbacks: tuple[FallbackMemory, ...] = ()
    copies: Mapping[str, int] = MappingProxyType({})

    @property
    def is_met(self) -> bool:
        """Whether the plan meets its goal."""
        return self.fate.plan is not None and self.missed is None


@dataclass
class Provision:
    """Plans one job. The fields are arguments of `topology.partition`, and `owner` is its `origin`, or empty."""

    search: Search
    #: The model's name.
    model: str
    asked: Constraints
    owner: str = ""
    weights: str = rules.OPEN
    running: Sequence[RunningJob] = ()
    evictable: Sequence[RunningJob] = ()
    others: Sequence[RunningJob] = ()
    #: The verdicts that have failed, for a refusal.
    _failures: list[Verdict] = field(default_factory=list)

    @property
    def _placer(self) -> RingPlacer:
        return RingPlacer(self.search, self.asked, self.owner)

    # ---------------------------------------------------------------- a new job

    def first(self, snapshot: Snapshot) -> Plan:
        """A new job's plan. Raises NoFeasiblePlan, which is an UnmetGoal if only the goal is in the way."""
        mesh = self._at_holders(snapshot, []) if self.asked.survive else snapshot
        best = self.search(mesh, self.asked, None, Effort.WHOLE)
        room = self._room(snapshot, best)
        best = self._spread(room, best)
        if not self.asked.survive:
            return reasons.with_warning(best, self._shared_domain(snapshot, best))
        self._check_domains(room, best)
        for base in self._bases(snapshot, best):
            if (verdict := self._cheapest(self._room(snapshot, base), base)) is not None:
                return self._finished(snapshot, base, verdict)
        if (verdict := self._by_eviction(snapshot, best)) is not None:
            return self._finished(snapshot, best, verdict)
        raise self._refusal(room, best)

    def _room(self, snapshot: Snapshot, plan: Plan) -> Snapshot:
        """The mesh for a plan's means: without the jobs that it evicts, and only where its weights may go."""
        if plan.displaces:
            snapshot = snapshot.with_freed(held_by(job for job in self.evictable if job.id in plan.displaces))
        return self._at_holders(snapshot, rings_of(plan))

    def _at_holders(self, snapshot: Snapshot, rings: Sequence[Plan]) -> Snapshot:
        """The mesh in which a withheld model has devices only where it is known to be, as at the sites of its rings."""
        if self.weights != rules.WITHHELD:
            return snapshot
        known = [self.owner, *(site for ring in rings for site in ring.sites)]
        return without_devices(snapshot, devices_outside(snapshot, withheld_sites(snapshot, self.model, known)))

    def _unclaimed(self, snapshot: Snapshot, loss: Loss | None = None) -> Snapshot:
        """The mesh without the memory that other jobs count on after this loss, or after any (rule 11)."""
        return beside_fallbacks(snapshot, loss, (other.fallbacks for other in self.running))

    def _spread(self, snapshot: Snapshot, plan: Plan) -> Plan:
        """The plan with its replicas in other domains, where that is worth it (rule 10)."""
        rings = rings_of(plan)
        if not 1 < len(rings) <= _SPREAD_RINGS:
            return plan
        for index in range(1, len(rings)):
            if any(shared_domains(snapshot, REGION, [rings[index], earlier], self.owner) for earlier in rings[:index]):
                ring = self._placer.spread(snapshot, rings[index], [*rings[:index], *rings[index + 1 :]])
                changed = _of_rings(snapshot, [*rings[:index], ring, *rings[index + 1 :]])
                if ring is not rings[index] and rate_of(changed) >= (self.asked.min_tokens_per_s or 0.0):
                    rings[index], plan = ring, reasons.with_parts(changed)
        return plan

    def _shared_domain(self, snapshot: Snapshot, plan: Plan) -> tuple[str, Loss] | None:
        """The smallest domain that has all rings, or a shard with its standby, although the mesh has others."""
        for level in (SITE, REGION) if plan.replicas or plan.standbys else ():
            if plan.replicas:
                shared = shared_domains(snapshot, level, rings_of(plan), self.owner)
            else:
                domains = self._placer.domains(snapshot, level, plan)
                shared = [domain for domain in domains if _has_idle_standby(plan, domain)]
            for domain in shared:
                if devices_outside(snapshot, domain.sites):
                    return level, domain
        return None

    def _check_domains(self, snapshot: Snapshot, plan: Plan) -> None:
        """Raise UnmetGoal for what no means could mend: a single region, and an owner without a successor."""
        allowed = placement(snapshot, self.asked, self.owner or None).weights
        regions = {region_of(site) for site in snapshot.sites if site.name in allowed}
        if self.asked.survive == REGION and len(regions) < 2:
            raise self._unmet(reasons.one_region(min(regions)), Shortfall("survive", 2, 1, 1, "regions"))
        for loss in self._losses(snapshot, plan):
            if why := obstacle_to_succession(snapshot, self._job(plan), loss):
                raise self._unmet(why, Shortfall("survive", 1, 0, 1, "successors"))

    def _bases(self, snapshot: Snapshot, best: Plan) -> Iterator[Plan]:
        """Yield the plans to protect: the best, and then those that leave more room, the quickest first (rule 4)."""
        yield best
        asked, room = self.asked, self._unclaimed(self._room(snapshot, replace(best, displaces=())))
        assert asked.survive
        found = []
        if not best.replicas and rules.most_rings(asked) > 1:
            pair = replace(asked, replicas=2, concurrency=asked.concurrency and 2 * asked.concurrency)
            with suppress(NoFeasiblePlan):
                first = rings_of(self.search(room, pair, None, Effort.TRIAL))[0]
                if rate_of(first) >= (asked.min_tokens_per_s or 0.0):
                    found.append(_of_rings(room, [first]))
        domains = self._placer.domains(room, SITE if asked.survive == DEVICE else asked.survive, best)
        for domain in domains[:_OTHER_RINGS]:
            inside = without_devices(room, devices_outside(room, domain.sites))
            meshes = (inside, before_loss(room, domain)) if len(domains) > 1 else (before_loss(room, domain),)
            found.extend(filter(None, (self._base_on(mesh, room) for mesh in meshes)))
        others = {plan.index: plan for plan in found if plan.index != best.index}
        yield from map(reasons.as_second_choice, sorted(others.values(), key=lambda plan: plan.predicted.request_ms))

    def _base_on(self, mesh: Snapshot, room: Snapshot) -> Plan | None:
        """The best plan on a part of the mesh, or None. The standbys of a lone ring may be anywhere in `room`."""
        asked = self.asked
        with suppress(NoFeasiblePlan):
            return self._spread(room, self.search(mesh, asked, None, Effort.TRIAL))
        if asked.standbys:
            with suppress(NoFeasiblePlan):
                bare = self.search(mesh, replace(asked, standbys=0, mirror=False), None, Effort.TRIAL)
                plan = None if bare.replicas else self._with_standbys(room, bare, asked)
                if plan is not None and len(plan.standbys) == asked.standbys and not rules.exceeded_limit(asked, plan):
                    return plan
        return None

    def _by_eviction(self, snapshot: Snapshot, base: Plan) -> Verdict | None:
        """The cheapest means in the memory of the jobs that may be evicted (rule 6). It evicts those in its way."""
        if not self.evictable:
            return None
        everything = replace(base, displaces=tuple(job.id for job in self.evictable))
        if (verdict := self._cheapest(self._room(snapshot, everything), base)) is None:
            return None
        free = {f"{site.name}/{device.name}": device.free_bytes for site in snapshot.sites for device in site.devices}
        lacking = {key: size - free[key] for key, size in verdict.plan.needed_bytes.items()}
        evicted = []
        for job in sorted(self.evictable, key=lambda job: job.id not in base.displaces):
            if any(lacking.get(key, 0) > 0 for key in job.held_bytes):
                evicted.append(job.id)
                lacking = {key: size - job.held_bytes.get(key, 0) for key, size in lacking.items()}
        plan = replace(verdict.plan, displaces=tuple(sorted(evicted)))
        verdict = self._judge(self._room(snapshot, plan), plan)
        return verdict if verdict.is_met else None

    # ---------------------------------------------------------------- a running job

    def again(self, snapshot: Snapshot, previous: Plan | None, others: Sequence[Plan]) -> Plan:
        """The next plan of one ring, beside the job's `others`. A new ring has no `previous`. Raises NoFeasiblePlan."""
        if self.asked.survive:
            snapshot = self._at_holders(snapshot, [*others, *filter(None, [previous])])
        if not others:
            assert previous is not None, "a job's first plan is made by `first`"
            return self._only_ring(snapshot, previous)
        asked = self.asked
        placer = replace(self._placer, effort=Effort.SPARE)
        if not asked.survive:
            near = self.search(snapshot, asked, previous, Effort.WHOLE)
            return near if near.standbys else placer.spread(snapshot, near, others, previous)
        like = previous or smallest(others[0])
        ring = placer.apart(snapshot, like, others, is_further=rules.is_further(asked, like, others))
        if ring is not None:
            return (self._with_standbys(snapshot, ring, asked) or ring) if asked.standbys else ring
        if rules.must_keep_apart(asked, others):
            sites = ", ".join(sorted({site for other in others for site in other.sites}))
            missing = Shortfall("survive", len(others) + 1, len(others), 1, "rings")
            raise self._unmet(f"no further ring fits apart from {sites}", missing)
        anywhere = replace(placer.beside(like, others), max_sites=asked.max_sites)
        return self.search(
            snapshot, replace(anywhere, standbys=asked.standbys, mirror=asked.mirror), previous, Effort.WHOLE
        )

    def _only_ring(self, snapshot: Snapshot, previous: Plan) -> Plan:
        """The next plan of a ring that no other ring protects (rules 8 and 9)."""
        # A successor does not know the fallback plans, and finds their spare copies in this way.
        if (self.asked.survive or self.asked.spare_weights) and not can_stay(snapshot, previous):
            return self._without_idle_standbys(
                snapshot, self._placer.soonest(snapshot, self.asked, previous, Effort.WHOLE)
            )
        if not self.asked.survive:
            return self.search(snapshot, self.asked, previous, Effort.WHOLE)
        plan = self._without_idle_standbys(snapshot, self.search(snapshot, self.asked, previous, Effort.WHOLE))
        if devices_of(plan) == devices_of(previous) or self._judge(snapshot, plan).is_met:
            return plan
        stayed = self._with_standbys(snapshot, previous, self.asked)
        return stayed if stayed is not None and self._judge(snapshot, stayed).is_met else plan

    def _without_idle_standbys(self, snapshot: Snapshot, plan: Plan) -> Plan:
        """The plan without the goal's standbys that would be lost with their shards (rule 8)."""
        if not (self.asked.survive and plan.redundancy and plan.redundancy.standbys):
            return plan
        domains = self._placer.domains(snapshot, self.asked.survive, plan)
        alone = ((standby, replace(plan, standbys=(standby,))) for standby in plan.standbys)
        useful = tuple(standby for standby, own in alone if not any(_has_idle_standby(own, each) for each in domains))
        return with_price(snapshot, replace(plan, standbys=useful))

    def restored(self, snapshot: Snapshot, plan: Plan) -> Plan | None:
        """A running job's plan with the cheapest means that meet its goal again (rule 7); None if there are none."""
        base = with_price(snapshot, smallest(replace(plan, displaces=(), redundancy=None)))
        base = base if self.asked.standbys else with_price(snapshot, replace(base, standbys=()))
        verdict = self._cheapest(self._room(snapshot, base), base)
        return verdict and self._finished(snapshot, base, verdict)

    # ---------------------------------------------------------------- the means

    def _cheapest(self, snapshot: Snapshot, base: Plan) -> Verdict | None:
        """The verdict on `base` with the cheapest means that meet the goal (rule 5); None if none do."""
        bare = self._judge(snapshot, base)
        if bare.is_met:
            return bare
        best: Verdict | None = None
        for verdict in self._means(snapshot, bare):
            if verdict.is_met and (best is None or rules.is_cheaper(verdict.plan, best.plan)):
                best = verdict
                if not rules.is_cheaper(base, best.plan):
                    break
        return best

    def _means(self, snapshot: Snapshot, bare: Verdict) -> Iterator[Verdict]:
        """Yield the verdicts on a plan with standbys, with mirrors, and with rings apart."""
        room = self._unclaimed(snapshot)
        for count, mirror in rules.standbys_to_try(self.asked, bare.plan):
            plan = self._with_standbys(room, bare.plan, replace(self.asked, standbys=count, mirror=mirror))
            if plan is not None and len(plan.standbys) == count and not rules.exceeded_limit(self.asked, plan):
                plan = replace(bare.plan, stages=plan.stages, standbys=plan.standbys)
                plan = replace(with_price(snapshot, plan), redundancy=Redundancy(standbys=count, mirror=mirror))
                yield self._judge(snapshot, plan)
        verdict = bare
        for _ in range(rules.MAX_RINGS):
            if verdict.is_met or (plan := self._with_ring_apart(room, verdict)) is None:
                return
            yield (verdict := self._judge(snapshot, plan))

    def _with_standbys(self, snapshot: Snapshot, ring: Plan, asked: Constraints) -> Plan | None:
        """A ring where it is, with as many of the standbys that are `asked` for as fit; None if it cannot stay."""
        with suppress(NoFeasiblePlan):
            one_ring = replace(self._placer.one_ring(ring), standbys=asked.standbys, mirror=asked.mirror)
            plan = self.search(snapshot, one_ring, ring, Effort.IN_PLACE)
            if devices_of(plan) == devices_of(ring):
                return plan
        return None

    def _with_ring_apart(self, snapshot: Snapshot, verdict: Verdict) -> Plan | None:
        """A plan that has failed, with one more ring. If it may have no more, its last ring in the worst loss moves."""
        rings = [with_price(snapshot, ring) for ring in rings_of(verdict.plan)]
        hit = [ring for ring in rings if verdict.worst.hits(vital_places(snapshot, ring, self.owner))]
        lacks_rate = verdict.missed is not None and verdict.missed.constraint == "min_tokens_per_s"
        if len(hit) < len(rings) and not lacks_rate:  # a ring is left, and it is too slow
            return None
        is_further = len(rings) < rules.most_rings(self.asked)
        if not is_further:
            if len(hit) < 2:
                return None
            rings = [ring for ring in rings if ring is not hit[-1]]
        if (ring := self._placer.apart(snapshot, rings[0], rings, is_further=is_further)) is None:
            return None
        plan = _of_rings(snapshot, [*rings, ring])
        return None if rules.exceeded_limit(self.asked, plan) else plan

    def _finished(self, snapshot: Snapshot, base: Plan, verdict: Verdict) -> Plan:
        """The plan of a verdict, with its `redundancy` and the reasons for it."""
        plan = verdict.plan
        redundancy = replace(
            plan.redundancy or Redundancy(),
            rings=1 + len(plan.replicas),
            spare_bytes=sum(verdict.copies.values()),
            price_per_hour=max(0.0, price_of(snapshot, [plan]) - price_of(snapshot, [base])),
            text_tokens=rules.goal_tokens(self.asked, plan),
            pause_s=verdict.fate.stall_s,
            tokens_per_s=verdict.tokens_per_s,
            fallbacks=verdict.fallbacks,
        )
        plan = replace(plan, redundancy=redundancy)
        return reasons.with_goal(plan, base, self.asked, worst=verdict.worst, copied_at=sorted(verdict.copies))

    # ---------------------------------------------------------------- judging a plan

    def _job(self, plan: Plan) -> PlacedJob:
        return PlacedJob(
            "",
            plan,
            self.owner,
            constraints=rules.with_means(self.asked, plan.redundancy),
            positions=rules.goal_tokens(self.asked, plan),
            is_withheld=self.weights == rules.WITHHELD,
        )

    def _losses(self, snapshot: Snapshot, plan: Plan) -> list[Loss]:
        assert self.asked.survive, "only a goal has losses to judge"
        return losses_of(snapshot, self.asked.survive, used_places(snapshot, rings_of(plan), self.owner))

    def _judge(self, snapshot: Snapshot, plan: Plan) -> Verdict:
        """Predict each loss of the goal, once all spare copies that can be made are in place (rules 1 to 3)."""
        snapshot = with_loaded(snapshot, rings_of(plan))
        verdicts = []
        for loss in self._losses(snapshot, plan):
            verdicts.append(self._judge_loss(snapshot, plan, loss))
            if verdicts[-1].fate.plan is None:
                break
        worst = max(verdicts, key=lambda verdict: (not verdict.is_met, verdict.fate.stall_s))
        copies: dict[str, int] = defaultdict(int)
        for site, size in (copy for verdict in verdicts for copy in verdict.copies.items()):
            copies[site] += size
        worst = worst._replace(
            tokens_per_s=min(verdict.tokens_per_s for verdict in verdicts),
            fallbacks=tuple(fallback for verdict in verdicts for fallback in verdict.fallbacks),
            copies=dict(copies),
        )
        if not worst.is_met:
            self._failures.append(worst)
        return worst

    def _judge_loss(self, snapshot: Snapshot, plan: Plan, loss: Loss) -> Verdict:
        job, ring = self._job(plan), rings_of(plan)[0]
        fallback, uncopied, copies, memory = None, "", dict[str, int](), tuple[FallbackMemory, ...]()
        if stops(snapshot, job, loss):
            scope, uncopied = spare_scope(self._spare_facts(ring))
            takers = takers_of(snapshot, self.asked, ring, self.owner, scope)
            with suppress(NoFeasiblePlan):
                fallback = self._fallback(snapshot, job, loss, takers, Effort.TRIAL)
        if fallback is not None:
            lost = filter(loss.takes, vital_places(snapshot, ring, self.owner))
            memory = (memory_of(fallback, plan, lost, is_for_goal=True),)
            disks = Disks(snapshot, fallback.model, ring)
            if obstacle := obstacle_to_copies(fallback, snapshot, disks, takers):
                uncopied = uncopied or obstacle
            else:
                uncopied, copies = "", dict(disks.transfer(fallback.stages).lacking_bytes)
                snapshot = with_loaded(snapshot, [fallback])
        loads = loads_after(loss, (other.fallbacks for other in (*self.running, *self.others)))
        fate = predict(snapshot, job, loss, by_fallback(fallback, reasons.NO_PLAN)).beside(loads)
        missed = None if fate.plan is None else rules.missed(self.asked, fate)
        tokens_per_s = max((ring.predicted.tokens_per_s for ring in fate.serving), default=0.0)
        return Verdict(plan, loss, fate, missed, uncopied if fate.transfer_s else "", tokens_per_s, memory, copies)

    def _fallback(self, snapshot: Snapshot, job: PlacedJob, loss: Loss, takers: frozenset[str], effort: Effort) -> Plan:
        """The plan that would replace a job's first ring, beside other jobs' (rule 11). Raises NoFeasiblePlan."""
        ring = replace(rings_of(job.plan)[0], standbys=(), displaces=())
        mesh = self._unclaimed(snapshot, loss)
        mesh = before_loss(mesh, with_cut_off(snapshot, job, loss), takers)
        asked = replace(self._placer.one_ring(ring), min_tokens_per_s=self.asked.min_tokens_per_s)
        return self._placer.soonest(mesh, asked, ring, effort)

    def _spare_facts(self, ring: Plan) -> SpareFacts:
        return SpareFacts(
            self.asked.spare_weights,
            ring.sites,
            is_withheld=self.weights == rules.WITHHELD,
            is_restricted=self.weights == rules.RESTRICTED or self.asked.private,
            has_goal=True,
        )

    # ---------------------------------------------------------------- refusals

    def _refusal(self, snapshot: Snapshot, best: Plan) -> UnmetGoal:
        """The error that says what the means which came closest lack."""
        bare, notes = self._failures[0], []
        room = self._unclaimed(snapshot)
        try:
            ring = self._placer.quickest(room, rings_of(best), bare.worst)
        except NoFeasiblePlan:
            notes.append(f"no further ring fits outside {bare.worst.name}")
        else:
            larger = _of_rings(snapshot, [*rings_of(best), ring])
            if limit := reasons.limit_of_rings(self.asked, larger):
                notes.append(limit)
            else:
                self._judge(snapshot, larger)
        outlasting = [verdict for verdict in self._failures if verdict.missed is not None]
        if not outlasting:
            return self._without_plan(snapshot, bare, notes)
        closest = min(outlasting, key=_distance)
        assert closest.missed is not None
        ways: tuple[Relaxation, ...] = ()
        if closest.missed.constraint == "max_pause_s":
            enough = {"max_pause_s": float(math.ceil(closest.fate.stall_s))}
            layout = reasons.layout(closest.plan)
            ways = (Relaxation(tuple(enough.items()), layout, closest.plan.predicted.token_ms, enough),)
        notes = [*filter(None, [closest.uncopied]), *notes]
        why = f"after the loss of {closest.worst.name}, {closest.missed}"
        return self._unmet(why, closest.missed, notes=notes, relaxations=ways)

    def _without_plan(self, snapshot: Snapshot, bare: Verdict, notes: Sequence[str]) -> UnmetGoal:
        """The error for a job that has no way at all to go on after a loss."""
        lost = bare.worst.name
        if self.weights == rules.WITHHELD:
            notes = [*notes, "its weights are withheld"]
        if bare.fate.why == reasons.NO_PLAN:
            try:
                self._fallback(snapshot, self._job(bare.plan), bare.worst, frozenset(), Effort.WHOLE)
            except NoFeasiblePlan as error:
                if any(bare.worst.hits(each.lost) for job in self.running for each in job.fallbacks):
                    notes = [*notes, "other jobs count on some memory for that loss"]
                why = f"without {lost}, {'; '.join(map(str, error.shortfalls))}"
                return self._unmet(why, *error.shortfalls, notes=notes)
        why = f"without {lost}, {bare.fate.why}"
        return self._unmet(why, Shortfall("survive", 1, 0, 1, "plans"), notes=notes)

    def _unmet(
        self,
        why: str,
        *shortfalls: Shortfall,
        notes: Sequence[str] = (),
        relaxations: tuple[Relaxation, ...] = (),
    ) -> UnmetGoal:
        return UnmetGoal(self.model, shortfalls, tuple(notes), relaxations, f"survive={self.asked.survive}: {why}")


def _of_rings(snapshot: Snapshot, rings: Sequence[Plan]) -> Plan:
    """The plan of these rings, with their shares and their price."""
    return with_price(snapshot, sharing(rings))


def _has_idle_standby(plan: Plan, loss: Loss) -> bool:
    """Whether a loss would take a standby together with the shard that it covers."""
    covered = ((standby, plan.stages[standby.stage].shards[standby.rank]) for standby in plan.standbys)
    return any(loss.takes(standby.key) and loss.takes(shard.key) for standby, shard in covered)


def _distance(verdict: Verdict) -> tuple[bool, float]:
    """A sort key that puts the verdict first which is easiest to mend: a longer pause, or else the least miss."""
    assert verdict.missed is not None
    return verdict.missed.constraint != "max_pause_s", verdict.missed.missing / verdict.missed.required
