"""One ring of a job as its owner sees it: its state, and notifications when that changes."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property

import trio

from mesh.daemon.jobs.memory import Claimant, Purpose
from mesh.daemon.jobs.progress import JobProgress, LoadProgress, ShardListener, SiteProgress, weight_sizes
from mesh.daemon.owner.crashes import CrashRecord
from mesh.daemon.owner.recovery import RecoveryLog
from mesh.daemon.owner.state.feedback import DeviceFeedback
from mesh.daemon.owner.state.speed import RingSpeed
from mesh.daemon.owner.state.standbys import StandbyState
from mesh.errors import JobCancelled, JobFailed, MeshError
from mesh.protocol.job_states import ENDED, JobState, next_state
from mesh.weights.locate import root_of, shown
from mesh.wire.v1 import peer_pb2
from topology.constraints import Constraints
from topology.plan import Plan, Stage

logger = logging.getLogger(__name__)


@dataclass
class RingState:
    """The owner's state of one ring. Its methods change the state, and wake the tasks that wait in `changed`.

    Hosts and workers know only rings, so the field `job` of their messages is a ring's `id`. Workers are named
    `site/device`. `state` changes only in `transition`: see `mesh.protocol.job_states`.
    """

    id: str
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

    state: JobState = JobState.PLANNING
    #: The number of the present epoch; 0 before the first.
    counter: int = 0
    plan: Plan | None = None
    #: While `plan` fetches its weights after a loss: the former plan, whose surviving workers stay meanwhile.
    parked_plan: Plan | None = None
    #: Whether any epoch has served: here, before a restart, or at a former owner.
    has_served: bool = False
    #: The stages that have served last, and so are on their sites' disks whatever gossip says.
    on_disk: tuple[Stage, ...] = field(default=(), repr=False)
    #: The last epoch in which weights have arrived; 0 if none have.
    fetched_in: int = 0
    #: The total memory that the first plan needs, set once the quota check has passed.
    claimed_bytes: int = 0
    #: The submitter's memory quota: infinite if there is none, and 0 if it is unknown.
    quota_bytes: float = 0.0
    #: What the ring waits for, in words for its users; empty if nothing holds it up.
    waiting: str = ""
    #: While it `waiting` for sleeping sites: the sites of its next plan, which have to stay awake for each other.
    #: Empty while it is asleep itself, and None at all other times.
    wakes: tuple[str, ...] | None = None
    #: The error for requests while the job has been waiting for capacity for longer than a request may.
    overdue: MeshError | None = None
    #: Whether a mirror is taking over, with the KV caches of the ring's requests.
    is_failing_over: bool = False
    #: Whether the job's files were replaced, by the last `JobControl.can_reload`.
    has_replaced_files: bool = False
    #: Why the ring has failed.
    error: MeshError | None = None
    #: By sorted pair of sites: which of the two opens the connections between their workers (`deployment.routes`).
    dials: dict[tuple[str, str], str] = field(default_factory=dict)
    #: By request: how often in a row the ring broke under it, and how many tokens it had then.
    breaks: dict[str, tuple[int, int]] = field(default_factory=dict)

    progress: JobProgress = field(default_factory=JobProgress)
    feedback: DeviceFeedback = field(default_factory=DeviceFeedback, repr=False)
    speed: RingSpeed = field(default_factory=RingSpeed, repr=False, compare=False)
    crashes: CrashRecord = field(default_factory=CrashRecord, repr=False, compare=False)
    standbys: StandbyState = field(default_factory=StandbyState)
    recovery_log: RecoveryLog = field(default_factory=RecoveryLog, repr=False)
    _background: list[LoadProgress] = field(default_factory=list, repr=False, compare=False)
    _changed: trio.Event = field(default_factory=trio.Event, repr=False)

    @cached_property
    def wanted(self) -> Constraints:
        """The constraints, parsed once. Raises ConstraintError."""
        return Constraints.parse(self.constraints)

    def constrain(self, **changes: object) -> None:
        """Change some constraints, and remove those whose value is None. Raises ConstraintError."""
        changed = {key: value for key, value in {**self.constraints, **changes}.items() if value is not None}
        self.wanted, self.constraints = Constraints.parse(changed), changed

    def claimant(self, purpose: Purpose) -> Claimant:
        """The ring as it asks for memory."""
        return Claimant(self.id, self.owner, purpose, self.wanted.priority)

    @property
    def epoch(self) -> tuple[int, str]:
        """The totally ordered (counter, owner) pair by which workers refuse old messages."""
        return (self.counter, self.owner)

    @property
    def model_name(self) -> str:
        """The model's name as users see it: never a path, and not a root hash once the model's own name is known."""
        if self.plan is None or not root_of(self.model):
            return shown(self.model)
        return (self.plan.model.default_adapter or self.plan.model).name

    @property
    def context_may_grow(self) -> bool:
        """Whether the ring's context follows its requests: see `mesh.daemon.owner.planning.growth`."""
        return self.plan is not None and self.plan.elastic is not None and self.wanted.context is None

    @property
    def held_bytes(self) -> dict[str, int]:
        """The memory that the plan needs, by `site/device`, with standbys and replicas but without spare memory."""
        return {} if self.ended or self.plan is None or self.wakes is not None else self.plan.needed_bytes

    @property
    def charged_bytes(self) -> int:
        """The memory that counts against the submitter's quota, without automatic mirrors and scaled replicas."""
        return max(self.claimed_bytes, sum(self.held_bytes.values()))

    @property
    def sites(self) -> frozenset[str]:
        """The sites that have workers of the ring, standbys included."""
        if self.plan is None:
            return frozenset()
        return frozenset((*self.plan.sites, *(standby.site for standby in self.plan.standbys)))

    @property
    def is_ready(self) -> bool:
        """Whether the ring serves requests."""
        return self.state == JobState.READY

    @property
    def is_asleep(self) -> bool:
        """Whether the ring holds nothing because its sites sleep, and would wake them for a request."""
        return self.wakes == () and not self.ended

    @property
    def ended(self) -> bool:
        """Whether the ring has ended for good."""
        return self.state in ENDED

    def transition(self, wanted: JobState) -> None:
        """Enter a state, unless the ring has ended. Raises TransitionError where `TRANSITIONS` does not allow it."""
        before, self.state = self.state, next_state(self.state, wanted)
        if self.state != before:
            why = f" with {self.model}: {self.error}" if self.state == JobState.FAILED and self.error else ""
            logger.info("job %s, epoch %d: %s%s", self.id, self.counter, self.state, why)
        self.notify()

    def fail(self, error: MeshError) -> None:
        """End the ring with an error, unless it has ended."""
        if not self.ended:
            self.error = error
            self.transition(JobState.FAILED)

    def begin_epoch(self, plan: Plan) -> None:
        """Start the next epoch, on `plan`. Nothing of it is loaded yet."""
        self.plan, self.counter, self.waiting, self.overdue = plan, self.counter + 1, "", None
        self.wakes = None
        self.speed = RingSpeed()
        self.set_progress(JobProgress())

    def amend_plan(self, plan: Plan) -> None:
        """Replace the plan within an epoch: the same ring, with other standbys, replicas or predictions."""
        self.plan = plan
        self.notify()

    def set_progress(self, progress: JobProgress) -> None:
        """Record how far the weights are fetched or loaded."""
        self.progress = progress
        if receiving := {each.site for each in progress.steps if each.step == "receiving" and each.done_bytes}:
            self.fetched_in = self.counter
            stages = () if self.plan is None else self.plan.stages
            lacking = [each for each in stages if any(shard.site in receiving for shard in each.shards)]
            self.on_disk = tuple(each for each in self.on_disk if each not in lacking)
        self.notify()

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

    def set_waiting(self, what: str) -> None:
        """Set the text that shows users what the ring waits for; empty when the wait is over."""
        self.waiting, self.wakes = what, None
        self.notify()

    def note_loss(self, reason: str) -> None:
        """Record that the ring has lost a site, a worker or a connection, and enter the recovering state."""
        self.recovery_log.note_loss(reason)
        self.transition(JobState.RECOVERING)

    def set_breaks(self, breaks: dict[str, tuple[int, int]]) -> None:
        """Record, for each live request, how often in a row the ring failed while running it, and its token
        count then.
        """
        self.breaks = breaks
        self.notify()

    def set_standbys(self, standbys: StandbyState) -> None:
        """Replace the state of the ring's standbys and automatic mirrors."""
        self.standbys = standbys
        self.notify()

    def notify(self) -> None:
        """Wake the tasks that wait for a change. Call it after changing a part, such as `recovery_log`."""
        self._changed.set()
        self._changed = trio.Event()

    async def changed(self) -> None:
        """Wait for the next change of the ring's state. The caller sets the timeout."""
        await self._changed.wait()

    async def wait_ready(self) -> None:
        """Wait until requests can start. Raises the ring's error once it has ended. The caller sets the timeout."""
        while not self.is_ready:
            self.raise_if_ended()
            await self.changed()

    def raise_if_unavailable(self) -> None:
        """Raise the error for a request that is not to wait for the ring: it has ended, or is `overdue`."""
        self.raise_if_ended()
        if self.overdue is not None:
            raise type(self.overdue)(str(self.overdue))

    def raise_if_ended(self) -> None:
        """If the ring has ended, raise its error as a new exception of the same class."""
        if self.state == JobState.CANCELLED:
            raise JobCancelled(f"job {self.id} was cancelled", reason=self._cancel_reason)
        if self.state == JobState.FAILED:
            error = self.error or JobFailed(f"job {self.id} failed")
            raise type(error)(str(error))

    @property
    def _cancel_reason(self) -> str:
        return ""


@dataclass
class ReplicaState(RingState):
    """The state of a job's further ring. The job's plan lists it, unless it `is_scaled`."""

    main: RingState = field(kw_only=True, repr=False, compare=False)
    #: For a listed replica: its share of the requests, and the plan to begin with if the job's plan gave it one.
    share: float = 0.0
    first_plan: Plan | None = None
    #: For a replica that follows load: whose requests have started it.
    scaled_for: Purpose | None = None
    #: Whether it has had a loss that no mirror made up for.
    has_to_move: bool = False

    @property
    def is_scaled(self) -> bool:
        """Whether the replica follows load."""
        return self.scaled_for is not None

    def claimant(self, purpose: Purpose) -> Claimant:
        """The replica as it asks for memory: as its job does, unless it is scaled."""
        if self.scaled_for is not None:
            return super().claimant(self.scaled_for)
        return self.main.claimant(purpose)._replace(id=self.id)


def wire_epoch(epoch: tuple[int, str]) -> peer_pb2.Epoch:
    """The epoch as a protobuf message."""
    return peer_pb2.Epoch(counter=epoch[0], owner=epoch[1])
