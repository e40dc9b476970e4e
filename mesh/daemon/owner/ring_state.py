"""The state of a job's rings at its owner: each ring by itself, and their sum, which is the job's status."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import cached_property

import trio

from mesh.daemon.jobs.memory import Claimant, Purpose
from mesh.daemon.jobs.progress import JobProgress, LoadProgress, ShardListener, SiteProgress, weight_sizes
from mesh.daemon.owner.crashes import CrashRecord
from mesh.daemon.owner.decision import ranking
from mesh.daemon.owner.decision.ranking import Change, Patience, RingFacts, ranked
from mesh.daemon.owner.decision.suspicions import Suspicions
from mesh.daemon.owner.lifecycle import Lifecycle
from mesh.daemon.owner.listing import joined
from mesh.daemon.owner.state.feedback import DeviceFeedback
from mesh.daemon.owner.state.ownership import Ownership
from mesh.daemon.owner.state.speed import RingSpeed
from mesh.daemon.owner.state.standbys import StandbyState
from mesh.errors import MeshError
from mesh.protocol.job_states import TRANSITIONS, JobState
from mesh.weights.locate import root_of, shown
from mesh.wire.v1 import peer_pb2
from topology.constraints import GOAL_KEYS, Constraints
from topology.plan import FallbackMemory, Plan, Redundancy
from topology.recovery.mirror_offer import PlacedMirror
from topology.survival.rules import with_means

#: A job has its standbys once, so all but one of its rings do without these constraints.
WITHOUT_STANDBYS: Mapping[str, object] = {"standbys": None, "mirror": None}
#: The constraints of a ring that follows load. It stays where it is, and evicts only what anybody may.
SCALED: Mapping[str, object] = {
    **WITHOUT_STANDBYS,
    **dict.fromkeys(GOAL_KEYS),
    "replicas": 1,
    "rebalance": False,
    "priority": 0,
}
_STARTING = (JobState.PLANNING, JobState.FETCHING, JobState.LOADING)


@dataclass(eq=False)
class RingState(Lifecycle):
    """The owner's state of one ring of `job`. Its `plan` lists no replicas. Each change updates the job's status.

    Hosts and workers know only rings, so the field `job` of their messages is a ring's `id`. Workers are named
    `site/device`.
    """

    job: RingSet = field(repr=False)
    #: Where its constraints differ from the job's. None removes a constraint. Replace the mapping to change it.
    overrides: Mapping[str, object] = field(default_factory=dict)
    #: For a ring that follows load: whose requests have started it. None for a ring that the job's plan lists.
    scaled_for: Purpose | None = None
    #: Whether it has had a loss that no mirror made up for.
    has_to_move: bool = False

    #: See `mesh.daemon.owner.decision.ranking` for these two.
    is_placed: bool = False
    intact_share: float = 0.0
    #: The plan that was chosen for its next epoch, until that begins. A successor finds a former owner's `target` here.
    next_plan: Plan | None = None
    #: The plan to go back to when lost sites return: that which has served last, at any owner, or else the first.
    home: Plan | None = field(default=None, repr=False)
    #: The last epoch in which a request has got a token, here or at a former owner.
    answered_in: int = 0
    #: The last epoch in which weights have arrived; 0 if none have.
    fetched_in: int = 0
    #: Whether a mirror or a successor is taking over, with the KV caches of the ring's requests.
    is_failing_over: bool = False
    #: See `RingFacts`.
    is_interrupted: bool = False
    move: Change | None = None
    #: The plan to which it is moving, whose workers may be loading already.
    target: Plan | None = field(default=None, repr=False)

    feedback: DeviceFeedback = field(default_factory=DeviceFeedback, repr=False)
    speed: RingSpeed = field(default_factory=RingSpeed, repr=False)
    standbys: StandbyState = field(default_factory=StandbyState)
    _background: list[LoadProgress] = field(default_factory=list, repr=False)
    _parsed: tuple[Constraints, Mapping[str, object], Constraints] | None = field(default=None, repr=False)

    def __post_init__(self) -> None:
        self.feedback.faulty = self.job.faulty_devices
        self.recovery_log.totals = self.job.recovery_log

    # ---------------------------------------------------------------- what all rings of the job share

    @property
    def owner(self) -> str:
        """The site that coordinates the job."""
        return self.job.owner

    @property
    def model(self) -> str:
        """See `RingSet.model`."""
        return self.job.model

    @property
    def content(self) -> str:
        """See `RingSet.content`."""
        return self.job.content

    @property
    def crashes(self) -> CrashRecord:
        """See `RingSet.crashes`."""
        return self.job.crashes

    @property
    def dials(self) -> dict[tuple[str, str], str]:
        """See `RingSet.dials`."""
        return self.job.dials

    @property
    def constraints(self) -> dict[str, object]:
        """The job's constraints with the ring's `overrides`."""
        return {key: value for key, value in {**self.job.constraints, **self.overrides}.items() if value is not None}

    @property
    def wanted(self) -> Constraints:
        """The parsed `constraints`. Raises ConstraintError."""
        of_job = self.job.wanted
        if not self.overrides:
            return of_job
        if self._parsed is None or self._parsed[0] is not of_job or self._parsed[1] is not self.overrides:
            self._parsed = of_job, self.overrides, Constraints.parse(self.constraints)
        return self._parsed[2]

    def claimant(self, purpose: Purpose) -> Claimant:
        """The ring as it asks for memory: as its job does, unless it is scaled."""
        if self.scaled_for is not None:
            return Claimant(self.id, self.owner, self.scaled_for, self.wanted.priority)
        return self.job.claimant(purpose)._replace(id=self.id)

    def raise_if_unavailable(self) -> None:
        """Raise the error for a request that is not to wait for the ring: see `RingSet.raise_if_unavailable`."""
        self.job.raise_if_unavailable()
        self.raise_if_ended()

    # ---------------------------------------------------------------- its place among the job's rings

    @property
    def is_scaled(self) -> bool:
        """Whether the ring follows load."""
        return self.scaled_for is not None

    @property
    def is_stuck(self) -> bool:
        """Whether the ring waits for capacity or for sleeping sites."""
        return not self.is_placed and bool(self.waiting)

    @property
    def facts(self) -> RingFacts:
        """The ring as `mesh.daemon.owner.decision.ranking` sees it."""
        return RingFacts(
            self.id,
            is_ready=self.is_ready,
            is_placed=self.is_placed,
            is_scaled=self.is_scaled,
            intact_share=self.intact_share,
            move=self.move,
            has_served=self.has_served,
            is_interrupted=self.is_interrupted,
        )

    @property
    def patience(self) -> Patience:
        """What the ring waits for instead of failing: see `ranking.patience`."""
        job = self.job
        return ranking.patience(
            self.facts, job.ring_facts, has_served=job.has_served, outlasts_errors=job.outlasts_errors
        )

    @property
    def is_covered(self) -> bool:
        """Whether the job goes on without this ring: see `ranking.is_covered`."""
        return ranking.is_covered(self.id, self.job.ring_facts)

    @property
    def devices(self) -> frozenset[str]:
        """The devices (`site/device`) on which the ring computes or is about to, or else did last."""
        return frozenset[str]().union(*(plan.devices for plan in (self.plan, self.next_plan, self.target) if plan))

    def place(self, plan: Plan) -> None:
        """Give the ring the devices of `plan` for its next epoch."""
        self.is_placed, self.next_plan = True, plan
        self.notify()

    def unplace(self, lost: frozenset[str]) -> None:
        """Record that the ring needs a new plan. Its workers at the `lost` sites are gone."""
        if self.is_placed:
            stages = self.plan.stages if self.plan else ()
            intact = (stage for stage in stages if lost.isdisjoint(shard.site for shard in stage.shards))
            self.intact_share = sum(stage.end - stage.start for stage in intact) / (stages[-1].end if stages else 1)
            self.is_placed, self.next_plan = False, None
            self.notify()

    def begin_move(self, change: Change, target: Plan | None) -> None:
        """Count the ring as moving, and keep its siblings off the devices of `target`."""
        self.move = change
        if target is not None:
            self.retarget(target)

    def retarget(self, plan: Plan) -> None:
        """Set the `target`, or replace it by the same plan with the names of the workers that load it."""
        self.target = plan
        self.notify()  # its successors need to know

    def end_move(self) -> None:
        """Count the ring as staying where it is."""
        self.move = self.target = None

    # ---------------------------------------------------------------- its epochs

    @property
    def epoch(self) -> tuple[int, str]:
        """The totally ordered (counter, owner) pair by which workers refuse old messages."""
        return (self.counter, self.owner)

    @property
    def sites(self) -> frozenset[str]:
        """The sites that have workers of the ring, standbys included."""
        if self.plan is None:
            return frozenset()
        return frozenset((*self.plan.sites, *(standby.site for standby in self.plan.standbys)))

    def begin_epoch(self, plan: Plan) -> None:
        """Start the next epoch, on `plan`. Nothing of it is loaded yet."""
        self.job.note_epoch(self.counter + 1)
        self.plan, self.next_plan, self.is_placed = plan, None, True
        self.counter += 1
        self.waiting, self.wakes = "", None
        self.speed = RingSpeed()
        self.set_progress(JobProgress())

    def amend_plan(self, plan: Plan) -> None:
        """Replace the plan within an epoch: the same ring, with other standbys or predictions."""
        self.plan = plan
        self.notify()

    def set_progress(self, progress: JobProgress) -> None:
        """Record how far the weights are fetched or loaded."""
        if any(each.step == "receiving" and each.done_bytes for each in progress.steps):
            self.fetched_in = self.counter
        super().set_progress(progress)

    @contextmanager
    def in_background(self, plan: Plan) -> Iterator[ShardListener]:
        """Yield a listener for the shards of `plan`, whose transfers show in `transfers` during the block."""
        self._background.append(progress := LoadProgress(self.owner, weight_sizes(plan), trio.current_time))
        try:
            yield progress.report
        finally:
            self._background.remove(progress)

    @property
    def transfers(self) -> list[SiteProgress]:
        """The transfers for which the ring does not wait: of moves, longer contexts, standbys and spare copies."""
        steps = (step for each in self._background for step in each.sites)
        return [each for each in steps if each.step == "receiving" and each.done_bytes < each.total_bytes]

    def set_standbys(self, standbys: StandbyState) -> None:
        """Replace the state of the ring's standbys and automatic mirrors."""
        self.standbys = standbys
        self.notify()

    def notify(self) -> None:
        """Wake the tasks that wait for a change of the ring, and update the job."""
        super().notify()
        self.job.sum_up_rings()


