"""Takes a submission under a name: it begins a service, or updates the one that has the name.

The peer that is asked does this, because it has the new files, and owns a new job. It takes these steps:

1. It asks the owner of the service's job for the present revision. That owner refuses whoever may not stop the job.
2. It compares the weights, and `mesh.daemon.owner.updates.changes` says what the update takes.
3. An equal submission and an update in place go to that owner (`mesh.daemon.owner.updates.revising`).
4. For any other update it looks for room, and starts a job. `mesh.daemon.owner.updates.rollout` does the rest.
"""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from dataclasses import replace as with_fields
from typing import Any, Final, NamedTuple, Protocol
from weakref import WeakValueDictionary

import trio
from msgspec.structs import replace

from mesh.common.codec import Malformed, decode_json, encode_json
from mesh.daemon.jobs.ids import id_is_of
from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.jobs.revisions import Carrier, Specification, Standing, Weights, entry_key, first_revision
from mesh.daemon.jobs.rights import User
from mesh.daemon.network.view import MeshView
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.planning.estimates import first_load_s
from mesh.daemon.owner.registry import NextRevision, Registry
from mesh.daemon.owner.timing import CALL_S, GLANCE_S
from mesh.daemon.owner.updates import changes
from mesh.daemon.owner.updates.revising import Action, Base, Order, Reviser, breaks_privacy
from mesh.daemon.owner.updates.rollout import Rollout
from mesh.daemon.owner.updates.room import BESIDE, BY_RING, PAUSE, Room, find_room
from mesh.daemon.owner.updates.weights import has_weights_of
from mesh.daemon.services.any_job import AnyJob
from mesh.daemon.services.bodies import parse_object
from mesh.daemon.trust.guard import Caller, user_of
from mesh.errors import JobNotFound, MeshError, ModelError, NotAllowed, PlanError, RequestError
from mesh.names.forms import name_key
from mesh.names.rules import is_among
from mesh.protocol.documents import UpdatePreview
from mesh.rpc.channel import PLAN_S, Connection
from mesh.rpc.client_bridge import unary
from mesh.weights.locate import shown
from mesh.wire.v1 import mesh_pb2
from topology import ConstraintError, Constraints, Plan
from topology.survival.losses import site_of
from topology.units import format_duration

#: The values of `UpdatePreview["action"]`, beside those of `Room.way`.
CREATE, UNCHANGED, IN_PLACE = "create", "unchanged", "in place"
#: A reply waits so long for the successors and the disk to have an update in place.
_KEPT_S: Final = CALL_S


class Submissions(Protocol):
    """The steps that a submission under a name shares with any other. `MeshServicer` implements them."""

    async def resolve(self, request: mesh_pb2.JobSpec, user: User) -> dict[str, Any]:
        """Resolve and check the names of a submission in place, and return its constraints. Raises MeshError."""

    async def start(self, request: mesh_pb2.JobSpec, user: User) -> tuple[OwnedJob, bool]:
        """Start a job for a resolved submission, or join an equal one. Returns it, and whether it existed."""

    async def has_modelfile(self, request: mesh_pb2.JobSpec, user: User, job: str) -> bool:
        """Whether a job has the Modelfile of a resolved submission."""


class Outcome(NamedTuple):
    """What a submission has done, or would do. It has led to a `job` of this peer, or to the `status` of any."""

    preview: UpdatePreview
    job: OwnedJob | None = None
    status: mesh_pb2.JobStatus | None = None
    is_shared: bool = False


@dataclass
class _Update:
    """A submission under the name of a service, with what has been found out about it."""

    request: mesh_pb2.JobSpec
    caller: Caller
    credential: str
    user: User
    #: See `Revision.entries`.
    entry: tuple[str, str]
    is_dry_run: bool
    submissions: Submissions
    #: The jobs of the service, the highest rank first.
    carriers: list[Carrier] = field(default_factory=list)
    #: Why its model cannot be had at this site, if it means the weights that the service has.
    missing: MeshError | None = None
    info: ModelInfo | None = None

    @property
    def number(self) -> int:
        """The number of the revision that it would make."""
        return max(each.revision.number for each in self.carriers) + 1


