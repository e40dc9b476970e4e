"""A job as its owner sees it: its state, and notifications when that changes."""

from __future__ import annotations

import json
import logging
from collections.abc import AsyncGenerator
from dataclasses import dataclass, field, replace

import trio

from mesh.daemon.jobs.memory import LOWEST, Claimant, Purpose
from mesh.daemon.jobs.progress import JobProgress
from mesh.daemon.jobs.rights import Rights
from mesh.daemon.owner.crashes import CrashRecord
from mesh.daemon.owner.recovery import RecoveryLog
from mesh.daemon.owner.state.feedback import DeviceFeedback
from mesh.daemon.owner.state.ownership import Ownership
from mesh.daemon.owner.state.scaled import ScaledReplicas
from mesh.daemon.owner.state.standbys import StandbyState
from mesh.daemon.owner.state.successors import Successors
from mesh.errors import UNLOADED, JobCancelled, JobFailed, MeshError, RequestError
from mesh.names.fingerprint import UNKNOWN, Fingerprint
from mesh.protocol.job_states import ASLEEP, ENDED, JobState, next_state
from mesh.weights.locate import root_of, shown
from mesh.wire.v1 import mesh_pb2, peer_pb2
from topology.constraints import Constraints
from topology.placement import is_confined
from topology.plan import Plan
from topology.recovery.mirror_offer import PlacedMirror

logger = logging.getLogger(__name__)

#: Length and number of a job's names: gossip publishes them.
NAME_CHARACTERS, MAX_NAMES = 64, 4
#: The longest time for which a job that nobody holds may stay without requests.
MAX_KEEP_ALIVE_S = 1e6
#: How many idempotency keys of a job are remembered: a client retries within seconds.
MAX_IDEMPOTENCY_KEYS = 4


