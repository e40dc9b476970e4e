"""The jobs that this peer owns: it creates, finds and ends them, within the rights and quotas of their users.

A *submission* is one user's wish that a model be served. Equal submissions share one job, so that the model is loaded
only once. A submission *holds* its job until the user takes it back. A job that nobody holds ends, either at once or
when it has had no requests for its keep-alive time. A protected job is only unloaded then: see `OwnedJob.is_protected`.

A submission comes from `mesh.daemon.services.mesh_service`, and goes through these steps:

1. `share` looks for a running job that the submission can join.
2. If there is none, `submit` creates an `OwnedJob`, which has the job's state, and starts a `Coordinator`, which runs
   it. The path continues in `coordinator`.
3. The coordinator calls `_admit` with its first plan, because only a plan shows whether the job fits the user's memory
   quota.
4. `wait_planned` returns, and the client gets its reply while the weights load.

A job can also arrive by `resume`, after a restart or from a lost owner, and can leave for another owner by `give_up`.
The registry applies rules, but does not make them: see `mesh.daemon.jobs.rights` and `mesh.daemon.jobs.memory`.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, replace
from functools import partial
from types import MappingProxyType
from typing import Any, NamedTuple

import trio

from mesh.common.fair_limiter import FairLimiter
from mesh.daemon.jobs.drafts import Drafters
from mesh.daemon.jobs.fetch import HubDownloads
from mesh.daemon.jobs.helpers import Helpers
from mesh.daemon.jobs.ids import id_is_of, job_of_ring, new_id
from mesh.daemon.jobs.memory import Claim, Verdict, quota_victims, verdict_on
from mesh.daemon.jobs.model import Inspector, ModelInfo
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.jobs.quotas import Meter, check_jobs, to_unload
from mesh.daemon.jobs.revisions import Revision, Standing
from mesh.daemon.jobs.rights import LOCAL, Rights, User
from mesh.daemon.jobs.sleepers import awaited, cheapest, passed_over
from mesh.daemon.owner.coordinator import Coordinator, Revive
from mesh.daemon.owner.idle import end_when_idle, is_pinned, is_surely_idle, unload_when_idle
from mesh.daemon.owner.job import MAX_KEEP_ALIVE_S, OwnedJob
from mesh.daemon.owner.job_record import JobRecord
from mesh.daemon.owner.metrics import JobMetrics
from mesh.daemon.owner.planning.adapters import open_with_adapters
from mesh.daemon.owner.planning.drafting import with_draft
from mesh.daemon.owner.planning.holders import held_up
from mesh.daemon.owner.planning.waking import ModelSources, fitting, shortfall
from mesh.daemon.owner.requests.counters import RequestTotals
from mesh.daemon.owner.rings.reconciler import MIRRORS_END_S
from mesh.daemon.owner.shutdown import hand_over_or_end
from mesh.daemon.owner.timing import FRESH_S
from mesh.daemon.owner.workload import Workload
from mesh.daemon.owner.workload_job import WorkloadJob
from mesh.errors import JobNotFound, PeerUnreachable, PlanError, RequestError
from mesh.protocol.job_states import JobState
from mesh.weights.locate import shown
from mesh.wire.v1 import peer_pb2
from topology import ConstraintError, Constraints, Plan, TopologyError
from topology.placement import needs_marks
from topology.planner import STRATEGIES

#: Longest name of a model: a path may have 4096 bytes on Linux, but nobody types such a one.
MAX_MODEL_CHARACTERS = 1024
#: How many ended jobs are kept, so that `mesh ps` can show why they ended.
MAX_ENDED_JOBS = 64
#: The maximum number of concurrent plan previews: one fewer than there are helpers, so that a recovery never waits. One
#: user gets one at a time.
MAX_PREVIEW_PLANS = 2
#: The user of a job that exists only to preview a plan.
_ANYBODY = User("")
#: How long a successor may take to publish a job that was handed to it.
PASSED_ON_S = 2 * FRESH_S

#: Whether a job serves the files that `model` names now: see `mesh.daemon.host.weights.weights.SiteWeights.serves`.
Serves = Callable[[str, OwnedJob], Awaitable[bool]]


#: Creates the `Workload` for a job that does not serve a model.
Begin = Callable[[WorkloadJob], Workload]


class Takeover(NamedTuple):
    """The circumstances in which this peer takes a job over from its lost owner."""

    #: The site that owned the job.
    lost: str
    #: The time since that site's last message.
    quiet_s: float
    #: Whether this site reaches nobody, and so may itself be the one that is cut off. See `Ownership.provisional`.
    is_provisional: bool = False
    #: How many requests its rings had.
    in_flight: Sequence[peer_pb2.InFlight] = ()


class NextRevision(NamedTuple):
    """What the new job of an update has from its service."""

    revision: Revision
    submitter: str
    #: See `OwnedJob.listed` and `OwnedJob.listed_by`.
    listed: tuple[str, str]
    #: Waits until the service's other jobs have freed the memory that it needs, if it needs any.
    wait_for_room: Revive | None


@dataclass(frozen=True, slots=True)
class _Submission:
    """A submission that looks for a job to join. `Registry.submit` explains the fields."""

    user: User
    model: str
    strategy: str
    constraints: Constraints
    others: Collection[str]
    name: str
    index: str

    def may_join(self, job: OwnedJob, *, is_open: bool) -> bool:
        """Whether the job's rights let this user join it. `is_open` is the cluster's policy."""
        return job.rights.may_join(user=self.user, others=self.others, adds_name=bool(self.name), is_open=is_open)

    def matches(self, job: OwnedJob) -> bool:
        """Whether the job has the requested plan, strategy and constraints, apart from those that joining changes."""
        if self.index and (job.plan is None or job.plan.index != self.index):
            return False
        adjusted = replace(
            job.asked,
            auto_mirror=self.constraints.auto_mirror,
            spare_weights=self.constraints.spare_weights,
            context=self.longer_context(job) or job.wanted.context,
        )
        return job.strategy == self.strategy and adjusted == self.constraints

    def longer_context(self, job: OwnedJob) -> int:
        """Return the context, in tokens, to which this submission may grow the job; 0 if it may not."""
        if self.index or job.plan is None or not job.context_may_grow or not job.rights.may_resize(self.user):
            return 0
        context = self.constraints.context or 0
        return context if job.plan.context <= context <= job.plan.model.context else 0


class Registry:
    """The jobs that this peer owns. Iterating yields their coordinators, including those of recently ended jobs."""

    def __init__(
        self,
        site: str,
        view: ClusterView,
        inspector: Inspector,
        nursery: trio.Nursery,
        on_change: Callable[[], None],
        *,
        helpers: Helpers,
        serves: Serves,
        drafters: Drafters | None = None,
        hub: HubDownloads | None = None,
        workloads: Mapping[str, Begin] = MappingProxyType({}),
        token_hex: Callable[[int], str] = secrets.token_hex,
        is_open: Callable[[], bool] = lambda: False,
        has_identity: bool = False,
    ) -> None:
        """Start without any jobs.

        Args:
            site: The name of this site.
            view: The mesh's sites, devices and links, and the way to call their peers.
            inspector: Reads a model's shape from its files.
            nursery: The daemon's nursery, in which each job runs until it ends.
            on_change: Is called after any change of a job, so that the peer publishes it.
            helpers: The processes that plan and tokenise.
            serves: Tells whether a job runs the files that a model's name means now.
            drafters: Finds draft models. Without it, a job has only a draft model that its constraints name.
            hub: Gets models from the hub. Without it, nothing is downloaded.
            workloads: Creates the control loop for each kind of job that serves no model, such as a training.
            token_hex: Draws the random part of a job's id.
            is_open: Returns whether the cluster's policy lets members use each other's models.
            has_identity: Whether sites have identities. Without them, one account runs all sites.
        """
        self.is_open = is_open
        self._has_identity = has_identity
        #: Tells which models only sleeping sites have; None where there are no files.
        self.sources: ModelSources | None = None
        #: Opens the further models of a job that was submitted at another site.
        self.foreign_inspector = inspector
        #: Called with the id of each job that `give_up` drops.
        self.on_give_up: Callable[[str], None] = lambda job: None
        self._workloads = workloads
        self._token_hex = token_hex
        self._site = site
        self._view = view
        self._inspector = inspector
        self._nursery = nursery
        self._on_change = on_change
        self._helpers = helpers
        self._serves = serves
        self._drafters = drafters
        self._hub = hub
        #: Makes `share` take one submission at a time, so that of two equal ones the second finds the first one's job.
        self._sharing_lock = trio.Lock()
        #: Limits how many plans are previewed at once.
        self.plan_limiter = FairLimiter(MAX_PREVIEW_PLANS)
        #: The control loop of each job, by the job's id, the oldest first.
        self._coordinators: dict[str, Workload] = {}
        self._closing = False
        #: Counts the requests and the tokens of users with a quota, at all servers of these jobs.
        self.meter = Meter()
        #: Copies of the jobs that were handed over because this peer is leaving. They stay published until the
        #: successor publishes them.
        self.handed_over: list[OwnedJob] = []
        self.metrics = JobMetrics(self)

    def __iter__(self) -> Iterator[Workload]:
        return iter(list(self._coordinators.values()))

    def __contains__(self, job: str) -> bool:
        return job in self._coordinators

    # ---------------------------------------------------------------- submitting

    async def share(
        self,
        user: User,
        model: str,
        strategy: str,
        constraints: dict[str, Any],
        *,
        others: Collection[str] = (),
        name: str = "",
        index: str = "",
        takes_name: Callable[[str], Awaitable[bool]] | None = None,
    ) -> tuple[OwnedJob, bool]:
        """Join a running job with the same model, strategy and constraints, or else submit a new one.

        A job is shared only if `Rights.may_join` allows it, and if it was not submitted with `alone`. With an `index`,
        it must also run on the plan of that index. Three constraints may differ, and then change the job:

        - `mirror=false` turns its automatic mirrors off. The call returns once they have ended.
        - A longer `context` grows a job that was submitted without one.
        - `spare_weights` can be turned off by anybody who joins, and on by a user who owns the job.

        `takes_name(job_id)` says whether `name` would mean the same at that job as at a new one. The other arguments
        and the errors are those of `submit`.

        Returns:
            The job, and whether it existed already.
        """
        async with self._sharing_lock:
            self._new_job(user, model, strategy, constraints, others)  # only to refuse a malformed submission
            submission = _Submission(
                user=user,
                model=model,
                strategy=strategy,
                constraints=Constraints.parse(constraints),
                others=others,
                name=name,
                index=index,
            )
            for coordinator in self:
                if await self._prepare_to_share(coordinator, submission, takes_name):
                    job = coordinator.job
                    self._join(job, submission)
                    break
            else:
                return self.submit(user, model, strategy, constraints, others=others, name=name, index=index), False
        if job.mirrors and not submission.constraints.auto_mirror:
            with trio.CancelScope(shield=True):  # the caller has to learn of the job, which it holds by now
                await trio.sleep(MIRRORS_END_S)
        return job, True

    async def _prepare_to_share(
        self, coordinator: Workload, submission: _Submission, takes_name: Callable[[str], Awaitable[bool]] | None
    ) -> bool:
        """Return whether a submission can join a job, after growing the job's context if it asks for a longer one."""
        job = coordinator.job
        may_join = coordinator.may_be_shared and submission.may_join(job, is_open=self.is_open())
        if not (may_join and submission.matches(job)):
            return False
        longer_context = submission.longer_context(job)
        if not await self.serves_same_files(coordinator, submission.model, submission.constraints.adapters):
            return False
        is_new_name = bool(submission.name) and submission.name not in job.names
        if is_new_name and takes_name is not None and not await takes_name(job.id):
            return False
        if longer_context and isinstance(coordinator, Coordinator):
            has_room = await coordinator.growth.for_submission(longer_context, submission.user)
            if not has_room:
                return False
        # The job may have ended, or its rights may have changed, during the waits above.
        return submission.may_join(job, is_open=self.is_open()) and coordinator.may_be_shared and not self._closing

    def _join(self, job: OwnedJob, submission: _Submission) -> None:
        """Make a submission one of those that hold a job, and apply its name and its constraints."""
        job.add_name(submission.name)  # this may raise, and a refused submission must not hold the job
        job.rights.submitted(submission.user, submission.others)
        job.reload()
        if not submission.constraints.auto_mirror:
            job.forbid_mirrors()
        spare_weights = submission.constraints.spare_weights
        if spare_weights is False or (spare_weights and job.rights.owned_by(submission.user)):
            job.constrain(spare_weights=spare_weights)
        job.notify()  # its successors need to know
        self._on_change()

    def submit(
        self,
        user: User,
        model: str,
        strategy: str,
        constraints: dict[str, Any],
        *,
        others: Collection[str] = (),
        alone: bool = False,
        name: str = "",
        index: str = "",
        update: NextRevision | None = None,
    ) -> OwnedJob:
        """Start a new job that serves a model, and return it at once. `wait_planned` waits for its plan.

        Args:
            user: The submitter, against whose quota the job counts.
            model: The model's resolved name or path.
            strategy: One of `topology.planner.STRATEGIES`.
            constraints: The user's constraints, which `topology.Constraints` describes.
            others: The names of further users who may send requests to the job.
            alone: Whether to keep later submissions from sharing the job.
            name: The name of a service that the job begins. The caller gives the job its first revision.
            index: The index of a plan that the user has previewed. The job fails if it gets a different plan.
            update: In place of a `name`, the revision of an existing service that the job is to serve.

        Raises:
            RequestError: The strategy, a constraint or a name is invalid.
            NotAllowed: The user may not have such a job, for example at this priority.
            QuotaExceeded: The user has too many jobs.
            PeerUnreachable: This peer is leaving the mesh.
        """
        job = self._new_job(user, model, strategy, constraints, others)
        job.alone = alone
        if update is not None:
            job.rights.submitter, (job.listed, job.listed_by) = update.submitter, update.listed
            job.set_revision(update.revision)
        self._check_new(user, job, name)
        coordinator = self._new_coordinator(job, self._inspector, admit=partial(self._admit, user, job, index))
        coordinator.revival = update.wait_for_room if update else None
        coordinator.rings.lead.waking.submitter = user
        coordinator.rings.lead.waking.check_tokens = self.check_tokens
        return self._start(user, coordinator)

    def begin(
        self, user: User, workload: str, *, model: str, constraints: dict[str, Any], work: bytes, name: str = ""
    ) -> OwnedJob:
        """Submit a job that does not serve a model, such as a training. Raises the same errors as `submit`.

        `model` is the job's name in listings, and `work` its specification.
        """
        self.check_constraints(constraints)
        job = WorkloadJob(
            id=new_id(self._site, self._token_hex),
            model=model,
            strategy=workload,
            constraints=constraints,
            owner=self._site,
            alone=True,
            rights=Rights(user.name),
            workload=workload,
            work=work,
        )
        self._check_new(user, job, name)
        return self._start(user, self._workloads[workload](job))

    def _check_new(self, user: User, job: OwnedJob, name: str) -> None:
        """Check that the user may start a job now, and give it the additional `name`. Raises the errors of `submit`."""
        if self._closing:
            raise PeerUnreachable(f"{self._site} is leaving the mesh: submit to another peer")
        job.add_name(name)
        user.check_priority(job.priority)
        unused = [] if job.workload else self._unused_jobs_of(user)  # `_admit` ends them once the job has a plan
        check_jobs(user, len(self._beside(user, job)) - len(unused))

    def _start(self, user: User, coordinator: Workload) -> OwnedJob:
        """Register a new job as held by `user`, run its control loop, and publish it."""
        coordinator.job.rights.submitted(user)
        self._coordinators[coordinator.job.id] = coordinator
        self._forget_oldest_ended()
        self._nursery.start_soon(coordinator.run)
        self._on_change()
        return coordinator.job

    def remember_call(self, request: str, job: OwnedJob) -> None:
        """Store the client's idempotency key `request` with the job, so that a retried submission returns the same job.

        That also holds for a retry through another peer.
        """
        if request:
            job.add_idempotency_key(request)
            self._on_change()

    async def wait_planned(self, user: User, job: OwnedJob) -> None:
        """Wait until a submitted job has a plan, or has begun to download its model or to wait for sites.

        Those two can take hours, so the client is not kept waiting for them. The caller sets the timeout. If it is
        cancelled, the client never learns the job's id, so the submission is taken back.

        If the job is refused, this raises the job's error and forgets the job. A job that was restored from disk is
        kept, because it will be tried again.
        """
        try:
            while job.plan is None and not job.ended and job.state != JobState.FETCHING and not job.waiting:
                await job.changed()
        except trio.Cancelled:
            was_last = job.rights.take_back(job.id, user)
            if was_last and (coordinator := self._coordinators.pop(job.id, None)) is not None:
                coordinator.cancel()
            raise
        if job.plan is None and job.ended:
            refused = self._coordinators.get(job.id)
            if not isinstance(refused, Coordinator) or refused.revival is None:
                self._coordinators.pop(job.id, None)
                self._on_change()
            job.raise_if_ended()

    # ---------------------------------------------------------------- previewing plans

    async def plan(self, model: str, strategy: str, constraints: dict[str, Any], user: User = _ANYBODY) -> Plan:
        """Return the plan that a job with this model, strategy and constraints would get, without starting the job.

        If the model does not fit the awake sites, the plan includes the sleeping sites that the user's job would wake.
        Raises PlanError if no plan fits, and the error of `sleepers.refusal` if the user may not wake those sites.
        """
        if self.sources is not None and (holders := await self.sources.only_asleep(model)):
            raise PlanError(f"only {', '.join(sorted(holders))} has {shown(model)}, and sleeps: a submission wakes it")
        job = self._new_job(_ANYBODY, model, strategy, constraints)
        planning = self._new_coordinator(
            job, self._inspector, served=self.metrics.look(shown(model))
        ).rings.lead.planning
        info = await self.inspect(model, constraints)
        async with self.plan_limiter.place():
            try:
                _, plan = await planning.drafted(info, await planning.plan(info))
                return plan
            except TopologyError as error:
                sleepers = self._view.sleepers.known()
                plan_with = partial(planning.with_woken, info)
                if not (to_wake := await cheapest(sleepers, [user], fitting(plan_with))):
                    why = held_up(await shortfall(sleepers, plan_with) or error, self._view, job.id)
                    raise PlanError("; ".join([why, *passed_over(sleepers)])) from None
            plan = await plan_with(frozenset(sleeper.name for sleeper in to_wake))
            return replace(plan, why=(f"it would wait for {awaited(to_wake)}", *plan.why))

    async def inspect(self, model: str, constraints: Mapping[str, Any] | None = None) -> ModelInfo:
        """Inspect a model as its job would, with the adapters and the draft model of valid constraints.

        Raises ModelError.
        """
        asked = Constraints.parse(constraints)
        info = await open_with_adapters(model, asked.adapters, self._inspector, self._drafters)
        return await with_draft(info, asked.draft_model, self._inspector, self._helpers)

    async def plan_awake(
        self,
        model: str,
        info: ModelInfo,
        freed: Callable[[], Mapping[str, int]] = dict,
        strategy: str = "auto",
        constraints: dict[str, Any] | None = None,
    ) -> Plan:
        """Preview the plan of an inspected model on the awake sites only. Raises PlanError.

        `freed()` returns bytes, by `site/device`, that count as free although other jobs still have them.
        """
        job = self._new_job(_ANYBODY, model, strategy, constraints or {})
        planning = self._new_coordinator(
            job, self._inspector, served=self.metrics.look(shown(model))
        ).rings.lead.planning
        async with self.plan_limiter.place():
            try:
                return await planning.plan(info, freed=freed())
            except TopologyError as error:
                raise PlanError(held_up(error, self._view, job.id)) from None

    # ---------------------------------------------------------------- using and ending jobs

    def get(self, job: str) -> Workload:
        """Return the coordinator of the job with this id. Raises JobNotFound unless this peer owns the job."""
        try:
            return self._coordinators[job]
        except KeyError:
            raise JobNotFound(f"no job {job!r:.80} is known here: `mesh ps` lists all jobs") from None

    def grant(self, user: User, job: str, others: Collection[str]) -> OwnedJob:
        """Let other users use a job of the user. Raises JobNotFound, NotAllowed and RequestError."""
        owned = self.get(job).job
        owned.rights.check_own(job, user, "grant")
        owned.rights.grant(others, is_later=True)
        owned.notify()
        self._on_change()
        return owned

    def usable(self, user: User, job: str) -> Coordinator:
        """Return the coordinator of a job that the user may send requests to.

        Raises JobNotFound, NotAllowed if the user has no access, and RequestError if the job serves no model.
        """
        coordinator = self.get(job)
        coordinator.job.rights.check_use(job, user, is_open=self.is_open())
        if not isinstance(coordinator, Coordinator):
            raise RequestError(f"job {job} answers no requests: it runs a {coordinator.job.workload}")
        return coordinator

    def check_quota(self, user: User) -> None:
        """Raise QuotaExceeded if the user's quota of requests or of tokens would refuse any further request now."""
        with self.meter.request(user, trio.current_time):
            self.check_tokens(user)

    def check_tokens(self, user: User) -> None:
        """Raise QuotaExceeded if the user's quota of tokens would refuse even the shortest request now."""
        if user.quota.tokens_per_minute:
            self.meter.spend(user, 1, trio.current_time())
            self.meter.spend(user, -1, trio.current_time())

    def cancel(self, user: User, job: str) -> Workload:
        """End a job of the user for everybody. Raises JobNotFound and NotAllowed."""
        coordinator = self.get(job)
        coordinator.job.rights.check_end(job, user)
        self.withdraw(job)
        return coordinator

    async def unload(self, user: User, job: str) -> Workload:
        """End a job of the user as `cancel` does, but only unload a protected one, once it has no requests."""
        coordinator = self.get(job)
        if not (isinstance(coordinator, Coordinator) and coordinator.job.is_protected):
            return self.cancel(user, job)
        coordinator.job.rights.check_end(job, user, "unload")
        if await is_surely_idle(coordinator):
            coordinator.unload()
            await coordinator.rings.wait_unloaded()
        else:
            self._nursery.start_soon(unload_when_idle, coordinator)
        return coordinator

    def take_back(
        self,
        user: User,
        job_id: str,
        *,
        keep_alive_s: float = 0.0,
        request: str = "",
        name: str = "",
        revision: str = "",
    ) -> Workload:
        """Withdraw one of the user's submissions, and return the job's coordinator.

        If no other submission holds the job, it ends, which `Workload.cancelled` shows.
        With `keep_alive_s` it stays until it has had no requests for that long. A retry with the same idempotency key
        `request` changes nothing.

        A submission under a `name` is gone already unless the job still has the `revision` with that id. Without a
        `revision`, the job loses the name and all submissions under it.

        Raises JobNotFound, NotAllowed, and RequestError if `keep_alive_s` is out of bounds.
        """
        if not 0 <= keep_alive_s <= MAX_KEEP_ALIVE_S:
            raise RequestError(f"keep_alive_s is {keep_alive_s:g}: it must lie between 0 and {MAX_KEEP_ALIVE_S:g}")
        coordinator = self.get(job_id)
        job = coordinator.job
        rights = coordinator.job.rights
        own = job.revision_of(name) if name else None
        is_gone = own is not None and (own.standing is Standing.REPLACED or revision not in ("", own.id))
        if request in job.idempotency_keys or is_gone:
            return coordinator
        if own is not None and not revision:
            rights.check_end(job.id, user)
            job.drop_name(own)
            if job.is_replaced:
                self.withdraw(job.id)
            self._on_change()
            return coordinator
        if not rights.decides_keep_alive(user):
            keep_alive_s = job.keep_alive_s or keep_alive_s
        was_last = rights.take_back(job.id, user)
        job.note_withdrawal(name, user)
        submitter_has_left = user.name == rights.submitter and not rights.submissions[user.name]
        if keep_alive_s and (was_last or submitter_has_left) and not job.ended and isinstance(coordinator, Coordinator):
            self.keep_for(job.id, keep_alive_s)
        elif was_last:
            self.withdraw(job.id)
        else:
            job.notify()  # its successors need to know how many submissions are left
            self._on_change()
        self.remember_call(request, job)
        return coordinator

    def withdraw(self, job: str, *, finished: bool = False) -> None:
        """End a job for good, because a user cancelled it here or at another site that also owned it.

        `finished` means that it has finished at such a site instead. See `claims.withdrawn`.
        """
        coordinator = self._coordinators[job]
        if finished:
            coordinator.job.finish()
        else:
            coordinator.job.withdraw()
        coordinator.cancel()
        self._on_change()

    def keep_for(self, job: str, seconds: float) -> None:
        """Set how long a job that nobody holds stays after its last request. Raises JobNotFound."""
        coordinator = self.get(job)
        if not coordinator.job.keep_alive_s:
            self._nursery.start_soon(end_when_idle, coordinator)
        coordinator.job.set_keep_alive(seconds)
        self._on_change()  # other jobs may evict it from now on

    # ---------------------------------------------------------------- quotas and evictions

    def jobs_of(self, user: User) -> list[OwnedJob]:
        """Return the jobs that the user submitted and that have not ended."""
        jobs = (coordinator.job for coordinator in self)
        return [job for job in jobs if job.rights.submitter == user.name and not job.ended]

    def _beside(self, user: User, job: OwnedJob) -> list[OwnedJob]:
        """Return the user's jobs that count against a quota beside a new one: not those that it is to replace."""
        services = {each.service for each in job.revisions if each.is_on_trial}
        others = (other for other in self.jobs_of(user) if other is not job and not other.is_replaced)
        return [other for other in others if {each.service for each in other.revisions} != services or not services]

    def _unused_jobs_of(self, user: User, displaced: Collection[str] = ()) -> list[str]:
        """Return the ids of the user's jobs that may be ended to make room in the quota, the first to go first.

        `displaced` are the jobs that a new plan evicts anyway.
        """
        claims = [
            Claim(job.id, self._site, job.priority, is_pinned=is_pinned(job), used_s=job.used_at_s)
            for job in self.jobs_of(user)
            if not (job.held or job.is_protected or self.get(job.id).requests.is_busy)
        ]
        return [claim.id for claim in quota_victims(self._site, claims, displaced)]

    def _admit(self, user: User, job: OwnedJob, index: str, plan: Plan) -> None:
        """Check that a job's first plan is the one that the user requested, if any, and fits the user's memory quota.

        The user's unused jobs end as far as the quota requires it. Raises PlanError and QuotaExceeded.
        """
        if index not in ("", plan.index):
            raise PlanError(f"the plan has changed, and its index is now {plan.index}: see `mesh plan`")
        needed_bytes = sum(plan.needed_bytes.values())
        others = self._beside(user, job)
        charged_bytes = {other.id: other.charged_bytes for other in others}
        unused = self._unused_jobs_of(user, plan.displaces)
        candidates = [job_id for job_id in unused if job_id != job.id]
        for job_id in to_unload(user, charged_bytes, candidates, needed_bytes):
            self.withdraw(job_id)
        job.claimed_bytes = needed_bytes
        job.quota_bytes = user.quota.memory_bytes or math.inf
        for failed in [each.job for each in self if each.job.has_failed_protected and each.job.rights.owned_by(user)]:
            is_same_model = failed.model == job.model or failed.fingerprint.matches(job.fingerprint)
            if is_same_model and job.is_protected:  # the new job takes its place
                self.withdraw(failed.id)

    async def evict(self, request: peer_pb2.DisplaceRequest) -> None:
        """Evict a job, or a replica that follows load, and wait until its workers are gone.

        Raises JobNotFound, and RequestError unless its priority is below the other job's effective priority here.
        """
        coordinator = self.get(job_of_ring(request.job))
        if request.job != coordinator.job.id and isinstance(coordinator, Coordinator):
            return await coordinator.rings.evict_scaled(request.job)
        is_busy = not await coordinator.requests.confirm_idle()
        verdict = verdict_on(
            Claim(request.job, self._site, coordinator.job.priority),
            is_busy=is_busy,
            priority=request.priority,
            owner=request.owner,
            spares_answers=request.only_idle,
        )
        if verdict is Verdict.REFUSE:
            raise RequestError(
                f"job {request.job} of {self._site} has priority {coordinator.job.priority}: "
                f"job {request.by} of {request.owner}, of priority {request.priority}, cannot evict it"
            )
        if verdict is Verdict.HOLD_BACK and isinstance(coordinator, Coordinator):
            coordinator.requests.hold_back()
        if verdict is not Verdict.YIELD:
            raise RequestError(f"job {request.job} of {self._site} has requests", field="only_idle")
        return await coordinator.evict(f"displaced by job {request.by} of priority {request.priority}")

    # ---------------------------------------------------------------- handing jobs over

    async def close(self, grace_s: float) -> None:
        """Stop accepting jobs, and hand the existing ones to their successors or end them. See `shutdown`."""
        self._closing = True
        await hand_over_or_end(
            self,
            grace_s,
            site=self._site,
            is_alone=lambda: len(self._view.snapshot().sites) < 2,
            hand_over=self._hand_over,
        )

    def pass_on(self, coordinator: Workload) -> None:
        """Hand a job to its first successor although this peer stays in the mesh.

        This peer goes on publishing the job for `PASSED_ON_S`, so that it does not vanish from the mesh in between.
        """

        async def unpublish() -> None:
            await trio.sleep(PASSED_ON_S)
            self.handed_over = [job for job in self.handed_over if job.id != coordinator.job.id]
            self._on_change()

        self._hand_over(coordinator)
        self._nursery.start_soon(unpublish)

    def _hand_over(self, coordinator: Workload) -> None:
        """Leave a job and its running workers to its first successor, and keep a copy of its state to publish."""
        job = coordinator.job
        self.handed_over.append(replace(job, state=JobState.RECOVERING, rings=tuple(map(copy, job.rings))))
        coordinator.hand_over()
        self.give_up(job.id)

    # ---------------------------------------------------------------- comparing and constructing jobs

    async def serves_same_files(self, coordinator: Workload, model: str, adapters: Sequence[str]) -> bool:
        """Whether a job runs the files that the names `model` and `adapters` mean now.

        Equal names are not enough, since a file may have been replaced. `model` may itself name an adapter.
        """
        job = coordinator.job
        info = coordinator.info if isinstance(coordinator, Coordinator) else None
        if model == job.model and not adapters and self.sources is not None and await self.sources.only_asleep(model):
            return True  # nobody can tell otherwise before a site with the files is awake
        # A job that is being taken over has its plan before its model is opened.
        spec = info.spec if info is not None else job.plan and job.plan.model
        contents = [adapter.content for adapter in spec.adapters] if spec else []
        if not (spec and spec.default_adapter):
            contents.insert(0, job.content)
        pairs = zip((model, *adapters), contents, strict=False)
        return all([await self._serves(name, _with_content(job, content)) for name, content in pairs])

    def _new_job(
        self, user: User, model: str, strategy: str, constraints: dict[str, Any], others: Collection[str] = ()
    ) -> OwnedJob:
        """Validate a submission and create its job. Raises RequestError."""
        if strategy not in STRATEGIES:
            raise RequestError(f"strategy {strategy!r} is unknown: it is one of {', '.join(STRATEGIES)}")
        if not model or len(model) > MAX_MODEL_CHARACTERS or not model.isprintable():
            raise RequestError(f"the name of a model has 1 to {MAX_MODEL_CHARACTERS} printable characters")
        self.check_constraints(constraints)
        job = OwnedJob(
            id=new_id(self._site, self._token_hex),
            model=model,
            strategy=strategy,
            constraints=constraints,
            owner=self._site,
            rights=Rights(user.name),
        )
        job.rights.grant(others)
        return job

    def check_constraints(self, constraints: dict[str, Any]) -> None:
        """Raise RequestError for an unknown constraint or value, and PlanError for `trusted_only` without marks."""
        try:
            asked = Constraints.parse(constraints)
        except ConstraintError as error:
            raise RequestError(str(error)) from None
        if needs_marks(asked) and not self._view.has_marks():
            raise PlanError(
                "trusted_only: no site is marked as trusted; mark some with `mesh trust SITE` at the cluster's "
                "authority, or name them with sites=A,B"
            )

    def _new_coordinator(
        self,
        job: OwnedJob,
        inspector: Inspector,
        admit: Callable[[Plan], None] = lambda plan: None,
        served: RequestTotals | None = None,
    ) -> Coordinator:
        """Construct a job's coordinator without starting it. A preview uses only its planner."""
        return Coordinator(
            job=job,
            view=self._view,
            inspector=inspector,
            on_change=self._on_change,
            spawn=self._nursery.start_soon,
            helpers=self._helpers,
            other_jobs=self,
            served=served or self.metrics.count_for(job.names[0] if job.names else job.label),
            admit=admit,
            drafters=self._drafters,
            hub=self._hub,
            sources=self.sources,
            meter=self.meter,
        )

    # ---------------------------------------------------------------- for the coordinators (`OtherJobs`)

    def quota_left(self, job: OwnedJob) -> float:
        """Return the bytes left in the memory quota of a job's submitter, after all its jobs, mirrors and replicas."""
        submitter = job.rights.submitter
        if math.isinf(job.quota_bytes) or (not job.quota_bytes and submitter.startswith(LOCAL)):
            return math.inf
        jobs = self.jobs_of(User(submitter))
        automatic_bytes = sum(sum(owned.automatic_bytes.values()) for owned in jobs)
        job_bytes = sum(owned.charged_bytes for owned in jobs)
        replica_bytes = sum(sum(plan.needed_bytes.values()) for owned in jobs for plan in owned.scaled_plans.values())
        return job.quota_bytes - job_bytes - automatic_bytes - replica_bytes

    def will_free_memory(self) -> bool:
        """Whether any of these jobs is about to free memory."""
        return any(coordinator.frees_memory for coordinator in self)

    def cached_plan(self, job: OwnedJob, info: ModelInfo) -> Plan | None:
        """Return the plan of the latest equal job that was unloaded and has left prefixes on disk, or None."""
        wanted = (JobState.CANCELLED, info.spec.name, job.strategy, job.constraints)
        for coordinator in reversed(self._coordinators.values()):
            if isinstance(coordinator, Coordinator) and coordinator.requests.uses_disk:
                former = coordinator.job
                if (
                    former.plan
                    and (former.state, former.plan.model.name, former.strategy, former.constraints) == wanted
                ):
                    return former.plan
        return None

    # ---------------------------------------------------------------- ownership and published state

    @property
    def closing(self) -> bool:
        """Whether this peer is shutting down, and so accepts no new jobs."""
        return self._closing

    def resume(self, record: JobRecord, find: Inspector, how: Takeover | Revive) -> OwnedJob:
        """Continue a job from its record, after the loss of its owner or a restart of this peer.

        It replaces any job of the same id here: a dormant copy from disk, which knows less than a successor does, or an
        earlier attempt that has failed.

        Args:
            record: What the former owner has replicated to this site, or what this peer has stored.
            find: Opens the job's model. Its draft model and adapters are opened as usual.
            how: A `Takeover`, or after a restart the function that prepares the job before its first ring runs.
        """

        is_foreign = not id_is_of(record.id, self._site)
        others = self.foreign_inspector if is_foreign else self._inspector

        async def inspector(model: str) -> ModelInfo:
            return await (find if model == record.model else others)(model)

        job = record.job(is_deployed=isinstance(how, Takeover))
        job.rights.is_inherited = is_foreign and self._has_identity
        if job.id in self and isinstance(how, Takeover):
            self.give_up(job.id)
        elif job.id in self:
            self._forget(job.id)
        if isinstance(job, WorkloadJob):
            coordinator = self._workloads[job.workload](job)
        else:
            serving = self._new_coordinator(job, inspector)
            if isinstance(how, Takeover):
                serving.rings.expect(how.in_flight)
            else:
                serving.revival = how
            coordinator = serving
        self._coordinators[job.id] = coordinator
        if isinstance(how, Takeover):
            job.ownership.provisional, job.ownership.taken_from = how.is_provisional, how.lost
            coordinator.take_over(how.lost, how.quiet_s)
        self._nursery.start_soon(coordinator.run)
        if job.keep_alive_s and not job.workload:
            self._nursery.start_soon(end_when_idle, coordinator)
        self._on_change()
        return job

    def set_provisional(self, job: OwnedJob, provisional: bool) -> None:
        """Record and publish whether this site's ownership of a job is provisional. See `Ownership.provisional`."""
        job.ownership.provisional = provisional
        self._on_change()

    def set_requested(self, job: OwnedJob) -> None:
        """Record and publish that a request has started a job."""
        job.is_requested = True
        self._on_change()

    def set_outdated(self, job: OwnedJob, is_outdated: bool) -> None:
        """Record and publish `OwnedJob.is_outdated`. No later submission joins an outdated job."""
        if job.is_outdated != is_outdated:
            job.is_outdated = is_outdated
            self._on_change()

    def give_up(self, job: str) -> None:
        """Drop a job that another site has taken over."""
        coordinator = self._coordinators[job]
        coordinator.job.ownership.yielded = not coordinator.job.ended
        coordinator.cancel()
        self._forget(job)
        self.on_give_up(job)
        self._on_change()

    def _forget_oldest_ended(self) -> None:
        ended = [each.job.id for each in self if each.job.ended and not each.job.has_failed_protected]
        for job_id in ended[:-MAX_ENDED_JOBS]:
            self._forget(job_id)

    def _forget(self, job_id: str) -> None:
        """Remove a job from the registry. Its counts stay in the metrics."""
        self.metrics.keep(self._coordinators.pop(job_id))


def _with_content(job: OwnedJob, content: str) -> OwnedJob:
    """Return a copy of a job with the id of other files, so that `Serves` can check an adapter like a model."""
    job = copy(job)
    job.content = content
    return job