class ServiceUpdates:
    """Takes submissions under names. `wall()` is the Unix time, and `stored()` waits until the jobs are on disk."""

    def __init__(
        self,
        registry: Registry,
        view: MeshView,
        jobs: AnyJob,
        rollout: Rollout,
        *,
        on_change: Callable[[], None],
        wall: Callable[[], float],
        stored: Callable[[], Awaitable[None]],
    ) -> None:
        self._registry = registry
        self._view = view
        self._jobs = jobs
        self._rollout = rollout
        self._reviser = Reviser(registry, view, wall)
        self._on_change = on_change
        self._wall = wall
        self._stored = stored
        #: By name: of two submissions, the second has to see the revision of the first.
        self._locks: WeakValueDictionary[str, trio.Lock] = WeakValueDictionary()

    # ---------------------------------------------------------------- at the peer that is asked

    async def submit(
        self,
        request: mesh_pb2.JobSpec,
        caller: Caller,
        credential: str,
        submissions: Submissions,
        *,
        is_dry_run: bool = False,
        is_listed: bool = False,
    ) -> Outcome:
        """Begin or update the service `request.name`. With `is_listed`, the request is this site's `serve` entry.

        Raises:
            NotAllowed: The service is another user's.
            RequestError: The update widens privacy or users without `request.widen`.
            PlanError: It does not fit, or only with a pause that is not accepted.
            ModelError: Its model cannot be read, or the weights of a rollback are gone.
            MeshError: As for any submission.
        """
        if not name_key(request.name):
            raise RequestError(f"name {request.name!r:.80}: a service needs more of a name than that")
        site, written = self._view.site, _normalised(request.constraints_json)
        key = entry_key(request.model or "-", request.name, request.strategy, written, request.users)
        user = user_of(caller, site)
        update = _Update(request, caller, credential, user, (site if is_listed else "", key), is_dry_run, submissions)
        async with self._locks.setdefault(name_key(request.name), trio.Lock()):
            update.carriers = self._jobs.services().of(request.name)
            if update.carriers:
                return await self._update(update)
            if request.rollback or is_listed:
                raise JobNotFound(f"no service is called {request.name!r:.80}: `mesh ps` lists all names")
            return await self._create(update)

    async def _create(self, update: _Update) -> Outcome:
        request, user = update.request, update.user
        self._jobs.check_name_is_free(request.name, user)
        constraints = await update.submissions.resolve(request, user)
        if update.is_dry_run:
            plan = await self._registry.plan(request.model, request.strategy, constraints, user)
            return Outcome(_preview(request.name, CREATE, 1, plan=plan))
        job, is_shared = await update.submissions.start(request, user)
        revision = first_revision(job.id, request.name, _specification(request), self._wall())
        job.set_revision(revision.submitted(user.name, update.entry))
        self._on_change()
        return Outcome(_preview(request.name, CREATE, 1), job, is_shared=is_shared)

    async def _update(self, update: _Update) -> Outcome:
        request, latest = update.request, update.carriers[0]
        serving = next((each for each in update.carriers if not each.revision.is_on_trial), latest)
        base = await self._base(update, serving.job)
        old, name = base.revision.specification, base.revision.name
        if update.entry[0] and base.revision.has_had(*update.entry):
            return Outcome(_preview(name, UNCHANGED, base.revision.number))
        new, has_same_weights = await (self._former if request.rollback else self._asked)(update, base)
        if latest is not serving:
            with suppress(JobNotFound):  # it has just failed
                trial = await self._base(update, latest.job)
                is_equal = not changes.described(trial.revision.specification, new, has_new_weights=False)
                if is_equal and not request.rollback and await self._has_weights(update, trial, new.model):
                    return await self._order(update, trial, "hold", new, [])
        lines = changes.described(old, new, has_new_weights=not has_same_weights)
        if not lines and latest is serving:
            return await self._order(update, base, "hold", new, [])
        if request.foreground and base.is_lasting:
            raise RequestError(f"{name} is a service that would end with this command: change it with `mesh submit`")
        # `private` means the site where it is submitted.
        moves_text = bool(new.constraints.get("private")) and base.owner != self._view.site
        is_in_place = (
            has_same_weights
            and base.is_exclusive
            and base.plan is not None
            and not (base.revision.is_on_trial or (moves_text and not old.constraints.get("private")))
            and changes.fits_in_place(old, new, Plan.from_dict(base.plan))
        )
        widens = self._widens(update, base, new, moves_text=moves_text and not is_in_place)
        if is_in_place:
            outcome = await self._order(update, base, "revise", new, lines)
        else:
            outcome = await self._replace(update, base, new, lines)
        outcome.preview["widens"] = widens
        return outcome

    def _widens(self, update: _Update, base: Base, new: Specification, *, moves_text: bool) -> list[str]:
        """What an update widens. Raises RequestError if it may not."""
        old = base.revision.specification
        granted = changes.granted_after(old, new, base.granted)
        users = changes.gained_users(base.submitter, base.granted, granted, is_open=self._registry.is_open())
        widens = changes.widened(old.constraints, new.constraints)
        if moves_text and old.constraints.get("private"):
            widens.append(f"private, which would mean {self._view.site} in place of {base.owner}")
        if users:
            widens.append(f"its users, by {', '.join(users)}")
        if widens and not (update.request.widen or update.is_dry_run):
            raise RequestError(
                f"this would widen {'; '.join(widens)}, so {base.revision.name} stays: --widen allows it"
            )
        return widens

    async def _asked(self, update: _Update, base: Base) -> tuple[Specification, bool]:
        """The specification of a submission, and whether it has the weights of its base."""
        request, old = update.request, base.revision.specification
        typed, is_resolved = request.model, False
        try:
            await update.submissions.resolve(request, update.user)
            is_resolved = True
            return _specification(request), await self._has_weights(update, base, request.model)
        except (ModelError, NotAllowed) as error:
            # Any site can change a service's constraints, although its file may be at one site only.
            is_own_name = typed == request.name and (request.model != typed or not is_resolved)
            is_of_model = not is_resolved and is_among(typed, [shown(old.model)])
            if id_is_of(base.job, self._view.site) or not (is_own_name or is_of_model):
                raise
            update.missing = error
            return _specification(request), True

    async def _former(self, update: _Update, base: Base) -> tuple[Specification, bool]:
        """The specification of a rollback, and whether it has the weights of its base."""
        request, revision = update.request, base.revision
        # The revision before one on trial is the one that serves.
        former = revision.previous if update.carriers[0].job == base.job else revision.specification
        if former is None:
            raise RequestError(f"{revision.name} has no revision before its revision {revision.number}")
        weights, present = former.weights, revision.specification.weights
        has_same_weights = (weights.site, weights.contents) == (present.site, present.contents)
        request.model, request.strategy = former.model, former.strategy
        request.constraints_json, request.users[:] = json.dumps(former.constraints), sorted(former.users)
        try:
            await update.submissions.resolve(request, update.user)
            info = await self._inspected(update)
            if not await has_weights_of(former, request.model, info, self._view, site=self._view.site):
                raise ModelError(f"{shown(former.model)} is another file now")
            has_same_weights &= await update.submissions.has_modelfile(request, update.user, base.job)
        except (ModelError, NotAllowed) as error:
            why = (
                f"they were submitted at {weights.site}, so try it there" if weights.site != self._view.site else error
            )
            update.missing = ModelError(f"the weights of the revision before are gone from this site: {why}")
        if update.missing is not None and not has_same_weights:
            raise update.missing
        return replace(former, model=request.model), has_same_weights

    async def _inspected(self, update: _Update) -> ModelInfo:
        if update.missing is not None:
            raise update.missing
        constraints = _normalised(update.request.constraints_json)
        update.info = update.info or await self._registry.inspect(update.request.model, constraints)
        return update.info

    async def _has_weights(self, update: _Update, base: Base, model: str) -> bool:
        """Whether a submission's resolved model is what a job serves. Raises ModelError for a damaged Modelfile."""
        if update.missing is not None:
            return False
        if not await update.submissions.has_modelfile(update.request, update.user, base.job) or base.is_outdated:
            return False
        adapters = _normalised(update.request.constraints_json).get("adapters", ())
        if base.job in self._registry and await self._registry.serves_same_files(
            self._registry.get(base.job), model, adapters
        ):
            return True

        async def base_root() -> str:
            return (await self._base(update, base.job, with_root=True)).revision.specification.weights.root

        info = await self._inspected(update)
        return await has_weights_of(
            base.revision.specification, model, info, self._view, site=self._view.site, other_root=base_root
        )

    async def _replace(self, update: _Update, base: Base, new: Specification, lines: list[str]) -> Outcome:
        """Start a new job for an update."""
        request, before = update.request, base.revision
        action, plan, constraints = await self._find_room(update, base, new)
        waits = action != BESIDE or len(update.carriers) > 1  # for memory that the service's other jobs have
        is_here = bool((await self._inspected(update)).fingerprint.local)
        pause_s = first_load_s(self._view.snapshot(), plan, self._view.site if is_here else "")
        granted = changes.granted_after(before.specification, new, base.granted)
        is_open = self._registry.is_open()
        narrows = bool(
            changes.widened(new.constraints, before.specification.constraints)
            or changes.gained_users(base.submitter, granted, base.granted, is_open=is_open)
        )
        must_pause = narrows and (not base.is_exclusive or breaks_privacy(base, new, self._view))
        if action == PAUSE and not (must_pause or request.accept_pause or update.is_dry_run):
            raise PlanError(
                f"{before.name} stays, because only one of its revisions fits: the update would pause it for about "
                f"{format_duration(pause_s)} after its running answers; --accept-pause allows that"
            )
        action = PAUSE if must_pause else action
        number = update.number
        preview = _preview(before.name, action, number, lines, plan, pause_s=pause_s if action == PAUSE else 0.0)
        if update.is_dry_run:
            return Outcome(preview)
        # Hashing and planning take time, in which another update may have narrowed what this one starts from.
        await self._order(with_fields(update, is_dry_run=True), base, "hold", new, lines)
        revision = replace(
            before.followed_by(
                replace(new, weights=Weights()), number=number, site=self._view.site, now_s=self._wall()
            ),
            standing=Standing.AWAITED if action == PAUSE else Standing.TRIAL,
            needs_ring=action == BY_RING,
            base=base.job,
        ).submitted(update.user.name, update.entry)
        listed = ("", "") if before.created_s else base.listed
        following = NextRevision(revision, base.submitter, listed, self._rollout.wait_for_room if waits else None)
        job = self._registry.submit(
            update.user,
            new.model,
            new.strategy,
            constraints,
            others=granted,
            alone=request.alone,
            index=request.index,
            update=following,
        )
        try:
            if narrows:
                await self._registry.wait_planned(update.user, job)  # a refused update narrows nothing
                await self._order(update, base, "narrow", new, lines)
        except BaseException:
            if job.id in self._registry and not job.ended:
                self._registry.withdraw(job.id)
            raise
        return Outcome(preview, job)

    async def _find_room(self, update: _Update, base: Base, new: Specification) -> Room:
        """See `find_room`. The jobs that are on trial now will end, and sleeping sites count last."""
        info, jobs = await self._inspected(update), {each.job for each in update.carriers}
        trials = sum((Counter(self._jobs.held_bytes(job)) for job in jobs - {base.job}), Counter[str]())

        async def planned(constraints: dict[str, Any], freed: Mapping[str, int]) -> Plan:
            return await self._registry.plan_awake(
                new.model, info, lambda: trials + Counter(freed), new.strategy, constraints
            )

        try:
            return await find_room(base, new.constraints, planned, jobs)
        except PlanError:
            if not self._view.sleepers.known():
                raise
        woken = await self._registry.plan(new.model, new.strategy, new.constraints, update.user)
        return Room(BESIDE, woken, new.constraints)

    # ---------------------------------------------------------------- calls to the owner

    async def _base(self, update: _Update, job: str, *, with_root: bool = False) -> Base:
        request = mesh_pb2.RevisionRequest(job=job, name=update.request.name, with_root=with_root)

        async def call(owner: Connection | None) -> mesh_pb2.Document:
            if owner is None:
                return await self.describe(request, update.user)
            reply: mesh_pb2.Document = await unary(owner, owner.stub.Revision, request, "ask for a revision", PLAN_S)
            return reply

        reply = await self._jobs.ask(job, update.caller, update.credential, call)
        try:
            base = decode_json(reply.json, Base)
            base.revision.check()
            if base.plan is not None:
                Plan.from_dict(base.plan)
        except (ValueError, KeyError, TypeError, AttributeError, IndexError, OverflowError) as error:
            raise MeshError(f"the owner of job {job} does not say which revision it has: {error}") from None
        return base

    async def _order(
        self, update: _Update, base: Base, action: Action, new: Specification, lines: list[str]
    ) -> Outcome:
        spec, number = update.request, update.number
        order = Order(
            action,
            base.revision.id,
            replace(new, model=shown(new.model)),
            update.entry,
            number=number,
            request=spec.request,
            foreground=spec.foreground,
            dry_run=update.is_dry_run,
        )
        request = mesh_pb2.RevisionRequest(job=base.job, name=spec.name, order_json=encode_json(order).decode())

        async def call(owner: Connection | None) -> mesh_pb2.JobStatus:
            if owner is None:
                return await self.revise(request, update.user)
            reply: mesh_pb2.JobStatus = await unary(owner, owner.stub.Revise, request, "update", PLAN_S)
            return reply

        status = await self._jobs.ask(base.job, update.caller, update.credential, call)
        name = base.revision.name
        if action == "hold":
            return Outcome(_preview(name, UNCHANGED, base.revision.number), status=status, is_shared=True)
        plan = Plan.from_dict(json.loads(status.plan_json)) if update.is_dry_run and status.plan_json else None
        restarts = plan is not None and breaks_privacy(base, new, self._view)
        pause_s = first_load_s(self._view.snapshot(), plan, base.owner) if plan and restarts else 0.0
        preview = _preview(name, IN_PLACE, number, lines, plan, pause_s=pause_s)
        preview["loaded_bytes"] = max(0, preview["loaded_bytes"] - (0 if restarts else sum(base.held_bytes.values())))
        return Outcome(preview, status=status)

    # ---------------------------------------------------------------- at the owner

    async def describe(self, request: mesh_pb2.RevisionRequest, user: User) -> mesh_pb2.Document:
        """Return the `Base` of a job of this peer. Raises as `Reviser.base`."""
        base = await self._reviser.base(user, request.job, request.name, with_root=request.with_root)
        return mesh_pb2.Document(json=encode_json(base).decode())

    async def revise(self, request: mesh_pb2.RevisionRequest, user: User) -> mesh_pb2.JobStatus:
        """Carry out an `Order` for a job of this peer, and return its status. Raises as `Reviser.carry_out`.

        After a dry run, the status has the plan that the update would lead to.
        """
        try:
            order = decode_json(request.order_json, Order)
        except Malformed as error:
            raise RequestError(f"the update of {request.name!r:.80} is invalid: {error}") from None
        job = self._registry.get(request.job).job
        plan = await self._reviser.carry_out(user, request.job, request.name, order)
        if order.action != "hold" and not order.dry_run:
            with trio.move_on_after(_KEPT_S):  # or the loss of this site right after the reply would undo it
                await trio.sleep(GLANCE_S if job.successors.sites else 0)
                await self._stored()
        status = job.status()
        if order.dry_run and plan is not None:
            status.plan_json = json.dumps(plan.to_dict())
        return status