@dataclass
class OwnedJob:
    """The owner's state of one job. Its methods change the state, and wake the tasks that wait in `changed`.

    `state` changes only in `transition`: see `mesh.protocol.job_states`. Workers are named `site/device`.
    """

    # What was submitted.

    id: str
    model: str
    strategy: str
    constraints: dict[str, object]
    #: The site that coordinates the job.
    owner: str
    #: Identifies the model's files, once they were inspected: see `ModelInfo.content`.
    content: str = ""
    #: See `ModelInfo.fingerprint`. Also unknown for a job that is named after an adapter.
    fingerprint: Fingerprint = UNKNOWN
    #: Identifies the model of a job that began at another site: see `SiteWeights.offer`.
    offer: bytes = field(default=b"", repr=False)
    #: Whether the job answers one submission only, and is not shared with equal ones.
    alone: bool = False
    #: The job's aliases, beside its model's name.
    names: list[str] = field(default_factory=list)
    rights: Rights = field(default_factory=Rights)
    #: Once no submission holds the job, it ends after so many seconds without requests. With 0 it ends at once.
    keep_alive_s: float = 0.0
    #: The ids of clients' last submissions and withdrawals: a retry with one of them gets this job.
    idempotency_keys: tuple[str, ...] = ()
    #: For a model that a site's configuration lists: its key, and that site (`restart.listed`).
    listed: str = ""
    listed_by: str = ""
    #: What the job does if it serves no model, such as `TRAINING`: see `WorkloadJob`.
    workload: str = ""
    #: For one of another job's `scaled` replicas: whether only guests' requests have started it.
    scaled_for: Purpose | None = None
    #: Whether an HTTP request started it. Such a job fails rather than cut off another model's answers.
    is_requested: bool = False

    # Its status.

    state: JobState = JobState.PLANNING
    #: The number of the present epoch; 0 before the first.
    counter: int = 0
    plan: Plan | None = None
    #: The total memory that the first plan needs, set once the quota check has passed.
    claimed_bytes: int = 0
    #: The submitter's memory quota: infinite if there is none, and 0 if it is unknown.
    quota_bytes: float = 0.0
    #: What the job waits for, in words for its users; empty if nothing holds it up.
    waiting: str = ""
    #: While it `waiting` for sleeping sites: the sites of its next plan, which have to stay awake for each other.
    #: Empty while it is asleep itself, and None at all other times.
    wakes: tuple[str, ...] | None = None
    #: The error for requests while the job has been waiting for capacity for longer than a request may.
    overdue: MeshError | None = None
    #: When the job was last used, and last held or not ready, on trio's clock (`mesh.daemon.owner.idle`).
    used_at_s: float = 0.0
    kept_at_s: float = 0.0
    #: Why the job has failed.
    error: MeshError | None = None
    #: Whether a user has ended the job, or it has done its work. That also ends it at every other site that owns it.
    withdrawn: bool = False
    #: By sorted pair of sites: which of the two opens the connections between their workers (`deployment.routes`).
    dials: dict[tuple[str, str], str] = field(default_factory=dict)
    #: By request: how often in a row the ring broke under it, and how many tokens it had then.
    breaks: dict[str, tuple[int, int]] = field(default_factory=dict)

    # Its parts, most of them in `mesh.daemon.owner.state`.

    progress: JobProgress = field(default_factory=JobProgress)
    feedback: DeviceFeedback = field(default_factory=DeviceFeedback, repr=False)
    crashes: CrashRecord = field(default_factory=CrashRecord, repr=False, compare=False)
    scaled: ScaledReplicas = field(default_factory=ScaledReplicas)
    standbys: StandbyState = field(default_factory=StandbyState)
    recovery_log: RecoveryLog = field(default_factory=RecoveryLog, repr=False)
    ownership: Ownership = field(default_factory=Ownership)
    successors: Successors = field(default_factory=Successors)

    _changed: trio.Event = field(default_factory=trio.Event, repr=False)
    _plan_cache: tuple[Plan | None, tuple[PlacedMirror, ...], str] = field(default=(None, (), ""), repr=False)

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
    def adapter_names(self) -> tuple[str, ...]:
        """The names of the job's LoRA adapters, in the order of their ids. Empty until it has a plan."""
        return () if self.plan is None else tuple(each.name for each in self.plan.model.adapters)

    @property
    def draft_name(self) -> str:
        """The name of the job's draft model or head file as users see it; empty if the job has none."""
        if self.plan is not None and self.plan.model.drafting is not None:
            return self.plan.model.drafting.name
        if self.plan is not None and self.plan.model.head is not None and self.plan.model.head.name:
            return self.plan.model.head.name
        draft = str(self.constraints.get("draft", "auto"))
        return "" if draft in ("auto", "off") else shown(draft)

    @property
    def confines_prompts(self) -> bool:
        """See `topology.placement.is_confined`."""
        return bool(self.constraints) and is_confined(Constraints.parse(self.constraints))

    @property
    def context_may_grow(self) -> bool:
        """Whether the job's context follows its requests: see `mesh.daemon.owner.planning.growth`."""
        return self.plan is not None and self.plan.elastic is not None and self.constraints.get("context") is None

    @property
    def held(self) -> bool:
        """Whether the job keeps running when idle: a user's submission is still active, or no keep-alive timeout is
        set.
        """
        return not self.keep_alive_s or self.rights.submissions.total() > 0

    @property
    def is_desired(self) -> bool:
        """Whether the job outlasts any lack of capacity: a submission holds it, and it has no `recovery_timeout`."""
        return self.held and not self.constraints.get("recovery_timeout")

    @property
    def lacking(self) -> str:
        """What a model that has served waits for while none of its rings can answer; otherwise empty."""
        is_down = self.state == JobState.RECOVERING and (self.plan is None or not self.plan.replicas)
        return self.waiting if is_down and self.wakes is None else ""

    @property
    def is_asleep(self) -> bool:
        """Whether the job holds nothing because its sites sleep, and would wake them for a request."""
        return self.wakes == () and not self.ended

    @property
    def condition(self) -> str:
        """The state as people are told it: see `RecoveryLog.condition`."""
        if self.is_asleep:
            return ASLEEP
        is_down = self.state == JobState.RECOVERING and not self.workload
        return self.recovery_log.condition(self.waiting) if is_down else str(self.state)

    @property
    def priority(self) -> int:
        """The job's eviction priority: the one in its constraints, or the lowest if only its keep-alive keeps it
        running.
        """
        if not self.held:
            return LOWEST
        wanted = self.constraints.get("priority", 0)
        return wanted if isinstance(wanted, int) else 0

    def claimant(self, purpose: Purpose) -> Claimant:
        """The job as it asks for the memory of a ring. `purpose` counts only if somebody holds the job."""
        purpose = self.scaled_for or (purpose if self.held else Purpose.OPTIONAL)
        return Claimant(self.id, self.owner, purpose, self.priority)

    @property
    def is_scaled(self) -> bool:
        """Whether this is one of another job's `scaled` replicas."""
        return self.scaled_for is not None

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
        """The sites that have workers of the job, standbys included."""
        if self.plan is None:
            return frozenset()
        return frozenset((*self.plan.sites, *(standby.site for standby in self.plan.standbys)))

    @property
    def is_ready(self) -> bool:
        """Whether the job's ring serves requests."""
        return self.state == JobState.READY

    @property
    def ended(self) -> bool:
        """Whether the job has ended for good."""
        return self.state in ENDED

    def transition(self, wanted: JobState) -> None:
        """Enter a state, unless the job has ended. Raises TransitionError where `TRANSITIONS` does not allow it."""
        before, self.state = self.state, next_state(self.state, wanted)
        if self.state != before:
            why = f" with {self.model}: {self.error}" if self.state == JobState.FAILED and self.error else ""
            logger.info("job %s, epoch %d: %s%s", self.id, self.counter, self.state, why)
        self.notify()

    def fail(self, error: MeshError) -> None:
        """End the job with an error, unless it has ended."""
        if not self.ended:
            self.error = error
            self.transition(JobState.FAILED)

    def finish(self) -> None:
        """End the job, here and at every other site that owns it, because it has done its work."""
        self.withdrawn = True
        self.transition(JobState.FINISHED)

    def withdraw(self) -> None:
        """Record that a user has cancelled the job. `state` changes later, when the job's coordinator stops."""
        self.withdrawn = True
        self.notify()

    def activate(self) -> None:
        """Mark a job restored from disk as no longer dormant, so that its ownership claim counts."""
        self.ownership.dormant = False
        self.notify()

    def begin_epoch(self, plan: Plan) -> None:
        """Start the next epoch, on `plan`. Nothing of it is loaded yet."""
        self.plan, self.counter, self.waiting, self.overdue = plan, self.counter + 1, "", None
        self.wakes = None
        self.set_progress(JobProgress())

    def amend_plan(self, plan: Plan) -> None:
        """Replace the plan within an epoch: the same ring, with other standbys, replicas or predictions."""
        self.plan = plan
        self.notify()

    def set_progress(self, progress: JobProgress) -> None:
        """Record how far the weights are fetched or loaded."""
        self.progress = progress
        self.notify()

    def set_waiting(self, what: str) -> None:
        """Set the text that shows users what the job waits for; empty when the wait is over."""
        self.waiting, self.wakes = what, None
        self.notify()

    def set_waking(self, what: str, wakes: tuple[str, ...]) -> None:
        """As `set_waiting`, for a job that waits for sleeping sites, or that sleeps if it `wakes` none."""
        self.waiting, self.wakes, self.overdue = what, wakes, None if not wakes else self.overdue
        self.notify()

    def set_keep_alive(self, seconds: float) -> None:
        """Set how long the job keeps running without requests once all its submissions are withdrawn."""
        self.keep_alive_s, self.used_at_s = seconds, trio.current_time()
        self.notify()

    def add_name(self, name: str) -> None:
        """Add an alias for the job; an empty name changes nothing. Raises RequestError."""
        if not name or name in self.names:
            return
        if len(name) > NAME_CHARACTERS or not name.isprintable() or " " in name or len(self.names) >= MAX_NAMES:
            raise RequestError(f"name {name!r:.80}: a job has up to {MAX_NAMES} names of {NAME_CHARACTERS} characters")
        self.names = [*self.names, name]
        self.notify()

    def add_idempotency_key(self, key: str) -> None:
        """Remember the id of a client's call, and forget the oldest beyond `MAX_IDEMPOTENCY_KEYS`."""
        self.idempotency_keys = (*self.idempotency_keys, key)[-MAX_IDEMPOTENCY_KEYS:]
        self.notify()

    def note_loss(self, reason: str) -> None:
        """Record that the job has lost a site, a worker or a connection, and enter the recovering state."""
        self.recovery_log.note_loss(reason)
        self.transition(JobState.RECOVERING)

    def set_breaks(self, breaks: dict[str, tuple[int, int]]) -> None:
        """Record, for each live request, how often in a row the ring failed while running it, and its token
        count then.
        """
        self.breaks = breaks
        self.notify()

    def set_standbys(self, standbys: StandbyState) -> None:
        """Replace the state of the job's standbys and automatic mirrors."""
        self.standbys = standbys
        self.notify()

    def set_scaled(self, plans: dict[str, Plan]) -> None:
        """Replace the plans of the replicas that follow load."""
        if plans != self.scaled.plans:
            self.scaled.plans, self._plan_cache = plans, (None, (), "")
            self.notify()

    def forbid_mirrors(self) -> None:
        """Turn the job's automatic mirrors off, as if it had been submitted with `mirror` = false."""
        others = {key: value for key, value in self.constraints.items() if key != "auto_mirror"}
        self.constraints = {**others, "mirror": False}
        self.notify()

    def notify(self) -> None:
        """Wake the tasks that wait for a change. Call it after changing `rights`, `successors` or `recovery_log`."""
        self._changed.set()
        self._changed = trio.Event()

    async def changed(self) -> None:
        """Wait for the next change of the job's state. The caller sets the timeout."""
        await self._changed.wait()

    async def wait_ready(self) -> None:
        """Wait until requests can start. Raises the job's error once it has ended. The caller sets the timeout."""
        while not self.is_ready:
            self.raise_if_ended()
            await self.changed()

    def raise_if_unavailable(self) -> None:
        """Raise the error for a request that is not to wait for the job: it has ended, or is `overdue`."""
        self.raise_if_ended()
        if self.overdue is not None:
            raise type(self.overdue)(str(self.overdue))

    def raise_if_ended(self) -> None:
        """If the job has ended, raise its error as a new exception of the same class."""
        if self.state == JobState.CANCELLED:
            raise JobCancelled(f"job {self.id} was cancelled", reason="" if self.withdrawn or self.held else UNLOADED)
        if self.state == JobState.FAILED:
            error = self.error or JobFailed(f"job {self.id} failed")
            raise type(error)(str(error))

    async def watch(self) -> AsyncGenerator[mesh_pb2.JobStatus, None]:
        """Yield the job's current status, and then each new status, until the job has ended."""
        last = None
        while True:
            changed = self._changed  # taken first: what changes while the reader is busy is not missed
            status = self.status()
            if status != last:
                last = status
                yield status
            if status.state in ENDED:
                return
            await changed.wait()

    def status(self) -> mesh_pb2.JobStatus:
        """Build the job's status message for clients."""
        # Only a request wakes a job, so a client that waited for it to be ready first would wait for ever.
        state = JobState.READY if self.is_asleep else self.state
        return mesh_pb2.JobStatus(
            job=self.id,
            model=self.model_name,  # every user sees it
            state=state,
            condition=self.condition,
            owner=self.owner,
            epoch=self.counter,
            plan_json=self._plan_json(),
            loaded_bytes=self.progress.loaded_bytes,
            total_bytes=self.progress.total_bytes,
            verifying=self.progress.is_verifying and state in (JobState.LOADING, JobState.RECOVERING),
            progress=[mesh_pb2.SiteProgress(**each._asdict()) for each in self.progress.steps if not self.ended],
            recovering_from=self.recovery_log.cause if state == JobState.RECOVERING else "",
            error=str(self.error or ""),
            error_code=self.error.code if self.error else "",
            submitter=self.rights.submitter,
            granted=sorted(self.rights.granted),
            names=self.names,
            adapters=self.adapter_names,
            recoveries_json=self.recovery_log.to_json(),
            fallbacks_json=self.crashes.fallbacks.to_json(),
            waiting_for="" if self.ended else self.waiting,
            successors=self.successors.in_sync(self.counter),
            keep_alive_s=0.0 if self.held else self.keep_alive_s,
            workload=self.workload,
            standing_by=sorted(self.standbys.ready),
        )

    def _plan_json(self) -> str:
        """The job's plan as JSON. Cached, because every change of the job is sent to every watcher."""
        mirrors = self.standbys.mirrors
        if self.plan is not self._plan_cache[0] or mirrors is not self._plan_cache[1]:
            plan = self.plan and self.standbys.with_mirrors(self.plan)
            plan = plan and replace(plan, why=(*plan.why, *(mirror.offer.why for mirror in mirrors)))
            plan = plan and self.scaled.added_to(plan)
            self._plan_cache = (self.plan, mirrors, json.dumps(plan.to_dict()) if plan else "")
        return self._plan_cache[2]


def wire_epoch(epoch: tuple[int, str]) -> peer_pb2.Epoch:
    """The epoch as a protobuf message."""
    return peer_pb2.Epoch(counter=epoch[0], owner=epoch[1])
