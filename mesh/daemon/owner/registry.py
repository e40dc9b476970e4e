"""The jobs that this peer owns: submits, finds, lists, grants and cancels them, within each user's rights."""

from __future__ import annotations

import math
import secrets
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from copy import copy
from dataclasses import replace
from functools import partial
from types import MappingProxyType
from typing import Any, NamedTuple

import trio

from mesh import compat
from mesh.common.fair_limiter import FairLimiter
from mesh.daemon.jobs.drafts import Drafters
from mesh.daemon.jobs.fetch import Download, Fetch, nothing_to_fetch
from mesh.daemon.jobs.ids import job_of_ring, new_id
from mesh.daemon.jobs.memory import Claim, Verdict, quota_victims, verdict_on
from mesh.daemon.jobs.model import Inspector, ModelInfo
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.jobs.rights import LOCAL, Rights, User
from mesh.daemon.jobs.sleepers import awaited, cheapest, passed_over
from mesh.daemon.owner.coordinator import Coordinator, Revive
from mesh.daemon.owner.helpers import Helpers
from mesh.daemon.owner.idle import end_when_idle, is_pinned
from mesh.daemon.owner.job import MAX_KEEP_ALIVE_S, OwnedJob
from mesh.daemon.owner.job_record import JobRecord
from mesh.daemon.owner.metrics import JobMetrics
from mesh.daemon.owner.planning.adapters import open_with_adapters
from mesh.daemon.owner.planning.drafting import with_draft
from mesh.daemon.owner.planning.holders import held_up
from mesh.daemon.owner.planning.waking import ModelSources, fitting, shortfall
from mesh.daemon.owner.quotas import check_jobs, to_unload
from mesh.daemon.owner.requests.counters import RequestTotals
from mesh.daemon.owner.requests.streams import RequestStreams
from mesh.daemon.owner.rings.reconciler import MIRRORS_END_S
from mesh.daemon.owner.shutdown import hand_over_or_end
from mesh.daemon.owner.workload import Workload
from mesh.daemon.owner.workload_job import WorkloadJob
from mesh.errors import JobNotFound, PeerUnreachable, PlanError, RequestError
from mesh.protocol.job_states import JobState
from mesh.weights.locate import shown
from mesh.wire.v1 import peer_pb2
from topology import ConstraintError, Constraints, Plan, TopologyError
from topology.planner import STRATEGIES

#: Longest name of a model: a path may have 4096 bytes on Linux, but nobody types such a one.
MAX_MODEL_CHARACTERS = 1024
#: Ended jobs that are kept for `mesh ps` to show why they ended.
MAX_ENDED_JOBS = 64
#: The maximum number of concurrent plan previews: one fewer than there are helpers, so that a recovery never waits. One
#: user gets one at a time.
MAX_PREVIEW_PLANS = 2
_ANYBODY = User("")


#: Within this time a successor publishes a job that was handed to it.
PASSED_ON_S = 10.0

#: Whether a job serves the files that `model` names now: see `mesh.daemon.host.weights.weights.SiteWeights.serves`.
Serves = Callable[[str, OwnedJob], Awaitable[bool]]


#: Creates the `Workload` for a job that does not serve a model.
Begin = Callable[[WorkloadJob], Workload]


class Takeover(NamedTuple):
    """The loss of a job's owner, whose last message came `quiet_s` ago. See `Ownership.provisional`."""

    lost: str
    quiet_s: float
    is_provisional: bool = False