def repeated(name: str, status: mesh_pb2.JobStatus) -> UpdatePreview:
    """What the retry of a submission under a name does, whose first attempt has led to this job."""
    revisions = json.loads(status.revisions_json or "[]")
    return _preview(name, UNCHANGED, next((each["number"] for each in revisions if is_among(name, [each["name"]])), 0))


def _normalised(constraints_json: str) -> dict[str, Any]:
    """A submission's constraints without those at their defaults. Raises RequestError."""
    try:
        return dict(Constraints.parse(parse_object(constraints_json)).to_dict())
    except ConstraintError as error:
        raise RequestError(str(error)) from None


def _specification(request: mesh_pb2.JobSpec) -> Specification:
    constraints = _normalised(request.constraints_json)
    return Specification(request.model, request.strategy, constraints, frozenset(request.users))


def _preview(
    name: str,
    action: str,
    number: int,
    lines: list[str] | None = None,
    plan: Plan | None = None,
    *,
    pause_s: float = 0.0,
) -> UpdatePreview:
    return UpdatePreview(
        name=name,
        action=action,
        revision=number,
        changes=lines or [],
        widens=[],
        sites=sorted({site_of(device) for device in plan.needed_bytes}) if plan else [],
        loaded_bytes=sum(plan.needed_bytes.values()) if plan else 0,
        price_per_hour=plan.predicted.price_per_hour if plan else 0.0,
        pause_s=pause_s if math.isfinite(pause_s) else 0.0,
    )
