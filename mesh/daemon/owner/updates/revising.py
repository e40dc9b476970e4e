"""The part of an update that the owner of a service's job does. `mesh.daemon.services.updates` asks for it."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Any, Literal

from msgspec import Struct
from msgspec.structs import replace

from mesh.common.codec import Natural
from mesh.daemon.host.weights.contents import WeightsOffer
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.jobs.quotas import check_memory
from mesh.daemon.jobs.revisions import Revision, Specification, Standing
from mesh.daemon.jobs.rights import Rights, User
from mesh.daemon.owner.coordinator import Coordinator
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.registry import Registry
from mesh.daemon.owner.updates import changes
from mesh.daemon.owner.updates.weights import root_of
from mesh.errors import NotAllowed, PeerBusy
from topology import Constraints, Plan
from topology.placement import to_leave

logger = logging.getLogger(__name__)

#: The `Revision.pending` of an update that its job has not looked at yet.
ACCEPTED = "its rings to follow"

Action = Literal["hold", "revise", "narrow"]


class Base(Struct, frozen=True):
    """What an update has to know of the job that carries a revision."""

    job: str
    owner: str
    revision: Revision
    submitter: str
    granted: frozenset[str]
    listed: tuple[str, str]
    #: Whether it serves no other submission, and whether one of its further files was replaced.
    is_exclusive: bool
    is_outdated: bool
    #: Whether a submission holds it that outlasts the command which made it.
    is_lasting: bool
    plan: dict[str, Any] | None
    #: The memory of each listed ring by `site/device`, the oldest first, and that of all rings.
    ring_bytes: list[dict[str, int]]
    held_bytes: dict[str, int]
    sites: frozenset[str]


class Order(Struct, frozen=True):
    """What an update asks of the owner of the job that carries the revision with the id `revision`.

    "hold" counts an equal submission, and "revise" updates the job in place. "narrow" binds the job to whatever is
    narrower in a specification that a new job is to serve.
    """

    action: Action
    revision: str
    specification: Specification
    #: See `Revision.entries`.
    entry: tuple[str, str]
    #: The least number of a new revision.
    number: Natural = 0
    #: As in `JobSpec`.
    request: str = ""
    foreground: bool = False
    dry_run: bool = False


def revise(coordinator: Coordinator, revision: Revision, granted: Collection[str], *, is_open: bool) -> None:
    """Have a job follow the next revision of its service, with these grants."""
    job, before = coordinator.job, coordinator.job.revision_of(revision.name)
    assert before is not None, "a revision in place follows one that the job carries"
    old, new = before.specification.constraints, revision.specification.constraints
    job.set_revision(replace(revision, has_made_room=before.has_made_room))
    _admit_only(coordinator, granted, is_open=is_open)
    keys = changes.changed_keys(old, new)
    _constrain(coordinator, new, [*keys, *(changes.COPIES if set(keys) & set(changes.COPIES) else ())])


def _admit_only(coordinator: Coordinator, granted: Collection[str], *, is_open: bool) -> None:
    """Replace a job's grants, and end the requests of those who lose theirs."""
    job, requests = coordinator.job, coordinator.requests
    job.rights.granted, job.rights.is_on_request = set(granted), False
    if refused := [user for user in requests.users if not job.rights.may_use(user, is_open=is_open)]:
        requests.refuse(refused, NotAllowed(f"an update has taken your access to job {job.id} away"))
    job.notify()


def _constrain(coordinator: Coordinator, new: Mapping[str, Any], keys: Collection[str]) -> None:
    """Give a job the values that `new` has for some constraints: rule 3 of `changes`."""
    job, values = coordinator.job, {key: new.get(key) for key in keys}
    restarts = changes.narrows_text(job.constraints, job.constraints | values)
    if "mirror" in values:
        values["auto_mirror"] = None
    if "replicas" in values and not (values["replicas"] or new.get("survive")) and len(job.listed_rings) > 1:
        values["replicas"] = 1  # a job that names no number keeps the rings that it has
    job.constrain(**values)
    if not job.asked.survive and job.redundancy is not None:
        job.equip(None)
    if restarts:
        coordinator.restart()