class Registry:
    """The jobs that this peer owns, as coordinators by job id. Each job runs in the daemon's `nursery` until it
    ends.
    """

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
        fetch: Fetch = nothing_to_fetch,
        download: Download | None = None,
        workloads: Mapping[str, Begin] = MappingProxyType({}),
        token_hex: Callable[[int], str] = secrets.token_hex,
        is_open: Callable[[], bool] = lambda: False,
    ) -> None:
        """`workloads` maps each kind of job other than serving, such as training, to a factory of its control loop.

        `is_open()` says whether the cluster's policy lets members use each other's models.
        """
        self.is_open = is_open
        #: Tells which models only sleeping sites have; None where there are no files.
        self.sources: ModelSources | None = None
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
        self._fetch = fetch
        self._download = download
        self._submitting = trio.Lock()
        #: Limits plan previews.
        self.plan_limiter = FairLimiter(MAX_PREVIEW_PLANS)
        self._coordinators: dict[str, Workload] = {}
        self._closing = False
        self.requests = RequestStreams(lambda user, job: self.usable(user, job).requests, nursery.start_soon)
        #: Copies of the jobs that were handed over because this peer is leaving. They stay published until the
        #: successor publishes them.
        self.handed_over: list[OwnedJob] = []
        self.metrics = JobMetrics(self)

    def __iter__(self) -> Iterator[Workload]:
        return iter(list(self._coordinators.values()))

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

        Returns the job and whether it already existed. Raises as `submit`. A job is shared only if
        `Rights.may_join` allows it, and it was not submitted with `alone`. With an `index`, the job must run on the
        plan of that index. A submission with `mirror` = false turns off the automatic mirrors of the job that it joins,
        and returns once they have ended. A longer `context` grows a job that was given none. `takes_name(job_id)`
        says whether a new `name` would mean the same at that job.
        """
        async with self._submitting:  # if two are submitted at once, the second shares the first one's job
            self._job(user, model, strategy, constraints, others)  # refuse malformed constraints in any case
            requested = Constraints.parse(constraints)
            wanted = [replace(requested, auto_mirror=each) for each in (True, False)]  # nobody asks for these mirrors
            may_join = partial(Rights.may_join, user=user, others=others, adds_name=bool(name))
            for coordinator in (each for each in self if each.may_be_shared):
                job = coordinator.job
                present = replace(job.wanted, spare_weights=requested.spare_weights)
                longer = 0 if index else _longer_context(job, requested, user)
                if (
                    (not index or (job.plan is not None and job.plan.index == index))
                    and may_join(job.rights)
                    and job.strategy == strategy
                    and (replace(present, context=longer) if longer else present) in wanted
                ):
                    serves = await self._has_files(coordinator, model, requested.adapters)
                    if serves and takes_name and name and name not in job.names:
                        serves = await takes_name(job.id)
                    if serves and longer and isinstance(coordinator, Coordinator):
                        serves = await coordinator.main.growth.for_submission(longer, user)
                    if serves and may_join(job.rights) and coordinator.may_be_shared and not self._closing:
                        job.add_name(name)
                        job.rights.submitted(user, others)  # last: whoever is refused does not hold the job
                        if not requested.auto_mirror:
                            job.forbid_mirrors()
                        if requested.spare_weights is False or (requested.spare_weights and job.rights.owned_by(user)):
                            job.constrain(spare_weights=requested.spare_weights)
                        job.notify()  # its successors need to know
                        self._on_change()
                        break
            else:
                return self.submit(user, model, strategy, constraints, others=others, name=name, index=index), False
        if job.mirrors and not requested.auto_mirror:
            with trio.CancelScope(shield=True):  # the caller has to learn of the job, which it holds by now
                await trio.sleep(MIRRORS_END_S)
        return job, True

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
    ) -> OwnedJob:
        """Submit a job of the user, which `others` may use too. `alone`: it is not shared with other submissions.

        `name` is an additional name for the job. With the `index` of a plan, the job fails if it gets another one.

        Raises RequestError for a strategy or a constraint that does not exist, NotAllowed and QuotaExceeded for what
        the user may not have, and PeerUnreachable once `close` was called.
        """
        job = self._job(user, model, strategy, constraints, others)
        job.alone = alone
        self._check_new(user, job, name)
        coordinator = self._coordinate(job, self._inspector, partial(self._admit, user, job, index))
        coordinator.main.waking.submitter = user
        coordinator.main.waking.check_tokens = self.requests.check_tokens
        return self._begin(user, coordinator)

    def begin(
        self, user: User, workload: str, *, model: str, constraints: dict[str, Any], work: bytes, name: str = ""
    ) -> OwnedJob:
        """Submit a job that does not serve a model, such as a training. Raises the same errors as `submit`.

        `model` is the job's name in listings, and `work` its specification.
        """
        _check_constraints(constraints)
        job = WorkloadJob(
            new_id(self._site, self._token_hex),
            model,
            workload,
            constraints,
            self._site,
            alone=True,
            rights=Rights(user.name),
            workload=workload,
            work=work,
        )
        self._check_new(user, job, name)
        return self._begin(user, self._workloads[workload](job))

    def _check_new(self, user: User, job: OwnedJob, name: str) -> None:
        """Give a new job the alias `name`. Raises MeshError if the name is invalid or the user may not start the job
        now.
        """
        if self._closing:
            raise PeerUnreachable(f"{self._site} is leaving the mesh: submit to another peer")
        job.add_name(name)
        user.check_priority(job.priority)
        unused = [] if job.workload else self._unused_jobs_of(user)  # `_admit` ends them once the job has a plan
        check_jobs(user, len(self._jobs_of(user)) - len(unused))

    def _begin(self, user: User, coordinator: Workload) -> OwnedJob:
        coordinator.job.rights.submitted(user)
        self._coordinators[coordinator.job.id] = coordinator
        self._forget_old()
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
        """Wait until a submitted job has a plan, or starts fetching its model or waiting for sites, which may take
        hours.

        If the job is refused, raise its error and remove it, unless it was restored from disk and will be retried. If
        the caller is cancelled first, its client never learns the job's id, so the job ends unless others share it. The
        caller sets the timeout.
        """
        try:
            while job.plan is None and not job.ended and job.state != JobState.FETCHING and not job.waiting:
                await job.changed()
        except trio.Cancelled:
            last = job.rights.take_back(job.id, user)
            if last and (coordinator := self._coordinators.pop(job.id, None)) is not None:
                coordinator.cancel()
            raise
        if job.plan is None and job.ended:
            found = self._coordinators.get(job.id)
            if not isinstance(found, Coordinator) or found.revival is None:
                self._coordinators.pop(job.id, None)
                self._on_change()
            job.raise_if_ended()

    async def plan(self, model: str, strategy: str, constraints: dict[str, Any], user: User = _ANYBODY) -> Plan:
        """Return the plan that a job with this model, strategy and constraints would get, without starting the job.

        It counts the sleeping sites that the user's job would wake. Raises PlanError if no plan fits, and the
        `refusal` of those sites.
        """
        if self.sources is not None and (holders := await self.sources.only_asleep(model)):
            raise PlanError(f"only {', '.join(sorted(holders))} has {shown(model)}, and sleeps: a submission wakes it")
        job = self._job(User(""), model, strategy, constraints)
        planning = self._coordinate(job, self._inspector, served=self.metrics.look(shown(model))).planning
        info = await open_with_adapters(model, job.wanted.adapters, self._inspector, self._drafters)
        info = await with_draft(info, job.wanted.draft_model, self._inspector, self._helpers)
        async with self.plan_limiter.place():
            try:
                return (await planning.drafted(info, await planning.plan(info)))[1]
            except TopologyError as error:
                sleepers, plan_with = self._view.sleepers.known(), partial(planning.with_woken, info)
                if not (chosen := await cheapest(sleepers, [user], fitting(plan_with))):
                    why = held_up(await shortfall(sleepers, plan_with) or error, self._view, job.id)
                    raise PlanError("; ".join([why, *passed_over(sleepers)])) from None
            plan = await plan_with(frozenset(each.name for each in chosen))
            return replace(plan, why=(f"it would wait for {awaited(chosen)}", *plan.why))

    async def inspect(self, model: str) -> ModelInfo:
        """Inspect a model as its job would. Raises ModelError."""
        return await open_with_adapters(model, (), self._inspector, self._drafters)

    async def plan_awake(self, model: str, info: ModelInfo, freed: Callable[[], Mapping[str, int]] = dict) -> Plan:
        """Plan an inspected model on the awake sites, with `freed()` more bytes by `site/device`. Raises PlanError."""
        job = self._job(_ANYBODY, model, "auto", {})
        planning = self._coordinate(job, self._inspector, served=self.metrics.look(shown(model))).planning
        async with self.plan_limiter.place():
            try:
                return await planning.plan(info, freed=freed())
            except TopologyError as error:
                raise PlanError(held_up(error, self._view, job.id)) from None

    def get(self, job: str) -> Workload:
        """The coordinator of a job of this peer. Raises JobNotFound."""
        try:
            return self._coordinators[job]
        except KeyError:
            raise JobNotFound(f"no job {job!r:.80} is known here: `mesh ps` lists all jobs") from None

    def grant(self, user: User, job: str, others: Collection[str]) -> OwnedJob:
        """Let other users use a job of the user. Raises JobNotFound, NotAllowed and RequestError."""
        found = self.get(job).job
        found.rights.check_own(job, user, "grant")
        found.rights.grant(others, is_later=True)
        found.notify()
        self._on_change()
        return found

    def usable(self, user: User, job: str) -> Coordinator:
        """Return the coordinator of a job that the user may send requests to.

        Raises JobNotFound, NotAllowed if the user has no access, and RequestError if the job serves no model.
        """
        coordinator = self.get(job)
        coordinator.job.rights.check_use(job, user, is_open=self.is_open())
        if not isinstance(coordinator, Coordinator):
            raise RequestError(f"job {job} answers no requests: it runs a {coordinator.job.workload}")
        return coordinator

    def cancel(self, user: User, job: str) -> Workload:
        """End a job of the user for everybody. Raises JobNotFound and NotAllowed."""
        coordinator = self.get(job)
        coordinator.job.rights.check_own(job, user, "end")
        self.withdraw(job)
        return coordinator

    def take_back(self, user: User, job_id: str, *, keep_alive_s: float = 0.0, request: str = "") -> Workload:
        """Withdraw one submission of the user. `Workload.cancelled` says whether the job ends.

        It ends with the last submission, or once it had no requests for `keep_alive_s` after that. A retry with the
        same `request` id changes nothing. Raises JobNotFound, NotAllowed, and RequestError for a time out of bounds.
        """
        if not 0 <= keep_alive_s <= MAX_KEEP_ALIVE_S:
            raise RequestError(f"keep_alive_s is {keep_alive_s:g}: it must lie between 0 and {MAX_KEEP_ALIVE_S:g}")
        coordinator = self.get(job_id)
        job, rights = coordinator.job, coordinator.job.rights
        if request in job.idempotency_keys:
            return coordinator
        if not rights.decides_keep_alive(user):
            keep_alive_s = job.keep_alive_s or keep_alive_s
        is_last = rights.take_back(job.id, user)
        has_let_go = user.name == rights.submitter and not rights.submissions[user.name]
        if keep_alive_s and (is_last or has_let_go) and not job.ended and isinstance(coordinator, Coordinator):
            self.keep_for(job.id, keep_alive_s)
        elif is_last:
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
        """Let a model stay so long after each request, once no submission holds it. Raises JobNotFound."""
        coordinator = self.get(job)
        if not coordinator.job.keep_alive_s:
            self._nursery.start_soon(end_when_idle, coordinator)
        coordinator.job.set_keep_alive(seconds)
        self._on_change()  # other jobs may evict it from now on

    def _jobs_of(self, user: User) -> list[OwnedJob]:
        """The jobs that the user submitted and that have not ended."""
        jobs = (coordinator.job for coordinator in self)
        return [job for job in jobs if job.rights.submitter == user.name and not job.ended]

    def _unused_jobs_of(self, user: User, displaced: Collection[str] = ()) -> list[str]:
        """The ids of the user's jobs that make room in the quota, in the order in which they do."""
        claims = [
            Claim(job.id, self._site, job.priority, is_pinned=is_pinned(job), used_s=job.used_at_s)
            for job in self._jobs_of(user)
            if not job.held and not self.get(job.id).requests.is_busy
        ]
        return [claim.id for claim in quota_victims(self._site, claims, displaced)]

    def _admit(self, user: User, job: OwnedJob, index: str, plan: Plan) -> None:
        """Check that a job's first plan is the one that the user requested, if any, and fits the user's memory quota.

        The user's unused jobs end as far as the quota requires it. Raises PlanError and QuotaExceeded.
        """
        if index not in ("", *compat.plan_indices(plan)):
            raise PlanError(f"the plan has changed, and its index is now {plan.index}: see `mesh plan`")
        needed_bytes = sum(plan.needed_bytes.values())
        others = [other for other in self._jobs_of(user) if other is not job]
        taken = {other.id: other.charged_bytes for other in others}
        unused = self._unused_jobs_of(user, plan.displaces)
        for other in to_unload(user, taken, [each for each in unused if each != job.id], needed_bytes):
            self.withdraw(other)
        job.claimed_bytes, job.quota_bytes = needed_bytes, user.quota.memory_bytes or math.inf

    def _quota_left(self, job: OwnedJob) -> float:
        """The bytes of its submitter's memory quota that the user's jobs, mirrors and replicas leave."""
        submitter = job.rights.submitter
        if math.isinf(job.quota_bytes) or (not job.quota_bytes and submitter.startswith(LOCAL)):
            return math.inf
        jobs = self._jobs_of(User(submitter))
        mirrored = sum(mirror.offer.standby.memory_bytes for each in jobs for mirror in each.mirrors)
        taken = sum(each.charged_bytes for each in jobs)
        scaled = sum(sum(plan.needed_bytes.values()) for each in jobs for plan in each.scaled.plans.values())
        return job.quota_bytes - taken - mirrored - scaled

    def __contains__(self, job: str) -> bool:
        return job in self._coordinators

    async def evict(self, request: peer_pb2.DisplaceRequest) -> None:
        """Evict a job, or a replica that follows load, and wait until its workers are gone.

        Raises JobNotFound, and RequestError unless its priority is below the other job's effective priority here.
        """
        coordinator = self.get(job_of_ring(request.job))
        if request.job != coordinator.job.id and isinstance(coordinator, Coordinator):
            return await coordinator.replicas.evict(request.job)
        verdict = verdict_on(
            Claim(request.job, self._site, coordinator.job.priority),
            is_busy=coordinator.requests.is_busy,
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

    async def close(self, grace_s: float) -> None:
        """Stop accepting jobs, and hand over or end the existing ones
        (`mesh.daemon.owner.shutdown.hand_over_or_end`).
        """
        self._closing = True
        self.requests.end_abandoned()
        await hand_over_or_end(
            self,
            grace_s,
            site=self._site,
            is_alone=lambda: len(self._view.snapshot().sites) < 2,
            hand_over=self._hand_over,
        )

    def pass_on(self, coordinator: Workload) -> None:
        """Hand a job to its first successor while this peer stays, and publish it until that one has had its time."""

        async def unpublish() -> None:
            await trio.sleep(PASSED_ON_S)
            self.handed_over = [job for job in self.handed_over if job.id != coordinator.job.id]
            self._on_change()

        self._hand_over(coordinator)
        self._nursery.start_soon(unpublish)

    def _hand_over(self, coordinator: Workload) -> None:
        job = coordinator.job
        self.handed_over.append(replace(job, state=JobState.RECOVERING, scaled=copy(job.scaled)))
        coordinator.hand_over()
        self.give_up(job.id, job.successors.sites[0])

    async def _has_files(self, coordinator: Workload, model: str, adapters: Sequence[str]) -> bool:
        """Whether a job runs the files that a submission's `model`, which may be an adapter, and `adapters` are now."""
        job, info = coordinator.job, coordinator.info if isinstance(coordinator, Coordinator) else None
        if model == job.model and not adapters and self.sources is not None and await self.sources.only_asleep(model):
            return True  # nobody can tell otherwise before a site with the files is awake
        # A job that is being taken over has its plan before its model is opened.
        spec = info.spec if info is not None else job.plan and job.plan.model
        contents = [each.content for each in spec.adapters] if spec else []
        if not (spec and spec.default_adapter):
            contents.insert(0, job.content)
        named = zip((model, *adapters), contents, strict=False)
        return all([await self._serves(name, _with_content(job, content)) for name, content in named])

    def _job(
        self, user: User, model: str, strategy: str, constraints: dict[str, Any], others: Collection[str] = ()
    ) -> OwnedJob:
        """Validate a submission and create its job. Raises RequestError."""
        if strategy not in STRATEGIES:
            raise RequestError(f"strategy {strategy!r} is unknown: it is one of {', '.join(STRATEGIES)}")
        if not model or len(model) > MAX_MODEL_CHARACTERS or not model.isprintable():
            raise RequestError(f"the name of a model has 1 to {MAX_MODEL_CHARACTERS} printable characters")
        _check_constraints(constraints)
        job = OwnedJob(
            new_id(self._site, self._token_hex), model, strategy, constraints, self._site, rights=Rights(user.name)
        )
        job.rights.grant(others)
        return job

    def _coordinate(
        self,
        job: OwnedJob,
        inspector: Inspector,
        admit: Callable[[Plan], None] = lambda plan: None,
        served: RequestTotals | None = None,
    ) -> Coordinator:
        def changed() -> None:
            if names := coordinator.requests.with_breaks:
                self.requests.end_unclaimed(job.id, names)
            self._on_change()

        coordinator = Coordinator(
            job,
            self._view,
            inspector,
            changed,
            spawn=self._nursery.start_soon,
            helpers=self._helpers,
            served=served or self.metrics.count_for(shown(job.model)),
            admit=admit,
            freeing=lambda: any(each.frees_memory for each in self),
            quota_left=partial(self._quota_left, job),
            drafters=self._drafters,
            fetch=self._fetch,
            download=self._download,
            cached_plan=partial(self._cached_plan, job),
            sources=self.sources,
        )
        return coordinator

    def _cached_plan(self, job: OwnedJob, info: ModelInfo) -> Plan | None:
        """The plan of the latest job like `job` that was unloaded after it had left prefixes on disk."""
        wanted = JobState.CANCELLED, info.spec.name, job.strategy, job.constraints
        cached = [each.job for each in self if isinstance(each, Coordinator) and each.cache_keys.are_used]
        alike = [
            each
            for each in cached
            if each.plan and (each.state, each.plan.model.name, each.strategy, each.constraints) == wanted
        ]
        return alike[-1].plan if alike else None

    @property
    def closing(self) -> bool:
        """Whether this peer is shutting down, and so accepts no new jobs."""
        return self._closing

    def resume(self, record: JobRecord, find: Inspector, how: Takeover | Revive) -> OwnedJob:
        """Go on with a job from its record, after its owner's loss or this peer's restart. `find` opens its model.

        The job replaces a dormant copy, which knows less than a successor, or an attempt that has failed.
        """

        async def inspector(model: str) -> ModelInfo:
            return await (find if model == record.model else self._inspector)(model)

        job = record.job(is_deployed=isinstance(how, Takeover))
        if job.id in self and isinstance(how, Takeover):
            self.give_up(job.id, self._site)
        elif job.id in self:
            self._forget(job.id)
        if isinstance(job, WorkloadJob):
            coordinator = self._workloads[job.workload](job)
        else:
            coordinator = serving = self._coordinate(job, inspector)
            serving.revival = None if isinstance(how, Takeover) else how
        self._coordinators[job.id] = coordinator
        if isinstance(how, Takeover):
            job.ownership.provisional = how.is_provisional
            coordinator.take_over(how.lost, how.quiet_s)
        self._nursery.start_soon(coordinator.run)
        if job.keep_alive_s and not job.workload:
            self._nursery.start_soon(end_when_idle, coordinator)
        self._on_change()
        return job

    def set_provisional(self, job: OwnedJob, provisional: bool) -> None:
        """Weaken this site's claim to a job, or let it count in full again."""
        job.ownership.provisional = provisional
        self._on_change()

    def set_requested(self, job: OwnedJob) -> None:
        """Record and publish that a request has started a job."""
        job.is_requested = True
        self._on_change()

    def set_outdated(self, job: OwnedJob, is_outdated: bool) -> None:
        """Record and publish whether one of a job's companions is replaced."""
        if job.is_outdated != is_outdated:
            job.is_outdated = is_outdated
            self._on_change()

    def give_up(self, job: str, owner: str) -> None:
        """Drop a job that another site, `owner`, has taken over, and redirect its request streams to that site."""
        coordinator = self._coordinators[job]
        coordinator.job.ownership.yielded = not coordinator.job.ended
        self.requests.move(job, owner)
        coordinator.cancel()
        self._forget(job)
        self._on_change()

    def _forget_old(self) -> None:
        ended = [name for name, coordinator in self._coordinators.items() if coordinator.job.ended]
        for name in ended[:-MAX_ENDED_JOBS]:
            self._forget(name)

    def _forget(self, name: str) -> None:
        self.metrics.keep(self._coordinators.pop(name))


def _longer_context(job: OwnedJob, requested: Constraints, user: User) -> int:
    """The context that a submission may grow `job` to, or 0."""
    if job.plan is None or not job.context_may_grow or not job.rights.may_resize(user):
        return 0
    context = requested.context or 0
    return context if job.plan.context <= context <= job.plan.model.context else 0


def _check_constraints(constraints: dict[str, Any]) -> None:
    """Raise RequestError for a constraint that does not exist, or a value that it cannot have."""
    try:
        Constraints.parse(constraints)
    except ConstraintError as error:
        raise RequestError(str(error)) from None


def _with_content(job: OwnedJob, content: str) -> OwnedJob:
    job = copy(job)
    job.content = content
    return job