@dataclass(eq=False)
class RingSet(Lifecycle):
    """A job as its rings know it: the base class of `OwnedJob`.

    While a job has rings and has not ended, the fields of `Lifecycle` sum the rings up, and only `sum_up_rings` writes
    them. Its `plan` lists the rings that are placed and do not follow load.
    """

    model: str
    strategy: str
    #: The constraints as submitted, for records. Read `wanted`, and change them with `constrain`.
    constraints: dict[str, object]
    #: The site that coordinates the job.
    owner: str
    #: Identifies the model's files, once they were inspected: see `ModelInfo.content`.
    content: str = ""
    #: Whether an HTTP request started it. Such a job fails rather than cut off another model's answers.
    is_requested: bool = False
    #: The total memory that the first plan needs, set once the quota check has passed.
    claimed_bytes: int = 0
    #: The submitter's memory quota: infinite if there is none, and 0 if it is unknown.
    quota_bytes: float = 0.0
    #: The error for requests while the job has been waiting for capacity for longer than a request may.
    overdue: MeshError | None = None
    #: Whether the job's files were replaced, by the last `JobControl.can_reload`.
    has_replaced_files: bool = False
    #: By sorted pair of sites: which of the two opens the connections between their workers (`deployment.routes`).
    dials: dict[tuple[str, str], str] = field(default_factory=dict)
    #: See `DeviceFeedback.faulty`.
    faulty_devices: dict[str, str] = field(default_factory=dict)
    crashes: CrashRecord = field(default_factory=CrashRecord, repr=False)
    suspicions: Suspicions = field(default_factory=Suspicions, repr=False)
    #: The oldest first. The first ring that a job gets has the job's id.
    rings: tuple[RingState, ...] = field(default=(), repr=False)
    ownership: Ownership = field(default_factory=Ownership)
    #: The means of its constraint `survive`, from its first plan on. Change them with `equip`.
    redundancy: Redundancy | None = None
    #: The memory that its fallback plans count on, until a ring begins an epoch.
    fallback_memory: tuple[FallbackMemory, ...] = ()
    #: The plans of the rings from which `plan` was last made.
    _listed: tuple[Plan, ...] = field(default=(), repr=False)

    @cached_property
    def asked(self) -> Constraints:
        """The constraints, parsed once. Raises ConstraintError."""
        return Constraints.parse(self.constraints)

    @cached_property
    def wanted(self) -> Constraints:
        """The constraints with the standbys of its goal. Raises ConstraintError."""
        return with_means(self.asked, self.redundancy)

    def constrain(self, **changes: object) -> None:
        """Change some constraints, and remove those whose value is None. The rings follow. Raises ConstraintError."""
        changed = {key: value for key, value in {**self.constraints, **changes}.items() if value is not None}
        self.asked, self.constraints = Constraints.parse(changed), changed
        self.wanted = with_means(self.asked, self.redundancy)
        self.notify()

    def equip(self, redundancy: Redundancy | None) -> None:
        """Set the means of the job's goal. Its rings and its reconciler follow."""
        self.redundancy = redundancy
        self.wanted = with_means(self.asked, redundancy)
        self.plan = self.plan and self.with_redundancy(self.plan)
        self.notify()

    def with_redundancy(self, plan: Plan) -> Plan:
        """A plan of the job with the present means of its goal, which the plan of a ring may predate."""
        return plan if plan.redundancy == self.redundancy else replace(plan, redundancy=self.redundancy)

    @property
    def outlasts_errors(self) -> bool:
        """Whether the job waits and tries again after evictions and repeated errors."""
        return False

    @property
    def names_users(self) -> bool:
        """Whether the job is only for named users."""
        return False

    @property
    def epoch(self) -> tuple[int, str]:
        """The totally ordered (counter, owner) pair by which the claims of two owners are compared."""
        return (self.counter, self.owner)

    @property
    def model_name(self) -> str:
        """The model's name as users see it: never a path, and not a root hash once the model's own name is known."""
        if self.plan is None or not root_of(self.model):
            return shown(self.model)
        return (self.plan.model.default_adapter or self.plan.model).name

    @property
    def context_may_grow(self) -> bool:
        """Whether the job's context follows its requests: see `mesh.daemon.owner.proposals.growth`."""
        return self.plan is not None and self.plan.elastic is not None and self.wanted.context is None

    def claimant(self, purpose: Purpose) -> Claimant:
        """The job as it asks for the memory of a ring."""
        return Claimant(self.id, self.owner, purpose, self.wanted.priority)

    def transition(self, wanted: JobState) -> None:
        """Enter a state: see `Lifecycle.transition`. A job's end is that of its rings too."""
        super().transition(wanted)
        for ring in self.rings if self.ended else ():
            ring.state, ring.error = self.state, self.error
            ring.notify()

    @property
    def _failure(self) -> str:
        return f"with {self.model}: {self.error}"

    def raise_if_unavailable(self) -> None:
        """Raise the error for a request that is not to wait for the job: it has ended, or is `overdue`."""
        self.raise_if_ended()
        if self.overdue is not None:
            raise type(self.overdue)(str(self.overdue))

    # ---------------------------------------------------------------- its rings

    @property
    def ring_facts(self) -> list[RingFacts]:
        """The rings as `mesh.daemon.owner.decision.ranking` sees them."""
        return [ring.facts for ring in self.rings]

    @property
    def listed_rings(self) -> list[RingState]:
        """The rings that the job keeps whatever its load."""
        return [ring for ring in self.rings if not ring.is_scaled]

    @property
    def lead(self) -> RingState:
        """The ring that the job's status describes: the oldest that serves, or else the next that will."""
        return self._lead_of(list(self.rings))

    def _lead_of(self, rings: list[RingState]) -> RingState:
        oldest = rings[0]
        # A new job is not shown as ready by a quicker ring, or its plan would change its order a moment later.
        if len(rings) == 1 or (self.state in _STARTING and oldest.state in _STARTING and oldest.is_placed):
            return oldest
        if placed := [ring for ring in rings if ring.is_placed and ring.plan is not None]:
            return min(placed, key=lambda ring: not ring.is_ready)
        order = list(ranked([ring.facts for ring in rings]))
        return min(rings, key=lambda ring: (ring.plan is None, ring.is_scaled, order.index(ring.id)))

    def _lead_first(self, rings: list[RingState]) -> list[RingState]:
        """The lead of these rings, and then the others that are placed."""
        lead = self._lead_of(rings)
        return [lead, *(ring for ring in rings if ring is not lead and ring.is_placed)]

    def sum_up_rings(self) -> None:
        """Bring the job's status up to date with its rings, and forget those that have ended."""
        if not self.ended:
            self.rings = tuple(ring for ring in self.rings if not ring.ended)
            lead = self.lead
            is_allowed = lead.state == self.state or lead.state in TRANSITIONS[self.state]
            self.state = lead.state if is_allowed else JobState.RECOVERING
            self.waiting, self.wakes, self.progress = lead.waiting, lead.wakes, lead.progress
            self.has_served |= any(ring.has_served for ring in self.rings)
            self.overdue = None if self.is_asleep else self.overdue
            self._list_rings()
        self.notify()

    def _list_rings(self) -> None:
        first, *others = self._lead_first(self.listed_rings)
        if first.plan is not None:
            plans = (first.plan, *filter(None, (ring.plan or ring.next_plan for ring in others)))
            if list(map(id, plans)) != list(map(id, self._listed)):
                self._listed, self.plan = plans, self.with_redundancy(joined(plans, asked=self.wanted.replicas))

    def note_epoch(self, ring_counter: int) -> None:
        """Count a ring's new epoch. No ring's counter exceeds the job's, and a further ring does not raise it."""
        self.counter = max(self.counter + (ring_counter > 1), ring_counter)
        self.overdue = None
        self.fallback_memory = ()

    def devices_beside(self, ring: RingState | None, *, only_placed: bool = False) -> frozenset[str]:
        """The devices (`site/device`) of the rings other than `ring`."""
        others = (other for other in self.rings if other is not ring and (other.is_placed or not only_placed))
        return frozenset[str]().union(*(other.devices for other in others))

    @property
    def sites(self) -> frozenset[str]:
        """The sites that have workers of the job, standbys included."""
        return frozenset[str]().union(*(ring.sites for ring in self.rings))

    @property
    def serving_sites(self) -> frozenset[str]:
        """The sites of the rings that serve now, with those of their standbys and mirrors."""
        plans = [ring.standbys.with_mirrors(ring.plan) for ring in self.rings if ring.is_ready and ring.plan]
        return frozenset(site for plan in plans for site in (*plan.sites, *(each.site for each in plan.standbys)))

    @property
    def held_bytes(self) -> dict[str, int]:
        """The memory that the listed rings need, by `site/device`, with standbys but without spare memory."""
        if self.ended or self.plan is None or self.wakes is not None:
            return {}
        plans = self._listed or (self.plan,)
        return dict(sum((Counter(plan.needed_bytes) for plan in plans), Counter[str]()))

    @property
    def scaled_plans(self) -> dict[str, Plan]:
        """The plans of the rings that follow load, by id."""
        return {ring.id: ring.plan for ring in self.rings if ring.is_scaled and ring.plan and not self.ended}

    @property
    def charged_bytes(self) -> int:
        """The memory that counts against the submitter's quota, without automatic mirrors and scaled rings."""
        return max(self.claimed_bytes, sum(self.held_bytes.values()))

    @property
    def mirrors(self) -> tuple[PlacedMirror, ...]:
        """The automatic mirrors of all rings."""
        return tuple(mirror for ring in self.rings for mirror in ring.standbys.mirrors)

    @property
    def automatic_bytes(self) -> dict[str, int]:
        """The memory of all rings' automatic mirrors and prefillers, by worker (`site/device`)."""
        return {key: size for ring in self.rings for key, size in ring.standbys.automatic_bytes.items()}

    @property
    def shown_plan(self) -> Plan | None:
        """The plan as users see it: the `lead` first, with its automatic spares, and the rings that follow load."""
        if self.plan is None or not self.rings:
            return self.plan
        lead, *others = self._lead_first(list(self.rings))
        first = self.with_redundancy(lead.standbys.with_prefiller(lead.standbys.with_mirrors(lead.plan or self.plan)))
        scaled = (
            f"a replica runs at {', '.join(plan.sites)} while the load lasts" for plan in self.scaled_plans.values()
        )
        first = replace(first, why=(*first.why, *(mirror.offer.why for mirror in self.mirrors), *scaled))
        return joined(
            [first, *filter(None, (ring.plan or ring.next_plan for ring in others))], asked=self.wanted.replicas
        )


def wire_epoch(of: RingState | RingSet) -> peer_pb2.Epoch:
    """The present epoch of a ring or a training as its calls to hosts name it, with its job's term."""
    title = (of.job if isinstance(of, RingState) else of).ownership
    predecessor = "" if of.recovery_log.has_served else title.taken_from
    return peer_pb2.Epoch(
        counter=of.counter, owner=of.owner, term=title.term, appointments=title.appointments, predecessor=predecessor
    )
