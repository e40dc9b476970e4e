"""A job as its owner sees it: what was submitted, its rings, and its status for clients."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import AsyncGenerator
from dataclasses import dataclass, field

import trio
from msgspec.structs import replace

from mesh.daemon.jobs.memory import LOWEST, Claimant, Purpose
from mesh.daemon.jobs.progress import JobProgress
from mesh.daemon.jobs.published import RingAddress
from mesh.daemon.jobs.revisions import MAX_NAMES, NAME_CHARACTERS, Revision, Standing
from mesh.daemon.jobs.rights import Rights, User
from mesh.daemon.owner.observing import Hosts, observe
from mesh.daemon.owner.recovery import RecoveryLog
from mesh.daemon.owner.ring_state import RingSet, RingState
from mesh.daemon.owner.state.recent_requests import RecentRequests
from mesh.daemon.owner.state.successors import Successors
from mesh.errors import UNLOADED, RequestError
from mesh.names.fingerprint import UNKNOWN, Fingerprint
from mesh.names.forms import name_key
from mesh.names.reference import ModelRef
from mesh.protocol.job_states import ASLEEP, ENDED, WAITING, JobState
from mesh.protocol.observed import Observed
from mesh.protocol.survival import Survival
from mesh.weights.locate import shown
from mesh.wire.v1 import mesh_pb2
from topology.cost.computing import PREFILL_TOKENS
from topology.placement import is_confined, is_protective
from topology.plan import Plan
from topology.search.drafted import billions

#: The longest time for which a job that nobody holds may stay without requests.
MAX_KEEP_ALIVE_S = 1e6
#: How many idempotency keys of a job are remembered: a client retries within seconds.
MAX_IDEMPOTENCY_KEYS = 4


@dataclass(eq=False)
class OwnedJob(RingSet):
    """The owner's state of one job. A job that serves a model has at least one ring."""

    # What was submitted.

    #: See `ModelInfo.fingerprint`. Also unknown for a job that is named after an adapter.
    fingerprint: Fingerprint = UNKNOWN
    #: See `JobLocation.is_outdated`.
    is_outdated: bool = False
    #: Identifies the model of a job that began at another site: see `SiteWeights.offer`.
    offer: bytes = field(default=b"", repr=False)
    #: Whether the job answers one submission only, and is not shared with equal ones.
    alone: bool = False
    #: The job's aliases, beside its model's name.
    names: list[str] = field(default_factory=list)
    #: One for each service that it serves, is to serve or has served. Change them with `set_revision`.
    revisions: tuple[Revision, ...] = ()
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

    # Its status.

    #: When the job was last used, and last held or not ready, on trio's clock (`mesh.daemon.owner.idle`).
    used_at_s: float = 0.0
    kept_at_s: float = 0.0
    #: Whether a user has ended the job, or it has done its work. That also ends it at every other site that owns it.
    withdrawn: bool = False
    #: Whether a protected job has given up its memory until its next request, and whether it loads again for one.
    is_unloaded: bool = False
    is_reloading: bool = False
    #: The plan for which its sites download the model from the hub, before its first epoch.
    download_plan: Plan | None = field(default=None, repr=False)
    #: What the loss of a site would cost it; None while that is unknown.
    survival: Survival | None = None
    #: The tokens that it usually has in flight while it has requests.
    recent_positions: int = PREFILL_TOKENS

    #: Which site serves the requests of each ring, the lead first, and how often that has changed under this owner.
    addresses: tuple[RingAddress, ...] = ()
    addresses_version: int = 0

    #: The ids of the scaled rings that are idle, and the job's own id if it is.
    idle: list[str] = field(default_factory=list)

    # Its parts, most of them in `mesh.daemon.owner.state`.

    successors: Successors = field(default_factory=Successors)
    recent_requests: RecentRequests = field(default_factory=RecentRequests, repr=False)

    #: Tells what the hosts report, once the job has a coordinator.
    hosts: Hosts | None = field(default=None, repr=False)
    _observed: Observed | None = field(default=None, repr=False)
    _plan_cache: tuple[tuple[object, ...], str] = field(default=((), ""), repr=False)

    def __post_init__(self) -> None:
        if not (self.rings or self.workload):
            first = RingState(self.id, self, state=self.state, counter=self.counter, plan=self.plan)
            first.is_placed = self.plan is not None
            self.rings = (first,)

    @property
    def adapter_names(self) -> tuple[str, ...]:
        """The names of the job's LoRA adapters, in the order of their ids. Empty until it has a plan."""
        return () if self.plan is None else tuple(each.name for each in self.plan.model.adapters)

    @property
    def billions(self) -> float:
        """The number of its model's parameters in billions, to three digits; 0 until it has a plan."""
        return 0.0 if self.plan is None else float(f"{billions(self.plan.model):.3g}")

    @property
    def draft_name(self) -> str:
        """The name of the job's draft model or head file as users see it; empty if the job has none."""
        if self.plan is not None and self.plan.model.drafting is not None:
            return self.plan.model.drafting.name
        if self.plan is not None and self.plan.model.head is not None and self.plan.model.head.name:
            return self.plan.model.head.name
        return shown(draft) if (draft := self.wanted.draft_model) else ""

    @property
    def hub_files(self) -> tuple[str, ...]:
        """The hub names of the draft model and the adapters, also of those given as paths in the hub's cache.

        An adapter may have been submitted as the model. Other sites learn from these names what they must not remove.
        """
        given = (self.model if self.adapter_names else "", self.wanted.draft_model, *self.wanted.adapters)
        references = (ModelRef.resolved(model) for model in given if model)
        return tuple(str(name) for ref in references if (name := ref.snapshot or ref.hub))

    @property
    def names_users(self) -> bool:
        """Whether the job is only for named users."""
        return self.rights.names_users

    @property
    def confines_prompts(self) -> bool:
        """See `topology.placement.is_confined`."""
        return is_confined(self.wanted)

    @property
    def asks_protection(self) -> bool:
        """Whether its constraints or its named users keep something from somebody."""
        return is_protective(self.asked) or self.names_users

    @property
    def is_protected(self) -> bool:
        """Whether it `asks_protection`, and nobody has stopped it.

        A job that a request starts would lack that protection. So where another job ends, as when it is idle or
        evicted, this one is only unloaded. If it fails, no request loads its model (`mesh.names.rules`).
        """
        has_failed_trial = self.is_on_trial and self.ended  # the revision before it serves on
        return not (self.workload or self.withdrawn or has_failed_trial) and self.asks_protection

    @property
    def is_on_trial(self) -> bool:
        """Whether an update has begun the job, and it has yet to answer a trial request."""
        return any(each.is_on_trial for each in self.revisions)

    @property
    def is_replaced(self) -> bool:
        """Whether updates have taken all its submissions, so that it only finishes its answers."""
        is_unwanted = not (self.names or self.rights.submissions.total() or self.keep_alive_s)
        return is_unwanted and any(each.standing is Standing.REPLACED for each in self.revisions)

    @property
    def label(self) -> str:
        """What metrics call it: the name of its service, or else that of its model."""
        return self.revisions[0].name if self.revisions else self.model_name

    @property
    def has_failed_protected(self) -> bool:
        """Whether the job has failed, and keeps requests from loading its model without its protection."""
        return self.state == JobState.FAILED and self.is_protected

    @property
    def held(self) -> bool:
        """Whether the job keeps running when idle: a user's submission is still active, no keep-alive timeout is set,
        or it loads again for a request.
        """
        return not self.keep_alive_s or self.rights.submissions.total() > 0 or self.is_reloading

    @property
    def loads_on_request(self) -> bool:
        """Whether a request has started the job, which is `held` only until it is ready."""
        return self.is_requested and self.held and not (self.has_served or self.ended)

    @property
    def is_desired(self) -> bool:
        """Whether the job outlasts any lack of capacity: a submission holds it, and it has no `recovery_timeout`."""
        return self.held and not self.wanted.recovery_timeout

    @property
    def outlasts_errors(self) -> bool:
        """Whether the job waits and tries again after evictions and repeated errors: it has served, and is desired."""
        return self.has_served and self.is_desired

    @property
    def lacking(self) -> str:
        """What a model that has served waits for while none of its rings can answer; otherwise empty."""
        return self.waiting if self.state == JobState.RECOVERING and self.wakes is None else ""

    @property
    def shown_log(self) -> RecoveryLog:
        """The log whose ongoing recovery is the job's: that of its `lead`."""
        return self.lead.recovery_log if self.rings else self.recovery_log

    @property
    def condition(self) -> str:
        """What the job does, as people are told it: see `RecoveryLog.condition`. Views show `Observed.condition`."""
        if self.is_asleep:
            return ASLEEP
        is_down = self.state == JobState.RECOVERING and not self.workload
        return self.shown_log.condition(self.waiting) if is_down else str(self.state)

    @property
    def observed(self) -> Observed:
        """Its rings and standbys, and what it lacks, as of its last change or of the last `observe`."""
        return self._observed or self.observe()

    def observe(self) -> Observed:
        """Look at what the hosts report now."""
        if self.hosts is None or self.plan is None or self.ended:
            return Observed()
        self._observed = observe(self, self.survival, self.hosts)
        return self._observed

    def notify(self) -> None:
        """Wake the tasks that wait for a change of the job."""
        self._observed = None
        super().notify()

    @property
    def shown_progress(self) -> JobProgress:
        """The progress as people are told it: none while the job waits for a plan, whatever its last ring loaded."""
        is_stale = self.condition == WAITING and self.progress.loaded_bytes == self.progress.total_bytes
        progress = JobProgress() if is_stale else self.progress
        others = (ring for ring in self.rings if ring is not self.lead and ring.is_placed)
        beside = [
            *(step for ring in self.rings for step in ring.transfers),
            *(step for ring in others for step in ring.progress.steps if step.step == "receiving"),
        ]
        return progress._replace(steps=(*progress.steps, *beside))

    @property
    def priority(self) -> int:
        """The job's eviction priority: the one in its constraints, or the lowest if only its keep-alive keeps it
        running.
        """
        return self.wanted.priority if self.held else LOWEST

    def claimant(self, purpose: Purpose) -> Claimant:
        """The job as it asks for the memory of a ring. `purpose` counts only if somebody holds the job."""
        if self.is_reloading and purpose is Purpose.RECOVERY:
            purpose = Purpose.START  # it waits for others' answers, as a new job does
        return Claimant(self.id, self.owner, purpose if self.held else Purpose.OPTIONAL, self.priority)

    def finish(self) -> None:
        """End the job, here and at every other site that owns it, because it has done its work."""
        self.withdrawn = True
        self.transition(JobState.FINISHED)

    def withdraw(self) -> None:
        """Record that a user has cancelled the job. `state` changes later, when the job's coordinator stops."""
        self.withdrawn = True
        self.notify()

    def reload(self) -> None:
        """Have the job load its model again, if it is unloaded."""
        if self.is_unloaded:
            self.is_unloaded, self.is_reloading = False, True
            self.notify()

    def activate(self) -> None:
        """Mark a job restored from disk as no longer dormant, so that its ownership claim counts."""
        self.ownership.dormant = False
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

    def revision_of(self, name: str) -> Revision | None:
        """The job's revision of the service with this name, if it has one."""
        return next((each for each in self.revisions if name_key(each.name) == name_key(name)), None)

    def serves_only(self, revision: Revision) -> bool:
        """Whether the job has no other name than that of one of its revisions, and no submission without that name."""
        return self.names in ([], [revision.name]) and not self.rights.submissions - Counter(revision.submissions)

    def set_revision(self, revision: Revision) -> None:
        """Add or replace the job's revision of a service. The job has the name while the revision takes requests."""
        by_key = {name_key(each.name): each for each in (*self.revisions, revision)}
        self.revisions = tuple(sorted(by_key.values(), key=lambda each: each.standing is Standing.REPLACED))[:MAX_NAMES]
        self.names = [each.name for each in self.revisions if each.takes_requests]
        self.notify()

    def hold(self, name: str, user: User, entry: tuple[str, str], *, is_foreground: bool) -> None:
        """Count a user's submission under one of the job's names. For `entry` see `Revision.entries`."""
        revision = self.revision_of(name)
        assert revision is not None, "its caller has found the revision"
        self.rights.submitted(user)
        self.rights.foreground[user.name] += is_foreground
        self.set_revision(revision.submitted(user.name, entry))
        self.reload()

    def note_withdrawal(self, name: str, user: User) -> None:
        """Record that a submission which a user has taken back was one under this name."""
        if (revision := self.revision_of(name)) is not None and revision.submissions.get(user.name):
            left = revision.submissions | {user.name: revision.submissions[user.name] - 1}
            self.set_revision(replace(revision, submissions=left))

    def drop_name(self, revision: Revision) -> None:
        """Stop serving a service, whose submissions go with its name."""
        self.rights.forget(revision.submissions)
        self.set_revision(replace(revision, standing=Standing.REPLACED, submissions={}, pending=""))

    def add_idempotency_key(self, key: str) -> None:
        """Remember the id of a client's call, and forget the oldest beyond `MAX_IDEMPOTENCY_KEYS`."""
        self.idempotency_keys = (*self.idempotency_keys, key)[-MAX_IDEMPOTENCY_KEYS:]
        self.notify()

    def forbid_mirrors(self) -> None:
        """Turn the job's automatic mirrors off, as if it had been submitted with `mirror` = false."""
        self.constrain(auto_mirror=None, mirror=False)
        self.notify()

    @property
    def _cancel_reason(self) -> str:
        return "" if (self.withdrawn or self.held) and not self.is_replaced else UNLOADED

    async def watch(self) -> AsyncGenerator[mesh_pb2.JobStatus]:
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
        progress = self.shown_progress
        return mesh_pb2.JobStatus(
            job=self.id,
            model=self.model_name,  # every user sees it
            state=state,
            condition=self.condition,
            owner=self.owner,
            epoch=self.counter,
            plan_json=self._plan_json(),
            loaded_bytes=progress.loaded_bytes,
            total_bytes=progress.total_bytes,
            verifying=progress.is_verifying and state in (JobState.LOADING, JobState.RECOVERING),
            progress=[mesh_pb2.SiteProgress(**each._asdict()) for each in progress.steps if not self.ended],
            recovering_from=self.shown_log.cause if state == JobState.RECOVERING else "",
            error=str(self.error or ""),
            error_code=self.error.code if self.error else "",
            submitter=self.rights.submitter,
            granted=sorted(self.rights.granted),
            names=self.names,
            revisions_json=self._revisions_json(),
            adapters=self.adapter_names,
            recoveries_json=self.recovery_log.to_json(),
            fallbacks_json=self.crashes.fallbacks.to_json(),
            survival_json=self.survival.to_json() if self.survival and not self.ended else "",
            waiting_for="" if self.ended else self.waiting or self._lacks_while_serving,
            successors=self.successors.in_sync(self.counter),
            keep_alive_s=0.0 if self.held else self.keep_alive_s,
            workload=self.workload,
            context_may_grow=self.context_may_grow,
            observed_json=self.observed.to_json(),
            standing_by=sorted(worker for ring in self.rings for worker in ring.standbys.ready),
        )

    @property
    def _lacks_while_serving(self) -> str:
        """What a ring waits for while another serves, or what the requests wait for that are too long for all rings."""
        if not self.is_ready:
            return ""
        longest = max((ring.plan.context for ring in self.rings if ring.is_ready and ring.plan), default=0)
        if 0 < longest < (self.wanted.context or 0):
            return f"room for context {self.wanted.context}; until then it serves texts of up to {longest} tokens"
        return next((ring.waiting for ring in self.listed_rings if ring.is_stuck), "")

    def _revisions_json(self) -> str:
        reports = [each.report(each.pending, each.failure) for each in self.revisions]
        return json.dumps(reports) if reports else ""

    def _plan_json(self) -> str:
        """The job's plan as JSON. Cached, because every change of the job is sent to every watcher."""
        rings = ((ring.plan, ring.is_placed, ring.is_ready, ring.standbys.placed_prefiller) for ring in self.rings)
        key = self.plan, self.mirrors, *rings
        if key != self._plan_cache[0]:
            plan = self.shown_plan
            self._plan_cache = key, json.dumps(plan.to_dict()) if plan else ""
        return self._plan_cache[1]