class Reviser:
    """Answers for the revisions of the jobs in `registry`. `wall()` is the Unix time."""

    def __init__(self, registry: Registry, view: ClusterView, wall: Callable[[], float]) -> None:
        self._registry = registry
        self._view = view
        self._wall = wall

    def _find(self, user: User, job_id: str, name: str) -> tuple[Coordinator, Revision]:
        """A job and its revision of a name. Raises JobNotFound, NotAllowed, and PeerBusy if it has none any more."""
        coordinator = self._registry.get(job_id)
        job, revision = coordinator.job, coordinator.job.revision_of(name)
        try:
            job.rights.check_end(job_id, user, "update")
        except NotAllowed as error:
            raise error.within(f"the name {name} is taken") from None
        if revision is None or revision.standing is Standing.REPLACED or job.ended or coordinator.cancelled:
            raise PeerBusy(f"{name} has just been changed: try again")
        assert isinstance(coordinator, Coordinator), "only a served model carries revisions"
        return coordinator, revision

    async def base(self, user: User, job_id: str, name: str, *, with_root: bool) -> Base:
        """Describe a job to a user who may update it. Raises JobNotFound, NotAllowed and PeerBusy."""
        coordinator, revision = self._find(user, job_id, name)
        job, specification = coordinator.job, revision.specification
        root = specification.weights.root or (WeightsOffer.read(job.offer).root.hex() if job.offer else "")
        if with_root and not root and job.content:
            root = await root_of(self._view, job.model, job.content)
        specification = replace(specification, weights=replace(specification.weights, root=root))
        revision = replace(revision, specification=specification)
        return Base(
            job=job.id,
            owner=job.owner,
            revision=revision if user.may_name_paths else revision.without_paths(),
            submitter=job.rights.submitter,
            granted=frozenset(job.rights.granted),
            listed=(job.listed, job.listed_by),
            is_exclusive=job.serves_only(revision),
            is_outdated=job.is_outdated,
            is_lasting=bool(job.rights.lasting),
            plan=None if job.plan is None else dict(job.plan.to_dict()),
            ring_bytes=[ring.plan.needed_bytes for ring in job.listed_rings if ring.plan and ring.is_placed],
            held_bytes=_all_bytes(job),
            sites=job.sites,
        )

    async def carry_out(self, user: User, job_id: str, name: str, order: Order) -> Plan | None:
        """Carry out an order. For "revise", returns the plan that shows that the update fits.

        Raises as `base` and `Registry.submit`, and PlanError. Nothing has changed then.
        """
        coordinator, revision = self._find(user, job_id, name)
        job, new, plan = coordinator.job, order.specification, None
        granted = changes.granted_after(revision.specification, new, job.rights.granted)
        Rights().grant(granted)  # only to refuse a malformed name
        self._registry.check_constraints(new.constraints)
        if order.action != "hold":
            self._check_forwarded(user, job, new, granted)
        if order.action == "revise":
            plan = await self._checked_plan(user, coordinator, revision.specification, new)
        _, revision = self._find(user, job_id, name)
        if revision.id != order.revision or (plan is not None and not job.serves_only(revision)):
            raise PeerBusy(f"{name} has just been changed: try again")
        if order.dry_run:
            return plan
        if order.action == "narrow":
            self._narrow(coordinator, revision, new, granted)
        else:
            if plan is not None:
                self._revise(coordinator, revision, order, granted)
                job.claimed_bytes = sum(plan.needed_bytes.values())
            job.hold(name, user, order.entry, is_foreground=order.foreground)
            self._registry.remember_call(order.request, job)
        coordinator.on_change()
        return plan

    def _check_forwarded(self, user: User, job: OwnedJob, new: Specification, granted: Collection[str]) -> None:
        """Refuse a token's holder who widens through another peer, which could have made that up (see `Grant`)."""
        gained = changes.gained_users(job.rights.submitter, job.rights.granted, granted, is_open=False)
        if user.is_forwarded_token and (gained or changes.widened(job.constraints, new.constraints)):
            raise NotAllowed(f"job {job.id} is at {job.owner}: widen its privacy or its users there, with --peer")

    async def _checked_plan(self, user: User, coordinator: Coordinator, old: Specification, new: Specification) -> Plan:
        job, priority = coordinator.job, Constraints.parse(new.constraints).priority
        if coordinator.info is None or job.plan is None:
            raise PeerBusy(f"job {job.id} has no plan yet: try again")
        if not changes.fits_in_place(old, new, job.plan):
            raise PeerBusy(f"job {job.id} has just moved, and cannot take this update in place: try again")
        if priority > job.asked.priority:
            user.check_priority(priority)
        # So a service that waits for a site can still lose a user, and one whose sites sleep wakes none.
        if changes.keeps_plan(old, new) or (job.is_asleep and not job.is_unloaded):
            return job.plan
        freed = partial(_all_bytes, job)
        plan = await self._registry.plan_awake(job.model, coordinator.info, freed, new.strategy, new.constraints)
        others = sum(each.charged_bytes for each in self._registry.jobs_of(user) if each is not job)
        check_memory(user, others, sum(plan.needed_bytes.values()))
        return plan

    def _revise(self, coordinator: Coordinator, before: Revision, order: Order, granted: Collection[str]) -> None:
        """Make the next revision in place. The submissions of the former one go with it."""
        job, old = coordinator.job, before.specification
        new = replace(order.specification, model=old.model, weights=old.weights)
        revision = before.followed_by(new, number=order.number, site=job.owner, now_s=self._wall())
        logger.info("job %s takes revision %d of %s in place", job.id, revision.number, revision.name)
        job.rights.forget(before.submissions)
        revise(coordinator, replace(revision, pending=ACCEPTED), granted, is_open=self._registry.is_open())

    def _narrow(self, coordinator: Coordinator, own: Revision, new: Specification, granted: Collection[str]) -> None:
        """Bind a job to what a later revision narrows. That also holds if the later revision fails."""
        job, old, is_open = coordinator.job, own.specification, self._registry.is_open()
        if not job.serves_only(own):  # its other submissions have not asked for that, so it loses the name instead
            job.drop_name(own)
            return
        if changes.gained_users(job.rights.submitter, granted, job.rights.granted, is_open=is_open):
            common = changes.common_users(job.rights.submitter, job.rights.granted, granted, is_open=is_open)
            _admit_only(coordinator, common, is_open=is_open)
            old = replace(old, users=common)
        if changes.widened(new.constraints, old.constraints):
            _constrain(coordinator, new.constraints, changes.PRIVACY)
            old = replace(old, constraints=changes.with_privacy(old.constraints, new.constraints))
        job.set_revision(replace(own, specification=old))


def breaks_privacy(base: Base, new: Specification, view: ClusterView) -> bool:
    """Whether a job, as it runs now, gives a site what a specification keeps from that site."""
    leaving = to_leave(base.sites, view.recent(), Constraints.parse(new.constraints), view.trusts)
    return bool(leaving) or changes.narrows_text(base.revision.specification.constraints, new.constraints)


def _all_bytes(job: OwnedJob) -> dict[str, int]:
    return dict(sum((Counter(plan.needed_bytes) for plan in job.scaled_plans.values()), Counter(job.held_bytes)))
